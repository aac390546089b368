"""Listing and controlling scheduled jobs through their keys in the map, which ``job_state.py`` describes."""

from __future__ import annotations

import difflib
from typing import Any, Final

import trio

from replikv.control import job_state
from replikv.control.job_state import PREFIX, JobKeys, PastRun
from replikv.control.job_status import SLICE_JOBS, JobStatus, job_names, job_statuses
from replikv.errors import ConfigurationError
from replikv.store.store import Store
from replikv.store.transact import Transaction

__all__ = ["describe_job", "describe_jobs", "steer_job"]

_ACTIONS: Final = {"run": {"asked": True}, "pause": {"paused": True}, "resume": {"paused": False, "resumed": True}}


async def describe_jobs(store: Store) -> list[dict[str, Any]]:
    """Describe each job, based on the local replica."""
    found = []
    for job in job_statuses(store):
        found.append(_described(job))
        if len(found) % SLICE_JOBS == 0:
            await trio.lowlevel.checkpoint()
    return found


def describe_job(store: Store, name: str) -> dict[str, Any]:
    """Describe one job along with its recent runs, newest first. Raise ConfigurationError for an unknown job."""
    if not isinstance(store.local.get(f"{PREFIX}{name}/state"), dict):
        raise _unknown(store, name)
    job = JobStatus(store, name)
    return _described(job) | {"runs": [_described_run(run) for run in reversed(job.runs)]}


def _described(job: JobStatus) -> dict[str, Any]:
    state = job.state
    return {
        "name": job.name,
        "when": state.when,
        "next": None if state.paused else state.next,
        "retry_at": state.retry_at or None,
        "paused": state.paused,
        "asked": state.asked,
        "busy": job.is_running,
        "processes": job.processes,
        "last": _described_run(state.last_run) if state.run else None,
        "problems": job.problems(job_state.time_of_day()),
    }


def _described_run(run: PastRun) -> dict[str, Any]:
    return {
        "due": run.due,
        "started": run.started,
        "node": run.node,
        "outcome": run.outcome,
        "duration_s": run.duration_s if run.duration_s >= 0 else None,
        "error": run.error or None,
        "attempt": run.attempt,
    }


async def steer_job(store: Store, name: str, action: str) -> None:
    """Apply the action "run", "pause" or "resume" to a job.

    Raise ConfigurationError for an unknown job or action. Errors from ``store.transact`` propagate.
    """
    if str(action) not in _ACTIONS:
        raise ConfigurationError(f"the job action must be run, pause or resume, not {action!r:.100}")
    key = JobKeys(name).state

    def steer(tx: Transaction) -> bool:
        if not isinstance(state := tx.get(key), dict):
            return False
        if action != "resume" or state.get("paused"):
            tx.put(key, state | _ACTIONS[action])
        return True

    if not await store.transact(steer):
        raise _unknown(store, name)


def _unknown(store: Store, name: str) -> ConfigurationError:
    nearest = difflib.get_close_matches(str(name)[:100], job_names(store), n=1, cutoff=0)
    return ConfigurationError(
        f"there is no job {name!r:.100}" + "".join(f"; the closest match is {n!r}" for n in nearest)
    )
