"""Checks the results that ``programs/application.py`` reported, and a replica's final state, against the manual."""

import math
from collections import Counter
from itertools import pairwise
from operator import itemgetter
from typing import Any

from harness.application import Application

WRITES = ("put", "ttl", "fenced", "consumed", "run finished")
"""The events that acknowledge a write to a key that nothing else writes."""


State = dict[str, Any]


def check_results(application: Application, name: str) -> None:
    """Check every guarantee against one process's replica. The application must have been drained."""
    writes = [event for kind in WRITES for event in application.events(kind)]  # first, since the job keeps writing
    state = application.call(name, "state")
    lost = [write for write in writes if state["items"].get(write["key"]) != write["value"]]
    _forbid(f"acknowledged writes that {name} lacks", lost)
    for check in (_check_keys, _check_counters, _check_lock, _check_queue, _check_setting):
        check(application, state)
    _check_job(application)


def _check_keys(application: Application, state: State) -> None:
    items, leased = state["items"], set(state["leased"])
    _forbid("rejected writes that were applied", [e for e in application.events("rejected") if e["key"] in items])
    expiring = {key for key in items if key.startswith(("ttl/", "counters/expiring"))}
    _forbid("keys that lost or gained a TTL", sorted(expiring ^ leased))


def _check_counters(application: Application, state: State) -> None:
    for key in ("counters/permanent", "counters/expiring"):
        attempted, rejected, acknowledged = (
            [event for event in application.events(kind) if event["key"] == key]
            for kind in ("incrementing", "not incremented", "incremented")
        )
        totals = [event["total"] for event in acknowledged]
        _forbid(f"totals of {key} that were returned twice", _duplicates(totals))
        low, final, high = max(totals), state["items"].get(key, 0), len(attempted) - len(rejected)
        assert low <= final <= high, f"{key} is {final}, but must be between {low} and {high}"
        latest_start = -math.inf
        for event in sorted(acknowledged, key=itemgetter("total")):
            assert latest_start <= event["end"], f"a later increment returned a lower total than {event}"
            latest_start = max(latest_start, event["start"])


def _check_lock(application: Application, state: State) -> None:
    holders = list(pairwise(sorted(application.events("held"), key=itemgetter("start"))))
    _forbid("holders that overlapped", [(a, b) for a, b in holders if a["end"] > b["start"]])
    _forbid("tokens that did not increase", [(a, b) for a, b in holders if a["token"] >= b["token"]])
    tokens = [state["items"][f"ledger/{number + 1}"] for number in range(state["items"]["ledger"])]
    _forbid("fenced writes with a stale token", [(a, b) for a, b in pairwise(tokens) if a >= b])


def _check_queue(application: Application, state: State) -> None:
    receipts = [value for key, value in state["items"].items() if key.startswith("receipts/")]
    for field in ("id", "number"):
        _forbid(f"item {field}s that were acknowledged twice", _duplicates([receipt[field] for receipt in receipts]))
    by_id = {receipt["id"]: receipt for receipt in receipts}
    _forbid("lost items", [item for item in application.events("enqueued") if by_id.get(item["id"]) != item])
    _forbid("rejected items that were delivered", [e for e in application.events("not enqueued") if e["id"] in by_id])


def _check_setting(application: Application, state: State) -> None:
    changes = application.events("configured")
    # A change with an unknown outcome is missing here, and may have any revision.
    revisions = {"": 0} | {change["banner"]: change["revision"] for change in changes}
    _forbid("stale settings after a put", [c for c in changes if revisions.get(c["seen"], math.inf) < c["revision"]])
    stored, revision = state["items"]["settings/banner"], state["banner_revision"]
    assert stored == state["banner"], f"the map has {stored}, but the bound object has {state['banner']}"
    assert max(revisions.values()) <= revision == revisions.get(stored, revision), f"{stored} is not the last change"


def _check_job(application: Application) -> None:
    runs = sorted(application.events("run started"), key=itemgetter("token"))
    _forbid("tokens that several runs shared", _duplicates([run["token"] for run in runs]))
    _forbid("runs that started twice or out of order", [(a, b) for a, b in pairwise(runs) if a["due"] >= b["due"]])


def _duplicates(values: list[Any]) -> list[Any]:
    return [value for value, count in Counter(values).items() if count > 1]


def _forbid(description: str, found: list[Any]) -> None:
    assert not found, f"{description}: {len(found)}, starting with {found[:5]}"
