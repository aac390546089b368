"""The trade-off in docs/clustering.md: shorter timeouts replace a dead host sooner, but a stalled leader too.

``pytest -n0 -s -m long tests/cluster/test_failover_timeouts.py`` prints the figures on that page.
"""

import random
import statistics

import pytest
import trio
from support.simulated import machines, start
from support.tiers import long

from replikv import Cluster, Settings
from replikv.raft.replication import idle_voter_ticks
from replikv.testing.peers import Peers
from replikv.transport.memory import MemoryNetwork, MemoryTransport

DEFAULT = Settings()
SHORT = Settings(heartbeat_interval_s=0.05, election_timeout_s=0.25, reconnect_delay_max_s=0.25)
HALVED = Settings(heartbeat_interval_s=0.05, election_timeout_s=0.5, reconnect_delay_max_s=0.5)

IDLE_MAX_S = 3.0
"""Faults strike at a random time up to this long after the last write, so that some runs find the peers quiescent."""


async def failover_s(settings: Settings, seed: int) -> float:
    """Return how long a put on a follower takes if the leader's host has just died, leaving its connections open."""
    async with Peers(3, seed=seed, settings=settings) as peers:
        peers.network.set_faults(delay_s=(0.0002, 0.001))
        leader = await peers.leader()
        store = peers.others(leader)[0].store
        await store.put("key", "before")
        await trio.sleep(peers.random.uniform(0.0, IDLE_MAX_S))
        with peers.partition(leader):
            started = trio.current_time()
            await store.put("key", "after")
            return trio.current_time() - started


def stall_causes_election(settings: Settings, seed: int) -> bool:
    """Pause the leader for half a second. This needs the simulator, where each process has its own event loop."""
    timing = {"heartbeat_s": settings.heartbeat_interval_s, "election_heartbeats": settings.election_ticks}
    with machines(seed=seed, peers=3, **timing) as (simulation, hosts):
        leader, *_ = start(simulation, hosts)
        simulation.advance(random.Random(seed).uniform(0.0, IDLE_MAX_S))
        term = leader.node.raft.term
        leader.processes[0].stalled_until = simulation.now + 0.5
        simulation.advance(3.0)
        return any(host.node.raft.term > term for host in hosts)


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("runs", [9, long(100)])
@pytest.mark.parametrize("settings", [DEFAULT, SHORT], ids=["default", "short"])
async def test_failover_after_a_dead_host_takes_about_an_election_timeout(autojump_clock, settings, runs):
    """Only the median has an upper bound, because each split vote adds another timeout."""
    times_s = sorted([await failover_s(settings, seed) for seed in range(runs)])
    median_s = statistics.median(times_s)
    print(f"median {median_s:.2f} s, p95 {times_s[runs * 95 // 100 - 1]:.2f} s")  # noqa: T201

    # The timeout counts whole ticks from the last heartbeat, which came before the host died.
    ticks_min = settings.election_ticks - 1 - idle_voter_ticks(settings.election_ticks)
    assert times_s[0] > ticks_min * settings.heartbeat_interval_s
    assert median_s < 2.5 * settings.election_timeout_s


@pytest.mark.parametrize("runs", [2, long(100)])
@pytest.mark.parametrize(("settings", "elects"), [(DEFAULT, False), (SHORT, True)], ids=["default", "short"])
def test_a_half_second_stall_of_the_leader_causes_an_election_only_with_short_timeouts(settings, elects, runs):
    elections = sum(stall_causes_election(settings, seed) for seed in range(runs))
    print(f"{elections} elections in {runs} stalls")  # noqa: T201

    assert (runs if elects else 0) == elections


@pytest.mark.parametrize(("old", "new"), [(DEFAULT, HALVED), (HALVED, SHORT)], ids=["first step", "second step"])
async def test_peers_with_half_the_leaders_election_timeout_stay_ready(autojump_clock, old, new):
    """An idle leader sends the fewest heartbeats to learners, so the cluster includes one."""
    network, members = MemoryNetwork(), {name: name for name in "abc"}
    peers = [
        Cluster(name, members=members, transport=MemoryTransport(network), settings=old if name == "a" else new)
        for name in members
    ]
    peers.append(Cluster("d", address="d", join=["a"], learner=True, transport=MemoryTransport(network), settings=new))
    async with trio.open_nursery() as nursery:
        for peer in peers:
            await nursery.start(peer.run)
        await peers[-1].wait_ready()
        await peers[0].transfer_leadership("a")
        await trio.sleep(IDLE_MAX_S)
        for _ in range(100):
            await trio.sleep(0.03)
            assert peers[0].is_leader
            assert all(peer.ready() for peer in peers)
        nursery.cancel_scope.cancel()
