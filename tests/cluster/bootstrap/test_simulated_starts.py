"""Startup scenarios that depend on the order of events, run with simulated processes."""

import math
import sys

import pytest
from support.simulated import can_write, machines

from replikv.raft.membership import ChangeKind, MemberChange, MembershipChange
from replikv.testing.simulator.network import between


def test_initial_members_whose_lists_differ_in_an_address_bootstrap_one_cluster():
    """One member moved before its first start, and another member's list still has the old address."""
    with machines() as (simulation, (first, second, third)):
        second.enable()
        third.move()
        first.enable()
        third.enable()
        assert simulation.recover()
        assert {third.address} == {node.raft.membership.members["n3"].address for node in simulation.oracle.running()}


@pytest.mark.slow
def test_in_memory_members_bootstrap_again_once_the_last_old_process_is_gone():
    """While that process is running, it has the data, so the restarted members wait to join it."""
    with machines(in_memory=True) as (simulation, hosts):
        for host in hosts:
            host.enable()
        assert simulation.recover()
        simulation.oracle.closed = True
        for host in hosts[1:]:
            host.kill()
            host.start()
        simulation.advance(10.0)
        assert all("joining for" in host.doctor_findings()[0] for host in hosts[1:])
        hosts[0].kill()
        simulation.advance(15.0)
        assert 3 == sum(process.cluster.ready() for process in simulation.site.processes())


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("delay_s", [0.008, 0.01, 0.013])
def test_an_in_memory_member_bootstraps_again_after_hellos_from_processes_that_then_die(delay_s):
    """The old processes die before their refusals arrive, and their successors have different incarnations."""
    with machines(in_memory=True) as (simulation, hosts):
        for host in hosts:
            host.enable()
        assert simulation.recover()
        simulation.oracle.closed = True
        hosts[0].kill()
        hosts[0].start()
        simulation.advance(delay_s)
        for host in hosts[1:]:
            host.cut_power()
            host.start()
        simulation.advance(20.0)
        assert 3 == sum(process.cluster.ready() for process in simulation.site.processes())


@pytest.mark.portable
def test_an_empty_peer_that_is_killed_while_rejoining_recovers():
    """The cluster has committed the peer's next incarnation, but its directory still has the first one."""
    with machines(start="members") as (simulation, (first, second, third)):
        first.enable()
        second.enable()
        assert simulation.recover()
        first.processes[0].spawn(lambda process: process.cluster.remove_member("n3"))
        simulation.advance(5.0)
        assert "n3" not in simulation.oracle.membership.ids
        third.enable()
        while "n3" not in simulation.oracle.membership.ids:
            simulation.advance(0.0005)
        third.kill()
        assert simulation.recover()


@pytest.mark.portable
def test_a_peer_killed_before_its_first_snapshot_is_not_mistaken_for_a_disk_rollback():
    """It restarts empty, with its new incarnation. The leader must not expect it to have the previous incarnation's
    entries.
    """
    with machines() as (simulation, hosts):
        for host in hosts:
            host.enable()
        assert simulation.recover()
        host = next(host for host in hosts if host.node is not simulation.site.leader())
        host.lose_disk()
        while not host.volume.incarnation:
            simulation.advance(0.0005)
        while host.volume.incarnation:
            simulation.advance(0.0005)
        simulation.advance(0.01)
        host.kill()
        assert simulation.recover()
        assert not simulation.counts["disk rollbacks detected"]


@pytest.mark.portable
@pytest.mark.parametrize("seed", range(4))
def test_a_peer_that_applies_an_old_address_of_its_leader_catches_up(seed):
    """The others have moved twice while it was down, and many entries lie between the two moves."""

    async def put(process):
        for number in range(20):
            await process.cluster.store.put("key", number)

    small = {"message_bytes_max": 100, "inflight_messages_max": 2, "snapshot_log_entries": 1000}
    with machines(seed=seed, **small) as (simulation, (first, second, third)):
        for host in (first, second, third):
            host.enable()
        assert simulation.recover()
        third.enabled = False
        third.kill()
        for _ in range(2):
            for host in (first, second):
                host.kill()
                host.move()
            simulation.site.publish()
            assert simulation.recover()
            first.processes[0].spawn(put)
            simulation.advance(2.0)
        third.enable()
        assert simulation.recover()


@pytest.mark.portable
def test_a_learner_without_a_leader_is_not_ready_and_says_why():
    with machines(spares=1, voters_max=3) as (simulation, (*voters, learner)):
        for host in (*voters, learner):
            host.enable()
        assert simulation.recover()
        simulation.advance(5.0)
        cluster = learner.processes[0].cluster
        assert {"n4"} == simulation.oracle.membership.learners
        assert cluster.ready()
        simulation.site.network.partition(between([learner], voters), 8.0, "cut")
        simulation.advance(2.5)
        assert not cluster.ready()
        simulation.advance(5.0)
        assert "no leader" in learner.doctor_findings()[0]
        assert simulation.recover()
        simulation.advance(1.0)
        assert cluster.ready()


