"""Quorum calculations: the index that a majority has acknowledged, and the result of a vote.

Each function has one variant for a single set of voters and one for a joint configuration, in which both sets must
agree (thesis 4.3). There are deliberately no fast paths: sorting a few numbers is fast enough, and such optimizations
have caused lost commits in other implementations.
"""

import enum
from collections.abc import Collection, Mapping
from typing import Final

__all__ = [
    "UNCONSTRAINED_INDEX",
    "VoteResult",
    "committed_index",
    "joint_committed_index",
    "joint_vote_result",
    "vote_result",
]

UNCONSTRAINED_INDEX: Final = 2**63 - 1
"""The index that an empty set of voters is considered to have acknowledged.

It is so large that the other half of a joint configuration always determines the result.
"""


class VoteResult(enum.Enum):
    """The result of an election so far."""

    PENDING = "pending"
    LOST = "lost"
    WON = "won"


def committed_index(voters: Collection[str], match: Mapping[str, int]) -> int:
    """Return the highest index acknowledged by a majority. A voter that is missing from ``match`` counts as 0."""
    if not voters:
        return UNCONSTRAINED_INDEX
    acknowledged = sorted([match.get(voter, 0) for voter in voters])
    # The len // 2 + 1 voters with the highest indexes form a majority. All of them have acknowledged the lowest index
    # in that group.
    return acknowledged[(len(acknowledged) - 1) // 2]


def joint_committed_index(voters: Collection[str], outgoing: Collection[str], match: Mapping[str, int]) -> int:
    """Return the highest index acknowledged by a majority of both sets."""
    index = committed_index(voters, match)
    return min(index, committed_index(outgoing, match)) if outgoing else index


def vote_result(voters: Collection[str], votes: Mapping[str, bool]) -> VoteResult:
    """Return the result of a vote, ignoring votes from non-voters.

    ``votes`` maps each voter that has responded to whether it granted its vote. An empty set of voters always wins, so
    that it does not block the other half of a joint configuration.
    """
    if not voters:
        return VoteResult.WON
    majority = len(voters) // 2 + 1
    granted = sum(votes.get(voter) is True for voter in voters)
    rejected = sum(votes.get(voter) is False for voter in voters)
    if granted >= majority:
        return VoteResult.WON
    if len(voters) - rejected < majority:
        return VoteResult.LOST
    return VoteResult.PENDING


def joint_vote_result(voters: Collection[str], outgoing: Collection[str], votes: Mapping[str, bool]) -> VoteResult:
    """Return the result of a joint vote, which is lost if it is lost in either set, and won if it is won in both."""
    results = {vote_result(voters, votes), vote_result(outgoing, votes)}
    if VoteResult.LOST in results:
        return VoteResult.LOST
    return VoteResult.PENDING if VoteResult.PENDING in results else VoteResult.WON
