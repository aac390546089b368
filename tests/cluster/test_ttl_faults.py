"""Writes with ``ttl_s`` under faults."""

import contextlib

import pytest
import trio
from support.clusters import id_of, running

from replikv import OutcomeUnknownError, UnavailableError


@contextlib.asynccontextmanager
async def started(**options):
    """Yield peers that have sessions, their leader and a follower."""
    async with running(**options) as peers:
        for cluster in peers.all:
            await cluster.store.delete("nothing")
        leader = await peers.leader()
        yield peers, leader, peers.without(leader)[0]


async def test_a_restart_after_a_crash_frees_the_lock_and_keeps_the_keys(autojump_clock, tmp_path):
    async with started(disks=tmp_path) as (peers, leader, follower):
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


@pytest.mark.parametrize("method", ["put", "increment"])
async def test_calls_keep_their_deadline_during_an_outage(autojump_clock, method):
    async def write():
        with trio.fail_after(2), pytest.raises((UnavailableError, OutcomeUnknownError)):
            await getattr(follower.store, method)("hits", 1, ttl_s=60)

    async with started(request_timeout_s=2) as (peers, _, follower), trio.open_nursery() as nursery:
        peers.network.isolate(id_of(follower))
        for _ in range(4):
            nursery.start_soon(write)
            await trio.sleep(0.4)


@pytest.mark.parametrize("exists", [False, True])
async def test_an_increment_that_lost_a_race_is_not_reported_as_applied(autojump_clock, exists):
    async with started() as (peers, leader, follower):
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
