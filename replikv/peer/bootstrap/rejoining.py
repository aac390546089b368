"""The rules that decide whether a peer stays in its cluster, rejoins or stops, as pure functions of :class:`Situation`.

==========================================  ============================================================================
event                                       what the peer does
==========================================  ============================================================================
refused by an unrecognized peer             stays if it has a leader or its cluster has an origin; otherwise as below
refused before its incarnation is bound     stays if it has a leader (the refusing peer is lagging); otherwise rejoins
removed for being unreachable               rejoins
removed on request                          fails with RemovedError if it was running; a later start rejoins if its
                                            arguments ask for that
removed for a reason no longer known        rejoins if it has configured addresses and ``expires`` or ``replaces``, and
                                            has not caught up since it started; otherwise as on request
its node id is bound to other data          rejoins if it is in-memory, has no writes and ``replaces`` is set, has
                                            an older disk, or was interrupted while joining; otherwise fails with
                                            WrongClusterError, once it is leaderless if the refusing peer is unbound
it lacks entries that it acknowledged       rejoins; if it is one of two voters, stays and forces an election
it lacks the StateMachine                   fails with UpgradeRequiredError
it discovers a cluster before bootstrap     joins that cluster if the cluster name matches
``join=`` leads only to another cluster     stays if it has a leader and is not alone; else fails with WrongClusterError
refused on an incoming connection           dials back to confirm the refusal, subject to :func:`should_dial_back`
anything else                               stays, because the cause may be temporary
==========================================  ============================================================================

A peer rejoins as a learner with a new incarnation. It deletes its data only after the cluster has committed the change.
A peer whose node id has gone to another host looks like one with an older disk. Only the leader's response to its join
request tells them apart, and it then fails with RemovedError (``joining.py``).

``decisions.py`` collects the inputs to these rules. ``admission.py`` decides which peers a member refuses.
"""

from dataclasses import dataclass

from replikv.errors import RemovedError, ReplikvError, UpgradeRequiredError, WrongClusterError
from replikv.peer.membership.description import Description
from replikv.transport.base import Hello
from replikv.transport.refusals import Refusal, Refused, Removal

