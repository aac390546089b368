"""Synchronous reads of the map. They are served from this process's replica, without I/O, and work in any thread.

Every read must tell a transaction whose function is making it, even a read from the cache (see ``attempts.py``).
"""

import functools
from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from typing import Any

from replikv.errors import ClusterClosedError
from replikv.machine.keyspace import Keyspace
from replikv.machine.ranges import KeyRange
from replikv.machine.record import Record, value_of
from replikv.machine.reserved_keys import visible_parts
from replikv.machine.value_cache import fill_cell, reserve_cell
from replikv.machine.values import decode_value
from replikv.peer.leases.blocks import PEER_CHOSEN_IDS
from replikv.peer.replicator import Replicator
from replikv.process.forks import ProcessLocal
from replikv.store.arguments import RAISE, check_count, check_key, range_of
from replikv.store.attempts import running, track_key, track_scan
from replikv.store.entry import Entry, entry_of
from replikv.store.link import Link
from replikv.store.scans import Scan, count_all, count_slowly
from replikv.store.seqlock import read_consistent, record_during_change, wait_for_writer
from replikv.store.views import Items, Keys, Rows, Values

__all__ = ["LocalMap", "LocalReads"]


class LocalReads(ProcessLocal):
    """Thread-safe reads of the local replica's current state.

    Every method raises ClusterClosedError while the cluster is not running.

    As in any mapping, a key that could never be stored (because it has the wrong type or is too long) is simply
    reported as missing.
    """

    __slots__ = ("_link", "_prefix")

    def __init__(self, link: Link, prefix: str) -> None:
        self._link = link
        self._prefix = prefix
        """The prefix that this scoped view prepends to each key before looking it up in the whole map."""

    # -- one key -------------------------------------------------------------------------------------------------------

    def __getitem__(self, key: str) -> Any:
        """Return a copy of a key's value from the local replica, in O(1) time. Raise KeyError if the key is missing."""
        # Fast path for most reads. It takes two to three times as long as a ``__getitem__`` method that only does a
        # dict lookup. ``_read`` handles every case, including this one.
        if type(key) is str:
            cell = self._link.value_cache.get(self._prefix + key)
            if cell and not running:
                value, copy = cell
                return value if copy is None else copy(value)
        return self._read(key, RAISE)

    def __contains__(self, key: object) -> bool:
        """Return whether the key exists in the local replica, in O(1) time."""
        return self._record(key) is not None

    def entry(self, key: str) -> Entry:
        """Return a key's value and revision metadata from the local replica, in O(1) time.

        Raises KeyError if the key is missing.

        >>> store.entry("feature/dark-mode")
        Entry(key='feature/dark-mode', value=True, create_revision=1, mod_revision=1, version=1, lease=None)
        """
        record = self._record(key)
        if record is None:
            raise KeyError(key)
        return entry_of(check_key(key), record)

    # -- all keys, in order --------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        """Return the number of keys in the local replica. Takes O(1) time, or O(log n) in a scope."""
        if self._prefix:
            return self.count()
        if running:
            track_scan(self._replicator, _parts_under(""))
        return read_consistent((self._link.run or self._link.resolve()).replicator, count_all, count_slowly)

    def count(
        self, prefix: str = "", *, start: str | None = None, stop: str | None = None, revision: int | None = None
    ) -> int:
        """Return the number of keys that :meth:`keys` would yield, in O(log n) time.

        With ``revision``, count the keys as of that revision. This takes O(min(n, c)) time, where c is the number of
        changes since that revision.

        >>> store.count("feature/")
        2
        """
        if revision is not None:
            return len(self._scan(prefix, start, stop, False, None, revision))
        if not (self._prefix or prefix) and start is None and stop is None:
            return len(self)
        parts = self._parts(prefix, start, stop)
        if running:
            track_scan(self._replicator, parts)
        return read_consistent(
            self._replicator,
            lambda keyspace: sum(map(keyspace.count, parts)),
            lambda keyspace: count_slowly(keyspace, parts),
        )

    def __iter__(self) -> Iterator[str]:
        """Iterate over the local replica's keys in ascending order."""
        return iter(self.keys())

    def __reversed__(self) -> Iterator[str]:
        """Iterate over the local replica's keys in descending order."""
        return iter(self.keys(reverse=True))

    def keys(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        revision: int | None = None,
    ) -> Keys:
        """Return a view of the local replica's keys, in sorted order.

        Like a dict's view, it supports ``len``, ``in``, truth tests and set operations. It also supports ``next``,
        after which a loop continues with the remaining keys. Internal keys are left out, unless ``prefix``, ``start``
        or the scope begins with ``_replikv/``. A FastAPI route can return a view: :meth:`items` becomes a JSON object,
        and the others become arrays.

        The view shows the map as of this call, so later changes do not affect it. It is an iterator: a second loop
        continues where the first one stopped, and ``close()`` ends it. If you first call ``len``, ``list`` or
        ``sorted`` on it, each loop starts over instead, for as long as the history has the view's revision.

        Starting a scan and fetching each batch take O(log n) time, and each key takes O(1). A scan pins its revision in
        memory until it finishes, even if the history is compacted, and raises CompactedError if that would take more
        than 64 MiB.

        A scan does not yield to an event loop, so iterating over a very large range in one go blocks that loop. So
        does a long-lived scan that has to skip over a very large number of keys added since it started.

        >>> list(store.keys("feature/", limit=2))
        ['feature/dark-mode', 'feature/search']
        >>> list(store.keys(start="a", stop="g", reverse=True))
        ['feature/search', 'feature/dark-mode']

        Args:
            prefix: Include only keys with this prefix.
            start: The inclusive lower bound, regardless of direction.
            stop: The exclusive upper bound, regardless of direction.
            reverse: Iterate in descending order.
            limit: The maximum number of keys, counted in the direction of iteration.
            revision: Read the keys as of this revision instead of the latest one.

        Raises:
            CompactedError: ``revision`` is older than the retained history.
            FutureRevisionError: This replica has not reached ``revision`` yet.
        """
        length = len(self._prefix)
        scan = self._scan(prefix, start, stop, reverse, limit, revision)
        return Keys(Rows(scan, self._prefix, lambda rows: (key[length:] for key, _ in rows)))

    def items(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        revision: int | None = None,
    ) -> Items[Any]:
        """Return a view of ``(key, value)`` pairs in key order. Takes the same arguments as :meth:`keys`.

        Values are decoded lazily during iteration.

        >>> for key, value in store.items("feature/"):
        ...     print(key, value)
        feature/dark-mode True
        feature/search beta
        """
        length = len(self._prefix)
        scan = self._scan(prefix, start, stop, reverse, limit, revision)
        return Items(
            Rows(scan, self._prefix, lambda rows: ((key[length:], decode_value(value_of(data))) for key, data in rows))
        )

    def values(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        revision: int | None = None,
    ) -> Values[Any]:
        """Return a view of the values in key order. Takes the same arguments as :meth:`keys`.

        >>> list(store.values("feature/", reverse=True))
        ['beta', True]
        """
        scan = self._scan(prefix, start, stop, reverse, limit, revision)
        return Values(Rows(scan, self._prefix, lambda rows: (decode_value(value_of(record)) for _, record in rows)))

    def entries(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        revision: int | None = None,
    ) -> Values[Entry]:
        """Return a view of each key's :meth:`entry`, in key order and all from the same revision.

        Takes the same arguments as :meth:`keys`. In every API, this view is an iterator over the map as of this call.

        >>> [entry.version for entry in store.entries("feature/")]
        [1, 1]
        """
        length = len(self._prefix)
        scan = self._scan(prefix, start, stop, reverse, limit, revision)
        return Values(Rows(scan, self._prefix, lambda rows: (entry_of(key[length:], record) for key, record in rows)))

    # -- the replica ---------------------------------------------------------------------------------------------------

    @property
    def revision(self) -> int:
        """The latest revision that this replica has applied, initially 0. A scope reports the whole map's revision."""
        keyspace = self._keyspace()
        if keyspace.sequence & 1:
            wait_for_writer(self._replicator, keyspace)
        return keyspace.revision

    @property
    def local(self) -> LocalMap[Any]:
        """The local replica as a read-only :class:`collections.abc.Mapping`, for code that expects one.

        Unlike the store's own ``get``, this mapping's ``get`` is a synchronous local read.

        >>> store.local.get("feature/none", "off")
        'off'
        """
        return LocalMap(self)

    def check_thread(self) -> None:
        """Raise WrongThreadError unless the caller is running in the cluster's event loop.

        Every async operation performs this check automatically. Recipes call it before using their own trio locks or
        events.
        """
        self._replicator.check_thread()

    @property
    def _replicator(self) -> Replicator:
        return (self._link.run or self._link.resolve()).replicator

    def _check_can_subscribe(self) -> None:
        try:
            self._link.resolve()
        except ClusterClosedError as exc:
            raise ClusterClosedError(
                f"{exc}. A subscription needs a running cluster; to register a callback at import time, use"
                " @cluster.on_change(key) instead"
            ) from None

    # The next two methods are documented in lowlevel/records.py.

    def _is_key_lease(self, lease: int) -> bool:
        leases = self._replicator.replica.map.leases
        return lease in leases.key_leases or lease not in leases.table

    def _may_be_ttl(self, lease: int) -> bool:
        attachments = self._replicator.replica.keyspace.attachments
        return (lease in PEER_CHOSEN_IDS and attachments.count(lease) <= 1) or self._is_key_lease(lease)

    def _keyspace(self) -> Keyspace:
        replicator = (self._link.run or self._link.resolve()).replicator
        replicator.check_open()
        return replicator.replica.keyspace

    def _read(self, key: object, default: Any) -> Any:
        """Return a key's value, or ``default`` if it is missing. Raise KeyError instead if ``default`` is RAISE.

        Uses and populates the value cache; see ``machine/value_cache.py``.
        """
        name = self._prefix + key if isinstance(key, str) else ""
        link = self._link
        cache = link.value_cache  # fetched before the record, so it never belongs to a later run than the record
        cell = cache.get(name)
        budget = None
        if cell is not None and isinstance(key, str):
            if cell:
                if running:
                    track_key(self._replicator, name)
                value, copy = cell
                return value if copy is None else copy(value)
            replica = (link.run or link.resolve()).replicator.replica
            if not replica.keyspace.sequence & 1:
                budget = replica.cache_budget
        record = self._record(key)
        if record is None:
            if default is RAISE:
                raise KeyError(key)
            return default
        if cell is None:
            reserve_cell(cache, name)
        elif budget is not None:
            return fill_cell(budget, cell, name, record)
        return decode_value(value_of(record))

    def _record(self, key: object) -> Record | None:
        replicator = (self._link.run or self._link.resolve()).replicator
        while True:
            replicator.check_open()
            if not isinstance(key, str):
                return None
            if running:
                track_key(replicator, self._prefix + key)
            keyspace = replicator.replica.keyspace
            sequence = keyspace.sequence
            if sequence & 1:
                return record_during_change(replicator, self._prefix + key)
            record = keyspace.get(self._prefix + key)
            if keyspace.sequence == sequence and replicator.replica.keyspace is keyspace:  # no concurrent write
                return record

    def _scan(
        self, prefix: str, start: str | None, stop: str | None, reverse: bool, limit: int | None, revision: int | None
    ) -> Scan:
        # Start the scan now, so that it reads the current revision even if the caller starts iterating later.
        parts = self._parts(prefix, start, stop)
        if limit is not None:
            check_count("limit", limit, 0)
        if revision is not None:
            check_count("revision", revision, 0)
        if running:
            track_scan(self._replicator, parts, reverse, limit, revision)
        return Scan(self._replicator, parts, reverse, limit, revision)

    def _parts(self, prefix: str, start: str | None, stop: str | None) -> list[KeyRange]:
        if start is None and stop is None and type(prefix) is str:
            return _parts_under(self._prefix + prefix)
        return visible_parts(range_of(self._prefix, prefix, start, stop))


