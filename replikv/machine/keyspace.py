"""The map with multi-version concurrency control (MVCC), holding the value of every key at every retained revision.

Revisions above the floor (the oldest retained revision) are consecutive. The empty map is at revision 0.

*Memory.* Python's garbage collector tracks no per-key objects (a million tuples would add 200 ms to each collection).
The dicts that grow with the map contain only str, bytes and int, so a full collection visits just one reference per
key. No single object grows with the whole map either, because a dict with a million entries takes 100 ms to resize and
just as long to free. Keys are therefore distributed over *shards* by hash.

*Floors.* The *logical* floor is raised by a command, so all replicas reject the same reads. Memory is freed later and
incrementally, up to the *physical* floor, which never passes a pin. Command results never depend on the physical floor.

*Pins* keep a revision of the map in memory while it is being read.

*Twins.* A process that runs two peers of one cluster has two keyspaces with the same contents. Keys and records are
immutable, so each keyspace reuses its twin's object wherever the two are equal, and the data is held only once.
"""

import bisect
import itertools
import operator
import struct
import sys
import weakref
import zlib
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any, Final, Protocol, cast

from replikv.errors import CompactedError, FutureRevisionError, InternalError
from replikv.machine.attachments import Attachments
from replikv.machine.ranges import KeyRange
from replikv.machine.record import (
    LIVE,
    RECORD_HEADER,
    Record,
    Records,
    columns_of,
    digest_of_all,
    mod_revision_of,
    pack_record,
)
from replikv.machine.reserved_keys import RESERVED_END, RESERVED_PREFIX
from replikv.machine.sorted_keys import SortedKeys
from replikv.machine.value_cache import Cell

__all__ = ["SCAN_KEYS_MAX", "SCAN_KEYS_MIN", "Change", "Changes", "KeyWrite", "Keyspace", "Pin"]

type Change = tuple[str, Record, Record | None]
"""A change to one key, as (key, new record, previous record). The last item is None if the key did not exist."""
type Changes = tuple[Change, ...]
"""All changes in one revision, in the order the command made them. Each key appears at most once."""
type KeyWrite = tuple[str, bytes | None, int]
"""A write to one key, as (key, value, lease). A value of None deletes the key."""
type _Pins = dict[int, tuple[int, object]]
"""Maps each pin's id to (pinned revision, weak reference).

When the pin is garbage collected, the weak reference's callback removes the entry.
"""

CHANGE_BYTES: Final = 350
"""The memory overhead of a change in the history, excluding its key and the value it replaced.

This covers a record header, a tuple, a bytearray, two dict slots and some integers. tracemalloc measured 325 bytes on
CPython 3.11, and the rest allows for allocator overhead.
"""

KEY_BYTES: Final = 200
"""The memory overhead of a key, excluding its characters and its value.

This covers the str, bytes and record headers, and one slot each in a dict and in the sorted key index. tracemalloc
measured 146 bytes on CPython 3.11, and a process with a million keys used 189 per key. Command results depend on this
number, so it must never change.
"""

_TRIM_CHANGES: Final = 4
"""The number of extra compacted changes that each command frees from memory.

A command that makes n changes frees up to 2n plus this number, so that freeing always catches up with compaction.
"""

_TRIM_REVISIONS: Final = 32
"""The batch size, in revisions, in which single-key puts free compacted history from memory.

A put frees nothing until this many compacted revisions have accumulated, and then frees up to twice as many. A batch
takes 20 µs, which is half the total cost of freeing a few revisions on every put.
"""

_SHARDS: Final = 256
"""The number of dicts that records are distributed over. With a million keys, each has 4,000 entries."""
_SHARD_SHIFT: Final = sys.hash_info.width - 8
"""The shift that turns a key's hash into its shard index, ``hash(key) >> _SHARD_SHIFT``, which may be negative.

Dicts use the lower bits of the hash, so sharding by those bits would make the keys within a shard collide. The upper
bits are used instead. Results never depend on which shard a key is in.
"""

