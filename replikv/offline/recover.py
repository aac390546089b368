"""Quorum recovery: create a new cluster from one survivor's data after a majority of the old one is permanently lost.

Consensus cannot do this, because without a majority there is no way to tell which entries were committed. Recovery is
therefore the operator's decision, and it follows these rules:

1.  The new cluster has all of the survivor's data. The last entries in its log may not be known to be committed, but
    they are applied anyway, because they may have been acknowledged. If they were not, their callers received
    OutcomeUnknownError, so either outcome is valid.
2.  Entries that the survivor does not have are lost, even if they were acknowledged.
3.  The new cluster cannot be mistaken for the old one. It has a different id, so it rejects the old cluster's peers.
    The surviving node has a new incarnation, and a term higher than any it has seen. Revisions and positions jump far
    enough ahead that none is reused, including those known only to the lost majority.
4.  The surviving node is the only voter, since no other data remains. The other members start as empty learners.
5.  The old directory is renamed, but is otherwise modified no more than by a normal startup.

The new state is stored in a snapshot at the index after the last entry, so that no other log has a matching entry. At
the last entry's own index, another log could have the same index and term but a different state.

All functions are blocking and need no event loop, since the cluster is down.

The new data directory replaces the old one, which is kept under a different name. The process can safely be interrupted
at any point. For a directory D and an attempt with timestamp T, the possible states are:

===========================  ===========================================================================================
D                            not started yet; or finished, and the operator has removed D.before-T
D, D.recovering-T            the new directory is incomplete, and can be deleted
D.recovering-T, D.before-T   between the two renames; the new directory is complete, but success was never reported
D, D.before-T                finished: D is the new directory, and D.before-T is the old one
all three                    between the two renames, and another process has since created a new D
===========================  ===========================================================================================

(``before`` is short for ``before-recover``.) In the third state, :func:`settle` renames the old directory back to D,
and the recovery starts over. In the fifth, the operator has to decide. A rename cannot overwrite a non-empty directory,
so another process's data is never lost.
"""

import contextlib
import dataclasses
import os
import shutil
import uuid
from collections.abc import Mapping
from datetime import UTC
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from replikv.errors import ConfigurationError, DataDirInUseError, InternalError, ReplikvError, StorageError
from replikv.introspection.dates import datetime
from replikv.machine.base import StateMachine
from replikv.machine.custom import raising_original
from replikv.machine.envelope import unpack_commands
from replikv.machine.opaque import OpaqueMachine
from replikv.machine.replica import Replica
from replikv.offline.revisions import revisions_to_skip
from replikv.raft.changer import apply_change
from replikv.raft.entries import Entry, EntryKind, SnapshotMetadata
from replikv.raft.errors import InvalidChangeError
from replikv.raft.membership import MemberRecord, Membership, MembershipChange
from replikv.settings import Settings
from replikv.storage.base import Identity, Storage
from replikv.storage.disk import DiskStorage
from replikv.storage.exclusion import try_exclusive_lock
from replikv.storage.filesystem import FileSystem, OsFileSystem
from replikv.storage.meta import META_NAME
from replikv.storage.system_calls import user_id

__all__ = [
    "OpaqueMachine",
    "Recovered",
    "Recovery",
    "Replacement",
    "Survivor",
    "check_replaceable",
    "discard_leftovers",
    "recover",
    "replay",
    "settle",
]


@dataclasses.dataclass(frozen=True, slots=True)
class Survivor:
    """A summary of the surviving peer's data before the recovery."""

    directory: Path
    node_id: str
    cluster_id: str
    members: Membership
    """The configuration as of the last entry."""
    last_index: int
    """The index of the last log entry. Anything that the cluster acknowledged after this entry is lost."""
    last_term: int
    """The last entry's term. If several peers survived, the one with the highest (last_term, last_index) has lost the
    least data."""
    commit_index: int
    """The highest index that the survivor knows to be committed. Later entries may also have been committed."""
    revision: int
    keys: int

    @property
    def uncertain(self) -> int:
        """The number of entries that are kept even though they may not have been committed."""
        return self.last_index - self.commit_index


@dataclasses.dataclass(frozen=True, slots=True)
class Recovered:
    """A description of the cluster created by a recovery."""

    survivor: Survivor
    kept: Path
    """The path that the old data directory was moved to."""
    cluster_id: str
    members: Membership
    address: str
    listen: str
    index: int
    """The index of the new cluster's initial snapshot."""
    term: int
    revision: int
    """The current revision, which is also the oldest one that can be read or watched from."""


