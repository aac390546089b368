"""Restarts the log from a given state: a backup during bootstrap, or a survivor's state during quorum recovery.

One peer writes the state as a snapshot with a new membership, at an index far beyond the end of any log, and then
campaigns. The other peers need no special handling. The seeding peer has the most up-to-date log, so they elect it and
install its snapshot like any other. Their processes and workers keep running, and their watches fail with
CompactedError. Renaming the snapshot file makes the whole step atomic.

This would break Raft's guarantees if the old log could ever grow again. It cannot, for these reasons:

-   In quorum recovery, ``quorum_recovery.py`` has already established this. The survivors become the voters, so nothing
    is committed until a majority of them has stored the jump in numbering.
-   During bootstrap, all logs are empty, and initial members with a backup location do not campaign
    (``Raft.awaits_log``). Only the member whose name sorts first reads the location. If there is a backup, that member
    seeds the log as the only voter and later promotes the others (``restoring.py``). Otherwise, it campaigns.
"""

import dataclasses
import hashlib
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final

import trio

from replikv.errors import CorruptionError, StorageError
from replikv.machine.envelope import unpack_commands
from replikv.machine.opaque import OpaqueMachine
from replikv.machine.replica import NUMBERS_LEFT_OUT, Replica
from replikv.peer.bootstrap.expect import dns_staleness_max_s
from replikv.peer.bootstrap.quorum_recovery import QuorumRecovery, StrandedMember, membership_at
from replikv.peer.membership.description import Description, RecoveryMark, RestoreMark
from replikv.peer.membership.restoring import restoring_voters
from replikv.peer.runtime import Runtime
from replikv.peer.snapshots.continuous import ContinuousBackup, RestoredBackup
from replikv.peer.snapshots.slices import chunks_in_slices
from replikv.peer.snapshots.taking import call_storage, write_all
from replikv.process.logs import get_logger
from replikv.raft.entries import NO_NODE, EntryKind, HardState, SnapshotMetadata
from replikv.raft.membership import MemberRecord, Membership
from replikv.raft.stable import Write
from replikv.settings import Settings
from replikv.storage.base import Storage

__all__ = ["Seeder"]

CHANGES_PER_STEP: Final = 256
"""How many keys to delete, or history records to free, before yielding to the event loop (about 1 ms of work)."""

Seed = Callable[[], Awaitable[None]]
"""A function that writes the snapshot from which the log restarts to the runtime's storage. The runtime must be stopped
first."""


