"""The base of clients, holders and watchers."""

from __future__ import annotations

import abc

from replikv.testing.simulator.host import Site
from replikv.testing.simulator.process import Process

__all__ = ["Actor"]


class Actor(abc.ABC):
    """Works as a task in one process after the other."""

    stops_with_faults = False

    def __init__(self, site: Site, name: str) -> None:
        self.site = site
        self.world = site.world
        self.oracle = site.oracle
        self.name = name
        self.random = self.world.random(name)
        self._schedule_next()

    @abc.abstractmethod
    async def work(self, process: Process) -> None:
        """Work for some time. The end of the process cancels this."""

    def _schedule_next(self) -> None:
        self.world.after(self.random.random() / 2, self._begin)

    def _begin(self) -> None:
        if self.oracle.closed or (self.stops_with_faults and self.world.faults_ended):
            return
        if processes := self.site.processes():
            # The own tasks of a deposed leader learn of its deposition last.
            leader = self.site.leader()
            processes += [process for process in processes if process.node is leader]
            self.random.choice(processes).spawn(self.work, self._schedule_next)
        else:
            self._schedule_next()
