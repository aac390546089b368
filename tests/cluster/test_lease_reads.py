"""``Settings.lease_reads``: linearizable reads without a round trip, as long as no other peer can lead."""

import dataclasses
from collections import Counter

import pytest
import trio
from support.clusters import id_of, running
from support.simulated import machines, start

from replikv import Cluster, Settings, UnavailableError

LATENCY_S = 0.005
"""Of each frame, one way."""


async def seconds_of_a_get(cluster: Cluster) -> float:
    """The time of a get, which must be the same for several."""
    await trio.sleep(1.0)  # idle: the lease is not kept up by reads
    took: Counter[float] = Counter()
    for _ in range(20):
        before = trio.current_time()
        assert await cluster.store.get("k") == 1
        took[round(trio.current_time() - before, 6)] += 1
        await trio.sleep(0.0123)
    assert 1 == len(took), took
    return next(iter(took))


@pytest.mark.parametrize(
    ("lease_reads", "on_leader_s", "on_follower_s"),
    [(False, 2 * LATENCY_S, 4 * LATENCY_S), (True, 0.0, 2 * LATENCY_S)],
)
async def test_a_lease_saves_a_round_trip(
    autojump_clock: trio.abc.Clock, lease_reads: bool, on_leader_s: float, on_follower_s: float
) -> None:
    """The leader answers at once. A follower needs one round trip to the leader."""
    async with running("abc", lease_reads=lease_reads) as peers:
        await peers["a"].store.put("k", 1)
        peers.network.set_faults(delay_s=(LATENCY_S, LATENCY_S))
        assert on_leader_s == await seconds_of_a_get(await peers.leader())
        assert on_follower_s == await seconds_of_a_get((await peers.followers())[0])


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("seed", range(3))
async def test_a_partitioned_leader_serves_no_stale_read(autojump_clock: trio.abc.Clock, seed: int) -> None:
    """It serves reads from its lease for a while, but never returns a value that another leader replaced before the
    read began.
    """
    async with running("abc", lease_reads=True, seed=seed) as peers, trio.open_nursery() as nursery:
        await peers["a"].store.put("k", 0)
        old = await peers.leader()
        newest = 0
        phase = "before"
        served = Counter[str]()

        async def read() -> None:
            while True:
                at_least = newest
                try:
                    value = await old.store.get("k")
                except UnavailableError:
                    continue
                assert at_least <= value
                served[phase] += 1
                await trio.sleep(0.001)

        nursery.start_soon(read)
        await trio.sleep(1.0)
        phase = "cut off"
        peers.network.isolate(id_of(old))
        others = [id_of(cluster) for cluster in peers.without(old)]
        leader = await peers.leader(among=others)
        for number in range(1, 100):
            await leader.store.put("k", number)
            newest = number
            await trio.sleep(0.01)
        assert min(served["before"], served["cut off"]) > 100
        phase = "healed"
        peers.network.heal()
        await trio.sleep(1.0)
        assert newest == await old.store.get("k")
        nursery.cancel_scope.cancel()


async def test_followers_with_a_shorter_election_timeout_disable_lease_reads(autojump_clock: trio.abc.Clock) -> None:
    """While a longer election timeout is being rolled out, the other peers may vote earlier than the leader assumes.
    The leader therefore confirms each read with a majority.
    """
    settings = Settings(lease_reads=True)
    async with running("abc", absent="abc", join=False, settings=settings) as peers:
        await peers.start("a", settings=dataclasses.replace(settings, election_timeout_s=10.0))
        for node_id in "bc":
            await peers.start(node_id)
        await peers["b"].store.put("k", 1)
        await trio.sleep(5)
        if not peers["a"].is_leader:
            await peers["b"].transfer_leadership("a")
        await peers["a"].store.put("k", 2)
        await trio.sleep(3)
        assert peers["a"].is_leader
        peers.network.isolate("a")
        await peers["b"].store.put("k", 3)
        assert peers["a"].is_leader
        with pytest.raises(UnavailableError):
            await peers["a"].store.get("k")


@pytest.mark.parametrize(("downtime_s", "expected"), [(0, "old"), (10, "unavailable")])
@pytest.mark.parametrize("lease_reads", [False, True])
async def test_peers_must_stay_down_for_the_old_timeout_when_they_shorten_it(
    autojump_clock, tmp_path, lease_reads, downtime_s, expected
):
    """A restarted peer has forgotten its promise not to vote, but a partitioned leader still relies on it."""
    async with running("abc", disks=tmp_path, lease_reads=True, election_timeout_s=10.0) as peers:
        await trio.sleep(30)
        old = await peers.leader()
        await old.store.put("k", "old")
        await trio.sleep(1)
        others = [id_of(cluster) for cluster in peers.without(old)]
        peers.network.isolate(id_of(old))
        for node_id in others:
            await peers.kill(node_id)
        await trio.sleep(downtime_s)
        for node_id in others:
            await peers.restart(node_id, settings=Settings(lease_reads=lease_reads))
        await peers[others[0]].store.put("k", "new")

        try:
            found = await old.store.get("k")
        except UnavailableError:
            found = "unavailable"
        assert expected == found


@pytest.mark.parametrize(("heartbeat_s", "leased"), [(0.1, True), (0.25, False)])
def test_a_leader_uses_no_lease_if_followers_have_a_different_heartbeat_interval(heartbeat_s, leased):
    """A follower's promise not to vote may fall short by one of its own ticks, even though the election timeouts are
    equal.
    """
    with machines(lease_reads=True) as (simulation, hosts):
        for host in hosts[1:]:
            host.settings = dataclasses.replace(host.settings, heartbeat_interval_s=heartbeat_s)
        start(simulation, hosts)

        assert leased == bool(simulation.counts["read leases extended"])
