"""The synchronous reads of the map: from the replica of this process, without I/O or ``await``, in any thread."""

from __future__ import annotations

from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from typing import Any

from replikv.machine.keyspace import Keyspace
from replikv.machine.record import Record, value_of
from replikv.machine.value_cache import fill_cell, reserve_cell
from replikv.machine.values import decode_value
from replikv.process.forks import ProcessLocal
from replikv.store.arguments import RAISE, check_count, check_key, range_of
from replikv.store.entry import Entry, entry_of
from replikv.store.hints import Hints
from replikv.store.replicator import Replicator
from replikv.store.seqlock import count_at, count_slowly, read_consistent, record_during_change, scan, wait_for_writer

__all__ = ["LocalMap", "LocalReads"]


class LocalReads(Hints, ProcessLocal):
    """Reads of the replica's state at the time of the call, in any thread.

    All of them raise ClusterClosedError once the cluster is closed.

    A key that cannot be stored (of another type, too long) is absent, as in any mapping.
    """

    __slots__ = ("_prefix", "_recent", "_replicator")

    def __init__(self, replicator: Replicator, prefix: str) -> None:
        self._replicator = replicator
        self._recent = replicator.replica.keyspace.value_cache
        self._prefix = prefix
        """The scope: the prefix of every key of this map in the map of the whole cluster."""

    # -- one key -------------------------------------------------------------------------------------------------------

    def __getitem__(self, key: str) -> Any:
        """The value under a key, the caller's own copy. O(1). Raises KeyError."""
        # This is the path of most reads, which costs two to three times as much as a dict in a class of one's own.
        # ``_read`` does the same, and the rest.
        if type(key) is str:
            cell = self._recent.get(self._prefix + key)
            if cell:
                value, copy = cell
                return value if copy is None else copy(value)
        return self._read(key, RAISE)

    def __contains__(self, key: object) -> bool:
        """Whether the key is there. O(1)."""
        return self._record(key) is not None

    def entry(self, key: str) -> Entry:
        """The value with its revisions. O(1). Raises KeyError.

        >>> store.entry("feature/dark-mode")
        Entry(key='feature/dark-mode', value=True, create_revision=1, mod_revision=1, version=1, lease=None)
        """
        record = self._record(key)
        if record is None:
            raise KeyError(key)
        return entry_of(check_key(key), record)

    # -- all keys, in order --------------------------------------------------------------------------------------------

    def __len__(self) -> int:
        """How many keys there are. O(log n); O(1) without a scope."""
        return self.count() if self._prefix else read_consistent(self._replicator, len, count_slowly)

    def count(
        self, prefix: str = "", *, start: str | None = None, stop: str | None = None, revision: int | None = None
    ) -> int:
        """The number of keys that :meth:`keys` would return, without a step for each. O(log n).

        With a ``revision``, the number at that revision. O(changes since then), or O(keys) if these are fewer.

        >>> store.count("feature/")
        2
        """
        keys = range_of(self._prefix, prefix, start, stop)
        if revision is None:
            return read_consistent(
                self._replicator, lambda keyspace: keyspace.count(keys), lambda keyspace: count_slowly(keyspace, keys)
            )
        return count_at(self._replicator, keys, check_count("revision", revision, 0))

    def __iter__(self) -> Iterator[str]:
        return self.keys()

    def __reversed__(self) -> Iterator[str]:
        return self.keys(reverse=True)

    def keys(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        revision: int | None = None,
    ) -> Iterator[str]:
        """The keys in order, as of this call: changes while the iterator is used make no difference.

        ``start`` is included and ``stop`` is not, in both directions. ``limit`` counts in the direction of iteration.
        O(log n) to begin and for each slice, O(1) per key. An iterator keeps its revision in memory until it ends. If
        that takes too much memory, it raises CompactedError.

        With a ``revision``, the keys as of that revision. Raises CompactedError if it is below the retained history,
        and FutureRevisionError if this replica has not reached it.

        >>> list(store.keys("feature/", limit=2))
        ['feature/dark-mode', 'feature/search']
        >>> list(store.keys(start="a", stop="g", reverse=True))
        ['feature/search', 'feature/dark-mode']
        """
        length = len(self._prefix)
        return (key[length:] for key, _ in self._scan(prefix, start, stop, reverse, limit, revision))

    def items(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        revision: int | None = None,
    ) -> Iterator[tuple[str, Any]]:
        """As :meth:`keys`, with the values. Each value is decoded when the iterator reaches it.

        >>> for key, value in store.items("feature/"):
        ...     print(key, value)
        feature/dark-mode True
        feature/search beta
        """
        length = len(self._prefix)
        scan = self._scan(prefix, start, stop, reverse, limit, revision)
        return ((key[length:], decode_value(value_of(record))) for key, record in scan)

    def values(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        revision: int | None = None,
    ) -> Iterator[Any]:
        """As :meth:`items`, the values only, in the order of their keys.

        >>> list(store.values("feature/", reverse=True))
        ['beta', True]
        """
        scan = self._scan(prefix, start, stop, reverse, limit, revision)
        return (decode_value(value_of(record)) for _, record in scan)

    def entries(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        stop: str | None = None,
        reverse: bool = False,
        limit: int | None = None,
        revision: int | None = None,
    ) -> Iterator[Entry]:
        """As :meth:`items`, with the revisions: the :meth:`entry` of each key, all as of one revision of the map.

        >>> [entry.version for entry in store.entries("feature/")]
        [1, 1]
        """
        length = len(self._prefix)
        scan = self._scan(prefix, start, stop, reverse, limit, revision)
        return (entry_of(key[length:], record) for key, record in scan)

    # -- the replica ---------------------------------------------------------------------------------------------------

    @property
    def revision(self) -> int:
        """The newest revision that this replica has applied, 0 before the first. Scopes have that of the whole map."""
        keyspace = self._keyspace()
        if keyspace.sequence & 1:
            wait_for_writer(self._replicator, keyspace)
        return keyspace.revision

    @property
    def local(self) -> LocalMap:
        """The same replica as a :class:`collections.abc.Mapping`, for code that takes one. Its ``get`` is synchronous.

        >>> store.local.get("feature/none", "off")
        'off'
        """
        return LocalMap(self)

    def check_thread(self) -> None:
        """Raise WrongThreadError unless the caller runs in the event loop of the cluster.

        Every awaited operation does this itself. Recipes that have locks or events of their own call it before they use
        those.
        """
        self._replicator.check_thread()

    def _keyspace(self) -> Keyspace:
        self._replicator.check_open()
        return self._replicator.replica.keyspace

    def _read(self, key: object, default: Any) -> Any:
        """The value under a key, or the default; KeyError if that is RAISE. See ``machine/value_cache.py``."""
        name = self._prefix + key if isinstance(key, str) else ""
        cell = self._recent.get(name)
        fills = cell is not None and not cell and not self._replicator.replica.keyspace.sequence & 1
        record = self._record(key)
        if record is None:
            if default is RAISE:
                raise KeyError(key)
            return default
        data = value_of(record)
        if cell is None:
            reserve_cell(self._recent, name, data)
        elif fills:
            fill_cell(self._recent, cell, data)
        return decode_value(data)

    def _record(self, key: object) -> Record | None:
        replicator = self._replicator
        while True:
            replicator.check_open()
            if not isinstance(key, str):
                return None
            keyspace = replicator.replica.keyspace
            sequence = keyspace.sequence
            if sequence & 1:
                return record_during_change(replicator, self._prefix + key)
            record = keyspace.get(self._prefix + key)
            if keyspace.sequence == sequence and replicator.replica.keyspace is keyspace:  # no change came between
                return record

    def _scan(
        self, prefix: str, start: str | None, stop: str | None, reverse: bool, limit: int | None, revision: int | None
    ) -> Iterator[tuple[str, Record]]:
        # The scan pins its revision here, before the caller's generator takes its first step.
        keys = range_of(self._prefix, prefix, start, stop)
        if limit is not None:
            check_count("limit", limit, 0)
        if revision is not None:
            check_count("revision", revision, 0)
        return scan(self._replicator, keys, reverse, limit, revision)


