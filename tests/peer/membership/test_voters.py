"""Which members should vote, and which voter changes would lose the quorum."""

import dataclasses
import math
import random
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replikv.peer.membership.voters import SILENT_TIMEOUTS, MemberState, plan_removals, plan_role_changes, quorum_risk
from replikv.raft.changer import apply_change
from replikv.raft.membership import ChangeKind, MemberChange, Membership, MembershipChange

REPLACE_AFTER_S = 30.0
ALIVE_WITHIN_S = 1.0
EPHEMERAL_AFTER_S = 3.0


def voter(node_id: str, silent_s: float = 0.0, zone: str = "") -> MemberState:
    return MemberState(node_id=node_id, voter=True, silent_s=silent_s, zone=zone)


def learner(
    node_id: str, silent_s: float = 0.0, zone: str = "", *, promotable: bool = True, caught_up: bool = True
) -> MemberState:
    return MemberState(
        node_id=node_id, voter=False, silent_s=silent_s, zone=zone, promotable=promotable, caught_up=caught_up
    )


def proposed(states: Sequence[MemberState], *, voters_max: int = 5) -> str:
    """The changes in short: ``+d`` votes from now on, ``-c`` no longer."""
    signs = {ChangeKind.ADD_VOTER: "+", ChangeKind.ADD_LEARNER: "-"}
    changes = plan_role_changes(
        states,
        voters_max=voters_max,
        replace_after_s=REPLACE_AFTER_S,
        alive_within_s=ALIVE_WITHIN_S,
        ephemeral_after_s=EPHEMERAL_AFTER_S,
    )
    return " ".join(signs[change.kind] + change.node_id for change in changes)


THREE = (voter("a"), voter("b"), voter("c"))
C_GONE = (voter("a"), voter("b"), voter("c", 30.0))


@pytest.mark.parametrize(
    ("states", "changes"),
    [
        pytest.param(THREE, "", id="all is well"),
        pytest.param((*THREE, learner("d")), "+d", id="there is room for one more"),
        pytest.param((voter("a"), learner("b")), "+b", id="a cluster of one grows"),
        pytest.param(
            (voter("a"), *(learner(f"l{number:02}") for number in range(30))),
            "+l00 +l01 +l02 +l03",
            id="thirty join at once: as many as there is room for, in one change",
        ),
        pytest.param((*THREE, learner("d", promotable=False)), "", id="a learner for good"),
        pytest.param((*THREE, learner("d", caught_up=False)), "", id="a learner that lags"),
        pytest.param((*THREE, learner("d", 1.0)), "", id="a learner that is silent"),
        pytest.param((*THREE, learner("d", math.inf)), "", id="a learner never heard of"),
        pytest.param((*THREE, learner("d", 0.9)), "+d", id="a learner heard of just now"),
        pytest.param((voter("a"), voter("b"), voter("c", 2.9), learner("d")), "+d", id="one may have gone"),
        pytest.param((voter("a"), voter("b"), voter("c", 3.0), learner("d")), "+d -c", id="one has: three, not four"),
        pytest.param((*THREE, voter("d", 3.0)), "-d", id="three that are there survive more than four"),
        pytest.param(
            (voter("a"), voter("b"), voter("c", 3.0), learner("d"), learner("e")),
            "+d +e",
            id="five, one of them silent",
        ),
    ],
)
def test_live_caught_up_learners_are_promoted_up_to_voters_max(states: Sequence[MemberState], changes: str) -> None:
    assert changes == proposed(states)


