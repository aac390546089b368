"""The table of leases that keys can be attached to, with their TTLs.

Rules:

1. This module has no clock, so a lease expires only through a REVOKE command. The holder proposes it when it has
   finished its work, and the leader proposes it if the lease was not kept alive in time (``peer/leases/server.py``).
2. REVOKE deletes the lease's keys at one revision. If there are too many keys for one command, several REVOKEs are
   needed. The first one marks the lease as *ending*, after which no more keys can be attached to it.
3. A key is attached to at most one lease. The key's record refers to that lease, and the keyspace indexes keys by
   lease. Every lease that a record refers to is in this table.
4. Every lease has a *number*, which is never reused. The number is also the lease's id, unless the caller chose a
   different id. A chosen id can be reused once its lease is gone. The leader tracks expiry by number, and its
   revocations never affect a later lease with the same id (``peer/leases/revocations.py``).
5. Once any id has been chosen, numbers are allocated from ``NUMBERS``, a range that callers cannot choose from, so that
   an id assigned by the cluster does not collide with a chosen one. Restores skip numbers, and about a hundred of them
   exhaust the range. Numbers then continue above it, where a collision takes a chosen id equal to the next number.
6. A *key lease* is granted by a write with a TTL, and its id is its number. It is *reclaimable* until the application
   uses that id. A reclaimable lease has at most one key, and is *spare* without it. A spare lease lasts for its TTL,
   because the application may have read its id, unless a new key lease needs its place in the quota.
7. The lease clock and the recorded deadlines are only stored here, for the next leader (``lease_commands.py``).

The tables are dicts of integers, so Python's garbage collector tracks no object per lease.
"""

import itertools
import struct
from collections.abc import Iterator
from typing import Final

from sortedcontainers import SortedSet

from replikv.errors import InternalError
from replikv.machine.chunks import pack_chunks

__all__ = ["ID_MAX", "NO_SUCH_LEASE", "NUMBERS", "TTL_MS_MAX", "Leases", "LeasesRestorer"]

TTL_MS_MAX: Final = 2**32 - 1
"""The longest TTL that fits in four bytes, which is about 49 days."""

ID_MAX: Final = 2**63 - 1
"""The largest lease id that applications can choose.

etcd's lease ids are signed 64-bit integers, so values above this one represent negative etcd ids.
"""

NUMBERS: Final = range(1 << 48, (1 << 48) + (1 << 40))
"""The range reserved for the serial numbers that the cluster assigns to leases.

At a thousand leases per second, the range would take 35 years to exhaust. A randomly chosen lease id has a 1 in 2**23
chance of falling within it.
"""

NO_SUCH_LEASE: Final = NUMBERS[-1]
"""An ID that no client can choose and that takes decades to reach. A put with it makes replicas reject the command."""

_HEADER: Final = struct.Struct(">BQ")
"""The layout of the first chunk: format number, and the next id to grant."""
_FORMAT: Final = 1
_ITEM: Final = struct.Struct(">QI")
"""The layout of a lease: its id, and its TTL in milliseconds (0 while it is being revoked)."""
_NUMBERED_FORMAT: Final = 2
"""The snapshot format that is used while any lease has a caller-chosen id."""
_NUMBERED_ITEM: Final = struct.Struct(">QIQ")
"""The same layout as ``_ITEM``, followed by the lease's number."""
_TIMED_FORMAT: Final = 3
"""The snapshot format that is used while there are key leases, and from the first checkpoint on."""
_CLOCK: Final = struct.Struct(">Q")
"""The lease clock, which follows the header in that format."""
_TIMED_ITEM: Final = struct.Struct(">QIQQ??")
"""Like ``_NUMBERED_ITEM``, followed by the recorded deadline (or 0), and the flags "key lease" and "reclaimable"."""


