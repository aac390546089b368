"""Quorum recovery: the data of one survivor becomes a new cluster, when a majority of the old one is lost for good.

Consensus cannot do this: without a majority, it is not known which entries were committed. So the operator decides, and
the rules are:

1.  The new cluster has all data of the survivor. The last entries of its log may not be known to be committed. They are
    applied, because they may have been acknowledged. If they were not, their callers got OutcomeUnknownError, so either
    outcome is right.
2.  Entries that the survivor does not have are lost, also acknowledged ones.
3.  The new cluster cannot be mistaken for the old one. It has another id, so that it rejects peers of the old cluster.
    This node has another incarnation, and the term is above all terms that this node has seen. Revisions and positions
    continue so far ahead that none is used twice, also none that only the lost majority knew.
4.  This node is the only voter, since no other data is left. The other members begin as learners without data.
5.  The old directory is renamed, and otherwise left as any start leaves it.

The new state is in a snapshot at the index after the last entry, so that no other log has an entry there. At the index
of the last entry, another log could have the same index and term, and a different state.

All functions block, and need no event loop: the cluster is down.

The new data directory replaces the old one, which is kept under another name. This is safe to interrupt at any point.
For a directory D and the stamp T of one attempt, these names exist:

===========================  ===========================================================================================
D                            nothing was done yet; or all is done, and the operator has removed D.before-T
D, D.recovering-T            the new directory is incomplete, and can be deleted
D.recovering-T, D.before-T   between the two renames; the new directory is complete, but was never reported
D, D.before-T                done: D is new, and D.before-T is the old directory
all three                    between the two renames, and another process has made a new D since
===========================  ===========================================================================================

(``before`` is short for ``before-recover``.) In the third state, :func:`settle` renames the old directory back to D,
and the recovery begins again. In the fifth, the operator has to decide. A directory cannot be renamed to the name of
one that is not empty, so the data of another process is never lost.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import shutil
import uuid
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from replikv.errors import ConfigurationError, DataDirInUseError, InternalError, ReplikvError, StorageError
from replikv.machine.base import StateMachine
from replikv.machine.envelope import unpack_commands
from replikv.machine.opaque import OpaqueMachine
from replikv.machine.replica import NUMBERS_LEFT_OUT, Replica
from replikv.raft.changer import apply_change
from replikv.raft.entries import Entry, EntryKind, SnapshotMetadata
from replikv.raft.errors import InvalidChangeError
from replikv.raft.membership import MemberRecord, Membership, MembershipChange
from replikv.settings import Settings
from replikv.storage.base import Identity, Storage
from replikv.storage.disk import DiskStorage
from replikv.storage.filesystem import FileSystem, OsFileSystem
from replikv.storage.meta import META_NAME
from replikv.storage.system_calls import user_id

__all__ = [
    "NUMBERS_LEFT_OUT",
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
    """The data in the directory, before the recovery."""

    directory: Path
    node_id: str
    cluster_id: str
    members: Membership
    """The configuration as of the last entry."""
    last_index: int
    """The last entry of the log. Everything that the cluster acknowledged after it is lost."""
    last_term: int
    """Of several survivors, the one with the highest (last_term, last_index) has lost least."""
    commit_index: int
    """The survivor knows that entries up to here are committed. Later ones may be, too."""
    revision: int
    keys: int

    @property
    def uncertain(self) -> int:
        """The number of entries that are kept, although it is not known whether they were committed."""
        return self.last_index - self.commit_index


@dataclasses.dataclass(frozen=True, slots=True)
class Recovered:
    """The new cluster."""

    survivor: Survivor
    kept: Path
    """The old directory, under its new name."""
    cluster_id: str
    members: Membership
    address: str
    listen: str
    index: int
    """The index of the snapshot with which the new cluster begins."""
    term: int
    revision: int
    """The newest revision, and the oldest one that can be read or watched from."""


def recover(
    directory: str | os.PathLike[str],
    members: Mapping[str, str | None],
    *,
    machine: StateMachine | None = None,
    settings: Settings | None = None,
) -> Recovered:
    """Make the data in ``directory`` a new cluster, in which the peer of this directory is the only voter.

    Use this only when a majority of the old cluster is lost for good, and all of its processes are stopped. Writes that
    the lost peers acknowledged and this peer had not received are lost. The old directory is kept under another name.

    Afterwards, start this peer with ``Cluster(data_dir=directory)``, and the others with an empty directory and
    ``join=``. After a crash or an error, call this function again: no step is left half done.

    Args:
        directory: the ``data_dir`` of the survivor with the longest log.
        members: node id -> address of all members of the new cluster, this peer included. None stands for the address
            that the old cluster knew. The others are learners until they have joined.
        machine: a new instance of the StateMachine that ``Cluster`` gets, if it gets one.
        settings: the settings of the cluster; only ``wal_segment_bytes`` matters here.

    Raises:
        ConfigurationError: there is nothing to recover, ``members`` is invalid, or ``machine`` is needed.
        DataDirInUseError: the peer is running.
        CorruptionError: the directory is damaged.
        StorageError: the disk has failed or is full.
    """
    with Recovery(directory, members, machine=machine, settings=settings) as recovery:
        return recovery.carry_out()


class Recovery:
    """:func:`recover` in two steps, so that the operator can check the data in between. The directory stays locked.

    Arguments and errors are those of :func:`recover`; nothing is changed before :meth:`carry_out`.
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
        self._storage = DiskStorage(self._directory, filesystem=self._filesystem, prepare_ahead=False)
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
        """The membership with which the new cluster will begin."""
        return self._snapshot.membership

    def close(self) -> None:
        """Unlock the directory. May be called twice."""
        self._storage.close()

    def carry_out(self) -> Recovered:
        """Recover. Call it once. If it raises, the old directory has its old name, or the one in the message."""
        discard_leftovers(self._filesystem, self._directory)
        stamp = datetime.now(UTC).strftime("%Y%m%dT%H%M%S.%fZ")
        replacement = Replacement(self._filesystem, self._directory, stamp)
        self._replica.advance(NUMBERS_LEFT_OUT)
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
                f"{directory} belongs to the user with the id {owner}, and this process runs as {user}: run it"
                " as that user, so that the peer can open the new files"
            )

    def _identity(self) -> Identity:
        identity = self._storage.identity
        if identity is None or self._storage.image.last_index() == 0:
            raise ConfigurationError(f"{self._directory} is empty, so there is nothing to recover: check the path")
        return identity

    def _replay(self) -> Survivor:
        """Apply all entries of the log, committed or not."""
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
        # Not the last entry's term: this node may have voted in a later one.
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
        # The peer binds its new address, unless the old one had a separate listen address.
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
            raise ConfigurationError("a member has no node id: write it before the address, as in b=10.0.0.2:7001")
        if not address and not (own and count == 1):
            raise ConfigurationError(
                f"the old cluster does not know the address of {node_id!r}: add it, as in {node_id}=10.0.0.2:7001"
            )
        # The member sends its attributes again when it joins. Old ones, such as ``learner``, do not count any more.
        return MemberRecord(address)

    # -- writing the new directory -------------------------------------------------------------------------------------

    def _write(self, directory: Path) -> None:
        storage = DiskStorage(
            directory,
            segment_bytes=self._settings.wal_segment_bytes,
            filesystem=self._filesystem,
            prepare_ahead=False,
        )
        with contextlib.closing(storage):
            writer = storage.create_snapshot(self._snapshot)
            try:
                for chunk in self._replica.snapshot():
                    writer.write(chunk)
                writer.commit()
            finally:
                writer.abort()
            storage.initialize(self._new_identity, self._snapshot)


