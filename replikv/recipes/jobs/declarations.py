"""The jobs that an application has declared on a Schedule. Their names are unique within the cluster object."""

from __future__ import annotations

import asyncio
import itertools
import weakref
from collections.abc import Awaitable, Callable
from typing import Final

from replikv import Cluster, ConfigurationError
from replikv.process.callers import running_loop
from replikv.recipes.jobs.attempts import Attempt
from replikv.recipes.jobs.job import Job

__all__ = ["Declarations"]

_by_name: Final = weakref.WeakKeyDictionary[Cluster, weakref.WeakValueDictionary[str, "Declarations"]]()
"""For each cluster, the schedule that has each job."""

_numbers: Final = itertools.count(1)


class Declarations:
    """The jobs of one Schedule. While there are any, ``serve`` runs whenever the cluster does."""

    def __init__(self, cluster: Cluster, serve: Callable[[], Awaitable[None]]) -> None:
        self._cluster = cluster
        self._serve = serve
        self._task_name = ""
        self.jobs: dict[str, Job] = {}
        self.abandoned: dict[str, list[Attempt]] = {}
        """See :attr:`Process.abandoned`."""
        self.on_change: Callable[[str], None] = lambda _: None
        """Called with the name of each job that is added, replaced or removed."""
        # For each job, the cluster's exit count and the running asyncio loop at the time of its declaration.
        self._lifespans: dict[str, tuple[int, asyncio.AbstractEventLoop | None]] = {}

    def add(self, job: Job) -> None:
        """Add a job, or replace one from an earlier lifespan. Raises ConfigurationError if the name is in use."""
        name, tasks = job.name, self._cluster._background_tasks
        schedules = _by_name.setdefault(self._cluster, weakref.WeakValueDictionary())
        if (earlier := schedules.get(name)) is not None:
            if not earlier._is_replaced_by(job):
                raise ConfigurationError(f"this cluster already has a job {name!r}; give one of them a different name")
            if earlier is not self:
                earlier._remove(name)
        is_first = not self.jobs
        schedules[name], self.jobs[name] = self, job
        self._lifespans[name] = tasks.exits, running_loop()
        if is_first:
            self._task_name = f"schedule {next(_numbers)}"
            self._cluster.accompany(self._task_name, self._serve, is_job=True)
        self.on_change(name)

    def _is_replaced_by(self, job: Job) -> bool:
        """Return whether this is the same declaration in a later lifespan, rather than a second job with that name."""
        exits, loop = self._lifespans[job.name]
        is_later = exits != self._cluster._background_tasks.exits or (loop is not None and loop.is_closed())
        old, new = self.jobs[job.name].origin, job.origin
        return is_later and (old is None or new is None or old.function == new.function)

    def _remove(self, name: str) -> None:
        del self.jobs[name], self._lifespans[name]
        self.on_change(name)
        if not self.jobs:
            self._cluster._background_tasks.remove(self._task_name)
