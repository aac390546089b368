"""Worker threads for blocking calls, with their own capacity limit.

Trio allows 40 worker threads by default. If the application used them all, a peer could not start, take a snapshot or
stop. replikv's threads therefore have a separate limit and do not count against trio's.

The operating system also has a limit that an application may reach (a container's ``pids.max``, or ``ulimit -u``). If
no thread can be started, short calls run in the event loop instead. The same happens at interpreter shutdown, when
Python refuses to start new threads.

A busy event loop can starve other threads. Python forces a GIL switch only after a thread has held the GIL for 5 ms
(``sys.setswitchinterval``). A loop whose tasks are always ready never holds it that long: it briefly releases the GIL
to poll for I/O, and reacquires it before the waiting thread wakes up. A disk write could then take seconds, or never
finish. To prevent this, the loop periodically sleeps for a moment while a thread has work to do.
"""

import contextlib
import errno
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

import trio

__all__ = ["SIMULATED_WAIT", "NoThreadError", "run_in_thread", "try_in_thread"]


THREADS_MAX: Final = 32
"""The maximum number of concurrent blocking calls across all peers in one trio run. A peer needs threads for a few
snapshots and a backup."""

THREAD_WAIT_S: Final = 0.5
"""How long to keep retrying when the operating system refuses to start a thread."""
THREAD_RETRY_S: Final = 0.05

PAUSE_EVERY_S: Final = 0.001
PAUSE_S: Final = 0.00005
"""The interval and duration of the pauses that let threads run while the event loop is busy.

The pauses take less than 10% of the loop's time.
"""

_limiter: Final = trio.lowlevel.RunVar[trio.CapacityLimiter]("replikv's threads")

SIMULATED_WAIT: Final = trio.lowlevel.RunVar[Callable[[], Awaitable[None]] | None]("instead of threads", default=None)
"""An async function that simulates the duration of a blocking call. It is set only in simulated processes, which have
no threads. Blocking calls then run in the event loop, and this function is awaited before and after each call."""


class NoThreadError(OSError):
    """The operating system refuses to start more threads for this process."""


class _GilYielder(trio.abc.Instrument):
    """Briefly pauses a busy event loop so that threads with pending work can acquire the GIL."""

    def __init__(self) -> None:
        self.threads: list[Callable[[], bool]] = []
        """One callback per thread, which returns whether that thread has work to do."""
        self._paused_at = 0.0

    def before_io_wait(self, timeout: float) -> None:
        """Pause if needed. Trio calls this on every loop iteration, with a timeout of 0 if tasks are ready."""
        if timeout > 0 or time.perf_counter() < self._paused_at + PAUSE_EVERY_S:
            return
        for has_work in self.threads:
            if has_work():
                time.sleep(PAUSE_S)
                self._paused_at = time.perf_counter()
                return


_gil_yielder: Final = trio.lowlevel.RunVar[_GilYielder]("pauses for replikv's threads")


@contextlib.contextmanager
def _yielding_gil(has_work: Callable[[], bool]) -> Iterator[None]:
    """Make the event loop periodically release the GIL to a thread for the duration of a ``with`` block."""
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


async def run_in_thread[T](
    call: Callable[..., T], *args: object, limiter: trio.CapacityLimiter | None = None, abandon_on_cancel: bool = False
) -> T:
    """Run a short blocking call in a thread and return its result. By default, cancellation waits for it to finish."""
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


async def try_in_thread[T](
    call: Callable[..., T],
    *args: object,
    limiter: trio.CapacityLimiter,
    abandon_on_cancel: bool = False,
    has_work: Callable[[], bool] = lambda: True,
) -> T:
    """Like :func:`run_in_thread`, but for a potentially slow call. Raise NoThreadError if no thread can be started.

    If the call spends most of its time waiting, pass a ``has_work`` callback that returns whether it has work to do.
    """
    deadline = trio.current_time() + THREAD_WAIT_S
    while True:
        try:
            with _yielding_gil(has_work):
                return await trio.to_thread.run_sync(call, *args, limiter=limiter, abandon_on_cancel=abandon_on_cancel)
        except RuntimeError as exc:
            # Python has no dedicated exception class for these errors.
            if "can't start new thread" not in str(exc) and "at interpreter shutdown" not in str(exc):
                raise
            if trio.current_time() >= deadline or "at interpreter shutdown" in str(exc):
                raise NoThreadError(
                    errno.EAGAIN,
                    "this process cannot start more threads: raise its limit (ulimit -u, pids.max)",
                ) from exc
        await trio.sleep(THREAD_RETRY_S)
