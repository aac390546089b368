"""Queues in which one peer's conflicting transactions take turns.

Of n transactions that read and write the same key at once, only one commits. If the others all retried at once, they
would need n²/2 commands. Instead, they queue up, so that only one per peer competes.

The queues only save work: isolation comes from the comparisons in each command. A transaction is in at most one queue,
and waits only for the cluster while it has the turn, so there can be no deadlock.
"""

from typing import Self

import trio

from replikv.machine.ranges import KeyRange
from replikv.process.loop_thread import in_trio

__all__ = ["Contended", "RetryQueues", "Turn"]

type Contended = str | KeyRange
"""A key or range that transactions both read and write."""

type RetryQueues = dict[Contended, trio.lowlevel.ParkingLot]
"""The waiting transactions. A queue exists exactly as long as some transaction has its turn."""


class Turn:
    """One transaction's position at the front of a queue. Exiting its ``with`` block releases the turn."""

    __slots__ = ("_queues", "held")

    def __init__(self, queues: RetryQueues) -> None:
        self._queues = queues
        self.held: Contended | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if in_trio():  # otherwise, a forked child is finalizing its parent's tasks
            self.release()

    async def take(self, candidates: list[Contended], deadline: float) -> None:
        """Wait for the turn for one of the candidates, preferably one with a queue, unless it is already held.

        No turn is held afterwards if there is no candidate, the deadline passes or the call is cancelled.
        """
        if self.held in candidates:
            return
        self.release()
        for candidate in candidates:
            if candidate in self._queues:
                with trio.move_on_at(deadline):
                    await self._queues[candidate].park()
                    self.held = candidate
                return
        if candidates:
            self.held = candidates[0]
            self._queues[self.held] = trio.lowlevel.ParkingLot()

    def release(self) -> None:
        """Pass the turn, if one is held, to the transaction that has waited longest."""
        held, self.held = self.held, None
        if held is not None and not self._queues[held].unpark():
            del self._queues[held]
