"""Create a new cluster from a backup or an export, and export the map from a backup or a data directory.

The new cluster cannot be mistaken for the old one, which may still be running:

1.  It has a different id, so it rejects the old cluster's peers. A single-node cluster is given a random id. If there
    are several initial members, each one derives the id from the state and the member list, so peers that were restored
    from different backups reject each other.
2.  Revisions and positions jump far enough ahead that none is reused (``revisions.py``). A watch from one of the
    old cluster's revisions fails with CompactedError.
3.  Sessions are dropped. An existing token refers to a command in the old cluster, and the new cluster could tell only
    whether that command is in the backup, not whether the old cluster applied it. The new cluster therefore reports the
    session as unknown, and never applies the command.

Leases are kept. A key that was written with ``ttl_s`` gets the time that it had left in the backup, plus at most a
minute. Any other lease starts again with its full TTL, because it may have been renewed since the backup. So does the
lease of a ``ttl_s`` key if you have used its ID, for example to renew it.

The new revisions depend on the clock, so one member has to choose them: the one whose name sorts first. It starts as
the only voter, at a higher log index than the others, and sends them its state. As after a restore from a backup
location, the cluster accepts writes once a majority has that state (``peer/membership/restoring.py``).

All functions are blocking and need no event loop.
"""

import contextlib
import dataclasses
import os
import uuid
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final, Protocol

from replikv.errors import ConfigurationError, EncodingError
from replikv.machine.cluster_settings import OLDEST_VERSION, Versions
from replikv.machine.jsonlines import ExportReader, count_exported, count_leased, export_lines
from replikv.machine.keyspace import Keyspace
from replikv.machine.record import pack_record
from replikv.machine.replica import NUMBERS_LEFT_OUT, Replica
from replikv.offline.expiring import expiring_keys
from replikv.offline.recover import OpaqueMachine, replay
from replikv.offline.revisions import revisions_to_skip
from replikv.peer.membership.admission import cluster_id_of
from replikv.peer.membership.description import Description
from replikv.peer.membership.restoring import restoring_voters
from replikv.raft.entries import SnapshotMetadata
from replikv.raft.membership import MemberRecord, Membership
from replikv.settings import Settings
from replikv.storage.backups import Backup, BackupReader
from replikv.storage.base import Identity
from replikv.storage.disk import DiskStorage
from replikv.storage.filesystem import OsFileSystem
from replikv.storage.meta import read_meta

__all__ = [
    "ExportedLines",
    "MapItems",
    "OpaqueMachine",
    "Restored",
    "check_backup",
    "check_new",
    "export_map",
    "import_items",
    "import_map",
    "read_backup",
    "read_state",
    "restore",
    "ttls_of",
]

_FIRST_INDEX: Final = 1
_FIRST_TERM: Final = 1


@dataclasses.dataclass(frozen=True, slots=True)
class Restored:
    """A description of the restored peer and its new cluster."""

    directory: Path
    cluster_id: str
    node_id: str
    address: str
    members: Membership
    """The initial members. The only voter promotes the others when they connect."""
    revision: int
    """The current revision, which is also the oldest one that can be read or watched from. The other members adopt the
    voter's revision."""
    keys: int
    leased_keys_left_out: int = 0
    """The number of keys that an import skipped because the file gives them a lease, but not the time left."""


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
    """Create a new cluster from a backup, and write the data directory for one of its peers.

    The whole backup is read and verified before anything is written. To start with several voters, restore the same
    file on each host, with the same ``members``. Then start each peer with ``Cluster(data_dir=directory)``. The cluster
    accepts writes once a majority is running that includes the member whose name sorts first. Additional peers can join
    with an empty directory and ``join=``. If the call is interrupted, simply repeat it, since an incomplete directory
    is treated as empty. When run as root, the new files belong to the directory's owner.

    Args:
        backup: the backup file.
        directory: the new peer's ``data_dir``, which must be empty or not exist yet.
        node_id: the new peer's node id.
        members: maps each initial voter's node id to its address. Defaults to just this peer, without an address.
        listen: the address to bind. Defaults to this peer's address.
        cluster_name: a name that distinguishes the new cluster. Use a different name each time you restore the same
            backup with the same multi-node ``members``, or the peers of those clusters could connect to each other.
        settings: the cluster's settings. Only ``wal_segment_bytes`` is used.

    Raises:
        CorruptionError: the backup is corrupt. Nothing was written.
        ConfigurationError: ``members`` is invalid, or the directory is not empty.
        DataDirInUseError: a running peer is using the directory.
        StorageError: the disk failed or is full.
    """
    metadata, replica = read_backup(backup)
    replica.sessions.table.clear()
    skipped = revisions_to_skip(replica.keyspace.revision, metadata.created)
    return _begin_cluster(
        replica, skipped, directory, node_id, members=members, listen=listen, name=cluster_name, settings=settings
    )


def read_backup(path: str | os.PathLike[str]) -> tuple[Backup, Replica]:
    """Return the backup's header metadata and the replica it contains, with sessions and positions intact.

    The whole file is verified. Raises CorruptionError or StorageError.
    """
    with BackupReader(path) as reader:
        return reader.backup, read_state(reader)


