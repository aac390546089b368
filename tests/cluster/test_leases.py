"""Leases in a running cluster: any leader renews them, holders stop in time, and only the leader expires them."""

import contextlib
import math
import random
from pathlib import Path

import pytest
import trio
import trio.testing
from support.clusters import HEALED_S, id_of, peer_of, running
from support.faults import disturb

from replikv import Cluster, LeaseExpiredError, Settings
from replikv.testing.peers import Peers

ENDS_WITHIN_S = 1.0
"""After its time a lease is gone within some ticks: one to see it, one to be confirmed, one to commit."""


async def wait_gone(cluster: Cluster, key: str, *, within_s: float = HEALED_S) -> float:
    """Wait until this peer has applied the deletion of the key, and return the time."""
    with trio.fail_after(within_s):
        while key in cluster.store:  # noqa: ASYNC110  # nothing to wait on
            await trio.sleep(0.01)
    return trio.current_time()


async def test_leased_keys_are_deleted_when_the_with_block_exits(autojump_clock: trio.abc.Clock) -> None:
    """They are deleted on every peer. Until then, they last for several times the TTL."""
    async with running() as peers:
        holder = (await peers.followers())[0]
        async with holder.store.lease(ttl_s=3.0) as lease:
            await holder.store.put("key", 1, lease=lease)
            await trio.sleep(12)
            assert 1 == holder.store["key"]
            assert lease.id == holder.store.entry("key").lease
            assert 1.5 <= lease.remaining_s <= 2.7
        assert "key" not in holder.store
        await peers.converge()
        assert [{}] * 3 == [dict(cluster.store.local) for cluster in peers.all]


async def test_leased_keys_expire_when_the_holders_process_dies(autojump_clock: trio.abc.Clock) -> None:
    """The leader expires the lease when its TTL runs out, and subscribers get an expire event."""
    async with running() as peers:
        holder, other = await peers.followers()
        kinds: list[str] = []
        other.store.subscribe(lambda change: kinds.append(change.kind), prefix="key")
        lease = await holder.store.grant_lease(5.0)
        await holder.store.put("key", 1, lease=lease)
        before = trio.current_time()
        assert 5.0 == await holder.store.keep_alive(lease)
        await peers.kill(id_of(holder))
        assert 5.0 <= await wait_gone(other, "key") - before <= 5.0 + ENDS_WITHIN_S
        await trio.sleep(0.1)
        assert ["put", "expire"] == kinds


async def test_leased_keys_are_deleted_when_the_application_is_cancelled(autojump_clock: trio.abc.Clock) -> None:
    """The lease's and the cluster's context managers exit together, and the keys are deleted immediately."""
    async with running("abc", absent="c") as peers:
        with trio.CancelScope() as scope:
            async with peers.make("c") as cluster, cluster.store.lease(ttl_s=600.0) as lease:
                await cluster.store.put("key", 1, lease=lease)
                await peers["a"].store.barrier()
                assert "key" in peers["a"].store
                scope.cancel()
                await trio.sleep_forever()
        assert scope.cancelled_caught
        await peers["a"].store.barrier()
        assert "key" not in peers["a"].store


@pytest.mark.parametrize("on_leader", [False, True])
async def test_a_disconnected_holder_stops_before_its_lease_expires(
    autojump_clock: trio.abc.Clock, on_leader: bool
) -> None:
    """Its ``async with`` block is cancelled while the other peers still have the key. This holds even if its own peer
    was the leader.
    """
    async with running() as peers:
        holder = await peers.leader() if on_leader else (await peers.followers())[0]
        other = peers.without(holder)[0]
        with pytest.raises(LeaseExpiredError, match="could not be kept alive"):  # noqa: PT012  # the block is the point
            async with holder.store.lease(ttl_s=5.0) as lease:
                await holder.store.put("key", 1, lease=lease)
                await trio.sleep(10)
                peers.network.isolate(id_of(holder))
                cut = trio.current_time()
                await trio.sleep_forever()
        stopped = trio.current_time()
        assert 2.5 <= stopped - cut <= 4.5
        assert 1 == other.store["key"]
        gone = await wait_gone(other, "key")
        assert gone - stopped >= 0.5
        assert 0.0 == lease.remaining_s


