"""The ``Entry`` of a key, and the ``ABSENT`` sentinel for a missing key."""

import dataclasses
from dataclasses import dataclass
from typing import Any

from replikv.machine.record import Record, unpack_record
from replikv.machine.values import decode_value

__all__ = ["ABSENT", "Entry", "entry_of"]


ABSENT = sentinel("ABSENT", repr="replikv.ABSENT")
"""The sentinel for a missing key in ``compare_and_set`` and ``Compare.value``. None is an ordinary value."""


@dataclass(frozen=True, slots=True, init=False)
class Entry:
    """A key with its value, revisions, version and lease, which have the same meaning as in etcd.

    The value is the caller's own copy, so modifying it does not affect the replica.
    """

    key: str
    value: Any
    create_revision: int
    """The revision at which the key was most recently created."""
    mod_revision: int
    """The revision of the key's last change, which ``replace(..., revision=)`` compares against."""
    version: int
    """The number of writes to the key since it was created, starting at 1 for a new key."""
    lease: int | None
    """The lease that the key is attached to, or None."""

    def __init__(
        self, key: str, value: Any, create_revision: int, mod_revision: int, version: int, lease: int | None
    ) -> None:  # hand-written, as in Change, because the generated __init__ is twice as slow
        _set_key(self, key)
        _set_value(self, value)
        _set_create_revision(self, create_revision)
        _set_mod_revision(self, mod_revision)
        _set_version(self, version)
        _set_lease(self, lease)


_set_key, _set_value, _set_create_revision, _set_mod_revision, _set_version, _set_lease = (
    getattr(Entry, field.name).__set__ for field in dataclasses.fields(Entry)
)


def entry_of(key: str, record: Record) -> Entry:
    """Build the Entry for a key from its live record."""
    value, created, modified, version, lease = unpack_record(record)
    assert value is not None  # a live record is not a tombstone
    return Entry(key, decode_value(value), created, modified, version, lease or None)
