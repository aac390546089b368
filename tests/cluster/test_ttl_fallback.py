"""Writes with ``ttl_s`` under contention and faults, while an older member holds back command version 5."""

import contextlib
import dataclasses
import itertools
import random

import pytest
import trio
from support.clusters import id_of, running

from replikv import OutcomeUnknownError, UnavailableError
from replikv.machine.cluster_settings import Versions
from replikv.machine.replica import Replica
from replikv.peer.system import SYSTEM

pytestmark = pytest.mark.parametrize("version", [1, 2])


@contextlib.asynccontextmanager
async def held_at(version, **options):
    """Yield peers that support commands only up to ``version``, their leader and a follower."""

    def make_replica(machine):
        replica = Replica(machine)
        replica.supported_versions = Versions(version, 0)
        return replica

    SYSTEM.set(dataclasses.replace(SYSTEM.get(), replica=make_replica))  # only for this test's context
    async with running(**options) as peers:
        for cluster in peers.all:
            await cluster.store.delete("nothing")
        leader = await peers.leader()
        assert version == leader.status().commands_version
        yield peers, leader, peers.without(leader)[0]


async def test_a_restart_after_a_crash_frees_the_lock_and_keeps_the_keys(autojump_clock, tmp_path, version):
    async with held_at(version, disks=tmp_path) as (peers, leader, follower):
        node_id = id_of(follower)
        notes = tmp_path / node_id / "leases"
        async with follower.lock("report", ttl_s=3600):
            await follower.store.put("sessions/a", 1, ttl_s=3600)
            await follower.store.setdefault("sessions/b", 1, ttl_s=3600)
            await follower.store.increment("sessions/c", ttl_s=3600)
            left_by_crash = notes.read_bytes()
            peers.network.isolate(node_id)
        await peers.kill(node_id)
        notes.write_bytes(left_by_crash)
        await peers.restart(node_id)

        with trio.fail_after(10):
            async with leader.lock("report"):
                assert 3 == leader.store.count("sessions/")


@pytest.mark.portable
@pytest.mark.parametrize("node_ids", ["a", "abc"])
async def test_a_busy_counter_has_full_windows_and_no_errors(autojump_clock, version, node_ids):
    """Calls queue for longer than the TTL, and need no lease while they wait."""
    totals, starts, rng = [], [], random.Random(1)

    async def hit(store, until):
        while trio.current_time() < until:
            totals.append(await store.increment("hits", ttl_s=1))
            if totals[-1] == 1:
                starts.append(trio.current_time())
            await trio.sleep(rng.random() / 5)

    async with held_at(version, leases_max=4) as (peers, _, _), trio.open_nursery() as nursery:
        peers.network.set_faults(delay_s=(0.01, 0.012))
        for node_id in node_ids * (60 // len(node_ids)):
            nursery.start_soon(hit, peers[node_id].store, trio.current_time() + 4)

    assert min(later - earlier for earlier, later in itertools.pairwise(starts)) > 0.9
    assert all(totals.count(total) >= totals.count(total + 1) for total in set(totals))


@pytest.mark.fast_cases(first=1)
async def test_a_loop_of_increments_on_the_leader_does_not_starve_a_follower(autojump_clock, version):
    async def hit_forever():
        while True:
            await leader.store.increment("hits", ttl_s=60)

    async with held_at(version) as (peers, leader, follower), trio.open_nursery() as nursery:
        peers.network.set_faults(delay_s=(0.01, 0.012))
        nursery.start_soon(hit_forever)
        for _ in range(10):
            with trio.fail_after(2):
                await follower.store.increment("hits", ttl_s=60)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("method", ["put", "increment"])
async def test_calls_keep_their_deadline_during_an_outage(autojump_clock, version, method):
    async def write():
        with trio.fail_after(2), pytest.raises((UnavailableError, OutcomeUnknownError)):
            await getattr(follower.store, method)("hits", 1, ttl_s=60)

    async with held_at(version, request_timeout_s=2) as (peers, _, follower), trio.open_nursery() as nursery:
        peers.network.isolate(id_of(follower))
        for _ in range(4):
            nursery.start_soon(write)
            await trio.sleep(0.4)


@pytest.mark.parametrize("exists", [False, True])
async def test_an_increment_that_lost_a_race_is_not_reported_as_applied(autojump_clock, version, exists):
    async with held_at(version) as (peers, leader, follower):
        await follower.store.put("paid" if exists else "other", 0)
        for other in peers.without(follower):
            peers.network.cut(id_of(other), id_of(follower))
        await leader.store.increment("paid", 1)
        with pytest.raises((OutcomeUnknownError, UnavailableError)) as caught:
            await follower.store.increment("paid", 100, ttl_s=60)
        peers.network.heal()
        if caught.type is UnavailableError or not await leader.outcome(caught.value.token):
            await leader.store.increment("paid", 100, ttl_s=60)

        assert 101 == leader.store["paid"]


async def test_an_increment_ignores_a_stale_value_of_another_type(autojump_clock, version):
    async with held_at(version) as (peers, leader, follower):
        await follower.store.put("hits", "many")
        peers.network.isolate(id_of(follower))
        await leader.store.put("hits", 1)
        peers.network.heal()

        assert 2 == await follower.store.increment("hits", ttl_s=60)


@pytest.mark.portable
async def test_a_write_that_arrives_after_its_lease_expired_gets_a_new_lease(autojump_clock, version):
    async with held_at(version, request_timeout_s=120) as (peers, _, follower):
        peers.network.set_faults(loss=0.2)
        for number in range(30):
            assert number == await follower.store.setdefault(str(number), number, ttl_s=0.2)
