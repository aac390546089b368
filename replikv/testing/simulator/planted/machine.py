"""Bugs of the replicated state: the map, its history, transactions, sessions, and their snapshots."""

# ruff: noqa: ARG005 - a replacement has the parameters of the original

from __future__ import annotations

from collections.abc import Callable, Iterator

import trio

from replikv.machine import history, keyspace, keyvalue, txn
from replikv.machine.envelope import Status
from replikv.machine.keyspace import Changes, Keyspace, Pin
from replikv.machine.keyvalue import KeyValue
from replikv.machine.ranges import KeyRange
from replikv.machine.record import Record, mod_revision_of
from replikv.machine.replica import Replica, Restorer
from replikv.machine.sessions import Sessions
from replikv.peer.applier import Applier
from replikv.store.watches.selection import Selection
from replikv.testing.simulator.patching import Patch
from replikv.testing.simulator.planted.catalogue import SMALL, bug

__all__: list[str] = []


@bug(snapshot_log_entries=10, trailing_entries=1, partitions=0.5, crashes=0.3)
def drop_the_session_table_from_snapshots(patch: Patch) -> None:
    """A replica that is restored from a snapshot has no sessions."""

    def wrong(self: Sessions) -> Iterator[bytes]:
        return iter([next(iter(right(self)))])

    right = patch.set(Sessions, "snapshot", wrong)


@bug(partitions=0.5, loss=0.1, clients=8, think_s=0.1)
def apply_a_retry_twice(patch: Patch) -> None:
    """A repeated command is applied again (raftos#2, ra#145)."""

    def wrong(
        self: Sessions,
        position: int,
        session_id: int,
        sequence: int,
        below: int,
        execute: Callable[[bytes, int], bytes],
        command: bytes,
        offset: int,
    ) -> bytes:
        session = self.table.get(session_id)
        if session is not None:
            session.results.pop(sequence, None)
        result: bytes = right(self, position, session_id, sequence, below, execute, command, offset)
        return result

    right = patch.set(Sessions, "answer", wrong)


@bug(history_revisions=10, snapshot_log_entries=8, clients=8, think_s=0.1)
def answer_by_what_is_pinned_here(patch: Patch) -> None:
    """The result of a command depends on the old values that the process still holds."""

    def wrong(self: Replica, command: bytes) -> bytes:
        pinned = self.keyspace.pinned_bytes > 0
        result: bytes = right(self, command)
        return bytes([Status.FAILED]) if pinned and self.position % 10 == 0 else result

    right = patch.set(Replica, "_apply", wrong)


@bug(crashes=0.5)
def evict_sessions_by_the_local_clock(patch: Patch) -> None:
    """A replica removes idle sessions by its own clock (thesis 6.3)."""
    seen: dict[int, float] = {}

    def wrong(self: Sessions, position: int, nonce: int, node_id: bytes) -> int:
        now = trio.current_time()
        for session in [id_ for id_, one in self.table.items() if now - seen.setdefault(id(one), now) > 2.0]:
            del self.table[session]
        registered: int = right(self, position, nonce, node_id)
        return registered

    right = patch.set(Sessions, "register", wrong)


@bug(SMALL, apply_look_s=0.002, turn_s=0.02, snapshot_log_entries=8, clients=12, think_s=0.02, crashes=0.3, seeds=30)
def take_a_snapshot_within_an_entry(patch: Patch) -> None:
    """The state of a snapshot is newer than its index (etcd#13766)."""
    patch.set(Applier, "at_boundary", property(lambda self: True))


@bug(snapshot_log_entries=8, trailing_entries=1, crashes=0.3, clients=8, think_s=0.1)
def let_the_map_go_on_in_a_snapshot(patch: Patch) -> None:
    """A snapshot has the map at the time when its first chunk is read, not at the time of the call."""

    def wrong(keyspace: Keyspace, pin: Pin, _: int) -> Iterator[bytes]:
        yield from right(keyspace, pin, keyspace.revision)

    right = patch.set(history, "_chunks", wrong)


