"""Peers that have only ``members=`` wait for each other, but one task can still enter them one after another."""

import asyncio
import contextlib

import replikv
from replikv import MemoryNetwork, MemoryTransport, aio, blocking


def three(api):
    network, members = MemoryNetwork(), {name: name for name in "abc"}
    return [api.Cluster(name, members=members, transport=MemoryTransport(network)) for name in "cba"]


async def enter_and_write(api):
    async with contextlib.AsyncExitStack() as stack:
        first, _, last = [await stack.enter_async_context(cluster) for cluster in three(api)]
        await first.store.put("key", 1)
        assert 1 == await last.store.get("key")


async def test_trio(autojump_clock):
    await enter_and_write(replikv)


def test_asyncio():
    asyncio.run(enter_and_write(aio))


def test_threads():
    with contextlib.ExitStack() as stack:
        first, _, last = [stack.enter_context(cluster) for cluster in three(blocking)]
        first.store.put("key", 1)
        assert 1 == last.store.get("key")
