"""The linearizable reads of this peer: the waiting tasks, and the rounds of ReadIndex that serve them.

All tasks that wait when a round begins share it; later ones wait for the next round (thesis 6.4). If a round has no
answer, its tasks join the next one. This is always safe, because a read changes nothing.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable

import trio

from replikv.process.results import Raised, resume

__all__ = ["ReadBarriers"]

ROUNDS_MAX = 2
"""Rounds at the same time: one that is being confirmed, and one for the tasks that came later."""


class Waiter:
    """A task that waits for a barrier."""

    __slots__ = ("deadline", "task")

    def __init__(self, task: trio.lowlevel.Task, deadline: float) -> None:
        # None once the task was cancelled or woken.
        self.task: trio.lowlevel.Task | None = task
        self.deadline = deadline


class ReadBarriers:
    """The reads in progress. The waiters are in the order of their deadlines, which is the order of their calls."""

    def __init__(self, first_context: int) -> None:
        # The waiters that are in no round yet.
        self._waiting: deque[Waiter] = deque()
        # Context -> (tick at which the round began, its waiters).
        self._rounds: dict[int, tuple[int, list[Waiter]]] = {}
        # (index that must be applied, context to break ties, waiters): a heap.
        self._confirmed: list[tuple[int, int, list[Waiter]]] = []
        # A leader may still answer a read of this peer's previous process. That index would be too old for a new read.
        # So the contexts of each process begin at a random number.
        self._context = first_context

    @trio.lowlevel.enable_ki_protection
    async def wait(self, deadline: float) -> None:
        """Wait until this replica has applied what was committed at the call. The caller wakes the driver."""
        waiter = Waiter(trio.lowlevel.current_task(), deadline)
        self._waiting.append(waiter)
        await self._sleep(waiter)

    @trio.lowlevel.enable_ki_protection
    async def wait_applied(self, index: int, deadline: float) -> None:
        """Wait until the entry at ``index`` is applied here. The caller wakes the driver."""
        waiter = Waiter(trio.lowlevel.current_task(), deadline)
        self._context += 1
        heapq.heappush(self._confirmed, (index, self._context, [waiter]))
        await self._sleep(waiter)

    @staticmethod
    async def _sleep(waiter: Waiter) -> None:
        def abort(_: object) -> trio.lowlevel.Abort:
            waiter.task = None
            return trio.lowlevel.Abort.SUCCEEDED

        await trio.lowlevel.wait_task_rescheduled(abort)

    # -- called by the driver ------------------------------------------------------------------------------------------

    @property
    def idle(self) -> bool:
        """Whether no caller waits."""
        return not (self._waiting or self._rounds or self._confirmed)

    def begin_round(self, now_ticks: int) -> int | None:
        """Begin a round for all waiters; its context. None if there are no waiters, or ``ROUNDS_MAX`` rounds."""
        if not self._waiting or len(self._rounds) >= ROUNDS_MAX:
            return None
        waiters = [waiter for waiter in self._waiting if waiter.task is not None]
        self._waiting.clear()
        if not waiters:
            return None
        self._context += 1
        self._rounds[self._context] = (now_ticks, waiters)
        return self._context

    def confirm(self, context: int, index: int) -> None:
        """The round is confirmed: its waiters continue once ``index`` is applied. Late answers are ignored."""
        found = self._rounds.pop(context, None)
        if found is not None:
            heapq.heappush(self._confirmed, (index, context, found[1]))

    def abandon_rounds(self, before_ticks: int | None = None) -> None:
        """End unanswered rounds that began before the tick, or all. Their waiters join the next round."""
        given_up = [c for c, (began, _) in self._rounds.items() if before_ticks is None or began < before_ticks]
        if given_up:
            waiting = [waiter for context in given_up for waiter in self._rounds.pop(context)[1]]
            # Sorted, because a later round may have earlier waiters, of a round that has ended before.
            self._waiting = deque(sorted([*waiting, *self._waiting], key=lambda waiter: waiter.deadline))

    def release(self, applied: int) -> None:
        """Wake the waiters whose index is applied."""
        while self._confirmed and self._confirmed[0][0] <= applied:
            for waiter in heapq.heappop(self._confirmed)[2]:
                if waiter.task is not None:
                    trio.lowlevel.reschedule(waiter.task)
                    waiter.task = None

    def expire(self, now: float, error: Callable[[], Exception]) -> None:
        """Raise the error in all waiters whose deadline has passed."""
        groups = [self._waiting, *(waiters for _, waiters in self._rounds.values()), *(c[2] for c in self._confirmed)]
        for group in groups:
            for waiter in group:
                if waiter.deadline > now:
                    break
                if waiter.task is not None:
                    resume(waiter.task, Raised(error()))
                    waiter.task = None
        while self._waiting and self._waiting[0].task is None:
            self._waiting.popleft()

    def fail_all(self, error: Callable[[], Exception]) -> None:
        """The peer ends: raise the error in all waiters."""
        self.expire(float("inf"), error)
