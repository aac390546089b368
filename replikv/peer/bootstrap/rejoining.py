"""The rules by which a peer stays in its cluster, joins it again, or ends: pure functions of a :class:`Situation`.

==========================================  ============================================================================
what happens                                what the peer does
==========================================  ============================================================================
a refusal by a peer that may be a stranger  stays if it has a leader, or if its cluster has an origin; else as below
a refusal before it has its own binding     stays if it has a leader: the other peer lags behind; else joins again
it was removed for its silence              joins again
it was removed on request                   joins again if this start asks for that; else ends with RemovedError
it was removed, and nobody remembers why    with ``expires``, a start with addresses joins again; else as on request
its node id is bound to other data          in memory: joins again. With an empty disk: joins again if ``replaces``.
                                            With an earlier disk, or after an interrupted attempt to join: joins
                                            again. Else ends with WrongClusterError
it lacks entries that it has acknowledged   joins again; as one of two voters, stays and causes an election
it lacks the StateMachine                   ends with UpgradeRequiredError
before the founding, it meets a cluster     joins that one, if it has the same name
``join=`` leads to another cluster only     stays if it has a leader and other members; else ends with WrongClusterError
a peer that dials it refuses it             dials back to hear the refusal there, if :func:`should_dial_back`
anything else                               stays: the reason may pass
==========================================  ============================================================================

A peer joins again as a learner with a new incarnation. It deletes its data only after the cluster has committed that.

``decisions.py`` collects the facts for these rules. ``admission.py`` has the other side: whom a member refuses.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from replikv.errors import RemovedError, ReplikvError, UpgradeRequiredError, WrongClusterError
from replikv.peer.membership.admission import EMPTY, NAME
from replikv.transport.base import Hello
from replikv.transport.refusals import FOR_SILENCE, FORGOTTEN, Refused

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
    """All facts about a peer that the rules depend on."""

    # -- its start --
    volatile: bool = False
    """It keeps its data in memory."""
    addressed: bool = False
    """Its arguments name other members."""
    replaces: bool = False
    """It has ``members=`` and ``join=``: these arguments ask it to continue or to join, as needed."""
    expires: bool = False
    """By its settings, silent members with disks are removed."""
    removed_before: bool = False
    """An earlier run has ended because this peer was removed, or while it joined again."""

    # -- its data --
    unused: bool = False
    """It has never voted and has an empty log, so the cluster does not need it."""
    has_origin: bool = False
    """It knows the origin of its cluster, so it recognizes all peers that know it, too."""
    alone: bool = False
    """It is the only member."""

    # -- its run --
    bootstrapping: bool = False
    """It waits for the start of a new cluster."""
    has_known_leader: bool = False
    """It has known a leader since its start."""
    unbound: bool = False
    """It has known a leader, but has not applied the entry that binds its incarnation. So its hello lacks that."""
    leaderless: bool = False
    """It has had no leader for longer than an election takes. A leader without a majority steps down."""
    silent: bool = False
    """It was out of touch for so long that a leader removes it."""

    @property
    def may_join(self) -> bool:
        """Whether the arguments of a first start may also join a cluster that exists already."""
        return self.addressed and (self.replaces or not self.volatile)


@dataclass(frozen=True, slots=True)
class Rejoin:
    """The peer joins again, with an empty state."""

    reason: str
    other_cluster: bool = False
    """Whether it joins another cluster than the one that it was about to found."""
    outdated: bool = False
    """Whether its disk went back in time. Then it never takes part with that data again, also after a restart."""


Decision: TypeAlias = Rejoin | ReplikvError | None
"""Join again; end with this error; stay."""


def decide_on_removal(situation: Situation, message: str) -> Rejoin | ReplikvError:
    """The peer is no member any more. If an operator has removed a running process, that process ends."""
    if situation.silent or FOR_SILENCE in message:
        return Rejoin("this peer was removed while the leader could not reach it")
    perhaps_silent = situation.expires and FORGOTTEN in message
    removed_while_down = (situation.replaces or perhaps_silent) and not situation.has_known_leader
    if situation.may_join and (situation.removed_before or situation.unused or removed_while_down):
        return Rejoin("this peer was removed before")
    return RemovedError(message)


def decide_on_refusal(situation: Situation, reason: str, message: str, *, recognized: bool) -> Decision:
    """A peer that this one has dialed refuses it. ``recognized``: that peer surely belongs to the same cluster."""
    if not (recognized or situation.unused) and (situation.has_origin or not situation.leaderless):
        return None
    if situation.unbound and reason.startswith((Refused.REMOVED, Refused.INCARNATION)):
        if not situation.leaderless:
            return None
        if situation.may_join:
            return Rejoin("this peer has lost its leader before it had caught up")
    if reason.startswith(Refused.REMOVED):
        return decide_on_removal(situation, message)
    if reason.startswith(Refused.MACHINE):
        return UpgradeRequiredError(message)
    if not reason.startswith(Refused.INCARNATION):
        return None
    if situation.volatile or (situation.unused and (situation.replaces or situation.removed_before)):
        return Rejoin("the cluster knows this peer from the time before it lost its state")
    # Also if it has followed a leader: its replacement may have been under way. If the later incarnation is running,
    # the leader refuses to give the node id back.
    if recognized and not situation.unused:
        return Rejoin("its disk went back in time: the cluster knows it with a later data directory", outdated=True)
    # After an attempt to join that was cut short, the other data may be this peer's next incarnation.
    if situation.removed_before and situation.may_join and not situation.has_known_leader:
        return Rejoin("an earlier run has ended while this peer joined again")
    return WrongClusterError(message)


def decide_on_rollback(evidence: str, *, one_of_two: bool) -> Rejoin | None:
    """The peer lacks what it has acknowledged. ``disk_rollback.py`` argues why one of two voters may stay."""
    return None if one_of_two else Rejoin(f"its disk went back in time: {evidence}", outdated=True)


def decide_on_existing_cluster(situation: Situation, who: str) -> Rejoin | None:
    """At a given address there is a cluster with another id that :func:`is_running_cluster`."""
    if situation.bootstrapping and situation.may_join:
        return Rejoin(f"{who} belongs to a cluster that exists already", other_cluster=True)
    return None


def decide_on_other_cluster(situation: Situation, message: str) -> ReplikvError | None:
    """The peer has data, and all that answer at the addresses of ``join=`` belong to another cluster."""
    return WrongClusterError(message) if situation.alone or situation.leaderless else None


def should_dial_back(situation: Situation, *, recognized: bool) -> bool:
    """Whether to dial an unknown peer that has dialed this one and refused it: all known members may be gone.

    The caller may also look for a former owner of this address. A peer without data cannot tell, so it tries the given
    addresses first, and with ``join=`` only those.
    """
    if situation.unused:
        return situation.leaderless and not situation.replaces
    return recognized or (situation.leaderless and not situation.has_origin)


def is_running_cluster(hello: Hello, own_id: str, cluster_name: str) -> bool:
    """Whether this is the hello of another peer, with data, of a cluster with the configured name."""
    same_name = hello.attributes.get(NAME, "") == cluster_name
    return same_name and hello.node_id != own_id and EMPTY not in hello.attributes
