"""One run of a transaction function: what it has read, and the writes that it has buffered. All keys are full keys.

The function should read through its ``tx``, but it can also reach the store, a typed map or a recipe. Such a read must
be recorded too, or an update would be lost. The function runs synchronously in the peer's thread, so any read in that
thread is the function's, and sees the revision that ``tx`` sees. Every local read therefore checks :data:`running`
(see ``reads.py``).
"""

import bisect
import heapq
import itertools
import os
from collections.abc import Container
from operator import itemgetter
from threading import get_ident
from typing import Final

from replikv.errors import ConfigurationError, EncodingError, ValueTooLargeError, WrongThreadError
from replikv.machine.keyspace import Keyspace
from replikv.machine.ranges import KeyRange
from replikv.machine.record import Record, mod_revision_of, value_of
from replikv.machine.txn import Comparison, Delete, Put, RawTxn, Relation, Target, encode_transact
from replikv.peer.replicator import Replicator
from replikv.store.contention import Contended
from replikv.store.link import Link
from replikv.store.txn import Lowering

__all__ = ["Attempt", "check_outside_transaction", "running", "track_key", "track_scan"]


running: Final[list[Attempt]] = []
"""The attempts whose functions are running, at most one per thread.

It is nearly always empty. It is a list because the interpreter tests a list's truth faster than a dict's.
"""

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=running.clear)  # a new thread can get the ID of one of the parent's


class Attempt:
    """The reads and writes of one run of a transaction function."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self.replicator: Final = link.latest().replicator
        self._keyspace = self.replicator.replica.keyspace
        """The keyspace, which cannot change while the function runs because the function is synchronous."""
        self.revision: Final = self._keyspace.revision
        self.thread: Final = get_ident()
        self.has_ended = False
        self.writes: Final[dict[str, Put | Delete]] = {}
        self._keys_read: dict[str, int] = {}
        """Maps each key that was read to its mod_revision, or to 0 if the key was missing."""
        self._ranges_read: dict[KeyRange, KeyRange] = {}
        """Maps each range that was read to the requested range, which is larger if a limit cut the scan short."""
        self._value_bytes = 0
        """The total size of the values in the buffered writes."""
        self._lowerings: dict[str, Lowering] = {}

    def lowering(self, scope: str) -> Lowering:
        """Return the object that encodes the keys and values of a scope."""
        if scope not in self._lowerings:
            self._lowerings[scope] = Lowering(scope, self._link, self._keyspace)
        return self._lowerings[scope]

    # -- reads and writes through tx -----------------------------------------------------------------------------------

    def read(self, name: str) -> Record | None:
        """Read a key's committed record."""
        record = self._keyspace.get(name)
        self._make_room(self._keys_read, name)
        self._keys_read[name] = 0 if record is None else mod_revision_of(record)
        return record

    def read_range(self, keys: KeyRange, reverse: bool, limit: int | None) -> list[tuple[str, bytes]]:
        """Read the keys and values in a range, including the buffered writes."""
        if limit == 0:
            return []
        held = (
            (key, value_of(record))
            for key, record in self._keyspace.scan(keys, reverse=reverse)
            if key not in self.writes
        )
        written = sorted(
            ((key, step.value) for key, step in self.writes.items() if isinstance(step, Put) and key in keys),
            reverse=reverse,
        )
        merged = heapq.merge(held, written, key=itemgetter(0), reverse=reverse)
        found = list(itertools.islice(merged, limit))
        self._add_range(_up_to(keys, found[-1][0], reverse) if len(found) == limit else keys, keys)
        return found

    def write(self, name: str, step: Put | Delete) -> None:
        """Buffer a write, which replaces any earlier write of its key."""
        self._make_room(self.writes, name)
        size = self._value_bytes + _size_of(step) - _size_of(self.writes.get(name))
        self._check_size(size)
        self._value_bytes, self.writes[name] = size, step

    # -- reads that bypass tx ------------------------------------------------------------------------------------------

    def track_key(self, name: str) -> None:
        """Record a read of a key through the store."""
        if name in self.writes:
            raise _hidden_write(name)
        try:
            self.lowering("").key(name)
        except EncodingError:  # such a key can never exist
            return
        # A loop that looks up each key of a range must not use up the operations of a command.
        if not any(name in keys for keys in self._ranges_read):
            self.read(name)

    def track_scan(self, parts: list[KeyRange], reverse: bool, limit: int | None, revision: int | None) -> None:
        """Record a scan or count through the store."""
        if revision not in (None, self.revision):  # the past cannot change
            return
        for keys in reversed(parts) if reverse else parts:
            if limit == 0:
                return
            read = keys
            if limit is not None:
                found = list(itertools.islice(self._keyspace.scan(keys, reverse=reverse), limit))
                if not (limit := limit - len(found)):
                    read = _up_to(keys, found[-1][0], reverse)
            if revision is None and (written := [name for name in self.writes if name in read]):
                raise _hidden_write(written[0])
            self._add_range(read, keys)

    # -- limits --------------------------------------------------------------------------------------------------------

    def _add_range(self, read: KeyRange, requested: KeyRange) -> None:
        self._make_room(self._ranges_read, read)
        self._ranges_read[read] = requested

    def _make_room(self, parts: Container[object], part: object) -> None:
        """Raise ValueTooLargeError if reading or writing one more key would exceed the operation limit."""
        count = len(self._keys_read) + len(self._ranges_read) + len(self.writes)
        limit = self._link.settings.operations_per_command_max
        if count >= limit and part not in parts:
            raise ValueTooLargeError(
                f"the transaction reads and writes more than {limit} keys: read ranges instead of single keys, split"
                " it, or raise operations_per_command_max"
            )

    def _check_size(self, size: int) -> None:
        limit = self._link.settings.command_bytes_max
        if size > limit:
            raise ValueTooLargeError(
                f"the transaction takes {size} bytes, but a command is limited to {limit}: write less per transaction,"
                " or raise command_bytes_max"
            )

    # -- after the function has returned -------------------------------------------------------------------------------

    def command(self) -> bytes:
        """Encode the transaction as a command that applies its writes only if the data it read is unchanged."""
        compares = [
            Comparison(Target.MOD_REVISION, key, Relation.EQUAL, revision) for key, revision in self._keys_read.items()
        ]
        compares += [Comparison(Target.UNCHANGED, keys, Relation.EQUAL, self.revision) for keys in self._ranges_read]
        txn = RawTxn(compares, list(self.writes.values()), ())
        for lowering in self._lowerings.values():
            lowering.encoder.check(txn)
        payload = encode_transact(txn)
        self._check_size(len(payload))
        return payload

    def still_holds(self, keyspace: Keyspace) -> bool:
        """Return whether ``keyspace`` still matches everything that the transaction read."""
        reads: list[str | KeyRange] = [*self._keys_read, *self._ranges_read]
        return all(self.is_unchanged(keyspace, read) for read in reads)

    def is_unchanged(self, keyspace: Keyspace, read: str | KeyRange) -> bool:
        """Return whether ``keyspace`` still matches one key or range that the transaction read."""
        if isinstance(read, KeyRange):
            return keyspace.unchanged_since(read, self.revision)
        record = keyspace.get(read)
        return self._keys_read[read] == (0 if record is None else mod_revision_of(record))

    def contended(self) -> dict[Contended, str | KeyRange]:
        """Map each range and key that the transaction both reads and writes to the part of it that was read.

        Ranges come first, because a transaction that takes the first key of a range gets a new key on each attempt.
        """
        written = sorted(self.writes)
        found: dict[Contended, str | KeyRange] = {}
        for read, requested in self._ranges_read.items():
            index = bisect.bisect_left(written, read.start)
            if index < len(written) and written[index] in read:
                found[requested] = read
        found.update((key, key) for key in written if key in self._keys_read)
        return found


