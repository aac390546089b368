"""Makes a peer from the arguments of a Cluster, after checking them against each other and against the disk."""

from __future__ import annotations

import contextlib
import copy
import os
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from replikv.errors import ConfigurationError
from replikv.machine.base import StateMachine
from replikv.peer.lifetime import Joining, own_identity
from replikv.peer.membership.admission import cluster_id_of
from replikv.peer.membership.messages import NODE_ID_BYTES_MAX
from replikv.peer.membership.readiness import HostPeer
from replikv.peer.peer import Peer
from replikv.peer.system import SYSTEM
from replikv.process.logs import get_logger
from replikv.process.threads import run_in_thread
from replikv.raft.entries import SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.settings import Settings
from replikv.storage.base import Identity, Storage
from replikv.storage.lease_notes import LeaseNotes
from replikv.storage.locations import BackupLocation
from replikv.storage.memory import VolatileStorage
from replikv.transport.base import Transport
from replikv.transport.memory import MemoryTransport
from replikv.transport.tcp import TcpTransport
from replikv.version import __version__

__all__ = ["Startup", "check_address", "check_node_id"]

OPENING_PATIENCE_S: Final = 5.0
"""For how long a data directory may be opened without a log line. A disk that works needs milliseconds for most logs.
"""


class Startup:
    """The arguments of a :class:`~replikv.Cluster`. Raises ConfigurationError when they contradict each other."""

    def __init__(
        self,
        *,
        node_id: str | None,
        members: Mapping[str, str] | None,
        address: str | None,
        listen: str | None,
        join: Sequence[str],
        learner: bool,
        data_dir: str | os.PathLike[str] | None,
        transport: Transport | None,
        machine: StateMachine | None,
        settings: Settings,
        secret: str | bytes | Sequence[str | bytes] | None,
        expect: int | None = None,
        ephemeral: bool | None = None,
        backup: BackupLocation | None = None,
        lease_notes: LeaseNotes | None = None,
        host: HostPeer | None = None,
        local_dir: Path | None = None,
    ) -> None:
        """A worker has a ``host``. ``local_dir`` is where a single-host cluster of this program would keep its data."""
        if ephemeral is not None and not isinstance(ephemeral, bool):
            raise ConfigurationError(f"ephemeral must be True or False, not {ephemeral!r:.100}")
        if not isinstance(settings, Settings):
            raise ConfigurationError(f"settings must be a Settings, such as Settings(zone='b'), not {settings!r:.100}")
        if members is not None and not isinstance(members, Mapping):
            raise ConfigurationError(f"members must be a dict, node id -> address, not {members!r:.100}")
        if data_dir is not None and not isinstance(data_dir, str | os.PathLike):
            raise ConfigurationError(f"data_dir must be a path, not {data_dir!r:.100}")
        if machine is not None and not isinstance(machine, StateMachine):
            raise ConfigurationError(f"machine must be an instance of a subclass of StateMachine, not {machine!r:.100}")
        if machine is not None and (type(machine.version) is not int or machine.version < 1):
            raise ConfigurationError(
                f"a StateMachine has a version of at least 1, an int, not {machine.version!r:.100}"
            )
        self._settings = settings
        self._node_id = node_id
        self._members = dict(members) if members is not None else None
        self._address = address
        self._listen = listen
        self._given_dir = Path(data_dir) if data_dir is not None else None
        # The application may change to another directory.
        self._data_dir = self._given_dir.absolute() if self._given_dir is not None else None
        if secret is not None and transport is not None:
            raise ConfigurationError(
                "secret= and transport= contradict each other: give it to the transport, as in"
                " transport=TcpTransport(secret=...)"
            )
        # Made here, so that an invalid secret raises at once.
        self._transport = transport
        self._tcp = TcpTransport(secret=secret) if transport is None else None
        self._machine = machine
        # The state of the machine before the first start, or why it is not known; None before that start.
        self._first_state: list[bytes] | Exception | None = None
        self._join = tuple(join)
        self._expect = expect
        self._ephemeral = expect is not None and data_dir is None if ephemeral is None else ephemeral
        self._backup = backup
        self._host_peer = host
        self._local_dir = local_dir
        self._learner = learner
        # Without an argument, None until the data directory is open.
        self._lease_notes = lease_notes
        self._check()

    @property
    def data_dir(self) -> Path | None:
        """The directory of the log and the snapshots; None for a peer in memory."""
        return self._data_dir

    def prepare(self) -> None:
        """Make the arguments ready for a start, the first or a later one. Raises ConfigurationError."""
        machine = self._machine
        if self._first_state is None:
            self._find_data()
            try:
                self._first_state = [] if machine is None else list(machine.snapshot())
            except Exception as exc:  # matters only for a later start
                self._first_state = exc
            return
        if isinstance(self._first_state, Exception):
            raise ConfigurationError(
                "this Cluster cannot start again, since snapshot() of its new StateMachine has failed: make a new"
                " Cluster with a new machine"
            ) from self._first_state
        if machine is not None:  # the log is applied from its beginning
            machine.activate(1)
            machine.restore(iter(self._first_state))
        self._tcp = copy.copy(self._tcp)
        if hasattr(self._transport, "__copy__"):
            self._transport = copy.copy(self._transport)

    def _find_data(self) -> None:
        """Look for data where earlier versions kept it: they took a relative ``data_dir`` as of the start."""
        given, own = self._given_dir, self._data_dir
        if given is None or own is None or not os.path.isdir(given / "wal") or given.resolve() == own.resolve():
            return
        other = given.absolute()
        if not os.path.isdir(own / "wal"):
            self._data_dir = other
        get_logger("startup").warning(
            "relative data_dir is ambiguous",
            data_dir=str(self._data_dir),
            reason=f"it meant {own} when the Cluster was made, and {other} has data: give data_dir an absolute path",
        )

    def _check(self) -> None:
        node_id, members = self._node_id, self._members
        if node_id is None and self._data_dir is None:
            raise ConfigurationError("node_id is missing: a peer without a data_dir to read it from needs a name")
        if node_id is not None:
            check_node_id(node_id)
        if self._expect is not None:
            self._check_expect(self._expect)
        for joined in self._join:
            check_address("join", joined)
        if self._learner and (not self._join or self._founds):
            raise ConfigurationError("learner=True needs join=: the first members of a cluster vote")
        if self._join and not self._founds and self._address is None and self._data_dir is None:
            raise ConfigurationError("address is missing: the members have to dial a peer that joins")
        if self._address is not None:
            check_address(str(node_id or "this peer"), self._address)
        if members is None:
            return
        if not members:
            raise ConfigurationError("members is empty: name at least this peer, or leave members out")
        for name, address in members.items():
            check_node_id(name)
            check_address(name, address)
        if node_id is not None and node_id not in members and not self._join:
            raise ConfigurationError(
                f"node_id {node_id!r} is not among the members {sorted(members)}: a peer that joins later needs"
                " join=, too"
            )
        if node_id in members and self._address not in (None, members[node_id]):
            raise ConfigurationError(
                f"address={self._address!r} contradicts members[{node_id!r}]={members[node_id]!r}:"
                " others dial what members says; use listen= for what to bind"
            )
        addresses = list(members.values())
        if len(set(addresses)) < len(addresses):
            raise ConfigurationError(f"two members have the same address: {members}")

    def _check_expect(self, expect: object) -> None:
        if type(expect) is not int or expect < 1:
            raise ConfigurationError(f"expect must be a number of processes, 1 or more, not {expect!r:.100}")
        if self._members is not None or self._learner:
            raise ConfigurationError("expect= finds the first voters itself: leave out members= and learner=")
        if not self._join:
            raise ConfigurationError("expect= needs join=: a host name with the addresses of all processes, or a list")
        if self._transport is not None and not hasattr(self._transport, "__copy__"):
            raise ConfigurationError(
                f"expect= needs a second transport until there is a cluster: give {type(self._transport).__name__} a"
                " method __copy__, which returns a new one with the same configuration"
            )

    @property
    def _founds(self) -> bool:
        """Whether this peer is a founding member, if there is no cluster yet."""
        return self._members is not None and self._node_id in self._members if self._join else True

    def _others(self) -> list[str]:
        """The given addresses without that of this peer."""
        members = self._members or {}
        own = {self._address, members.get(self._node_id or "")}
        return [address for address in dict.fromkeys([*members.values(), *self._join]) if address not in own]

    async def open_storage(self) -> Storage:
        """The storage; initialized, unless this peer has to join. Raises ConfigurationError, StorageError."""
        storage: Storage
        if self._data_dir is None:
            storage = VolatileStorage(SYSTEM.get().new_id)
            if self._founds:
                self._initialize(storage)
            return storage
        directory = self._data_dir

        def open_disk() -> Storage:
            with _warning_if_slow(directory):
                return self._open_disk(directory)

        return await run_in_thread(open_disk)

    def _open_disk(self, directory: Path) -> Storage:
        settings = self._settings
        make = SYSTEM.get().disk
        disk = make(directory, segment_bytes=settings.wal_segment_bytes, snapshots_kept=settings.snapshots_kept)
        try:
            self._forget_former_list(disk)
            if disk.identity is not None:
                self._check_against_disk(disk, disk.identity, directory)
                self._move(disk, disk.identity)
            elif disk.outdated and not self._others():
                raise ConfigurationError(
                    f"{directory} belongs to a peer that was stopped while it joined its cluster again: start it with"
                    " its node id, its address and join="
                )
            elif self._founds and not disk.outdated:
                self._initialize(disk)
            incarnation = disk.draw_incarnation() if disk.identity is None else disk.identity.incarnation
            self._lease_notes = SYSTEM.get().lease_notes(directory, incarnation)
        except BaseException:
            disk.close()
            raise
        return disk

    def _initialize(self, storage: Storage) -> None:
        """Prepare the first start: draw an incarnation, and write the identity and the first membership."""
        node_id = self._node_id
        if node_id is None:
            raise ConfigurationError(f"node_id is missing: {self._data_dir} is empty, so this is the first start")
        address = self._address or (self._members[node_id] if self._members else "")
        if self._members is None:
            cluster_id = SYSTEM.get().new_id()
        else:
            cluster_id = cluster_id_of(self._members, self._settings.cluster_name)
        identity = Identity(cluster_id, node_id, storage.draw_incarnation(), address, self._listen or address)
        membership = Membership.of_voters(self._members if self._members is not None else {node_id: address})
        storage.initialize(identity, SnapshotMetadata(0, 0, membership))

    def _forget_former_list(self, storage: Storage) -> None:
        """Clear the storage if the first start had other ``members`` and that cluster was never founded."""
        identity, members = storage.identity, self._members
        if identity is None or members is None or self._node_id != identity.node_id or not storage.unused:
            return
        if cluster_id_of(members, self._settings.cluster_name) != identity.cluster_id:
            storage.clear()

    def _check_against_disk(self, storage: Storage, identity: Identity, directory: Path) -> None:
        """Check the arguments of a later start. The disk is right, and arguments that contradict it are an error.

        ``members`` may contain more nodes than the recorded membership: they will join. With ``join``, ``members``
        matters for the first start only, and may have changed.
        """
        if self._node_id is not None and self._node_id != identity.node_id:
            raise ConfigurationError(
                f"node_id={self._node_id!r} contradicts {directory}, which belongs to {identity.node_id!r}: a copy of a"
                f" peer's directory is that peer; give {self._node_id!r} an empty one, and join= to enter its cluster"
            )
        if self._members is None or self._join:
            return
        snapshot = storage.image.snapshot()
        recorded, given = snapshot.membership.ids - {identity.node_id}, self._members.keys() - {identity.node_id}
        cluster_id = cluster_id_of(self._members, self._settings.cluster_name)
        grown = recorded <= given and (snapshot.index > 0 or recorded != given)
        if cluster_id != identity.cluster_id and not grown:
            raise ConfigurationError(
                f"members={sorted(self._members)} with cluster_name={self._settings.cluster_name!r} is cluster"
                f" {cluster_id}, but {directory} belongs to cluster {identity.cluster_id}:"
                " leave members out to go on with what is on disk"
            )

    def _move(self, storage: Storage, identity: Identity) -> None:
        """Record a new address of this peer. It sends the address to the others itself."""
        address = self._address or (self._members or {}).get(identity.node_id) or identity.address
        # Without ``listen=``, a peer binds its advertised address.
        listen = self._listen or (address if identity.listen == identity.address else identity.listen)
        if (address, listen) != (identity.address, identity.listen):
            storage.move(address, listen)

    def make_peer(self, storage: Storage) -> Peer:
        """The peer with this storage. Raises ConfigurationError."""
        identity = storage.identity
        joining = None
        if identity is None or (self._join and self._members is None):
            joining = self._joining(identity)
        listen = joining.listen if joining is not None else own_identity(storage).listen
        # A peer without an address is a cluster of its own, and needs no socket.
        transport = self._transport or (self._tcp if listen else None) or MemoryTransport()
        return Peer(
            storage,
            transport,
            self._settings,
            listen=listen,
            joining=joining,
            machine=self._machine,
            version=__version__,
            lease_notes=self._lease_notes,
            addresses=self._others(),
            listed=tuple(self._members or ()),
            may_replace=bool(self._expect or (self._join and self._members is not None)),
            expect=self._expect or 0,
            ephemeral=self._ephemeral,
            backup=self._backup,
            directory=self._data_dir,
            host=self._host_peer,
            empty_warning=self._empty_warning(),
        )

    def _empty_warning(self) -> str:
        """What to log if a multi-host cluster starts without data; empty for a cluster on one host."""
        hosts = {address.rpartition(":")[0] for address in (self._members or {}).values()}
        if len(hosts) < 2 and not self._expect:
            return ""
        warning = "this is a new cluster without any data, which is expected only at its first start"
        if self._backup is not None:
            warning += f"; {self._backup.name} has no backup"
        elif self._ephemeral or self._data_dir is None:
            warning += "; set backup= or REPLIKV_BACKUP to keep the data when all members stop"
        else:
            warning += f"; otherwise check that {self._data_dir} is the right directory, and outlasts releases"
        if (
            self._local_dir
            and os.path.isdir(self._local_dir / "wal")
            and (local := self._local_dir.absolute()) != self._data_dir
        ):
            warning += (
                f"; {local} still has the data of a single-host cluster: copy it with 'replikv export' and"
                " 'replikv import'"
            )
        return warning

    def _joining(self, identity: Identity | None) -> Joining:
        members = self._others()
        if identity is not None:
            return Joining(identity.node_id, identity.address, identity.listen, members, self._learner)
        if self._node_id is None:
            raise ConfigurationError(
                f"node_id is missing: {self._data_dir} is empty, so this peer has to join under one"
            )
        address = self._address or (self._members or {}).get(self._node_id)
        if address is None:
            raise ConfigurationError("address is missing: the members have to dial a peer that joins")
        if not members and self._expect != 1:
            raise ConfigurationError(f"join={list(self._join)} contains only this peer: give addresses of members")
        return Joining(self._node_id, address, self._listen or address, members, self._learner)


