"""Threads that wait for a loss or for changes, which may never come."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final

from replikv.process.expiring import STEP_S, ExpiringEvent
from replikv.process.logs import get_logger

__all__ = ["ClusterLostEvent", "LostEvent", "exit_if_only_listeners_remain", "listening"]

_listeners: Final[set[threading.Thread]] = set()
"""The threads that wait for a loss or for changes, without a time limit."""

_alone_since: Final[dict[threading.Thread, float]] = {}
"""When each of them first saw that no other thread keeps the program from ending."""


@contextlib.contextmanager
def listening() -> Iterator[None]:
    """In the block, this thread only waits for news, and calls :func:`exit_if_only_listeners_remain` now and then."""
    thread = threading.current_thread()
    _listeners.add(thread)
    try:
        exit_if_only_listeners_remain()
        yield
    finally:
        _listeners.discard(thread)


def exit_if_only_listeners_remain() -> None:
    """Raise SystemExit in a listening thread if Python waits for nothing but such threads at the end of the program.

    The thread gets one more step, for the last changes that the program has made.
    """
    main, thread = threading.main_thread(), threading.current_thread()
    # Some versions of Python wait for the threads of executors before they mark the main thread as ended.
    ending = getattr(threading, "_SHUTTING_DOWN", False) or not main.is_alive()
    if not ending or thread.daemon or thread is main or thread not in _listeners:
        return
    if not all(other.daemon or other is main or other in _listeners for other in threading.enumerate()):
        return
    if time.monotonic() - _alone_since.setdefault(thread, time.monotonic()) >= STEP_S:
        get_logger("threads").info("waiting thread ended with the program", name_of_thread=thread.name)
        raise SystemExit


class LostEvent(ExpiringEvent):
    """The event ``lost``. A wait for it without a time limit does not keep the program from ending."""

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until it is lost, or for so many seconds, and return whether it is lost."""
        if timeout is not None:
            return super().wait(timeout)
        with listening():
            while not super().wait(STEP_S):
                if self._should_stop_waiting():
                    return self.is_set()
                exit_if_only_listeners_remain()
        return True

    def _should_stop_waiting(self) -> bool:
        """Whether a wait without a time limit should end although nothing is lost."""
        return False


class ClusterLostEvent(LostEvent):
    """Set when the peer has failed. After a clean end it releases the threads that would keep the program running.

    Daemon threads wait on: programs use one to end the process when the peer fails.
    """

    def __init__(self, has_ended: Callable[[], bool]) -> None:
        super().__init__()
        self._has_ended = has_ended

    def is_set(self) -> bool:
        """Whether the peer has failed; in a thread that Python waits for at its end, whether the peer has ended."""
        return super().is_set() or (
            self._should_stop_waiting() and threading.current_thread() is not threading.main_thread()
        )

    def _should_stop_waiting(self) -> bool:
        return self._has_ended() and not threading.current_thread().daemon
