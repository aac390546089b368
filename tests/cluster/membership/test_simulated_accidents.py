"""Coinciding faults: disks hang, are lost or come back while other members lag or are partitioned."""

import dataclasses
import itertools
import math
import sys

import pytest
import trio
from support.simulated import can_write, can_write_with_new_pod, machines, start
from support.tiers import slow

from replikv import UnavailableError
from replikv.peer.membership.description import Description
from replikv.raft.messages import RequestVote
from replikv.testing.simulator.drills.cluster import DrillCluster, runtime_of
from replikv.testing.simulator.network import between


def has_heard(host, other):
    return host.node is not None and host.node.driver.admission.hello_of(other.node_id) is not None


def is_stranded(host):
    process, hellos = host.processes[0], []
    process.do(lambda: hellos.append(process.cluster._runner.peer.supervisor.connections.hello()))
    return Description.of_hello(hellos[0]).stranded is not None


def cut_off(simulation, *hosts):
    """Returns the function that reconnects them."""
    return simulation.site.network.partition(between(hosts, simulation.site.hosts), math.inf, "test")


@pytest.mark.fast_cases(first=0)
@pytest.mark.parametrize("in_memory", [False, slow(True)])
def test_a_member_that_missed_the_bootstrap_starts_no_second_cluster(in_memory):
    """It heard earlier that the first member was empty. Much later, it hears the same from a member that has lost its
    data.
    """
    with machines(in_memory=in_memory) as (simulation, (first, second, third)):
        first.enable()
        third.enable()
        simulation.advance(1.0)
        reconnect_third = cut_off(simulation, third)
        second.enable()
        assert can_write(simulation, first)
        simulation.advance(6.0)
        reconnect_first = cut_off(simulation, first)
        second.lose_disk()
        reconnect_third()

        assert not can_write(simulation, third, 8.0)
        assert "waiting for n1 to start the first election" in third.doctor_findings()[0]

        reconnect_first()
        assert simulation.recover()
        assert all("n1" in process.cluster.store for process in simulation.site.processes())


@pytest.mark.fast_cases(first=0)
@pytest.mark.parametrize("seed", [1, *map(slow, range(2, 8))])
def test_a_bootstrap_completes_after_all_members_restart_during_its_first_election(seed):
    with machines(seed=seed) as (simulation, hosts):
        for host in hosts:
            host.enable()
        assert simulation.advance_until(lambda: hosts[0].volume.durable.hard_state.term, 5.0, 0.0005)
        for host in hosts:
            host.cut_power()
        assert simulation.recover()


def bootstrap_without_third(simulation, first, second, third):
    """Cut off the third member just after its hello, so that it stays empty. Return the function that reconnects it."""
    third.enable()
    second.enable()
    simulation.advance(1.0)
    first.enable()
    assert simulation.advance_until(lambda: has_heard(first, third), 1.0, 0.0005)
    reconnect_third = cut_off(simulation, third)
    assert can_write(simulation, first)
    simulation.advance(5.0)
    return reconnect_third


@pytest.mark.slow
def test_an_empty_voter_keeps_its_vote_when_it_meets_an_emptied_member():
    """It was partitioned just after the members exchanged hellos, and the first member needs its vote."""
    with machines(in_memory=True) as (simulation, (first, second, third)):
        reconnect_third = bootstrap_without_third(simulation, first, second, third)
        reconnect_first = cut_off(simulation, first)
        second.kill()
        reconnect_third()
        simulation.advance(6.0)
        reconnect_first()

        assert simulation.recover()


@pytest.mark.portable
def test_a_disk_that_returns_after_an_empty_start_restores_the_majority():
    """The third disk hangs in an idle cluster, so nothing shows that the leader could not commit a replacement."""
    with machines() as (simulation, hosts):
        leader, late, hung = start(simulation, hosts)
        hung.volume.hang(simulation.now, math.inf)
        real = late.volume
        late.lose_disk()
        late.start()
        simulation.advance(5.0)
        late.kill()
        late.insert(real)

        assert can_write(simulation, leader)
        assert not late.node.driver.outdated


