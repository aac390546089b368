"""All recipes whose holders have a key with a lease, while another process deletes, revokes or overwrites it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Any

import pytest
import trio
from contending import TTL_S, left_behind

from replikv import Cluster, LeaseExpiredError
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


@pytest.mark.parametrize("way", ["delete", "revoke"])
@pytest.mark.parametrize("holder", HOLDERS)
async def test_a_holder_is_cancelled_when_its_key_is_deleted(
    autojump_clock: trio.abc.Clock, holder: str, way: str
) -> None:
    """Its body is cancelled before the lease would have expired, and the task can enter again."""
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
