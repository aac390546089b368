"""How the leader spreads votes over zones, when a learner stops waiting for one, and what ``doctor()`` reports."""

import collections
import dataclasses
import itertools
from collections.abc import Sequence
from random import Random

import pytest

from replikv import Settings
from replikv.peer.membership.readiness import unready_reason
from replikv.peer.membership.voters import MemberState, plan_role_changes
from replikv.peer.membership.zones import crowded_zone_finding
from replikv.raft.membership import ChangeKind, MemberChange, MemberRecord, Membership

CONDITIONS = {
    "leader": {"leader": True},
    "lagging": {"caught_up": False},
    "silent": {"silent_s": 2.0},
    "away": {"silent_s": 5.0},
    "lost": {"silent_s": 60.0},
    "barred": {"promotable": False},
    "pod": {"ephemeral": True},
}


def members(voters: str, learners: str = "") -> list[MemberState]:
    """Parse members such as ``x1`` (in zone x), ``_1`` (without a zone) and ``x2:lagging``."""
    states = []
    for is_voter, words in ((True, voters), (False, learners)):
        for node_id, *conditions in (word.split(":") for word in words.split()):
            fields = {name: value for condition in conditions for name, value in CONDITIONS[condition].items()}
            states.append(MemberState(node_id=node_id, voter=is_voter, zone=node_id[0].strip("_"), **fields))
    return states


def plan(states: Sequence[MemberState], voters_max: int, *, spread: bool = True) -> tuple[MemberChange, ...]:
    return plan_role_changes(
        states, voters_max=voters_max, replace_after_s=30, alive_within_s=1, ephemeral_after_s=3, spread=spread
    )


def membership_of(states: Sequence[MemberState]) -> Membership:
    def record(state: MemberState) -> MemberRecord:
        attributes = {"zone": state.zone, "learner": "" if state.promotable else "always"}
        return MemberRecord(state.node_id, "i", 1, {name: value for name, value in attributes.items() if value})

    return Membership(
        voters=frozenset(state.node_id for state in states if state.voter),
        learners=frozenset(state.node_id for state in states if not state.voter),
        members={state.node_id: record(state) for state in states},
    )


