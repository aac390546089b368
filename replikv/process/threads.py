"""Threads for blocking calls, with a limit of their own.

Trio limits threads to 40 by default. If the application used all of them, a peer could neither start, take a snapshot
nor stop. So the threads of replikv have a separate limit, and do not count against trio's.

The operating system has a limit, too, which an application may reach (``pids.max`` of a container, ``ulimit -u``). If
no thread can be started, short calls run in the event loop. So do they at the end of the process, when Python starts no
more threads.

A busy event loop leaves a thread no time by itself. Python gives the interpreter lock to a waiting thread when another
one has held it for 5 ms (``sys.setswitchinterval``). A loop whose tasks are always ready holds it for less: it releases
the lock for a moment to ask for input, and takes it again before the waiting thread has woken up. A write to the disk
would then take seconds, or never end. So the loop pauses for a moment now and then while a thread has work to do.
"""

from __future__ import annotations

import contextlib
import errno
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, TypeVar

import trio

__all__ = ["SIMULATED_WAIT", "NoThreadError", "run_in_thread", "try_in_thread"]

T = TypeVar("T")

THREADS_MAX: Final = 32
"""The most blocking calls at a time, of all peers in one trio run. A peer needs threads for a few snapshots and a
backup.
"""

THREAD_WAIT_S: Final = 0.5
"""How long to retry when the operating system refuses a thread."""
THREAD_RETRY_S: Final = 0.05

PAUSE_EVERY_S: Final = 0.001
PAUSE_S: Final = 0.00005
"""How often and how long a busy event loop pauses for threads. This costs it less than a tenth of its time."""

_limiter: Final = trio.lowlevel.RunVar[trio.CapacityLimiter]("replikv's threads")

SIMULATED_WAIT: Final = trio.lowlevel.RunVar[Callable[[], Awaitable[None]] | None]("instead of threads", default=None)
"""Set in a simulated process, which has no threads: a blocking call runs in the event loop, between two such waits."""


class NoThreadError(OSError):
    """The operating system refuses more threads to this process."""


class _GilYielder(trio.abc.Instrument):
    """Pauses the event loop while it is busy and a thread has work to do."""

    def __init__(self) -> None:
        self.threads: list[Callable[[], bool]] = []
        """For each thread, whether it has work to do."""
        self._paused_at = 0.0

    def before_io_wait(self, timeout: float) -> None:
        """Called by trio in each round of the loop. The timeout is 0 if tasks are ready."""
        if timeout > 0 or time.perf_counter() < self._paused_at + PAUSE_EVERY_S:
            return
        if any(has_work() for has_work in self.threads):
            time.sleep(PAUSE_S)
            self._paused_at = time.perf_counter()


_gil_yielder: Final = trio.lowlevel.RunVar[_GilYielder]("pauses for replikv's threads")


@contextlib.contextmanager
def _yielding_gil(has_work: Callable[[], bool]) -> Iterator[None]:
    """Let the event loop pause for a thread."""
    try:
        yielder = _gil_yielder.get()
    except LookupError:
        yielder = _GilYielder()
        _gil_yielder.set(yielder)
    if not yielder.threads:
        trio.lowlevel.add_instrument(yielder)
    yielder.threads.append(has_work)
    try:
        yield
    finally:
        yielder.threads.remove(has_work)
        if not yielder.threads:
            trio.lowlevel.remove_instrument(yielder)


async def run_in_thread(
    call: Callable[..., T], *args: object, limiter: trio.CapacityLimiter | None = None, abandon_on_cancel: bool = False
) -> T:
    """Run a short blocking call, and return its result. By default, a cancelled caller waits until the call ends."""
    if (wait := SIMULATED_WAIT.get()) is not None:
        await wait()
        result = call(*args)
        with trio.CancelScope(shield=True):
            await wait()
        return result
    if limiter is None:
        try:
            limiter = _limiter.get()
        except LookupError:
            limiter = trio.CapacityLimiter(THREADS_MAX)
            _limiter.set(limiter)
    try:
        return await try_in_thread(call, *args, limiter=limiter, abandon_on_cancel=abandon_on_cancel)
    except NoThreadError:
        return call(*args)


async def try_in_thread(
    call: Callable[..., T],
    *args: object,
    limiter: trio.CapacityLimiter,
    abandon_on_cancel: bool = False,
    has_work: Callable[[], bool] = lambda: True,
) -> T:
    """As :func:`run_in_thread`, for a call that may take long. Raises NoThreadError if no thread can be started.

    ``has_work``: whether the thread has work to do, for a call that mostly waits.
    """
    deadline = trio.current_time() + THREAD_WAIT_S
    while True:
        try:
            with _yielding_gil(has_work):
                return await trio.to_thread.run_sync(call, *args, limiter=limiter, abandon_on_cancel=abandon_on_cancel)
        except RuntimeError as exc:
            # Python has no exception class for this.
            if "can't start new thread" not in str(exc) and "at interpreter shutdown" not in str(exc):
                raise
            if trio.current_time() >= deadline or "at interpreter shutdown" in str(exc):
                raise NoThreadError(
                    errno.EAGAIN,
                    "this process cannot start more threads: raise its limit (ulimit -u, pids.max)",
                ) from exc
        await trio.sleep(THREAD_RETRY_S)
