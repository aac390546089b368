"""Bugs of peers that have lost the connection to their leader."""

# ruff: noqa: ARG005 - a replacement has the parameters of the original

from __future__ import annotations

from typing import Final

from replikv.raft import elections, failover
from replikv.raft.core import Raft
from replikv.raft.entries import NO_NODE
from replikv.testing.simulator.patching import Patch
from replikv.testing.simulator.planted.catalogue import SMALL, bug

__all__: list[str] = []

_FAST: Final = SMALL | {"delay_s": 0.001, "jitter_s": 0.001, "write_s": 0.001, "election_heartbeats": 10}


@bug(_FAST, disaster="failover", chaos_s=1)
def wait_for_the_timeout_of_a_dead_leader(patch: Patch) -> None:
    """A refused connection starts no election."""
    patch.set(failover, "report_gone", lambda raft, node_id: None)


@bug(_FAST, disaster="failover", chaos_s=1)
def depose_a_leader_for_one_connection(patch: Patch) -> None:
    """A follower that cannot connect to its leader raises the term without a pre-vote."""
    patch.set(failover, "report_gone", lambda raft, node_id: elections.campaign(raft, transfer=True))


@bug(_FAST, disaster="failover", chaos_s=1)
def believe_a_candidate_that_the_leader_is_gone(patch: Patch) -> None:
    """A voter that hears its leader grants pre-votes (thesis 4.2.3)."""
    patch.set(elections, "sticks_to_leader", elections.promised_not_to_vote)


@bug(_FAST, rejections=1, lease_reads=True, reads=0.7, clients=6, think_s=0.05)
def end_a_read_lease_with_the_connection(patch: Patch) -> None:
    """With lease reads, voters elect at once, while the leader that they cannot reach still serves reads."""

    def wrong(raft: Raft, node_id: str) -> None:
        if node_id == raft.leader:
            raft.leader, raft.leader_silence = NO_NODE, raft.config.election_ticks
            elections.campaign(raft)

    patch.set(failover, "report_gone", wrong)


@bug(_FAST, rejections=1)
def forget_the_vote_with_the_leader(patch: Patch) -> None:
    """A voter whose leader seems dead may vote again in the same term."""

    def wrong(raft: Raft, node_id: str) -> None:
        raft.vote = NO_NODE
        right(raft, node_id)

    right = patch.set(failover, "report_gone", wrong)


@bug(_FAST, peers=5, voters_max=3, workers=1, disaster="isolated", chaos_s=1)
def let_a_learner_keep_a_silent_leader(patch: Patch) -> None:
    """A learner never campaigns, so it never notices that it has no leader."""

    def wrong(self: Raft) -> None:
        leader = self.leader
        right(self)
        if self.id in self.membership.learners:
            self.leader = leader

    right = patch.set(Raft, "tick", wrong)
