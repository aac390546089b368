"""Election invariants: leaders and candidates need a majority of votes, and leaders must stay in contact with a quorum.

The Raft core's invariants check node state, whereas these check messages. An election won through a miscount may have
no visible effect in a thousand runs, yet it makes an unsafe commit possible.
"""

from collections.abc import Mapping

from replikv.raft.core import Raft
from replikv.raft.membership import Membership
from replikv.raft.messages import Message, RequestVote, RequestVoteResponse
from replikv.raft.quorum import VoteResult, joint_vote_result
from replikv.raft.roles import Role
from replikv.raft.stable import StableStorage
from replikv.testing.simulator.raft_invariants import Invariants
from replikv.testing.simulator.world import violated

__all__ = ["ElectionInvariants", "is_majority"]

_CONFIGURATIONS = 3
"""The number of recent configurations to check the votes against.

A candidate may have applied membership changes since it counted its votes, because a joint configuration can be entered
and left within a single driver iteration.
"""


class ElectionInvariants(Invariants):
    """The Raft core's invariants, extended with election invariants."""

    def __init__(self) -> None:
        super().__init__()
        # Maps (term, candidate, is pre-vote) to the nodes that granted their vote.
        self._votes_granted: dict[tuple[int, str, bool], set[str]] = {}
        self._leaders_seen: dict[int, str] = {}
        # Maps each node id to the last term in which its election was checked.
        self._elected: dict[str, int] = {}
        # Maps each node id to ((term, membership index), tick). The tick is when the node started leading in that term
        # with that membership.
        self._leading: dict[str, tuple[tuple[int, int], int]] = {}

    def observe(self, raft: Raft) -> None:
        """Check a Raft core, including that a new leader received votes from a majority (paper 5.2)."""
        super().observe(raft)
        if raft.leader and self._leaders_seen.setdefault(raft.term, raft.leader) != raft.leader:
            violated(
                "election safety",
                f"{raft.id} considers {raft.leader} the leader of term {raft.term}, but that term had a different"
                " leader",
            )
        if raft.role is Role.LEADER and self._elected.get(raft.id) != raft.term:
            self._elected[raft.id] = raft.term
            self._expect_majority("elected by a majority", raft, raft.term, pre_vote=False)

    def record_vote(self, message: Message) -> None:
        """Record the vote if ``message`` grants one."""
        if isinstance(message, RequestVoteResponse) and not message.reject:
            self._votes_granted.setdefault((message.term, message.to, message.pre_vote), set()).add(message.sender)

    def observe_sent(self, message: Message, storage: StableStorage) -> None:
        """Check an outgoing message. A candidate must win a pre-vote before it requests votes (thesis 9.6)."""
        super().observe_sent(message, storage)
        if isinstance(message, RequestVote) and not message.pre_vote and not message.transfer:
            candidate = self._seen[message.sender].core
            if candidate.config.pre_vote:
                self._expect_majority("pre-vote before campaigns", candidate, message.term, pre_vote=True)

    def observe_quorum_contact(self, raft: Raft, ticks: int, heard: Mapping[str, int]) -> None:
        """Check that a leader steps down when it loses contact with a majority.

        ``heard`` maps each node to the last tick at which the leader heard from it. A leader checks its quorum once per
        election timeout, so it must step down within two election timeouts (thesis 6.2).
        """
        leading = (raft.term, raft.membership_index)
        began, since = self._leading.get(raft.id, (None, 0))
        if raft.role is not Role.LEADER or began != leading or raft.transferee or ticks < since:
            self._leading[raft.id] = leading, ticks
            return
        cutoff = ticks - 2 * raft.config.election_ticks
        if cutoff <= since:
            return
        membership = raft.membership
        responsive = {node_id for node_id, tick in heard.items() if tick >= cutoff} | {raft.id}
        if not membership.is_voter(raft.id) or not is_majority(membership, responsive):
            violated(
                "check quorum",
                f"{raft.id} stayed leader of term {raft.term} with voters {raft.tracker.voters()} from tick {since}"
                f" to {ticks}, but has only heard from {sorted(responsive)} since tick {cutoff}",
            )

    def restarted(self, node_id: str) -> None:
        """Forget the volatile state of a node that has restarted."""
        super().restarted(node_id)
        self._leading.pop(node_id, None)
        self._elected.pop(node_id, None)

    def _expect_majority(self, invariant: str, raft: Raft, term: int, *, pre_vote: bool) -> None:
        votes = self._votes_granted.get((term, raft.id, pre_vote), set()) | {raft.id}
        indexes = sorted(index for index in self._memberships if index <= raft.membership_index)
        known = [self._memberships[index] for index in indexes[-_CONFIGURATIONS:]]
        if not any(is_majority(membership, votes) for membership in (raft.membership, *known)):
            violated(
                invariant,
                f"{raft.id} received votes for term {term} only from {sorted(votes)}, which is not a majority of"
                f" {raft.tracker.voters()}",
            )


def is_majority(membership: Membership, some: set[str]) -> bool:
    """Return whether these nodes include a majority of the voters, in both halves of a joint configuration."""
    result = joint_vote_result(membership.voters, membership.outgoing, dict.fromkeys(some, True))
    return result is VoteResult.WON
