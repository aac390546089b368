"""Lets a program exit even while some of its threads are waiting indefinitely for a change or a ``lost`` event."""

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final

from replikv.process.expiring import STEP_S, ExpiringEvent
from replikv.process.logs import get_logger
from replikv.process.stopping import stop_of_thread

__all__ = ["ClusterLostEvent", "LostEvent", "exit_if_only_listeners_remain", "listening", "wait_step_s"]

POLLING_THREADS_MAX: Final = 64
"""In a process with more threads than this, those that wait in a call stop polling if they can.

A thread that waits for the GIL wakes up once per switch interval. With a short interval, the polling threads that queue
up during a brief pause can use every core, which stretches that pause to many seconds.
"""

LONG_STEP_S: Final = 30.0
"""How long such a thread sleeps at a time. This delays only an exception from ``PyThreadState_SetAsyncExc``."""

_listeners: Final[set[threading.Thread]] = set()
"""The threads that are waiting for changes or for a ``lost`` event without a timeout."""

_alone_since: Final[dict[threading.Thread, float]] = {}
"""Maps each thread in ``_listeners`` to the time when its grace period began.

The grace period begins when the thread notices that only threads in ``_listeners`` are keeping the program alive.
"""


def wait_step_s() -> float:
    """Return how long the current thread may sleep at a time while it waits for a call."""
    thread = threading.current_thread()
    must_poll = thread is threading.main_thread() or (thread in _listeners and not thread.daemon)
    return STEP_S if must_poll or threading.active_count() <= POLLING_THREADS_MAX else LONG_STEP_S


@contextlib.contextmanager
def listening() -> Iterator[None]:
    """Mark this thread as a listener: a thread that is only waiting, and so should not keep the program alive.

    While it waits, the thread must periodically call :func:`exit_if_only_listeners_remain`.
    """
    thread = threading.current_thread()
    _listeners.add(thread)
    try:
        exit_if_only_listeners_remain()
        yield
    finally:
        _listeners.discard(thread)


def exit_if_only_listeners_remain() -> None:
    """Raise SystemExit in this thread if the program is exiting and only threads marked by :func:`listening` remain.

    The thread first gets a grace period of ``STEP_S``, so that it can receive the last changes that the program made.
    """
    main, thread = threading.main_thread(), threading.current_thread()
    # Python joins executor threads before it marks the main thread as stopped.
    ending = getattr(threading, "_SHUTTING_DOWN", False) or not main.is_alive()
    if not ending or thread.daemon or thread is main or thread not in _listeners:
        return
    if not all(other.daemon or other is main or other in _listeners for other in threading.enumerate()):
        return
    if time.monotonic() - _alone_since.setdefault(thread, time.monotonic()) >= STEP_S:
        # The program may have relied on this thread to keep it running, and would otherwise exit without a trace.
        reason = "join the thread to keep the program running, or make it a daemon thread to exit without this warning"
        log = get_logger("threads")
        log.warning("waiting thread ended with the program", name_of_thread=thread.name, reason=reason)
        raise SystemExit


class LostEvent(ExpiringEvent):
    """The type of ``lost`` events. Waiting for one without a timeout does not prevent the program from exiting."""

    def wait(self, timeout: float | None = None) -> bool:
        """Block until the event is set or ``timeout`` seconds have passed, and return whether it is set.

        In a job's thread, a wait without a timeout raises RunStopped when the run is told to stop.
        """
        if timeout is not None:
            return super().wait(timeout)
        stop = stop_of_thread()
        with listening():
            while not super().wait(STEP_S):
                if self._should_stop_waiting():
                    return self.is_set()
                if stop is not None and stop.is_due and not self.is_set():  # this event may be ``run.lost`` itself
                    raise stop.error_for_call()
                exit_if_only_listeners_remain()
        return True

    def _should_stop_waiting(self) -> bool:
        """Return whether ``wait()`` without a timeout should return even though the event has not been set."""
        return False


class ClusterLostEvent(LostEvent):
    """An event that is set when the peer fails. A clean shutdown also wakes any non-daemon threads waiting for it.

    Daemon threads keep waiting, because programs use them to terminate the process when the peer fails.
    """

    def __init__(self, has_ended: Callable[[], bool], has_failed: Callable[[], bool]) -> None:
        super().__init__(lambda: 0.0 if has_failed() else math.inf)
        self._has_ended = has_ended

    def is_set(self) -> bool:
        """Return whether the peer has failed.

        In a background thread that is not a daemon thread, also return True after a clean shutdown.
        """
        return super().is_set() or (
            self._should_stop_waiting() and threading.current_thread() is not threading.main_thread()
        )

    def _should_stop_waiting(self) -> bool:
        return self._has_ended() and not threading.current_thread().daemon