@contextlib.contextmanager
def _warning_if_slow(directory: Path) -> Iterator[None]:
    """Log a warning while the block takes long. Without it, a process on a disk that hangs would say nothing."""
    reason = "opening it takes long: check whether its disk hangs, or is very slow"
    fields = {"data_dir": str(directory), "reason": reason}
    timer = threading.Timer(OPENING_PATIENCE_S, get_logger("startup").warning, ("waiting for the disk",), fields)
    timer.daemon = True
    with contextlib.suppress(RuntimeError):  # no thread can be started
        timer.start()
    try:
        yield
    finally:
        timer.cancel()


def check_node_id(node_id: object) -> None:
    """Raise ConfigurationError unless this is a valid node id."""
    if not isinstance(node_id, str) or not node_id.isprintable() or not 1 <= len(node_id.encode()) <= NODE_ID_BYTES_MAX:
        raise ConfigurationError(
            f"a node id must be a str of 1 to {NODE_ID_BYTES_MAX} bytes of printable characters, not {node_id!r}"
        )


def check_address(node_id: str, address: object) -> None:
    """Raise ConfigurationError unless this is a printable str. The transport checks the format of the address."""
    if not isinstance(address, str) or not address or not address.isprintable():
        raise ConfigurationError(
            f"the address of {node_id!r} must be a str, as in '10.0.0.1:7001', not {address!r:.100}"
        )