@pytest.mark.portable
def test_a_peer_recovers_if_its_disk_returns_while_the_replacement_is_being_committed():
    """By the time the change is committed, the peer is following the leader, and its connections stay open."""
    with machines(write_s=0.05, delay_s=0.01) as (simulation, hosts):
        leader, late, slow_follower = start(simulation, hosts)
        real, changed = late.volume, leader.node.raft.pending_membership_index
        late.lose_disk()
        late.start()
        assert simulation.advance_until(lambda: leader.node.raft.pending_membership_index > changed, 5.0, 0.001)
        for host in (leader, slow_follower):
            host.volume.hang(simulation.now, 0.8)
        late.kill()
        late.insert(real)
        late.start()

        assert simulation.recover()
        assert not simulation.counts["peers ended by WrongClusterError"]


@pytest.mark.slow
def test_a_worker_may_get_the_address_of_another_hosts_worker():
    with machines(start="expect", workers=1) as (simulation, hosts):
        start(simulation, hosts)
        for host in hosts:
            host.cut_power()
        for host, address in zip(hosts, [host.address for host in (*hosts[1:], hosts[0])], strict=True):
            host.move(address)
        simulation.site.publish()

        assert simulation.recover()


def test_a_voter_is_not_removed_if_the_quorum_would_need_a_disk_that_hangs():
    with machines() as (simulation, hosts):
        leader, working, hung = start(simulation, hosts)
        hung.volume.hang(simulation.now, math.inf)
        errors = []

        async def remove(process):
            with pytest.raises(UnavailableError) as caught:
                await process.cluster.remove_member(working.node_id)
            errors.append(str(caught.value))

        leader.processes[0].spawn(remove)
        assert simulation.advance_until(lambda: errors, 10.0)
        assert f"needs {hung.node_id} to store new entries" in errors[0]
        assert can_write(simulation, leader, 1.0)


@pytest.mark.fast_cases(first=0)
@pytest.mark.parametrize("pause_s", [slow(0.0), 2.5])
def test_a_late_refusal_does_not_stop_a_member_that_was_killed_while_joining(pause_s):
    """It restarts empty. A lagging member refuses its first hello, either immediately or long after it has
    caught up.
    """
    with machines(peers=5) as (simulation, hosts):
        _, paused, joining, *_ = start(simulation, hosts)
        paused.processes[0].stalled_until = simulation.now + pause_s
        others = [host for host in hosts if host is not joining]
        simulation.site.network.partition(between([paused], others), pause_s + 2.0, "lagging")
        joining.lose_disk()
        joining.start()
        assert simulation.advance_until(lambda: joining.volume.incarnation, 1.0, 0.0005)
        assert simulation.advance_until(lambda: not joining.volume.incarnation, 2.0, 0.0005)
        joining.kill()
        joining.start()
        simulation.advance(pause_s + 2.0)

        assert simulation.recover()
        assert not simulation.counts["peers ended by WrongClusterError"]


@pytest.mark.portable
def test_an_initial_member_deleted_before_its_first_connection_is_replaced_and_removed():
    """It never announced that it is ephemeral."""
    with machines(start="expect", ephemeral=True) as (simulation, hosts):
        for host in hosts:
            host.settings = dataclasses.replace(host.settings, memory_member_remove_after_s=5.0)
            host.enable()
        assert simulation.advance_until(lambda: any(host.node for host in hosts), 5.0, 0.0005)
        gone = next(host for host in hosts if host.node is None)
        founder = next(host for host in hosts if host.node is not None)
        assert gone.node_id in founder.node.raft.membership.voters
        gone.delete(gracefully=False)
        simulation.site.add_host().enable()

        assert simulation.advance_until(lambda: gone.node_id not in founder.node.raft.membership.ids, 20.0)


