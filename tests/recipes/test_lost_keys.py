"""How each recipe reacts when another process deletes or overwrites a holder's key, or revokes its lease."""

import contextlib
import os
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Any

import pytest
import trio
from contending import TTL_S, left_behind
from support.clusters import running

from replikv import Cluster, ClusterClosedError, LeaseExpiredError
from replikv.recipes import Barrier, Election, Lock, Queue, ReadWriteLock, Semaphore, ServiceRegistry

HOLDERS: dict[str, tuple[str, Callable[[Cluster], AbstractAsyncContextManager[Any]]]] = {
    "lock": ("locks/", lambda cluster: Lock(cluster.store, "x", ttl_s=TTL_S)),
    "semaphore": ("semaphores/", lambda cluster: Semaphore(cluster.store, "x", 2, ttl_s=TTL_S)),
    "reader": ("read-write-locks/", lambda cluster: ReadWriteLock(cluster.store, "x", ttl_s=TTL_S).read()),
    "writer": ("read-write-locks/", lambda cluster: ReadWriteLock(cluster.store, "x", ttl_s=TTL_S).write()),
    "election": ("elections/", lambda cluster: Election(cluster.store, "x", ttl_s=TTL_S).campaign("me")),
    "barrier": ("barriers/", lambda cluster: Barrier(cluster.store, "x", 1, ttl_s=TTL_S)),
    "leading": ("_replikv/leading/", lambda cluster: cluster.leading("x", ttl_s=TTL_S)),
    "queue": ("queues/x/claims/", lambda cluster: Queue(cluster.store, "x", visibility_s=TTL_S).take()),
}
"""Holder -> the prefix of its key, and its block."""

REPORTED = {
    "lock": "the holder of 'locks/x'",
    "semaphore": "the holder of 'semaphores/x'",
    "reader": "the holder of 'read-write-locks/x'",
    "writer": "the holder of 'read-write-locks/x'",
    "election": "the holder of 'elections/x'",
    "leading": "the leader of 'x'",
    "barrier": None,
    "queue": None,
}
"""Holder -> what it is called if it does not stop. A barrier excludes nobody, and a queue delivers at least once."""


@pytest.mark.parametrize("way", ["delete", "revoke"])
@pytest.mark.parametrize("holder", HOLDERS)
async def test_a_holder_is_cancelled_when_its_key_is_deleted(
    autojump_clock: trio.abc.Clock, holder: str, way: str
) -> None:
    """The holder is cancelled well before its lease would expire, and the task can then acquire the recipe again."""
    prefix, block_of = HOLDERS[holder]
    async with Cluster("a") as cluster:
        await Queue(cluster.store, "x").put("item")
        with trio.fail_after(1.0), pytest.raises(LeaseExpiredError):  # noqa: PT012  # the block is the point
            async with block_of(cluster):
                (key,) = cluster.store.keys(prefix)
                if way == "delete":
                    await cluster.store.delete(key)
                else:
                    await cluster.store.revoke_lease(cluster.store.entry(key).lease or 0)
                await trio.sleep_forever()
        with trio.fail_after(1.0):
            async with block_of(cluster):
                pass
        assert 0 == left_behind(cluster)[1]


@pytest.mark.parametrize("holder", [*HOLDERS, "service"])
async def test_an_overwritten_key_is_deleted_with_its_holder(autojump_clock: trio.abc.Clock, holder: str) -> None:
    """A plain put detaches the key. The holder continues, and the key is deleted with it."""
    registry = ("services/", lambda cluster: ServiceRegistry(cluster.store, ttl_s=TTL_S).register("x", "here"))
    prefix, block_of = (HOLDERS | {"service": registry})[holder]
    async with Cluster("a") as cluster:
        await Queue(cluster.store, "x").put("item")
        async with block_of(cluster):
            (key,) = cluster.store.keys(prefix)
            lease = cluster.store.entry(key).lease
            await cluster.store.put(key, cluster.store[key])
            await trio.sleep(1.0)
            assert lease == cluster.store.entry(key).lease
        assert [] == list(cluster.store.keys(prefix))


def still_running(cluster):
    return [finding for finding in cluster.doctor(notices=False) if "is still running" in finding]


async def swallow_cancellations(seconds):
    deadline = trio.current_time() + seconds
    while trio.current_time() < deadline:
        with contextlib.suppress(trio.Cancelled):
            await trio.lowlevel.checkpoint()
        with trio.CancelScope(shield=True):
            await trio.sleep(0.25)


