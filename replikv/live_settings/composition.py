"""Composes the history record of a change to a setting, and the steps that store it."""

import contextlib
import itertools
import sys
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from replikv.errors import EncodingError
from replikv.live_settings import history
from replikv.live_settings.attribution import Attribution
from replikv.live_settings.history import RECORDS_MAX, UNKNOWN, Entry
from replikv.live_settings.objects import same
from replikv.live_settings.secrecy import IsSecret, always
from replikv.machine.txn import Delete, Put
from replikv.machine.values import decode_value, encode_value

__all__ = ["DEFERRED", "Seen", "Signature", "as_stored", "changed_with", "evictions", "put_step", "states_of"]

TOGETHER_MAX: Final = 32
"""The maximum number of other keys that a record lists as having changed in the same revision."""

EVICTIONS_MAX: Final = 4
"""The maximum number of old records that are deleted along with writing a new one."""

DEFERRED: Final = {"omitted": "deferred"}
"""Stands for a state that is computed from the data and the lease once it is needed. It is never stored."""


class Seen(NamedTuple):
    """The latest version of a setting that has been recorded or is waiting to be."""

    revision: int
    state: dict[str, Any] | None
    """What the version's record says, or ``DEFERRED``."""
    data: bytes | None = None
    """The encoded value, if it is known."""
    lease: int = 0


class Signature(NamedTuple):
    """Who made a change, and when."""

    origin: Attribution
    time: float


def states_of(
    seen: Seen, data: bytes | None, lease: int, is_secret: IsSecret | None, *, is_created: bool
) -> tuple[dict[str, Any] | None, dict[str, Any] | None, bool]:
    """Return the old and the new state for a write of ``data``, and whether that write is a change."""
    old, new = seen.state, history.state_of(data, lease, is_secret=is_secret is always)
    if old is DEFERRED:
        old = history.state_of(seen.data, seen.lease, is_secret=is_secret is always)
    if seen.data is not None and is_secret is not None and is_secret is not always:
        old, new = _carrying_secret(seen.data, old, new, is_secret)
    if old is None and not is_created:  # the key existed, but the change that created it is out of reach
        old = UNKNOWN
    is_unchanged = same(old, new) and (data == seen.data or "value" in (new or ()))
    return old, new, not is_unchanged


def _carrying_secret(
    previous: bytes, old: dict[str, Any] | None, new: dict[str, Any] | None, is_secret: IsSecret
) -> tuple[dict[str, Any] | None, dict[str, Any] | None]:
    """Return the states of a change to a value that may have another release's secret, which the new value may keep."""
    with contextlib.suppress(EncodingError):
        if is_secret(value := decode_value(previous)) and not history.has_password(value):
            record = history.without_secrets({"old": old, "new": new}, is_secret)
            return record["old"], record["new"]
    return old, new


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
