"""The stored history of each setting: one key per change, as described in ``docs/format.md``.

Records are ordinary keys, so they survive compaction and are included in snapshots, backups and exports. They are
outside every bound prefix, so a program that lists or watches its own keys does not see them.

A change made through a nested object's key appears in that key's history.
"""

import contextlib
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from replikv.errors import EncodingError
from replikv.machine.keyspace import Keyspace
from replikv.machine.ranges import KeyRange
from replikv.machine.record import Record, is_live, mod_revision_of, value_of
from replikv.machine.reserved_keys import HISTORY_PREFIX
from replikv.machine.values import decode_value
from replikv.masking import texts_of, without_passwords

__all__ = [
    "FORMAT",
    "RECORDS_MAX",
    "SECRET",
    "UNKNOWN",
    "Entry",
    "checked",
    "entries_of",
    "has_password",
    "may_omit",
    "read_record",
    "record_key",
    "recorded_values",
    "setting_of",
    "state_of",
    "undo_key",
    "undone_by",
    "undone_in",
    "was_secret",
    "with_values",
    "without_secrets",
]

FORMAT: Final = 1

RECORDS_MAX: Final = 20
"""The number of records that are kept for each setting."""

VALUE_BYTES_MAX: Final = 32 * 1024
"""The size of the largest encoded value that is recorded."""

SECRET: Final = {"omitted": "secret"}
UNKNOWN: Final = {"omitted": "unknown"}

_FIELDS: Final[dict[str, tuple[type, ...]]] = {
    "time": (float, int),
    "author": (str,),
    "via": (str,),
    "comment": (str,),
    "undoes": (int,),
}
"""The types of a record's optional fields."""


class Entry(NamedTuple):
    """The key of a record, and its place in the history."""

    position: int
    """The revision that orders the record. A record copied from another cluster may name a revision that is still to
    come, and is placed at the revision at which it was copied."""
    revision: int
    key: str


def record_key(key: str, revision: int) -> str:
    """Return the key of the record for a setting's change at a revision."""
    return f"{HISTORY_PREFIX}{key}@{revision:020}"


def undo_key(key: str) -> str:
    """Return the key that an undo writes along with a setting. Its value is the revision of the reverted change."""
    return f"{HISTORY_PREFIX}{key}@undo"


def undone_by(keyspace: Keyspace, key: str, revision: int) -> int | None:
    """If a setting's change at a revision was an undo, return the revision of the change that it reverted."""
    for record in keyspace.versions(undo_key(key), RECORDS_MAX):
        if mod_revision_of(record) == revision and is_live(record):
            return undone_in(value_of(record))
    return None


def undone_in(data: bytes | None) -> int | None:
    """Return the revision in an encoded value of :func:`undo_key`, or None if there is none."""
    with contextlib.suppress(EncodingError):
        if data is not None and type(value := decode_value(data)) is int:
            return value
    return None


def setting_of(key: str) -> str | None:
    """Return the key of the setting that a record is about, or None if this is not the key of a record."""
    return key.removeprefix(HISTORY_PREFIX).rpartition("@")[0] if key.startswith(HISTORY_PREFIX) else None


def state_of(data: bytes | None, lease: int, *, is_secret: bool) -> dict[str, Any] | None:
    """Return what a record says about a key's encoded value. None means that the key does not exist."""
    if data is None:
        return None
    return _content(data, is_secret=is_secret) | ({"leased": True} if lease else {})


def _content(data: bytes, *, is_secret: bool) -> dict[str, Any]:
    if is_secret:
        return SECRET
    if len(data) > VALUE_BYTES_MAX:
        return {"omitted": "too large"}
    with contextlib.suppress(EncodingError):
        value = decode_value(data)
        return SECRET if b"://" in data and has_password(value) else {"value": value}
    return UNKNOWN


def has_password(value: Any) -> bool:
    """Return whether a plain value has a URL with a password, which a record omits just like a secret."""
    return any(without_passwords(text) != text for text in texts_of(value, keys=True))


def with_values(record: dict[str, Any], convert: Callable[[Any], Any]) -> dict[str, Any]:
    """Return a copy of a record in which the old and the new value, where recorded, have been converted."""
    return record | {
        name: state | {"value": convert(state["value"])}
        for name in ("old", "new")
        if type(state := record.get(name)) is dict and "value" in state
    }


def without_secrets(
    record: dict[str, Any], is_secret: Callable[[Any], bool] | None, sides: Iterable[str] = ("old", "new")
) -> dict[str, Any]:
    """Return a copy of a record that omits the values which have turned out to be secrets."""
    return record | {
        name: SECRET | ({"leased": True} if state.get("leased") else {})
        for name in sides
        if is_secret and (state := record[name]) and "value" in state and is_secret(state["value"])
    }


def was_secret(keyspace: Keyspace, key: str) -> bool:
    """Return whether any record in a setting's history omits the new value as a secret."""
    names = [name for name, record in _records_of(keyspace, key) if b"omitted" in value_of(record)]
    return any((read_record(keyspace, name)["new"] or {}).get("omitted") == "secret" for name in names)


def may_omit(keyspace: Keyspace, key: str, revision: int) -> bool:
    """Return False only if the record of a change omits no value. This does not decode the record."""
    return b"omitted" in (keyspace.get_value(record_key(key, revision)) or b"")


def recorded_values(keyspace: Keyspace, key: str) -> list[Any]:
    """Return the values of a setting that its history does not omit."""
    states = (read_record(keyspace, entry.key)["new"] or {} for entry in entries_of(keyspace, key))
    return [state["value"] for state in states if "value" in state]


def entries_of(keyspace: Keyspace, key: str) -> list[Entry]:
    """Return the entries of a setting's history, oldest first."""
    found = []
    for name, record in _records_of(keyspace, key):
        revision = int(name[-20:])
        found.append(Entry(min(revision, mod_revision_of(record)), revision, name))
    return sorted(found)


def _records_of(keyspace: Keyspace, key: str) -> list[tuple[str, Record]]:
    prefix = f"{HISTORY_PREFIX}{key}@"
    names = keyspace.first_keys(KeyRange(prefix=prefix), 5 * RECORDS_MAX)
    size = len(prefix) + 20
    return [
        (name, record)
        for name in names
        if len(name) == size and name[-20:].isdecimal()
        if (record := keyspace.get(name))
    ]


def read_record(keyspace: Keyspace, name: str) -> dict[str, Any]:
    """Return the record under a key. Anyone can write to that key, so parts that are not valid count as unknown."""
    record, stored = keyspace.get(name), {}
    with contextlib.suppress(EncodingError):
        if record is not None and type(value := decode_value(value_of(record))) is dict:
            stored = value
    return checked(stored)


def checked(stored: dict[str, Any]) -> dict[str, Any]:
    """Return a record with all of its fields, each of the right type."""
    found = {name: stored[name] if type(stored.get(name)) in kinds else None for name, kinds in _FIELDS.items()}
    if found["time"] is not None and not 0 <= found["time"] < 1e11:
        found["time"] = None
    for name in ("old", "new"):
        state = stored.get(name, UNKNOWN)
        is_valid = state is None or (type(state) is dict and ("value" in state or type(state.get("omitted")) is str))
        found[name] = state if is_valid else UNKNOWN
    together = stored.get("together")
    return found | {"together": [key for key in together if type(key) is str] if type(together) is list else []}
