"""Planted bugs in the rules that go beyond the Raft paper. Most of them reproduce a real replikv bug."""

import math
from typing import Final

from replikv.peer.bootstrap.static import StaticBootstrap
from replikv.peer.cluster_settings import ClusterSettingsKeeper
from replikv.peer.membership import changes
from replikv.peer.membership.admission import Admission
from replikv.peer.membership.changes import MembershipChanges
from replikv.peer.placement import LeaderPlacement
from replikv.testing.simulator.patching import Patch
from replikv.transport.base import Hello
from support.planted.catalogue import SMALL, Original, bug, replaces

_IDLE_PODS: Final = {"start": "expect", "ephemeral": 1, "warm": 1, "clients": 0, "chaos_s": 1}


@bug()
@replaces(LeaderPlacement, "check")
def insist_on_a_successor_that_hangs(original: Original, self: LeaderPlacement, successor: object) -> None:
    """Bug: a busy leader keeps trying to transfer leadership to an idle voter whose disk is hung."""
    self._committed, self._backoff_until = 0, -math.inf
    original(self, successor)


@bug(seeds=100)
def bootstrap_on_a_stale_report(patch: Patch) -> None:
    """Bug: any member with no data can start the first election after hearing that the others have no data either.

    The other members vote for that candidate, even though what it heard may be out of date.
    """
    patch.set(StaticBootstrap, "campaigns_first", property(lambda self: True))
    patch.set(StaticBootstrap, "accepts", lambda self, message, admitted_by: True)


@bug()
@replaces(Admission, "admit")
def lease_reads_among_other_heartbeats(original: Original, self: Admission, hello: Hello) -> object:
    """Bug: a leader uses its read lease even though some followers have a longer heartbeat interval.

    Those followers promise to withhold their votes for less time than the leader's lease assumes.
    """
    reason = original(self, hello)
    self.vote_leases_match = True
    return reason


@bug(seeds=100)
def count_a_voter_whose_disk_hangs(patch: Patch) -> None:
    """Bug: a leader proposes a membership change whose quorum depends on a voter with a hung disk.

    The voter still answers heartbeats, but cannot persist entries.
    """
    patch.set(changes, "append_probe", lambda driver: 1)


@bug(SMALL | _IDLE_PODS, outage="hung", seeds=30)
def give_up_a_vote_beside_a_hung_disk(patch: Patch) -> None:
    """Bug: a pod gives up its vote although the remaining voters then need one whose disk is hung."""
    patch.set(MembershipChanges, "_is_pod_demotion", lambda self, membership, request: False)


@bug()
def take_writes_before_the_upgrade(patch: Patch) -> None:
    """Bug: a leader proposes writes before its log has the UPGRADE to command version 5."""
    patch.set(ClusterSettingsKeeper, "takes_writes", True)