class Seeder:
    """Waits until this peer must restart the log from a snapshot, either to restore a backup or to recover quorum."""

    def __init__(
        self,
        runtime: Callable[[], Runtime],
        recovery: QuorumRecovery | None,
        backup: ContinuousBackup | None,
        new_id: Callable[[], str],
    ) -> None:
        self._runtime = runtime
        self._recovery = recovery
        self._backup = backup
        self._new_id = new_id
        self._log = get_logger("peer")

    async def wait(self) -> Seed:
        """Wait until this peer should restart the log. Raise UpgradeRequiredError if it cannot use the backup."""
        seeds: list[Seed] = []

        @trio.lowlevel.enable_ki_protection
        async def watch(trigger: Callable[[], Awaitable[Seed | None]]) -> None:
            if (seed := await trigger()) is not None:
                seeds.append(seed)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch, self._wait_restore)
            nursery.start_soon(watch, self._wait_recovery)
            await trio.sleep_forever()
        return seeds[0]

    # -- during bootstrap ----------------------------------------------------------------------------------------------

    async def _wait_restore(self) -> Seed | None:
        while self._backup is not None and (runtime := self._runtime()).driver.node.raft.log.last_index() == 0:
            bootstrap, pause_s = runtime.bootstrap, runtime.settings.heartbeat_interval_s / 4
            if (
                bootstrap
                and bootstrap.can_start
                and bootstrap.initiator == runtime.identity.node_id
                and self._is_new(runtime)
            ):
                origin = self._new_id()
                try:
                    if others := ", ".join(sorted(bootstrap.without_backup)):
                        raise StorageError(f"{others} must have the same backup location")
                    restored = await self._restored(self._backup, origin)
                except StorageError as exc:
                    bootstrap.restore_obstacle = _blocked(exc)
                    self._log.error("cannot restore the backup", reason=bootstrap.restore_obstacle)
                    pause_s = runtime.settings.election_timeout_s
                else:
                    bootstrap.restore_obstacle = ""
                    if restored is None:
                        runtime.driver.node.raft.awaits_log = False
                    elif runtime is self._runtime() and self._is_new(runtime):
                        return partial(self._bootstrap, runtime, restored, origin)
            await trio.sleep(pause_s)
        return None

    @staticmethod
    def _is_new(runtime: Runtime) -> bool:
        return runtime.running and runtime.unused and runtime.awaits_restore

    @staticmethod
    async def _restored(backup: ContinuousBackup, origin: str) -> RestoredBackup | None:
        """Return the newest backup, prepared as ``replikv restore`` would prepare it, or None if there is no backup."""
        if (restored := await backup.restore(origin)) is not None:
            restored.state.sessions.table.clear()
            await _skip(restored.state, restored.position - restored.state.position)
        return restored

    async def _bootstrap(self, runtime: Runtime, restored: RestoredBackup, origin: str) -> None:
        first, own, now = runtime.admission.membership, runtime.identity.node_id, time.time()
        age_s = max(0, int(now - restored.created.timestamp()))
        mark = RestoreMark(int(now), age_s, restored.is_final, restored.is_shared)
        granted = Description(origin=origin, restore=mark, restoring_voters=restoring_voters(first, runtime.settings))
        attributes = (runtime.admission.describe().recordable | granted).encode()
        record = dataclasses.replace(first.members[own], address=runtime.identity.address, attributes=attributes)
        await _write(runtime, restored.state, 1, 1, {own}, {**first.members, own: record})

    # -- after quorum loss ---------------------------------------------------------------------------------------------

    async def _wait_recovery(self) -> Seed | None:
        if self._recovery is None:
            return None
        while True:
            survivors = await self._recovery.wait()
            runtime = self._runtime()
            # Peers with different origins (unique cluster ids) refuse each other, and this peer may not have applied
            # the entry that records the origin yet.
            known = (survivor.description.origin or "" for survivor in survivors)
            origin = runtime.admission.origin or max(known) or self._new_id()
            if self._backup is None or survivors[0].last_index:
                return partial(self._recover, runtime, survivors, origin, None)
            try:  # no survivor has any data, so this is a bootstrap after all
                restored = await self._restored(self._backup, origin)
            except StorageError as exc:
                self._log.error("cannot restore the backup", reason=_blocked(exc))
                await trio.sleep(runtime.settings.election_timeout_s)
            else:
                return partial(self._recover, runtime, survivors, origin, restored.state if restored else None)

    async def _recover(
        self, runtime: Runtime, survivors: Sequence[StrandedMember], origin: str, state: Replica | None
    ) -> None:
        index = survivors[0].last_index + NUMBERS_LEFT_OUT
        before = membership_at(runtime, index)
        restoring = None if state is None else restoring_voters(before, runtime.settings)
        if state is None:
            state = await self._newest_state(runtime)
            await _revoke_leases(state)
            await _skip(state, NUMBERS_LEFT_OUT)
        # Workers remain members so that they keep running. Workers in lost pods are later removed as unreachable.
        records = {
            name: record for name, record in before.members.items() if Description.of(record).is_permanent_learner
        }
        voters: list[str] = []
        for survivor in survivors:
            hello, is_own = survivor.hello, survivor is survivors[0]
            record = before.members.get(hello.node_id, MemberRecord(""))
            if is_own or (record.incarnation == hello.incarnation and not survivor.rejoins):
                mark = RecoveryMark(index, int(time.time()))
                granted = Description(origin=origin, recovery=mark, restoring_voters=restoring if is_own else None)
                attributes = (survivor.description.recordable | granted).encode()
                records[hello.node_id] = dataclasses.replace(record, address=hello.address, attributes=attributes)
                if is_own or (survivor.last_index and survivor.description.may_vote):
                    voters.append(hello.node_id)
        self._log.warning(
            "recovering the quorum",
            node=runtime.identity.node_id,
            lost=sorted((before.voters | before.outgoing) - {survivor.node_id for survivor in survivors}),
            survivors=[survivor.node_id for survivor in survivors],
        )
        term = max(survivor.term for survivor in survivors) + 1
        await _write(runtime, state, index, term, set(voters[: runtime.settings.voters_max]), records)

    async def _newest_state(self, runtime: Runtime) -> Replica:
        """Return the state that results from applying this peer's entire log.

        If the backup has writes that the log lacks, return the backup's state instead.

        Entries that are not known to be committed are applied too, because they may have been acknowledged. However, a
        later leader may have replaced them, so even a log that is longer than the backup may lack some of its writes.
        """
        replica = runtime.replica
        await _apply_committed(runtime)
        commands, backup = await _uncommitted_commands(runtime), await self._newer_backup(runtime.settings)
        if backup is not None and (behind := backup.position - replica.position) <= len(commands):
            await _apply(runtime, commands[:behind])
            if await _digest(replica) == await _digest(backup):
                commands, backup = commands[behind:], None
        if backup is None:
            await _apply(runtime, commands)
        for listener in runtime.driver.listeners:
            listener()
        return backup or await _copy(replica)

    async def _newer_backup(self, settings: Settings) -> Replica | None:
        """Return the backup's state if it is newer. Lost voters may have backed up writes that no survivor received.

        Errors are retried, but not forever, because an unusable location must not keep the cluster down.
        """
        deadline = trio.current_time() + dns_staleness_max_s(settings)
        while self._backup is not None:
            try:
                return await self._backup.newer_state()
            except StorageError as exc:
                gives_up = isinstance(exc, CorruptionError) or trio.current_time() >= deadline
                action = "recovering from this replica alone" if gives_up else "trying again"
                self._log.error("cannot restore the backup", reason=f"{exc}; {action}")
                if gives_up:
                    break
            await trio.sleep(settings.election_timeout_s)
        return None