@pytest.mark.portable
async def test_leases_survive_repeated_leader_changes(autojump_clock: trio.abc.Clock) -> None:
    """Ten leaders in a row are disconnected for a while, and every holder keeps its lease."""
    async with running("abcde") as peers:
        await peers.leader()
        held: set[str] = set()

        async def hold(cluster: Cluster) -> None:
            async with cluster.store.lease(ttl_s=12.0) as lease:
                await cluster.store.put(f"held/{id_of(cluster)}", 1, lease=lease)
                held.add(id_of(cluster))
                await trio.sleep_forever()

        async with trio.open_nursery() as nursery:
            for cluster in peers.all:
                nursery.start_soon(hold, cluster)
            await trio.sleep(3)
            assert 5 == len(held)
            terms = set()
            for _ in range(10):
                old = await peers.leader()
                terms.add(old.status().term)
                peers.network.isolate(id_of(old))
                await peers.leader(among=[id_of(cluster) for cluster in peers.without(old)])
                peers.network.heal()
                await peers.leader()
                await trio.sleep(2)
            assert 10 == len(terms)
            assert [f"held/{node_id}" for node_id in "abcde"] == list(peers["a"].store)
            nursery.cancel_scope.cancel()


async def test_a_new_leader_gives_a_lease_its_full_ttl(autojump_clock: trio.abc.Clock) -> None:
    """In etcd, the TTL was lost or reset when the leader changed (etcd#20273)."""
    async with running() as peers:
        old = await peers.leader()
        lease = await old.store.grant_lease(8.0)
        await old.store.put("key", 1, lease=lease)
        await trio.sleep(7.0)
        await peers.kill(id_of(old))
        new = await peers.leader()
        led = trio.current_time()
        status = await new.store.time_to_live(lease)
        assert (8.0, ("key",)) == (status.ttl_s, status.keys)
        assert 7.5 <= status.remaining_s <= 8.0
        gone = await wait_gone(new, "key", within_s=20.0)
        assert 7.0 <= gone - led <= 8.0 + ENDS_WITHIN_S


async def test_a_reelected_leader_forgets_its_earlier_deadlines(autojump_clock: trio.abc.Clock) -> None:
    """Another leader may have renewed leases meanwhile, so earlier deadlines do not count (etcd#15247)."""
    async with running() as peers:
        leader = await peers.leader()
        other = peers.without(leader)[0]
        lease = await leader.store.grant_lease(3.0)
        await leader.store.put("key", 1, lease=lease)
        await trio.sleep(2.5)
        await leader.transfer_leadership(id_of(other))
        asked = trio.current_time()
        await leader.store.keep_alive(lease)
        await leader.transfer_leadership(id_of(leader))
        assert (True, True) == (leader.is_leader, trio.current_time() - asked < peers.settings.election_timeout_s)

        assert 2.9 <= await wait_gone(other, "key") - asked <= 3.0 + ENDS_WITHIN_S


@pytest.mark.slow
async def test_an_old_leader_expires_no_lease(autojump_clock: trio.abc.Clock) -> None:
    """A partitioned leader believes that every lease has run out, while the holders renew them with the new leader. No
    lease expires when it reconnects. In etcd, an old leader expired such leases (etcd#12528, #15247).
    """
    async with running() as peers:
        old = await peers.leader()
        holder = peers.without(old)[0]
        async with holder.store.lease(ttl_s=10.0) as lease:  # outlasts an election with split votes
            await holder.store.put("key", 1, lease=lease)
            for _ in range(3):
                peers.network.isolate(id_of(old))
                await trio.sleep(20.0)
                peers.network.heal()
                await peers.leader()
                await trio.sleep(5.0)
            assert 1 == await old.store.get("key")
            assert lease.id == old.store.entry("key").lease


async def test_a_clock_jump_on_the_leader_expires_no_lease(autojump_clock: trio.testing.MockClock) -> None:
    """The jumps do not count, but the time between them does. See etcd#12528."""
    async with running() as peers:
        leader = await peers.leader()
        lease = await leader.store.grant_lease(10.0)
        await leader.store.put("key", 1, lease=lease)
        await trio.sleep(2.0)
        for _ in range(3):
            autojump_clock.jump(3600.0)
            await trio.sleep(2.0)
            assert "key" in leader.store
        before = trio.current_time()
        assert 2.0 <= await wait_gone(leader, "key") - before <= 2.5 + ENDS_WITHIN_S


