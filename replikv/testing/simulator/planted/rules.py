"""Bugs in the rules that go beyond the Raft paper. Each of them was in replikv."""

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
    """A busy leader transfers leadership to an idle voter again and again, although that one's disk hangs."""
    self._committed, self._backoff_until = 0, -math.inf
    original(self, successor)


@bug(seeds=100)
def bootstrap_on_a_stale_report(patch: Patch) -> None:
    """Any empty member starts an election once it has heard that the others are empty, and they vote for it."""
    patch.set(StaticBootstrap, "first", property(lambda self: True))
    patch.set(StaticBootstrap, "accepts", lambda self, message, admitted_by: True)


@bug()
@replaces(Admission, "admit")
def lease_reads_among_other_heartbeats(original: Original, self: Admission, hello: Hello) -> object:
    """A leader uses its read lease although followers with longer ticks have promised less."""
    reason = original(self, hello)
    self.vote_leases_match = True
    return reason


@bug(seeds=100)
def count_a_voter_whose_disk_hangs(patch: Patch) -> None:
    """A leader proposes a change whose quorum needs a voter that answers heartbeats, but stores nothing."""
    patch.set(MembershipChanges, "_probe", lambda self: 1)
