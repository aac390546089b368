"""Requested membership changes: which are already fulfilled, which are invalid, and what is proposed."""

import pytest

from replikv.peer.membership.changes import fulfilled, validation_error, with_final_attributes
from replikv.raft.membership import ChangeKind, MemberChange, MemberRecord, Membership

ADD_VOTER, ADD_LEARNER, REMOVE = ChangeKind.ADD_VOTER, ChangeKind.ADD_LEARNER, ChangeKind.REMOVE

MEMBERSHIP = Membership(
    voters=frozenset("abc"),
    learners=frozenset("de"),
    members={
        "a": MemberRecord("m-a", "a1", 1),
        "b": MemberRecord("m-b", "b1", 1),
        "c": MemberRecord("m-c"),
        "d": MemberRecord("m-d", "d1", 4, {"zone": "z"}),
        "e": MemberRecord("m-e", "e1", 5, {"learner": "always", "zone": "z"}),
    },
)
JOINT = Membership(
    voters=frozenset("abd"),
    outgoing=frozenset("abc"),
    learners=frozenset("e"),
    members=MEMBERSHIP.members,
)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ([MemberChange(ADD_VOTER, "a")], True),
        ([MemberChange(ADD_VOTER, "a", "m-a")], True),
        ([MemberChange(ADD_VOTER, "a", "elsewhere")], False),
        ([MemberChange(ADD_VOTER, "d")], False),
        ([MemberChange(ADD_VOTER, "x")], False),
        ([MemberChange(ADD_LEARNER, "d")], True),
        ([MemberChange(ADD_LEARNER, "d", "m-d", "d1")], True),
        ([MemberChange(ADD_LEARNER, "d", "m-d", "d2")], False),
        ([MemberChange(ADD_LEARNER, "a", "m-a", "a2")], False),
        ([MemberChange(ADD_LEARNER, "a")], False),
        ([MemberChange(ADD_LEARNER, "d", attributes={"zone": "other"})], True),
        ([MemberChange(ADD_LEARNER, "d", attributes={"learner": "always"})], False),
        ([MemberChange(ADD_LEARNER, "e", attributes={"learner": "always"})], True),
        ([MemberChange(REMOVE, "x")], True),
        ([MemberChange(REMOVE, "a")], False),
        ([MemberChange(ADD_VOTER, "a"), MemberChange(REMOVE, "x")], True),
        ([MemberChange(ADD_VOTER, "a"), MemberChange(REMOVE, "b")], False),
    ],
)
def test_a_request_is_fulfilled_when_its_target_state_holds(changes: list[MemberChange], expected: bool) -> None:
    """This makes requests idempotent. No request is fulfilled in a joint configuration."""
    assert expected == fulfilled(MEMBERSHIP, changes)
    assert not fulfilled(JOINT, changes)


@pytest.mark.parametrize(
    ("changes", "match"),
    [
        ([MemberChange(REMOVE, "x")], "'x' is not a member of this cluster; the members are a, b, c, d, e"),
        ([MemberChange(ADD_VOTER, "x")], "'x' is not a member of this cluster: to add it, specify its address"),
        ([MemberChange(ADD_LEARNER, "x", "m-b")], "the address 'm-b' belongs to 'b': give 'x' its own"),
        ([MemberChange(ADD_LEARNER, "x", "m-b", "x1")], "the address 'm-b' belongs to 'b'"),
        ([MemberChange(ADD_VOTER, "d", "elsewhere")], "'d' is already a member at 'm-d', not at 'elsewhere'"),
        ([MemberChange(ADD_LEARNER, "a")], "'a' is already a voter: remove it first"),
        ([MemberChange(ADD_VOTER, "d"), MemberChange(REMOVE, "x")], "'x' is not a member"),
    ],
)
def test_invalid_changes_are_refused_with_advice(changes: list[MemberChange], match: str) -> None:
    assert match in str(validation_error(MEMBERSHIP, changes))


@pytest.mark.parametrize(
    "changes",
    [
        [MemberChange(ADD_VOTER, "d")],
        [MemberChange(ADD_VOTER, "d", "m-d")],
        [MemberChange(ADD_LEARNER, "x", "m-x")],
        [MemberChange(REMOVE, "a")],
        [MemberChange(ADD_VOTER, "d"), MemberChange(REMOVE, "a")],
        # Who comes back without what it knew, at another address too.
        [MemberChange(ADD_LEARNER, "a", "m-a", "a2")],
        [MemberChange(ADD_LEARNER, "a", "elsewhere", "a2")],
    ],
)
def test_valid_changes_may_be_proposed(changes: list[MemberChange]) -> None:
    assert validation_error(MEMBERSHIP, changes) is None


@pytest.mark.parametrize(
    ("asked", "proposed"),
    [
        (MemberChange(ADD_VOTER, "d"), MemberChange(ADD_VOTER, "d")),
        (MemberChange(ADD_VOTER, "e"), MemberChange(ADD_VOTER, "e", attributes={"zone": "z"})),
        (
            MemberChange(ADD_LEARNER, "d", attributes={"learner": "always"}),
            MemberChange(ADD_LEARNER, "d", attributes={"learner": "always", "zone": "z"}),
        ),
        (
            MemberChange(ADD_LEARNER, "x", "m-x", attributes={"learner": "always"}),
            MemberChange(ADD_LEARNER, "x", "m-x", attributes={"learner": "always"}),
        ),
        # Who joins says all of what it is.
        (
            MemberChange(ADD_LEARNER, "e", "m-e", "e2", {"zone": "y"}),
            MemberChange(ADD_LEARNER, "e", "m-e", "e2", {"zone": "y"}),
        ),
        (MemberChange(REMOVE, "e"), MemberChange(REMOVE, "e")),
    ],
)
def test_a_promotion_clears_permanent_learner_and_keeps_other_attributes(
    asked: MemberChange, proposed: MemberChange
) -> None:
    assert (proposed,) == with_final_attributes(MEMBERSHIP, [asked])