@pytest.mark.slow
async def test_leases_do_not_expire_without_a_quorum(autojump_clock: trio.abc.Clock) -> None:
    """After a minute without any connection, the lease exists and can be renewed."""
    async with running() as peers:
        leader = await peers.leader()
        lease = await leader.store.grant_lease(4.0)
        for node_id in "abc":
            peers.network.isolate(node_id)
        await trio.sleep(60.0)
        peers.network.heal()
        await peers.leader()
        assert 4.0 == await leader.store.keep_alive(lease)


@pytest.mark.slow
@pytest.mark.slow_cases(first=1)
@pytest.mark.parametrize("seed", range(3))
async def test_renewed_leases_survive_an_unreliable_network(autojump_clock: trio.abc.Clock, seed: int) -> None:
    """Frames are dropped, duplicated, delayed and reordered."""
    async with running(seed=seed) as peers:
        peers.network.set_faults(loss=0.1, delay_s=(0.0, 0.05), duplication=0.1, reordering=0.1)
        await peers.leader()

        async def hold(cluster: Cluster) -> None:
            # A question, or the answer to it, is lost with one of four tries, and one a second is made. So one of some
            # hundred thousand renewals finds no way in 11 s; with half the time to live, one of some thousand did.
            async with cluster.store.lease(ttl_s=20.0) as lease:
                await cluster.store.put(f"held/{id_of(cluster)}", 1, lease=lease)
                await trio.sleep(120)
                assert f"held/{id_of(cluster)}" in cluster.store

        async with trio.open_nursery() as nursery:
            for cluster in peers.all:
                nursery.start_soon(hold, cluster)


@pytest.mark.slow
async def test_ten_thousand_leases_expire_together_without_blocking_writes(autojump_clock: trio.abc.Clock) -> None:
    """Their keys are deleted within seconds."""
    async with running() as peers:
        leader = await peers.leader()
        count = 10_000

        async def grant(number: int) -> None:
            lease = await leader.store.grant_lease(20.0)
            await leader.store.put(f"leased/{number}", 0, lease=lease)

        async with trio.open_nursery() as nursery:
            for number in range(count):
                nursery.start_soon(grant, number)
        assert count == len(leader.store)
        await trio.sleep(20.0)
        with trio.fail_after(5.0):
            while len(leader.store) > 0:
                await leader.store.put("other", 0)
                await leader.store.delete("other")
                await trio.sleep(0.05)
        await peers.converge()


@pytest.mark.slow
async def test_a_large_lease_survives_a_restart_of_all_peers(autojump_clock: trio.abc.Clock, tmp_path: Path) -> None:
    """The lease has 3,000 keys. The snapshot contains it, and the next leader expires it."""
    async with running(disks=tmp_path, operations_per_command_max=100) as peers:
        leader = await peers.leader()
        lease = await leader.store.grant_lease(5.0)
        for start in range(0, 3000, 100):
            await leader.store.update({f"{number:04}": 0 for number in range(start, start + 100)}, lease=lease)
            await leader.store.keep_alive(lease)
        await leader.snapshot()
        for node_id in "abc":
            await peers.shutdown(node_id)
        for node_id in "abc":
            await peers.restart(node_id)
        store = peers["a"].store
        assert 3000 == len((await store.time_to_live(lease)).keys)
        await wait_gone(peers["a"], "2999", within_s=5.0 + 2 * ENDS_WITHIN_S)
        with pytest.raises(LeaseExpiredError):
            await store.time_to_live(lease)
        await peers.converge()


