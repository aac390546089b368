"""A dead leader is replaced immediately, a busy leader transfers leadership, and an idle cluster quiesces."""

import math

import pytest
import trio
from support.clusters import id_of, peer_of, running
from support.simulated import can_write, machines, start

from replikv import Settings, UnavailableError


def compute(cluster, when=lambda cluster: True):
    """Give the peer a clock of processor time that runs while the condition holds."""
    used_s, looked_at = 0.0, trio.current_time()

    def cpu_s():
        nonlocal used_s, looked_at
        used_s += (trio.current_time() - looked_at) * when(cluster)
        looked_at = trio.current_time()
        return used_s

    peer_of(cluster).supervisor.driver.placement.cpu_s = cpu_s


async def test_a_put_does_not_wait_for_an_election_timeout_after_the_leader_is_killed(autojump_clock):
    """The followers were quiescent, and a lease that one of them holds survives."""
    async with running() as peers:
        leader = await peers.leader()
        store = peers.without(leader)[0].store
        async with store.lease(3) as lease:
            await trio.sleep(10)
            await peers.kill(id_of(leader))
            with trio.fail_after(0.05):
                await store.put("key", 1, lease=lease)
            await trio.sleep(10)
            assert 1 == await store.get("key")


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("rested_s", [10.0, 10.33, 11.57, 12.9])
async def test_quiescent_followers_count_all_the_time_since_they_heard_from_the_leader(autojump_clock, rested_s):
    """Every frame is dropped, as when a host dies. Request timeouts also fire on time."""
    async with running() as peers:
        follower = (await peers.followers())[0]
        await trio.sleep(rested_s)
        peers.network.set_faults(loss=1.0)
        await trio.sleep(0.95)
        assert 9 <= peer_of(follower).supervisor.driver.node.raft.leader_contact_elapsed <= 11
        await trio.sleep(1.05)
        assert follower.status().leader is None
        with trio.fail_after(10.01), pytest.raises(UnavailableError):
            await follower.store.get("key")


async def test_an_idle_cluster_runs_few_driver_iterations_and_wakes_immediately(autojump_clock):
    """A follower runs one iteration per heartbeat, and a learner gets few heartbeats. ``doctor()`` reports nothing."""
    async with running() as peers:
        leader = await peers.leader()
        follower = peers.without(leader)[0]
        learner = await peers.join("d", learner=True)
        await trio.sleep(10)
        counters = [peer_of(cluster).supervisor.driver.placement for cluster in (follower, learner)]
        before = [counter.iterations for counter in counters]
        for _ in range(30):
            await trio.sleep(1)
            assert [[]] * 4 == [cluster.doctor() for cluster in peers.all]
        turns = [(counter.iterations - count) / 30 for counter, count in zip(counters, before, strict=True)]
        assert turns[0] < 7
        assert turns[1] < 2
        with trio.fail_after(0.01):
            async with learner.store.watch() as changes:
                await follower.store.put("key", 1)
                assert 1 == (await anext(changes)).value


async def test_leadership_moves_from_a_busy_leader_to_the_idle_voter_and_stays_there(autojump_clock):
    async with running() as peers:
        leader = await peers.leader()
        (busy, idle), term = peers.without(leader), leader.status().term
        compute(leader)
        compute(busy)
        for seconds in (5, 60):
            await trio.sleep(seconds)
            assert (True, term + 1) == (idle.is_leader, idle.status().term)


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("reason", ["all are busy", "chosen by the user", "turned off"])
async def test_a_busy_leader_stays_if_all_are_busy_it_was_chosen_or_moving_is_disabled(autojump_clock, reason):
    async with running(settings=Settings(move_busy_leader=reason != "turned off")) as peers:
        leader = await peers.leader()
        if reason == "chosen by the user":
            leader, asking = peers.without(leader)
            await asking.transfer_leadership(id_of(leader))
        term = leader.status().term
        for cluster in peers.all if reason == "all are busy" else [leader]:
            compute(cluster)
        await trio.sleep(60)
        assert term == leader.status().term


@pytest.mark.portable
@pytest.mark.parametrize("writing", [True, False])
def test_a_busy_leader_does_not_keep_transferring_to_a_voter_whose_disk_hangs(writing):
    """That voter looks idle. Without writes, nothing reveals that its disk hangs, so one transfer is attempted and
    fails.
    """
    with machines(busy=1.0) as (simulation, hosts):
        leader, _, hung = start(simulation, hosts)
        hung.volume.hang(simulation.now, math.inf)
        for _ in range(20):
            assert not writing or can_write(simulation, leader, 0.3)
            simulation.advance(0.4)

        assert (not writing) == simulation.counts["leadership transfers by busy leaders"]


@pytest.mark.slow
async def test_leadership_transfers_back_off_if_the_load_follows_the_leader(autojump_clock):
    """The application is busy on whichever peer has ``is_leader`` set."""
    async with running() as peers:
        term = (await peers.leader()).status().term
        for cluster in peers.all:
            compute(cluster, lambda cluster: cluster.is_leader)
        await trio.sleep(120)
        assert 3 <= (await peers.leader()).status().term - term <= 9