def _blocked(error: StorageError) -> str:
    advice = (
        "; to use an earlier backup, run 'replikv restore --location'" if isinstance(error, CorruptionError) else ""
    )
    return f"to avoid starting empty, the cluster does not start until its backup location works: {error}{advice}"


async def _apply_committed(runtime: Runtime) -> None:
    applier = runtime.driver.applier
    while applier.behind:
        applier.apply(trio.current_time() + runtime.settings.apply_slice_s, trio.current_time)
        await trio.lowlevel.checkpoint()


async def _uncommitted_commands(runtime: Runtime) -> list[bytes]:
    log, commands = runtime.driver.node.raft.log, list[bytes]()
    for entry in log.slice(runtime.driver.applier.index + 1, log.last_index() + 1):
        if entry.kind != EntryKind.MEMBERSHIP and entry.data:
            commands += unpack_commands(entry.data)
            await trio.lowlevel.checkpoint()
    return commands


async def _apply(runtime: Runtime, commands: Sequence[bytes]) -> None:
    done = 0
    while done < len(commands):
        done += len(runtime.replica.apply_some(commands[done : done + runtime.driver.applier.commands_per_clock_check]))
        await trio.lowlevel.checkpoint()


async def _digest(replica: Replica) -> bytes:
    """Hash the state that a continuous backup contains, yielding to the event loop between chunks."""
    digest = hashlib.sha256()
    for chunk in replica.snapshot(empty_chunks=True, history=False):
        digest.update(chunk)
        await trio.lowlevel.checkpoint()
    return digest.digest()


async def _copy(replica: Replica) -> Replica:
    """Return a private copy of the replica, which can safely be modified outside the log."""
    state = Replica(OpaqueMachine())
    restorer = state.restorer()
    for chunk in replica.snapshot(empty_chunks=True):
        if chunk:
            restorer.feed(chunk)
        await trio.lowlevel.checkpoint()
    restorer.finish()
    return state


async def _revoke_leases(state: Replica) -> None:
    """Delete all leases and their keys, except for keys with a TTL, which have no holder and expire as planned.

    This is safe because holders have stopped relying on their leases by now (see ``LeaseHolders.reliance_max_s``).
    """
    leases, keyspace = state.map.leases, state.keyspace
    for lease in [each for each in leases.table if each not in leases.key_leases]:
        leases.end(lease)
        while keys := keyspace.attachments.keys(lease, CHANGES_PER_STEP):
            keyspace.commit([(key, None, lease) for key in keys])
            await trio.lowlevel.checkpoint()


async def _skip(state: Replica, numbers: int) -> None:
    """Do the same as :meth:`Replica.advance`, but yield to the event loop periodically."""
    state.keyspace.compact(state.keyspace.revision)
    while state.keyspace.trim(CHANGES_PER_STEP):
        await trio.lowlevel.checkpoint()
    state.advance(numbers)


async def _write(
    runtime: Runtime, state: Replica, index: int, term: int, voters: set[str], records: Mapping[str, MemberRecord]
) -> None:
    """Replace the log in the runtime's storage with a snapshot of ``state``. May raise StorageError.

    The storage may hold the only copy of the data, so nothing is deleted until the snapshot is durable. A peer whose
    disk was rolled back therefore keeps its incarnation. It may vote again once the old log is gone, and no sooner:
    whatever it has forgotten concerns that log, whose voters are either lost or in a term below ``term``.
    """
    storage, identity = runtime.storage, runtime.identity
    if storage.identity is None:  # after an interrupted rejoin
        identity = dataclasses.replace(identity, incarnation=await call_storage(storage, storage.draw_incarnation))
    own = records[identity.node_id]
    if own.incarnation != identity.incarnation or storage.outdated:  # outranks any incarnation that it rejoined with
        own = dataclasses.replace(own, incarnation=identity.incarnation, bound_index=index)
    membership = Membership(voters=frozenset(voters), learners=frozenset(records.keys() - voters))
    metadata = SnapshotMetadata(index, term, membership.with_records({**records, identity.node_id: own}))
    await _write_snapshot(storage, metadata, state)
    runtime.replica.discard(state.keyspace)
    if storage.identity is None:
        await call_storage(storage, storage.initialize, identity, metadata)
        return
    write = Write(hard_state=HardState(term, NO_NODE, index), snapshot=metadata)
    await call_storage(storage, storage.write, [write])
    await call_storage(storage, storage.reinstate)
    await call_storage(storage, storage.release, index)
    # Update the image last, because the stopped runtime keeps reading it until a new runtime takes over.
    storage.image.apply(write)


async def _write_snapshot(storage: Storage, metadata: SnapshotMetadata, state: Replica) -> None:
    writer, chunks = await call_storage(storage, storage.create_snapshot, metadata), state.snapshot(empty_chunks=True)
    try:
        while batch := await chunks_in_slices(chunks):
            await call_storage(storage, write_all, writer, batch)
        await call_storage(storage, writer.commit)
    finally:
        writer.abort()
