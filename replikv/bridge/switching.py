"""Shortens the GIL switch interval so that the peer thread keeps running while the application is CPU-bound.

A thread waiting for the GIL forces a switch only after a full switch interval (5 ms) in which the GIL was not released.
A job that makes a short system call every millisecond releases the GIL and reacquires it before the waiting thread
wakes up. This restarts the interval each time, so the peer thread can starve for many seconds.

The interval is process-wide. It is shortened in two steps, each only for as long as it is needed:

1. The first step applies while the process holds a lease or has bound a settings object with ``Cluster.bind``. (The
   application reads such an object without calling into replikv.) This step is taken in advance, because a starved
   thread cannot change the interval.
2. The interval is shortened by one more step whenever the loop runs late while other threads are CPU-bound. This is
   undone when those threads go idle.

The application's own interval is never lengthened, and is restored afterwards and in forked children. While the loop is
late, a thread that reads the map or checks ``lost`` also pauses for 2 ms, at most once every 30 ms.
"""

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
"""The upper limit on the GIL switch interval at each step, longest first. See docs/benchmarks.md for the cost."""

LATE_S: Final = 0.03
"""How far behind schedule the peer loop must be before it is considered late.

For comparison, a single purely CPU-bound thread delays the loop by 5 ms at a time.
"""

CHECK_INTERVAL_S: Final = 1.0
"""How often to check whether the application is still CPU-bound."""

LAST_STEP_S: Final = 5.0
"""How long to keep the shortest GIL switch interval before trying to go back to the previous, longer interval.

The shortest interval is expensive when several threads are CPU-bound.
"""

BUSY_SHARE: Final = 0.1
"""The fraction of a core that the other threads must use to count as CPU-bound.

The threshold is low because on an overloaded host, even CPU-bound threads get little more CPU time than this.
"""

CALL_S: Final = 0.0001
"""The CPU time that a thread spends per call into replikv.

Threads that only make such calls mostly wait, so they do not require a shorter interval.
"""

PR_SET_TIMERSLACK: Final = 29


class SwitchIntervalTuner(trio.abc.Instrument):
    """A trio instrument that adjusts the GIL switch interval. Used only in the peer thread."""

    def __init__(self) -> None:
        self._leases = held_leases()
        self._bindings: list[Sized] = []
        self._vetoes = 0
        self.calls = 0
        """The number of calls so far, incremented by the peer loop."""
        # The index into INTERVALS_S that is needed because the loop has been running late, and the time when that index
        # last increased.
        self._needed = 0
        self._needed_at = 0.0
        self._step = 0
        # The application's original interval and its replacement, or None if the original is in effect.
        self._replaced: tuple[float, float] | None = None
        self._due = self._checked_at = time.monotonic()
        self._others_s = _time_of_other_threads_s()
        _reduce_timer_slack()
        register_at_fork(self)

    @contextlib.contextmanager
    def for_cluster(self, allowed: bool, bindings: Sized) -> Iterator[None]:
        """Register a running cluster for the duration of the ``with`` block.

        The switch interval is left unchanged while any cluster is registered with ``allowed`` set to false.
        """
        self._vetoes += not allowed
        self._bindings.append(bindings)
        try:
            yield
        finally:
            self._vetoes -= not allowed
            self._bindings.remove(bindings)
            self._needed, self._due = 0, math.inf

    def before_io_wait(self, timeout: float) -> None:
        """Adjust the switch interval if necessary. trio calls this at the end of each loop iteration."""
        now = time.monotonic()
        late_s = now - self._due
        self._due = now + timeout
        if late_s > LATE_S or now - self._checked_at > CHECK_INTERVAL_S:
            self._update_needed_step(now, late_s)
        step = 0 if self._vetoes else self._needed or (1 if self._leases or any(self._bindings) else 0)
        if step != self._step:
            self._apply_step(step)

    def after_io_wait(self, timeout: float) -> None:  # noqa: ARG002
        """Adjust the switch interval if the loop woke up late. trio calls this at the start of each loop iteration."""
        if (now := time.monotonic()) - self._due > LATE_S:
            self.before_io_wait(0.0)
        else:
            self._due = now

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
        # If the current interval is not the one that we set, the application has changed it.
        if self._replaced is not None and self._replaced[1] == current:
            original = self._replaced[0]
        wanted = min(original, INTERVALS_S[step])
        if wanted != current:
            sys.setswitchinterval(wanted + 0.5e-6)  # Python rounds down to microseconds
        self._step, self._replaced = step, (original, sys.getswitchinterval()) if step else None

    def restore(self) -> None:
        """Restore the application's switch interval when the loop stops."""
        self._apply_step(0)

    _after_fork_in_child = restore


def _time_of_other_threads_s() -> float:
    return time.process_time() - time.thread_time()


def _reduce_timer_slack() -> None:
    """Reduce this thread's Linux timer slack to 1 µs. The default of 50 µs exceeds the shortest switch interval."""
    with contextlib.suppress(ImportError, AttributeError, OSError, TypeError):
        import ctypes  # noqa: PLC0415  # some builds of Python lack it

        ctypes.CDLL(None).prctl(PR_SET_TIMERSLACK, *map(ctypes.c_ulong, (1000, 0, 0, 0)))
