"""The map with multi-version concurrency control (MVCC): the value of every key at every retained revision.

Revisions are consecutive above the floor; the empty map is at revision 0.

*Memory.* No object per key is tracked by Python's garbage collector: the dicts that grow with the map hold only str,
bytes and int, so the collector skips them. (A million tuples cost 200 ms a collection.) No single object grows with the
map: a dict of a million entries takes 100 ms to grow, and as long to free. So keys are spread over *shards* by their
hash.

*Floors.* A command raises the *logical* floor, so all replicas reject the same reads. Memory is freed up to the
*physical* floor, later and in steps, and never past a pin. No result of a command depends on the physical floor.

*Pins* keep a revision of the map in memory while it is read.
"""

from __future__ import annotations

import bisect
import itertools
import struct
import sys
import weakref
import zlib
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, Final, Protocol, TypeAlias, cast

from replikv.errors import CompactedError, FutureRevisionError, InternalError
from replikv.machine.attachments import Attachments
from replikv.machine.ranges import KeyRange
from replikv.machine.record import (
    LIVE,
    RECORD_HEADER,
    Record,
    checksum_of,
    digest_of,
    is_live,
    lease_of,
    mod_revision_of,
    pack_record,
)
from replikv.machine.sorted_keys import SortedKeys
from replikv.machine.value_cache import Cell

__all__ = ["SCAN_KEYS_MAX", "SCAN_KEYS_MIN", "Change", "Changes", "KeyWrite", "Keyspace", "Pin"]

Change: TypeAlias = tuple[str, Record, Record | None]
"""(key, record, the live record that it replaced)"""
Changes: TypeAlias = tuple[Change, ...]
"""All changes of one revision, in the order in which the command made them; never two of one key."""
KeyWrite: TypeAlias = tuple[str, bytes | None, int]
"""(key, value or None to delete, lease)"""
_Pins: TypeAlias = dict[int, tuple[int, object]]
"""The number of a pin -> (the revision that it keeps, the weak reference that removes this entry)"""

CHANGE_BYTES: Final = 350
"""Bytes that a retained change takes beside its key and the value that it replaced: the head of a record, a tuple, a
bytearray, slots of two dicts, integers. tracemalloc on CPython 3.11 measures 325; the rest is lost by the allocator."""

KEY_BYTES: Final = 200
"""Bytes that a key takes beside the characters of the key and its value: the heads of a str, of a bytes and of a
record, slots of a dict and of a block. tracemalloc on CPython 3.11 measures 146; a process with a million keys takes
189 each. Results of commands depend on this number, so it must never change."""

_TRIM_CHANGES: Final = 4
"""A command trims twice as many changes as it makes, and so many more. So the physical floor always catches up."""

_TRIM_REVISIONS: Final = 32
"""A put of one key trims nothing until there are so many revisions to trim, and then twice as many. That takes 20 µs,
and half the time of trimming a little with every put."""

_SHARDS: Final = 256
"""Dicts that records are spread over. With a million keys each has 4,000 entries."""
_SHARD_SHIFT: Final = sys.hash_info.width - 8
"""``hash(key) >> _SHARD_SHIFT`` is the index of the shard, which may be negative. It takes the upper bits of the
hash: dicts use the lower bits, and keys with equal lower bits would collide. No result depends on the shard of a
key."""

SCAN_KEYS_MIN: Final = 16
SCAN_KEYS_MAX: Final = 256
"""Keys that a scan looks up at a time. It starts with few, since most readers need few."""

_DIGEST_MASK: Final = (1 << 64) - 1
_crc32: Final = zlib.crc32
_pack_header: Final = RECORD_HEADER.pack
_unpack_header: Final = RECORD_HEADER.unpack_from
_HEADER_BYTES: Final = RECORD_HEADER.size

_SKIP_MASK: Final = 15
"""A put is marked if these bits of its checksum are 0: one put in 16. Deletes are always marked."""
_pack_skip: Final = struct.Struct("=Q").pack
_unpack_skip: Final = struct.Struct("=Q").unpack_from
_SKIP_BYTES: Final = 8
_CHANGE_BYTES: Final = CHANGE_BYTES - RECORD_HEADER.size

_pin_numbers: Final = itertools.count()


def _skip_at(skips: bytearray, number: int) -> int:
    """Reads a copy: a bytearray cannot be resized while a function reads from it."""
    revision: int = _unpack_skip(skips[number * _SKIP_BYTES : (number + 1) * _SKIP_BYTES])[0]
    return revision