@pytest.mark.portable
def test_a_learner_replaces_a_voter_that_stops_while_another_is_down():
    with machines(in_memory=True, spares=1, voters_max=3) as (simulation, hosts):
        leader, stopping, dead = start(simulation, hosts[:3])
        start(simulation, hosts[3:])
        dead.down = stopping.down = True
        dead.kill()
        simulation.advance(2.0)
        stopping.stop(stopping.processes[0])
        assert simulation.advance_until(lambda: not stopping.processes, 3.0)

        assert can_write(simulation, leader, 3.0)


@pytest.mark.slow
def test_a_restart_frees_the_leases_of_a_peer_that_had_rejoined():
    with machines() as (simulation, hosts):
        leader, host, _ = start(simulation, hosts)
        host.lose_disk()
        assert can_write(simulation, host)

        async def hold(process):
            async with process.cluster.store.lease(60):
                await trio.sleep_forever()

        host.processes[0].spawn(hold)
        leases = leader.node.replica.map.leases
        simulation.advance(1.0)
        assert 1 == len(leases)
        host.kill()
        host.start()

        assert simulation.advance_until(lambda: not len(leases), 3.0)


@pytest.mark.slow
def test_a_member_that_is_removed_from_an_idle_cluster_frees_its_leases():
    """The leader of an idle cluster checks its connections every 30 ticks. The removal comes just before the next
    check.
    """
    with machines(write_s=0.001, spares=1, voters_max=3) as (simulation, hosts):
        leader, host = start(simulation, hosts)[0], hosts[-1]
        host.errors = []

        async def hold(process):
            async with process.cluster.store.lease(60):
                await trio.sleep_forever()

        host.processes[0].spawn(hold)
        simulation.advance(5.5)
        assert simulation.advance_until(lambda: leader.node.driver.ticks % 30 == 27, 4.0, 0.005)
        leader.processes[0].spawn(lambda process: process.cluster.remove_member(host.node_id))

        assert simulation.advance_until(lambda: not len(leader.node.replica.map.leases), 2.0)


@pytest.mark.slow
def test_an_initial_member_rejoins_when_the_cause_of_its_removal_is_forgotten():
    """The initial members of a cluster with ``expect=`` are bound at index 0."""
    with machines(start="expect", peers=4, remove_after_s=5.0, trailing_entries=1) as (simulation, hosts):
        *others, host = start(simulation, hosts)
        cluster = DrillCluster(simulation.site)
        host.down, host.start_mode = True, "join"
        host.kill()
        cluster.expect(lambda: host.node_id in simulation.oracle.removed, "it is still a member")
        cluster.compact(others)
        for other in others:
            other.kill()
        cluster.write(others[0], 1)
        cluster.start(host)

        assert can_write(simulation, host)


@pytest.mark.slow
def test_a_survivor_that_restarts_with_an_outdated_disk_does_not_block_recovery():
    with machines(start="expect", ephemeral=True, founding_timeout_s=0.5, peers=4) as (simulation, hosts):
        *victims, survivor, outdated = start(simulation, hosts)
        simulation.oracle.closed = True
        copy = outdated.volume.copy(outdated.random)
        assert can_write(simulation, outdated)
        outdated.kill()
        outdated.insert(copy)
        outdated.start()
        assert simulation.advance_until(
            lambda: outdated.processes[0].nodes and outdated.processes[0].node.driver.outdated, 2.0, 0.001
        )
        for host in victims:
            host.delete(gracefully=False)
        simulation.advance(0.5)
        outdated.kill()

        assert can_write(simulation, survivor)


@pytest.mark.slow
def test_a_survivor_answers_hellos_while_it_recovers_the_quorum():
    pods = {"start": "expect", "ephemeral": True, "founding_timeout_s": 0.5, "write_s": 0.02}
    with machines(**pods) as (simulation, hosts):
        survivor, *victims = start(simulation, hosts)
        simulation.oracle.closed = True
        for host in victims:
            host.delete(gracefully=False)

        async def greet(process):
            while True:
                process.cluster._runner.peer.supervisor.connections.hello()
                await trio.sleep(0.002)

        survivor.processes[0].spawn(greet)
        assert simulation.advance_until(lambda: simulation.counts["quorum recoveries"], 15.0)
        assert can_write_with_new_pod(simulation, survivor)
        assert (1, 1) == (simulation.counts["quorum recoveries"], survivor.starts)


