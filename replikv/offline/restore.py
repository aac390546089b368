"""Makes a new cluster from a backup or from exported lines, and exports the map of a backup or a data directory.

The new cluster cannot be mistaken for the old one, which may still run:

1.  It has another id, so that it rejects peers of the old cluster. A cluster of one gets a random id. With several
    first members, each computes the id from the state and the members: so peers that were restored from different
    backups reject each other.
2.  Revisions and positions continue so far ahead that none is used twice (``NUMBERS_LEFT_OUT``). A watch since a
    revision of the old cluster gets CompactedError.
3.  Sessions are dropped. A token names a command of the old cluster. The new cluster could find out whether the command
    is in the backup, but not whether the old cluster has applied it. It answers that the session is not known, and
    never applies the command.

All first members begin with the same snapshot at the first index and in the first term, without a vote: as at any first
start, except for the state. All functions block, and need no event loop.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import uuid
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final, Protocol

from replikv.errors import ConfigurationError, EncodingError
from replikv.machine.jsonlines import ExportReader, count_leased, export_lines
from replikv.machine.keyspace import Keyspace
from replikv.machine.record import pack_record
from replikv.machine.replica import Replica
from replikv.offline.recover import NUMBERS_LEFT_OUT, OpaqueMachine, replay
from replikv.peer.membership.admission import cluster_id_of
from replikv.raft.entries import SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.settings import Settings
from replikv.storage.backups import Backup, BackupReader
from replikv.storage.base import Identity
from replikv.storage.disk import DiskStorage
from replikv.storage.filesystem import OsFileSystem
from replikv.storage.meta import read_meta
from replikv.storage.ownership import preserve_ownership

__all__ = [
    "ExportedLines",
    "MapItems",
    "OpaqueMachine",
    "Restored",
    "begin_cluster",
    "check_backup",
    "check_new",
    "export_map",
    "import_items",
    "import_map",
    "read_backup",
    "restore",
]

_FIRST_INDEX: Final = 1
_FIRST_TERM: Final = 1


@dataclasses.dataclass(frozen=True, slots=True)
class Restored:
    """The new peer and its cluster."""

    directory: Path
    cluster_id: str
    node_id: str
    address: str
    members: Membership
    revision: int
    """The newest revision, and the oldest one that can be read or watched from."""
    keys: int
    leased_keys_left_out: int = 0
    """After an import: keys with a lease, which only the processes of the old cluster kept alive."""


def restore(
    backup: str | os.PathLike[str],
    directory: str | os.PathLike[str],
    node_id: str,
    *,
    members: Mapping[str, str] | None = None,
    listen: str | None = None,
    cluster_name: str = "",
    settings: Settings | None = None,
) -> Restored:
    """Make a new cluster that begins with the state in the backup, and write the data of one of its peers.

    The whole backup is read and checked before anything is written. To begin with several voters, restore the same file
    on each machine, with the same ``members``. Then start each peer with ``Cluster(data_dir=directory)``; others join
    with an empty directory and ``join=``. If the call was interrupted, call it again: an incomplete directory counts as
    empty. If it runs as root, the files belong to the owner of the directory.

    Args:
        backup: the backup file.
        directory: the ``data_dir`` of the new peer: missing, or empty.
        node_id: the node id of that peer.
        members: node id -> address of the first voters. By default, this peer alone, without an address.
        listen: the address to bind; by default, this peer's address.
        cluster_name: use a new one each time that the same backup is restored with the same several members: else the
            peers of these clusters could connect to each other.
        settings: the settings of the cluster; only ``wal_segment_bytes`` matters here.

    Raises:
        CorruptionError: the backup is damaged. Nothing was written.
        ConfigurationError: ``members`` is invalid, or the directory is not empty.
        DataDirInUseError: a peer is running in the directory.
        StorageError: the disk has failed or is full.
    """
    _, replica = read_backup(backup)
    replica.sessions.table.clear()
    replica.advance(NUMBERS_LEFT_OUT)
    return begin_cluster(
        replica, directory, node_id, members=members, listen=listen, cluster_name=cluster_name, settings=settings
    )


def read_backup(path: str | os.PathLike[str]) -> tuple[Backup, Replica]:
    """The description in the backup's header, and the replica in it, with its sessions and positions.

    The whole file is checked. Raises CorruptionError, StorageError.
    """
    with BackupReader(path) as reader:
        replica = Replica(OpaqueMachine())
        restorer = replica.restorer()
        for chunk in reader.chunks():
            restorer.feed(chunk)
        restorer.finish()
    return reader.backup, replica


def check_backup(path: str | os.PathLike[str]) -> Backup:
    """Read and check the whole backup, as :func:`restore` does. Returns the description in its header."""
    return read_backup(path)[0]


def begin_cluster(
    replica: Replica,
    directory: str | os.PathLike[str],
    node_id: str,
    *,
    members: Mapping[str, str] | None = None,
    listen: str | None = None,
    cluster_name: str = "",
    settings: Settings | None = None,
) -> Restored:
    """Make a new cluster that begins with the state of the replica. As :func:`restore`."""
    path = Path(directory).absolute()
    members = {node_id: ""} if members is None else dict(members)
    _check_members(node_id, members)
    address = members[node_id]
    if len(members) == 1:
        cluster_id = uuid.uuid4().hex
    else:
        initial_members = [f"{name}={members[name]}" for name in sorted(members)]
        cluster_id = cluster_id_of(["restored", replica.digest().hex(), *initial_members], cluster_name)
    snapshot = SnapshotMetadata(_FIRST_INDEX, _FIRST_TERM, Membership.of_voters(members))
    settings = settings if settings is not None else Settings()
    _check_empty(path)
    with (
        preserve_ownership(path),
        contextlib.closing(DiskStorage(path, segment_bytes=settings.wal_segment_bytes, prepare_ahead=False)) as storage,
    ):
        if storage.identity is not None:
            raise _already_initialized(path, storage.identity)
        identity = Identity(cluster_id, node_id, storage.draw_incarnation(), address, listen or address)
        writer = storage.create_snapshot(snapshot)
        try:
            for chunk in replica.snapshot():
                writer.write(chunk)
            writer.commit()
        finally:
            writer.abort()
        storage.initialize(identity, snapshot)
    return Restored(
        directory=path,
        cluster_id=cluster_id,
        node_id=node_id,
        address=address,
        members=snapshot.membership,
        revision=replica.keyspace.revision,
        keys=len(replica.keyspace),
    )


def _check_members(node_id: str, members: Mapping[str, str]) -> None:
    if node_id not in members:
        raise ConfigurationError(f"{node_id!r} is not among the members {sorted(members)}: add it")
    for name, address in members.items():
        if not name:
            raise ConfigurationError("a member has no node id: write it before the address, as in b=10.0.0.2:7001")
        if not address and len(members) > 1:
            raise ConfigurationError(
                f"{name!r} has no address, and the other members have to dial it: add one, as in {name}=10.0.0.2:7001"
            )
    addresses = list(members.values())
    if len(set(addresses)) < len(addresses):
        raise ConfigurationError(f"two members have the same address: {dict(members)}; give each its own")


def check_new(directory: str | os.PathLike[str]) -> None:
    """Raise ConfigurationError if no new cluster can be made in the directory: it is missing or empty."""
    path = Path(directory).absolute()
    _check_empty(path)
    if path.is_dir() and (identity := read_meta(OsFileSystem(), path)) is not None:
        raise _already_initialized(path, identity)


def _already_initialized(directory: Path, identity: Identity) -> ConfigurationError:
    return ConfigurationError(
        f"{directory} belongs to {identity.node_id!r} of cluster {identity.cluster_id}: choose a directory that is"
        " empty or does not exist yet"
    )


def _check_empty(directory: Path) -> None:
    """Raise ConfigurationError for a directory with files of others. The storage checks the files of replikv."""
    if directory.exists() and not directory.is_dir():
        raise ConfigurationError(f"{directory} is not a directory: choose one that is empty or does not exist yet")
    unknown = {path.name for path in directory.iterdir()} - _KNOWN_FILES if directory.is_dir() else set()
    if unknown:
        raise ConfigurationError(
            f"{directory} is not empty, it has {min(unknown)!r} in it: choose a directory that is empty or does not"
            " exist yet"
        )


_KNOWN_FILES: Final = frozenset(
    {
        "lock",
        "meta",
        "incarnation",
        "outdated",
        "leaderless",
        "leases",
        "wal",
        "snapshots",
        "control.sock",
        "lost+found",
    }
)


class ExportedLines(Iterator[str]):
    """The lines of an export, and the number of their keys."""

    def __init__(self, keyspace: Keyspace, about: dict[str, str]) -> None:
        self._lines = export_lines(keyspace, about)
        self.leased_keys_left_out = count_leased(keyspace)
        """Keys with a lease: locks, leaderships, jobs that are being worked on, services."""
        self.keys = len(keyspace) - self.leased_keys_left_out
        """Keys that have a line."""

    def __next__(self) -> str:
        return next(self._lines)


def export_map(source: str | os.PathLike[str]) -> ExportedLines:
    """The lines of a backup, or of the ``data_dir`` of a peer that is not running (``docs/backup.md`` has their form).

    This call reads and checks the whole source. The state of a directory is that after the last entry of its log,
    committed or not: it has all acknowledged writes, and may have writes that were never acknowledged. Keys with a
    lease are left out, and the result counts them. So is the state of the application's own StateMachine.

    Raises CorruptionError, DataDirInUseError, StorageError, and ConfigurationError if the directory is not a peer's.
    """
    path = Path(source)
    if not path.is_dir():
        backup, replica = read_backup(path)
        about = {"cluster": backup.cluster_id, "node": backup.node_id, "created": backup.created.isoformat()}
        return ExportedLines(replica.keyspace, about)
    if not (path / "wal").is_dir():
        raise ConfigurationError(
            f"{path} is not the data directory of a peer, so there is nothing to export: check the path"
        )
    with preserve_ownership(path), contextlib.closing(DiskStorage(path, prepare_ahead=False)) as storage:
        identity = storage.identity
        if identity is None:
            raise ConfigurationError(f"{path} is empty, so there is nothing to export: check the path")
        replica = Replica(OpaqueMachine())
        replay(storage, replica)
    return ExportedLines(replica.keyspace, {"cluster": identity.cluster_id, "node": identity.node_id})


class MapItems(Protocol):
    """What a new cluster begins with."""

    @property
    def revision(self) -> int:
        """The newest revision that the keys had where they come from, or 0."""

    @property
    def leased(self) -> int:
        """Keys with a lease, which are not among the items. The number is complete after the last item."""

    def items(self) -> Iterator[tuple[str, bytes]]:
        """Each key once, and its encoded value. Raises EncodingError."""


def import_map(
    lines: Iterable[bytes],
    directory: str | os.PathLike[str],
    node_id: str,
    *,
    address: str = "",
    listen: str | None = None,
    settings: Settings | None = None,
) -> Restored:
    """Make a new cluster with the map in the lines, and write the data of its only voter to ``directory``.

    All lines are read and checked before anything is written. All keys get the same revision, far above the one in the
    header. Keys with a lease, which earlier versions of replikv have exported, are left out, and the result counts
    them. The cluster begins with one voter, and others join it. Two peers must not import the same lines: lines do not
    have the order of sets in memory, so the replicas would differ.

    Raises EncodingError with the number of the line, and the errors of :func:`replikv.offline.restore.restore`.
    """
    settings = settings if settings is not None else Settings()
    read = ExportReader(lines, key_bytes_max=settings.key_bytes_max, value_bytes_max=settings.value_bytes_max)
    return import_items(read, directory, node_id, address=address, listen=listen, settings=settings)


def import_items(
    read: MapItems,
    directory: str | os.PathLike[str],
    node_id: str,
    *,
    address: str = "",
    listen: str | None = None,
    settings: Settings | None = None,
) -> Restored:
    """As :func:`import_map`, with items from anywhere."""
    replica = Replica()
    if read.revision + NUMBERS_LEFT_OUT >= 2**63:
        raise EncodingError(f"revision {read.revision} is too high: no later revisions are left for the new cluster")

    replica.advance(read.revision + NUMBERS_LEFT_OUT)
    keyspace = replica.keyspace
    revision = keyspace.revision
    for key, value in read.items():
        keyspace.load(key, pack_record(value, revision, revision, 1, 0))
    restored = begin_cluster(replica, directory, node_id, members={node_id: address}, listen=listen, settings=settings)
    return dataclasses.replace(restored, leased_keys_left_out=read.leased)