async def test_a_cluster_of_one_renews_and_expires_leases(autojump_clock: trio.abc.Clock) -> None:
    async with running("a") as peers:
        store = peers["a"].store
        async with store.lease(ttl_s=2.0) as lease:
            await store.put("held", 1, lease=lease)
            await store.put("left", 1, lease=await store.grant_lease(2.0))
            await trio.sleep(30.0)
            assert {"held": 1} == dict(store.items())
        assert {} == dict(store.items())


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 10))])
async def test_holders_of_a_leased_key_never_overlap(autojump_clock: trio.abc.Clock, seed: int) -> None:
    """Tasks compete for a leased key while peers are partitioned and leaders change. No two of them ever believe that
    they hold it at the same time.
    """
    chance = random.Random(seed)
    holding: set[str] = set()
    held: list[str] = []

    async def compete(cluster: Cluster) -> None:
        while True:
            try:
                async with cluster.store.lease(ttl_s=chance.uniform(2.0, 4.0)) as lease:
                    while await cluster.store.setdefault("key", lease.id, lease=lease) != lease.id:  # noqa: ASYNC110  # a test
                        await trio.sleep(0.2)
                    try:
                        assert not holding
                        holding.add(id_of(cluster))
                        held.append(id_of(cluster))
                        await trio.sleep(chance.uniform(0.1, 6.0))
                    finally:
                        holding.discard(id_of(cluster))
            except LeaseExpiredError, TimeoutError:
                continue

    async with running("abc", seed=seed, request_timeout_s=4.0) as peers:
        peers.network.set_faults(loss=0.02, delay_s=(0.0, 0.05))
        with trio.move_on_after(120.0):
            async with trio.open_nursery() as nursery:
                for cluster in peers.all:
                    nursery.start_soon(compete, cluster)
                await disturb(peers, chance)
    assert len(held) > 10
    assert {"a", "b", "c"} == set(held)


# -- slow disks --------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def hanging_disks(peers, node_ids):
    with contextlib.ExitStack() as stack:
        for node_id in node_ids:
            stack.enter_context(peers.slow_disk(node_id, math.inf))
        yield


async def test_slow_disks_expire_no_lease(autojump_clock):
    """No disk can write for three times the TTL. The lease survives, because renewals write nothing."""
    async with Peers(3) as peers:
        leader = await peers.leader()
        holder = next(peers[node_id] for node_id in peers if node_id != leader)
        async with holder.store.lease(ttl_s=3.0) as lease:
            await holder.store.put("key", 1, lease=lease)
            await peers[leader].store.barrier()
            with hanging_disks(peers, peers), trio.move_on_after(9.0) as waited:
                await holder.store.put("other", 1)
            assert waited.cancelled_caught
            await holder.store.put("key", 2, lease=lease)
            assert dict(holder.store.items()) == {"key": 2, "other": 1}
        assert dict(holder.store.items()) == {"other": 1}
        assert len(peer_of(holder).replica.map.leases) == 0


@pytest.mark.parametrize("can_hand_over", [True, False])
async def test_renewals_wait_for_a_leader_whose_disk_is_behind(autojump_clock, can_hand_over):
    """The leader cannot apply what the followers have committed, and an election needs their disks."""
    async with Peers(3) as peers:
        leader = await peers.leader()
        followers = [node_id for node_id in peers if node_id != leader]
        holder = peers[followers[0]]
        with contextlib.nullcontext() if can_hand_over else pytest.raises(LeaseExpiredError, match="no leader"):
            async with holder.store.lease(ttl_s=3.0) as lease:
                with hanging_disks(peers, [leader]):
                    await holder.store.put("key", 1, lease=lease)
                    with hanging_disks(peers, [] if can_hand_over else followers):
                        await trio.sleep(9.0)
                assert await holder.store.get("key") == 1


@pytest.mark.portable
async def test_mass_expiry_respects_entry_and_frame_limits(autojump_clock: trio.abc.Clock) -> None:
    """The limits are small, and the expiry takes hundreds of commands."""
    settings = Settings(
        value_bytes_max=1024,
        key_bytes_max=64,
        command_bytes_max=4096,
        entry_bytes_max=8192,
        message_bytes_max=4096,
        operations_per_command_max=4,
    )
    async with running(settings=settings) as peers:
        leader = await peers.leader()
        entries = peer_of(leader).supervisor.driver.node.raft.log
        async with trio.open_nursery() as nursery:
            for number in range(40):
                nursery.start_soon(grant_with_keys, leader, f"{number}/", 40)
        begun = entries.last_index()
        with trio.fail_after(60):
            while len(leader.store):  # noqa: ASYNC110  # nothing to wait on
                await trio.sleep(0.1)
        sizes = [entry.size for entry in entries.entries(begun + 1, 1 << 30)]
        assert 400 * 42 < sum(sizes)
        assert max(sizes) <= settings.entry_bytes_max


async def grant_with_keys(cluster: Cluster, prefix: str, count: int) -> None:
    """A lease with keys that is not renewed."""
    lease = await cluster.store.grant_lease(10.0)
    for number in range(count):
        await cluster.store.put(f"{prefix}{number}", number, lease=lease)
