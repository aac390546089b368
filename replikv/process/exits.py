"""Runs cleanup when the process exits, including under servers that bypass ``atexit``, and asks a server to stop."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import functools
import os
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any, Final

from replikv.process import uwsgi
from replikv.process.roles import Role, current_frames, current_role

__all__ = [
    "call_at_exit",
    "call_before_thread_pools_close",
    "hook_into_server",
    "is_multiprocessing_child",
    "reraise_at_exit",
    "server_is_stopping",
    "stop_server",
]

_functions: Final[dict[Callable[[], object], int]] = {}
"""Maps each function to call at exit to the pid of the process that registered it."""

_PROCESSES: Final = "multiprocessing.process"
"""A module that is slow to import, and is already loaded in any program that uses ``multiprocessing``."""

_connected_pids: Final[set[int]] = set()
_patched_servers: Final[set[type]] = set()


def is_multiprocessing_child() -> bool:
    """Return whether ``multiprocessing`` started this process."""
    parent_process = getattr(sys.modules.get(_PROCESSES), "parent_process", None)  # another thread may be importing it
    return parent_process is not None and parent_process() is not None


def call_at_exit(function: Callable[[], object]) -> Callable[[], object]:
    """Register a function to run once when this process exits, and return a function that unregisters it."""
    _functions[function] = os.getpid()

    def run() -> None:
        _run(function)

    if not is_multiprocessing_child():
        # The first finalizer registers the hook that runs all of them. That hook must run after this one, because
        # libraries such as gcsfs use it to close the connections that the final backup needs.
        weakref.finalize(run, int).detach()
        atexit.register(run)
        cancel: Callable[[], object] = lambda: atexit.unregister(run)  # noqa: E731
    else:  # ``multiprocessing`` children use their own list of finalizers instead of ``atexit``
        from multiprocessing.util import Finalize  # noqa: PLC0415  # slow to import, but already loaded in such a child

        cancel = Finalize(None, run, exitpriority=0).cancel
    hook_into_server()
    return lambda: (_functions.pop(function, None), cancel())


@functools.cache
def call_before_thread_pools_close(function: Callable[[], object], grace_s: Callable[[], float]) -> None:
    """Register a function to run when the program has finished, while ``concurrent.futures`` still accepts work.

    Python closes the thread pools before it runs ``atexit`` functions, as soon as the main thread has finished. Any
    threads or child processes that remain may be about to exit too, so the pools are kept open for up to ``grace_s()``
    seconds, which is 0 once nothing needs them. If the program outlasts that, the function is not called.
    """
    import concurrent.futures.thread  # noqa: F401, PLC0415  # must register first, because the order is reversed

    def run() -> None:
        began = time.monotonic()
        with contextlib.suppress(AttributeError):  # an exception would skip Python's other hooks
            while not _has_finished():
                if time.monotonic() - began >= grace_s():
                    return
                time.sleep(0.05)  # Ctrl-C interrupts this like Python's own wait for the threads
            with contextlib.suppress(KeyboardInterrupt):
                function()

    with contextlib.suppress(AttributeError, RuntimeError):  # this hook is private, and fails once shutdown has begun
        threading._register_atexit(run)  # type: ignore[attr-defined]


def _has_finished() -> bool:
    """Return whether the program has nothing left to do once its main thread has finished."""
    is_gunicorn_worker = "gunicorn.arbiter" in sys.modules and current_role() is Role.WORKER
    if is_gunicorn_worker or server_is_stopping() or uwsgi.is_loaded():
        return True
    pool_worker = sys.modules["concurrent.futures.thread"]._worker.__code__
    idle = {ident for ident, frame in current_frames().items() if frame.f_code is pool_worker}
    threads = [thread for thread in threading.enumerate() if thread.ident not in {*idle, threading.get_ident()}]
    processes = sys.modules.get(_PROCESSES)
    return all(each.daemon for each in [*threads, *(processes.active_children() if processes else ())])


def _run(function: Callable[[], object]) -> None:
    if _functions.pop(function, None) == os.getpid():
        function()


def _run_all(**_: object) -> None:
    for function in reversed(list(_functions)):
        _run(function)


def _signal_owner(package: str) -> Any:
    """Return the object whose method handles SIGTERM, if its class is, or derives from, one in this package."""
    owner = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    return owner if any(base.__module__.startswith(f"{package}.") for base in type(owner).__mro__) else None


def hook_into_server() -> None:
    """Make the server run the functions registered with :func:`call_at_exit`. Idempotent.

    Call this periodically, because the server may be imported after the cluster has started.
    """
    # Celery's pool children finish with os._exit. Connecting takes a lock, and a child that was forked meanwhile would
    # inherit it in the locked state, so each process connects only once.
    shutdown = getattr(sys.modules.get("celery.signals"), "worker_process_shutdown", None)
    if shutdown is not None and os.getpid() not in _connected_pids:
        _connected_pids.add(os.getpid())
        shutdown.disconnect(_run_all)  # receivers run in order, and the application's own may still need the cluster
        shutdown.connect(_run_all, weak=False)
    # Patch the class, because the instance may be created and told to stop between two calls of this function.
    server_class = getattr(sys.modules.get("uvicorn.server"), "Server", None)
    if server_class is not None and server_class not in _patched_servers:
        _patched_servers.add(server_class)
        _delay_reraise(server_class)


def _delay_reraise(server_class: Any) -> None:
    """Run the exit functions before uvicorn kills its own process.

    After a graceful shutdown, uvicorn restores the previous SIGTERM handler and raises the signal again. This takes
    over that last step, and performs it one loop iteration later.
    """
    shut_down = server_class.shutdown

    async def shutdown(server: Any, *args: Any, **kwargs: Any) -> None:
        await shut_down(server, *args, **kwargs)
        if signal.SIGTERM in getattr(server, "_captured_signals", ()):  # older versions do not raise it again
            server._captured_signals.clear()
            asyncio.get_running_loop().call_soon(_reraise)

    server_class.shutdown = shutdown


def _reraise() -> None:
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        _run_all()
    signal.raise_signal(signal.SIGTERM)


def reraise_at_exit() -> None:
    """If uvicorn has received SIGTERM, make the process die from that signal even though its startup fails.

    Otherwise it would exit with the status for a boot error, which makes a supervisor stop all of its other workers.
    """
    if signal.SIGTERM in getattr(_signal_owner("uvicorn"), "_captured_signals", ()):
        call_at_exit(_reraise)


def server_is_stopping() -> bool:
    """Return whether uvicorn, a gunicorn worker or a uWSGI worker has been told to stop.

    The signal only sets a flag, which is not checked until the application has started.
    """
    return (
        getattr(_signal_owner("uvicorn"), "should_exit", False)
        or not getattr(_signal_owner("gunicorn"), "alive", True)
        or uwsgi.is_stopping()
    )


def stop_server() -> bool:
    """Send SIGTERM to this process if it handles that signal, as servers do, and return whether it was sent."""
    if handled := callable(signal.getsignal(signal.SIGTERM)) or uwsgi.is_loaded():  # uWSGI's handler is written in C
        os.kill(os.getpid(), signal.SIGTERM)
    return handled
