"""Creates a peer from a Cluster's configuration, after checking it against the data directory."""

import contextlib
import copy
import dataclasses
import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import trio

from replikv.cluster.config import ClusterConfig
from replikv.errors import ConfigurationError, StorageError
from replikv.peer.bootstrap.enrollment import NoClusterError
from replikv.peer.config import Hooks, Joining, PeerConfig
from replikv.peer.membership.admission import cluster_id_of
from replikv.peer.membership.readiness import HostPeer
from replikv.peer.peer import Peer
from replikv.peer.supervisor import Supervisor, own_identity
from replikv.peer.system import SYSTEM
from replikv.process.logs import get_logger
from replikv.process.servers import is_server_loaded
from replikv.process.threads import run_in_thread
from replikv.project.directory import LOCAL_NODE_DIR, STATE_DIR
from replikv.raft.entries import SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.storage.base import Identity, Storage, StorageFullError
from replikv.storage.fingerprints import ClusterSecrets
from replikv.storage.lease_notes import LeaseNotes
from replikv.storage.memory import VolatileStorage
from replikv.storage.meta import read_meta
from replikv.transport.addresses import parse_address
from replikv.transport.authentication import SharedSecret
from replikv.transport.dialing import Dialer
from replikv.transport.memory import MemoryTransport
from replikv.transport.protection import refuse_if_exposed
from replikv.transport.tcp import TcpTransport, needs_loopback, secret_of

__all__ = ["Startup"]

SLOW_OPEN_S: Final = 5.0
"""How long opening a data directory may take before a warning is logged. It usually takes milliseconds."""


