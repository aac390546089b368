"""A join ends with the running process as the member, despite a delayed request or a lagging member's refusal."""

import math

import pytest
from support.simulated import can_write, machines, start

from replikv import WrongClusterError
from replikv.peer.bootstrap.rejoining import Rejoin
from replikv.peer.membership.messages import JoinRequest
from replikv.peer.runtime import Runtime
from replikv.raft.membership import ChangeKind, MemberChange, MembershipChange
from replikv.testing.simulator.network import between


@pytest.mark.parametrize("in_memory", [True, False])
def test_a_peer_that_is_replaced_before_its_first_snapshot_joins_again(monkeypatch, in_memory):
    """Otherwise it would replicate, and be promoted, while the membership records the dead process's incarnation."""
    send, answers = Runtime.send_first_snapshot, []

    async def send_after_a_stale_request(runtime, channel, node_id, index):
        if not answers:
            record = runtime.admission.membership.members[node_id]
            stale = JoinRequest(node_id, "dead", record.address, "", {**record.attributes, "replaces": "yes"})
            answers.append(await runtime.membership_changes.submit(stale, runtime.driver.deadline()))
            await runtime.driver.barriers.wait_applied(answers[0].index, runtime.driver.deadline())
            writer.processes[0].spawn(lambda process: process.cluster.store.put("key", 1))
            index = answers[0].index + 1
        await send(runtime, channel, node_id, index)

    with machines(in_memory=in_memory) as (simulation, hosts):
        writer, _, host = start(simulation, hosts)
        monkeypatch.setattr(Runtime, "send_first_snapshot", send_after_a_stale_request)
        host.lose_disk()

        assert can_write(simulation, host)
        assert answers
        assert simulation.advance_until(lambda: host.node_id in simulation.oracle.membership.voters, 10.0)
        assert host.node.incarnation == simulation.oracle.membership.members[host.node_id].incarnation


def test_a_learner_that_delayed_requests_replace_and_add_again_may_rejoin():
    """A refusal from between the two changes can arrive after the second."""
    with machines(in_memory=True, voters_max=3, spares=1) as (simulation, hosts):
        leader, *_ = start(simulation, hosts[:3])
        [host] = start(simulation, hosts[3:])
        record = leader.node.raft.membership.members[host.node_id]
        heal = partition(simulation, host, hosts)
        for incarnation in ("dead", record.incarnation):
            add_learner(leader, host, incarnation)
            simulation.advance(0.1)
        assert simulation.oracle.is_member(host.node)

        process = host.processes[0]
        decisions = process.cluster._runner.created_peer.supervisor.runtime.decisions
        process.do(lambda: decisions._decide(Rejoin("it was refused")))
        heal()

        assert simulation.advance_until(lambda: record.incarnation != host.node.incarnation, 10.0)
        assert can_write(simulation, host)


def add_learner(leader, host, incarnation):
    """Make the change that a join request from that incarnation of the host would cause."""
    attributes = leader.node.raft.membership.members[host.node_id].attributes
    change = MemberChange(ChangeKind.ADD_LEARNER, host.node_id, host.address, incarnation, attributes)
    leader.processes[0].do(lambda: leader.node.driver.node.propose_membership(MembershipChange((change,))))


def test_an_initial_member_that_is_replaced_before_its_first_entry_joins_again():
    """Until it is refused, it would answer vote requests. The simulator must not mistake that for a lost disk."""
    with machines() as (simulation, hosts):
        host = hosts[2]
        host.enable()
        assert simulation.advance_until(lambda: host.node, 1.0)
        host.node.driver.accepts = lambda message: False
        leader, _ = start(simulation, hosts[:2])
        process = host.processes[0]
        runtime = process.cluster._runner.created_peer.supervisor.runtime
        assert simulation.oracle.is_member(host.node)

        add_learner(leader, host, "dead")
        assert simulation.advance_until(lambda: not simulation.oracle.is_member(host.node), 1.0, 0.0001)
        process.do(lambda: runtime.record_hello(leader.node.driver.admission.hello()))

        assert can_write(simulation, host)


def partition(simulation, host, others):
    return simulation.site.network.partition(between([host], others), math.inf, "test")


def remove_unseen(simulation, hosts):
    """Have a host removed as unresponsive, and let it rejoin where one member cannot see that."""
    *majority, lagging, host = hosts
    reconnect = partition(simulation, host, [*majority, lagging])
    assert simulation.advance_until(lambda: host.node_id not in lagging.node.raft.membership.ids, 20.0)
    partition(simulation, lagging, majority)
    reconnect()
    return majority, host


def restart_beside_the_lagging_member(simulation, host, majority):
    partition(simulation, host, majority)
    host.start()
    simulation.advance(1.0)
    simulation.site.network.heal()


def test_a_peer_killed_while_rejoining_gets_back_in_although_a_lagging_member_says_that_it_is_removed():
    """With ``members=`` alone, it restarts as an empty initial member, under the incarnation that was just recorded."""
    with machines(start="members", peers=5, remove_after_s=5.0, crashes=1.0) as (simulation, stopped):
        majority, host = remove_unseen(simulation, start(simulation, list(stopped)))
        files = host.volume.disk.files
        assert simulation.advance_until(lambda: all(path.name != "meta" for path in files()), 4.0, 0.0002)
        host.kill()
        restart_beside_the_lagging_member(simulation, host, majority)

        assert simulation.advance_until(lambda: host.ready, 20.0)
        assert can_write(simulation, host)


def test_an_empty_peer_does_not_replace_a_member_because_a_lagging_member_says_that_it_is_removed():
    with machines(start="members", peers=5, remove_after_s=5.0, crashes=1.0) as (simulation, stopped):
        majority, host = remove_unseen(simulation, start(simulation, list(stopped)))
        assert simulation.advance_until(lambda: host.node_id in simulation.oracle.membership.voters, 3.0)
        incarnation, host.errors = host.node.incarnation, []
        host.lose_disk()
        restart_beside_the_lagging_member(simulation, host, majority)

        assert simulation.advance_until(lambda: host.errors, 20.0)
        assert isinstance(host.errors[0], WrongClusterError)
        assert incarnation == simulation.oracle.membership.members[host.node_id].incarnation