@pytest.mark.parametrize(
    ("voters", "learners", "voters_max", "expected"),
    [
        pytest.param("x1 x2 x3 y1 z1", "y2 z2", 5, "+y2 -x3", id="a spare learner takes one vote"),
        pytest.param("x1 x2 x3 x4 x5", "y1 y2 z1", 5, "+y1 +z1 +y2 -x3 -x4 -x5", id="several votes move at once"),
        pytest.param("x1 x2 y1", "z1", 3, "+z1 -x2", id="a third zone appears"),
        pytest.param("x1 x2 y1 z1", "", 5, "-x2", id="three voters are safer than 2,1,1"),
        pytest.param("x1 x2 x3 y1 z1", "", 5, "-x2 -x3", id="three voters are safer than 3,1,1"),
        pytest.param("x1 y1 z1", "x2 x3", 5, "", id="votes are withheld"),
        pytest.param("x1 y1 z1", "x2 y2", 5, "+x2 +y2", id="two learners are promoted together"),
        pytest.param("x1 y1 z1", "w1", 5, "+w1", id="a fourth zone"),
        pytest.param("x1 x2 y1 y2 z1", "w1 z2", 5, "", id="spread votes do not move"),
        pytest.param("x1 y1 z1", "x2 y2 z2", 4, "", id="four voters do not fit into three zones"),
        pytest.param("x1 y1 z1", "x2 y2 z2 x3", 6, "+x2 +y2 +z2", id="six voters do"),
        pytest.param("x1 x2", "y1 z1", 2, "", id="two voters cannot be spread"),
        pytest.param("x1 x2 y1", "x3 y2", 5, "+y2 +x3", id="two zones fill every vacancy"),
        pytest.param("x1", "x2 x3 x4", 5, "+x2 +x3 +x4", id="one zone fills every vacancy"),
        pytest.param("x1 x2 y1", "z1:barred", 3, "", id="a permanent learner adds no zone"),
        pytest.param("x1 x2 y1", "z1:lagging z2:silent", 3, "", id="an unhealthy learner adds no zone"),
        pytest.param("_1 _2 _3", "_4", 5, "+_4", id="no zones"),
        pytest.param("x1 x2 _1 _2", "", 5, "-x2", id="each member without a zone counts as one"),
        pytest.param("x1 x2 x3:leader y1 z1", "", 5, "-x1 -x2", id="the leader keeps its vote"),
        pytest.param("x1:lagging x2 y1 z1", "", 5, "-x1", id="a lagging voter goes first"),
        pytest.param("x1:barred x2 y1 z1", "", 5, "-x1", id="a voter that is shutting down goes first"),
        pytest.param("x1 x2 y1:silent z1", "", 5, "", id="no shrinking onto a silent voter"),
        pytest.param("x1 x2 y1:lagging z1", "", 5, "", id="no shrinking onto a lagging voter"),
        pytest.param("x1 x2 y1:barred z1", "", 5, "", id="no shrinking onto a voter that is shutting down"),
        pytest.param("x1 x2 x3 y1:silent z1", "z2", 5, "+z2 -x3", id="a swap does not wait for a silent voter"),
        pytest.param("x1 y1:silent z1", "x2", 5, "", id="a pause does not release a withheld vote"),
        pytest.param("x1 y1:lost z1", "x2", 5, "+x2 -y1", id="a lost voter is replaced from any zone"),
        pytest.param("x1 x2:lost y1 y2 z1", "", 5, "-x2 -y2", id="a lost vote does not count"),
        pytest.param("w1:lost w2:lost x1 y1 z1", "x2", 5, "-w1 -w2", id="a replacement would crowd a zone"),
        pytest.param("x1 x2 x3 y1 y2 z1", "z2", 5, "+z2 -x3", id="an operator's extra voter is kept"),
        pytest.param("_1 x2:lagging x3:lagging x5 y1 y4:lost y6", "x7", 6, "+x7 -y4", id="first replace a lost voter"),
        pytest.param("_1 x2:lagging x3:lagging x5 x7 y1 y6", "y4:lost", 6, "-x2 -x3", id="then spread the votes"),
    ],
)
def test_role_changes_spread_the_votes_over_zones(voters: str, learners: str, voters_max: int, expected: str) -> None:
    signs = {ChangeKind.ADD_VOTER: "+", ChangeKind.ADD_LEARNER: "-"}
    changes = plan(members(voters, learners), voters_max)
    assert expected == " ".join(signs[change.kind] + change.node_id for change in changes)


@pytest.mark.parametrize(
    ("voters", "learner", "ready"),
    [("x1 y1 z1", "x2", True), ("x1 y1 z1", "w1", False), ("x1 y1 z1", "_1", False), ("x1 y1 y2", "y3", False)],
)
def test_a_learner_waits_only_for_a_vote_that_it_will_get(voters: str, learner: str, ready: bool) -> None:
    assert ready == (not unready_reason(learner, membership_of(members(voters, learner)), (), Settings()))


@pytest.mark.parametrize(
    ("voters", "learners", "voters_max", "expected"),
    [
        ("x1 x2 x3 y1 z1", "", 5, "zone 'x' holds 3 of 5 votes"),
        ("x1 y1 y2 z1", "", 5, "zone 'y' holds 2 of 4 votes"),
        ("x1 x2 y1", "z1", 3, "zone 'x' holds 2 of 3 votes"),
        ("x1 x2 y1 y2 z1", "x3", 5, ""),
        ("x1 x2 y1", "y2", 3, ""),
        ("x1 x2 y1", "z1:barred", 3, ""),
        ("x1 x2 x3", "", 5, ""),
        ("x1", "", 5, ""),
        ("x1 y1", "z1", 2, ""),
        ("_1 _2", "_3", 5, ""),
        ("", "", 5, ""),
    ],
)
def test_a_crowded_zone_is_reported_only_if_it_is_avoidable(
    voters: str, learners: str, voters_max: int, expected: str
) -> None:
    assert expected == crowded_zone_finding(membership_of(members(voters, learners)), voters_max).partition(",")[0]