def _pinned(pins: _Pins) -> list[tuple[int, int]]:
    """The numbers and revisions of pins, which any thread may add and remove meanwhile."""
    return [(number, entry[0]) for number in list(pins) if (entry := pins.get(number)) is not None]


def _live(record: Record | None) -> Record | None:
    """The record, or None if it is a tombstone."""
    return record if record is not None and record[LIVE] else None


class Keyspace:
    """The map, its history from ``floor`` on, and the log of its changes. Never blocks.

    One thread changes it. Other threads may read and pin meanwhile if they compare ``sequence`` before and after:
    what they read is of one state if ``sequence`` was even and is unchanged. Otherwise the read may have returned or
    raised anything, and must be repeated. Readers change only the pins, one entry of a dict each. This depends on the
    interpreter's lock, under which a change of a dict or a list is atomic.

    Few other steps are. Python 3.11 may collect garbage whenever it makes a tuple, list or dict, also inside a function
    in C. Finalizers run then, and so do other threads. So ``list(a_dict)`` is one step, but ``list(a_dict.items())``,
    ``a_dict.copy()``, a slice of a list and ``struct.unpack`` are not.

    A signal handler or finalizer that interrupts a change cannot wait for its end. :meth:`version_at`, :meth:`search`
    and :meth:`pin` are right at every step of a change: it logs a record before it replaces it, and raises ``revision``
    last.

    ``pinned_bytes_max`` limits the memory that breakable pins keep below the logical floor. It is a local setting: it
    affects readers of this process, and never the result of a command.
    """

    def __init__(self, *, revision: int = 0, pinned_bytes_max: int = 64 * 1024 * 1024) -> None:
        self.sequence = 0
        """Grows at the beginning and at the end of every change: it is odd during one."""
        self.revision = revision
        """The newest revision."""
        self.floor = revision
        """The oldest revision that can be read, and the smallest to see changes since. Replicated state."""
        self.physical_floor = revision
        """Changes above it are in memory. At most ``floor``, and at most the oldest pin."""
        self.pinned_bytes_max = pinned_bytes_max
        self._records: list[dict[str, Record]] = [{} for _ in range(_SHARDS)]
        """The newest record of each key. Tombstones are kept while their revision is above the physical floor."""
        self.value_cache: dict[str, Cell] = {}
        """Decoded values for readers: see ``value_cache.py``. Every change of a key removes its cell. The keyspace that
        replaces this one has the same dict."""
        self._skip_index: dict[str, bytearray] = {}
        """The revisions of a key's marked changes above the physical floor, ascending, eight bytes each. The past of a
        key is a chain: each change has the record that it replaced. A read of the far past begins at a mark, so that it
        passes about 16 changes of the key, not thousands. To mark every change would cost a tenth of each put. A
        bytearray is not tracked by the garbage collector, and drops its first bytes in O(1)."""
        self.key_count = 0
        """``len(self)``. Every put reads it, and an attribute costs half as much as a call."""
        self._live = SortedKeys()
        """The keys of ``_records`` whose record is live."""
        self._dead = SortedKeys()
        """The keys of ``_records`` whose record is a tombstone, for scans of the past."""
        self.state_bytes = 0
        """The approximate memory of all keys: keys, values, and ``KEY_BYTES`` for each."""
        self._digest = 0
        """The sum of :func:`digest_of` over all keys."""
        self.attachments = Attachments()
        """Which keys are attached to which lease, as their newest records say."""
        self._log: dict[int, tuple[Any, ...] | list[Any]] = {}
        """revision -> (bytes of all changes up to it, then key, record and replaced record of each of its changes), for
        each revision in (physical_floor, revision]. The replaced record may be a tombstone; it is None if there was no
        record. The tuples are flat, since the garbage collector would traverse nested ones. While :meth:`commit` runs,
        its revision has a list of the changes so far."""
        self.changed_bytes = 0
        """The approximate memory of all changes that were ever made. It only grows. The difference of two values is the
        memory of the changes between them."""
        self._floor_bytes = 0
        """``changed_bytes`` as of the logical floor."""
        self._trimmed_bytes = 0
        """``changed_bytes`` as of the physical floor."""
        self._firm_pins: _Pins = {}
        self._breakable_pins: _Pins = {}
        self._shards_freed = 0
        """How many shards :meth:`free` has freed."""
        self._trim_target = revision
        """The physical floor rises up to this: min(floor, the oldest pin), as of the last :meth:`_update_target`."""

    # -- the present ---------------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        """How many keys there are. O(1)."""
        return self.key_count

    def __contains__(self, key: object) -> bool:
        record = self._records[hash(key) >> _SHARD_SHIFT].get(key)  # type: ignore[call-overload]  # no str is no key
        return record is not None and record[LIVE] == 1

    def get(self, key: str) -> Record | None:
        """The record of a key, None if there is none. O(1)."""
        record = self._records[hash(key) >> _SHARD_SHIFT].get(key)
        return None if record is None or not record[LIVE] else record

    def get_value(self, key: str) -> bytes | None:
        """The encoded value of a key, None if there is none. O(1)."""
        record = self._records[hash(key) >> _SHARD_SHIFT].get(key)
        return record[_HEADER_BYTES:] if record is not None and record[LIVE] else None

    @property
    def digest_sum(self) -> int:
        """A checksum over all keys and their records, mod 2**64. O(1).

        Equal states have equal checksums. Different states have different ones, but for one in 2**32.
        """
        return self._digest & _DIGEST_MASK

    def count(self, keys: KeyRange) -> int:
        """How many keys of the range there are. O(log n)."""
        return keys.count(self._live)

    def count_retained(self, keys: KeyRange) -> int:
        """How many keys of the range any retained revision has. O(log n)."""
        return keys.count(self._live) + keys.count(self._dead)

    def first_keys(self, keys: KeyRange, limit: int) -> list[str]:
        """Up to ``limit`` keys of the range, in order, as of now. O(log n + limit)."""
        return keys.select(self._live, limit)

    def iterate_keys(self, keys: KeyRange) -> Iterator[str]:
        """The keys of the range, in order, while nothing is changed. O(log n) to begin, O(1) per key."""
        return keys.iterate(self._live)

    def growth(self, writes: Iterable[KeyWrite]) -> tuple[int, int]:
        """The changes of the number of keys, and of ``state_bytes``, that these writes would make. O(writes)."""
        keys = size = 0
        for key, value, _ in writes:
            previous = self.get(key)
            if previous is not None:
                keys -= 1
                size -= KEY_BYTES + len(key) + len(previous) - _HEADER_BYTES
            if value is not None:
                keys += 1
                size += KEY_BYTES + len(key) + len(value)
        return keys, size

    # -- the past ------------------------------------------------------------------------------------------------------

    def get_at(self, key: str, revision: int) -> Record | None:
        """The record of a key as it was at a revision. O(log of the key's versions).

        Raises:
            CompactedError: below the logical floor.
            FutureRevisionError: above ``revision``: this replica has not reached it.
        """
        self._require(revision)
        return self.version_at(key, revision)

    def version_at(self, key: str, revision: int) -> Record | None:
        """As :meth:`get_at`, for a caller that has a pin: down to the physical floor, without a check."""
        record = self._records[hash(key) >> _SHARD_SHIFT].get(key)
        if record is None:
            return None
        changed = mod_revision_of(record)
        if changed > revision and (skips := self._skip_index.get(key)) is not None:
            numbers = range(len(skips) // _SKIP_BYTES)
            first = bisect.bisect_right(numbers, revision, key=lambda at: _skip_at(skips, at))
            if first < len(numbers):
                changed = _skip_at(skips, first)
        while changed > revision:
            record = self._replaced_by(changed, key)
            if record is None:
                return None
            changed = mod_revision_of(record)
        return record if record[LIVE] else None

    def _replaced_by(self, revision: int, key: str) -> Record | None:
        """The record, perhaps a tombstone, that the change of a key at this revision replaced."""
        entry = self._log[revision]
        offset = 1 if len(entry) == 4 else 1 + 3 * entry[1::3].index(key)
        return cast("Record | None", entry[offset + 2])

    def search(self, keys: KeyRange, revision: int) -> list[tuple[str, Record]]:
        """The keys of the range with their records, in order, as :meth:`version_at` finds them. O(n).

        For a reader that interrupts a change, in which the sorted keys cannot be used.
        """
        names = sorted(key for shard in self._records for key in list(shard) if key in keys)
        return [(name, record) for name in names if (record := self.version_at(name, revision)) is not None]

    def versions(self, key: str, limit: int) -> list[Record]:
        """The newest records of a key that are in memory, tombstones included, the newest first. O(limit)."""
        found: list[Record] = []
        record = self._records[hash(key) >> _SHARD_SHIFT].get(key)
        while record is not None and len(found) < limit:
            found.append(record)
            revision = mod_revision_of(record)
            record = self._replaced_by(revision, key) if revision > self.physical_floor else None
        return found

    def scan(
        self,
        keys: KeyRange | None = None,
        *,
        revision: int | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Iterator[tuple[str, Record]]:
        """An iterator over (key, record) in key order, as of one revision: by default, that of this call.

        It has a breakable pin, until it ends or is dropped. The call raises as :meth:`get_at` does. The iterator raises
        CompactedError once its pin is broken.
        """
        pin = self.pin(revision, breakable=True)
        return self._scan(pin, keys or KeyRange(), reverse, sys.maxsize if limit is None else limit)

    def scan_pinned(self, pin: Pin) -> Iterator[list[tuple[str, Record]]]:
        """As :meth:`scan`, over all keys, under an existing pin. Yields lists, each in well under a millisecond.

        A list may be empty, where all keys are newer than the pinned revision: a time-sliced caller regains control.
        """
        return self._runs(pin, KeyRange(), False, SCAN_KEYS_MAX)

    def _scan(self, pin: Pin, keys: KeyRange, reverse: bool, limit: int) -> Iterator[tuple[str, Record]]:
        if not limit:
            return
        for run in self._runs(pin, keys, reverse, min(limit, SCAN_KEYS_MIN)):
            for item in run:
                if self.physical_floor > pin.revision:
                    raise self.compacted(pin.revision)
                yield item
                limit -= 1
                if not limit:
                    return

    def _runs(self, pin: Pin, keys: KeyRange, reverse: bool, block: int) -> Iterator[list[tuple[str, Record]]]:
        after: str | None = None
        while True:
            run, after = self.run(pin, keys, after, reverse, block)
            yield run
            if after is None:
                return
            block = min(2 * block, SCAN_KEYS_MAX)

    def run(
        self, pin: Pin, keys: KeyRange, after: str | None, reverse: bool, block: int
    ) -> tuple[list[tuple[str, Record]], str | None]:
        """One step of a scan under a pin: the next records after the key ``after``, and the ``after`` of the next step.

        That is None at the end. A step looks at about ``block`` keys. Raises CompactedError when the pin is broken.
        """
        revision = pin.revision
        if self.physical_floor > revision:
            raise self.compacted(revision)
        names, more = self._select(keys, revision, after, reverse, block)
        if revision == self.revision:  # all of them are live, and their newest records count
            shards = self._records
            found = [(name, shards[hash(name) >> _SHARD_SHIFT][name]) for name in names]
        else:
            found = [(name, record) for name in names if (record := self.version_at(name, revision)) is not None]
        return found, names[-1] if more else None

    def _select(
        self, keys: KeyRange, revision: int, after: str | None, reverse: bool, block: int
    ) -> tuple[list[str], bool]:
        """The next keys that may have been live at a revision, and whether there may be more."""
        live = keys.select(self._live, block, after=after, reverse=reverse)
        more = len(live) == block
        if revision == self.revision or not self._dead:
            return live, more
        # Some keys that were live are deleted by now. Both sequences are merged up to where both are known.
        dead = keys.select(self._dead, block, after=after, reverse=reverse)
        names = sorted(live + dead, reverse=reverse)
        ends = [run[-1] for run in (live, dead) if len(run) == block]
        if not ends:
            return names, False
        return names[: names.index(max(ends) if reverse else min(ends)) + 1], True

    def changes_since(self, revision: int) -> Iterator[tuple[int, Changes]]:
        """(revision, changes) for each revision above the given one. O(1) to begin and per revision.

        The call raises as :meth:`get_at` does. The iterator raises CompactedError when the next revision was trimmed
        meanwhile.
        """
        self._require(revision)
        return self._changes(revision, sys.maxsize)

    def changes_pinned(self, pin: Pin, revision: int) -> Iterator[tuple[int, Changes]]:
        """As :meth:`changes_since` the pinned revision, up to ``revision``."""
        return self._changes(pin.revision, revision)

    def _changes(self, revision: int, last: int) -> Iterator[tuple[int, Changes]]:
        log = self._log
        while revision < last and revision < self.revision:
            revision += 1
            entry = log.get(revision)
            if entry is None:
                raise self.compacted(revision - 1)
            if len(entry) == 4:  # one change, as most revisions have
                yield revision, ((entry[1], entry[2], _live(entry[3])),)
            else:
                yield revision, tuple(zip(entry[1::3], entry[2::3], map(_live, entry[3::3]), strict=True))

    def unchanged_since(self, keys: KeyRange, revision: int) -> bool:
        """Whether no key of the range was put or deleted after a revision. False for a revision below the floor.

        O(log n), and O(the changes since) or O(the keys of the range), whichever are fewer. The result depends on the
        logical state alone, so commands may depend on it.
        """
        if revision < self.floor:
            return False
        count = self.count_retained(keys)
        start, stop = keys.start, keys.stop
        log = self._log
        for changed in range(revision + 1, self.revision + 1):
            entry = log[changed]
            count -= len(entry) // 3
            if count < 0:
                break
            for key in entry[1::3]:
                if start <= key and (stop is None or key < stop):
                    return False
        else:
            return True
        # The log is longer than the range. Tombstones are kept above the physical floor, so they include every key that
        # was deleted since the revision.
        records = self._records
        return not any(
            mod_revision_of(records[hash(key) >> _SHARD_SHIFT][key]) > revision
            for names in (self._live, self._dead)
            for key in keys.select(names, len(names))
        )

    # -- changes -------------------------------------------------------------------------------------------------------

    def put(self, key: str, value: bytes, lease: int = 0, name: bytes = b"") -> int:
        """Set one key at the next revision, and return that. O(1); O(log n) for a new key.

        ``name`` is the key in UTF-8, if the caller has it.
        """
        records = self._records[hash(key) >> _SHARD_SHIFT]
        previous = records.get(key)
        if previous is None or not previous[LIVE]:
            return self.commit(((key, value, lease),))
        self.sequence += 1
        revision = self.revision + 1
        created, _, version, attached, _ = _unpack_header(previous)
        record: Record = _pack_header(created, revision, version + 1, lease, 1) + value  # type: ignore[assignment]  # a call
        before = len(previous)
        self.changed_bytes = changed = self.changed_bytes + _CHANGE_BYTES + len(key) + before
        self._log[revision] = (changed, key, record, previous)
        records[key] = record
        if key in self.value_cache:
            self.value_cache.pop(key, None)  # another thread may have removed it
        self.state_bytes += len(record) - before
        seed = _crc32(name or key.encode())
        new, old = _crc32(record, seed), _crc32(previous, seed)
        self._digest += (new + old) * (new - old)  # the difference of their digest_of
        if attached != lease:
            self.attachments.move(key, attached, lease)
        if not new & _SKIP_MASK:
            self._add_skip(key, revision)
        self.revision = revision
        self.sequence += 1
        if self._trim_target - self.physical_floor >= _TRIM_REVISIONS:
            self.trim(2 * _TRIM_REVISIONS)
        return revision

    def commit(self, writes: Iterable[KeyWrite]) -> int:
        """Make all writes at the next revision, and return it. Keys must be distinct.

        Deletes of what is not there are left out; when nothing is left, no revision is taken.
        """
        self.sequence += 1
        revision = self.revision + 1
        changes: list[Any] = [0]
        self._log[revision] = changes
        for key, value, lease in writes:
            records = self._records[hash(key) >> _SHARD_SHIFT]
            replaced = records.get(key)
            previous = _live(replaced)
            if value is not None:
                if previous is not None:
                    created, _, version, attached, _ = _unpack_header(previous)
                    self.state_bytes += len(value) + _HEADER_BYTES - len(previous)
                    if attached != lease:
                        self.attachments.move(key, attached, lease)
                    record = pack_record(value, created, revision, version + 1, lease)
                else:
                    record = pack_record(value, revision, revision, 1, lease)
                    self.state_bytes += KEY_BYTES + len(key) + len(value)
                    if lease:
                        self.attachments.move(key, 0, lease)
                    self._live.add(key)
                    self.key_count += 1
                    if replaced is not None:
                        self._dead.remove(key)
            elif previous is None:
                continue
            else:
                record = pack_record(None, 0, revision, 0, lease)
                self.state_bytes -= KEY_BYTES + len(key) + len(previous) - _HEADER_BYTES
                if attached := lease_of(previous):
                    self.attachments.move(key, attached, 0)
                self._live.remove(key)
                self.key_count -= 1
                self._dead.add(key)
            changes += (key, record, replaced)
            records[key] = record
            self.value_cache.pop(key, None)
            checksum = checksum_of(key, record) if value is not None else 0
            self._digest += checksum * checksum
            if not checksum & _SKIP_MASK:
                self._add_skip(key, revision)
            if previous is not None:
                self._digest -= digest_of(key, previous)
            self.changed_bytes += (
                CHANGE_BYTES + len(key) + (len(previous) - _HEADER_BYTES if previous is not None else 0)
            )
        if len(changes) == 1:
            del self._log[revision]
            self.sequence += 1
            return self.revision
        changes[0] = self.changed_bytes
        self._log[revision] = tuple(changes)
        self.revision = revision
        self.sequence += 1
        if self.physical_floor < self._trim_target:
            self.trim(2 * len(changes) // 3 + _TRIM_CHANGES)
        return revision

    def _add_skip(self, key: str, revision: int) -> None:
        skips = self._skip_index.get(key)
        if skips is None:
            self._skip_index[key] = bytearray(_pack_skip(revision))
        else:
            skips += _pack_skip(revision)

    def load(self, key: str, record: Record) -> None:
        """Add a record as of ``revision`` while a keyspace is built from a snapshot: no change, no history."""
        records = self._records[hash(key) >> _SHARD_SHIFT]
        if key in records or not is_live(record) or mod_revision_of(record) > self.revision or self._log:
            raise InternalError(f"the snapshot has a record of {key!r} that cannot stand at revision {self.revision}")
        records[key] = record
        self._live.add(key)
        self.key_count += 1
        self._digest += digest_of(key, record)
        self.state_bytes += KEY_BYTES + len(key) + len(record) - _HEADER_BYTES
        if lease := lease_of(record):
            self.attachments.move(key, 0, lease)

    # -- the floors ----------------------------------------------------------------------------------------------------

    @property
    def history_bytes(self) -> int:
        """The approximate memory of the history above the logical floor. O(1)."""
        return self.changed_bytes - self._floor_bytes

    @property
    def pinned_bytes(self) -> int:
        """The approximate memory of the history below the logical floor: pinned, or not trimmed yet. O(1)."""
        return self._floor_bytes - self._trimmed_bytes

    def floor_for(self, *, revisions_max: int, bytes_max: int) -> int:
        """The smallest logical floor with which the history is within both limits.

        The leader calls it in every turn. O(1), or O(log of the history) if the history has too many bytes.
        """
        low = max(self.floor, self.revision - revisions_max)
        excess = self.changed_bytes - bytes_max
        if self._bytes_at(low) >= excess:
            return low
        revisions = range(low, self.revision + 1)
        return low + bisect.bisect_left(revisions, excess, hi=len(revisions) - 1, key=self._bytes_at)

    def compact(self, revision: int) -> int:
        """Raise the logical floor to a revision (at most the newest), and return the floor. Never lowers it."""
        revision = min(revision, self.revision)
        if revision > self.floor:
            self.sequence += 1
            self._floor_bytes = self._bytes_at(revision)
            self.floor = revision
            self._break_pins()
            self._update_target()
            self.sequence += 1
            self.trim(_TRIM_CHANGES)
        return self.floor

    def advance(self, revisions: int) -> int:
        """Skip so many revisions, and return the newest one. The skipped revisions are compacted.

        For a map whose newest revisions are lost: new changes must not get their numbers. Records keep their revisions.
        The history is dropped, so a watch from an older revision gets CompactedError. This is no command, and nothing
        may be pinned. O(history).
        """
        if self._firm_pins or self._breakable_pins:
            raise InternalError("revisions cannot be skipped while a part of the map is pinned")
        self.compact(self.revision)
        self.trim(sys.maxsize)
        self.sequence += 1
        self.revision += revisions
        self.floor = self.physical_floor = self._trim_target = self.revision
        self.sequence += 1
        return self.revision

    def pin(self, revision: int | None = None, *, breakable: bool = False) -> Pin:
        """Keep a revision (the newest by default) readable until the pin is released. Raises as :meth:`get_at` does.

        In another thread, the pin is valid only if ``sequence`` is even, and the same afterwards.
        """
        if revision is None:
            revision = self.revision
        else:
            self._require(revision)
        return Pin(self, revision, self._breakable_pins if breakable else self._firm_pins)

    def trim(self, changes_max: int) -> bool:
        """Free about so many changes that can no longer be read. Returns whether there are more of them.

        Every command frees some. Call it when the peer is idle, too.
        """
        log, skips, revision = self._log, self._skip_index, self.physical_floor
        if self._trim_target < self.floor and self._trim_target <= revision + changes_max:
            self._update_target()  # the pin that would stop this call may be released by now
        if revision >= self._trim_target:
            return False
        self.sequence += 1
        while changes_max > 0 and revision < self._trim_target:
            revision += 1
            entry = log.pop(revision)
            changes_max -= len(entry) // 3
            for index in range(1, len(entry), 3):
                key, record = entry[index], entry[index + 1]
                key_skips = skips.get(key)
                if key_skips is not None and _unpack_skip(key_skips)[0] == revision:
                    if len(key_skips) == _SKIP_BYTES:
                        del skips[key]
                    else:
                        del key_skips[:_SKIP_BYTES]
                if not record[LIVE]:
                    records = self._records[hash(key) >> _SHARD_SHIFT]
                    if records.get(key) is record:
                        del records[key]
                        self._dead.remove(key)
            self._trimmed_bytes = entry[0]
        self.physical_floor = revision
        self.sequence += 1
        return revision < self._trim_target

    def free(self, changes_max: int) -> bool:
        """Free a part of a replaced keyspace. Takes about a millisecond. Returns whether there is more to free.

        Freeing everything at once would take a tenth of a second per million keys. While something is pinned, nothing
        is freed: call it again. The keyspace cannot be used afterwards.
        """
        if self._firm_pins or self._breakable_pins:
            return True
        self.compact(self.revision)
        if self.trim(changes_max):
            return True
        self.sequence += 1
        self.key_count = 0
        more = self._shards_freed < _SHARDS
        if more:
            self._records[self._shards_freed] = {}
            self._shards_freed += 1
        else:
            more = self._live.free()
        self.sequence += 1
        return more

    def _bytes_at(self, revision: int) -> int:
        return self._log[revision][0] if revision > self.physical_floor else self._trimmed_bytes

    def _update_target(self) -> None:
        pins = _pinned(self._firm_pins) + _pinned(self._breakable_pins)
        self._trim_target = min([self.floor] + [revision for _, revision in pins])

    def _break_pins(self) -> None:
        """Break the pins that keep more than ``pinned_bytes_max`` below the logical floor."""
        for number, revision in _pinned(self._breakable_pins):
            if self._floor_bytes - self._bytes_at(revision) > self.pinned_bytes_max:
                self._breakable_pins.pop(number, None)

    def _require(self, revision: int) -> None:
        if revision < self.floor:
            raise self.compacted(revision)
        if revision > self.revision:
            raise FutureRevisionError(
                f"revision {revision} is in the future: this replica is at {self.revision}; wait for a barrier() first",
                self.revision,
            )

    def compacted(self, revision: int) -> CompactedError:
        """The error for a revision below the floor."""
        return CompactedError(
            f"revision {revision} is no longer held: the history begins at {self.floor}; read the present instead",
            self.floor,
        )


class _PinOwner(Protocol):
    """The part of the keyspace that a pin uses."""

    physical_floor: int


class Pin:
    """Keeps a revision readable, though the logical floor may rise above it. Dropping the pin releases it, too.

    A breakable pin (of an iterator) is broken when it keeps too many bytes. A firm pin (of a snapshot) never is.

    There is no ``__del__``: a signal handler may run in any Python code, and in a finalizer its exception is lost. So a
    program that scans the map would sometimes ignore Ctrl-C.
    """

    __slots__ = ("_keyspace", "_number", "_pins", "_sentinel", "revision")

    def __init__(self, keyspace: _PinOwner, revision: int, pins: _Pins) -> None:
        self._keyspace = keyspace
        self._pins = pins
        self._number = number = next(_pin_numbers)
        self.revision = revision
        # Lives as long as this object, to which there can be no weak reference if it is compiled.
        self._sentinel: set[None] = set()
        pins[number] = (revision, weakref.ref(self._sentinel, partial(pins.pop, number)))

    @property
    def broken(self) -> bool:
        """Whether the pinned revision can no longer be read."""
        return self._keyspace.physical_floor > self.revision

    @property
    def held(self) -> bool:
        """Whether the pin keeps its revision. If not, that may be freed at any time."""
        return self._number in self._pins

    def release(self) -> None:
        """Release the revision, in any thread. Idempotent."""
        self._pins.pop(self._number, None)
