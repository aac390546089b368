"""The calls for people who look at the map: search, newest changes, history, and who holds what.

A large value is not sent with others: ``get`` has it.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any, Final, TypeVar

import trio

from replikv.machine.json_values import to_json
from replikv.machine.record import Record, unpack_record
from replikv.machine.values import decode_value
from replikv.store.arguments import check_count, check_text
from replikv.store.inspection import records
from replikv.store.leadership import PREFIX as LEADING
from replikv.store.store import Store

__all__ = ["describe_record", "holders", "search"]

T = TypeVar("T")

INLINE_VALUE_BYTES: Final = 1_000
"""The largest encoded value that is sent with others."""

SLICE_KEYS: Final = 500
"""Keys that are looked at before other tasks run: less than a millisecond."""

SEARCH_TIMEOUT_S: Final = 0.1
"""The time after which a search stops, and says where to go on."""

CONTENDERS_MAX: Final = 500
"""Contenders of each kind that are looked at."""

KINDS: Final = {
    "leadership": LEADING,
    "election": "elections/",
    "lock": "locks/",
    "read-write lock": "read-write-locks/",
    "semaphore": "semaphores/",
}
"""What can be held -> the prefix of its keys. The next part of a key is the name, and the last one the contender."""


def describe_record(key: str, record: Record) -> dict[str, Any]:
    """A record for people: without its value if that is large."""
    value, created, modified, version, lease = unpack_record(record)
    if value is None:
        gone = {"key": key, "kind": "expire" if lease else "delete", "revision": modified}
        return gone | ({"released": True} if lease and key.startswith(tuple(KINDS.values())) else {})
    found = {"key": key, "kind": "put", "revision": modified, "created": created == modified, "version": version}
    found |= {"lease": lease or None, "bytes": len(value)}
    return found | ({"value": to_json(decode_value(value))} if len(value) <= INLINE_VALUE_BYTES else {})


async def search(store: Store, text: str, start: str, limit: int) -> dict[str, Any]:
    """The keys that contain the text, in any case, from the key ``start`` on."""
    check_count("limit", limit, 1)
    wanted, until = check_text("text", text).lower(), time.perf_counter() + SEARCH_TIMEOUT_S
    found: list[dict[str, Any]] = []
    for number, (key, record) in enumerate(records(store, start=start)):
        if len(found) >= limit:
            return {"found": found, "next": key}
        if number % SLICE_KEYS == SLICE_KEYS - 1:
            await trio.lowlevel.checkpoint()
            if time.perf_counter() >= until:
                return {"found": found, "next": key}
        if wanted in key.lower():
            found.append(describe_record(key, record))
    return {"found": found, "next": None}


async def holders(store: Store) -> list[dict[str, Any]]:
    """Each lock, leadership and so on that is held: its holders, and how many wait."""
    found = []
    for kind, prefix in KINDS.items():
        queues: dict[str, list[tuple[int, str, Any]]] = {}
        for key, record in _first(records(store, prefix), CONTENDERS_MAX):
            name, _, contender = key.removeprefix(prefix).rpartition("/")
            value, created, _, _, lease = unpack_record(record)
            if name and lease and value is not None:
                owner = to_json(decode_value(value)) if len(value) <= INLINE_VALUE_BYTES else None
                queues.setdefault(name, []).append((created, contender, owner))
        await trio.lowlevel.checkpoint()
        for name, queue in queues.items():
            queue.sort(key=lambda each: each[0])
            count = _count_holders(kind, [contender for _, contender, _ in queue])
            found.append(
                {
                    "kind": kind,
                    "name": name.replace("%2F", "/").replace("%25", "%") if kind == "leadership" else name,
                    "holders": [{"token": token, "owner": owner} for token, _, owner in queue[:count]],
                    "waiting": len(queue) - count,
                }
            )
    return found


def _first(items: Iterator[T], count: int) -> Iterator[T]:
    return (item for _, item in zip(range(count), items, strict=False))


def _count_holders(kind: str, contenders: list[str]) -> int:
    """How many of the contenders, in order, hold it. Only the holders of a semaphore know its limit: all count."""
    if kind == "semaphore":
        return len(contenders)
    writers = (number for number, contender in enumerate(contenders) if not contender.startswith("read-"))
    return max(1, next(writers, len(contenders)))
