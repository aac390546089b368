"""The configuration of one peer, resolved from the arguments of a Cluster and the contents of its data directory."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from replikv.peer.membership.copies import COPIES_MIN
from replikv.peer.membership.readiness import HostPeer
from replikv.process.holders import HolderWatchdog
from replikv.settings import Settings
from replikv.storage.fingerprints import ClusterSecrets
from replikv.storage.locations import BackupLocation

__all__ = ["Hooks", "Joining", "PeerConfig"]


@dataclass(frozen=True, slots=True)
class Joining:
    """How a new peer joins a running cluster. A peer with a stored identity has already joined."""

    node_id: str
    address: str
    listen: str
    members: Sequence[str] = ()
    """The addresses of the members to contact."""
    learner: bool = False
    """Whether the peer stays a learner permanently."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Hooks:
    """What a Cluster contributes to each of its peers."""

    before_shutdown: Callable[[], Awaitable[None]] | None = None
    """Awaited at the start of a graceful shutdown, while the peer still serves all requests. Must be bounded."""
    needs_check: Callable[[bytes], bool] = lambda _: False
    """Whether the store has to validate a command before it is proposed."""
    watchdog: HolderWatchdog | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerConfig:
    """Everything about a peer that stays the same from its start to its shutdown."""

    settings: Settings
    listen: str
    """The address to bind."""
    hooks: Hooks = field(default_factory=Hooks)
    joining: Joining | None = None
    addresses: Sequence[str] = ()
    """The addresses of other members, as given in ``members=`` and ``join=``."""
    listed: Sequence[str] = ()
    """The node ids in ``members=``."""
    may_replace: bool = False
    """Whether a peer that has lost its disk may rejoin in place of the member with its node id. If so, all members must
    be running to bootstrap the cluster."""
    expect: int = 0
    """The number of processes that bootstrap a cluster together, or 0 without ``expect=``."""
    ephemeral: bool = False
    """Whether the peer is lost permanently when its host goes away, as when a pod is deleted."""
    backup: BackupLocation | None = None
    secrets: ClusterSecrets = field(default_factory=ClusterSecrets)
    """The secrets that protect the backup location."""
    directory: Path | None = None
    """The data directory, or None for an in-memory peer."""
    host: HostPeer | None = None
    """In a worker process, this peer's view of the host's peer (the peer that stores the host's data and votes)."""
    host_id: str = ""
    """For a worker's own peer or a guest, the node id of its host, whose certificate covers it."""
    taken_over: bool = False
    """Whether this is a host's peer that was running as a member in another worker, and so has not been restarted."""
    must_exist: bool = False
    """Whether a joining peer gives up, instead of waiting, if no member answers."""
    empty_warning: str = ""
    """The warning to log if this peer helps bootstrap a cluster that has no data."""

    def __post_init__(self) -> None:
        if self.expect > 1 and self.settings.voters_max < COPIES_MIN:  # one voter would hold writes back forever
            object.__setattr__(self, "settings", replace(self.settings, voters_max=COPIES_MIN))

    @property
    def relies_on_snapshots(self) -> bool:
        """Whether the data outlives a deployment only in snapshots, which are backed up or sent to new members.

        Such a peer stops if its StateMachine's snapshot fails. Deploying the fix would lose every later write.
        """
        return self.ephemeral or (self.directory is None and self.backup is not None)

    @property
    def recovers_quorum(self) -> bool:
        """Whether the peer takes part in automatic quorum recovery."""
        return self.ephemeral and bool(self.expect) and self.settings.recover_quorum
