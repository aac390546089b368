"""Continuous backup: keeps a backup location up to date with the replica, and restores new clusters from it.

There is no designated writer. After a change, each peer waits, lists the location, and writes a backup if the newest
backup does not include that change. The leader has the shortest delay, so it is normally the only writer, but another
voter steps in if the leader fails to write. A replica contains only committed state, so any peer's backup is valid.

A cluster writes only to a location that it owns (see ``storage/generations.py``) or that contains no backups. If a
second cluster is restored from the location while the first is still running, the first cluster reclaims the location,
and the second reports that its backups are failing.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import uuid
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import ClassVar, Final, TypeVar

import trio

from replikv.errors import InternalError, StorageError
from replikv.machine.opaque import OpaqueMachine
from replikv.machine.replica import NUMBERS_LEFT_OUT, Replica
from replikv.peer.membership.announcements import BACKUP_FAILED, Announcements
from replikv.peer.runtime import Runtime
from replikv.peer.snapshots.backup import back_up
from replikv.peer.snapshots.slices import SLICE_S, Slices
from replikv.process.logs import get_logger
from replikv.process.threads import run_in_thread
from replikv.raft.entries import NO_NODE
from replikv.raft.roles import Role
from replikv.settings import Settings
from replikv.storage.generations import Generation, first_epoch, generations_in, newest_backup, obsolete
from replikv.storage.locations import BackupLocation

__all__ = ["ContinuousBackup"]

T = TypeVar("T")

CHECK_S: Final = 60.0
"""How often an idle leader checks that its backup still exists. This is also the extra delay before a learner writes a
backup itself."""

RESTORE_GAP: Final = 10 * NUMBERS_LEFT_OUT
"""The amount added to revisions and positions when a backup is restored. This skips any numbers that the old cluster
may have used in quorum recoveries after its last backup."""

REASON_CHARACTERS_MAX: Final = 300
"""The maximum length of an error message shared with other members. It is sent in hellos, which must stay small."""

CHUNKS_PER_READ: Final = 64


class ContinuousBackup:
    """The continuous backup task for a single run of one peer."""

    finishing: ClassVar[set[ContinuousBackup]] = set()
    """The instances that are writing their final backup. Process exit waits for them."""

    def __init__(self, location: BackupLocation, settings: Settings, runtime: Callable[[], Runtime]) -> None:
        self.location = location
        self._settings = settings
        self._runtime = runtime
        # The position of this cluster's newest backup as of the last listing, and its creation time on trio's clock.
        self._saved = 0
        self._saved_at = -math.inf
        # The first epoch in which this cluster owned the backup location. It is None until this process has seen that
        # the cluster is the owner.
        self._owned_since: int | None = None
        # Allow one call at a time, so that threads do not pile up behind a call that hangs.
        self._limiter = trio.CapacityLimiter(1)
        self._log = get_logger("backup", location=location.name)

    # -- writing -------------------------------------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def run(self, announcements: Announcements) -> None:
        """Keep the location up to date until cancelled. While backups fail, announce the error to all members."""
        wanted, failing = 0, False
        with contextlib.ExitStack() as announced:
            while True:
                try:
                    await self._save(wanted, is_leader=self._runtime().driver.node.raft.role is Role.LEADER)
                except StorageError as exc:
                    self._log.error("backup failed", reason=str(exc))
                    if not failing:
                        announced.enter_context(announcements.announcing(BACKUP_FAILED + _shortened(str(exc))))
                    failing = True
                    await trio.sleep(self._interval_s())
                    wanted = self._position()
                    continue
                if failing:
                    self._log.warning("backup works again")
                    announced.close()
                failing = False
                wanted = await self._wait_due()

    async def finish(self, *, cluster_continues: bool, had_leader: bool) -> bool:
        """Write a final backup after the peer has stopped, and return whether this replica's state is backed up.

        If the map is large and the cluster keeps running, the backup is left to the other members.
        """
        if cluster_continues and self._interval_s() > self._settings.backup_interval_s:
            return False
        self.finishing.add(self)
        try:
            await self._save(self._position(), is_leader=had_leader)
        except StorageError as exc:
            self._log.error("backup failed", reason=str(exc), at="shutdown")
            return False
        finally:
            self.finishing.discard(self)
        return self._saved >= self._position()

    def _position(self) -> int:
        """Return the replica's current position, which is the position that a new backup would have.

        Return 0 if nothing was ever written, which prevents an empty cluster from being backed up.
        """
        replica = self._runtime().replica
        return replica.position if replica.keyspace.revision or replica.has_custom_state else 0

    def _interval_s(self) -> float:
        runtime = self._runtime()
        keyspace = runtime.replica.keyspace
        size = max(keyspace.state_bytes + keyspace.history_bytes, runtime.storage.snapshot_bytes)
        return max(self._settings.backup_interval_s, size / self._settings.backup_bytes_per_s)

    async def _wait_due(self) -> int:
        """Wait until it is time to check whether a new backup is needed.

        Returns the replica position that the newest backup should have reached.
        """
        listed_at, least_s = trio.current_time(), self._settings.backup_interval_s
        wanted, changed_at = self._saved, math.inf
        while True:
            await trio.sleep(least_s / 6)
            now, raft = trio.current_time(), self._runtime().driver.node.raft
            if wanted <= self._saved < self._position():
                wanted, changed_at = self._position(), now
            due_at = max(changed_at + least_s, self._saved_at + self._interval_s())
            if raft.role is Role.LEADER:
                due_at = due_at if wanted > self._saved else listed_at + CHECK_S
            elif raft.membership.is_voter(raft.id) or raft.leader == NO_NODE:
                due_at += self._interval_s()
            else:
                due_at += self._interval_s() + CHECK_S
            if now >= due_at:
                return wanted

    async def _save(self, wanted: int, *, is_leader: bool) -> None:
        """Write a backup, unless an existing backup of this cluster already covers the replica position ``wanted``.

        Raises StorageError on failure.
        """
        names = await self._call(self.location.names)
        runtime, generations = self._runtime(), generations_in(names)
        if not (origin := runtime.admission.origin):
            if wanted:
                raise StorageError("the cluster has no origin yet: upgrade all voters to this version of replikv")
            return
        epoch = self._epoch(generations, origin, is_leader=is_leader)
        newest = newest_backup(each for each in generations if each[:2] == (epoch, origin))
        if newest is not None and newest.position != self._saved:
            self._saved_at = trio.current_time() - max(0.0, (datetime.now(UTC) - newest.created).total_seconds())
        self._saved = 0 if newest is None else newest.position
        if self._saved >= min(wanted, self._position()):
            return
        written = Generation.now(epoch, origin, self._position())
        path = self.location.path / written.name
        await back_up(runtime.replica, runtime.identity, path, filesystem=self.location.files, run=self._call)
        self._saved, self._saved_at = written.position, trio.current_time()
        self._owned_since = self._owned_since or epoch
        self._log.debug("backup written", name=written.name)
        for name in obsolete(names, written, self._settings.backups_kept):
            await self._call(self.location.remove, name)

    def _epoch(self, generations: list[Generation], origin: str, *, is_leader: bool) -> int:
        """Return the epoch (the numbered period of ownership of the backup location) under which to write backups.

        Raises StorageError if another cluster owns the location.
        """
        if not generations:
            return 1
        owner = generations[-1]
        if owner.origin == origin:
            self._owned_since = self._owned_since or first_epoch(generations, origin)
            return owner.epoch
        if newest_backup(generations) is None:
            return owner.epoch + 1
        if is_leader and self._owned_since is not None and self._owned_since < first_epoch(generations, owner.origin):
            reason = (
                f"cluster {owner.origin} was restored from this location while this cluster was running: give each"
                " cluster its own location"
            )
            self._log.warning("another cluster uses the backup location", reason=reason)
            return owner.epoch + 1
        raise StorageError(
            f"{self.location.name} belongs to another cluster (origin {owner.origin[:8]}), so this cluster will not"
            " write to it: give each cluster its own location, or move the other cluster's files away"
        )

    # -- reading -------------------------------------------------------------------------------------------------------

    async def restore(self, origin: str) -> tuple[Replica, int] | None:
        """Read the newest backup, and claim the backup location for the new cluster whose id is ``origin``.

        Returns the restored state and the amount to add to its revision and position. Returns None if the location is
        usable but contains no backup.

        Raises StorageError on failure, or UpgradeRequiredError if this program cannot use the state.
        """
        generations = generations_in(await self._call(self.location.names))
        if (newest := newest_backup(generations)) is None:
            # Only a write can distinguish an empty location from a missing or read-only one.
            probe = f"probe-{uuid.uuid4().hex}"
            await self._call(self.location.touch, probe)
            await self._call(self.location.remove, probe)
            return None
        state = await self._read(newest)
        claim = Generation.now(generations[-1].epoch + 1, origin)
        await self._call(self.location.touch, claim.name)
        self._log.info("restoring backup", name=newest.name, keys=len(state.keyspace))
        # Each change of owner since that backup starts a new epoch. Skip a range of revisions for every such epoch,
        # even if no backup was written during it.
        return state, (claim.epoch - newest.epoch) * RESTORE_GAP

    async def newer_state(self) -> Replica | None:
        """Return the state from this cluster's newest backup, or None unless that backup is ahead of the replica.

        Raises StorageError on failure.
        """
        runtime = self._runtime()
        generations = generations_in(await self._call(self.location.names))
        newest = newest_backup(each for each in generations if each.origin == runtime.admission.origin)
        return await self._read(newest) if newest and newest.position > runtime.replica.position else None

    async def _read(self, generation: Generation) -> Replica:
        state = Replica(OpaqueMachine())
        restorer = state.restorer()
        reader = await self._call(self.location.read, generation.name)
        try:
            chunks = reader.chunks()
            while batch := await self._call(_next_batch, chunks):
                slices = Slices(SLICE_S)
                for chunk in batch:
                    restorer.feed(chunk)
                    await slices.pause_if_due()
            restorer.finish()
        except InternalError as exc:
            raise StorageError(f"cannot read the backup {reader.path}: {exc}") from exc
        finally:
            with contextlib.suppress(StorageError):
                reader.close()
        own = self._runtime().replica
        if not own.supported_versions.covers(state.cluster_settings.versions):
            raise own.upgrade_required(
                f"the backup {reader.path} is from a cluster that uses", state.cluster_settings.versions
            )
        return state

    async def _call(self, call: Callable[..., T], *args: object) -> T:
        """Run a blocking call on the location in a thread. If it hangs, raise StorageError without delaying others."""
        limit_s = self._settings.request_timeout_s + self._interval_s() - self._settings.backup_interval_s
        with trio.move_on_after(limit_s):
            return await run_in_thread(call, *args, limiter=self._limiter, abandon_on_cancel=True)
        raise StorageError(f"{self.location.name} did not answer within {limit_s:.0f} s")


def _next_batch(chunks: Iterator[bytes]) -> list[bytes]:
    return list(itertools.islice(chunks, CHUNKS_PER_READ))


def _shortened(reason: str) -> str:
    return reason.encode(errors="replace")[:REASON_CHARACTERS_MAX].decode(errors="ignore")
