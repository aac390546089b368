"""Gets the peers' thread its turns while the application computes, by a shorter switch interval.

A thread that waits for the interpreter lock demands it only after a switch interval (5 ms) in which it was not
released. A job that makes a short system call every millisecond releases the lock, and has it again before the waiting
thread has woken. So the interval begins anew, and the peers' thread may wait for many seconds.

The interval belongs to the whole process. It is shortened in two steps, each only while it is needed:

1. While the process holds a lease, or has bound settings, whose reads do not pass through replikv. This must be done in
   advance: a thread without turns cannot do it.
2. By one more step whenever the loop is late while other threads compute. It is put back when they have stopped.
"""

from __future__ import annotations

import contextlib
import math
import sys
import time
from collections.abc import Iterator, Sized
from typing import Final

import trio

from replikv.process.forks import register_at_fork
from replikv.store.leases import held_leases

__all__ = ["LATE_S", "SwitchIntervalTuner"]

INTERVALS_S: Final = (math.inf, 0.0002, 0.00002)
"""The longest switch interval at each step. docs/busy.md has what they cost."""

LATE_S: Final = 0.03
"""The loop is late after this. Beside one thread that only computes, it waits for 5 ms at a time."""

CHECK_INTERVAL_S: Final = 1.0
"""How often it is checked whether the application still computes."""

LAST_STEP_S: Final = 5.0
"""After this time, the step before the last is tried again: the last one is expensive for several computing threads."""

BUSY_SHARE: Final = 0.1
"""Other threads compute if they use this part of a core. On a crowded machine they get little more."""

CALL_S: Final = 0.0001
"""The processor time of a thread for one call. Threads that only call need no shorter interval: they wait."""

PR_SET_TIMERSLACK: Final = 29


class SwitchIntervalTuner(trio.abc.Instrument):
    """Sets the switch interval. Used in the peers' thread only."""

    def __init__(self) -> None:
        self._leases = held_leases()
        self._bindings: list[Sized] = []
        self._vetoes = 0
        self.calls = 0
        """Counted by the loop."""
        # The step that lateness has asked for, and when.
        self._needed = 0
        self._needed_at = 0.0
        self._step = 0
        # The interval of the application, and the one that has replaced it; None if it is not replaced.
        self._replaced: tuple[float, float] | None = None
        self._due = self._checked_at = time.monotonic()
        self._others_s = _time_of_other_threads_s()
        _reduce_timer_slack()
        register_at_fork(self)

    @contextlib.contextmanager
    def for_cluster(self, allowed: bool, bindings: Sized) -> Iterator[None]:
        """A cluster runs during this block. One that does not allow a change decides for all."""
        self._vetoes += not allowed
        self._bindings.append(bindings)
        try:
            yield
        finally:
            self._vetoes -= not allowed
            self._bindings.remove(bindings)
            self._needed, self._due = 0, math.inf

    def before_io_wait(self, timeout: float) -> None:
        """Called by trio at the end of each turn."""
        now = time.monotonic()
        late_s = now - self._due
        self._due = now + timeout
        if late_s > LATE_S or now - self._checked_at > CHECK_INTERVAL_S:
            self._update_needed_step(now, late_s)
        step = 0 if self._vetoes else self._needed or (1 if self._leases or any(self._bindings) else 0)
        if step != self._step:
            self._apply_step(step)

    def after_io_wait(self, timeout: float) -> None:  # noqa: ARG002
        """Called by trio at the start of each turn."""
        self.before_io_wait(0.0)

    def _update_needed_step(self, now: float, late_s: float) -> None:
        others_s = _time_of_other_threads_s() - self.calls * CALL_S
        computed_s = others_s - self._others_s
        if late_s > LATE_S and computed_s > BUSY_SHARE * late_s:
            self._needed, self._needed_at = min(self._step + 1, len(INTERVALS_S) - 1), now
        elif computed_s < BUSY_SHARE * (now - self._checked_at):
            self._needed = 0
        elif now - self._needed_at > LAST_STEP_S:
            self._needed = min(self._needed, 1)
        self._checked_at, self._others_s = now, others_s

    def _apply_step(self, step: int) -> None:
        original = current = sys.getswitchinterval()
        if self._replaced is not None and self._replaced[1] == current:  # else the application has set one since
            original = self._replaced[0]
        wanted = min(original, INTERVALS_S[step])
        if wanted != current:
            sys.setswitchinterval(wanted + 0.5e-6)  # Python rounds down to microseconds
        self._step, self._replaced = step, (original, sys.getswitchinterval()) if step else None

    def restore(self) -> None:
        """The loop ends."""
        self._apply_step(0)

    _after_fork_in_child = restore


def _time_of_other_threads_s() -> float:
    return time.process_time() - time.thread_time()


def _reduce_timer_slack() -> None:
    """Linux lets each timed wait of a thread last 50 µs longer, more than the last step. For this thread only: 1 µs."""
    with contextlib.suppress(ImportError, AttributeError, OSError, TypeError):
        import ctypes  # noqa: PLC0415  # some builds of Python lack it

        ctypes.CDLL(None).prctl(PR_SET_TIMERSLACK, *map(ctypes.c_ulong, (1000, 0, 0, 0)))