__all__ = [
    "Decision",
    "Rejoin",
    "Situation",
    "decide_on_existing_cluster",
    "decide_on_other_cluster",
    "decide_on_refusal",
    "decide_on_removal",
    "decide_on_rollback",
    "is_running_cluster",
    "should_dial_back",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """Everything about a peer that the rejoin rules depend on."""

    # -- how the peer was started --
    volatile: bool = False
    """Whether the peer keeps its data in memory."""
    addressed: bool = False
    """Whether the peer was configured with the addresses of other members."""
    replaces: bool = False
    """Whether the peer has both ``members=`` and ``join=``. Such a peer resumes from its data if it has any, and
    otherwise joins, replacing the member that has its node id."""
    expires: bool = False
    """Whether the peer's settings enable automatic removal of unreachable durable members."""
    removed_before: bool = False
    """Whether an earlier run stopped because this peer was removed, or stopped while it was rejoining."""

    # -- the peer's data --
    unused: bool = False
    """Whether the peer has never voted and has an empty log, so that the cluster does not depend on it."""
    no_writes: bool = False
    """Whether the peer has no writes to lose, because it has no snapshot, and its log is empty or ends before the entry
    that records the initial members' incarnations (``Admission.precedes_writes``). It may have voted, or heard from a
    leader."""
    has_origin: bool = False
    """Whether the peer knows its cluster's origin, a unique id by which peers of the same cluster recognize each
    other."""
    alone: bool = False
    """Whether the peer is the only member."""

    # -- the current run --
    bootstrapping: bool = False
    """Whether the peer is waiting for a new cluster to bootstrap."""
    has_known_leader: bool = False
    """Whether the peer has seen a leader since it started. A takeover by another worker does not count as a start."""
    has_caught_up: bool = False
    """Whether the peer has caught up since it started, which proves that it was still a member at that point."""
    unbound: bool = False
    """Whether the peer has seen a leader but has not yet applied the entry that records its incarnation in the
    membership. Until then, its hello does not include that entry's index."""
    leaderless: bool = False
    """Whether the peer has been without a leader for longer than an election takes. This can also apply to a former
    leader, because a leader steps down when it loses its quorum."""
    silent: bool = False
    """Whether the peer was out of contact long enough for a leader to remove it."""

    @property
    def may_join(self) -> bool:
        """Whether the peer's arguments allow it to join an existing cluster on its first start."""
        return self.addressed and (self.replaces or not self.volatile)


@dataclass(frozen=True, slots=True)
class Rejoin:
    """The decision to rejoin the cluster with an empty state."""

    reason: str
    other_cluster: bool = False
    """Whether the peer joins a different cluster from the one that it was about to bootstrap."""
    outdated: bool = False
    """Whether the peer's disk was rolled back. If so, that data is never used for consensus, even after a restart."""


type Decision = Rejoin | ReplikvError | None
"""What a peer does next: rejoin the cluster (``Rejoin``), stop with the given error, or stay (None)."""


def decide_on_removal(situation: Situation, removal: Removal, message: str) -> Rejoin | ReplikvError:
    """Decide whether a removed peer rejoins or stops. It stops if an operator removed it while it was running."""
    if situation.silent or removal is Removal.SILENT:
        return Rejoin("this peer was removed while the leader could not reach it")
    forgotten = removal is Removal.FORGOTTEN
    # A few heartbeats prove nothing: a peer that restarts at the last moment gets them while its removal is committed.
    was_running = situation.has_known_leader and (situation.has_caught_up or not forgotten)
    removed_while_down = (situation.replaces or (situation.expires and forgotten)) and not was_running
    if situation.may_join and (situation.removed_before or situation.unused or removed_while_down):
        return Rejoin("this peer was removed earlier")
    return RemovedError(message)


def decide_on_refusal(
    situation: Situation, refusal: Refusal, message: str, *, recognized: bool, bound: bool
) -> Decision:
    """Decide how to react to a refused dial.

    ``recognized`` means that the remote peer is definitely in our cluster, and ``bound`` that it has applied the entry
    that records its own incarnation.
    """
    if not (recognized or situation.unused) and (situation.has_origin or not situation.leaderless):
        return None
    code = refusal.code
    if situation.unbound and code in (Refused.REMOVED, Refused.INCARNATION):
        if not situation.leaderless:
            return None
        if situation.may_join:
            return Rejoin("this peer lost its leader before it had caught up")
    if code is Refused.REMOVED:
        return decide_on_removal(situation, refusal.removal, message)
    if code is Refused.MACHINE:
        return UpgradeRequiredError(message)
    if code is not Refused.INCARNATION:
        return None
    if situation.volatile or (situation.unused and (situation.replaces or situation.removed_before)):
        return Rejoin("the cluster still has this peer's record from before it lost its state")
    # This applies even if the peer has followed a leader, because it may have been in the process of being replaced at
    # the time. If the newer incarnation is running, the leader refuses to return the node id to this peer.
    if recognized and not situation.unused:
        return Rejoin("its disk was rolled back: the cluster has recorded a newer data directory for it", outdated=True)
    if situation.no_writes and situation.replaces:  # it has no way of recognizing the members
        return Rejoin("the cluster has recorded another data directory for this peer, whose log has no writes")
    # After an interrupted join, the data directory that the cluster has recorded may be the one that this peer itself
    # was joining with.
    if situation.removed_before and situation.may_join and not situation.has_known_leader:
        return Rejoin("an earlier run stopped while this peer was rejoining")
    # A member that has not applied the incarnations yet may be relying on a hello or an entry that the cluster has
    # since overruled. Give a leader time to reach this peer.
    return WrongClusterError(message) if bound or situation.leaderless else None


def decide_on_rollback(evidence: str, *, one_of_two: bool) -> Rejoin | None:
    """Decide how to react to a disk rollback.

    The peer may stay if the cluster has exactly two voters and it is one of them. ``disk_rollback.py`` explains why.
    """
    return None if one_of_two else Rejoin(f"its disk was rolled back: {evidence}", outdated=True)


def decide_on_existing_cluster(situation: Situation, who: str) -> Rejoin | None:
    """Decide what to do when a configured address leads to a running cluster with a different cluster id."""
    if situation.bootstrapping and situation.may_join:
        return Rejoin(f"{who} belongs to an existing cluster", other_cluster=True)
    return None


def decide_on_other_cluster(situation: Situation, message: str) -> ReplikvError | None:
    """Decide what a peer with data does when every responding ``join=`` address belongs to a different cluster."""
    return WrongClusterError(message) if situation.alone or situation.leaderless else None


def should_dial_back(situation: Situation, *, recognized: bool) -> bool:
    """Return whether to dial back an unknown peer that connected to this peer and then refused it during the handshake.

    Dialing back helps if all known members are gone. However, the remote peer may just be looking for a previous owner
    of this address. A peer without data cannot distinguish the two cases, so it tries its configured addresses first.
    With ``join=``, it tries only those.
    """
    if situation.unused:
        return situation.leaderless and not situation.replaces
    return recognized or (situation.leaderless and not situation.has_origin)


def is_running_cluster(hello: Hello, own_id: str, cluster_name: str) -> bool:
    """Return whether the hello comes from another peer that has data and the configured cluster name."""
    said = Description.of_hello(hello)
    return (said.cluster_name or "") == cluster_name and hello.node_id != own_id and not said.is_empty
