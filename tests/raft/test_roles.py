"""The table of role transitions (paper 5.1, figure 4; thesis 9.6), tested as in etcd-io/raft's TestStateTransition."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest
from network import Peer
from storms import STEPS, Storm, runs_as_shipped

from replikv.errors import InternalError
from replikv.raft import core
from replikv.raft.core import Raft
from replikv.raft.entries import NO_NODE
from replikv.raft.roles import TRANSITIONS, Role

FOLLOWER, PRE_CANDIDATE, CANDIDATE, LEADER = Role.FOLLOWER, Role.PRE_CANDIDATE, Role.CANDIDATE, Role.LEADER

BECOME: dict[Role, Callable[[Raft, int], None]] = {
    FOLLOWER: lambda raft, term: raft.become_follower(term, NO_NODE),
    PRE_CANDIDATE: lambda raft, term: raft.become_pre_candidate(),
    CANDIDATE: lambda raft, term: raft.become_candidate(),
    LEADER: lambda raft, term: raft.become_leader(),
}


@pytest.mark.parametrize(
    ("before", "after", "term", "leader"),
    [
        (FOLLOWER, FOLLOWER, 1, NO_NODE),
        (FOLLOWER, PRE_CANDIDATE, 0, NO_NODE),
        (FOLLOWER, CANDIDATE, 1, NO_NODE),
        (FOLLOWER, LEADER, None, None),
        (PRE_CANDIDATE, FOLLOWER, 0, NO_NODE),
        (PRE_CANDIDATE, PRE_CANDIDATE, 0, NO_NODE),
        (PRE_CANDIDATE, CANDIDATE, 1, NO_NODE),
        (PRE_CANDIDATE, LEADER, None, None),
        (CANDIDATE, FOLLOWER, 0, NO_NODE),
        (CANDIDATE, PRE_CANDIDATE, 0, NO_NODE),
        (CANDIDATE, CANDIDATE, 1, NO_NODE),
        (CANDIDATE, LEADER, 0, "1"),
        (LEADER, FOLLOWER, 1, NO_NODE),
        (LEADER, PRE_CANDIDATE, None, None),
        (LEADER, CANDIDATE, None, None),
        (LEADER, LEADER, None, None),
    ],
)
def test_only_valid_role_transitions_are_allowed(
    before: Role, after: Role, term: int | None, leader: str | None
) -> None:
    """Safety: a transition that Raft does not allow raises InternalError (paper 5.1, figure 4; thesis 9.6). The test
    sets the role ``before`` directly, in term 0.
    """
    pre_vote = (before, after) != (CANDIDATE, CANDIDATE)  # this transition occurs only without pre-vote
    raft = Peer("1", "1", pre_vote=pre_vote).raft
    raft.role = before

    if term is None:
        with pytest.raises(InternalError, match="cannot become"):
            BECOME[after](raft, 0)
        assert before is raft.role
    else:
        BECOME[after](raft, term)
        assert (after, term, leader) == (raft.role, raft.term, raft.leader)
    assert (term is not None and pre_vote) == (after in TRANSITIONS[before])


def test_the_term_never_goes_back() -> None:
    """Safety: a node's term increases monotonically (paper 5.1; nebula#2405)."""
    raft = Peer(term=3).raft

    with pytest.raises(InternalError, match="go back"):
        raft.become_follower(2, NO_NODE)

    assert 3 == raft.term


PAGE = Path(__file__).parents[2] / "docs" / "architecture.md"
MARKER = "<!-- The table is generated: REPLIKV_REWRITE=1 pytest tests/raft/test_roles.py -->"


def rendered() -> str:
    """The end of the page, rendered from the table of transitions."""
    rows = [
        f"| {before} | {after} | {when} |" for before, afters in TRANSITIONS.items() for after, when in afters.items()
    ]
    return "\n".join([MARKER, "", "| From | To | When |", "|---|---|---|", *rows, ""])


def test_the_docs_show_the_current_transition_table() -> None:
    """The table in docs/architecture.md is generated from ``TRANSITIONS``."""
    if os.environ.get("REPLIKV_REWRITE"):
        PAGE.write_text(PAGE.read_text("utf-8").partition(MARKER)[0] + rendered(), "utf-8")

    _, marker, table = PAGE.read_text("utf-8").partition(MARKER)
    assert rendered() == marker + table


def test_the_table_lists_exactly_the_transitions_that_occur(monkeypatch: pytest.MonkeyPatch) -> None:
    """Random runs with the shipped options make every transition in the table, and no other."""
    seen: set[tuple[Role, Role]] = set()
    monkeypatch.setattr(core, "check_transition", lambda before, after: seen.add((before, after)))

    for seed in filter(runs_as_shipped, range(10)):
        Storm(seed).run(STEPS)

    assert {(before, after) for before, afters in TRANSITIONS.items() for after in afters} == seen


def test_each_role_can_be_left_and_reached() -> None:
    """Every role is reachable from another one, and can change to follower."""
    assert set(Role) == set(TRANSITIONS)
    for role in Role:
        assert FOLLOWER in TRANSITIONS[role]
        assert any(role in TRANSITIONS[other] for other in Role if other is not role)
