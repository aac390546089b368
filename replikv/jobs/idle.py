"""Explains why the jobs that this process declares are not running.

Tests and commands log their reason only at info level.
"""

import contextlib
import os
from collections.abc import Callable
from typing import Final

import trio

from replikv.errors import ClusterClosedError
from replikv.jobs.eligibility import Hold
from replikv.jobs.host import JobHost
from replikv.jobs.status import CHECK_INTERVAL_S, SLICE_JOBS, JobStatus
from replikv.process.logs import get_logger
from replikv.store.store import Store

__all__ = ["IdleJobs"]

CHECKS_MIN: Final = 4
"""How many checks in a row must find a job that no process can run. A server gets this long to start its workers."""

EXPECTED: Final = (Hold.STOPPING, Hold.TEST, Hold.CONNECTION, Hold.COMMAND)
"""The situations in which nobody expects jobs to run, whether or not another process runs them."""


class IdleJobs:
    """Logs why this process holds back its jobs. That is a problem only if no other process runs them."""

    def __init__(self, host: JobHost) -> None:
        self._host = host
        self.findings: list[str] = []
        """The finding for ``doctor()``, if there is one."""

    @trio.lowlevel.enable_ki_protection
    async def watch(self, store: Store, is_current: Callable[[], bool]) -> None:
        """Check periodically, until cancelled."""
        log, logged, checks = get_logger("jobs"), None, 0
        self.findings = []
        with contextlib.suppress(ClusterClosedError):
            while True:
                if self._host.has_jobs and (hold := self._host.hold) is not None and hold is not logged:
                    logged = hold
                    log.info("jobs do not run in this process", reason=hold.value)
                problem = await self._find_problem(store) if is_current() else ""
                checks = checks + 1 if problem else 0
                self.findings = [problem] if checks >= CHECKS_MIN else []
                if checks == CHECKS_MIN:
                    log.warning("no process runs a job", reason=problem)
                await trio.sleep(CHECK_INTERVAL_S)

    async def _find_problem(self, store: Store) -> str:
        """Describe the first job that this process does not run, and for which there is no other candidate."""
        hold = self._host.hold
        for number, (name, schedule) in enumerate(() if hold in EXPECTED else self._host.declared.copy().items(), 1):
            # Stopping a schedule is deliberate, and its jobs are reported once they are overdue.
            if (hold or not schedule.has_been_on) and not (
                (job := JobStatus(store, name)).processes or job.state.paused
            ):
                reason = hold.value if hold else "its schedule was never started"
                return (
                    f"job {name!r} runs in no process; pid {os.getpid()} declares it but does not run it, because"
                    f" {reason}. Start the cluster and the schedule in a process that runs jobs (docs/jobs.md)"
                )
            if number % SLICE_JOBS == 0:
                await trio.lowlevel.checkpoint()
        return ""
