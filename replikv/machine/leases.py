"""The leases that keys can be attached to: which there are, and for how long each is granted.

Rules:

1. A lease ends only by the command REVOKE; this module has no clock. The holder proposes it at the end of its work.
   The leader proposes it when the lease was not kept alive in time (``peer/leases/server.py``).
2. REVOKE deletes the keys that are attached to the lease, at one revision. If they are too many for one command, it
   takes several. The first of them makes the lease *ending*: no key can be attached to it any more.
3. A key is attached to one lease at most. Its record names that lease, and the keyspace has an index of the keys of
   each lease. Every lease that a record names is in this table.
4. Every lease has a *number*, which is never granted twice. It is the id of the lease, unless the caller has chosen
   another id. A chosen id may be chosen again when its lease has ended. The leader counts the time of a number and ends
   a number: so what it does about a lease never concerns a later one with the same id.
5. From the first chosen id on, numbers come from ``NUMBERS``, where no id can be chosen. So an id that the cluster
   grants was never a chosen one.

The tables are dicts of integers, which Python's garbage collector does not traverse.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final

from replikv.errors import InternalError
from replikv.machine.chunks import pack_chunks

__all__ = ["ID_MAX", "NUMBERS", "TTL_MS_MAX", "Leases", "LeasesRestorer"]

TTL_MS_MAX: Final = 2**32 - 1
"""49 days: what four bytes hold."""

ID_MAX: Final = 2**63 - 1
"""The largest id that applications choose. etcd's ids are signed: the larger ones stand for its negative ids."""

NUMBERS: Final = range(1 << 48, (1 << 48) + (1 << 40))
"""A thousand leases a second take 35 years of them, and an id that is drawn at random is one of them once in 2**23
times."""

_HEADER: Final = struct.Struct(">BQ")
"""Format, the id that is granted next: the first chunk."""
_FORMAT: Final = 1
_ITEM: Final = struct.Struct(">QI")
"""Lease, time to live in milliseconds, 0 if it is ending."""
_NUMBERED_FORMAT: Final = 2
"""Written while there is a lease with a chosen id."""
_NUMBERED_ITEM: Final = struct.Struct(">QIQ")
"""As an item of the first format, then the number."""


class Leases:
    """The table of leases."""

    def __init__(self) -> None:
        self.next_id = 1
        self.table: dict[int, int] = {}
        """lease -> time to live in milliseconds; 0 if it is ending. By ascending number."""
        self.ending: set[int] = set()
        """Those in the table that are ending."""
        self.numbers: dict[int, int] = {}
        """lease -> its number, for the leases with a chosen id."""
        self._chosen: dict[int, int] = {}
        """The reverse."""

    def __len__(self) -> int:
        return len(self.table)

    def alive(self, lease: int) -> bool:
        """Whether keys can be attached to it: granted, and not ending."""
        return self.table.get(lease, 0) > 0

    def number_of(self, lease: int) -> int:
        """The number of a lease that is there; of another one, its id."""
        return self.numbers.get(lease, lease)

    def with_number(self, number: int) -> int:
        """The id of the lease that has this number, 0 if there is none."""
        lease = self._chosen.get(number, number)
        return lease if lease in self.table and self.number_of(lease) == number else 0

    def grant(self, ttl_ms: int) -> int:
        """A new lease; its id."""
        lease = self.next_id
        self.next_id += 1
        self.table[lease] = ttl_ms
        return lease

    def grant_chosen(self, lease: int, ttl_ms: int) -> None:
        """A new lease with an id that is free, and not one of ``NUMBERS``."""
        number = max(self.next_id, NUMBERS.start)
        self.next_id = number + 1
        self.table[lease] = ttl_ms
        self.numbers[lease] = number
        self._chosen[number] = lease

    def begin_revoke(self, lease: int) -> None:
        """Some of its keys are deleted, and the others will be. No key can be attached to it any more."""
        self.table[lease] = 0
        self.ending.add(lease)

    def end(self, lease: int) -> None:
        """All of its keys are deleted."""
        del self.table[lease]
        self.ending.discard(lease)
        number = self.numbers.pop(lease, None)
        if number is not None:
            del self._chosen[number]

    def snapshot(self) -> Iterator[bytes]:
        """The table as of this call, in chunks."""
        kind = _NUMBERED_FORMAT if self.numbers else _FORMAT
        return _chunks(_HEADER.pack(kind, self.next_id), dict(self.table), dict(self.numbers))


def _chunks(header: bytes, table: dict[int, int], numbers: dict[int, int]) -> Iterator[bytes]:
    yield header
    if numbers:
        yield from pack_chunks(
            _NUMBERED_ITEM.pack(lease, ttl_ms, numbers.get(lease, lease)) for lease, ttl_ms in table.items()
        )
    else:
        yield from pack_chunks(_ITEM.pack(lease, ttl_ms) for lease, ttl_ms in table.items())


class LeasesRestorer:
    """Builds a table from the chunks of :meth:`Leases.snapshot`, one at a time."""

    def __init__(self) -> None:
        self._leases = Leases()
        self._format = 0
        """0 before the first chunk."""

    def feed(self, chunk: bytes) -> None:
        """Read one chunk. Raises InternalError for bytes that this version does not write."""
        try:
            leases = self._leases
            if not self._format:
                self._format, leases.next_id = _HEADER.unpack(chunk)
                if not _FORMAT <= self._format <= _NUMBERED_FORMAT:
                    raise InternalError(
                        f"a table of leases of format {self._format} in the snapshot: upgrade this replikv"
                    )
            elif self._format == _FORMAT:
                leases.table.update(_ITEM.iter_unpack(chunk))
            else:
                for lease, ttl_ms, number in _NUMBERED_ITEM.iter_unpack(chunk):
                    leases.table[lease] = ttl_ms
                    if number != lease:
                        leases.numbers[lease] = number
                        leases._chosen[number] = lease
        except struct.error as exc:
            raise InternalError(f"a chunk of leases that no version of replikv writes: {exc}") from exc

    def finish(self) -> Leases:
        """The table. It is empty if there was no chunk: snapshots of the first format have no leases."""
        if max(map(self._leases.number_of, self._leases.table), default=0) >= self._leases.next_id:
            raise InternalError("the snapshot has a lease that was not granted yet")
        self._leases.ending = {lease for lease, ttl_ms in self._leases.table.items() if not ttl_ms}
        return self._leases
