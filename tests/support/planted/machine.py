"""Planted bugs in the replicated state: the map, its history, transactions, sessions and snapshots."""

from collections.abc import Iterator
from typing import Any

import trio

from replikv.machine import history, keyspace, keyvalue, txn
from replikv.machine.envelope import ResultStatus
from replikv.machine.keyspace import Changes, Keyspace, Pin
from replikv.machine.keyvalue import KeyValueMachine
from replikv.machine.ranges import KeyRange
from replikv.machine.record import mod_revision_of
from replikv.machine.replica import Replica, Restorer
from replikv.machine.sessions import Sessions
from replikv.peer.applier import Applier
from replikv.store.watches.selection import Selection
from replikv.testing.simulator.patching import Patch
from support.planted.catalogue import Original, bug, replaces


@bug()
@replaces(Sessions, "snapshot")
def drop_the_session_table_from_snapshots(original: Original, self: Sessions, **_: bool) -> Iterator[bytes]:
    """Bug: a replica loses its sessions when it is restored from a snapshot."""
    return original(self, empty=True)


@bug()
@replaces(Sessions, "answer")
def apply_a_retry_twice(
    original: Original, self: Sessions, position: int, session: int, sequence: int, *more: Any
) -> bytes:
    """Bug: a retried command is applied twice (raftos#2, ra#145)."""
    if session in self.table:
        self.table[session].results.pop(sequence, None)
    return original(self, position, session, sequence, *more)


@bug()
@replaces(Replica, "_apply")
def answer_by_what_is_pinned_here(original: Original, self: Replica, command: bytes) -> bytes:
    """Bug: a command's result depends on whether a local reader has pinned an old revision, so replicas differ."""
    pinned = self.keyspace.pinned_bytes > 0
    result: bytes = original(self, command)
    return bytes([ResultStatus.FAILED]) if pinned and self.position % 10 == 0 else result


@bug()
def evict_sessions_by_the_local_clock(patch: Patch) -> None:
    """Bug: a replica evicts idle sessions based on its local clock (thesis 6.3)."""
    seen: dict[int, float] = {}

    def replacement(self: Sessions, position: int, nonce: int, node_id: bytes) -> int:
        now = trio.current_time()
        for session in [id_ for id_, one in self.table.items() if now - seen.setdefault(id(one), now) > 2.0]:
            del self.table[session]
        return original(self, position, nonce, node_id)

    original = patch.set(Sessions, "register", replacement)


@bug()
def take_a_snapshot_within_an_entry(patch: Patch) -> None:
    """Bug: a snapshot includes changes from log entries after the snapshot's index (etcd#13766)."""
    patch.set(Applier, "at_boundary", property(lambda self: True))


@bug()
@replaces(history, "_chunks")
def let_the_map_go_on_in_a_snapshot(original: Original, keyspace: Keyspace, pin: Pin, _: int) -> Iterator[bytes]:
    """Bug: a snapshot captures the map when its first chunk is read, instead of when the snapshot is taken."""
    yield from original(keyspace, pin, keyspace.revision)


@bug()
@replaces(Restorer, "finish")
def forget_the_position_in_a_snapshot(original: Original, self: Restorer) -> None:
    """Bug: a replica restored from a snapshot counts commands from 0, and therefore assigns different session ids."""
    original(self)
    self._replica.position = 0


@bug()
@replaces(Restorer, "finish")
def forget_the_limits_in_a_snapshot(original: Original, self: Restorer) -> None:
    """Bug: a replica restored from a snapshot reverts to the default limits of a new cluster."""
    original(self)
    self._replica.cluster_settings = self._replica.map.cluster_settings = type(self._cluster_settings)()


@bug()
def set_whatever_is_compared(patch: Patch) -> None:
    """Bug: a compare-and-set ignores the comparison."""
    patch.set(keyvalue, "equal_values", lambda left, original: True)


@bug()
def let_any_comparison_hold(patch: Patch) -> None:
    """Bug: every comparison in a transaction succeeds."""
    patch.set(txn, "_compare", lambda left, relation, original: True)


@bug()
@replaces(KeyValueMachine, "_increment")
def increment_what_was_there(original: Original, self: KeyValueMachine, *arguments: object) -> bytes:
    """Bug: an increment is applied to a stale value of the key."""
    with Patch() as inner:
        inner.set(Keyspace, "get", lambda self, key: self.version_at(key, max(self.floor, self.revision - 3)))
        return original(self, *arguments)


@bug()
@replaces(Keyspace, "compact")
def lose_a_live_key_to_compaction(original: Original, self: Keyspace, revision: int) -> int:
    """Bug: compaction also removes a key's latest record if that record is old enough."""
    floor: int = original(self, revision)
    for key in self.first_keys(KeyRange(), 1):
        records = self._records[hash(key) >> keyspace._SHARD_SHIFT]
        if mod_revision_of(records[key]) <= floor:
            del records[key]
            self._live.remove(key)
            self.key_count -= 1
    return floor


@bug(history_revisions=10, crashes=0.3, clients=8, think_s=0.1)
@replaces(Keyspace, "changes_since")
def go_on_with_a_watch_behind_a_gap(original: Original, self: Keyspace, revision: int) -> Iterator[tuple[int, Changes]]:
    """Bug: a watch that starts at a compacted revision silently skips the missing changes (etcd#15271)."""
    return self._changes(max(revision, self.floor), self.revision)


@bug()
@replaces(Keyspace, "changes_since")
def tell_a_watch_the_last_change_again(
    original: Original, self: Keyspace, revision: int
) -> Iterator[tuple[int, Changes]]:
    """Bug: a watch that resumes after a revision delivers that revision's changes again (etcd#17247)."""
    self._require(revision)
    return self._changes(max(revision - 1, self.floor), self.revision)


@bug()
@replaces(Keyspace, "_changes")
def tell_no_previous_value(
    original: Original, self: Keyspace, revision: int, last: int
) -> Iterator[tuple[int, Changes]]:
    """Bug: watch events omit the previous value."""
    for number, changes in original(self, revision, last):
        yield number, tuple((key, record, None) for key, record, _ in changes)


@bug()
@replaces(keyspace, "_pack_header")
def keep_the_mark_of_a_creation(original: Original, create: int, mod: int, *more: int) -> bytes:
    """Bug: a new key's create revision is too low, as if the key had already existed."""
    return original(create - 1 if create == mod else create, mod, *more)


@bug()
def tell_a_watch_of_other_kinds(patch: Patch) -> None:
    """Bug: a watch receives kinds of changes that it did not subscribe to."""
    patch.set(Selection, "matches_kind", lambda self, record: True)