@pytest.mark.slow
def test_a_peer_stops_being_stranded_as_soon_as_it_has_a_leader():
    """A stranded peer has been leaderless for long enough to take part in a quorum recovery. The new leader may add a
    member, and be gone again before this peer's next tick.
    """
    with machines(start="expect", ephemeral=True, founding_timeout_s=0.5) as (simulation, hosts):
        *_, host = start(simulation, hosts)
        reconnect = cut_off(simulation, host)
        assert simulation.advance_until(lambda: is_stranded(host), 5.0)
        reconnect()
        assert simulation.advance_until(lambda: host.node.raft.leader, 5.0, 0.0005)

        assert not is_stranded(host)


@pytest.mark.slow
def test_a_peer_is_still_stranded_if_a_crash_erases_its_new_leader():
    """It is then in the same state as a peer that the leader never reached."""
    with machines(start="expect", ephemeral=True, founding_timeout_s=0.5, write_s=0.02) as (simulation, hosts):
        host, *_ = start(simulation, hosts)
        term, reconnect = host.node.raft.term, cut_off(simulation, host)
        simulation.advance(10.0)
        reconnect()
        assert simulation.advance_until(lambda: host.node.raft.leader, 5.0, 0.0005)
        assert host.node.raft.term > term
        cut_off(simulation, host)
        host.kill()
        host.start()
        simulation.advance(0.5)

        assert (term, True) == (host.node.raft.term, is_stranded(host))


@pytest.mark.slow
def test_a_voter_that_stops_just_after_its_promotion_gives_up_its_vote():
    """Learners are not connected to each other, so it has yet to reach those that were promoted with it."""
    with machines(in_memory=True, peers=1, spares=3, voters_max=5, delay_s=0.01) as (simulation, (first, *others)):
        start(simulation, [first])
        for host in others:
            host.learner = True
        start(simulation, others)
        host, names = others[0], [other.node_id for other in others]
        first.processes[0].spawn(lambda process: process.cluster.change_members(promote=names))
        assert simulation.advance_until(lambda: host.node.raft.membership.is_voter(host.node_id), 2.0, 0.001)
        host.down = True
        host.stop(host.processes[0])

        assert simulation.advance_until(lambda: not host.processes, 3.0)
        assert not simulation.oracle.membership.is_voter(host.node_id)


@pytest.mark.slow
def test_a_peer_on_an_earlier_disk_recovers_even_though_the_others_have_moved():
    """It has only its data directory, with their old addresses. They dial it, and refuse it."""
    with machines() as (simulation, hosts):
        *others, host = start(simulation, hosts)
        former, incarnation = host.volume.copy(host.random), host.node.incarnation
        host.lose_disk()
        assert can_write(simulation, host)
        assert simulation.recover()
        host.down, host.start_mode = True, "directory"
        host.kill()
        simulation.oracle.lost.add(host.volume.incarnation)
        host.insert(former)
        simulation.oracle.reverted(incarnation, host.node_id, sys.maxsize)
        for other in others:
            other.kill()
            other.move()
        simulation.site.publish()
        assert can_write(simulation, others[0])
        host.down = False
        host.start()

        assert can_write(simulation, host)


def roll_back(simulation, host, volume):
    """Restart a host on an earlier copy of its disk, and run until the moment that its peer notices."""
    incarnation, term = host.node.incarnation, host.node.raft.term
    host.kill()
    host.insert(volume)
    simulation.oracle.reverted(incarnation, host.node_id, term)
    host.start()
    assert simulation.advance_until(lambda: host.node and host.node.driver.outdated, 5.0, 0.0005)


