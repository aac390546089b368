"""The rows for scheduled jobs."""

import itertools
from typing import ClassVar

import trio

from replikv.recipes import Schedule
from support.combinations.features.base import Feature
from support.polling import until


class Jobs(Feature, row="job"):
    """A job that catches up on missed runs. The state is how often each of its first two runs has happened."""

    INTERVAL_S = 5
    states: ClassVar = {"old": [1, 2], "new": [1, 1], "edit": [1, 1]}

    def __init__(self, site):
        super().__init__(site)
        self.runs = []

    def declare(self, worker):
        @Schedule(worker).every(seconds=self.INTERVAL_S, missed="all")
        async def bill(run):
            self.runs.append(run)

    @property
    def numbers(self):
        """The position of each run in the original schedule."""
        return [round((run.due - self.runs[0].due).total_seconds() / self.INTERVAL_S, 2) for run in self.runs]

    async def create(self):
        await until(lambda: self.runs)

    async def change(self):
        with trio.move_on_after(self.INTERVAL_S + 1):
            await until(lambda: 1 in self.numbers)

    def edit(self):
        return "_replikv/jobs/bill/state", self.store["_replikv/jobs/bill/state"]

    async def read(self, worker):
        await until(lambda: self.numbers[-1] >= 2, 3 * self.INTERVAL_S)
        return [self.numbers.count(0), self.numbers.count(1)]

    async def use(self, state):
        """No later run is repeated or skipped, and the job is on time again."""
        count = len(self.runs)
        await until(lambda: len(self.runs) > count, self.INTERVAL_S + 1)
        later = self.numbers[sum(state) :]
        assert list(range(2, 2 + len(later))) == later
        if self.site.continues_revisions:
            assert all(one.token < other.token for one, other in itertools.pairwise(self.runs))


class PausedJob(Jobs, row="paused"):
    """A job that was paused, and then resumed."""

    states: ClassVar = {"old": True, "new": False, "edit": True}

    async def create(self):
        await super().create()
        await self.site.client("jobs", "pause", "bill")

    async def change(self):
        await self.site.client("jobs", "resume", "bill")
        await trio.sleep(0.1)

    def edit(self):
        key, state = super().edit()
        return key, state | {"paused": True}

    async def read(self, worker):
        return worker.store["_replikv/jobs/bill/state"]["paused"]

    async def use(self, state):
        count = len(self.runs)
        if state:
            await trio.sleep(2 * self.INTERVAL_S)
            assert count == len(self.runs)
            await self.change()
        await until(lambda: len(self.runs) > count, 2 * self.INTERVAL_S)


class RunningJob(Jobs, row="running"):
    """A run that is in progress, and then completes. It is repeated if it is aborted. The state lists its attempts."""

    states: ClassVar = {"old": [1, 2], "new": [1], "edit": [1]}

    def __init__(self, site):
        super().__init__(site)
        self.may_finish = trio.Event()

    def declare(self, worker):
        @Schedule(worker).every(days=1, cut_off="repeat")
        async def bill(run):
            self.runs.append(run)
            await self.may_finish.wait()

    async def change(self):
        self.may_finish.set()
        await trio.sleep(0.1)

    async def read(self, worker):
        await until(lambda: worker.store["_replikv/jobs/bill/state"]["outcome"] == "done", 15)
        return [run.attempt for run in self.runs]

    async def use(self, state):
        await self.site.client("jobs", "run", "bill")
        await trio.sleep(6)
        assert [*state, 1] == await self.read(self.site)
