"""Runs scheduled jobs in a threaded program."""

import asyncio
import dataclasses
import inspect
from typing import TYPE_CHECKING, Any

from replikv import recipes
from replikv.blocking.base import Wrapper
from replikv.recipes.jobs.job import Job
from replikv.recipes.jobs.manual import finish_by_clock, traced, unfenced_run
from replikv.recipes.runs import Run
from replikv.recipes.schedule import scheduler_of

if TYPE_CHECKING:
    from replikv.blocking.cluster import Cluster

__all__ = ["ScheduleBase"]


class ScheduleBase(Wrapper[recipes.Schedule]):
    """The base class of ``Schedule``. Each run of a coroutine job gets its own event loop in the job's thread."""

    __slots__ = ("_cluster", "_scheduler")

    def __init__(self, cluster: Cluster, wrapped: recipes.Schedule) -> None:
        super().__init__(cluster._caller, wrapped)
        self._cluster = cluster
        self._scheduler = scheduler_of(wrapped)
        self._scheduler.awaiter = lambda: None

    def stop(self, *, timeout_s: float | None = None) -> None:
        """Stop running jobs in this process until the next :meth:`start`. Other processes take them over.

        This call waits for the runs in progress, as a shutdown does: each gets its job's grace period to finish, and is
        then told to stop through ``run.lost``.

        Args:
            timeout_s: The maximum number of seconds to wait before raising TimeoutError. The jobs stop regardless.
        """
        self._scheduler.host.note_exit()
        self._scheduler.switch.turn(on=False)
        if self._scheduler.is_open:
            self._call(timeout_s, self._wrapped.stop)

    def run_now(self, name: str) -> Any:
        """Run a job once in the calling thread, and return its result or raise its exception.

        This works whether or not the schedule is started, and does not change when the job is next due. It first waits
        for any run that is in progress in the cluster, and no other run starts until this one has finished. A job must
        never call this method on itself, because it would wait for its own run.

        If the cluster is not running in this process, the call connects to it as ``cluster.connect()`` does. If there
        is no cluster at all, as in a fresh checkout, the function is simply called. However, if other hosts are
        configured and none answers, the call fails, unless it is inside ``cluster.connect(required=False)``.

        Raises:
            ClusterClosedError: Other hosts are configured, but there is no cluster to connect to.
            ConfigurationError: This schedule has no job with that name, or it is a ``forever`` job that is running.
            LeaseExpiredError: The run lost its lease, so another run may have started.
            TimeoutError: The run exceeded the job's ``timeout_s``. The job's ``retries`` do not apply to this call.
        """
        job = self._scheduler.find(name)
        with self._cluster.connect(required=self._scheduler.host.needs_cluster()):
            if self._scheduler.is_open:
                with self._block(
                    None,
                    lambda: self._scheduler.claim(job),
                    lambda _, run, lost: dataclasses.replace(run, lost=lost),
                ) as run:
                    return _call(job, run)
        with self._scheduler.host.unfenced_run():
            return _call(job, unfenced_run(job))


def _call(job: Job, run: Run) -> Any:
    try:
        with traced(job, run):
            result = job.call(run)
            return asyncio.run(finish_by_clock(run, result)) if inspect.isawaitable(result) else result
    except asyncio.CancelledError:
        if run.remaining_s:
            raise
        return None  # the enclosing block raises the reason for the cancellation
