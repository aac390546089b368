"""Listing and controlling scheduled jobs through their keys in the map, which ``recipes/job_state.py`` describes."""

from __future__ import annotations

import difflib
from typing import Any, Final

import trio

from replikv.errors import ConfigurationError
from replikv.store.leadership import candidates
from replikv.store.store import Store
from replikv.store.transact import Transaction

__all__ = ["describe_jobs", "steer_job"]

PREFIX: Final = "_replikv/jobs/"

_ACTIONS: Final = {"run": {"asked": True}, "pause": {"paused": True}, "resume": {"paused": False, "resumed": True}}


def _names(store: Store) -> list[str]:
    return [key[len(PREFIX) : -len("/state")] for key in store.keys(PREFIX) if key.endswith("/state")]


async def describe_jobs(store: Store) -> list[dict[str, Any]]:
    """Describe each job, based on the local replica."""
    found = []
    for name in _names(store):
        await trio.lowlevel.checkpoint()
        if isinstance(state := store.local.get(f"{PREFIX}{name}/state"), dict):
            found.append(_described(store, name, state))
    return found


def _described(store: Store, name: str, state: dict[str, Any]) -> dict[str, Any]:
    def field(field: str, kind: type) -> Any:
        return state[field] if type(state.get(field)) is kind else kind()

    outcome, duration_s = field("outcome", str), field("duration_s", float)
    last = {
        "due": field("due", float),
        "started": field("started", float),
        "node": field("node", str),
        "outcome": "cut off" if outcome == "running" and f"{PREFIX}{name}/running" not in store else outcome,
        "duration_s": duration_s if duration_s >= 0 else None,
        "error": field("error", str) or None,
    }
    return {
        "name": name,
        "when": field("when", str),
        "next": None if field("paused", bool) else field("next", float),
        "paused": field("paused", bool),
        "asked": field("asked", bool),
        "processes": store.count(candidates(f"job {name}")),
        "last": last if field("run", str) else None,
    }


async def steer_job(store: Store, name: str, action: str) -> None:
    """Apply the action "run", "pause" or "resume" to a job.

    Raise ConfigurationError for an unknown job or action. Errors from ``store.transact`` propagate.
    """
    if str(action) not in _ACTIONS:
        raise ConfigurationError(f"the job action must be run, pause or resume, not {action!r:.100}")
    key = f"{PREFIX}{name}/state"

    def steer(tx: Transaction) -> bool:
        if not isinstance(state := tx.get(key), dict):
            return False
        if action != "resume" or state.get("paused"):
            tx.put(key, state | _ACTIONS[action])
        return True

    if not await store.transact(steer):
        nearest = difflib.get_close_matches(str(name)[:100], _names(store), n=1, cutoff=0)
        raise ConfigurationError(
            f"there is no job {name!r:.100}" + "".join(f"; the closest match is {n!r}" for n in nearest)
        )