@pytest.mark.slow
@pytest.mark.parametrize("delay_ms", [*range(8), 10, 20, 50])
def test_a_rolled_back_peer_recovers_if_it_is_killed_just_as_it_detects_the_rollback(delay_ms):
    """Until the peer has recorded the rollback, the only evidence is in the leader's memory, so the leader must not
    change.
    """
    with machines(write_s=0.01) as (simulation, hosts):
        leader, _, host = start(simulation, hosts)
        former, incarnation, term = host.volume.copy(host.random), host.node.incarnation, leader.node.raft.term
        assert can_write(simulation, host)
        simulation.advance(0.1)
        roll_back(simulation, host, former)
        simulation.advance(delay_ms / 1000)
        host.kill()
        host.start()

        assert can_write(simulation, host)
        assert incarnation != host.node.incarnation
        assert term == leader.node.raft.term


@pytest.mark.slow
def test_a_disk_that_was_rolled_back_to_before_the_first_election_does_not_count_as_empty():
    """Its peer knows that the cluster has existed, so members that lose their disks must not bootstrap a new one."""
    with machines() as (simulation, hosts):
        *others, host = hosts
        host.enable()
        simulation.advance(0.5)
        former = host.volume.copy(host.random)
        start(simulation, hosts)
        assert can_write(simulation, host)
        simulation.advance(0.2)
        roll_back(simulation, host, former)
        reconnect = cut_off(simulation, host)
        simulation.advance(0.3)
        for other in others:
            other.lose_disk()
        reconnect()
        simulation.advance(15.0)

        assert [0, 0] == [other.node.raft.term for other in others]


@pytest.mark.slow
def test_no_peer_in_an_idle_cluster_is_stranded():
    """Idle peers skip most of the work of a tick, here for longer than the cluster waits before a recovery."""
    with machines(start="expect", ephemeral=True, founding_timeout_s=0.5) as (simulation, hosts):
        start(simulation, hosts)

        assert not simulation.advance_until(lambda: any(map(is_stranded, hosts)), 10.0, 0.1)


@pytest.mark.slow
@pytest.mark.parametrize("place", [0, -1], ids=["leader", "follower"])
def test_a_paused_member_rejoins_when_the_cause_of_its_removal_is_forgotten(place):
    """When it resumes, it briefly believes that it still has a leader."""
    with machines(peers=4, remove_after_s=5.0, trailing_entries=1) as (simulation, hosts):
        others = start(simulation, hosts)
        host, cluster = others.pop(place), DrillCluster(simulation.site)
        resumes_at = host.processes[0].stalled_until = simulation.now + 20.0
        reconnect = cut_off(simulation, host)
        cluster.expect(lambda: host.node_id in simulation.oracle.removed, "it is still a member")
        cluster.compact(others)
        for other in others:
            other.kill()
        cluster.write(others[0], 1)
        simulation.advance(resumes_at + 0.3 - simulation.now)
        reconnect()

        assert can_write(simulation, host)
        assert 1 == host.starts


@pytest.mark.slow
def test_a_follower_catches_up_although_the_leader_takes_snapshots_during_the_transfer():
    async def write(process):
        for number in itertools.count():
            await process.cluster.store.put(f"key {number % 40}", bytes(100))
            await trio.sleep(0.05)

    with machines(snapshot_log_entries=8, trailing_entries=1, slow_transfers=True) as (simulation, hosts):
        for host in hosts:
            host.settings = dataclasses.replace(host.settings, snapshot_send_bytes_per_s=2000)
        leader, _, behind = start(simulation, hosts)
        reconnect = cut_off(simulation, behind)
        leader.processes[0].spawn(write)
        simulation.advance(4.0)
        reconnect()

        assert simulation.advance_until(lambda: behind.node.raft.log.committed == leader.node.raft.log.committed, 15.0)


