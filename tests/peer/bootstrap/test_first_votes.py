"""When an empty member that was started with ``join=`` votes, and when it starts the first election."""

import pytest

from replikv.peer.bootstrap.static import StaticBootstrap
from replikv.raft.membership import Membership
from replikv.raft.messages import Heartbeat, RequestVote
from replikv.transport.base import Hello

MEMBERS = Membership.of_voters({"a": "a", "b": "b", "c": "c"})


def hello(node_id, state):
    """An "unbound" member has data, and a "bound" one has also applied the members' incarnations."""
    attributes = {"empty": "yes"} if state == "empty" else {}
    return Hello(
        cluster_id="", node_id=node_id, incarnation="", bound_index=5 * (state == "bound"), attributes=attributes
    )


def bootstrap_of(node_id, reports):
    bootstrap = StaticBootstrap(node_id, MEMBERS, 0.0, waits_for_all=True)
    for other, state in reports.items():
        bootstrap.record_hello(hello(other, state))
    return bootstrap


def request(sender, term, *, pre_vote=False):
    return RequestVote(to="c", sender=sender, term=term, last_index=0, last_term=0, pre_vote=pre_vote)


@pytest.mark.parametrize(
    ("reports", "admitted_by", "message", "accepts"),
    [
        pytest.param({}, "", request("a", 1, pre_vote=True), True, id="the first member starts the cluster"),
        pytest.param({}, "", request("a", 2, pre_vote=True), False, id="it has been through an election"),
        pytest.param({}, "", request("a", 1), False, id="this peer may have forgotten its vote in that election"),
        pytest.param(
            {"a": "empty", "b": "empty"}, "ab", request("b", 1, pre_vote=True), False, id="another member tries to"
        ),
        pytest.param({"b": "bound"}, "b", request("b", 2), True, id="a member that knows the original admits it"),
        pytest.param({"b": "bound"}, "", request("b", 2), False, id="that member has not admitted it"),
        pytest.param({"b": "unbound"}, "b", request("b", 2), False, id="a member that knows nobody admits it"),
        pytest.param({"a": "empty", "b": "unbound"}, "b", request("b", 2), True, id="and the third is empty"),
        pytest.param({"a": "unbound", "b": "unbound"}, "ab", request("b", 2), True, id="and the third admits it"),
        pytest.param({"a": "bound", "b": "unbound"}, "b", request("b", 2), False, id="but the third refuses it"),
        pytest.param({}, "", Heartbeat(to="c", sender="b", term=2, commit=0), True, id="it follows any leader"),
    ],
)
async def test_an_empty_member_votes_only_if_it_cannot_have_voted_before(reports, admitted_by, message, accepts):
    assert accepts == bootstrap_of("c", reports).accepts(message, admitted_by.__contains__)


async def test_an_empty_member_accepts_the_first_members_vote_request_after_its_pre_vote():
    bootstrap = bootstrap_of("c", {})
    bootstrap.accepts(request("a", 1, pre_vote=True), lambda _: False)

    assert bootstrap.accepts(request("a", 1), lambda _: False)


async def test_a_member_has_to_admit_an_empty_peer_again_once_it_knows_the_incarnations():
    bootstrap, states = bootstrap_of("c", {}), ["empty", "unbound", "bound", "bound"]

    assert [False, False, True, False] == [bootstrap.record_hello(hello("b", state)) for state in states]


@pytest.mark.parametrize(
    ("node_id", "reports", "join_checked", "starts"),
    [
        pytest.param("a", {"b": "empty", "c": "empty"}, True, True, id="all members are empty"),
        pytest.param("a", {"b": "empty", "c": "empty"}, False, False, id="join= may lead to a cluster"),
        pytest.param("a", {"b": "empty"}, True, False, id="a member is silent"),
        pytest.param("a", {"b": "empty", "c": "unbound"}, True, False, id="a member has data"),
        pytest.param("b", {"a": "empty", "c": "empty"}, True, False, id="it is not the first member"),
    ],
)
async def test_only_the_first_member_of_an_empty_cluster_starts_it(node_id, reports, join_checked, starts):
    bootstrap = bootstrap_of(node_id, reports)
    bootstrap.join_checked = join_checked

    assert starts == bootstrap.can_start