@functools.lru_cache(maxsize=128)  # building a range takes a quarter of the time of a short scan
def _parts_under(prefix: str) -> list[KeyRange]:
    return visible_parts(KeyRange(prefix=prefix))


class LocalMap[T](Mapping[str, T]):
    """The local replica as a read-only mapping. To make changes, use the store's methods.

    Separate reads may see different revisions, unless both run in the peer's event loop without yielding to it in
    between. A single iteration always sees a single revision.
    """

    __slots__ = ("_reads",)

    def __init__(self, reads: LocalReads) -> None:
        self._reads = reads

    def __getitem__(self, key: str) -> T:
        value: T = self._reads[key]
        return value

    def __contains__(self, key: object) -> bool:
        return key in self._reads

    def __len__(self) -> int:
        return len(self._reads)

    def __iter__(self) -> Iterator[str]:
        return iter(self._reads)

    def __reversed__(self) -> Iterator[str]:
        return reversed(self._reads)

    def keys(self) -> KeysView[str]:
        """Return a view of the keys in sorted order."""
        return Keys.live(self._reads.keys)

    def items(self) -> ItemsView[str, T]:
        """Return a view of the ``(key, value)`` pairs in key order. Each iteration sees a single revision."""
        return Items.live(self._reads.items)

    def values(self) -> ValuesView[T]:
        """Return a view of the values in key order. Each iteration sees a single revision."""
        return Values.live(self._reads.values)

    def __repr__(self) -> str:
        if self._reads._link.run is None:  # a debugger that lists a module's globals must not start the cluster
            return "<the map of a cluster that is not running>"
        return f"<{len(self)} keys at revision {self._reads.revision}>"
