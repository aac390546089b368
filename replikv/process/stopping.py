"""Ends the waits of a job that runs in a thread, once its run is told to stop.

A thread cannot be cancelled, but its waits for an item, a change or a lock happen in a trio task, which can. That task
either serves a call to ``replikv.blocking`` or was started by ``trio.from_thread.run``. Only the wait itself is
cancelled, so a call that needs nothing but the cluster's response, such as a write, works as before.

Invariant: once ``run.lost`` is set, such a task neither waits for others nor hands over an item or a change. The
exception is a wait for a lock that starts after the function has learned of the stop, and so is part of its cleanup.
"""

import contextlib
import os
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from typing import Final

import trio

from replikv.process.expiring import ExpiringEvent

__all__ = [
    "RunStop",
    "RunStopped",
    "check_not_stopped",
    "ending_waits",
    "serving",
    "stop_of_task",
    "stop_of_thread",
    "stoppable",
    "waiting_for_lock",
]

REPEAT_INTERVAL_S: Final = 0.1
"""The delay before a thread gets RunStopped again, so that a loop with a bare ``except`` does not spin."""


class RunStopped(BaseException):
    """Raised in a job's thread by a wait for an item, a change or a lock, when the run has been told to stop.

    Let it propagate: the run then ends as if the function had seen ``run.lost`` and returned. Like
    ``asyncio.CancelledError``, it is not an ``Exception``, so a loop that catches and logs errors still ends. Cleanup
    in a ``finally`` clause can read, write, acknowledge an item and wait for a lock.
    """


class RunStop:
    """Tells whether the function that runs in one thread has to stop.

    ``events`` has the ``lost`` event of the run, after those of any runs that called it through ``run_now``.
    """

    def __init__(self, job: str, events: tuple[ExpiringEvent, ...]) -> None:
        self._job = job
        self.events = events
        self.thread = os.getpid(), threading.get_ident()
        self._has_raised = False

    @property
    def is_due(self) -> bool:
        """Whether the function has been told to stop. If so, it counts as having seen ``run.lost``. Thread-safe."""
        return any(event.is_set() for event in self.events)

    def error(self) -> RunStopped:
        """Return the exception that ends a wait."""
        return RunStopped(
            f"the job {self._job!r} was told to stop by a pause, a shutdown, its timeout or the loss of its lease, so"
            " it cannot wait or take anything more; let this exception propagate, and clean up in a 'finally' clause"
        )

    def error_for_call(self) -> RunStopped:
        """Like :meth:`error`, for a blocking call. Call this in the job's thread, because it may sleep."""
        if self._has_raised:
            time.sleep(REPEAT_INTERVAL_S)
        self._has_raised = True
        return self.error()

    def served[**P, T](self, function: Callable[P, Awaitable[T]]) -> Callable[P, Awaitable[T]]:
        """Wrap a function that the peer loop calls on behalf of the job's thread."""

        async def serve(*args: P.args, **kwargs: P.kwargs) -> T:
            with serving(self):
                return await function(*args, **kwargs)

        return serve


_current: Final[ContextVar[RunStop | None]] = ContextVar("run_stop", default=None)
"""The run that this context stems from. Other threads and tasks can inherit it, and must ignore it."""

_served: Final[dict[trio.lowlevel.Task, RunStop]] = {}
"""The tasks in the peer loop that serve a job's thread."""

_cleaning_up: Final[set[trio.lowlevel.Task]] = set()
"""The tasks that wait for a lock on behalf of a job's cleanup."""

_NO_EFFECT: Final = contextlib.nullcontext()


# -- in the job's thread -----------------------------------------------------------------------------------------------


@contextlib.contextmanager
def ending_waits(job: str, lost: ExpiringEvent) -> Iterator[None]:
    """End this thread's waits once ``lost`` is set, and suppress the resulting RunStopped."""
    outer = stop_of_thread()
    stop = RunStop(job, (lost,) if outer is None else (*outer.events, lost))
    token = _current.set(stop)
    try:
        yield
    except RunStopped, BaseExceptionGroup:
        is_own = lost.is_set() and not (outer is not None and outer.is_due)
        with contextlib.suppress(RunStopped) if is_own else _NO_EFFECT:
            raise
    finally:
        stop.events = ()  # a block that the function has entered can outlast the run
        _current.reset(token)


def stop_of_thread() -> RunStop | None:
    """Return the stop of the job that this thread is running, if any. A forked child does not inherit it."""
    stop = _current.get()
    return stop if stop is not None and stop.thread == (os.getpid(), threading.get_ident()) else None


# -- in a trio task ----------------------------------------------------------------------------------------------------


def serving(stop: RunStop | None) -> contextlib.AbstractContextManager[None]:
    """Return a context manager in which this task acts on behalf of a job's thread, unless ``stop`` is None."""
    return _NO_EFFECT if stop is None else _serving(stop)


@contextlib.contextmanager
def _serving(stop: RunStop) -> Iterator[None]:
    task = trio.lowlevel.current_task()
    _served[task] = stop
    try:
        yield
    finally:
        del _served[task]


def stop_of_task() -> RunStop | None:
    """Return the stop of the job's thread that this task serves, if any."""
    if _cleaning_up and trio.lowlevel.current_task() in _cleaning_up:
        return None
    if _served and (stop := _served.get(trio.lowlevel.current_task())) is not None:
        return stop
    if (stop := _current.get()) is None:
        return None
    # ``trio.from_thread.run`` starts a system task with the thread's context.
    nursery = trio.lowlevel.current_task().parent_nursery
    return stop if nursery is not None and nursery.parent_task is trio.lowlevel.current_root_task() else None


@contextlib.contextmanager
def waiting_for_lock() -> Iterator[None]:
    """Let this task wait if its job already knows of the stop. A shutdown stops all jobs, so cleanups collide."""
    stop, task = stop_of_task(), trio.lowlevel.current_task()
    if stop is not None and any(event.is_seen for event in stop.events):
        _cleaning_up.add(task)
    try:
        yield
    finally:
        _cleaning_up.discard(task)


def check_not_stopped() -> None:
    """Raise RunStopped if this task serves a job's thread, and the run has been told to stop."""
    if (stop := stop_of_task()) is not None and stop.is_due:
        raise stop.error()


def stoppable() -> contextlib.AbstractContextManager[None]:
    """Return a context manager for a wait for others. Where :func:`check_not_stopped` would raise, the wait does."""
    return _NO_EFFECT if (stop := stop_of_task()) is None else _until_stopped(stop)


@contextlib.contextmanager
def _until_stopped(stop: RunStop) -> Iterator[None]:
    scope, token, events = trio.CancelScope(), trio.lowlevel.current_trio_token(), stop.events

    def cancel() -> None:
        if stop.events:  # ``lost`` is also set after the function has returned
            with contextlib.suppress(trio.RunFinishedError):
                token.run_sync_soon(scope.cancel)

    for event in events:
        event.callbacks.add(cancel)  # before the check, so that no other thread can set the event unnoticed
    try:
        if stop.is_due:
            raise stop.error()
        with scope:
            yield
    finally:
        for event in events:
            event.callbacks.discard(cancel)
    if scope.cancelled_caught:
        _ = stop.is_due  # the function is about to learn of the loss
        raise stop.error()