class LocalMap(Mapping[str, Any]):
    """The local replica as a read-only mapping. Changes are awaited operations of the store.

    Two reads with an ``await`` between them may see two revisions. One iteration sees one revision.
    """

    __slots__ = ("_reads",)

    def __init__(self, reads: LocalReads) -> None:
        self._reads = reads

    def __getitem__(self, key: str) -> Any:
        return self._reads[key]

    def __contains__(self, key: object) -> bool:
        return key in self._reads

    def __len__(self) -> int:
        return len(self._reads)

    def __iter__(self) -> Iterator[str]:
        return iter(self._reads)

    def __reversed__(self) -> Iterator[str]:
        return reversed(self._reads)

    def keys(self) -> KeysView[str]:
        """The keys, in order."""
        return KeysView(self)

    def items(self) -> ItemsView[str, Any]:
        """The pairs, in the order of their keys. Each iteration is of one revision."""
        return _Items(self._reads, self)

    def values(self) -> ValuesView[Any]:
        """The values, likewise."""
        return _Values(self._reads, self)

    def __repr__(self) -> str:
        return f"<{len(self)} keys at revision {self._reads.revision}>"


class _Items(ItemsView[str, Any]):
    """The iterator of ItemsView looks up each key in the present map, and fails for one that was deleted meanwhile."""

    def __init__(self, reads: LocalReads, mapping: Mapping[str, Any]) -> None:
        super().__init__(mapping)
        self._reads = reads

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        return self._reads.items()


class _Values(ValuesView[Any]):
    """As :class:`_Items`."""

    def __init__(self, reads: LocalReads, mapping: Mapping[str, Any]) -> None:
        super().__init__(mapping)
        self._reads = reads

    def __iter__(self) -> Iterator[Any]:
        return self._reads.values()
