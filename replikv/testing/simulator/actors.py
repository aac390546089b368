"""The base class for simulated clients, lease holders and watchers."""

import abc

from replikv.testing.simulator.host import Site
from replikv.testing.simulator.process import Process

__all__ = ["Actor"]


class Actor(abc.ABC):
    """A workload that runs as a task in a randomly chosen process.

    Whenever the task finishes or its process exits, the workload starts again in a newly chosen process. A
    ``guest`` is not scheduled, because another actor calls its :meth:`work`.
    """

    stops_with_faults = False

    def __init__(self, site: Site, name: str, *, guest: bool = False) -> None:
        self.site = site
        self.world = site.world
        self.oracle = site.oracle
        self.name = name
        self.random = self.world.random(name)
        if not guest:
            self._schedule_next()

    @abc.abstractmethod
    async def work(self, process: Process) -> None:
        """Run the workload for a while. The task is cancelled if the process exits."""

    def _schedule_next(self) -> None:
        self.world.after(self.random.random() / 2, self._begin)

    def _begin(self) -> None:
        if self.oracle.closed or (self.stops_with_faults and self.world.faults_ended):
            return
        if processes := self.site.processes():
            # Favor the leader's process, since its tasks are the last to find out when it has been deposed.
            leader = self.site.leader()
            processes += [process for process in processes if process.node is leader]
            self.random.choice(processes).spawn(self.work, self._schedule_next)
        else:
            self._schedule_next()