def recover(
    directory: str | os.PathLike[str],
    members: Mapping[str, str | None],
    *,
    machine: StateMachine | None = None,
    settings: Settings | None = None,
) -> Recovered:
    """Create a new cluster from the data in ``directory``, with that directory's peer as the only voter.

    Use this only if a majority of the old cluster is permanently lost and all of its processes are stopped. Writes that
    the lost peers acknowledged but this peer never received are lost. The old directory is kept under a different name.

    Every entry in the survivor's log is kept, even if it is not known to be committed. Sessions are kept too, so those
    commands are never applied twice. The map's history is dropped and revisions skip far ahead, so reading or
    watching from an old revision raises CompactedError. Keys keep their ``mod_revision``, so a conditional ``replace``
    still works. The new cluster has a new id, and cannot write to a backup location that holds the old one's files.

    Afterwards, start this peer with ``Cluster(data_dir=directory)``, and the others with an empty directory and
    ``join=``. It is safe to call this function again after a crash or an error, because no step is left half done.
    The disk needs free space for one snapshot and one log segment.

    Args:
        directory: the ``data_dir`` of the survivor whose log ends at the highest term. Break ties by the highest
            index. A higher index at a lower term is not better, because those entries may have been replaced.
        members: maps the node id of each member of the new cluster, including this peer, to its address. Use None to
            keep the address from the old cluster. The other members are learners until they have joined.
        machine: a new instance of the StateMachine that is passed to ``Cluster``, if there is one.
        settings: the cluster's settings. Only ``wal_segment_bytes`` is used.

    Raises:
        ConfigurationError: there is nothing to recover, ``members`` is invalid, or ``machine`` is required but missing.
        DataDirInUseError: the peer is running.
        CorruptionError: the directory is corrupt.
        StorageError: the disk failed or is full.
    """
    with Recovery(directory, members, machine=machine, settings=settings) as recovery:
        return recovery.carry_out()


