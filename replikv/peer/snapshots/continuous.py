"""Continuous backup: keeps a backup location up to date with the replica, and restores new clusters from it.

There is no designated writer. After a change, each peer waits, lists the location, and writes a backup if the newest
backup does not include that change. The leader has the shortest delay, so it is normally the only writer, but another
voter steps in if the leader fails to write. A replica contains only committed state, so any peer's backup is valid.

The backups omit the history, so each one is about as large as the live map. ``storage/generations.py`` decides which
cluster may write to a location, and which files are kept. ``machine/urgency.py`` decides which changes can wait.

Each backup has the fingerprints of its writer's secrets in its header. The record of the owner's secrets thus changes
atomically with the newest backup, and lapses when a release that does not maintain it writes one.
"""

import contextlib
import itertools
import math
import uuid
from collections.abc import Awaitable, Callable, Iterator
from datetime import UTC, timedelta
from typing import ClassVar, Final, NamedTuple

import trio

from replikv.errors import ClusterClosedError, CorruptionError, InternalError, StorageError, UnavailableError
from replikv.introspection.dates import datetime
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
from replikv.storage.fingerprints import ClusterSecrets, Fingerprints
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

DELETIONS_AT_SHUTDOWN_MAX: Final = 8
"""After an idle hour, the whole recent history is obsolete, and deleting it file by file would delay a shutdown."""