class Leases:
    """The lease table."""

    def __init__(self) -> None:
        self.next_id = 1
        self.table: dict[int, int] = {}
        """Maps each lease id to its TTL in milliseconds, or to 0 while it is being revoked. Ordered by lease number."""
        self.ending: set[int] = set()
        """The leases that are partway through being revoked."""
        self.numbers: dict[int, int] = {}
        """Maps each caller-chosen lease id to the unique serial number that the cluster assigned to that lease."""
        self._chosen: dict[int, int] = {}
        """Maps serial numbers to caller-chosen lease ids. This is the inverse of ``numbers``."""
        self.key_leases: dict[int, bool] = {}
        """Maps the id of each key lease to whether it is reclaimable."""
        self.spare: SortedSet[int] = SortedSet()
        """The reclaimable leases without a key, oldest first. This index is rebuilt when a snapshot is restored."""
        self.left_by_counts: set[int] = set()
        """The spare leases whose key was a rate limit count (see ``urgency.py``). This is not replicated state."""
        self.clock_ms = 0
        """The lease clock: the time that leaders have measured, as of the last checkpoint."""
        self.deadlines_ms: dict[int, int] = {}
        """Maps lease numbers to their recorded deadlines on the lease clock, which are never 0."""
        self.commands_applied = 0
        """The number of CHECKPOINT and RENEW commands applied to this object. This is not replicated state."""
        self.requested_by: dict[int, int] = {}
        """Maps lease ids to the sessions that requested them, for display only. This is not replicated state either:
        snapshots omit it, so it covers only the grants that this object applied."""

    def __len__(self) -> int:
        return len(self.table)

    def alive(self, lease: int) -> bool:
        """Return whether keys can be attached to the lease, meaning that it exists and is not being revoked."""
        return self.table.get(lease, 0) > 0

    def number_of(self, lease: int) -> int:
        """Return the serial number of the lease with this id, or the id itself if there is no such lease."""
        return self.numbers.get(lease, lease)

    def with_number(self, number: int) -> int:
        """Return the id of the lease with this number, or 0 if there is none."""
        lease = self._chosen.get(number, number)
        return lease if lease in self.table and self.number_of(lease) == number else 0

    def ttl_ms_of(self, number: int) -> int:
        """Return the TTL of the lease with this number, or 0 if it is being revoked or no longer exists."""
        return self.table.get(self.with_number(number), 0)

    def grant(self, ttl_ms: int) -> int:
        """Create a lease and return its id."""
        lease = self.next_id
        self.next_id += 1
        self.table[lease] = ttl_ms
        return lease

    def grant_chosen(self, lease: int, ttl_ms: int) -> None:
        """Create a lease with a caller-chosen id, which must be unused and outside the reserved range ``NUMBERS``."""
        number = max(self.next_id, NUMBERS.start)
        self.next_id = number + 1
        self.table[lease] = ttl_ms
        self.numbers[lease] = number
        self._chosen[number] = lease

    def grant_for_key(self, ttl_ms: int) -> int:
        """Create a key lease and return its id, which does not take a small id away from callers who choose theirs."""
        self.next_id = max(self.next_id, NUMBERS.start)
        lease = self.grant(ttl_ms)
        self.key_leases[lease] = True
        return lease

    def mark_used(self, lease: int) -> None:
        """Record that the application has used a lease's id, so the lease has to last for its whole TTL."""
        if lease in self.key_leases:
            self.key_leases[lease] = False
            self.spare.discard(lease)
            self.left_by_counts.discard(lease)

    def skip(self, numbers: int) -> None:
        """Skip lease numbers for a new log, and erase the deadlines of leases whose renewal may have been lost."""
        self.next_id += numbers
        self.deadlines_ms = {number: ms for number, ms in self.deadlines_ms.items() if self.key_leases.get(number)}

    def begin_revoke(self, lease: int) -> None:
        """Mark a lease as being revoked while some of its keys remain. No more keys can be attached to it."""
        self.table[lease] = 0
        self.ending.add(lease)

    def end(self, lease: int) -> None:
        """Remove a lease whose keys have all been deleted."""
        del self.table[lease]
        self.ending.discard(lease)
        self.requested_by.pop(lease, None)
        if self.key_leases.pop(lease, None):
            self.spare.discard(lease)
            self.left_by_counts.discard(lease)
        self.deadlines_ms.pop(self.number_of(lease), None)
        number = self.numbers.pop(lease, None)
        if number is not None:
            del self._chosen[number]

    def snapshot(self) -> Iterator[bytes]:
        """Serialize the table as of this call into chunks."""
        if self.clock_ms or self.key_leases or self.deadlines_ms:
            header = _HEADER.pack(_TIMED_FORMAT, self.next_id) + _CLOCK.pack(self.clock_ms)
            items = _timed_items(
                self.table.copy(), self.numbers.copy(), self.deadlines_ms.copy(), self.key_leases.copy()
            )
            return itertools.chain([header], pack_chunks(items))
        kind = _NUMBERED_FORMAT if self.numbers else _FORMAT
        return _chunks(_HEADER.pack(kind, self.next_id), dict(self.table), dict(self.numbers))