@bug(snapshot_log_entries=10, trailing_entries=1, crashes=0.3)
def forget_the_position_in_a_snapshot(patch: Patch) -> None:
    """A replica that is restored from a snapshot counts commands from 0, and so assigns other session ids."""

    def wrong(self: Restorer) -> None:
        right(self)
        self._replica.position = 0

    right = patch.set(Restorer, "finish", wrong)


@bug(snapshot_log_entries=10, trailing_entries=1, crashes=0.3)
def forget_the_limits_in_a_snapshot(patch: Patch) -> None:
    """A replica that is restored from a snapshot has the limits of a new cluster."""

    def wrong(self: Restorer) -> None:
        right(self)
        self._replica.governance = self._replica.map.governance = type(self._governance)()

    right = patch.set(Restorer, "finish", wrong)


@bug(clients=8, think_s=0.1)
def set_whatever_is_compared(patch: Patch) -> None:
    """A compare-and-set ignores the comparison."""
    patch.set(keyvalue, "equal_values", lambda left, right: True)


@bug(clients=8, think_s=0.1)
def let_any_comparison_hold(patch: Patch) -> None:
    """All comparisons of a transaction succeed."""
    patch.set(txn, "_related", lambda left, relation, right: True)


@bug(clients=8, think_s=0.1, history_revisions=10)
def increment_what_was_there(patch: Patch) -> None:
    """An increment adds to an older value of the key."""

    def wrong(self: KeyValue, data: bytes, offset: int) -> bytes:
        with Patch() as inner:
            inner.set(Keyspace, "get", lambda self, key: self.version_at(key, max(self.floor, self.revision - 3)))
            result: bytes = right(self, data, offset)
        return result

    right = patch.set(KeyValue, "_increment", wrong)


@bug(history_revisions=10, clients=8, think_s=0.1)
def lose_a_live_key_to_compaction(patch: Patch) -> None:
    """Compaction also removes the newest record of a key, if it is old enough."""

    def wrong(self: Keyspace, revision: int) -> int:
        floor: int = right(self, revision)
        for key in self.first_keys(KeyRange(), 1):
            records = self._records[hash(key) >> keyspace._SHARD]
            if mod_revision_of(records[key]) <= floor:
                del records[key]
                self._live.remove(key)
                self.key_count -= 1
        return floor

    right = patch.set(Keyspace, "compact", wrong)


@bug(history_revisions=10, crashes=0.3, clients=8, think_s=0.1)
def go_on_with_a_watch_behind_a_gap(patch: Patch) -> None:
    """A watch from a compacted revision skips the missing changes without an error (etcd#15271)."""

    def wrong(self: Keyspace, revision: int) -> Iterator[tuple[int, Changes]]:
        return self._changes(max(revision, self.floor), self.revision)

    patch.set(Keyspace, "changes_since", wrong)


@bug()
def tell_a_watch_the_last_change_again(patch: Patch) -> None:
    """A watch that continues after a revision repeats the changes of that revision (etcd#17247)."""

    def wrong(self: Keyspace, revision: int) -> Iterator[tuple[int, Changes]]:
        self._require(revision)
        return self._changes(max(revision - 1, self.floor), self.revision)

    patch.set(Keyspace, "changes_since", wrong)


@bug(clients=8, think_s=0.1)
def tell_no_previous_value(patch: Patch) -> None:
    """A change has no previous value."""

    def wrong(self: Keyspace, revision: int, last: int) -> Iterator[tuple[int, Changes]]:
        for number, changes in right(self, revision, last):
            yield number, tuple((key, record, None) for key, record, _ in changes)

    right = patch.set(Keyspace, "_changes", wrong)


@bug(clients=8, think_s=0.1)
def keep_the_mark_of_a_creation(patch: Patch) -> None:
    """A new key has a create revision that is too low, as if it had existed before."""

    def wrong(value: bytes | None, create: int, mod: int, version: int, lease: int) -> Record:
        record: Record = right(value, create - 1 if create == mod else create, mod, version, lease)
        return record

    right = patch.set(keyspace, "pack_record", wrong)


@bug(watchers=4)
def tell_a_watch_of_other_kinds(patch: Patch) -> None:
    """A watch receives kinds of changes that it did not select."""
    patch.set(Selection, "takes", lambda self, record: True)
