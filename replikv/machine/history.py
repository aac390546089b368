"""The snapshot format of the keyspace: the map at the oldest retained revision, followed by every later change.

A snapshot therefore contains both the current state and the retained history, with each record stored once. Restoring
loads the first part and replays the second, so watches and historical reads still work after a snapshot is installed.

The bytes depend only on the replicated state, not on compacted history that a replica still holds in memory.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final

from replikv.errors import InternalError
from replikv.machine.chunks import pack_chunks
from replikv.machine.keyspace import Keyspace, KeyWrite, Pin
from replikv.machine.record import pack_record, unpack_record

__all__ = ["KeyspaceRestorer", "keyspace_chunks"]

_HEADER: Final = struct.Struct(">BQQ")
"""The layout of the first chunk: format version, current revision and oldest retained revision."""
_VERSION: Final = 1
_RECORD: Final = struct.Struct(">BIIQQQQ")
"""A record's layout: flags, key length, value length, create_revision, mod_revision, version, lease, key and value."""
_TOMBSTONE: Final = 1
_LAST: Final = 2
"""The flag that marks the last change in a revision.

It is also set on every record in the snapshot's first part, which holds the map at the oldest retained revision.
"""


def keyspace_chunks(keyspace: Keyspace) -> Iterator[bytes]:
    """Serialize the current keyspace into chunks. Some of the chunks may be empty (see ``pack_chunks``).

    The iterator holds a ``Pin``, which keeps the required revisions in memory until the iterator is exhausted or
    discarded.
    """
    floor, revision = keyspace.floor, keyspace.revision
    return _chunks(keyspace, keyspace.pin(floor), revision)


def _chunks(keyspace: Keyspace, pin: Pin, revision: int) -> Iterator[bytes]:
    yield _HEADER.pack(_VERSION, revision, pin.revision)
    yield from pack_chunks(_items(keyspace, pin, revision))
    pin.release()


def _items(keyspace: Keyspace, pin: Pin, revision: int) -> Iterator[bytes]:
    pack = _RECORD.pack
    for run in keyspace.scan_pinned(pin):
        if not run:
            yield b""
        for key, record in run:
            value, create, mod, version, lease = unpack_record(record)
            assert value is not None  # scans skip tombstones
            name = key.encode()
            yield pack(_LAST, len(name), len(value), create, mod, version, lease) + name + value
    for _, changes in keyspace.changes_pinned(pin, revision):
        last = len(changes) - 1
        for index, (key, record, _) in enumerate(changes):
            value, create, mod, version, lease = unpack_record(record)
            flags = (_LAST if index == last else 0) | (_TOMBSTONE if value is None else 0)
            value = value or b""  # tombstones have no value
            name = key.encode()
            yield pack(flags, len(name), len(value), create, mod, version, lease) + name + value


class KeyspaceRestorer:
    """A builder that restores a keyspace from :func:`keyspace_chunks` output, taking under a millisecond per chunk."""

    def __init__(self, *, pinned_bytes_max: int) -> None:
        self._pinned_bytes_max = pinned_bytes_max
        self._keyspace: Keyspace | None = None
        """The keyspace being built, or None before the first chunk."""
        self._revision = 0
        """The revision that the finished keyspace will have."""
        self._writes: list[KeyWrite] = []
        """The changes read so far for the revision that is currently being restored."""

    def feed(self, chunk: bytes) -> None:
        """Read one chunk. Raises InternalError if it is malformed or in an unsupported format."""
        try:
            if self._keyspace is None:
                version, self._revision, floor = _HEADER.unpack(chunk)
                if version != _VERSION:
                    raise InternalError(f"the snapshot's map is in unsupported format {version}; upgrade replikv")
                self._keyspace = Keyspace(revision=floor, pinned_bytes_max=self._pinned_bytes_max)
            else:
                self._read(self._keyspace, chunk)
        except (struct.error, UnicodeDecodeError) as exc:
            raise InternalError(f"malformed map chunk in the snapshot: {exc}") from exc

    def finish(self) -> Keyspace:
        """Return the finished keyspace. Raises InternalError if chunks are missing."""
        if self._keyspace is None or self._keyspace.revision != self._revision or self._writes:
            raise InternalError(f"the map in the snapshot ends before revision {self._revision}")
        keyspace, self._keyspace = self._keyspace, None
        return keyspace

    def abandon(self) -> Keyspace | None:
        """Return the partial keyspace so that the caller can free it incrementally, or None after :meth:`finish`."""
        keyspace, self._keyspace = self._keyspace, None
        return keyspace

    def _read(self, keyspace: Keyspace, chunk: bytes) -> None:
        unpack, header_size, end = _RECORD.unpack_from, _RECORD.size, len(chunk)
        floor = keyspace.floor
        position = 0
        while position < end:
            flags, key_size, value_size, create, mod, version, lease = unpack(chunk, position)
            start = position + header_size
            middle = start + key_size
            position = middle + value_size
            if position > end:
                raise InternalError("a record in the snapshot is longer than its chunk")
            key = chunk[start:middle].decode()
            value = chunk[middle:position]
            if mod <= floor:
                keyspace.load(key, pack_record(value, create, mod, version, lease))
                continue
            self._writes.append((key, None if flags & _TOMBSTONE else value, lease))
            if mod != keyspace.revision + 1:
                raise InternalError(f"the snapshot jumps from revision {keyspace.revision} to {mod}")
            if flags & _LAST:
                keyspace.commit(self._writes)
                self._writes.clear()
