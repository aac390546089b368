"""Continuous backup: keeps a backup location up to date with the replica, and restores new clusters from it.

There is no designated writer. After a change, each peer waits, lists the location, and writes a backup if the newest
backup does not include that change. The leader has the shortest delay, so it is normally the only writer, but another
voter steps in if the leader fails to write. A replica contains only committed state, so any peer's backup is valid.

The backups omit the history, so each one is about as large as the live map. ``storage/generations.py`` decides which
cluster may write to a location, and which files are kept. ``machine/urgency.py`` decides which changes can wait.
"""

import contextlib
import itertools
import math
import uuid
from collections.abc import Awaitable, Callable, Iterator
from datetime import UTC, datetime
from typing import ClassVar, Final, NamedTuple

import trio

from replikv.errors import ClusterClosedError, InternalError, StorageError, UnavailableError
from replikv.machine.custom import MachineSnapshotError
from replikv.machine.keyspace import Keyspace
from replikv.machine.opaque import OpaqueMachine
from replikv.machine.ranges import KeyRange
from replikv.machine.record import unpack_record
from replikv.machine.replica import Replica
from replikv.machine.reserved_keys import DECLARATIONS_PREFIX
from replikv.peer.membership.announcements import BACKUP_FAILED, Announcements
from replikv.peer.runtime import Runtime
from replikv.peer.snapshots.backup import back_up
from replikv.peer.snapshots.slices import SLICE_S, Slices
from replikv.process.logs import get_logger
from replikv.process.threads import run_in_thread
from replikv.raft.entries import NO_NODE
from replikv.raft.roles import Role
from replikv.settings import Settings
from replikv.storage.generations import Generation, Listing, generations_in, hash_name, newest_backup
from replikv.storage.locations import BackupLocation

__all__ = ["ContinuousBackup", "RestoredBackup"]


CHECK_S: Final = 60.0
"""How often an idle leader checks that its backup still exists. This is also the extra delay before a learner writes a
backup itself."""

DEFERRAL_S: Final = 600.0
"""How long rate limit counts wait for a backup. They change with every request, and losing them costs little, whereas
frequent backups would push out the one from before a mistake."""

REASON_CHARACTERS_MAX: Final = 300
"""The maximum length of an error message shared with other members. It is sent in hellos, which must stay small."""

CHUNKS_PER_READ: Final = 64