SCAN_KEYS_MIN: Final = 16
SCAN_KEYS_MAX: Final = 256
"""The bounds on the number of keys that a scan fetches per batch. Batches start small, since most readers need few."""

_DIGEST_MASK: Final = (1 << 64) - 1
_crc32: Final = zlib.crc32
_pack_header: Final = RECORD_HEADER.pack
_unpack_header: Final = RECORD_HEADER.unpack_from
_HEADER_BYTES: Final = RECORD_HEADER.size

_SKIP_MASK: Final = 15
"""The mask that selects which puts are sampled for ``Keyspace._skip_index``.

A put is indexed if these bits of its checksum are 0, which is true of one put in 16. Deletes are always indexed.
"""
_pack_skip: Final = struct.Struct("=Q").pack
_unpack_skip: Final = struct.Struct("=Q").unpack_from
_SKIP_BYTES: Final = 8
_CHANGE_BYTES: Final = CHANGE_BYTES - RECORD_HEADER.size
_KEY_BYTES: Final = KEY_BYTES - RECORD_HEADER.size

_pin_numbers: Final = itertools.count()


def _skip_at(skips: bytearray, number: int) -> int:
    """Return the revision at index ``number`` in a packed array of revisions.

    The bytes are copied before unpacking, because a bytearray cannot be resized while its buffer is in use.
    """
    revision: int = _unpack_skip(skips[number * _SKIP_BYTES : (number + 1) * _SKIP_BYTES])[0]
    return revision


def _pinned(pins: _Pins) -> list[tuple[int, int]]:
    """Return (pin id, pinned revision) for each pin. Other threads may add or remove pins concurrently."""
    return [(number, entry[0]) for number in list(pins) if (entry := pins.get(number)) is not None]


def _live(record: Record | None) -> Record | None:
    """Return the record, or None if it is a tombstone."""
    return record if record is not None and record[LIVE] else None