@pytest.mark.parametrize(
    ("states", "changes"),
    [
        pytest.param((*C_GONE, learner("d")), "+d -c", id="one gone, one candidate"),
        pytest.param(C_GONE, "", id="one gone, nobody to replace it: it stays"),
        pytest.param((*C_GONE, learner("d", promotable=False)), "", id="nor with a learner for good"),
        pytest.param((*C_GONE, learner("d", caught_up=False)), "", id="nor with one that lags"),
        pytest.param((*C_GONE, learner("d", 5.0)), "", id="nor with one that is silent"),
        pytest.param((voter("a"), voter("b"), voter("c", 29.9), learner("d")), "", id="silent, not gone yet"),
        pytest.param((voter("a"), voter("b"), voter("c", math.inf), learner("d")), "+d -c", id="never heard of"),
        pytest.param((voter("a"), voter("b"), learner("c"), voter("d")), "", id="who comes back waits for a place"),
        pytest.param(
            (voter("a"), voter("b"), voter("c"), voter("d", 31.0), voter("e", 60.0), learner("f"), learner("g")),
            "+f +g -e -d",
            id="two of five gone, two candidates: one joint change",
        ),
        pytest.param(
            (voter("a"), voter("b"), voter("c"), voter("d", 31.0), voter("e", 60.0), learner("f")),
            "+f -e",
            id="two of five gone, one candidate: for the one gone for longer",
        ),
        pytest.param(
            (voter("a"), voter("b"), voter("c"), voter("e", 60.0), voter("d", 60.0), learner("f")),
            "+f -d",
            id="two gone for equally long: by node id",
        ),
        pytest.param(
            (*(voter(f"v{number}") for number in range(4)), voter("v4", 99.0), learner("d"), learner("e")),
            "+d -v4",
            id="more voters than the maximum: one for one, and no more",
        ),
        pytest.param((*THREE, voter("d"), learner("e")), "", id="more voters than the maximum, all alive"),
    ],
)
def test_voters_that_are_gone_are_replaced(states: Sequence[MemberState], changes: str) -> None:
    """Each is swapped for an eligible learner, so the number of voters does not drop."""
    assert changes == proposed(states, voters_max=3)


def pod(node_id, silent_s=0.0):
    return dataclasses.replace(voter(node_id, silent_s), ephemeral=True)


PODS = (pod("a"), pod("b"))


@pytest.mark.parametrize(
    ("states", "voters_max", "changes"),
    [
        pytest.param((*PODS, pod("c", 2.9), learner("d")), 3, "", id="a pod may only be busy"),
        pytest.param((*PODS, pod("c", 3.0), learner("d")), 3, "+d -c", id="a pod is replaced within seconds"),
        pytest.param((*PODS, voter("c", 3.0), learner("d")), 3, "", id="a durable voter is not"),
        pytest.param((*PODS, pod("c", 60.0)), 3, "", id="three votes remain without a successor"),
        pytest.param((*PODS, pod("c"), pod("d", 3.0), pod("e", 3.0)), 5, "-d -e", id="five shrink to three"),
        pytest.param((*PODS, pod("c"), pod("d"), pod("e", 3.0)), 5, "-e", id="five shrink to four"),
        pytest.param((*THREE, voter("d", 3.0), pod("e", 3.0)), 5, "-e -d", id="and on to three if another is silent"),
        pytest.param((*THREE, voter("d"), voter("e", 60.0)), 5, "", id="five durable voters never shrink"),
        pytest.param(
            (*PODS, pod("c"), pod("d", 3.0), pod("e", 9.0), learner("f")), 5, "+f -e -d", id="one successor for two"
        ),
        pytest.param((pod("a"), pod("b", 3.0), pod("c", 3.0), learner("d")), 3, "", id="there is no quorum"),
    ],
)
def test_ephemeral_voters_lose_their_votes_sooner(states, voters_max, changes):
    assert changes == proposed(states, voters_max=voters_max)


def gone(state, *, volatile=False):
    return dataclasses.replace(state, silent_s=100.0, gone=True, volatile=volatile)


@pytest.mark.parametrize(
    ("states", "removed"),
    [
        pytest.param((*THREE, learner("d", 50.0)), "", id="a silent learner whose time is not up"),
        pytest.param((*THREE, gone(learner("d")), gone(learner("e"))), "d e", id="all learners at once"),
        pytest.param((*THREE[:2], gone(voter("c"))), "", id="a durable voter of three may come back"),
        pytest.param((*THREE[:2], gone(voter("c"), volatile=True)), "c", id="an in-memory voter cannot"),
        pytest.param((*THREE, gone(voter("d"))), "d", id="a durable voter of four"),
        pytest.param((*THREE, gone(voter("d")), gone(voter("e")), gone(learner("f"))), "d f", id="one voter at a time"),
        pytest.param((voter("a"), voter("b", 5.0), voter("c", 5.0), gone(learner("d"))), "", id="there is no quorum"),
    ],
)
def test_members_that_are_gone_are_removed(states, removed):
    assert removed == " ".join(change.node_id for change in plan_removals(states, alive_within_s=ALIVE_WITHIN_S))


