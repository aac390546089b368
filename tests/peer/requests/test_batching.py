"""A busy leader combines the commands of several peers into one log entry."""

import contextlib
import math

import pytest
import trio
from support.clusters import peer_of
from support.tiers import long

from replikv.peer.requests.batching import BUSY_ENTRIES, WAITING_BYTES_MAX, BatchWindow
from replikv.testing.peers import Peers


@contextlib.asynccontextmanager
async def settled(count=7, seed=0):
    """Yield peers whose sessions are registered, and their leader's id."""
    async with Peers(count, seed=seed) as peers:
        for cluster in peers.values():
            await cluster.store.put("counter", 0)
        yield peers, await peers.leader()


async def increment_on_each(clusters, times, results):
    async def run(store):
        results.extend([await store.increment("counter") for _ in range(times)])

    async with trio.open_nursery() as nursery:
        for cluster in clusters:
            nursery.start_soon(run, cluster.store)


def passes_waited(window, batches=1, size=100, between=lambda: None):
    passes = 0
    while window.extend(batches, size):
        passes += 1
        between()
    window.close()
    return passes


async def test_concurrent_writes_share_entries_without_waiting_for_a_timer(autojump_clock):
    async with settled() as (peers, leader):
        began, first_index = trio.current_time(), peers[leader].status().applied_index
        await increment_on_each(peers.others(leader), 20, results := [])

        assert list(range(1, 121)) == sorted(results)
        assert peers[leader].status().applied_index - first_index <= 30
        assert began == trio.current_time()


@pytest.mark.parametrize(("count", "passes"), [(3, 0), (7, 2)])
async def test_only_a_busy_leader_waits_and_only_briefly(autojump_clock, count, passes):
    async with settled(count) as (peers, leader):
        window = BatchWindow(peer_of(peers[leader]).supervisor.driver.node.raft, lambda: None)

        assert 0 == passes_waited(window)
        assert passes == passes_waited(window, batches=2)
        assert [passes] * BUSY_ENTRIES + [0] == [passes_waited(window) for _ in range(BUSY_ENTRIES + 1)]
        assert 0 == passes_waited(window, batches=2, size=WAITING_BYTES_MAX)
        assert min(passes, 1) == passes_waited(window, batches=2, between=lambda: autojump_clock.jump(0.01))


async def test_a_busy_leader_whose_disk_hangs_commits_through_its_followers(autojump_clock):
    async with settled() as (peers, leader):
        began = trio.current_time()
        with peers.slow_disk(leader, math.inf):
            await increment_on_each(peers.others(leader), 5, results := [])

        assert list(range(1, 31)) == sorted(results)
        assert began == trio.current_time()


@pytest.mark.parametrize("seed", [0, *map(long, range(1, 20))])
@pytest.mark.parametrize("event", ["kill", "stop", "transfer"])
async def test_waiting_commands_are_applied_once_after_a_leader_change(autojump_clock, event, seed):
    async with settled(seed=seed) as (peers, leader), contextlib.AsyncExitStack() as stack:
        driver, writers, results = peer_of(peers[leader]).supervisor.driver, peers.others(leader), []
        await writers[0].store.put("expiring", 1, ttl_s=60)
        expires_at = trio.current_time() + 60
        await trio.sleep(3)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(increment_on_each, writers, 10, results)
            while len(driver._proposer._forwarded) < 2:
                assert not results, "no commands ever waited"
                await trio.lowlevel.checkpoint()
            if event == "transfer":
                assert driver.node.transfer_leadership(driver.successor())
            else:
                await stack.enter_async_context(getattr(peers, event)(leader))

        assert leader != await peers.leader()
        assert list(range(1, 61)) == sorted(results)
        assert 60 == await writers[0].store.get("counter")
        extra_s = await writers[0].store.ttl("expiring") + trio.current_time() - expires_at
        assert 0 <= extra_s < (10 if event == "kill" else 1)  # a handover's checkpoint overtakes the waiting commands