class Keyspace:
    """The map, its history since ``floor``, and its change log. No method blocks.

    There is a single writer thread. Other threads may read and pin concurrently, using ``sequence`` as a seqlock: a
    read is consistent if ``sequence`` was even beforehand and is unchanged afterwards. Otherwise the read may have
    returned or raised anything, and must be retried. Readers modify only the pins, one dict entry at a time. This
    relies on the GIL, which makes a single dict or list update atomic.

    Apart from those and ``list(a_dict)``, readers assume that nothing is atomic. An operation that allocates several
    objects, such as ``list(a_dict.items())``, comes with no guarantee against a garbage collection, which runs
    finalizers and lets other threads run.

    A signal handler or finalizer that interrupts a change cannot wait for it to finish. :meth:`version_at`,
    :meth:`search` and :meth:`pin` are therefore correct at every point during a change, because the writer logs each
    record before replacing it, and increments ``revision`` last.

    ``pinned_bytes_max`` limits the memory that breakable pins may retain below the logical floor. It is a local setting
    that affects only readers in this process, never the result of a command.
    """

    def __init__(self, *, revision: int = 0, pinned_bytes_max: int = 64 * 1024 * 1024) -> None:
        self.sequence = 0
        """The seqlock counter. It is incremented before and after every change, so it is odd during a change."""
        self.revision = revision
        """The current revision."""
        self.floor = revision
        """The oldest revision that can be read or watched from. This is replicated state."""
        self.physical_floor = revision
        """The revision up to which old changes have been freed from memory.

        It never exceeds ``floor`` or the oldest pinned revision.
        """
        self.pinned_bytes_max = pinned_bytes_max
        self._records: list[dict[str, Record]] = [{} for _ in range(_SHARDS)]
        """The latest record for each key. For a deleted key this is a tombstone, which is kept until the revision of
        the deletion is freed from memory (see ``physical_floor``)."""
        self.twin: Keyspace | None = None
        """The keyspace of another peer that runs in the same thread. It affects only memory use, never a result."""
        self.value_cache: dict[str, Cell] = {}
        """Decoded values for readers (see ``value_cache.py``). Changing a key removes its cell. When the keyspace is
        replaced, the new one takes over this dict."""
        self._skip_index: dict[str, bytearray] = {}
        """An index that speeds up reads of old revisions. It maps each key to a sample of the revisions at which the
        key changed. These are all above ``physical_floor``, and are packed in ascending order, eight bytes each.

        A key's history is a linked list, in which each change refers to the record it replaced. By starting from a
        sampled revision, a read walks about 16 changes instead of thousands. Indexing every change would slow puts by
        10%. Bytearrays are used because the GC does not track them, and their leading bytes can be removed in O(1).
        """
        self.key_count = 0
        """The number of keys, equal to ``len(self)``.

        Every put needs this number, and reading an attribute costs half as much as calling ``len``.
        """
        self.reserved_count = 0
        """How many of those keys are replikv's own."""
        self._live = SortedKeys()
        """The keys that currently exist, in sorted order."""
        self._dead = SortedKeys()
        """The keys in ``_records`` whose record is a tombstone. Scans of earlier revisions need them."""
        self.state_bytes = 0
        """The approximate memory used by all keys and values, including ``KEY_BYTES`` of overhead per key."""
        self._digest = 0
        """The sum of :func:`digest_of` over all keys."""
        self.attachments = Attachments()
        """The keys attached to each lease, according to their latest records."""
        self._log: dict[int, tuple[Any, ...] | list[Any]] = {}
        """The change log, which maps each revision in (physical_floor, revision] to a tuple.

        The tuple starts with the cumulative size of all changes up to that revision. Three items follow for each
        change: the key, the new record and the old record. The old record may be a tombstone, or None if there was
        none. The tuples are flat because the garbage collector would traverse nested ones. While :meth:`commit` is
        running, the revision being written maps instead to a list of the changes made so far.
        """
        self.changed_bytes = 0
        """The approximate cumulative size of all changes ever made. It never decreases, so the difference between two
        readings is the memory used by the changes in between."""
        self._floor_bytes = 0
        """The value that ``changed_bytes`` had at revision ``floor``."""
        self._trimmed_bytes = 0
        """The value that ``changed_bytes`` had at revision ``physical_floor``."""
        self._firm_pins: _Pins = {}
        self._breakable_pins: _Pins = {}
        self._shards_freed = 0
        """The number of shards that :meth:`free` has released."""
        self._trim_target = revision
        """The revision up to which :meth:`trim` may free changes.

        This is the lower of ``floor`` and the oldest pinned revision, as of the last :meth:`_update_target` call.
        """

    # -- current state -------------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        """Return the number of keys. O(1)."""
        return self.key_count

    def __contains__(self, key: object) -> bool:
        record = self._records[hash(key) >> _SHARD_SHIFT].get(key)  # type: ignore[call-overload]  # a non-str misses
        return record is not None and record[LIVE] == 1

    def get(self, key: str) -> Record | None:
        """Return a key's record, or None if the key does not exist. O(1)."""
        record = self._records[hash(key) >> _SHARD_SHIFT].get(key)
        return None if record is None or not record[LIVE] else record

    def get_value(self, key: str) -> bytes | None:
        """Return a key's encoded value, or None if the key does not exist. O(1)."""
        record = self._records[hash(key) >> _SHARD_SHIFT].get(key)
        return record[_HEADER_BYTES:] if record is not None and record[LIVE] else None

    @property
    def digest_sum(self) -> int:
        """A checksum over all keys and their records, mod 2**64. O(1).

        Equal states have equal checksums. Different states collide with a probability of 1 in 2**32.
        """
        return self._digest & _DIGEST_MASK

    def count(self, keys: KeyRange) -> int:
        """Return the number of keys in the range. O(log n)."""
        return keys.count(self._live)

    def count_retained(self, keys: KeyRange) -> int:
        """Return the number of keys in the range that exist in any retained revision. O(log n)."""
        return keys.count(self._live) + keys.count(self._dead)

    def first_keys(self, keys: KeyRange, limit: int) -> list[str]:
        """Return the first ``limit`` keys that are currently in the range, in order. O(log n + limit)."""
        return keys.select(self._live, limit)

    def key_at(self, keys: KeyRange, index: int) -> str:
        """Return the range's key with this index, which must be less than its count. O(log n)."""
        return self._live.at(self._live.bisect_left(keys.start) + index)

    def iterate_keys(self, keys: KeyRange) -> Iterator[str]:
        """Iterate over the range in order. The map must not change while iterating. O(log n), then O(1) per key."""
        return keys.iterate(self._live)

    def growth(self, writes: Iterable[KeyWrite]) -> tuple[int, int]:
        """Return how much these writes would change the key count and ``state_bytes``. O(writes)."""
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

    # -- history -------------------------------------------------------------------------------------------------------

    def get_at(self, key: str, revision: int) -> Record | None:
        """Return a key's record as of the given revision. Logarithmic in the number of versions of the key.

        Raises:
            CompactedError: the revision has been compacted.
            FutureRevisionError: this replica has not reached the revision yet.
        """
        self._require(revision)
        return self.version_at(key, revision)

    def version_at(self, key: str, revision: int) -> Record | None:
        """Like :meth:`get_at`, but without checking that the revision is available.

        This also works for compacted revisions that are still in memory. The caller must hold a pin on the revision.
        """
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
        """Return the record, possibly a tombstone, that was replaced when the key changed at this revision."""
        entry = self._log[revision]
        offset = 1 if len(entry) == 4 else 1 + 3 * entry[1::3].index(key)
        return cast("Record | None", entry[offset + 2])

    def search(self, keys: KeyRange, revision: int) -> list[tuple[str, Record]]:
        """Return the keys in the range, in order, with their records from :meth:`version_at`. O(n).

        This is for signal handlers and finalizers that interrupt a write, when the sorted key index is not usable.
        """
        names = sorted(key for shard in self._records for key in list(shard) if key in keys)
        return [(name, record) for name in names if (record := self.version_at(name, revision)) is not None]

    def versions(self, key: str, limit: int) -> list[Record]:
        """Return up to ``limit`` of a key's in-memory records, newest first, including tombstones. O(limit)."""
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
        """Iterate over (key, record) pairs in key order at one revision, which defaults to the current revision.

        The iterator pins the revision until it is exhausted or discarded. If the pin retains too much memory, it is
        broken and the iterator raises CompactedError. The call itself raises the same exceptions as :meth:`get_at`.
        """
        pin = self.pin(revision, breakable=True)
        return self._scan(pin, keys or KeyRange(), reverse, sys.maxsize if limit is None else limit)

    def scan_latest(self, pin: Pin) -> Iterator[Records]:
        """Scan every key that may have existed at a firmly pinned revision, in runs of a few hundred keys.

        Each key comes with its *latest* record, which may be a tombstone or newer than the pin. No run is empty.
        """
        # Stop at the current last key, so that the scan does not chase keys that are being appended.
        last = max(KeyRange().select(names, 1, reverse=True) for names in (self._live, self._dead))
        existing = KeyRange(stop=last[0] + "\0" if last else "")
        after: str | None = None
        more = True
        while more:
            keys, more = self._select(existing, pin.revision, after, False, SCAN_KEYS_MAX)
            if keys:
                shards, after = self._records, keys[-1]
                yield keys, [shards[hash(key) >> _SHARD_SHIFT][key] for key in keys]

    def scan_changes(self, after: int, last: int) -> Iterator[tuple[list[str], list[Record], list[Record | None]]]:
        """Scan the changes of the revisions in (``after``, ``last``], in runs of a few hundred.

        A run lists the keys, their new records and the records that those replaced, which may be tombstones. The caller
        must hold a firm pin at or below ``after``.
        """
        items = itertools.chain.from_iterable(self._log[at][1:] for at in range(after + 1, last + 1))
        while run := list(itertools.islice(items, 3 * SCAN_KEYS_MAX)):
            yield run[::3], run[1::3], run[2::3]

    def _scan(self, pin: Pin, keys: KeyRange, reverse: bool, limit: int) -> Iterator[tuple[str, Record]]:
        if not limit:
            return
        for run in self.runs(pin, keys, reverse, min(limit, SCAN_KEYS_MIN)):
            for item in run:
                if self.physical_floor > pin.revision:
                    raise self.compacted(pin.revision)
                yield item
                limit -= 1
                if not limit:
                    return

    def runs(self, pin: Pin, keys: KeyRange, reverse: bool, block: int) -> Iterator[list[tuple[str, Record]]]:
        """Iterate over the batches of :meth:`run`, starting with about ``block`` keys."""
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
        """Return the next batch of a scan at the pinned revision, together with the key to resume from.

        The batch starts after the key ``after``, and examines about ``block`` keys. The key to resume from is None once
        the scan is complete. Raises CompactedError if the pinned revision has been freed.
        """
        revision = pin.revision
        if self.physical_floor > revision:
            raise self.compacted(revision)
        names, more = self._select(keys, revision, after, reverse, block)
        if revision == self.revision:  # all of these keys are live, so their latest records apply
            shards = self._records
            found = [(name, shards[hash(name) >> _SHARD_SHIFT][name]) for name in names]
        else:
            found = [(name, record) for name in names if (record := self.version_at(name, revision)) is not None]
        return found, names[-1] if more else None

    def _select(
        self, keys: KeyRange, revision: int, after: str | None, reverse: bool, block: int
    ) -> tuple[list[str], bool]:
        """Return the next batch of keys that may have existed at the revision, and whether more keys may follow."""
        live = keys.select(self._live, block, after=after, reverse=reverse)
        more = len(live) == block
        if revision == self.revision or not self._dead:
            return live, more
        # Keys that existed at the revision may have been deleted since then, so merge the deleted keys with the current
        # ones. Either list may have been cut off at `block` keys, so the batch must end at the earliest such cutoff.
        dead = keys.select(self._dead, block, after=after, reverse=reverse)
        names = sorted(live + dead, reverse=reverse)
        ends = [run[-1] for run in (live, dead) if len(run) == block]
        if not ends:
            return names, False
        return names[: names.index(max(ends) if reverse else min(ends)) + 1], True

    def changes_since(self, revision: int) -> Iterator[tuple[int, Changes]]:
        """Iterate over (revision, changes) for each revision after the given one. O(1) to start and per revision.

        The call raises the same exceptions as :meth:`get_at`. The iterator raises CompactedError if the next revision
        is trimmed during iteration.
        """
        self._require(revision)
        return self._changes(revision, sys.maxsize)

    def changes_pinned(self, pin: Pin, revision: int) -> Iterator[tuple[int, Changes]]:
        """Like :meth:`changes_since`, from the pinned revision up to ``revision``."""
        return self._changes(pin.revision, revision)

    def _changes(self, revision: int, last: int) -> Iterator[tuple[int, Changes]]:
        log = self._log
        while revision < last and revision < self.revision:
            revision += 1
            entry = log.get(revision)
            if entry is None:
                raise self.compacted(revision - 1)
            if len(entry) == 4:  # a single change, which is the common case
                yield revision, ((entry[1], entry[2], _live(entry[3])),)
            else:
                yield revision, tuple(zip(entry[1::3], entry[2::3], map(_live, entry[3::3]), strict=True))

    def unchanged_since(self, keys: KeyRange, revision: int) -> bool:
        """Return whether no key in the range was put or deleted after the revision (False if it has been compacted).

        The cost is O(log n), plus the number of later changes or of keys in the range, whichever is smaller. The result
        depends only on the logical state, so commands may rely on it.
        """
        if revision < self.floor:
            return False
        if revision >= self.revision:
            return True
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
        # It is cheaper to check the keys in the range, because there are fewer of them than there are changes. Any key
        # deleted after the revision still has a tombstone, since tombstones above `physical_floor` are retained.
        records = self._records
        return not any(
            mod_revision_of(records[hash(key) >> _SHARD_SHIFT][key]) > revision
            for names in (self._live, self._dead)
            for key in keys.select(names, len(names))
        )

    # -- changes -------------------------------------------------------------------------------------------------------

    def put(self, key: str, value: bytes, lease: int = 0, name: bytes = b"") -> int:
        """Set one key at the next revision, and return that revision. O(1), or O(log n) for a new key.

        ``name`` is the UTF-8 encoding of the key, if the caller already has it.
        """
        records = self._records[hash(key) >> _SHARD_SHIFT]
        previous = records.get(key)
        if previous is None or not previous[LIVE]:
            return self.commit(((key, value, lease),))
        self.sequence += 1
        revision = self.revision + 1
        created, _, version, attached, _ = _unpack_header(previous)
        record: Record = _pack_header(created, revision, version + 1, lease, 1) + value  # type: ignore[assignment]  # inlined
        if self.twin is not None:
            record = self.twin._own_record(key, record)
        before = len(previous)
        self.changed_bytes = changed = self.changed_bytes + _CHANGE_BYTES + len(key) + before
        self._log[revision] = (changed, key, record, previous)
        records[key] = record
        if key in self.value_cache:
            self.value_cache.pop(key, None)  # another thread may have removed it
        self.state_bytes += len(record) - before
        seed = _crc32(name or key.encode())
        new, old = _crc32(record, seed), _crc32(previous, seed)
        self._digest += (new + old) * (new - old)  # equals digest_of(key, record) - digest_of(key, previous)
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
        """Apply all writes at the next revision, and return that revision. Keys must be distinct.

        Deletes of missing keys are skipped. If no writes remain, the revision does not advance.
        """
        self.sequence += 1
        revision = self.revision + 1
        changes: list[Any] = [0]
        self._log[revision] = changes
        twin, shards, cached = self.twin or None, self._records, self.value_cache  # an empty twin has nothing to share
        added: list[str] = []
        digest = state_bytes = changed_bytes = 0
        for key, value, lease in writes:
            records = shards[hash(key) >> _SHARD_SHIFT]
            replaced = records.get(key)
            seed = _crc32(key.encode())
            if replaced is not None and replaced[LIVE]:
                created, _, version, attached, _ = _unpack_header(replaced)
                size = len(key) + len(replaced)
                state_bytes -= _KEY_BYTES + size
                changed_bytes += _CHANGE_BYTES + size
                checksum = _crc32(replaced, seed)
                digest -= checksum * checksum
            elif value is None:
                continue
            else:
                created, version, attached = revision, 0, 0
                changed_bytes += CHANGE_BYTES + len(key)
                if replaced is not None:
                    self._dead.remove(key)
                elif twin is not None and key in twin:
                    key = twin._live.find(key) or key  # noqa: PLW2901  # an equal object
                added.append(key)
                if RESERVED_PREFIX <= key < RESERVED_END:
                    self.reserved_count += 1
            if value is None:
                record, checksum, attaching = pack_record(None, 0, revision, 0, lease), 0, 0
                self._live.remove(key)
                self._dead.add(key)
                if RESERVED_PREFIX <= key < RESERVED_END:
                    self.reserved_count -= 1
            else:
                record = _pack_header(created, revision, version + 1, lease, 1) + value  # type: ignore[assignment]  # inlined
                checksum, attaching = _crc32(record, seed), lease
                digest += checksum * checksum
                state_bytes += _KEY_BYTES + len(key) + len(record)
            if attached != attaching:
                self.attachments.move(key, attached, attaching)
            if twin is not None:
                record = twin._own_record(key, record)
            changes += (key, record, replaced)
            records[key] = record
            if key in cached:
                cached.pop(key, None)  # another thread may have removed it
            if not checksum & _SKIP_MASK:
                self._add_skip(key, revision)
        self._live.update(added)
        self.key_count = len(self._live)
        self._digest += digest
        self.state_bytes += state_bytes
        self.changed_bytes += changed_bytes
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

    def load(self, keys: list[str], records: list[Record]) -> None:
        """Add one or more records as of ``revision`` while restoring from a snapshot, without logging any changes.

        The keys must be ascending, within a call and across calls, and every call must precede the first change.
        """
        revisions, leases, live = columns_of(records)
        order = [*KeyRange().select(self._live, 1, reverse=True), *keys]
        if not all(map(operator.lt, order, order[1:], strict=False)):
            raise InternalError(f"the snapshot has keys that are repeated or out of order, near {keys[0]!r}")
        if self._log or max(revisions) > self.revision or live.count(1) != len(keys):
            raise InternalError(
                f"the snapshot has a record near {keys[0]!r} that is invalid at revision {self.revision}"
            )
        self._digest += digest_of_all(keys, records)
        if self.twin:
            keys, records = self.twin._own_records(keys, records)
        shards = self._records
        for key, record in zip(keys, records, strict=True):
            shards[hash(key) >> _SHARD_SHIFT][key] = record
        self._live.update(keys)
        self.key_count += len(keys)
        self.reserved_count += bisect.bisect_left(keys, RESERVED_END) - bisect.bisect_left(keys, RESERVED_PREFIX)
        self.state_bytes += _KEY_BYTES * len(keys) + sum(map(len, keys)) + sum(map(len, records))
        for key, lease in itertools.compress(zip(keys, leases, strict=True), leases) if any(leases) else ():
            self.attachments.move(key, 0, lease)

    def _own_record(self, key: str, record: Record) -> Record:
        """Return this keyspace's latest record for the key if it equals ``record``, or else ``record``."""
        own = self._records[hash(key) >> _SHARD_SHIFT].get(key)
        return own if own is not None and own == record else record

    def _own_records(self, keys: list[str], records: list[Record]) -> Records:
        """Replace the keys and records with this keyspace's objects, wherever it has equal ones."""
        own = KeyRange(keys[0]).select(self._live, len(keys))
        if own != keys:
            own = [self._live.find(key) or key for key in keys]
        shards = self._records
        found = [shards[hash(key) >> _SHARD_SHIFT].get(key, b"") for key in own]
        return own, cast("list[Record]", found) if found == records else list(
            map(self._own_record, own, records, strict=False)
        )

    # -- the floors ----------------------------------------------------------------------------------------------------

    @property
    def history_bytes(self) -> int:
        """The approximate memory used by the history that has not been compacted. O(1)."""
        return self.changed_bytes - self._floor_bytes

    @property
    def pinned_bytes(self) -> int:
        """The approximate memory used by compacted history that is pinned or has not been freed yet. O(1)."""
        return self._floor_bytes - self._trimmed_bytes

    def floor_for(self, *, revisions_max: int, bytes_max: int) -> int:
        """Return the lowest revision to compact to so that the remaining history is within both limits.

        The leader calls this on every driver iteration. O(1), or logarithmic if the history exceeds ``bytes_max``.
        """
        low = max(self.floor, self.revision - revisions_max)
        excess = self.changed_bytes - bytes_max
        if self._bytes_at(low) >= excess:
            return low
        revisions = range(low, self.revision + 1)
        return low + bisect.bisect_left(revisions, excess, hi=len(revisions) - 1, key=self._bytes_at)

    def compact(self, revision: int) -> int:
        """Compact the history before ``revision``, and return the new ``floor`` (the oldest readable revision).

        The floor never decreases, and never exceeds the current revision.
        """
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
        """Advance the current revision by ``revisions``, and return it. The skipped revisions count as compacted.

        Use this when the map's latest revisions have been lost, so that new changes do not reuse their numbers. Records
        keep their revisions. The history is dropped, so a watch from an older revision fails with CompactedError. This
        is not a replicated command, and no pins may be held. O(history).
        """
        if self._firm_pins or self._breakable_pins:
            raise InternalError("revisions cannot be skipped while the map is pinned")
        self.compact(self.revision)
        self.trim(sys.maxsize)
        self.sequence += 1
        self.revision += revisions
        self.floor = self.physical_floor = self._trim_target = self.revision
        self.sequence += 1
        return self.revision

    def pin(self, revision: int | None = None, *, breakable: bool = False, compacted: bool = False) -> Pin:
        """Keep a revision (by default the current one) readable until the pin is released.

        Raises the same exceptions as :meth:`get_at`. A pin taken in another thread is valid only if ``sequence`` was
        even before the call and is unchanged after it. A compacted revision can be pinned with ``compacted``, but
        only while another pin keeps it in memory.
        """
        if revision is None:
            revision = self.revision
        elif not compacted or revision < self._trim_target:
            self._require(revision)
        return Pin(self, revision, self._breakable_pins if breakable else self._firm_pins)

    def trim(self, changes_max: int) -> bool:
        """Free about ``changes_max`` changes that can no longer be read, and return whether there are more to free.

        Every command frees some changes, but this should also be called when the peer is idle.
        """
        log, skips, revision = self._log, self._skip_index, self.physical_floor
        if self._trim_target < self.floor and self._trim_target <= revision + changes_max:
            self._update_target()  # a pin that was limiting `_trim_target` may have been released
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
        """Free part of a keyspace that is no longer in use, in about a millisecond. Return whether any of it remains.

        Freeing everything in one go would take 100 ms per million keys. Nothing is freed while pins are held, so call
        this again later. The keyspace must not be used afterwards.
        """
        if self._firm_pins or self._breakable_pins:
            return True
        self.compact(self.revision)
        if self.trim(changes_max):
            return True
        self.sequence += 1
        self.key_count = self.reserved_count = 0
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
        """Invalidate the breakable pins that keep more than ``pinned_bytes_max`` of compacted history in memory."""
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
        """Return the error to raise for a revision that has been compacted."""
        return CompactedError(
            f"revision {revision} has been compacted: the history starts at {self.floor}; read the current"
            " revision instead",
            self.floor,
        )