def test_replacing_and_growing_are_one_change() -> None:
    """With room for two more, three candidates and one voter gone, three are promoted and one is demoted."""
    assert "+d +e +f -c" == proposed((*C_GONE, learner("d"), learner("e"), learner("f"), learner("g")))


@pytest.mark.parametrize(
    "states",
    [
        pytest.param((voter("a"), voter("b", 60.0), learner("c")), id="one of two"),
        pytest.param((voter("a"), voter("b", 60.0), voter("c", 60.0), learner("d"), learner("e")), id="two of three"),
        pytest.param((voter("a"), voter("b", 60.0), voter("c", 2.0), learner("d")), id="one gone, one silent"),
        pytest.param((voter("a"), voter("b"), voter("c", 60.0), voter("d", 60.0), learner("e")), id="half of four"),
        pytest.param((learner("a"),), id="no voter known"),
        pytest.param((), id="nobody known"),
    ],
)
def test_without_a_quorum_nothing_is_proposed(states: Sequence[MemberState]) -> None:
    """The change could not be committed now, and must not be the first thing committed when the other voters return."""
    assert not proposed(states)


def test_a_live_voter_never_counts_as_gone() -> None:
    """This holds even if ``replace_after_s`` is shorter than ``alive_within_s``."""
    states = (voter("a"), voter("b"), voter("c", 0.5), learner("d"))
    assert () == plan_role_changes(states, voters_max=3, replace_after_s=0.1, alive_within_s=1.0)


@pytest.mark.parametrize(
    ("states", "voters_max", "changes"),
    [
        pytest.param(
            (voter("a", zone="1"), voter("b", zone="2"), learner("c", zone="1"), learner("d", zone="3")),
            3,
            "+d",
            id="the zone without a voter first",
        ),
        pytest.param(
            (voter("a", zone="1"), *(learner(f"{zone}{n}", zone=zone) for zone in "123" for n in range(3))),
            5,
            "+20 +30 +10 +21",
            id="picks count for the next pick",
        ),
        pytest.param(
            (
                voter("a", zone="1"),
                voter("b", zone="2"),
                voter("c", 60.0, "3"),
                learner("d", zone="2"),
                learner("e", zone="3"),
            ),
            3,
            "+e -c",
            id="who is gone leaves its zone free",
        ),
        pytest.param(
            (
                voter("a", zone="1"),
                voter("b", 5.0, "2"),
                voter("c", zone="3"),
                learner("d", zone="2"),
                learner("e", zone="4"),
            ),
            4,
            "+e",
            id="who is away for a moment holds its zone",
        ),
        pytest.param(
            (voter("a", zone="1"), voter("b"), learner("c", zone="1"), learner("d"), learner("e")),
            4,
            "+d +e",
            id="without a zone: a zone of its own",
        ),
        pytest.param(
            (voter("a", zone="b"), learner("b"), learner("c", zone="b")), 2, "+b", id="a zone named like a member"
        ),
        pytest.param((voter("a"), learner("c"), learner("b")), 2, "+b", id="ties by node id"),
    ],
)
def test_voters_are_spread_over_the_zones(states: Sequence[MemberState], voters_max: int, changes: str) -> None:
    """The next vote goes to the zone with the fewest voters, so that losing a zone loses as few votes as possible."""
    assert changes == proposed(states, voters_max=voters_max)


