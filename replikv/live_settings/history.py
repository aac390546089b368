"""The stored history of each setting: one key per change, as described in ``docs/format.md``.

Records are ordinary keys, so they survive compaction and are included in snapshots, backups and exports. They are
outside every bound prefix, so a program that lists or watches its own keys does not see them.

A change made through a nested object's key appears in that key's history.
"""

import contextlib
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from replikv.errors import EncodingError
from replikv.machine.keyspace import Keyspace
from replikv.machine.ranges import KeyRange
from replikv.machine.record import Record, is_live, mod_revision_of, unpack_record, value_of
from replikv.machine.reserved_keys import HISTORY_PREFIX
from replikv.machine.values import decode_value

__all__ = [
    "CREDENTIAL",
    "FORMAT",
    "RECORDS_MAX",
    "SECRET",
    "UNKNOWN",
    "VALUE_BYTES_MAX",
    "Entry",
    "checked",
    "entries_of",
    "entry_of",
    "omissions",
    "omits_credentials",
    "read_record",
    "record_key",
    "setting_of",
    "state_of",
    "stored_record",
    "undo_key",
    "undone_by",
    "undone_in",
    "with_values",
]

FORMAT: Final = 2

RECORDS_MAX: Final = 20
"""The number of records that are kept for each setting."""

VALUE_BYTES_MAX: Final = 32 * 1024
"""The size of the largest encoded value that is recorded."""

SECRET: Final = {"omitted": "secret"}
CREDENTIAL: Final = {"omitted": "credential"}
UNKNOWN: Final = {"omitted": "unknown"}

_SOME_VALUE: Final[dict[str, Any]] = {"value": None}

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


def state_of(data: bytes | None, lease: int) -> dict[str, Any] | None:
    """Return what a record says about a key's encoded value, if it has no secret. None means that there is no key."""
    if data is None:
        return None
    return _content(data) | ({"leased": True} if lease else {})


def _content(data: bytes) -> dict[str, Any]:
    if len(data) > VALUE_BYTES_MAX:
        return {"omitted": "too large"}
    with contextlib.suppress(EncodingError):
        return {"value": decode_value(data)}
    return UNKNOWN


def with_values(record: dict[str, Any], convert: Callable[[Any], Any]) -> dict[str, Any]:
    """Return a copy of a record in which the old and the new value, where recorded, have been converted."""
    return record | {
        name: state | {"value": convert(state["value"])}
        for name in ("old", "new")
        if type(state := record.get(name)) is dict and "value" in state
    }


def omits_credentials(data: bytes) -> bool:
    """Return whether an encoded record is in the format that has no credentials, and omits nothing as a secret."""
    return data.startswith(b"fformat\x02", 1) and b"fsecret" not in data


def omissions(keyspace: Keyspace, key: str, *, only_with_secrets: bool) -> list[tuple[int, str | None]]:
    """Return revisions at which a setting had a recorded value, oldest first, and why the history omits it, if it does.

    The deletion of an omitted value has the reason "deleted". With ``only_with_secrets``, the list may be empty unless
    a value is omitted as a secret, which is faster.
    """
    records = dict(_records_of(keyspace, key))
    if only_with_secrets and not any(b"fsecret" in value_of(record) for record in records.values()):
        return []
    found: list[tuple[int, str | None]] = []
    for entry in sorted(_entry(keyspace, name, record) for name, record in records.items()):
        old = new = _SOME_VALUE
        if b"omitted" in value_of(records[entry.key]):
            record = read_record(keyspace, entry.key)
            old, new = record["old"], record["new"]
        if old and (not found or old.get("omitted") == "secret"):  # otherwise, the previous record has it
            found.append((entry.position - 1, old.get("omitted")))
        found.append((entry.position, new.get("omitted") if new else "deleted"))
    return found


def entries_of(keyspace: Keyspace, key: str) -> list[Entry]:
    """Return the entries of a setting's history, oldest first."""
    return sorted(_entry(keyspace, name, record) for name, record in _records_of(keyspace, key))


def entry_of(keyspace: Keyspace, name: str) -> Entry:
    """Return the entry of a record that exists."""
    record = keyspace.get(name)
    assert record is not None
    return _entry(keyspace, name, record)


def _entry(keyspace: Keyspace, name: str, record: Record) -> Entry:
    revision, written = int(name[-20:]), mod_revision_of(record)
    if b"fcopied" in value_of(record) and stored_record(keyspace, name).get("copied") is True:
        _, written, *_ = unpack_record(record)  # it has been rewritten since it was copied
    return Entry(min(revision, written), revision, name)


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
    return checked(stored_record(keyspace, name))


def stored_record(keyspace: Keyspace, name: str) -> dict[str, Any]:
    """Return the record under a key as it is stored, or an empty one if that is not a dict."""
    with contextlib.suppress(EncodingError):
        if (data := keyspace.get_value(name)) is not None and type(value := decode_value(data)) is dict:
            return value
    return {}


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
