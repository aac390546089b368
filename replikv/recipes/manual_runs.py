"""The parts of ``Schedule.run_now`` that all three APIs share.

A manual run claims the job in the same way as a scheduled run (see ``jobs.py``), but with a lease of its own instead
of the job's leadership. The two kinds of runs therefore never overlap.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import threading
from collections.abc import AsyncGenerator

from replikv import Cluster, ClusterClosedError, Compare, Lease, Put, ReplikvError
from replikv.recipes.changes import wait_changed
from replikv.recipes.job_state import JobKeys, time_of_day
from replikv.recipes.jobs import Job, read_state, record_outcome
from replikv.recipes.runs import Attempt, Run

__all__ = ["claim_run", "is_open", "unfenced_run"]


def is_open(cluster: Cluster) -> bool:
    """Return whether the cluster is running in this process. Thread-safe."""
    try:
        len(cluster.store)
    except ClusterClosedError:
        return False
    return True


def unfenced_run(job: Job) -> Run:
    """Return the Run for a job that is called without a cluster."""
    fence = Compare.create_revision(JobKeys(job.name).running, "==", 0)
    return Run(job.name, datetime.datetime.now(datetime.UTC), 0, fence, threading.Event(), None)


@contextlib.asynccontextmanager
async def claim_run(job: Job, cluster: Cluster, ttl_s: float) -> AsyncGenerator[Run]:
    """Wait until the job is idle and claim a run, which the block performs. The block's outcome is recorded."""
    attempt = Attempt(job.function, job.takes_run, lambda _: None)
    async with cluster.store.lease(ttl_s) as lease:
        run = await _claim(job, cluster, attempt, lease)
        try:
            with attempt.performed_by_caller(run):
                yield run
        finally:
            run.lost.set()
            with lease.cleanup(), contextlib.suppress(ReplikvError):  # revoking the lease ends the run in any case
                await record_outcome(cluster.store, JobKeys(job.name), attempt)


async def _claim(job: Job, cluster: Cluster, attempt: Attempt, lease: Lease) -> Run:
    store, keys, node = cluster.store, JobKeys(job.name), cluster.status().node_id
    while True:
        if keys.running in store:
            await wait_changed(store, keys.prefix, since=store.revision)
            continue
        now = time_of_day()
        state, revision = read_state(store, keys)
        if not state.when:  # the job is new, and its first scheduled run needs a due time that differs from this one's
            state = job.planned(state, now + 0.001)
        if state.outcome == "running":  # but its ``running`` key is gone
            state = dataclasses.replace(state, outcome="cut off")
        if not job.owes_run(state, now):  # otherwise this run takes the place of the one that has to be repeated
            state = dataclasses.replace(state, due=now)
        puts = [Put(keys.state, state.running(attempt.id, node, now)), Put(keys.running, attempt.id, lease)]
        if claim := await store.txn([Compare.mod_revision(keys.state, "==", revision)], puts):
            return job.claimed_run(state, claim.revision, lease)