class _PinOwner(Protocol):
    """The subset of the Keyspace interface that a Pin needs."""

    physical_floor: int


class Pin:
    """A handle that keeps a revision readable even after it is compacted. Discarding the pin releases it.

    Iterators use *breakable* pins, which are invalidated (*broken*) if they retain too much memory. Snapshots use
    *firm* pins, which are never broken.

    There is deliberately no ``__del__``. A signal handler can run during any Python code, and an exception raised in a
    finalizer is swallowed, so a program that scans the map would sometimes ignore Ctrl-C.
    """

    __slots__ = ("__weakref__", "_keyspace", "_number", "_pins", "revision")

    def __init__(self, keyspace: _PinOwner, revision: int, pins: _Pins) -> None:
        self._keyspace = keyspace
        self._pins = pins
        self._number = number = next(_pin_numbers)
        self.revision = revision
        pins[number] = (revision, weakref.ref(self, partial(pins.pop, number)))

    @property
    def broken(self) -> bool:
        """Whether the pinned revision can no longer be read."""
        return self._keyspace.physical_floor > self.revision

    @property
    def held(self) -> bool:
        """Whether the pin still protects its revision. If not, the revision may be freed at any time."""
        return self._number in self._pins

    def release(self) -> None:
        """Release the pin. This is idempotent, and safe to call from any thread."""
        self._pins.pop(self._number, None)