class RestoredBackup(NamedTuple):
    """The state that a new cluster starts from."""

    state: Replica
    position: int
    """The position that the state must skip to."""
    created: datetime
    is_final: bool
    """Whether the backup is known to contain every write of the previous cluster."""
    is_shared: bool
    """Whether the location's latest backup is from a cluster with a different name."""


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
        # A position that only deferrable commands separate from that backup, and when the replica had reached it.
        self._deferred = 0
        self._deferred_at = math.inf
        self.last_created: datetime | None = None
        """When this cluster's newest backup was written, as of the last listing."""
        self._has_listed = self._has_warned = False
        # The position of the backup that was marked as final until this peer removed the mark, if any.
        self._withdrawn: int | None = None
        # Allow one call at a time, so that threads do not pile up behind a call that hangs.
        self._limiter = trio.CapacityLimiter(1)
        self._log = get_logger("backup", location=location.name)

    # -- writing -------------------------------------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def run(self, announcements: Announcements, barrier: Callable[[], Awaitable[None]]) -> None:
        """Keep the location up to date until cancelled. While backups fail, announce the error to all members."""
        wanted, failing = 0, False
        with contextlib.ExitStack() as announced:
            while True:
                try:
                    await self._save(wanted)
                    await self._check_not_ahead(barrier)
                except StorageError as exc:
                    self._log.error("backup failed", reason=str(exc))
                    if isinstance(exc, MachineSnapshotError):
                        self._runtime().driver.snapshots.check_may_continue(exc)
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

    @property
    def is_large(self) -> bool:
        """Whether the state is so large that backups are throttled."""
        return self._interval_s() > self._settings.backup_interval_s

    async def finish(
        self, *, is_final: bool, keeps_mark: bool, has_resumed: Callable[[], Awaitable[bool]] | None
    ) -> bool:
        """Write a last backup after the peer has stopped, and return whether this replica's state is backed up.

        ``is_final`` marks the backup as having every write. ``keeps_mark`` means that the cluster has not resumed since
        this peer started, so a mark that was there at that time still holds. ``has_resumed`` can veto the mark. It is
        called after the upload, which may take long enough for another process to resume the cluster.
        """
        if keeps_mark:
            is_final, self._has_listed = is_final or self._withdrawn == self._position(), True
        try:
            mark = await self._save(self._position(), is_final=is_final)
            if mark and not (has_resumed and await has_resumed()):
                await self._call(self.location.touch, mark)
        except StorageError as exc:
            self._log.error("backup failed", reason=str(exc), at="shutdown")
            return False
        return self._saved >= self._position()

    def _position(self) -> int:
        """Return the replica's current position, which is the position that a new backup would have.

        Return 0 if nobody has written anything, which prevents an empty cluster from being backed up.
        """
        replica = self._runtime().replica
        return replica.position if replica.has_custom_state or _has_had_data(replica.keyspace) else 0

    def _interval_s(self) -> float:
        runtime = self._runtime()
        size = runtime.replica.keyspace.state_bytes
        if runtime.replica.has_custom_state:  # only the last snapshot tells how large a StateMachine's state is
            size = max(size, runtime.storage.snapshot_bytes)
        return max(self._settings.backup_interval_s, size / self._settings.backup_bytes_per_s)

    async def _wait_due(self) -> int:
        """Wait until it is time to check whether a new backup is needed.

        Returns the replica position that the newest backup should have reached.
        """
        listed_at, least_s = trio.current_time(), self._settings.backup_interval_s
        wanted, changed_at = self._saved, math.inf
        while True:
            await trio.sleep(least_s / 6)
            now, position, urgency = trio.current_time(), self._position(), self._runtime().replica.urgency
            if wanted <= self._saved < (urgent := urgency.last_urgent_change(position)):
                wanted, changed_at = urgent, now
            if self._deferred <= self._saved < (changed := urgency.last_change(position)):
                self._deferred, self._deferred_at = changed, now
            interval_s, standby_s = self._interval_s(), self._standby_s()
            if wanted > self._saved:
                if now >= max(changed_at + least_s, self._saved_at + interval_s) + standby_s:
                    return wanted
                continue
            # Any backup that a peer begins during the deferral covers this position, so no clocks are compared. The
            # other peers' deferrals are not in step with the leader's, and have to outlast its uploads as well.
            deferral_s = max(DEFERRAL_S, interval_s) + (standby_s + CHECK_S if standby_s else 0.0)
            if self._deferred > self._saved and now >= self._deferred_at + deferral_s:
                self._deferred_at = now
                return self._deferred
            if not standby_s and now >= listed_at + CHECK_S:
                return wanted

    def _standby_s(self) -> float:
        """Return how long this peer leaves a backup to the others once it is due, which is 0 only on the leader."""
        raft = self._runtime().driver.node.raft
        if raft.role is Role.LEADER:
            return 0.0
        return self._interval_s() + (0.0 if raft.membership.is_voter(raft.id) or raft.leader == NO_NODE else CHECK_S)

    async def _list(self, origin: str) -> Listing:
        names = await self._call(self.location.names)
        cluster_name = self._settings.cluster_name or max(self._runtime().admission.names(), default="")
        return Listing(names, hash_name(cluster_name), origin)

    async def _save(self, wanted: int, *, is_final: bool = False) -> str:
        """Write a backup, unless an existing backup of this cluster already covers the replica position ``wanted``.

        With ``is_final``, return the name of the file that would mark the backup as final, if the location needs one.
        Otherwise, return an empty string. Raises StorageError on failure.
        """
        listing = await self._list(origin := self._runtime().admission.origin)
        if not origin:
            if wanted:
                raise StorageError("the cluster has no origin yet: upgrade all voters to this version of replikv")
            return ""
        if (epoch := listing.epoch_to_write()) is None:
            if listing.has_label:
                # This cluster was displaced, but has outlived its successor, whose final backup thus misses writes.
                await self._remove(listing.stopped)
            if listing.is_paused:
                raise StorageError(
                    "a restore is pending: to finish it, stop all peers, move their data directories aside and start"
                    f" them; to keep the current data, run 'replikv restore --cancel --location {self.location.name}'"
                )
            raise StorageError(
                f"{self.location.name} belongs to another cluster (origin {listing.own[-1].origin[:8]}): if that"
                " cluster replaces this one, stop this one; otherwise, give each its own location, or move the other"
                " cluster's files away"
            )
        newest = newest_backup(each for each in listing.own if each[:2] == (epoch, origin))
        if newest is not None and newest.position != self._saved:
            self._saved_at = trio.current_time() - max(0.0, (datetime.now(UTC) - newest.created).total_seconds())
        self._saved, self.last_created = (0, None) if newest is None else (newest.position, newest.created)
        is_due = self._saved < min(wanted, self._position())
        if is_due or self._saved:
            await self._update_labels(listing, epoch, is_final=is_final)
        if is_due:
            await self._write(listing, epoch, origin)
        stopped = listing.label(epoch, self._saved, "stopped").name
        return stopped if is_final and self._saved == self._position() > 0 and stopped not in listing.stopped else ""

    async def _update_labels(self, listing: Listing, epoch: int, *, is_final: bool) -> None:
        """Record this cluster's name, and that the cluster is running again if it had shut down."""
        if not listing.has_label:
            await self._call(self.location.touch, listing.label(epoch, self._position()).name)
        # A follower may merely be slow to stop, unless it has only just started.
        if not is_final and (not self._has_listed or self._runtime().driver.node.raft.role is Role.LEADER):
            if listing.label(epoch, self._saved, "stopped").name in listing.stopped:
                self._withdrawn = self._saved
            await self._remove(listing.stopped)
        self._has_listed = True
        if listing.is_shared and not self._has_warned:
            self._has_warned = True
            reason = (
                "it has a different cluster_name, so its backups are kept apart; give each cluster its own location"
            )
            self._log.warning("another cluster uses the backup location", reason=reason)

    async def _write(self, listing: Listing, epoch: int, origin: str) -> None:
        runtime, written = self._runtime(), Generation.now(epoch, origin, self._position())
        path, files = self.location.path / written.name, self.location.files
        await back_up(runtime.replica, runtime.identity, path, history=False, filesystem=files, run=self._call)
        self._saved, self._saved_at, self.last_created = written.position, trio.current_time(), written.created
        self._log.debug("backup written", name=written.name)
        await self._remove(listing.obsolete(written, self._settings.backups_kept))

    async def _remove(self, names: list[str]) -> None:
        for name in names:
            await self._call(self.location.remove, name)

    async def _check_not_ahead(self, barrier: Callable[[], Awaitable[None]]) -> None:
        """Raise StorageError if the newest backup has writes that the cluster has lost.

        A backup contains only committed state, so a replica that is merely lagging reaches it after a read barrier.
        """
        if self._saved > self._position():
            with contextlib.suppress(UnavailableError, ClusterClosedError):
                await barrier()
                if self._saved > self._position():
                    raise StorageError(
                        f"{self.location.name} has newer data than this cluster, whose disks went back in time: to"
                        " restore that data, stop all peers, move their data directories aside and start them; to keep"
                        " the current data, use a new location"
                    )

    # -- reading -------------------------------------------------------------------------------------------------------

    async def restore(self, origin: str) -> RestoredBackup | None:
        """Read the newest backup, and claim the backup location for the new cluster whose id is ``origin``.

        Returns None if the location is usable but contains no backup. Raises StorageError on failure, or
        UpgradeRequiredError if this program cannot use the state.
        """
        listing = await self._list(origin)
        if (newest := listing.to_restore()) is None:
            # Only a write can distinguish an empty location from a missing or read-only one.
            probe = f"probe-{uuid.uuid4().hex}"
            await self._call(self.location.touch, probe)
            await self._call(self.location.remove, probe)
            return None
        created, state = await self._read(newest)
        epoch, position = listing.next_epoch, listing.next_position(state.position)
        # The label comes first, because a claim without one would apply to clusters of every name.
        await self._call(self.location.touch, listing.label(epoch, position).name)
        await self._call(self.location.touch, Generation.now(epoch, origin).name)
        self._log.info("restoring backup", name=newest.name, keys=len(state.keyspace))
        return RestoredBackup(state, position, created, listing.is_final(newest), listing.is_shared)

    async def newer_state(self) -> Replica | None:
        """Return the state from this cluster's newest backup, or None unless that backup is ahead of the replica.

        Raises StorageError on failure.
        """
        runtime = self._runtime()
        generations = generations_in(await self._call(self.location.names))
        newest = newest_backup(each for each in generations if each.origin == runtime.admission.origin)
        return (await self._read(newest))[1] if newest and newest.position > runtime.replica.position else None

    async def _read(self, generation: Generation) -> tuple[datetime, Replica]:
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
        return reader.backup.created, state

    async def _call[T](self, call: Callable[..., T], *args: object) -> T:
        """Run a blocking call on the location in a thread. If it hangs, raise StorageError without delaying others."""
        limit_s = self._settings.request_timeout_s + self._interval_s() - self._settings.backup_interval_s
        with trio.move_on_after(limit_s):
            return await run_in_thread(call, *args, limiter=self._limiter, abandon_on_cancel=True)
        raise StorageError(f"{self.location.name} did not answer within {limit_s:.0f} s")


def _next_batch(chunks: Iterator[bytes]) -> list[bytes]:
    return list(itertools.islice(chunks, CHUNKS_PER_READ))


def _shortened(reason: str) -> str:
    return reason.encode(errors="replace")[:REASON_CHARACTERS_MAX].decode(errors="ignore")


def _has_had_data(keyspace: Keyspace) -> bool:
    """Return False only if every revision so far has declared settings, which processes do as soon as they start."""
    declarations = KeyRange(prefix=DECLARATIONS_PREFIX)
    if keyspace.count(declarations) < keyspace.count(KeyRange()):
        return True
    records = filter(None, map(keyspace.get, keyspace.iterate_keys(declarations)))
    return len({revision for record in records for revision in unpack_record(record)[1:3]}) < keyspace.revision