@pytest.mark.parametrize("way", ["delete", "revoke"])
@pytest.mark.parametrize("holder", HOLDERS)
async def test_a_holder_that_swallows_its_cancellation_is_reported_until_it_ends(autojump_clock, caplog, holder, way):
    prefix, block_of = HOLDERS[holder]
    expected = [f"{name} is still running on a (pid {os.getpid()})" for name in filter(None, [REPORTED[holder]])]
    async with Cluster("a") as cluster:
        await Queue(cluster.store, "x").put("item")
        with pytest.raises(LeaseExpiredError):  # noqa: PT012  # the block is the point
            async with block_of(cluster):
                (key,) = cluster.store.keys(prefix)
                with trio.CancelScope(shield=True):
                    if way == "delete":
                        await cluster.store.delete(key)
                    else:
                        await cluster.store.revoke_lease(cluster.store.entry(key).lease)
                await swallow_cancellations(29.5)
                assert [] == still_running(cluster)
                for seconds in (1, 35):
                    await swallow_cancellations(seconds)
                    assert expected == [finding.partition(" more than 30 s")[0] for finding in still_running(cluster)]
        assert [] == still_running(cluster)
    assert ["ERROR"] * len(expected) == [each.levelname for each in caplog.records if "did not stop" in each.message]


async def test_the_cleanup_timeout_starts_when_a_partitioned_holder_is_cancelled(autojump_clock):
    async with running() as peers:
        with pytest.raises(LeaseExpiredError):  # noqa: PT012  # the block is the point
            async with peers["a"].lock("x", ttl_s=5):
                peers.network.isolate("a")
                with contextlib.suppress(trio.Cancelled):
                    await trio.sleep_forever()
                for seconds, count in ((29.5, 0), (0.75, 1)):
                    await swallow_cancellations(seconds)
                    assert count == len(still_running(peers["a"]))
                assert [] == still_running(peers["b"])
        peers.network.heal()


async def test_a_leader_that_continues_after_it_has_resigned_is_reported(autojump_clock):
    async with Cluster("a") as cluster, Election(cluster.store, "x").campaign() as elected:
        with contextlib.suppress(trio.Cancelled):
            await elected.resign()
        await swallow_cancellations(31)
        assert 1 == len(still_running(cluster))


async def test_a_holder_that_outlasts_its_cluster_is_reported_after_a_restart(autojump_clock, caplog):
    async def hold(task_status):
        with pytest.raises(ClusterClosedError):  # noqa: PT012  # the block is the point
            async with Lock(cluster.store.scoped("shop/"), "x"):
                task_status.started()
                await swallow_cancellations(40)

    cluster = Cluster("a")
    async with trio.open_nursery() as nursery:
        async with cluster:
            await nursery.start(hold)
        await trio.sleep(31)
        assert "holder did not stop" in caplog.text
        async with cluster:
            assert ["the holder of 'shop/locks/x'"] == [each.partition(" is")[0] for each in still_running(cluster)]


async def test_only_losing_the_lock_starts_the_cleanup_timeout(autojump_clock, caplog):
    """A holder that its own caller has cancelled keeps the lock, and so excludes others for as long as it runs."""
    async with Cluster("a") as cluster:
        with trio.CancelScope() as scope:
            async with cluster.lock("x"):
                scope.cancel()
                await swallow_cancellations(35)
                assert [] == still_running(cluster)
    assert "did not stop" not in caplog.text


async def test_a_holder_that_stops_leaves_no_task_behind(autojump_clock):
    async with Cluster("a") as cluster:
        with pytest.raises(LeaseExpiredError):  # noqa: PT012  # the block is the point
            async with cluster.lock("x") as held:
                await cluster.store.delete(held.key)
                await trio.sleep_forever()
        await trio.sleep(0.01)
        tasks = [task for nursery in trio.lowlevel.current_root_task().child_nurseries for task in nursery.child_tasks]
        assert [] == [task.name for task in tasks if task.name.startswith("cleanup of")]


async def test_doctor_lists_a_limited_number_of_holders(autojump_clock):
    async def hold(name):
        with contextlib.suppress(LeaseExpiredError):
            async with cluster.lock(name) as held:
                with trio.CancelScope(shield=True):
                    await cluster.store.delete(held.key)
                    await trio.sleep(32)

    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        for number in range(15):
            nursery.start_soon(hold, f"x{number}")
        await trio.sleep(31)
        assert (11, True) == (len(cluster.doctor()), cluster.doctor()[-1].startswith("more holders"))