def track_key(replicator: Replicator, name: str) -> None:
    """Add a local read of a key to the transaction whose function this thread is running, if there is one.

    Raises ConfigurationError if the transaction cannot guarantee the read, and ValueTooLargeError if it is full.
    """
    if attempt := _attempt_on(replicator):
        attempt.track_key(name)


def track_scan(
    replicator: Replicator,
    parts: list[KeyRange],
    reverse: bool = False,
    limit: int | None = None,
    revision: int | None = None,
) -> None:
    """Like :func:`track_key`, for a scan or count of some ascending, disjoint ranges."""
    if attempt := _attempt_on(replicator):
        attempt.track_scan(parts, reverse, limit, revision)


def check_outside_transaction() -> None:
    """Raise WrongThreadError in a transaction function, which blocks the peer and so cannot wait for it."""
    if _current() is not None:
        raise WrongThreadError(
            "a transact function cannot wait for the cluster: read and write through its first argument, as in"
            " tx.get(key), tx.put(key, value) or tx.typed(users).put(key, user), and make other calls before or after"
            " the transaction"
        )


def _current() -> Attempt | None:
    thread = get_ident()
    for attempt in running.copy():  # another peer's thread may change the list
        if attempt.thread == thread:
            return attempt
    return None


def _attempt_on(replicator: Replicator) -> Attempt | None:
    attempt = _current()
    if attempt is not None and attempt.replicator is not replicator:
        raise ConfigurationError(
            "a transact function read the store of a different Cluster, so the transaction would not notice if that"
            " data changed: read through tx, or read the value before the transaction and pass it as an argument"
        )
    return attempt


def _hidden_write(name: str) -> ConfigurationError:
    return ConfigurationError(
        f"the transaction has written {name!r:.100}, which a read through the store would not see: read through tx"
        " instead, as in tx[key], tx.items(prefix) or tx.typed(users)[key]"
    )


def _up_to(keys: KeyRange, last: str, reverse: bool) -> KeyRange:
    """Return the part of a range that a scan has covered when it stops at ``last``."""
    return KeyRange(last, keys.stop) if reverse else KeyRange(keys.start, last + "\0")


def _size_of(step: Put | Delete | None) -> int:
    return len(step.value) if isinstance(step, Put) else 0
