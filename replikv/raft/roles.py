"""The roles of a node, and the allowed transitions between them.

1.  A node starts as a follower.
2.  A follower that does not hear from a leader for an election timeout becomes a pre-candidate and requests pre-votes.
    It does so sooner if the leader's process has exited (failover.py), or to elect the first leader after a start.
3.  A pre-candidate that wins the pre-vote becomes a candidate. Only then does it increment its term (thesis 9.6).
4.  A candidate that receives votes from a majority becomes leader. If no candidate is elected, it starts over with a
    pre-vote. A sole voter goes through the same steps, using only its own votes.
5.  A node that sees a newer term becomes a follower, and so does a candidate that hears from the current term's leader.
6.  A leader always steps down to follower, never directly to candidate. It does so when it sees a newer term, has not
    heard from a majority for an election timeout (thesis 6.2), or is no longer a voter (4.2.2).
7.  During a leadership transfer, the old leader remains leader until it sees its successor's newer term (thesis 3.10).
    The successor goes straight from follower to candidate.
8.  Learners and removed nodes remain followers.
"""

import enum
from collections.abc import Mapping
from typing import Final

from replikv.errors import InternalError

__all__ = ["TRANSITIONS", "Role", "check_transition"]


class Role(enum.StrEnum):
    """The role of a node in its term (paper 5.1, thesis 9.6)."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


TRANSITIONS: Final[Mapping[Role, Mapping[Role, str]]] = frozendict(
    {
        Role.FOLLOWER: {
            Role.FOLLOWER: "sees a newer term, or hears from its leader",
            Role.PRE_CANDIDATE: "hears no leader for an election timeout, finds its leader down, or starts the cluster",
            Role.CANDIDATE: "is the target of a leadership transfer",
        },
        Role.PRE_CANDIDATE: {
            Role.FOLLOWER: "hears from a leader, sees a newer term, loses the pre-vote, or the membership changes",
            Role.PRE_CANDIDATE: "repeats an undecided pre-vote, normally after an election timeout",
            Role.CANDIDATE: "a majority grants the pre-vote",
        },
        Role.CANDIDATE: {
            Role.FOLLOWER: "hears from a leader, sees a newer term, loses the election, or the membership changes",
            Role.PRE_CANDIDATE: "the election is still undecided after an election timeout",
            Role.LEADER: "a majority grants the vote",
        },
        Role.LEADER: {
            Role.FOLLOWER: "sees a newer term, loses contact with a majority, or is no longer a voter",
        },
    }
)
"""The condition for each role transition of a real peer, as ``TRANSITIONS[old_role][new_role]``.

A test renders this table for ``docs/architecture.md``.
"""


def check_transition(before: Role, after: Role) -> None:
    """Raise InternalError for a transition that Raft does not allow."""
    # Without pre-vote, a candidate whose election times out campaigns again directly (paper 5.2).
    if after not in TRANSITIONS[before] and not before is after is Role.CANDIDATE:
        raise InternalError(f"a {before} cannot become a {after}")
