"""uvicorn, whose master and reloader spawn their children instead of forking them.

After a graceful shutdown, uvicorn restores the previous SIGTERM handler and raises the signal again. That usually kills
the process before any ``atexit`` function can run.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Callable
from typing import Any, Final

from replikv.process.main_thread import MainStack
from replikv.process.servers.adapter import Adapter, Role, sigterm_owner

__all__ = ["ADAPTER", "delay_sigterm", "has_received_sigterm"]

_patched_servers: Final[set[type]] = set()


def _role(stack: MainStack) -> Role | None:
    if stack.runs("uvicorn.supervisors.basereload:run"):
        return Role.RELOADER
    if stack.runs("uvicorn.server:run"):
        return Role.WORKER
    return Role.MASTER if stack.runs("uvicorn.supervisors.multiprocess:run") else None


ADAPTER: Final = Adapter(
    ("uvicorn",),
    _role,
    launchers=("fastapi_cli", "uvicorn.main"),
    is_stopping=lambda: getattr(sigterm_owner("uvicorn"), "should_exit", False),
)


def has_received_sigterm(server: object = None) -> bool:
    """Return whether the running server, or the given one, will raise SIGTERM again. Older versions never do."""
    return signal.SIGTERM in getattr(server or sigterm_owner("uvicorn"), "_captured_signals", ())


def delay_sigterm(reraise: Callable[[], None]) -> None:
    """Have uvicorn leave its last step to ``reraise``, which is called one loop iteration later."""
    # Patch the class, because the instance may be created and told to stop between two calls of this function.
    server_class = getattr(sys.modules.get("uvicorn.server"), "Server", None)
    if server_class is None or server_class in _patched_servers:
        return
    _patched_servers.add(server_class)
    shut_down = server_class.shutdown

    async def shutdown(server: Any, *args: Any, **kwargs: Any) -> None:
        await shut_down(server, *args, **kwargs)
        if has_received_sigterm(server):
            server._captured_signals.clear()
            asyncio.get_running_loop().call_soon(reraise)

    server_class.shutdown = shutdown
