"""Planted bugs in how peers react to losing the connection to their leader."""

from typing import Final

from replikv.raft import elections, failover
from replikv.raft.core import Raft
from replikv.raft.entries import NO_NODE
from replikv.testing.simulator.patching import Patch
from support.planted.catalogue import SMALL, Original, bug, replaces

_FAST: Final = SMALL | {"delay_s": 0.001, "jitter_s": 0.001, "write_s": 0.001, "election_heartbeats": 10}


@bug()
def wait_for_the_timeout_of_a_dead_leader(patch: Patch) -> None:
    """Bug: a refused connection to the leader does not trigger an election."""
    patch.set(failover, "report_down", lambda raft, node_id: None)


@bug()
def depose_a_leader_for_one_connection(patch: Patch) -> None:
    """Bug: a follower that cannot connect to its leader increments its term without a pre-vote."""
    patch.set(failover, "report_down", lambda raft, node_id: elections.campaign(raft, transfer=True))


@bug()
def believe_a_candidate_that_the_leader_is_gone(patch: Patch) -> None:
    """Bug: a voter grants pre-votes even though it is still hearing from its leader (thesis 4.2.3)."""
    patch.set(elections, "in_leader_lease", elections.promised_not_to_vote)


@bug()
@replaces(failover, "report_down")
def end_a_read_lease_with_the_connection(original: Original, raft: Raft, node_id: str) -> None:
    """Bug: with lease reads, voters hold an election while the unreachable leader is still serving reads."""
    if node_id == raft.leader:
        raft.leader, raft.leader_contact_elapsed = NO_NODE, raft.config.election_ticks
        elections.campaign(raft)


@bug()
@replaces(failover, "report_down")
def forget_the_vote_with_the_leader(original: Original, raft: Raft, node_id: str) -> None:
    """Bug: a voter whose leader appears to be down can vote again in the same term."""
    raft.vote = NO_NODE
    original(raft, node_id)


@bug(_FAST, peers=5, voters_max=3, workers=1, disaster="isolated", chaos_s=1)
@replaces(Raft, "tick")
def let_a_learner_keep_a_silent_leader(original: Original, self: Raft) -> None:
    """Bug: a learner never notices that it has lost its leader, because learners never campaign."""
    leader = self.leader
    original(self)
    if self.id in self.membership.learners:
        self.leader = leader