class Recovery:
    """A two-step :func:`recover` that lets the operator inspect the data first. The directory stays locked throughout.

    The arguments and exceptions are the same as for :func:`recover`. Nothing changes until :meth:`carry_out` is called.
    Unlike ``replikv recover``, this works for a cluster with a custom state machine::

        members = {"a": None, "b": None, "c": "10.0.0.9:7100"}  # None keeps the old address
        with Recovery("/var/lib/shop", members, machine=YourMachine()) as recovery:
            print(recovery.survivor.last_term, recovery.survivor.last_index)
            if input("Recover from this directory? ") == "yes":
                recovery.carry_out()
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        members: Mapping[str, str | None],
        *,
        machine: StateMachine | None = None,
        settings: Settings | None = None,
        filesystem: FileSystem | None = None,
    ) -> None:
        self._settings = settings if settings is not None else Settings()
        self._filesystem = filesystem if filesystem is not None else OsFileSystem()
        self._directory = Path(directory).resolve()
        self._check_directory()
        self._storage = DiskStorage(
            self._directory,
            filesystem=self._filesystem,
            prepare_ahead=False,
            control_socket=self._settings.control_socket,
        )
        try:
            self._old_identity = self._identity()
            self._replica = Replica(machine or OpaqueMachine())
            self.survivor = self._replay()
            if machine is None and self._replica.has_custom_state:
                raise _machine_missing(self._directory)
            self._new_identity, self._snapshot = self._plan(members)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    @property
    def members(self) -> Membership:
        """The new cluster's initial membership."""
        return self._snapshot.membership

    def close(self) -> None:
        """Unlock the directory. This method is idempotent."""
        self._storage.close()

    def carry_out(self) -> Recovered:
        """Run the recovery. Call this at most once.

        If it fails, the old data directory is either still in place or at the path given in the error message.
        """
        discard_leftovers(self._filesystem, self._directory)
        stamp = datetime.now(UTC).strftime("%Y%m%dT%H%M%S.%fZ")
        replacement = Replacement(self._filesystem, self._directory, stamp)
        self._replica.advance(revisions_to_skip(self._replica.keyspace.revision))
        try:
            self._write(replacement.new)
        except ReplikvError:
            with contextlib.suppress(ReplikvError):
                replacement.discard()
            raise
        if self._filesystem.open_files_are_pinned:
            self._storage.close()  # this operating system cannot rename a directory with open files
        replacement.swap()
        return Recovered(
            survivor=self.survivor,
            kept=replacement.kept,
            cluster_id=self._new_identity.cluster_id,
            members=self.members,
            address=self._new_identity.address,
            listen=self._new_identity.listen,
            index=self._snapshot.index,
            term=self._snapshot.term,
            revision=self._replica.keyspace.revision,
        )

    # -- reading the old directory -------------------------------------------------------------------------------------

    def _check_directory(self) -> None:
        directory = self._directory
        check_replaceable(directory)
        if directory.parent.is_dir():
            settle(self._filesystem, directory)
        if not (directory / "wal").is_dir():
            raise ConfigurationError(
                f"{directory} is not the data directory of a peer, so there is nothing to recover: check the path"
            )
        meta = directory / META_NAME
        owned = meta if meta.exists() else directory / "wal"
        user = user_id()
        if user is not None and (owner := owned.stat().st_uid) != user:
            raise ConfigurationError(
                f"{directory} is owned by uid {owner}, but this process runs as uid {user}; run it"
                " as the owner, so that the peer can open the new files"
            )

    def _identity(self) -> Identity:
        identity = self._storage.identity
        if identity is None or self._storage.image.last_index() == 0:
            raise ConfigurationError(f"{self._directory} is empty, so there is nothing to recover: check the path")
        return identity

    def _replay(self) -> Survivor:
        """Apply all log entries, whether or not they are committed."""
        image, replica = self._storage.image, self._replica
        membership = replay(self._storage, replica)
        return Survivor(
            directory=self._directory,
            node_id=self._old_identity.node_id,
            cluster_id=self._old_identity.cluster_id,
            members=membership,
            last_index=image.last_index(),
            last_term=image.term(image.last_index()),
            commit_index=image.hard_state.commit,
            revision=replica.keyspace.revision,
            keys=len(replica.keyspace),
        )

    # -- planning the new cluster --------------------------------------------------------------------------------------

    def _plan(self, members: Mapping[str, str | None]) -> tuple[Identity, SnapshotMetadata]:
        node_id, survivor = self._old_identity.node_id, self.survivor
        index = survivor.last_index + 1
        # The last entry's term is not enough, because this node may have voted in a later term.
        term = max(self._storage.image.hard_state.term, survivor.last_term) + 1
        if node_id not in members:
            raise ConfigurationError(
                f"{self._directory} is the directory of {node_id!r}, which is not among the members"
                f" {sorted(members)}: add it, or check whether this is the right directory"
            )
        records = {name: self._record(name, address, len(members)) for name, address in sorted(members.items())}
        taken: dict[str, str] = {}
        for name, record in records.items():
            if (other := taken.setdefault(record.address, name)) != name:
                raise ConfigurationError(f"{other!r} and {name!r} have the same address: {record.address}")
        address = records[node_id].address
        # The peer listens on its new address, unless it previously had a separate listen address.
        listen = address if self._old_identity.listen == self._old_identity.address else self._old_identity.listen
        identity = Identity(uuid.uuid4().hex, node_id, uuid.uuid4().hex, address, listen)
        records[node_id] = dataclasses.replace(records[node_id], incarnation=identity.incarnation, bound_index=index)
        voters = frozenset({node_id})
        membership = Membership(voters=voters, learners=frozenset(records) - voters, members=records)
        return identity, SnapshotMetadata(index, term, membership)

    def _record(self, node_id: str, address: str | None, count: int) -> MemberRecord:
        known = self.survivor.members.members.get(node_id, MemberRecord(""))
        own = node_id == self._old_identity.node_id
        address = address or known.address or (self._old_identity.address if own else "")
        if not node_id:
            raise ConfigurationError("a member has no node id; put it before the address, as in b=10.0.0.2:7001")
        if not address and not (own and count == 1):
            raise ConfigurationError(
                f"the old cluster has no address for {node_id!r}; add one, as in {node_id}=10.0.0.2:7001"
            )
        # Drop the old attributes, such as ``learner``. The member sends its attributes again when it joins.
        return MemberRecord(address)

    # -- writing the new directory -------------------------------------------------------------------------------------

    def _write(self, directory: Path) -> None:
        storage = DiskStorage(
            directory,
            segment_bytes=self._settings.wal_segment_bytes,
            filesystem=self._filesystem,
            prepare_ahead=False,
        )
        with contextlib.closing(storage), raising_original():
            writer = storage.create_snapshot(self._snapshot)
            try:
                for chunk in self._replica.snapshot():
                    writer.write(chunk)
                writer.commit()
            finally:
                writer.abort()
            storage.initialize(self._new_identity, self._snapshot)


def replay(storage: Storage, replica: Replica) -> Membership:
    """Apply the snapshot and all log entries, committed or not, to a new replica. Return the final membership.

    Raises UpgradeRequiredError if the log contains commands that the replica does not support.
    """
    image = storage.image
    snapshot = image.snapshot()
    if snapshot.index > 0:
        with storage.open_snapshot(snapshot.index) as (_, chunks):
            replica.restore(chunks)
    membership = snapshot.membership
    for entry in image.entries(image.first_index(), image.last_index() + 1):
        if entry.kind == EntryKind.MEMBERSHIP:
            membership = _apply_membership_entry(membership, entry)
        else:
            replica.apply_many(unpack_commands(entry.data))
    return membership


