"""Lazy learners, an optimization: they receive entries together with the commit index, and acknowledge them once per
tick (see replikv/raft/replication.py).
"""

import dataclasses

import pytest
from network import Network, Peer, only, voters

from replikv.raft.membership import ChangeKind, MemberChange, MembershipChange
from replikv.raft.messages import AppendEntries, AppendEntriesResponse, Heartbeat


def cluster(lazy_on="12345", **config):
    """Return the voters 1, 2 and 3, the lazy learner 4 and the ordinary learner 5, led by 1 and at rest."""
    members = dataclasses.replace(voters(*"12345"), voters=frozenset("123"), learners=frozenset("45"))
    members = members.with_records({"4": dataclasses.replace(members.members["4"], attributes={"lazy": "yes"})})
    peers = {
        node_id: Peer(
            node_id,
            members,
            lazy_learner=(lambda record: "lazy" in record.attributes) if node_id in lazy_on else None,
            **config,
        )
        for node_id in "12345"
    }
    peers["1"].sends_commit = False  # the tests call announce()
    network = Network(peers)
    network.campaign("1")
    announce(network)
    network.sent.clear()
    return network


def announce(network):
    network["1"].node.send_commit()
    network.settle()


def write(network, *payloads):
    for payload in payloads:
        network.propose("1", payload)
        announce(network)


def tick(network, *node_ids):
    for node_id in node_ids:
        network[node_id].node.tick()
        network.settle()


def traffic(network, node_id):
    return [message for message in network.sent if node_id in (message.to, message.sender)]


def match(network):
    return network["1"].raft.tracker.progress["4"].match


def test_a_write_takes_one_message_instead_of_three():
    network = cluster()
    write(network, b"a", b"b", b"c")
    assert [b"a", b"b", b"c"] == network["4"].payloads == network["5"].payloads
    assert (3, 9) == (len(traffic(network, "4")), len(traffic(network, "5")))


def test_one_acknowledgement_per_tick_covers_all_entries():
    network = cluster()
    write(network, b"a", b"b", b"c")
    tick(network, "4", "4")
    assert [4] == [message.index for message in only(traffic(network, "4"), AppendEntriesResponse)]
    assert 4 == match(network)


def test_a_proposal_sends_a_lazy_learner_only_committed_entries():
    network = cluster()
    network.propose("1", b"a")
    assert [] == traffic(network, "4")
    network.propose("1", b"b")
    assert ([b"a"], 1) == (network["4"].payloads, len(traffic(network, "4")))
    assert 2 == network["4"].raft.log.last_index()


@pytest.mark.parametrize(
    "window", [{"inflight_messages_max": 1}, {"inflight_messages_max": 3}, {"inflight_bytes_max": 25}]
)
def test_a_full_window_does_not_wait_for_a_tick(window):
    network = cluster(**window)
    for count in range(1, 10):
        write(network, bytes(10))
        assert count == len(network["4"].payloads)


def test_a_large_commit_arrives_without_waiting_for_acknowledgements():
    network = cluster(message_bytes_max=1)
    network.hold(AppendEntriesResponse)
    for _ in range(5):
        network.propose("1", b"x")
    held = network.held[:]
    network.recover()
    network.cut("1", "4")
    network.settle(*held)
    announce(network)
    assert 5 == sum(len(message.entries) for message in only(traffic(network, "4"), AppendEntries))


def test_catching_up_does_not_wait_for_a_tick():
    network = cluster(message_bytes_max=60, inflight_messages_max=2)
    network.isolate("4")
    write(network, *[bytes(10)] * 20)
    network["1"].node.report_unreachable("4")
    network.recover()
    network.beat("1")
    write(network, b"last")
    assert 21 == len(network["4"].payloads)


def test_a_probe_is_acknowledged_at_once():
    network = cluster()
    network.isolate("4")
    write(network, b"a")
    network["1"].node.report_unreachable("4")
    network.recover()
    network.beat("1")
    assert 2 == match(network)


def test_a_lost_append_is_resent_without_a_new_proposal():
    """Liveness: the leader retries until the learner has the entry (paper 5.3)."""
    network = cluster()
    network.isolate("4")
    write(network, b"a")
    network.recover()
    tick(network, *"1" * 5)
    assert [b"a"] == network["4"].payloads


def test_a_delayed_acknowledgement_causes_no_extra_heartbeats():
    network = cluster()
    for _ in range(14):
        write(network, b"a")
        tick(network, "1", "4")
    assert 2 == len(only(traffic(network, "4"), Heartbeat))  # as many as when it is idle


def test_the_learner_does_not_lag_while_nothing_can_be_committed():
    network = cluster()
    network.isolate("2")
    network.isolate("3")
    network.propose("1", b"a")
    tick(network, *"1" * 5)
    assert (2, []) == (match(network), network["4"].payloads)


def test_an_empty_entry_is_acknowledged_at_once():
    network = cluster()
    write(network, b"a", b"")
    assert 3 == match(network)


def test_a_promoted_learner_counts_towards_the_quorum_without_a_tick():
    network = cluster()
    write(network, b"a")
    network["1"].node.propose_membership(MembershipChange((MemberChange(ChangeKind.ADD_VOTER, "4"),)))
    network.settle()
    announce(network)
    network.isolate("3")
    write(network, b"b")
    assert b"b" == network["1"].payloads[-1]


def test_a_removed_lazy_learner_learns_of_its_removal():
    network = cluster(message_bytes_max=1)
    write(network, b"a")
    network["1"].node.propose_membership(MembershipChange((MemberChange(ChangeKind.REMOVE, "4"),)))
    network.settle()
    assert "4" not in network["4"].raft.membership.ids


def test_a_delayed_acknowledgement_is_dropped_in_a_new_term():
    network = cluster()
    write(network, b"a")
    network["4"].step(Heartbeat(to="4", sender="2", term=2))
    assert [] == network["4"].tick()


@pytest.mark.parametrize("lazy_on", ["1", "4"])
def test_only_one_side_needs_to_know_about_lazy_learners(lazy_on):
    network = cluster(lazy_on, inflight_messages_max=2)
    for count in range(1, 6):
        write(network, b"a")
        assert count == len(network["4"].payloads)
    assert 6 == match(network)
