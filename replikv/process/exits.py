"""Runs cleanup when the process exits, including under servers that bypass ``atexit``."""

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
from typing import Final, NoReturn

from replikv.process import servers
from replikv.process.forked import exit_child
from replikv.process.forks import multiprocessing_parent
from replikv.process.main_thread import current_frames
from replikv.process.servers import celery, uvicorn

__all__ = [
    "call_at_exit",
    "call_before_thread_pools_close",
    "exit_now",
    "hook_into_celery",
    "reraise_at_exit",
    "reraise_sigterm",
]

_functions: Final[dict[Callable[[], object], int]] = {}
"""Maps each function to call at exit to the pid of the process that registered it."""

_PROCESSES: Final = "multiprocessing.process"
"""A module that is slow to import, and is already loaded in any program that uses ``multiprocessing``."""


def call_at_exit(function: Callable[[], object]) -> Callable[[], object]:
    """Register a function to run once when this process exits, and return a function that unregisters it."""
    _functions[function] = os.getpid()

    def run() -> None:
        _run(function)

    if multiprocessing_parent() is None:
        # The first finalizer registers the hook that runs all of them. That hook must run after this one, because
        # libraries such as gcsfs use it to close the connections that the final backup needs.
        weakref.finalize(run, int).detach()
        atexit.register(run)
        cancel: Callable[[], object] = lambda: atexit.unregister(run)  # noqa: E731
    else:  # ``multiprocessing`` children use their own list of finalizers instead of ``atexit``
        from multiprocessing.util import Finalize  # noqa: PLC0415  # slow to import, but already loaded in such a child

        cancel = Finalize(None, run, exitpriority=0).cancel
    hook_into_celery()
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
    if servers.is_exiting():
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


def exit_now(status: int) -> NoReturn:
    """Run the exit functions, and exit a server's worker without unwinding the stack or returning to its event loop."""
    try:
        _run_all()
    finally:
        exit_child(SystemExit(status))


def hook_into_celery() -> None:
    """Have Celery's pool children run the exit functions. Call this periodically: Celery may be imported later."""
    celery.call_at_child_exit(_run_all)


def reraise_sigterm() -> None:
    """Raise SIGTERM on behalf of uvicorn. If that will kill the process, run the exit functions first."""
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        _run_all()
    signal.raise_signal(signal.SIGTERM)


def reraise_at_exit() -> None:
    """If uvicorn has received SIGTERM, make the process die from that signal even though its startup fails.

    Otherwise it would exit with the status for a boot error, which makes a supervisor stop all of its other workers.
    """
    if uvicorn.has_received_sigterm():
        call_at_exit(reraise_sigterm)