def read_state(reader: BackupReader) -> Replica:
    """Return the replica in an open backup. See :func:`read_backup`."""
    replica = Replica(OpaqueMachine())
    replica.restore(reader.chunks())
    return replica


def check_backup(path: str | os.PathLike[str]) -> Backup:
    """Read and verify the whole backup, as :func:`restore` does, and return its header metadata."""
    return read_backup(path)[0]


def _begin_cluster(
    replica: Replica,
    skipped: int,
    directory: str | os.PathLike[str],
    node_id: str,
    *,
    members: Mapping[str, str] | None = None,
    listen: str | None = None,
    name: str = "",
    settings: Settings | None = None,
) -> Restored:
    """Create a new cluster from the replica's state, advanced by ``skipped``. See :func:`restore` for the rest."""
    path = Path(directory).absolute()
    members = {node_id: ""} if members is None else dict(members)
    _check_members(node_id, members)
    address = members[node_id]
    if len(members) == 1:
        cluster_id = uuid.uuid4().hex
    else:
        initial_members = [f"{each}={members[each]}" for each in sorted(members)]
        cluster_id = cluster_id_of(["restored by the clock", replica.digest().hex(), *initial_members], name)
    replica.advance(skipped if node_id == min(members) else NUMBERS_LEFT_OUT)
    snapshot = _first_snapshot(node_id, members, skipped)
    settings = settings if settings is not None else Settings()
    _check_empty(path)
    with (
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


def _first_snapshot(node_id: str, members: Mapping[str, str], skipped: int) -> SnapshotMetadata:
    """Return the metadata of the snapshot that this member's log starts with."""
    initial, voter = Membership.of_voters(members), min(members)
    if len(members) == 1:
        return SnapshotMetadata(_FIRST_INDEX, _FIRST_TERM, initial)
    description = Description(restoring_voters=restoring_voters(initial, Settings()))
    record = MemberRecord(members[voter], attributes=description.encode())
    roles = Membership(voters=frozenset({voter}), learners=initial.voters - {voter})
    # An index must identify a state, even if the voter is restored again before the others have recorded its directory.
    index = _FIRST_INDEX + (skipped if node_id == voter else 0)
    return SnapshotMetadata(index, _FIRST_TERM, roles.with_records({**initial.members, voter: record}))


def _check_members(node_id: str, members: Mapping[str, str]) -> None:
    if node_id not in members:
        raise ConfigurationError(f"{node_id!r} is not among the members {sorted(members)}: add it")
    for name, address in members.items():
        if not name:
            raise ConfigurationError("a member has no node id; put it before the address, as in b=10.0.0.2:7001")
        if not address and len(members) > 1:
            raise ConfigurationError(
                f"{name!r} has no address, but the other members need to dial it; add one, as in {name}=10.0.0.2:7001"
            )
    addresses = list(members.values())
    if len(set(addresses)) < len(addresses):
        raise ConfigurationError(f"two members have the same address: {dict(members)}; give each its own")


def check_new(directory: str | os.PathLike[str]) -> None:
    """Raise ConfigurationError unless a new cluster can be created in the directory, which must be missing or empty."""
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
    """Raise ConfigurationError if the directory contains unrelated files. The storage layer checks replikv's own."""
    if directory.exists() and not directory.is_dir():
        raise ConfigurationError(f"{directory} is not a directory: choose one that is empty or does not exist yet")
    unknown = {path.name for path in directory.iterdir()} - _KNOWN_FILES if directory.is_dir() else set()
    if unknown:
        raise ConfigurationError(
            f"{directory} is not empty (it contains {min(unknown)!r}); choose a directory that is empty or does not"
            " exist yet"
        )


_KNOWN_FILES: Final = frozenset(
    {
        "lock",
        "meta",
        "incarnation",
        "outdated",
        "outdated.tmp",
        "leaderless",
        "leases",
        "wal",
        "snapshots",
        "control.sock",
        "control.sock.tmp",
        "lost+found",
    }
)


class ExportedLines(Iterator[str]):
    """An iterator over the lines of an export, with counts of the exported and omitted keys."""

    def __init__(self, keyspace: Keyspace, about: dict[str, str], ttls_ms: Mapping[str, int] | None = None) -> None:
        self._lines = export_lines(keyspace, about, ttls_ms)
        self.leased_keys_left_out = count_leased(keyspace) - len(ttls_ms or ())
        """The number of keys that were omitted because they have a lease.

        Such keys are used for locks, leader elections, running jobs and service registrations, for example. Without
        ``with_ttl``, they also include every key with a TTL.
        """
        self.keys = count_exported(keyspace, self.leased_keys_left_out)
        """The number of exported keys."""

    def __next__(self) -> str:
        return next(self._lines)


def export_map(source: str | os.PathLike[str], *, with_ttl: bool = False) -> ExportedLines:
    """Export the map from a backup or from a stopped peer's ``data_dir``. See ``docs/backup.md`` for the line format.

    This call reads and verifies the whole source. A directory is exported as of its last log entry, committed or not,
    so the export has all acknowledged writes and may include unacknowledged ones. Keys with a lease are omitted, and
    the result reports how many there were. The state of the application's own StateMachine is also omitted.

    With ``with_ttl``, keys with a TTL are included with the time that they have left, plus at most a minute. Locks,
    queue claims and expiring rate limit counts are still omitted. An export cannot tell whether any other lease is
    being renewed, so it includes the lease's keys if the TTL is longer than a minute and the lease holds no lock. It
    omits those under ``services/NAME/``, which it takes for registrations. These rules also apply to etcd clients'
    leases, and to ``ttl_s`` before command version 5, where keys start again with their full TTL.

    Each imported key gets its own lease, which counts against ``leases_max`` and runs from the import or from the start
    of the new cluster. In a running cluster, a key that already has the same value and a TTL keeps its own TTL, unless
    it is a secret setting.

    A running cluster writes keys with a TTL one at a time. Live settings are written in an order in which their class
    accepts every step, and those with the same TTL share a lease, so that they expire together. If there is no such
    order, as for two fields that must be equal, the settings are written together as permanent keys, and get their TTL
    immediately afterwards. An import that stops in between names those settings; run it again to give them their TTL.

    Raises CorruptionError, DataDirInUseError or StorageError, or ConfigurationError if it is not a data directory.
    """
    replica, about = _read_source(Path(source))
    return ExportedLines(replica.keyspace, about, expiring_keys(replica) if with_ttl else None)


def _read_source(path: Path) -> tuple[Replica, dict[str, str]]:
    """Return the replica in a backup or a data directory, and the header fields that describe its origin."""
    if not path.is_dir():
        backup, replica = read_backup(path)
        about = {"cluster": backup.cluster_id, "node": backup.node_id, "created": backup.created.isoformat()}
        return replica, about
    if not (path / "wal").is_dir():
        raise ConfigurationError(
            f"{path} is not the data directory of a peer, so there is nothing to export: check the path"
        )
    with contextlib.closing(DiskStorage(path, prepare_ahead=False)) as storage:
        identity = storage.identity
        if identity is None:
            raise ConfigurationError(f"{path} is empty, so there is nothing to export: check the path")
        replica = Replica(OpaqueMachine())
        replay(storage, replica)
    return replica, {"cluster": identity.cluster_id, "node": identity.node_id}


class MapItems(Protocol):
    """A source of keys and values for a new cluster's initial map."""

    @property
    def revision(self) -> int:
        """The source's latest revision, or 0 if it is unknown."""

    @property
    def leased(self) -> int:
        """The number of keys skipped because they have a lease. The count is final once all items have been read."""

    def items(self) -> Iterator[tuple[str, bytes]]:
        """Yield each key once, with its encoded value. Raises EncodingError for invalid input."""


def ttls_of(read: MapItems) -> Mapping[str, int]:
    """Return the TTL in milliseconds of each item that has one. Call this after reading all items."""
    return read.ttls_ms if isinstance(read, ExportReader) else {}


def import_map(
    lines: Iterable[bytes],
    directory: str | os.PathLike[str],
    node_id: str,
    *,
    address: str = "",
    listen: str | None = None,
    settings: Settings | None = None,
) -> Restored:
    """Create a new cluster from exported lines, and write its only voter's data to ``directory``.

    All lines are read and validated before anything is written. All keys are given the same revision: as after a
    restore if the header has a ``revision``, and otherwise one billion. The header's ``keys``, if present, must match
    the number of keys. Its other fields, and each key's revisions and version, are informational. An ``$int`` is
    hexadecimal with a ``0x`` prefix, and decimal without one.

    A key that was exported with its TTL gets that TTL, counted from the start of the new cluster. Other leased keys,
    which exports from earlier releases include, are skipped and counted in the result. To import one as an ordinary
    key, delete the ``"lease"`` field from its line.

    The cluster starts with one voter, and other peers then join it. Do not import the same lines on two peers: an
    export does not preserve the in-memory order of sets, so the replicas would differ.

    Raises EncodingError with the line number, and the same exceptions as :func:`replikv.offline.restore.restore`.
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
    """Like :func:`import_map`, but read the items from any source."""
    replica = Replica()
    saved = read.created if isinstance(read, ExportReader) else None
    first = read.revision + revisions_to_skip(read.revision, saved) if read.revision else NUMBERS_LEFT_OUT
    if first >= 2**63:
        raise EncodingError(f"revision {read.revision} is too high: it leaves no revisions for the new cluster")

    replica.cluster_settings.versions = Versions(OLDEST_VERSION, 0)
    replica.advance(first)
    keyspace = replica.keyspace
    revision = keyspace.revision
    values = dict(read.items())
    leases = {key: replica.map.leases.grant_for_key(ttl_ms) for key, ttl_ms in ttls_of(read).items()}
    if keys := sorted(values):
        keyspace.load(keys, [pack_record(values.pop(key), revision, revision, 1, leases.get(key, 0)) for key in keys])
    restored = _begin_cluster(
        replica, 0, directory, node_id, members={node_id: address}, listen=listen, settings=settings
    )
    return dataclasses.replace(restored, leased_keys_left_out=read.leased)
