"""Runs scheduled jobs in an asyncio program."""

import asyncio
import inspect
from typing import TYPE_CHECKING, Any

from replikv import recipes
from replikv.aio.base import Wrapper
from replikv.recipes.jobs.attempts import Awaiter
from replikv.recipes.jobs.job import Job
from replikv.recipes.jobs.manual import traced, unfenced_run
from replikv.recipes.jobs.threads import call_in_new_thread
from replikv.recipes.runs import Run
from replikv.recipes.schedule import scheduler_of

if TYPE_CHECKING:
    from replikv.aio.cluster import Cluster

__all__ = ["ScheduleBase"]


class ScheduleBase(Wrapper[recipes.Schedule]):
    """The base class of ``Schedule``. Each run of an async job is a task in the loop that opened the cluster."""

    __slots__ = ("_cluster", "_scheduler")

    def __init__(self, cluster: Cluster, wrapped: recipes.Schedule) -> None:
        super().__init__(cluster._caller, wrapped)
        self._cluster = cluster
        self._scheduler = scheduler_of(wrapped)
        self._scheduler.awaiter = self._awaiter

    def _awaiter(self) -> Awaiter | None:
        if not self._caller.has_users:  # only ``cluster.blocking`` has the cluster open, so there is no loop to use
            return None
        return lambda function, cancel: self._caller.relay(lambda _: function(), cancel)(None)

    async def stop(self) -> None:
        """Stop running jobs in this process until the next :meth:`start`. Other processes take them over.

        This call waits for the runs in progress, as a shutdown does: each gets its job's grace period to finish, and is
        then aborted. If this call is cancelled, the jobs still stop.
        """
        self._scheduler.host.note_exit()
        self._scheduler.switch.turn(on=False)
        if self._scheduler.is_open:
            await self._call(self._wrapped.stop)

    async def run_now(self, name: str) -> Any:
        """Run a job once in this process, wait for it, and return its result or raise its exception.

        This works whether or not the schedule is started, and does not change when the job is next due. It first waits
        for any run that is in progress in the cluster, and no other run starts until this one has finished. An async
        function runs in the calling task, and a regular function in a thread. If this call is cancelled, ``run.lost``
        is set, and the call waits for the thread. A job must never call this method on itself, because it would wait
        for its own run.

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
        async with self._cluster.connect(required=self._scheduler.host.needs_cluster()):
            if self._scheduler.is_open:
                async with self._block(lambda: self._scheduler.claim(job)) as run:
                    return await _call(job, run)
        with self._scheduler.host.unfenced_run():
            return await _call(job, unfenced_run(job))


async def _call(job: Job, run: Run) -> Any:
    with traced(job, run):
        result = job.call(run) if job.is_async else await _call_in_thread(job, run)
        return await result if inspect.isawaitable(result) else result


async def _call_in_thread(job: Job, run: Run) -> object:
    # The result is captured, because a future cannot carry every exception: with StopIteration, it would never finish.
    thread = asyncio.ensure_future(asyncio.to_thread(call_in_new_thread, job.name, lambda: job.call(run)))
    try:
        outcome = await asyncio.shield(thread)
    except asyncio.CancelledError:
        run.lost.set()
        await asyncio.wait([thread])  # no other run may start while the function is running
        raise
    return outcome.unwrap()
