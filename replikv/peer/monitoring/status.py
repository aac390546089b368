"""The status of a peer and its cluster, as plain data."""

from collections.abc import Mapping
from dataclasses import dataclass

from replikv.peer.driver import Driver
from replikv.peer.membership.description import Description
from replikv.peer.monitoring.unavailability import unreachable_voters
from replikv.peer.snapshots.continuous import ContinuousBackup
from replikv.raft.roles import Role
from replikv.storage.base import Identity
from replikv.transport.renewal import OwnCertificate

__all__ = ["Member", "Progress", "Status", "status_of"]


@dataclass(frozen=True, slots=True)
class Member:
    """One member of the cluster."""

    address: str
    role: str
    """``"voter"`` or ``"learner"``."""
    zone: str = ""
    """The member's ``Settings.zone``."""
    reachable: bool = True
    """False if this peer expects to hear from the member but does not. Followers only track this for voters."""


@dataclass(frozen=True, slots=True)
class Progress:
    """The leader's view of one follower's replication progress."""

    match_index: int
    next_index: int
    state: str
    """``"probe"``, ``"replicate"`` or ``"snapshot"``."""
    active: bool
    """Whether the leader has received a message from the follower within the last election timeout."""


@dataclass(frozen=True, slots=True)
class Status:
    """A point-in-time view of a peer and its cluster."""

    node_id: str
    cluster_id: str
    role: str
    """``"leader"``, ``"follower"``, ``"candidate"`` or ``"pre-candidate"``."""
    term: int
    leader: str | None
    commit_index: int
    applied_index: int
    first_index: int
    last_index: int
    members: Mapping[str, Member]
    progress: Mapping[str, Progress]
    """The replication progress of every other member. Empty unless this peer is the leader."""
    commands_version: int
    """The replikv command version in use."""
    machine_version: int
    """The version of the application's StateMachine that is in use, or 0 if there is no StateMachine."""
    leader_for_s: float = 0.0
    """How long this peer has known the current leader, or how long it has been without one."""
    origin: str = ""
    """A random identifier that distinguishes clusters with the same ``cluster_id``. Empty until the first leader has
    recorded it."""
    backup_location: str = ""
    """Where this peer writes continuous backups, without credentials. Empty if it writes none, as in a worker."""
    last_backup_time: float | None = None
    """The Unix time of the cluster's newest continuous backup, as of this peer's last check, or None."""
    certificate_expiry_time: float | None = None
    """The Unix time at which the TLS certificate that this peer is using expires, or None without TLS."""


def status_of(
    identity: Identity,
    driver: Driver,
    backup: ContinuousBackup | None,
    certificate: OwnCertificate | None,
    *,
    leader_for_s: float,
) -> Status:
    """Return the peer's current status."""
    raft = driver.node.raft
    membership = driver.admission.membership
    leading = raft.role is Role.LEADER
    progress = {
        node_id: each for node_id, each in raft.tracker.progress.items() if leading and node_id != driver.node_id
    }
    # ``recent_active`` is not enough, because every quorum check clears it until the follower's next response.
    last_contact, lately = driver.voter_manager.last_contact, driver.ticks - driver.settings.election_ticks
    active = {
        node_id
        for node_id, each in progress.items()
        if each.recent_active or last_contact.get(node_id, lately) > lately
    }
    unreachable = {*unreachable_voters(driver), *(progress.keys() - active)}
    return Status(
        node_id=identity.node_id,
        cluster_id=identity.cluster_id,
        role=str(raft.role),
        term=raft.term,
        leader=raft.leader or None,
        commit_index=raft.log.committed,
        applied_index=driver.applier.index,
        first_index=raft.log.first_index(),
        last_index=raft.log.last_index(),
        members={
            node_id: Member(
                record.address,
                "voter" if membership.is_voter(node_id) else "learner",
                Description.of(record).zone,
                node_id not in unreachable,
            )
            for node_id, record in membership.members.items()
        },
        progress={
            node_id: Progress(each.match, each.next, each.state.name.lower(), node_id in active)
            for node_id, each in progress.items()
        },
        commands_version=driver.replica.cluster_settings.versions.commands,
        machine_version=driver.replica.cluster_settings.versions.machine,
        leader_for_s=leader_for_s,
        origin=driver.admission.origin,
        backup_location=backup.location.name if backup else "",
        last_backup_time=backup.last_created.timestamp() if backup and backup.last_created else None,
        certificate_expiry_time=certificate.validity.end if certificate and certificate.validity else None,
    )