@pytest.mark.parametrize(
    ("states", "voters_after", "expected"),
    [
        pytest.param(THREE, "abc", None, id="no change"),
        pytest.param((*THREE, learner("d")), "abcd", None, id="promote one that is alive and caught up"),
        pytest.param((*THREE, learner("d")), "abd", None, id="replace one"),
        pytest.param((voter("a"), voter("b"), voter("c", 9.0)), "ab", None, id="remove a dead one"),
        pytest.param((voter("a"), voter("b"), voter("c", 9.0)), "abc", None, id="keep a dead one"),
        pytest.param((*THREE, voter("d", 9.0), voter("e", 9.0)), "abc", None, id="remove two dead ones"),
        pytest.param(THREE, "a", None, id="down to one that is alive"),
        pytest.param((*THREE, dataclasses.replace(voter("d"), caught_up=False)), "abd", None, id="one that lags stays"),
        pytest.param(
            (voter("a"), voter("b"), dataclasses.replace(voter("c"), caught_up=False)),
            "ac",
            "the change would lose the quorum, which needs c to store new entries: check for a hung or full disk,"
            " wait until it has caught up, or use force=True",
            id="the quorum would need one that lags",
        ),
        pytest.param(
            (*THREE, learner("d", 3.21)),
            "abcd",
            "d cannot be reached: nothing was heard from it for 3.2 s: bring it back first, or use force=True",
            id="promote one that is silent",
        ),
        pytest.param(
            THREE,
            "abcd",
            "d cannot be reached: nothing was ever heard from it: bring it back first, or use force=True",
            id="promote one that nobody knows",
        ),
        pytest.param(
            (*THREE, learner("d", math.inf)),
            "abcd",
            "d cannot be reached: nothing was ever heard from it: bring it back first, or use force=True",
            id="promote one never heard of",
        ),
        pytest.param(
            (*THREE, learner("d", caught_up=False)),
            "abcd",
            "d lags behind the leader's log, so a quorum that depends on it would stall: wait until it has caught"
            " up, or use force=True",
            id="promote one that lags",
        ),
        pytest.param(
            (voter("a"), voter("b"), voter("c", 9.0)),
            "ac",
            "the change would lose the quorum: afterwards, 1 of 2 voters are alive (2 needed), and c is down"
            " (nothing was heard from c for 9.0 s): first start the members that are down, or use force=True",
            id="remove a live one while another is down",
        ),
        pytest.param(
            (*THREE, voter("d", 9.0), voter("e", math.inf)),
            "abde",
            "the change would lose the quorum: afterwards, 2 of 4 voters are alive (3 needed), and d, e are down"
            " (nothing was heard from d for 9.0 s; nothing was ever heard from e): first start the members that are"
            " down, or use force=True",
            id="remove a live one while two of five are down",
        ),
        pytest.param(
            (voter("a"), voter("b", 9.0), voter("c", math.inf)),
            "ab",
            "no change can be committed, not even a forced one: 1 of 3 voters are alive (2 needed), and b, c are"
            " down (nothing was heard from b for 9.0 s; nothing was ever heard from c): bring back at least 1 of"
            " them first",
            id="no quorum now",
        ),
        pytest.param(
            (voter("a"), voter("b", 9.0)),
            "a",
            "no change can be committed, not even a forced one: 1 of 2 voters are alive (2 needed), and b is down"
            " (nothing was heard from b for 9.0 s): bring back at least 1 of them first",
            id="no quorum now, also to remove a member that is down",
        ),
        pytest.param(
            THREE,
            "",
            "the change would leave no voters, but a cluster needs at least one: keep one voter",
            id="no voter left",
        ),
    ],
)
def test_a_change_that_would_cost_the_quorum_is_refused(
    states: Sequence[MemberState], voters_after: str, expected: str | None
) -> None:
    """The message says which members are down, how many must be alive, and what to do."""
    risk = quorum_risk(states, voters_after, alive_within_s=ALIVE_WITHIN_S)
    assert expected == (risk and str(risk))


# -- properties --------------------------------------------------------------------------------------------------------

SILENCES = st.sampled_from([0.0, 0.5, 1.0, 5.0, 30.0, 31.0, 600.0, math.inf])


@st.composite
def clusters(draw: st.DrawFn, zones: Sequence[str] = ("", "1", "2", "3")) -> list[MemberState]:
    """Up to 12 members in any state, the leader among them."""
    members = st.builds(
        MemberState,
        node_id=st.just(""),
        voter=st.booleans(),
        zone=st.sampled_from(zones),
        promotable=st.booleans(),
        silent_s=SILENCES,
        caught_up=st.booleans(),
    )
    others = draw(st.lists(members, max_size=11))
    leader = dataclasses.replace(voter("a", zone=draw(st.sampled_from(zones))), leader=True)
    return [leader, *(dataclasses.replace(other, node_id=f"n{n:02}") for n, other in enumerate(others))]


def changes_of(states: Sequence[MemberState], voters_max: int) -> tuple[MemberChange, ...]:
    return plan_role_changes(
        states, voters_max=voters_max, replace_after_s=REPLACE_AFTER_S, alive_within_s=ALIVE_WITHIN_S
    )


def voters_of(states: Sequence[MemberState]) -> set[str]:
    return {standing.node_id for standing in states if standing.voter}