@pytest.mark.portable
def test_an_admission_from_before_the_bootstrap_does_not_let_an_emptied_member_vote():
    """The third member admits the emptied one while both are empty. Their connection is half-open from then on."""
    with machines(in_memory=True) as (simulation, (first, second, third)):
        reconnect_third = bootstrap_without_third(simulation, first, second, third)
        reconnect_first = cut_off(simulation, first)
        second.kill()
        second.start()
        reconnect_third()
        assert simulation.advance_until(lambda: second.processes[0].is_open, 5.0)
        emptied = runtime_of(second)
        assert simulation.advance_until(lambda: emptied.address_book.connected("n3"), 10.0)
        cut_off(simulation, second)
        reconnect_first()
        assert simulation.advance_until(lambda: third.node.driver.admission.hello().bound_index, 3.0)
        assert emptied.address_book.connected("n3")

        second.processes[0].do(emptied.record_hello, third.node.driver.admission.hello())  # the answer to a probe

        request = RequestVote(to="n2", sender="n1", term=9, last_index=0, last_term=0)
        assert not emptied.driver.accepts(request)


@pytest.mark.slow
def test_an_initial_pod_stays_out_when_the_cause_of_its_removal_is_forgotten():
    """It is bound at index 0, like an in-memory peer that has only just started."""
    with machines(start="expect", peers=4, in_memory=True, ephemeral=True) as (simulation, hosts):
        leader, _, _, host = start(simulation, hosts)
        cluster = DrillCluster(simulation.site)
        errors = cluster.expect_exit(host)
        cluster.isolate(host)
        cluster.remove(host, host)
        newcomer = cluster.grow()
        simulation.site.network.heal()
        simulation.site.network.partition(between([host], [*hosts[:4]]), math.inf, "test")

        cluster.expect_removed(host, errors, 10.0)
        assert f"{newcomer.node_id} refused" in str(errors[0])
        assert host.node_id not in leader.node.raft.membership.ids


@pytest.mark.slow
def test_a_disk_with_an_empty_log_rejoins_after_it_was_replaced():
    """Its peer was killed before the first snapshot arrived, so it knows a term, but none of the members."""
    with machines(slow_transfers=True, delay_s=0.01) as (simulation, hosts):
        *_, host = start(simulation, hosts)
        old = host.node.incarnation
        host.lose_disk()
        host.start()
        members = lambda: simulation.oracle.membership.members  # noqa: E731
        assert simulation.advance_until(lambda: members()[host.node_id].incarnation != old, 5.0, 0.001)
        simulation.advance(0.05)
        host.kill()
        host.start()
        assert simulation.advance_until(lambda: host.volume.durable.hard_state.term, 5.0, 0.001)
        assert not host.volume.durable.last_index()
        empty = host.volume
        host.lose_disk()
        assert can_write(simulation, host)
        host.kill()
        simulation.oracle.lost.add(host.volume.incarnation)
        host.insert(empty)
        simulation.oracle.reverted(empty.incarnation, host.node_id, sys.maxsize)
        host.start()

        assert can_write(simulation, host)
        assert not simulation.counts["peers ended by WrongClusterError"]


@pytest.mark.slow
def test_a_removed_member_stays_out_even_if_releasing_its_leases_is_slow():
    """By the time they are released, it has been leaderless for as long as a member that was removed for being
    unreachable, which would rejoin.
    """

    async def hold(process):
        async with process.cluster.store.lease(60):
            try:
                await trio.sleep_forever()
            finally:
                with trio.CancelScope(shield=True):
                    await trio.sleep(4.0)

    with machines(peers=4, remove_after_s=1.0, election_heartbeats=5) as (simulation, hosts):
        leader, *_, host = start(simulation, hosts)
        cluster = DrillCluster(simulation.site)
        errors = cluster.expect_exit(host)
        host.processes[0].spawn(hold)
        simulation.advance(0.5)
        leader.processes[0].spawn(lambda process: process.cluster.remove_member(host.node_id))
        assert simulation.advance_until(lambda: runtime_of(host).removed.is_set(), 2.0, 0.001)
        reconnect = cut_off(simulation, host)
        simulation.advance(3.0)
        reconnect()

        cluster.expect_removed(host, errors, 10.0)