def replay(storage: Storage, replica: Replica) -> Membership:
    """Apply the snapshot and all entries of the log, committed or not, to a new replica. Returns the last membership.

    Raises UpgradeRequiredError if the log has commands that the replica does not know.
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
        f"{directory} has state of the application's own StateMachine, which only the application's code can"
        " read: recover it from Python, with replikv.offline.recover.recover(directory, members, machine=...), where"
        " machine is a new instance of the StateMachine that Cluster gets"
    )


def _apply_membership_entry(membership: Membership, entry: Entry) -> Membership:
    try:
        return apply_change(membership, MembershipChange.decode(entry.data), entry.index)
    except InvalidChangeError as exc:
        raise InternalError(f"entry {entry.index} is in the log, but cannot be applied: {exc}") from exc


_NEW_INFIX: Final = ".recovering-"
_KEPT_INFIX: Final = ".before-recover-"


class Replacement:
    """One attempt to replace ``directory``, an absolute path. The caller holds the directory's lock."""

    def __init__(self, filesystem: FileSystem, directory: Path, stamp: str) -> None:
        self._filesystem = filesystem
        self._directory = directory
        self.new = directory.with_name(f"{directory.name}{_NEW_INFIX}{stamp}")
        """The path at which the new directory is written. Its files must be closed before :meth:`swap`."""
        self.kept = directory.with_name(f"{directory.name}{_KEPT_INFIX}{stamp}")
        """The path of the old directory afterwards."""

    def swap(self) -> None:
        """Rename both directories, durably.

        Raises StorageError. The old directory then has its old path, or ``kept``, as the message says. It is safe to
        begin again with :func:`settle`.
        """
        if self.kept.exists():
            raise StorageError(f"{self.kept} exists already: try again")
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
    """Rename the old directory back to ``directory``, an absolute path, if a replacement was interrupted in between.

    Raises DataDirInUseError while the replacement is under way, and StorageError if the operator has to decide.
    """
    for stamp in _stamps(filesystem, directory):
        interrupted = Replacement(filesystem, directory, stamp)
        if not interrupted.kept.exists():
            continue
        if directory.exists():
            raise StorageError(
                f"a recovery of {directory} was interrupted, and another process has created a new {directory} since:"
                f" the data is in {interrupted.kept}; stop the process that uses {directory}, move that directory away,"
                f" rename {interrupted.kept} to {directory}, and run the recovery again"
            )
        lock = filesystem.open(interrupted.kept / "lock", create=True)
        try:
            if not lock.try_lock():
                raise DataDirInUseError(
                    f"another process is recovering {directory}, or uses {interrupted.kept}: wait until it ends, or"
                    " stop it"
                )
            if filesystem.open_files_are_pinned:
                lock.close()  # this operating system cannot rename a directory with open files
            filesystem.rename(interrupted.kept, directory)
            filesystem.sync_directory(directory.parent)
        finally:
            lock.close()


def discard_leftovers(filesystem: FileSystem, directory: Path) -> None:
    """Remove the incomplete directories of interrupted attempts. The caller holds the directory's lock."""
    for stamp in _stamps(filesystem, directory):
        Replacement(filesystem, directory, stamp).discard()


def check_replaceable(directory: Path) -> None:
    """Raise ConfigurationError for a directory that cannot be renamed."""
    if os.path.ismount(directory):  # Path.is_mount fails on Windows before Python 3.12
        raise ConfigurationError(
            f"{directory} is a mount point, which cannot be renamed: copy its content to another directory, recover"
            " that, and copy the result back"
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