def changed(states: Sequence[MemberState], changes: Sequence[MemberChange]) -> list[MemberState]:
    """The standings after the changes, made by the code that makes them in a cluster, the joint way where it must."""
    members = frozenset(standing.node_id for standing in states)
    before = Membership(voters=frozenset(voters_of(states)), learners=members - voters_of(states))
    after = apply_change(before, MembershipChange(tuple(changes)), 1)
    if after.joint:
        after = apply_change(after, MembershipChange(), 2)
    return [dataclasses.replace(standing, voter=standing.node_id in after.voters) for standing in states]


VOTERS_MAX = st.integers(1, 7)

WITHOUT_THREE_ZONES = clusters([""]) | clusters(["1", "2"])
"""Clusters in which no vote is moved or withheld for the sake of zones. ``test_zones.py`` covers the others."""


@pytest.mark.portable
@given(WITHOUT_THREE_ZONES, VOTERS_MAX)
def test_the_number_of_voters_stays_within_bounds(states: list[MemberState], voters_max: int) -> None:
    """An even number may shrink by one, and an odd number never shrinks. It never grows beyond ``voters_max``."""
    before = voters_of(states)
    changes = changes_of(states, voters_max)
    after = voters_of(changed(states, changes)) if changes else before
    assert len(before) - (len(before) % 2 == 0) <= len(after) <= max(voters_max, len(before))


@pytest.mark.portable
@given(clusters(), VOTERS_MAX)
def test_role_changes_converge(states: list[MemberState], voters_max: int) -> None:
    """Planning again after the changes yields nothing, so roles do not flap."""
    changes = changes_of(states, voters_max)
    if changes:
        assert () == changes_of(changed(states, changes), voters_max)


@pytest.mark.portable
@given(clusters(), VOTERS_MAX)
def test_role_changes_keep_a_live_majority(states: list[MemberState], voters_max: int) -> None:
    """Whenever a change is proposed, both the old and the new voters have a live majority."""
    changes = changes_of(states, voters_max)
    if changes:
        after = voters_of(changed(states, changes))
        keeping_up = [dataclasses.replace(one, caught_up=True) if one.voter else one for one in states]
        assert quorum_risk(keeping_up, after, alive_within_s=ALIVE_WITHIN_S) is None


@pytest.mark.portable
@given(WITHOUT_THREE_ZONES, VOTERS_MAX)
def test_only_eligible_learners_are_promoted_and_only_gone_voters_demoted(
    states: list[MemberState], voters_max: int
) -> None:
    """An eligible learner is promotable, alive and caught up. At most one silent voter is demoted before
    ``replace_after_s``.
    """
    early = 0
    known = {standing.node_id: standing for standing in states}
    for change in changes_of(states, voters_max):
        member = known[change.node_id]
        if change.kind is ChangeKind.ADD_VOTER:
            assert not member.voter
            assert member.promotable
            assert member.caught_up
            assert member.silent_s < ALIVE_WITHIN_S
        else:
            assert ChangeKind.ADD_LEARNER is change.kind
            assert member.voter
            assert member.silent_s >= SILENT_TIMEOUTS * ALIVE_WITHIN_S
            early += member.silent_s < REPLACE_AFTER_S
    assert early <= 1


@pytest.mark.portable
@given(clusters(), VOTERS_MAX, st.randoms(use_true_random=False))
def test_the_order_of_the_members_makes_no_difference(
    states: list[MemberState], voters_max: int, order: random.Random
) -> None:
    shuffled = list(states)
    order.shuffle(shuffled)
    assert changes_of(states, voters_max) == changes_of(shuffled, voters_max)


@given(WITHOUT_THREE_ZONES, VOTERS_MAX)
def test_eligible_learners_fill_every_vacancy(states: list[MemberState], voters_max: int) -> None:
    """With a live quorum, an eligible learner is left over only if ``voters_max`` is reached and no voter is lost."""
    if quorum_risk(states, voters_of(states), alive_within_s=ALIVE_WITHIN_S) is not None:
        return
    changes = changes_of(states, voters_max)
    after = changed(states, changes) if changes else states
    left_over = [
        member
        for member in after
        if not member.voter and member.promotable and member.caught_up and member.silent_s < ALIVE_WITHIN_S
    ]
    if left_over:
        assert len(voters_of(after)) >= voters_max
        assert not [member for member in after if member.voter and member.silent_s >= REPLACE_AFTER_S]