# -- properties --------------------------------------------------------------------------------------------------------


def random_members(random: Random) -> list[MemberState]:
    zones, trouble = random.choice(("xy", "xxyz", "xyz", "xxxyzw", "xxy_", "_")), random.choice((0, 0.03, 0.1))
    words = [
        f"{random.choice(zones)}{number}"
        + "".join(f":{name}" for name in CONDITIONS if name != "leader" and random.random() < trouble)
        for number in range(1, random.randint(1, 9))
    ]
    count = random.randint(0, len(words))
    return members(" ".join([f"{random.choice(zones)}9:leader", *words[:count]]), " ".join(words[count:]))


def survives_any_zone(voters: Sequence[MemberState]) -> bool:
    counts = collections.Counter(voter.zone or voter.node_id for voter in voters)
    return all(len(voters) - count > len(voters) / 2 for count in counts.values())


def is_healthy(state: MemberState) -> bool:
    return not state.silent_s and state.caught_up and state.promotable


def change_safely(states: list[MemberState], voters_max: int, random: Random) -> list[MemberState]:
    """Return the members after the planned change, which must be safe."""
    case, changes = (states, voters_max), plan(states, voters_max)
    changed = {change.node_id for change in changes}
    result = [dataclasses.replace(one, voter=one.voter != (one.node_id in changed)) for one in states]
    before, after = ([one for one in each if one.voter] for each in (states, result))
    assert changes == plan(random.sample(states, len(states)), voters_max), case
    if not any(one.zone for one in states):
        assert changes == plan(states, voters_max, spread=False), case
    if not has_quorum(states):
        assert not changes, case
        return result

    assert has_quorum(result), case
    assert any(one.leader for one in after), case
    assert len(after) <= max(voters_max, len(before)), case
    assert all(is_healthy(one) for one in after if one.node_id in changed), case
    if sum(map(is_healthy, after)) < sum(map(is_healthy, before)):
        assert all(map(is_healthy, after)), case
    return result


def has_quorum(states: list[MemberState]) -> bool:
    return 2 * sum(one.voter and not one.silent_s for one in states) > sum(one.voter for one in states)


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("seed", range(8))
def test_random_clusters_settle_safely(seed: int) -> None:
    """One change is enough, except that its new voters may make it safe to demote others."""
    random = Random(seed)
    for _ in range(500):
        states, voters_max = random_members(random), random.randint(1, 7)
        case, changed = (states, voters_max), change_safely(states, voters_max, random)
        if demotions := plan(changed, voters_max):
            assert ChangeKind.ADD_VOTER in {change.kind for change in plan(states, voters_max)}, case
            assert {ChangeKind.ADD_LEARNER} == {change.kind for change in demotions}, case
        settled = change_safely(changed, voters_max, random)
        assert () == plan(settled, voters_max), case
        if not has_quorum(states):
            continue

        after = [one for one in settled if one.voter]
        eligible, membership = list(filter(is_healthy, settled)), membership_of(settled)
        for one in eligible:
            assert not unready_reason(one.node_id, membership, (), Settings(voters_max=voters_max)), case

        zones = {one.zone or one.node_id for one in eligible}
        if voters_max >= 3 and len(zones) >= 3 and all(map(is_healthy, after)):
            assert survives_any_zone(after), case
            assert not crowded_zone_finding(membership, voters_max), case
            for size in range(len(after) + 1, voters_max + 1):
                assert not any(map(survives_any_zone, itertools.combinations(eligible, size))), case