def _chunks(header: bytes, table: dict[int, int], numbers: dict[int, int]) -> Iterator[bytes]:
    yield header
    if numbers:
        yield from pack_chunks(
            map(_NUMBERED_ITEM.pack, table, table.values(), map(numbers.get, table, table, strict=True), strict=True)
        )
    else:
        yield from pack_chunks(map(_ITEM.pack, table, table.values(), strict=True))


def _timed_items(
    table: dict[int, int], numbers: dict[int, int], deadlines_ms: dict[int, int], key_leases: dict[int, bool]
) -> Iterator[bytes]:
    for lease, ttl_ms in table.items():
        number = numbers.get(lease, lease)
        deadline_ms = deadlines_ms.get(number, 0)
        yield _TIMED_ITEM.pack(lease, ttl_ms, number, deadline_ms, lease in key_leases, key_leases.get(lease, False))


class LeasesRestorer:
    """A builder that restores a lease table from :meth:`Leases.snapshot` output, one chunk at a time."""

    def __init__(self) -> None:
        self._leases = Leases()
        self._format = 0
        """The format number from the header, or 0 before the first chunk."""

    def feed(self, chunk: bytes) -> None:
        """Read one chunk. Raises InternalError if it is malformed or in an unsupported format."""
        try:
            leases = self._leases
            if not self._format:
                self._format, leases.next_id = _HEADER.unpack_from(chunk)
                if self._format == _TIMED_FORMAT:
                    (leases.clock_ms,) = _CLOCK.unpack(chunk[_HEADER.size :])
                elif _FORMAT <= self._format <= _NUMBERED_FORMAT:
                    _HEADER.unpack(chunk)  # checks the length
                else:
                    raise InternalError(
                        f"the snapshot's lease table is in unsupported format {self._format}; upgrade replikv"
                    )
            elif self._format == _FORMAT:
                leases.table.update(_ITEM.iter_unpack(chunk))
            elif self._format == _NUMBERED_FORMAT:
                for lease, ttl_ms, number in _NUMBERED_ITEM.iter_unpack(chunk):
                    self._add(lease, ttl_ms, number)
            else:
                for lease, ttl_ms, number, deadline_ms, for_key, reclaimable in _TIMED_ITEM.iter_unpack(chunk):
                    self._add(lease, ttl_ms, number)
                    if deadline_ms:
                        leases.deadlines_ms[number] = deadline_ms
                    if for_key:
                        leases.key_leases[lease] = reclaimable
        except struct.error as exc:
            raise InternalError(f"malformed lease chunk in the snapshot: {exc}") from exc

    def _add(self, lease: int, ttl_ms: int, number: int) -> None:
        self._leases.table[lease] = ttl_ms
        if number != lease:
            self._leases.numbers[lease] = number
            self._leases._chosen[number] = lease

    def finish(self) -> Leases:
        """Return the table. It is empty if there were no chunks, since format 1 snapshots do not contain leases."""
        if max(map(self._leases.number_of, self._leases.table), default=0) >= self._leases.next_id:
            raise InternalError("the snapshot has a lease that has not been granted yet")
        self._leases.ending = {lease for lease, ttl_ms in self._leases.table.items() if not ttl_ms}
        return self._leases