class Startup:
    """Opens the storage and creates the peer for each start of a cluster.

    ``host`` and ``lease_notes`` are passed only for the peer of a worker process. ``seen_by_worker`` is passed only for
    a host's peer, and holds what the worker that runs it has observed of it so far.
    """

    def __init__(
        self,
        config: ClusterConfig,
        *,
        lease_notes: LeaseNotes | None = None,
        host: HostPeer | None = None,
        seen_by_worker: HostPeer | None = None,
    ) -> None:
        self._config = config
        self._given_dir = Path(config.data_dir) if config.data_dir is not None else None
        self.data_dir = self._given_dir.absolute() if self._given_dir is not None else None
        """None for an in-memory peer. It is resolved now, because the application may change its working directory."""
        self._transport = config.transport
        # Created now, so that an invalid secret raises immediately.
        self._tcp: TcpTransport | None = None
        if config.transport is None:
            self._tcp = TcpTransport(secret=config.secret, tls=config.tls_variables, no_auth=config.no_auth)
        self._has_started = False
        self._host_peer = host
        self._seen_by_worker = seen_by_worker
        # If not passed in, this stays None until the data directory is open.
        self._lease_notes = lease_notes
        self.is_application = False
        """Whether the process starts the cluster as a service or has bound settings, unlike a command."""

    @property
    def _warns_of_default_dir(self) -> bool:
        """Whether a new directory resets a server's data. A script is not warned, as it may need a silent stderr."""
        loses_data = self._config.has_default_dir and self._config.backup is None
        return loses_data and self.is_application and is_server_loaded()

    @property
    def _is_takeover(self) -> bool:
        return self._seen_by_worker is not None and self._seen_by_worker.was_member

    def prepare(self, *, is_application: bool) -> None:
        """Prepare to start the peer. On a restart, reset the transport."""
        self.is_application = is_application
        if not self._has_started:
            self._has_started = True
            self._find_data()
            return
        self._tcp = copy.copy(self._tcp)
        if hasattr(self._transport, "__copy__"):
            self._transport = copy.copy(self._transport)

    def _find_data(self) -> None:
        """Fall back to the data directory that an earlier release would have used, if only that one has data.

        Earlier releases resolved a relative ``data_dir`` when the cluster started, rather than when it was created.
        """
        given, own = self._given_dir, self.data_dir
        if given is None or own is None or not os.path.isdir(given / "wal") or given.resolve() == own.resolve():
            return
        other = given.absolute()
        if not os.path.isdir(own / "wal"):
            self.data_dir = other
        get_logger("startup").warning(
            "relative data_dir is ambiguous",
            data_dir=str(self.data_dir),
            reason=f"it resolved to {own} when the Cluster was created, but {other} has data; use an absolute path",
        )

    async def check_protection(self) -> None:
        """Raise ConfigurationError if other hosts could reach a peer that has no credentials. Writes nothing.

        The transport refuses such an address too, but by then the peer has opened its data directory, and may have
        joined the cluster. That is left to happen only for a host name that does not resolve yet.
        """
        config, transport = self._config, self._transport or self._tcp
        if config.single_host or not (isinstance(transport, TcpTransport) and needs_loopback(transport)):
            return
        listens = [config.listen or config.own_address]
        if not config.listen and self.data_dir and (identity := await run_in_thread(_stored_identity, self.data_dir)):
            _, stored = self._addresses(identity)
            listens = [*listens, stored] if config.workers else [stored]  # a worker's own peer stores nothing
        for listen in filter(None, dict.fromkeys(listens)):
            address = parse_address(listen, listening=True)
            hosts: list[str] = []
            with contextlib.suppress(OSError), trio.move_on_after(config.settings.connect_timeout_s):
                hosts = [str(sockaddr[0]) for *_, sockaddr in await Dialer().look_up(*address, trio.socket.AI_PASSIVE)]
            refuse_if_exposed(address, hosts)

    async def open_storage(self, *, must_exist: bool) -> Storage:
        """Open the storage. New storage is initialized, unless this peer has to join an existing cluster.

        Raises ConfigurationError or StorageError. With ``must_exist``, a disk without a cluster raises NoClusterError.
        """
        storage: Storage
        if self.data_dir is None:
            storage = VolatileStorage(SYSTEM.get().new_id, keeps_snapshots=self._host_peer is None)
            if self._config.may_bootstrap:
                self._initialize(storage)
            return storage
        directory = self.data_dir

        def open_disk() -> Storage:
            with _warning_if_slow(directory):
                return self._open_disk(directory, must_exist=must_exist)

        return await run_in_thread(open_disk)

    def _open_disk(self, directory: Path, *, must_exist: bool) -> Storage:
        settings = self._config.settings
        disk = SYSTEM.get().disk(
            directory,
            segment_bytes=settings.wal_segment_bytes,
            snapshots_kept=settings.snapshots_kept,
            control_socket=settings.control_socket,
        )
        try:
            if must_exist and (disk.identity is None or disk.unused):
                raise NoClusterError(f"the cluster in {directory} has never started")
            if must_exist and disk.abandoned and not self._is_takeover:
                raise NoClusterError(f"the peer in {directory} was removed from its cluster")
            self._discard_unused_bootstrap(disk)
            if disk.identity is not None:
                self._check_against_disk(disk, disk.identity, directory)
                self._move(disk, disk.identity)
            elif disk.outdated and not self._config.other_addresses:
                raise ConfigurationError(
                    f"{directory} belongs to a peer that was stopped while rejoining its cluster; start it with"
                    " its node id, its address and join="
                )
            elif self._config.may_bootstrap and not disk.outdated:
                self._initialize(disk)
                # A lone voter with nothing to restore has no bootstrap phase, at whose end the peer would log this.
                if self._warns_of_default_dir and not self._config.members:
                    get_logger("peer").warning("cluster bootstrapped empty", reason=self._empty_warning())
            incarnation = disk.draw_incarnation() if disk.identity is None else disk.identity.incarnation
            self._lease_notes = SYSTEM.get().lease_notes(directory, incarnation)
        except BaseException:
            disk.close()
            raise
        return disk

    def _initialize(self, storage: Storage) -> None:
        """Initialize new storage with this peer's identity and the initial membership.

        The identity includes a newly generated incarnation, which distinguishes this peer from earlier peers with the
        same node id.
        """
        node_id = self._config.node_id
        if node_id is None:
            raise ConfigurationError(f"node_id is missing: {self.data_dir} is empty, and the first start needs one")
        address = self._config.address or (self._config.members[node_id] if self._config.members else "")
        if self._config.members is None:
            cluster_id = SYSTEM.get().new_id()
        else:
            cluster_id = cluster_id_of(self._config.members, self._config.settings.cluster_name)
        identity = Identity(cluster_id, node_id, storage.draw_incarnation(), address, self._config.listen or address)
        membership = Membership.of_voters(
            self._config.members if self._config.members is not None else {node_id: address}
        )
        storage.initialize(identity, SnapshotMetadata(0, 0, membership))

    def _discard_unused_bootstrap(self, storage: Storage) -> None:
        """Clear the storage if it was initialized with different ``members`` and that cluster never bootstrapped."""
        identity, members = storage.identity, self._config.members
        if identity is None or members is None or self._config.node_id != identity.node_id or not storage.unused:
            return
        if cluster_id_of(members, self._config.settings.cluster_name) != identity.cluster_id:
            storage.clear()

    def _check_against_disk(self, storage: Storage, identity: Identity, directory: Path) -> None:
        """Check a restart's arguments against the disk, which is authoritative. Raises ConfigurationError.

        ``members`` may list nodes that are not in the recorded membership, since they can still join. Once the cluster
        has run, it may also lack some that have been removed. With ``join``, ``members`` only matters for the first
        start, so it may change in any way.
        """
        config = self._config
        if config.node_id not in (None, name := identity.node_id) and not config.has_default_name:
            raise ConfigurationError(
                f"node_id={config.node_id!r} conflicts with {directory}, which belongs to {name!r}; a member cannot be"
                f" renamed, so to keep its data, set REPLIKV_NODE (node_id=) to {name!r}, and use that name in any list"
                f" of members. Only if this is a copied data directory and {name!r} still runs elsewhere, give"
                f" {config.node_id!r} a directory of its own and join="
            )
        if config.members is None or config.join:
            return
        snapshot = storage.image.snapshot()
        recorded, given = snapshot.membership.ids - {identity.node_id}, config.members.keys() - {identity.node_id}
        cluster_id = cluster_id_of(config.members, config.settings.cluster_name)
        grown = recorded <= given and (snapshot.index > 0 or recorded != given)
        corrected = not storage.unused and recorded != given and (not given or not recorded.isdisjoint(given))
        if cluster_id != identity.cluster_id and not (grown or corrected):
            raise ConfigurationError(
                f"members={sorted(config.members)} with cluster_name={config.settings.cluster_name!r} is cluster"
                f" {cluster_id}, but {directory} belongs to cluster {identity.cluster_id};"
                " omit members to continue with the membership on disk"
            )

    def _addresses(self, identity: Identity) -> tuple[str, str]:
        """Return the address to advertise and the one to bind, for a peer that has started before."""
        address = self._config.address or (self._config.members or {}).get(identity.node_id) or identity.address
        # Without ``listen=``, a peer binds its advertised address.
        return address, self._config.listen or (address if identity.listen == identity.address else identity.listen)

    def _move(self, storage: Storage, identity: Identity) -> None:
        """Record this peer's new address, if it changed. The other members learn it from the handshake."""
        address, listen = self._addresses(identity)
        if (address, listen) != (identity.address, identity.listen):
            try:
                storage.move(address, listen)
            except StorageFullError as exc:  # the next start with this address records it
                storage.identity = dataclasses.replace(identity, address=address, listen=listen)
                get_logger("startup").warning("disk full", reason=str(exc))

    def make_peer(self, storage: Storage, hooks: Hooks, *, must_exist: bool) -> Peer:
        """Create the peer for this storage. See :attr:`PeerConfig.must_exist`. Raises ConfigurationError."""
        identity = storage.identity
        joining = None
        if identity is None or (self._config.join and self._config.members is None):
            joining = self._joining(identity)
        listen = joining.listen if joining is not None else own_identity(storage).listen
        # A peer without an address is a single-node cluster, and needs no socket.
        transport = self._transport or (self._tcp if listen else None) or MemoryTransport()
        config = self._config
        peer_config = PeerConfig(
            settings=config.settings,
            listen=listen,
            hooks=hooks,
            joining=joining,
            addresses=config.other_addresses,
            listed=tuple(config.members or ()),
            may_replace=bool(config.expect or (config.join and config.members is not None)),
            expect=config.expect or 0,
            ephemeral=config.is_ephemeral,
            backup=config.backup,
            secrets=self._configured_secrets(),
            directory=self.data_dir,
            host=self._host_peer,
            host_id=config.host_id,
            must_exist=must_exist,
            taken_over=self._is_takeover,
            empty_warning=self._empty_warning(),
        )
        return Peer(Supervisor(storage, transport, peer_config, machine=config.machine, lease_notes=self._lease_notes))

    def _configured_secrets(self) -> ClusterSecrets:
        """Return the user's secrets. A generated one changes with every start, so it cannot identify the cluster."""
        secret, is_optional = secret_of(self._transport or self._tcp)
        if self._config.has_generated_secret:
            secret, is_optional = None, False
            with contextlib.suppress(ConfigurationError):  # this cluster has no other use for the variable
                secret = SharedSecret.from_environment()
        return ClusterSecrets(secret.normalized if secret else (), is_optional)

    def _empty_warning(self) -> str:
        """Return the warning to log when a cluster starts without any data.

        For a single-host cluster, the result is empty unless :attr:`_warns_of_default_dir` is true.
        """
        hosts = {address.rpartition(":")[0] for address in (self._config.members or {}).values()}
        if len(hosts) < 2 and not self._config.expect:
            if not self._warns_of_default_dir:
                return ""
            return (
                f"this is a new cluster in {self.data_dir}, so all settings have their defaults; in production, set"
                " REPLIKV_DATA_DIR to a directory that outlives your releases"
            )
        warning = "this is a new cluster without any data, which is expected only on the very first start"
        if self._config.backup is not None:
            warning += f"; {self._config.backup.name} has no backup"
        elif self._config.is_ephemeral or self.data_dir is None:
            warning += "; set backup= or REPLIKV_BACKUP to keep the data when all members stop"
        else:
            warning += f"; otherwise check that {self.data_dir} is the right directory and survives deployments"
            warning += ", or set REPLIKV_DATA_DIR" if self._config.has_default_dir else ""
        local_dir = Path(STATE_DIR, LOCAL_NODE_DIR)
        if os.path.isdir(local_dir / "wal") and (local := local_dir.absolute()) != self.data_dir:
            warning += (
                f"; {local} still has the data of a single-host cluster, which you can copy with 'replikv export' and"
                " 'replikv import'"
            )
        return warning

    def _joining(self, identity: Identity | None) -> Joining:
        members = self._config.other_addresses
        if identity is not None:
            return Joining(identity.node_id, identity.address, identity.listen, members, self._config.learner)
        if self._config.node_id is None:
            raise ConfigurationError(
                f"node_id is missing: {self.data_dir} is empty, so this peer needs a node id to join"
            )
        address = self._config.address or (self._config.members or {}).get(self._config.node_id)
        if address is None:
            raise self._config.missing_address()
        if not members and self._config.expect != 1:
            raise ConfigurationError(
                f"join={list(self._config.join)} contains only this peer; list the addresses of other members"
            )
        return Joining(self._config.node_id, address, self._config.listen or address, members, self._config.learner)


def _stored_identity(directory: Path) -> Identity | None:
    """Return the identity in a data directory, if it is readable. Opening the directory reports any problem. Blocks."""
    with contextlib.suppress(OSError, StorageError), _warning_if_slow(directory):
        return read_meta(SYSTEM.get().filesystem(), directory)
    return None


@contextlib.contextmanager
def _warning_if_slow(directory: Path) -> Iterator[None]:
    """Log a warning if the ``with`` block is slow. Otherwise a process stuck on a hung disk would log nothing."""
    reason = "opening the data directory is taking a long time; check for a hung or very slow disk"
    fields = {"data_dir": str(directory), "reason": reason}
    timer = threading.Timer(SLOW_OPEN_S, get_logger("startup").warning, ("waiting for the disk",), fields)
    timer.daemon = True
    with contextlib.suppress(RuntimeError):  # the process cannot start any more threads
        timer.start()
    try:
        yield
    finally:
        timer.cancel()
