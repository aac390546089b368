"""Calls for browsing the map: search, recent changes, key history and lock holders.

Large values are omitted from these results and must be fetched with ``get``.
"""

import itertools
import sys
import time
from collections.abc import Iterator
from typing import Any, Final

import trio

from replikv.jobs.state import CANDIDATES
from replikv.machine.json_values import to_json
from replikv.machine.record import Record, unpack_record
from replikv.machine.reserved_keys import RESERVED_PREFIX
from replikv.machine.values import decode_value
from replikv.store.arguments import check_count, check_text
from replikv.store.claim_keys import is_named_after
from replikv.store.leadership import PREFIX as LEADING
from replikv.store.lowlevel.records import is_claim, newest_changes, records
from replikv.store.lowlevel.runs import replicator_of
from replikv.store.store import Store

__all__ = ["describe_record", "holders", "node_of", "recent_changes", "search"]

INLINE_VALUE_BYTES: Final = 1_000
"""The size of the largest encoded value that is included in a listing."""

SLICE_KEYS: Final = 500
"""The number of keys to scan before yielding to other tasks. Scanning this many takes less than a millisecond."""

SEARCH_TIMEOUT_S: Final = 0.1
"""The time limit for one search call. A call that reaches the limit returns the key at which to resume the search."""

SKIPPED_CHANGES_MAX: Final = 50_000
"""How many changes to internal keys are skipped in search of others. That is five times the default history, and takes
about as long as a search call may."""

CONTENDERS_MAX: Final = 500
"""The maximum number of contenders (holders and waiters) examined for each kind of lock."""

WAITERS_MAX: Final = 5
"""The number of waiters that are described for each lock. The rest are only counted."""

KINDS: Final = {
    "leadership": LEADING,
    "election": "elections/",
    "lock": "locks/",
    "read-write lock": "read-write-locks/",
    "semaphore": "semaphores/",
}
"""Maps each kind of lock to its key prefix. Each holder or waiter has a key ``<prefix><lock name>/<contender>``."""


def describe_record(key: str, record: Record) -> dict[str, Any]:
    """Describe a record for display, omitting its value if it is large."""
    value, created, modified, version, lease = unpack_record(record)
    if value is None:
        gone = {"key": key, "kind": "expire" if lease else "delete", "revision": modified}
        was_claim = key.startswith(LEADING) or (key.startswith(tuple(KINDS.values())) and is_named_after(key, lease))
        return gone | ({"released": True} if lease and was_claim else {})
    found = {"key": key, "kind": "put", "revision": modified, "created": created == modified, "version": version}
    found |= {"lease": lease or None, "bytes": len(value)}
    return found | ({"value": to_json(decode_value(value))} if len(value) <= INLINE_VALUE_BYTES else {})


async def search(store: Store, text: str, start: str, limit: int, *, internal: bool) -> dict[str, Any]:
    """Return the keys that contain the text, ignoring case, starting at the key ``start``."""
    check_count("limit", limit, 1)
    wanted, until = check_text("text", text).lower(), time.perf_counter() + SEARCH_TIMEOUT_S
    found: list[dict[str, Any]] = []
    for number, (key, record) in enumerate(records(store, start=start, internal=internal)):
        if len(found) >= limit:
            return {"found": found, "next": key}
        if number % SLICE_KEYS == SLICE_KEYS - 1:
            await trio.lowlevel.checkpoint()
            if time.perf_counter() >= until:
                return {"found": found, "next": key}
        if wanted in key.lower() and (internal or not key.startswith(RESERVED_PREFIX)):
            found.append(describe_record(key, record))
    return {"found": found, "next": None}


async def recent_changes(store: Store, limit: int, *, internal: bool) -> list[dict[str, Any]]:
    """Describe the most recent retained changes, newest first."""
    examined_max = min(check_count("limit", limit, 1) + SKIPPED_CHANGES_MAX, sys.maxsize)
    found: list[dict[str, Any]] = []
    for number, (key, record) in enumerate(newest_changes(store, examined_max), 1):
        if internal or not key.startswith(RESERVED_PREFIX):
            found.append(describe_record(key, record))
            if len(found) == limit:
                break
        if not number % SLICE_KEYS:
            await trio.lowlevel.checkpoint()
    return found


def node_of(store: Store, lease: int) -> str | None:
    """Return the node ID of the process that requested a lease.

    Return None if this replica got the lease from a snapshot, or if that process's session has been evicted.
    """
    replica = replicator_of(store).replica
    session = replica.sessions.table.get(replica.map.leases.requested_by.get(lease, 0))
    return session.node_id.decode(errors="replace") if session else None


async def holders(store: Store) -> list[dict[str, Any]]:
    """Describe each lock, election or similar primitive that is currently held.

    Each description gives the holders, the first waiters and the number of waiters.
    """
    found = []
    for kind, prefix in KINDS.items():
        queues: dict[str, list[tuple[int, str, Any]]] = {}
        for key, record in _contenders(store, prefix):
            name, _, contender = key.removeprefix(prefix).rpartition("/")
            value, created, _, _, lease = unpack_record(record)
            if name and value is not None and is_claim(store, key):
                owner = to_json(decode_value(value)) if len(value) <= INLINE_VALUE_BYTES else None
                described = {"token": created, "owner": owner, "node": node_of(store, lease)}
                queues.setdefault(name, []).append((created, contender, described))
        await trio.lowlevel.checkpoint()
        for name, queue in queues.items():
            queue.sort(key=lambda each: each[0])
            count = _count_holders(kind, [contender for _, contender, _ in queue])
            found.append(
                {
                    "kind": kind,
                    "name": name.replace("%2F", "/").replace("%25", "%") if kind == "leadership" else name,
                    "holders": [described for _, _, described in queue[:count]],
                    "waiters": [described for _, _, described in queue[count : count + WAITERS_MAX]],
                    "waiting": len(queue) - count,
                }
            )
    return found


def _contenders(store: Store, prefix: str) -> Iterator[tuple[str, Record]]:
    """Iterate over the first keys under a prefix, without the candidates for scheduled jobs, which hold nothing."""
    key = ""
    for key, record in itertools.islice(records(store, prefix), CONTENDERS_MAX):
        if not (key.startswith(CANDIDATES) and "." in key.rpartition("/")[2]):
            yield key, record
    if key.startswith(CANDIDATES):  # there may be thousands, which must not crowd out the keys that follow them
        yield from itertools.islice(records(store, prefix, start=f"{CANDIDATES}\U0010ffff"), CONTENDERS_MAX)


def _count_holders(kind: str, contenders: list[str]) -> int:
    """Return the number of clients that hold the lock. Holders are at the front of the queue, followed by waiters.

    For a semaphore, everyone in the queue is counted, because only its holders know its limit.
    """
    if kind == "semaphore":
        return len(contenders)
    writers = (number for number, contender in enumerate(contenders) if not contender.startswith("read-"))
    return max(1, next(writers, len(contenders)))
