"""The state behind a Schedule, which all three APIs share. Job names are unique within the cluster object."""

import asyncio
import contextlib
import difflib
import itertools
import weakref
from collections.abc import Callable
from typing import Final

import trio

from replikv import Cluster, ClusterClosedError, ConfigurationError
from replikv.process.callers import running_loop
from replikv.process.switch import Switch
from replikv.recipes.jobs.attempts import Attempt, Awaiter
from replikv.recipes.jobs.dispatcher import Dispatcher
from replikv.recipes.jobs.job import Job
from replikv.recipes.jobs.manual import claim_run
from replikv.recipes.jobs.runner import Process
from replikv.recipes.runs import Run
from replikv.store.lowlevel.runs import pinned

__all__ = ["Scheduler"]

_by_name: Final = weakref.WeakKeyDictionary[Cluster, weakref.WeakValueDictionary[str, "Scheduler"]]()
"""For each cluster, the schedule that has each job."""

_numbers: Final = itertools.count(1)


class Scheduler:
    """The jobs of one Schedule. While there are any, they are dispatched whenever this process runs jobs."""

    def __init__(self, cluster: Cluster, ttl_s: float, *, autostart: bool) -> None:
        self._cluster = cluster
        self._ttl_s = ttl_s
        self.host = cluster.job_host
        self.switch = Switch(on=autostart)
        self.awaiter: Callable[[], Awaiter | None] = lambda: lambda function, _: function()
        """Returns the means of running an async job. The asyncio and threads APIs override this."""
        self._task_name = ""
        self._jobs: dict[str, Job] = {}
        self._abandoned: dict[str, list[Attempt]] = {}  # see Process.abandoned
        # Called with the name of each job that is added, replaced or removed.
        self._on_change: Callable[[str], None] = lambda _: None
        # For each job, the cluster's exit count and the running asyncio loop at the time of its declaration.
        self._lifespans: dict[str, tuple[int, asyncio.AbstractEventLoop | None]] = {}

    def add(self, job: Job) -> None:
        """Add a job, or replace one from an earlier lifespan. Raises ConfigurationError if the name is in use."""
        name = job.name
        schedules = _by_name.setdefault(self._cluster, weakref.WeakValueDictionary())
        if (earlier := schedules.get(name)) is not None:
            if not earlier.is_replaced_by(job):
                raise ConfigurationError(f"this cluster already has a job {name!r}; give one of them a different name")
            if earlier is not self:
                earlier.remove(name)
        is_first = not self._jobs
        schedules[name], self._jobs[name] = self, job
        self.host.declared[name] = self.switch
        self._lifespans[name] = self.host.exits, running_loop()
        if is_first:
            self._task_name = f"schedule {next(_numbers)}"
            self.host.add(self._task_name, self._serve)
        self._on_change(name)

    def is_replaced_by(self, job: Job) -> bool:
        """Return whether this is the same declaration in a later lifespan, rather than a second job with that name."""
        exits, loop = self._lifespans[job.name]
        is_later = exits != self.host.exits or (loop is not None and loop.is_closed())
        old, new = self._jobs[job.name].origin, job.origin
        return is_later and (old is None or new is None or old.function == new.function)

    def remove(self, name: str) -> None:
        """Remove a job that another schedule has taken over."""
        del self._jobs[name], self._lifespans[name]
        self._on_change(name)
        if not self._jobs:
            self.host.remove(self._task_name)

    def find(self, name: object) -> Job:
        """Return the job with this name. Raises ConfigurationError."""
        if isinstance(name, str) and name in self._jobs:
            return self._jobs[name]
        nearest = difflib.get_close_matches(str(getattr(name, "__name__", name))[:100], self._jobs, n=1, cutoff=0)
        hint = f"; the closest name is {nearest[0]!r}" if nearest else ""
        raise ConfigurationError(f"this schedule has no job named {name!r:.100}{hint}")

    @property
    def is_open(self) -> bool:
        """Whether the cluster is running in this process. Thread-safe."""
        try:
            len(pinned(self._cluster.store))
        except ClusterClosedError:
            return False
        return True

    def claim(self, job: Job) -> contextlib.AbstractAsyncContextManager[Run]:
        """Return a context manager that claims a run for ``run_now``."""
        return claim_run(job, self._cluster, self._ttl_s)

    async def _serve(self) -> None:
        async with trio.open_nursery() as nursery:
            node_id = self._cluster.status().node_id
            process = Process(self._cluster, node_id, self._ttl_s, self.awaiter, nursery, self._abandoned)

            async def dispatch() -> None:
                dispatcher = Dispatcher(self._jobs, process)
                self._on_change = dispatcher.declared
                await dispatcher.run()

            await self.switch.run_while_on(dispatch)
