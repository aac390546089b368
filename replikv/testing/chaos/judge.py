"""Checks a chaos run using only the files in its directory, so the checks can be repeated at any time.

- Liveness: the cluster recovered, and no process exited unless it was killed, removed or started on a full disk.
- Linearizability: the clients' history is linearizable, and consistent with its revisions.
- Equal replicas: all peers have the same digest at the same position, and the same map at the same revision.
- Watches: every stream has the nine watch properties, and all unfiltered watchers received the same changes.
- Effects: each value was put at most once, at the revision that its client saw, and never by a failed write.
- Counters: each change adds one. The final value is at least the number of successful increments, and exceeds it by no
  more than the number of unknown ones.
- Holders: a lock has one holder at a time, in token order. No key is deleted while its holder relies on it, and the
  tokens of fenced writes never decrease.
"""

import collections
import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from replikv.testing.chaos.clients import COUNTERS
from replikv.testing.chaos.holders import FENCED, LEASED
from replikv.testing.chaos.records import Deletion, Hold, read_deletions, read_holds, read_operations
from replikv.testing.linearizability import Operation, check, check_revisions, write_history
from replikv.testing.watch_validation import ChangeHistory, HistoryChange, read_streams, validate

__all__ = ["Verdicts", "judge", "judge_counters", "judge_effects", "judge_holds"]

type Verdicts = dict[str, list[str]]
"""Maps each check's name to its findings, which are empty if the check passed."""

_FINDINGS_MAX: int = 5
"""The maximum number of findings to report per check."""


def judge(directory: Path, check_s: float) -> tuple[Verdicts, dict[str, int]]:
    """Check a run and return the verdicts and summary counts. Also write ``history.jsonl``."""
    final: dict[str, Any] = json.loads((directory / "final.json").read_text("utf-8"))
    operations = read_operations(directory)
    write_history(operations, directory / "history.jsonl")
    streams = [stream for path in sorted(directory.glob("*.watches")) for stream in read_streams(path)]
    holds, deletions = read_holds(directory), read_deletions(directory)
    verdicts: Verdicts = {"liveness": final["unwell"]}
    for name, decide in (("linearizability", check), ("linearizability by revisions", check_revisions)):
        verdict = decide(operations, timeout_s=check_s)
        verdicts[name] = [] if verdict.outcome == "ok" else [str(verdict)]
    verdicts["equal replicas"] = _judge_replicas(final)
    try:
        history = ChangeHistory.of_streams(stream for stream in streams if stream.whole)
    except ValueError as exc:
        verdicts["watches"] = [str(exc)]
        history = ChangeHistory([])
    else:
        verdicts["watches"] = _first(str(violation) for violation in validate(streams, history))
    changes = [change for rev in range(1, history.newest + 1) for change in (history.at(rev) or {}).values()]
    verdicts["effects"] = judge_effects(operations, changes)
    verdicts["counters"] = judge_counters(operations, changes, final.get("values", {}))
    verdicts["holders"] = judge_holds(holds, deletions, changes)
    counts = collections.Counter(f"operations {operation.status}" for operation in operations)
    counts["keys watched"] = len({change.key for change in changes})
    counts["revisions"] = history.newest
    counts["revisions not watched"] = len(history.unknown)
    counts["streams"] = len(streams)
    counts["stream events"] = sum(len(stream.events) for stream in streams)
    counts["locks held"] = sum(not hold.name.startswith(LEASED) for hold in holds)
    counts["leases held"] = sum(hold.name.startswith(LEASED) for hold in holds)
    return verdicts, dict(counts)


def _first(found: Iterable[str]) -> list[str]:
    every = list(found)
    more = [f"... and {len(every) - _FINDINGS_MAX} more"] if len(every) > _FINDINGS_MAX else []
    return every[:_FINDINGS_MAX] + more


def _judge_replicas(final: dict[str, Any]) -> list[str]:
    found = []
    if len({tuple(digest) for digest in final.get("digests", {}).values()}) > 1:
        found.append(f"the replicas have different digests at the same position: {final['digests']}")
    by_revision: dict[int, Any] = {}
    for node_id, state in final.get("items", {}).items():
        if by_revision.setdefault(state["revision"], state["items"]) != state["items"]:
            found.append(f"{node_id} has different items at revision {state['revision']}")
    return found


# -- operations and their effects --------------------------------------------------------------------------------------