@pytest.mark.portable
def test_a_removed_peer_that_rejoins_tells_the_other_voter_of_its_removal():
    """Only the removed leader knows that the change is committed. The other voter cannot be elected until it knows that
    too.
    """
    with machines(peers=2) as (simulation, hosts):
        for host in hosts:
            host.enable()
        assert simulation.recover()
        removed, other = sorted(hosts, key=lambda host: host.node is not simulation.site.leader())
        leader, change = removed.node, MembershipChange((MemberChange(ChangeKind.REMOVE, removed.node_id),))
        simulation.site.removals.add(removed.node_id)
        leader.process.do(lambda: (leader.driver.node.propose_membership(change), leader.driver.wake()))
        while other.node.raft.log.last_index() < leader.raft.log.last_index():
            simulation.advance(0.0001)
        simulation.site.network.partition([(removed.name, other.name)], 15.0, "one way")
        simulation.advance(14.0)
        assert 1 == simulation.counts["peers ended by RemovedError"]
        assert 2 == len(other.node.raft.membership.voters)
        assert simulation.recover()


def elect_first_leader(simulation, hosts):
    """Start the hosts, and return as soon as the first is the leader, before it has recorded any incarnation."""
    for host in hosts:
        host.enable()
    assert simulation.advance_until(lambda: hosts[0].node and hosts[0].node.raft.log.last_index(), 20.0, 0.001)


@pytest.mark.parametrize("writer", [0, 1], ids=["on the leader", "forwarded"])
def test_the_first_write_survives_a_lost_disk_and_a_restart_of_the_other_members(writer):
    """Only the incarnations in the second member's log keep the empty peer from electing the third, which lags."""
    revisions = []

    async def put(process):
        revisions.append(await process.cluster.store.put("key", "value"))

    with machines(heartbeat_s=1.0, election_heartbeats=5, delay_s=0.0005, jitter_s=0.0005) as (simulation, hosts):
        first, second, third = hosts
        elect_first_leader(simulation, hosts)
        heal = simulation.site.network.partition(between([third], hosts), math.inf, "test")
        simulation.advance(0.1)
        hosts[writer].processes[0].spawn(put)
        assert simulation.advance_until(lambda: revisions, 5.0, 0.001)

        first.lose_disk()
        second.kill()
        third.kill()
        heal()
        for host in hosts:
            host.start()
        simulation.site.network.partition(between([second], [third]), 10.0, "test")
        simulation.advance(3.0)
        third.processes[0].do(third.node.driver.node.campaign)
        simulation.advance(5.0)

        assert not first.node.raft.vote
        assert can_write(simulation, third, 60.0)
        assert "value" == third.processes[0].cluster.store["key"]


def test_a_leader_whose_first_incarnations_were_overwritten_records_them_again_before_a_write(monkeypatch):
    with machines(heartbeat_s=1.0, election_heartbeats=5, delay_s=0.0005, jitter_s=0.0005) as (simulation, hosts):
        first, *others = hosts
        elect_first_leader(simulation, hosts)
        simulation.advance(0.1)
        heal = simulation.site.network.partition(between([first], hosts), math.inf, "test")
        for _ in range(3):  # so that the incarnations come after the end of the next leader's log
            first.processes[0].do(lambda: first.node.driver.node.propose(b""))
        for host in others:  # as if its term ended before its first tick
            monkeypatch.setattr(host.node.driver.voter_manager, "_unrecorded", lambda: None)
        assert simulation.advance_until(lambda: any(host.processes[0].cluster.is_leader for host in others), 60.0)
        second = next(host for host in others if host.processes[0].cluster.is_leader)
        heal()
        assert simulation.advance_until(lambda: first.node.raft.log.last_term() == second.node.raft.term, 30.0)
        second.processes[0].spawn(lambda process: process.cluster.transfer_leadership(first.node_id))
        assert simulation.advance_until(lambda: first.processes[0].cluster.is_leader, 10.0, 0.0005)

        assert can_write(simulation, first, 0.5)
        assert all(record.incarnation for record in first.node.raft.membership.members.values())


def test_a_disk_that_was_replaced_before_any_incarnation_was_recorded_rejoins():
    """Its log identifies no other member, so it cannot tell that the peers that refuse it are in its own cluster."""
    with machines(heartbeat_s=0.5, election_heartbeats=5) as (simulation, hosts):
        first = hosts[0]
        elect_first_leader(simulation, hosts)
        simulation.advance(0.1)
        real = first.volume
        first.lose_disk()
        for host in hosts[1:]:
            host.kill()
            host.start()
        assert can_write(simulation, first, 60.0)

        first.kill()
        simulation.oracle.lost |= first.volume.incarnations
        first.insert(real)
        simulation.oracle.reverted(real.incarnation, first.node_id, sys.maxsize)
        first.start()

        assert can_write(simulation, first, 60.0)
