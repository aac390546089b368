"""Planted bugs in the rules that go beyond the Raft paper. Each one reproduces a real replikv bug."""

from __future__ import annotations

import math

from replikv.peer.bootstrap.static import StaticBootstrap
from replikv.peer.membership.admission import Admission
from replikv.peer.membership.changes import MembershipChanges
from replikv.peer.placement import LeaderPlacement
from replikv.testing.simulator.patching import Patch
from replikv.testing.simulator.planted.catalogue import Original, bug, replaces
from replikv.transport.base import Hello


@bug()
@replaces(LeaderPlacement, "check")
def insist_on_a_successor_that_hangs(original: Original, self: LeaderPlacement, successor: object) -> None:
    """A busy leader keeps trying to transfer leadership to an idle voter whose disk is hung."""
    self._committed, self._backoff_until = 0, -math.inf
    original(self, successor)


@bug(seeds=100)
def bootstrap_on_a_stale_report(patch: Patch) -> None:
    """Any empty member starts an election after hearing that the others are empty, and they vote for it."""
    patch.set(StaticBootstrap, "first", property(lambda self: True))
    patch.set(StaticBootstrap, "accepts", lambda self, message, admitted_by: True)


@bug()
@replaces(Admission, "admit")
def lease_reads_among_other_heartbeats(original: Original, self: Admission, hello: Hello) -> object:
    """A leader uses its read lease even though followers with longer heartbeat intervals promised a shorter one."""
    reason = original(self, hello)
    self.vote_leases_match = True
    return reason


@bug(seeds=100)
def count_a_voter_whose_disk_hangs(patch: Patch) -> None:
    """A leader proposes a change whose quorum depends on a voter that answers heartbeats but cannot write to disk."""
    patch.set(MembershipChanges, "_probe", lambda self: 1)