def _machine_missing(directory: Path) -> ConfigurationError:
    return ConfigurationError(
        f"{directory} contains state from the application's own StateMachine, which only the application's code can"
        " read; recover it from Python with replikv.offline.recover.recover(directory, members, machine=...), where"
        " machine is a new instance of the StateMachine that you pass to Cluster"
    )


def _apply_membership_entry(membership: Membership, entry: Entry) -> Membership:
    try:
        return apply_change(membership, MembershipChange.decode(entry.data), entry.index)
    except InvalidChangeError as exc:
        raise InternalError(f"entry {entry.index} is in the log, but cannot be applied: {exc}") from exc


_NEW_INFIX: Final = ".recovering-"
_KEPT_INFIX: Final = ".before-recover-"


class Replacement:
    """One attempt to replace ``directory``, which must be an absolute path. The caller must hold its lock."""

    def __init__(self, filesystem: FileSystem, directory: Path, stamp: str) -> None:
        self._filesystem = filesystem
        self._directory = directory
        self.new = directory.with_name(f"{directory.name}{_NEW_INFIX}{stamp}")
        """The path at which the new directory is written. Its files must be closed before :meth:`swap`."""
        self.kept = directory.with_name(f"{directory.name}{_KEPT_INFIX}{stamp}")
        """The path that the old directory is moved to."""

    def swap(self) -> None:
        """Durably move the old directory aside, and move the new one into its place.

        Raises StorageError on failure. The message says whether the old directory is at its original path or at
        ``kept``. It is then safe to start over with :func:`settle`.
        """
        if self.kept.exists():
            raise StorageError(f"{self.kept} already exists; try again")
        parent = self._directory.parent
        self._filesystem.rename(self._directory, self.kept)
        try:
            self._filesystem.sync_directory(parent)
            self._filesystem.rename(self.new, self._directory)
            self._filesystem.sync_directory(parent)
        except StorageError as exc:
            raise StorageError(
                f"{exc}; the recovery of {self._directory} was interrupted, and its data is in {self.kept}, unchanged:"
                " run the recovery again"
            ) from exc

    def discard(self) -> None:
        """Remove the new directory."""
        _remove(self.new)


def settle(filesystem: FileSystem, directory: Path) -> None:
    """Roll back a replacement of ``directory`` (an absolute path) that was interrupted between its two renames.

    Raises DataDirInUseError if the replacement is still in progress, and StorageError if the operator must intervene.
    """
    for stamp in _stamps(filesystem, directory):
        interrupted = Replacement(filesystem, directory, stamp)
        if not interrupted.kept.exists():
            continue
        if directory.exists():
            raise StorageError(
                f"a recovery of {directory} was interrupted, and another process has since created a new {directory};"
                f" the data is in {interrupted.kept}; stop the process that uses {directory}, move that directory away,"
                f" rename {interrupted.kept} to {directory}, and run the recovery again"
            )
        lock = filesystem.open(interrupted.kept / "lock", create=True)
        try:
            if not try_exclusive_lock(lock):
                raise DataDirInUseError(
                    f"another process is recovering {directory}, or is using {interrupted.kept}; wait for it to exit,"
                    " or stop it"
                )
            if filesystem.open_files_are_pinned:
                lock.close()  # this operating system cannot rename a directory with open files
            filesystem.rename(interrupted.kept, directory)
            filesystem.sync_directory(directory.parent)
        finally:
            lock.close()


def discard_leftovers(filesystem: FileSystem, directory: Path) -> None:
    """Remove incomplete directories left by interrupted attempts. The caller must hold the directory's lock."""
    for stamp in _stamps(filesystem, directory):
        Replacement(filesystem, directory, stamp).discard()


def check_replaceable(directory: Path) -> None:
    """Raise ConfigurationError if the directory cannot be renamed."""
    if directory.is_mount():
        raise ConfigurationError(
            f"{directory} is a mount point, which cannot be renamed: copy its contents to another directory, recover"
            " that directory, and copy the result back"
        )


def _stamps(filesystem: FileSystem, directory: Path) -> list[str]:
    start = f"{directory.name}{_NEW_INFIX}"
    return [name.removeprefix(start) for name in filesystem.list_directory(directory.parent) if name.startswith(start)]


def _remove(directory: Path) -> None:
    try:
        shutil.rmtree(directory)
    except FileNotFoundError:
        return
    except OSError as exc:
        raise StorageError(f"cannot remove {directory}: {exc.strerror or exc}; remove it by hand") from exc
