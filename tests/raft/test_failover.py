"""Fast failover: an optimization that elects a new leader without waiting for the election timeout, after a report that
the leader's process has exited (see replikv/raft/failover.py).
"""

import itertools

import pytest
from network import net

from replikv.raft.roles import Role


def led_by_1(count=3, **config):
    network = net(*[{}] * count, **config)
    for peer in network:
        peer.raft.leader_contact_elapsed = 10  # no promise of an earlier run
    network.campaign("1")
    network.beat("1")
    return network


def report(network, node_ids):
    for node_id in node_ids:
        network[node_id].node.report_down("1")
        network.settle()


def successors(network):
    return [(peer.raft.id, peer.raft.term) for peer in network if peer.raft.role is Role.LEADER][1:]


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("order", ["23", "32", *map("".join, itertools.permutations("2345"))])
def test_the_voter_with_the_lowest_id_is_elected_without_a_tick(order):
    """Optimization: failover is immediate, regardless of the order in which the voters learn that the leader
    is down.
    """
    network = led_by_1(len(order) + 1)
    network.isolate("1")
    report(network, order)
    assert [("2", 2)] == successors(network)


@pytest.mark.parametrize("order", ["23", "32"])
def test_the_voter_with_the_longer_log_is_elected_without_a_tick(order):
    """Optimization: a voter campaigns as soon as it has rejected the pre-vote of the voter ahead of it in line."""
    network = led_by_1()
    network.cut("1", "2")
    network.propose("1", b"last")
    network.isolate("1")
    report(network, order)
    assert [("3", 2)] == successors(network)


def test_the_second_voter_campaigns_after_two_ticks_if_the_first_is_down():
    """Optimization: the voters campaign one after another, which avoids a split vote."""
    network = led_by_1(5)
    network.isolate("1")
    network.isolate("2")
    report(network, "345")
    for _ in range(2):
        network.settle(*(message for node_id in "543" for message in network[node_id].tick()))
    assert [("3", 2)] == successors(network)


@pytest.mark.parametrize(("count", "flapping"), [(3, "2"), (3, "3"), (5, "23")])
def test_false_reports_on_a_minority_do_not_depose_the_leader(count, flapping):
    """Liveness: a report that the leader is down does not change any term, and the next heartbeat reverts it."""
    network = led_by_1(count)
    for _ in range(30):
        report(network, flapping)
        network.settle(*(message for peer in [*network][1:] for message in peer.tick()))
        network.settle(*network["1"].tick())
    assert {("1", 1)} == {(peer.raft.leader, peer.raft.term) for peer in network}


def test_fast_failover_is_disabled_by_read_leases():
    """Safety: no leader is elected within an election timeout, because the old leader may still be serving reads under
    its lease (thesis 6.4.1).
    """
    network = led_by_1(read_lease=True)
    network.isolate("1")
    report(network, "23")
    network.settle(*network["2"].tick(9), *network["3"].tick(9))
    assert [] == successors(network)
