"""The worker process for ``sustained.py``."""

import asyncio
import random
import time

from benchmarks.children import Commands
from benchmarks.one_host_child import OneHostWorker

__all__ = ["SustainedWorker"]


class SustainedWorker(OneHostWorker):
    """A worker that generates load. Times are on the monotonic clock, which all processes share."""

    def commands(self) -> Commands:
        """Return the commands by name."""
        return {**super().commands(), "saturate": self.saturate, "pace": self.pace}

    async def saturate(self, operation: str, start: float, end: float) -> tuple[int, float]:
        """Repeat an operation without pausing. Return the number of calls, and the time when the last one returned."""
        await asyncio.sleep(start - time.monotonic())
        calls = 0
        while not calls or time.monotonic() < end:
            await self.operations[operation]()
            calls += 1
        return calls, time.monotonic()

    async def pace(self, operation: str, start: float, end: float, calls: int) -> tuple[int, float]:
        """Like :meth:`saturate`, but make this many calls at random times, as independent requests would."""
        for due in sorted(random.uniform(start, end) for _ in range(calls)):
            await asyncio.sleep(due - time.monotonic())
            await self.operations[operation]()
        return calls, time.monotonic()