def judge_effects(operations: Iterable[Operation], changes: Iterable[HistoryChange]) -> list[str]:
    """Check the effect of each write, using its unique value to identify it.

    Each value must be written at most once. If the client received a revision, the value must have been written at that
    revision. If the operation definitely failed, the value must never be written.
    """
    revisions: dict[tuple[str, str], list[int]] = collections.defaultdict(list)
    known = set()
    for change in changes:
        known.add(change.rev)
        if isinstance(change.value, str):
            revisions[change.key, change.value].append(change.rev)
    found = []
    for (key, value), at in revisions.items():
        if len(at) > 1:
            found.append(f"{value!r} was written to {key!r} {len(at)} times, at revisions {at}")
    for operation in operations:
        for key, value in _values(operation):
            at = revisions.get((key, value), [])
            if operation.status == "fail" and at:
                found.append(f"reported as failed, but took effect at {at}: {operation}")
            elif operation.status == "ok" and operation.rev in known and at != [operation.rev]:
                found.append(f"reported revision {operation.rev}, but took effect at {at}: {operation}")
    return _first(found)


def _values(operation: Operation) -> list[tuple[str, str]]:
    """Return the (key, value) pairs that the operation would write if it took effect."""
    match operation.op:
        case "put" | "cas" | "setdefault":
            return [(str(operation.key), operation.value)]
        case "update":
            return list(operation.value.items())
        case "txn":
            return list(operation.value["then"].items())
    return []


def judge_counters(
    operations: Iterable[Operation], changes: Iterable[HistoryChange], values: dict[str, dict[str, Any]]
) -> list[str]:
    """Check that each increment is applied exactly once.

    Every change to a counter must add one, and no two increments may return the same total. The final value must be at
    least the number of successful increments, and at most that number plus the increments with an unknown outcome.
    """
    found = [
        f"{change.key!r} went from {change.previous} to {change.value} at {change.rev}"
        for change in changes
        if change.key.startswith(COUNTERS) and change.value != (change.previous or 0) + 1
    ]
    sure: dict[str, list[int]] = collections.defaultdict(list)
    unsure: collections.Counter[str] = collections.Counter()
    for operation in operations:
        if operation.op == "increment" and operation.status == "ok":
            sure[str(operation.key)].append(operation.result)
        elif operation.op == "increment" and operation.status == "unknown":
            unsure[str(operation.key)] += 1
    for key, totals in sure.items():
        if len(set(totals)) < len(totals):
            found.append(f"two increments of {key!r} returned the same sum")
        for node_id, held in values.items():
            if not len(totals) <= held.get(key, 0) <= len(totals) + unsure[key]:
                found.append(
                    f"{key!r} is {held.get(key, 0)} on {node_id} after {len(totals)} successful increments and"
                    f" {unsure[key]} with an unknown outcome"
                )
    return _first(found)


# -- holders -----------------------------------------------------------------------------------------------------------


def judge_holds(holds: Iterable[Hold], deletions: Iterable[Deletion], changes: Iterable[HistoryChange]) -> list[str]:
    """Check the safety of locks and leases.

    Holders must be mutually exclusive, no holder may believe that it still holds a lock or lease that is gone, and
    fenced writes may succeed only while the lock is held.
    """
    found = []
    latest: dict[str, Hold] = {}
    by_token = sorted(holds, key=lambda hold: hold.token)
    for hold in by_token:
        before = latest.get(hold.name)
        if before is not None and before.believed > hold.entered:
            found.append(f"{hold.name!r} had two holders at once: {before} and {hold}")
        if before is None or hold.believed > before.believed:
            latest[hold.name] = hold
    vanished: dict[str, list[Deletion]] = collections.defaultdict(list)
    for one in deletions:
        vanished[one.key].append(one)
    for hold in by_token:
        for one in vanished[hold.key]:
            if one.rev > hold.token and one.at < hold.believed:
                found.append(f"the key of {hold} was deleted at {one.at}, {hold.believed - one.at:.3f} s too early")
                break
    tokens: dict[str, int] = {}
    present: dict[int, bool] = {}
    created: dict[str, int] = {}
    for change in sorted(changes, key=lambda change: change.rev):
        if change.kind == "put":
            if change.created:
                created[change.key] = change.rev
                present[change.rev] = True
        elif change.key in created:
            present[created.pop(change.key)] = False
        if change.key.startswith(FENCED) and change.kind == "put":
            if change.value < tokens.get(change.key, 0):
                found.append(
                    f"{change.key!r} accepted token {change.value} at revision {change.rev}, after a newer token"
                )
            if present.get(change.value) is False:
                found.append(
                    f"{change.key!r} accepted token {change.value} at revision {change.rev}, after its lock was lost"
                )
            tokens[change.key] = change.value
    return _first(found)
