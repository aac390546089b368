"""uvicorn, whose master and reloader spawn their children instead of forking them.

After a graceful shutdown, uvicorn restores the previous SIGTERM handler and raises the signal again. That usually kills
the process before any ``atexit`` function can run.
"""

import asyncio
import signal
import sys
import threading
from collections.abc import Callable
from typing import Any, Final

from replikv.process.logs import get_logger
from replikv.process.main_thread import MainStack
from replikv.process.servers.adapter import Adapter, Role, sigterm_owner
from replikv.process.signals import note_interrupt

__all__ = [
    "ADAPTER",
    "delay_sigterm",
    "handles_sigterm",
    "has_received_sigterm",
    "stop_delaying_sigterm",
    "warn_about_jobs_in_reloader",
]

_holders: Final[set[object]] = set()
"""The running clusters that need SIGTERM to be delayed."""

_patches: Final[dict[Any, tuple[object, object]]] = {}
"""Maps each patched server class to its original ``shutdown`` method and the replacement."""


def _role(stack: MainStack) -> Role | None:
    if stack.runs("uvicorn.supervisors.basereload:run"):
        return Role.RELOADER
    if stack.runs("uvicorn.server:run"):
        return Role.WORKER
    return Role.MASTER if stack.runs("uvicorn.supervisors.multiprocess:run") else None


def _is_stopping() -> bool:
    should_exit = getattr(sigterm_owner("uvicorn"), "should_exit", False)
    return should_exit.is_set() if isinstance(should_exit, threading.Event) else should_exit  # an event in a supervisor


def _is_impatient(server: object = None) -> bool:
    server = server or sigterm_owner("uvicorn")
    return _has_received(signal.SIGINT, server) or getattr(getattr(server, "config", None), "should_reload", False)


def _has_received(number: int, server: object) -> bool:
    return number in getattr(server, "_captured_signals", ())


ADAPTER: Final = Adapter(
    ("uvicorn",),
    _role,
    launchers=("fastapi_cli", "uvicorn.main"),
    is_stopping=_is_stopping,
    is_impatient=_is_impatient,
    is_worker=lambda: sigterm_owner("uvicorn") is not None,
)


def warn_about_jobs_in_reloader() -> None:
    """Warn if this is uvicorn's reloader, whose child does not run the script's main block as other reloaders' do."""
    if _role(MainStack()) is Role.RELOADER:
        reason = (
            "this process is uvicorn's reloader; jobs run only if the application that it loads declares them and"
            " starts the cluster, for example with lifespan=cluster.lifespan"
        )
        get_logger("jobs").warning("jobs do not run in this process", reason=reason)


def handles_sigterm() -> bool:
    """Return whether a server is running in the main thread."""
    return sigterm_owner("uvicorn") is not None


def has_received_sigterm(server: object = None) -> bool:
    """Return whether the running server, or the given one, will raise SIGTERM again."""
    return _has_received(signal.SIGTERM, server or sigterm_owner("uvicorn"))


def delay_sigterm(holder: object, reraise: Callable[[], None]) -> None:
    """Have uvicorn leave its last step to ``reraise``, which is called one loop iteration later. Idempotent."""
    _holders.add(holder)
    # Patch the class, because the instance may be created and told to stop between two calls of this function.
    server_class: Any = getattr(sys.modules.get("uvicorn.server"), "Server", None)
    if server_class in _patches or (original := getattr(server_class, "shutdown", None)) is None:
        return

    async def shutdown(server: Any, *args: Any, **kwargs: Any) -> None:
        await original(server, *args, **kwargs)
        if _is_impatient(server):  # the server is gone by the time that the exit functions run
            note_interrupt()
        if _holders and has_received_sigterm(server):
            server._captured_signals.clear()
            asyncio.get_running_loop().call_soon(reraise)

    _patches[server_class] = original, shutdown
    server_class.shutdown = shutdown


def stop_delaying_sigterm(holder: object) -> None:
    """Undo :func:`delay_sigterm`. If another package has since wrapped the replacement, it stays, but does nothing."""
    _holders.discard(holder)
    for server_class, (original, replacement) in list(_patches.items()):
        if not _holders and server_class.shutdown is replacement:
            server_class.shutdown = original
            del _patches[server_class]