@pytest.mark.slow
def test_an_idle_learner_counts_its_ticks_from_the_first_message_of_a_new_leader():
    with machines(spares=1, voters_max=3, election_heartbeats=10) as (simulation, hosts):
        leader, *_ = start(simulation, hosts[:3])
        (learner,) = start(simulation, hosts[3:])
        simulation.advance(5.0)
        quiescence, clock = learner.node.driver.quiescence, learner.processes[0].current_time
        assert simulation.advance_until(lambda: 0.3 < clock() - quiescence.last_heartbeat_at < 0.4, 5.0, 0.01)
        assert quiescence.sleep_scope is not None
        leader.stop(leader.processes[0])
        assert simulation.advance_until(lambda: learner.node.raft.leader != leader.node_id, 1.0, 0.001)

        assert not simulation.advance_until(lambda: learner.node.raft.leader_contact_elapsed > 1, 0.1, 0.001)


@pytest.mark.slow
@pytest.mark.parametrize("place", [0, -1], ids=["leader", "follower"])
def test_a_peer_is_not_stranded_when_it_resumes_from_a_pause(place):
    with machines(start="expect", ephemeral=True, founding_timeout_s=0.5) as (simulation, hosts):
        process, hellos = start(simulation, hosts)[place].processes[0], []
        process.stalled_until = simulation.now + 4.0
        process.do(lambda: hellos.append(process.cluster._runner.peer.supervisor.connections.hello()))
        assert simulation.advance_until(lambda: hellos, 5.0)

        assert Description.of_hello(hellos[0]).stranded is None


@pytest.mark.slow
def test_a_member_that_has_applied_its_own_removal_needs_no_response_from_the_leader():
    outcomes = []

    async def leave(process):
        with trio.CancelScope(shield=True):
            outcomes.append(await process.cluster.remove_member(host.node_id))

    with machines(spares=1, voters_max=3, delay_s=0.01) as (simulation, hosts):
        leader, *_ = start(simulation, hosts[:3])
        (host,) = start(simulation, hosts[3:])
        host.errors = []
        host.processes[0].spawn(leave)
        proposed = leader.node.raft.pending_membership_index
        assert simulation.advance_until(lambda: leader.node.raft.pending_membership_index > proposed, 1.0, 0.0005)
        list(simulation.site.network.endpoints)[-1].reset()  # the request's connection
        assert simulation.advance_until(lambda: host.errors, 10.0)

        assert [None] == outcomes


@pytest.mark.slow
def test_a_member_that_missed_the_bootstrap_cannot_stop_one_that_the_cluster_has_accepted():
    """It remembers the hello of a disk that was lost before the bootstrap. The leader never saw that disk."""
    with machines(start="members", peers=5) as (simulation, (*others, lagging, emptied)):
        lagging.enable()
        emptied.enable()
        assert simulation.advance_until(lambda: has_heard(lagging, emptied), 2.0)
        cut_off(simulation, lagging)
        emptied.lose_disk()
        emptied.start()
        for host in others:
            host.enable()
        assert simulation.advance_until(lambda: all(has_heard(host, emptied) for host in others), 2.0, 0.001)
        emptied.down = True
        emptied.kill()
        assert can_write(simulation, others[0])
        simulation.advance(1.0)
        simulation.site.network.heal()
        reconnect = simulation.site.network.partition(between([lagging, emptied], others), math.inf, "test")
        emptied.down = False
        emptied.start()
        assert simulation.advance_until(lambda: emptied.processes[0].is_open, 3.0, 0.001)
        assert simulation.advance_until(lambda: lagging.node_id in runtime_of(emptied).refusals, 1.0, 0.001)
        reconnect()

        assert can_write(simulation, emptied)
        assert not simulation.counts["peers ended by WrongClusterError"]
