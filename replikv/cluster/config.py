"""The arguments of a Cluster, as one immutable and validated value."""

import dataclasses
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from replikv.errors import ConfigurationError
from replikv.machine.base import StateMachine
from replikv.peer.membership.messages import NODE_ID_BYTES_MAX
from replikv.settings import Settings
from replikv.storage.locations import BackupLocation
from replikv.transport.addresses import Address, parse_address
from replikv.transport.base import Transport
from replikv.transport.tcp import TcpTransport
from replikv.transport.tls_files import TlsVariables

__all__ = ["ClusterConfig", "check_address", "check_node_id", "host_and_port"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterConfig:
    """The arguments of :class:`~replikv.Cluster`, which documents them.

    Raises ConfigurationError if an argument is invalid or conflicts with another. Conflicts with the contents of the
    data directory are detected later, by ``Startup``. ``variants.py`` derives the configurations of related peers.
    """

    settings: Settings
    node_id: str | None = None
    members: Mapping[str, str] | None = None
    address: str | None = None
    listen: str | None = None
    join: tuple[str, ...] = ()
    expect: int | None = None
    learner: bool = False
    data_dir: str | os.PathLike[str] | None = None
    ephemeral: bool | None = None
    backup: BackupLocation | None = None
    workers: bool = False
    transport: Transport | None = None
    machine: StateMachine | None = None
    secret: str | bytes | Sequence[str | bytes] | None = dataclasses.field(default=None, repr=False)
    has_generated_secret: bool = False
    """Whether the peers authenticate with a secret that this single-host cluster has generated."""
    no_auth: bool | None = None
    tls_variables: TlsVariables | None = dataclasses.field(default_factory=TlsVariables.read, compare=False)
    """The TLS files of the default transport. A process's peers share the object, and thus the last good files."""
    host_id: str = ""
    """For a worker's own peer or a guest, the node id of its host."""
    from_env: bool = False
    """Whether ``Cluster.from_env`` created this configuration."""
    lazy: bool = False
    """Whether obtaining the store or a lock leaves a cluster that starts on first use unstarted."""
    single_host: bool = False
    """Whether this is a cluster of workers that has no configured address, and keeps one in its data directory."""
    has_default_name: bool = False
    """Whether ``node_id`` is merely the hostname of a peer without an address, so the name on disk overrides it."""
    has_default_dir: bool = False
    """Whether ``data_dir`` is the project's ``.replikv``, because neither the user nor a test run chose a directory."""
    blank_variables: tuple[str, ...] = ()
    """The variables for addresses and the data directory that were set but blank."""
    allows_single_host: bool = False
    """Whether REPLIKV_SINGLE_HOST confirms that there is only one host."""
    allows_no_backup: bool = False
    """Whether ``backup=False`` or REPLIKV_WITHOUT_BACKUP accepts that the data is lost with the last pod."""

    def __post_init__(self) -> None:
        self._check_types(self.ephemeral, self.settings, self.members, self.data_dir, self.machine)
        for name, value in (("secret", self.secret), ("no_auth", self.no_auth)):
            if value is not None and self.transport is not None:
                raise ConfigurationError(
                    f"{name}= and transport= cannot be combined; pass it to the transport, as in"
                    f" transport=TcpTransport({name}=...)"
                )
        self._check_addresses()

    @property
    def is_ephemeral(self) -> bool:
        """The value of ``ephemeral``, with its default applied."""
        return self.expect is not None and self.data_dir is None if self.ephemeral is None else self.ephemeral

    @property
    def own_address(self) -> str | None:
        """The address that other peers dial, unless only the data directory has it."""
        return self.address or (self.members or {}).get(self.node_id or "")

    @staticmethod
    def _check_types(ephemeral: object, settings: object, members: object, data_dir: object, machine: object) -> None:
        if ephemeral is not None and not isinstance(ephemeral, bool):
            raise ConfigurationError(f"ephemeral must be True or False, not {ephemeral!r:.100}")
        if not isinstance(settings, Settings):
            raise ConfigurationError(f"settings must be a Settings, such as Settings(zone='b'), not {settings!r:.100}")
        if members is not None and not isinstance(members, Mapping):
            raise ConfigurationError(f"members must be a dict of node ids to addresses, not {members!r:.100}")
        if data_dir is not None and not isinstance(data_dir, str | os.PathLike):
            raise ConfigurationError(f"data_dir must be a path, not {data_dir!r:.100}")
        if machine is not None and not isinstance(machine, StateMachine):
            raise ConfigurationError(f"machine must be an instance of a StateMachine subclass, not {machine!r:.100}")
        if machine is not None and (type(machine.version) is not int or machine.version < 1):
            raise ConfigurationError(f"StateMachine.version must be an int of at least 1, not {machine.version!r:.100}")

    def _check_addresses(self) -> None:
        node_id, members = self.node_id, self.members
        if node_id is None and self.data_dir is None:
            raise ConfigurationError("node_id is missing; it is required unless it can be read from data_dir")
        if node_id is not None:
            check_node_id(node_id)
        if self.expect is not None:
            self._check_expect(self.expect)
        for joined in self.join:
            check_address("join", joined)
        if self.learner and (not self.join or self.may_bootstrap):
            raise ConfigurationError(
                "learner=True needs join=, and a node_id that is not in members, because initial members are always"
                " voters"
            )
        if self.join and not self.may_bootstrap and self.address is None and self.data_dir is None:
            raise self.missing_address()
        if self.address is not None:
            check_address(str(node_id or "this peer"), self.address)
        if members is None:
            return
        if not members:
            raise ConfigurationError("members is empty; list at least this peer, or omit the argument")
        for name, address in members.items():
            check_node_id(name)
            check_address(name, address)
        if node_id is not None and node_id not in members and not self.join:
            raise ConfigurationError(
                f"node_id {node_id!r} is not among the members {sorted(members)}; a peer that joins later"
                " cannot have join=False"
            )
        if node_id is not None and node_id in members and self.address not in (None, members[node_id]):
            raise ConfigurationError(
                f"address={self.address!r} conflicts with members[{node_id!r}]={members[node_id]!r};"
                " other peers connect to the address in members, so use listen= to bind a different one"
            )
        addresses = list(members.values())
        if len(set(addresses)) < len(addresses):
            raise ConfigurationError(f"two members have the same address: {members}")

    def missing_address(self) -> ConfigurationError:
        """Return the error for a peer that has to join but has no address. Its node id may merely be misspelled."""
        unlisted = f"node_id {self.node_id!r} is not among the members {sorted(self.members or ())}, and its "
        return ConfigurationError(
            f"{unlisted if self.members else ''}address is missing; the members need it to connect to a joining peer"
        )

    def _check_expect(self, expect: object) -> None:
        if type(expect) is not int or expect < 1:
            raise ConfigurationError(f"expect must be a number of processes, 1 or more, not {expect!r:.100}")
        if self.members is not None or self.learner:
            raise ConfigurationError("expect= discovers the initial voters, so omit members= and learner=")
        if not self.join:
            raise ConfigurationError(
                "expect= needs join=, either a hostname that resolves to all the processes or a list of addresses"
            )
        if self.transport is not None and not hasattr(self.transport, "__copy__"):
            raise ConfigurationError(
                f"expect= needs a second transport for discovery; give {type(self.transport).__name__} a"
                " __copy__ method that returns a new transport with the same configuration"
            )

    @property
    def may_bootstrap(self) -> bool:
        """Whether this peer is allowed to bootstrap a new cluster, as one of its initial members."""
        return self.members is not None and self.node_id in self.members if self.join else True

    @property
    def other_addresses(self) -> list[str]:
        """The addresses from ``members`` and ``join``, excluding this peer's own."""
        members = self.members or {}
        own = {self.address, members.get(self.node_id or "")}
        return [address for address in dict.fromkeys([*members.values(), *self.join]) if address not in own]


def check_node_id(node_id: object) -> None:
    """Raise ConfigurationError unless this is a valid node id."""
    if not isinstance(node_id, str) or not node_id.isprintable() or not 1 <= len(node_id.encode()) <= NODE_ID_BYTES_MAX:
        raise ConfigurationError(
            f"a node id must be a str of 1 to {NODE_ID_BYTES_MAX} bytes of printable characters, not {node_id!r}"
        )


def check_address(node_id: str, address: object) -> None:
    """Raise ConfigurationError unless ``address`` is a printable string. The transport validates its format."""
    if not isinstance(address, str) or not address or not address.isprintable():
        raise ConfigurationError(
            f"the address of {node_id!r} must be a str, as in '10.0.0.1:7001', not {address!r:.100}"
        )


def host_and_port(address: str, transport: Transport | None, *, listening: bool = False) -> Address | None:
    """Parse ``host:port``, or return None for an address in the transport's own format. Raises ConfigurationError."""
    try:
        return parse_address(address, listening=listening)
    except ConfigurationError:
        if transport is None or (listening and isinstance(transport, TcpTransport)):
            raise
    if not listening:  # a listen address may be a wildcard, which only Transport.run can validate
        transport.check_address(address)
    return None