class _DisplacedError(StorageError):
    """The replica is backed up, but not as the location's owner, so no new cluster would restore that backup."""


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

    def __init__(
        self, location: BackupLocation, settings: Settings, runtime: Callable[[], Runtime], secrets: ClusterSecrets
    ) -> None:
        self.location = location
        self._secrets = secrets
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
        self._has_listed = self._has_warned = self._is_finishing = False
        # Whether this peer has compared its secrets with those in the newest backup since it became the leader.
        self._has_compared = False
        # The last fingerprints that were computed, and the name and fingerprints of the last backup that was seen.
        self._computed: Fingerprints | None = None
        self._seen: tuple[str, Fingerprints | None] = "", None
        # The position of the backup that was marked as final until this peer removed the mark, if any.
        self._withdrawn: int | None = None
        self._hurry = trio.Event()
        # Allow one call at a time, so that threads do not pile up behind a call that hangs.
        self._limiter = trio.CapacityLimiter(1)
        self._log = get_logger("backup", location=location.name)

    # -- writing -------------------------------------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def run(self, announcements: Announcements, barrier: Callable[[], Awaitable[None]]) -> None:
        """Keep the location up to date until cancelled. While backups fail, announce the error to all members."""
        wanted, failure = 0, ""
        with contextlib.ExitStack() as announced:
            while True:
                try:
                    await self._save(wanted)
                    await self._check_not_ahead(barrier)
                except StorageError as exc:
                    self._log.error("backup failed", reason=str(exc))
                    if isinstance(exc, MachineSnapshotError):
                        self._runtime().driver.snapshots.check_may_continue(exc)
                    is_displaced = isinstance(exc, _DisplacedError)
                    # The text of an I/O error may change with every attempt, and is announced only once.
                    previous, failure = failure, str(exc) if is_displaced else "error"
                    if failure != previous:
                        announced.close()
                        announced.enter_context(announcements.announcing(BACKUP_FAILED + _shortened(str(exc))))
                    if is_displaced:
                        wanted = await self._wait_due(is_displaced=True)
                    else:
                        await trio.sleep(self._interval_s())
                        wanted = self._position()
                    continue
                if failure:
                    self._log.warning("backup works again")
                    announced.close()
                failure = ""
                wanted = await self._wait_due()

    @property
    def is_large(self) -> bool:
        """Whether the state is so large that backups are throttled."""
        return self._interval_s() > self._settings.backup_interval_s

    def hurry(self) -> None:
        """Have :meth:`run` back up the current state without its usual delay. A large state is left to the leader."""
        if not (self.is_large and self._standby_s()):
            self._hurry.set()

    async def finish(
        self, *, is_final: bool, keeps_mark: bool, has_resumed: Callable[[], Awaitable[bool]] | None
    ) -> bool:
        """Write a last backup after the peer has stopped, and return whether this replica's state is backed up.

        ``is_final`` marks the backup as having every write. ``keeps_mark`` means that the cluster has not resumed since
        this peer started, so a mark that was there at that time still holds. ``has_resumed`` can veto the mark. It is
        called after the upload, which may take long enough for another process to resume the cluster.
        """
        self._is_finishing = True
        if keeps_mark:
            is_final, self._has_listed = is_final or self._withdrawn == self._position(), True
        try:
            mark = await self._save(self._position(), is_final=is_final)
            if mark and not (has_resumed and await has_resumed()):
                await self._call(self.location.touch, mark)
        except StorageError as exc:
            self._log.error("backup failed", reason=str(exc), at="shutdown")
            if not isinstance(exc, _DisplacedError):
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

    async def _wait_due(self, *, is_displaced: bool = False) -> int:
        """Wait until it is time to check whether a new backup is needed.

        Returns the replica position that the newest backup should have reached.
        """
        listed_at, least_s = trio.current_time(), self._settings.backup_interval_s
        wanted, changed_at = self._saved, math.inf
        while True:
            with trio.move_on_after(least_s / 6):
                await self._hurry.wait()
                self._hurry = trio.Event()
                return self._position()
            now, position, urgency = trio.current_time(), self._position(), self._runtime().replica.urgency
            if wanted <= self._saved < (urgent := urgency.last_urgent_change(position)):
                wanted, changed_at = urgent, now
            if self._deferred <= self._saved < (changed := urgency.last_change(position)):
                self._deferred, self._deferred_at = changed, now
            interval_s, standby_s = self._interval_s(), self._standby_s()
            if standby_s:
                self._has_compared = False
            elif self._secrets.known and not self._has_compared and position >= self._saved:
                return wanted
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
            if is_displaced and now >= listed_at + interval_s:  # a pending restore may have been cancelled
                return wanted

    def _standby_s(self) -> float:
        """Return how long this peer leaves a backup to the others once it is due, which is 0 only on the leader."""
        raft = self._runtime().driver.node.raft
        if raft.role is Role.LEADER:
            return 0.0
        return self._interval_s() + (0.0 if raft.membership.is_voter(raft.id) or raft.leader == NO_NODE else CHECK_S)

    async def _list(self, origin: str) -> Listing:
        sizes = await self._call(self.location.sizes)
        cluster_name = self._settings.cluster_name or max(self._runtime().admission.names(), default="")
        return Listing(sizes, hash_name(cluster_name), origin)

    async def _save(self, wanted: int, *, is_final: bool = False) -> str:
        """Write a backup, unless an existing backup of this cluster already covers the replica position ``wanted``.

        With ``is_final``, return the name of the file that would mark the backup as final, if the location needs one.
        Otherwise, return an empty string. Raises StorageError on failure.
        """
        listing = await self._list(origin := self._runtime().admission.origin)
        is_leader = self._has_compared = self._runtime().driver.node.raft.role is Role.LEADER
        if not origin:
            if wanted:
                raise StorageError("the cluster has no origin yet: upgrade all voters to this version of replikv")
            return ""
        if (epoch := listing.epoch_to_write()) is None:
            raise await self._save_displaced(listing, origin, wanted)
        if not listing.has_label and (theirs := newest_backup(each for each in listing.own if each.origin != origin)):
            await self._check_secret(listing, theirs)  # this cluster has been renamed, and would displace that one
        newest = newest_backup(each for each in listing.own if each[:2] == (epoch, origin))
        is_due = self._is_behind(newest, wanted)
        if not is_due and (is_leader or is_final) and self._secrets.known and self._position():
            self._has_compared = self._position() >= self._saved
            is_due = self._has_compared and await self._has_other_secrets(newest, origin)
        if is_due or self._saved:
            await self._update_labels(listing, epoch, is_final=is_final)
        if is_due:
            await self._write(listing, epoch, origin, newest)
        stopped = listing.label(epoch, self._saved, "stopped").name
        return stopped if is_final and self._saved == self._position() > 0 and stopped not in listing.stopped else ""

    async def _save_displaced(self, listing: Listing, origin: str, wanted: int) -> StorageError:
        """Back up a cluster that has lost the location, or descends from its owner, and return the error to report."""
        name, epoch = self.location.name, listing.former_epoch()
        if epoch is None and self._position() >= listing.next_position(0) and (theirs := listing.to_restore()):
            # This cluster was restored from a file or recovered. The next one from the location must start above it.
            with contextlib.suppress(StorageError):
                await self._check_secret(listing, theirs)
                epoch = theirs.epoch
        owned = f"{name} belongs to another cluster (origin {listing.own[-1].origin[:8]})"
        if listing.is_paused:
            reason = (
                "a restore is pending: to finish it, stop all peers, move their data directories aside and start them;"
                f" to keep the current data, run 'replikv restore --cancel --location {name}'"
            )
        elif epoch is None:
            reason = (
                f"{owned}: if that cluster replaces this one, stop this one; otherwise, give each its own location, or"
                " move the other cluster's files away"
            )
        else:
            reason = (
                f"{owned}, so this one writes *.displaced.backup files, which are not restored automatically: stop this"
                " cluster if the other one replaces it; otherwise, give each its own location"
            )
        if epoch is None:
            return StorageError(reason)
        # This cluster has outlived its successor, whose final backup thus misses writes.
        await self._remove(listing.stopped)
        newest = newest_backup(each for each in listing.own + listing.displaced if each.origin == origin)
        if self._is_behind(newest, wanted):
            await self._write(listing, epoch, origin, newest, is_displaced=True)
        return _DisplacedError(reason)

    def _is_behind(self, newest: Generation | None, wanted: int) -> bool:
        """Take note of this cluster's newest backup, and return whether it ends before the position ``wanted``."""
        if newest is not None and newest.position != self._saved:
            self._saved_at = trio.current_time() - max(0.0, (datetime.now(UTC) - newest.created).total_seconds())
        self._saved, self.last_created = (0, None) if newest is None else (newest.position, newest.created)
        return self._saved < min(wanted, self._position())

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

    async def _write(
        self, listing: Listing, epoch: int, origin: str, newest: Generation | None, *, is_displaced: bool = False
    ) -> None:
        fingerprints = await self._to_record(origin)
        runtime, written = self._runtime(), Generation.now(epoch, origin, self._position())
        written = written._replace(is_displaced=is_displaced)
        if newest is not None and newest.position == written.position:  # only the secrets differ
            written = written._replace(created=max(written.created, newest.created + timedelta(seconds=1)))
        await back_up(
            runtime.replica,
            runtime.identity,
            self.location.path / written.name,
            history=False,
            filesystem=self.location.files,
            fingerprints=fingerprints,
            run=self._call,
        )
        self._saved, self._saved_at, self.last_created = written.position, trio.current_time(), written.created
        self._seen = written.name, fingerprints
        self._log.debug("backup written", name=written.name)
        obsolete = listing.obsolete(written, self._settings.backups_kept, self._settings.backup_history_bytes_max)
        await self._remove(obsolete[:DELETIONS_AT_SHUTDOWN_MAX] if self._is_finishing else obsolete)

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

    # -- secrets -------------------------------------------------------------------------------------------------------

    async def _fingerprints(self, salt: str) -> Fingerprints:
        if self._computed is None or self._computed.salt != salt:
            self._computed = await run_in_thread(Fingerprints.compute, self._secrets.known, salt)
        return self._computed

    async def _to_record(self, origin: str) -> Fingerprints | None:
        """Return the fingerprints that this peer's backups have."""
        return await self._fingerprints(origin) if self._secrets.known and not self._secrets.are_optional else None

    async def _recorded_in(self, backup: Generation) -> Fingerprints | None:
        if self._seen[0] != backup.name:
            self._seen = backup.name, await self._call(self.location.fingerprints, backup.name)
        return self._seen[1]

    async def _has_other_secrets(self, newest: Generation | None, origin: str) -> bool:
        """Return whether the location needs a backup to record this peer's secrets, even if the data is unchanged."""
        try:
            return newest is None or await self._recorded_in(newest) != await self._to_record(origin)
        except CorruptionError:
            return True

    async def _check_secret(self, listing: Listing, backup: Generation) -> None:
        """Raise StorageError unless this peer may restore the backup, and succeed its cluster."""
        if listing.permits(backup) or (recorded := await self._recorded_in(backup)) is None:
            return
        if recorded.digests.isdisjoint((await self._fingerprints(recorded.salt)).digests):
            which = "a different secret" if self._secrets.known else "a secret, and this one has none"
            raise StorageError(
                f"{self.location.name} belongs to a cluster with {which}; if that is another environment, give this"
                " cluster a location of its own; if this cluster replaces that one, add its secret to REPLIKV_SECRET"
                f" (secret=), or run 'replikv restore --location {self.location.name} --allow-new-secret'"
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
        await self._check_secret(listing, newest)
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
        names = await self._call(self.location.names)
        generations = generations_in(names) + generations_in(names, displaced=True)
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
