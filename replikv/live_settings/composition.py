"""Composes the history record of a change to a setting, and the steps that store it."""

import itertools
import sys
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from replikv.errors import EncodingError
from replikv.live_settings import history
from replikv.live_settings.attribution import Attribution
from replikv.live_settings.history import RECORDS_MAX, UNKNOWN, Entry
from replikv.live_settings.objects import same
from replikv.machine.txn import Delete, Put
from replikv.machine.values import encode_value

__all__ = ["Seen", "Signature", "as_stored", "change_of", "changed_with", "evictions", "put_step"]

TOGETHER_MAX: Final = 32
"""The maximum number of other keys that a record lists as having changed in the same revision."""

EVICTIONS_MAX: Final = 4
"""The maximum number of old records that are deleted along with writing a new one."""


class Seen(NamedTuple):
    """The latest version of a setting that has been recorded or is waiting to be."""

    revision: int
    data: bytes | None
    """The encoded value. None if the key does not exist, or if only its record is known."""
    lease: int = 0
    recorded: dict[str, Any] | None = None
    """What the version's record says, if its value is not known."""


class Signature(NamedTuple):
    """Who made a change, and when."""

    origin: Attribution
    time: float


def change_of(seen: Seen, data: bytes | None, lease: int, *, is_created: bool) -> dict[str, Any] | None:
    """Return the ``old`` and ``new`` states for a write of ``data``, or None if that write changes nothing.

    The states include any secrets, so they must go through :meth:`Secrecy.recordable`.
    """
    old, new = history.state_of(seen.data, seen.lease) or seen.recorded, history.state_of(data, lease)
    if old is None and not is_created:  # the key existed, but the change that created it is out of reach
        old = UNKNOWN
    is_unchanged = same(old, new) and (data == seen.data or "value" in (new or ()))
    return None if is_unchanged else {"old": old, "new": new}


def changed_with(key: str, keys: Iterable[str]) -> list[str]:
    """Return the ``together`` field for one of the keys that changed in a revision."""
    return [other for other in itertools.islice(keys, TOGETHER_MAX + 1) if other != key]


def as_stored(change: dict[str, Any], signature: Signature | None) -> dict[str, Any]:
    """Return a change's record with its format and its author, if known, and without its empty fields."""
    record = {"format": history.FORMAT} | change
    if signature is not None:
        origin = signature.origin
        record |= {"time": signature.time, "author": origin.author, "via": origin.via, "comment": origin.comment}
    return {name: value for name, value in record.items() if value or name in ("old", "new")}


def put_step(name: str, record: dict[str, Any]) -> Put:
    """Return the step that stores a record under the key ``name``."""
    try:
        return Put(name, encode_value(record, sys.maxsize), 0)
    except EncodingError:  # a value is already nested as deeply as the map allows
        return Put(name, encode_value(record | {"old": UNKNOWN, "new": UNKNOWN}, sys.maxsize), 0)


def evictions(entries: list[Entry], new: Entry) -> list[Delete] | None:
    """Return the steps that make room for a record in a setting's history, or None if it is too old to be kept."""
    excess = sorted([*(entry for entry in entries if entry.key != new.key), new])[:-RECORDS_MAX]
    return None if new in excess else [Delete(entry.key) for entry in excess[:EVICTIONS_MAX]]
