"""Child processes that run a replikv peer through the trio, asyncio or threads API."""

import asyncio
import functools
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from benchmarks.children import Commands, Pipe, answer, answer_asyncio, run_asyncio, run_child
from benchmarks.load import UPDATES, VALUE, Gather, Load, Window, in_asyncio, in_trio, thread_window, window
from benchmarks.member import Member, free_addresses
from replikv import Cluster, aio, blocking

__all__ = ["check", "free_addresses", "serve_asyncio", "serve_threads", "serve_trio"]


def check(value: object) -> None:
    """Check that a read returned the value that was put."""
    if value != VALUE:
        raise AssertionError(f"read {value!r}")


def serve_trio(pipe: Pipe, member: Member) -> None:
    """Run a child process with a peer that uses the trio API."""
    run_child(_serve_trio, pipe, member)


async def _serve_trio(pipe: Pipe, member: Member) -> None:
    async with Cluster(**_arguments(member)) as cluster:
        await answer(pipe, _commands(cluster, in_trio, trio.lowlevel.checkpoint))


def serve_asyncio(pipe: Pipe, member: Member) -> None:
    """Run a child process with a peer that uses the asyncio API."""
    run_asyncio(_serve_asyncio, pipe, member)


async def _serve_asyncio(pipe: Pipe, member: Member) -> None:
    async with aio.Cluster(**_arguments(member)) as cluster:
        await answer_asyncio(pipe, _commands(cluster, in_asyncio, functools.partial(asyncio.sleep, 0)))


def _arguments(member: Member) -> dict[str, Any]:
    return {"node_id": member.name, "members": member.addresses, "data_dir": member.directory}


def _commands(cluster: Cluster | aio.Cluster, gather: Gather, checkpoint: Callable[[], Awaitable[None]]) -> Commands:
    store = cluster.store

    async def leads() -> bool:
        return await cluster.wait_leader() == cluster.status().node_id

    async def fill() -> None:
        for update in UPDATES:
            await store.update(update)

    async def put_one(key: str) -> None:
        await store.put(key, VALUE)

    async def get_one(key: str) -> None:
        check(await store.get(key))

    async def read(_concurrency: int, seconds: float) -> Window:
        await store.barrier()
        load = Load(seconds)
        for _ in load.read(lambda key: check(store[key])):
            await checkpoint()
        return load.window()

    return {
        "leads": leads,
        "fill": fill,
        "put": functools.partial(window, put_one, gather=gather),
        "get": functools.partial(window, get_one, gather=gather),
        "read": read,
    }


def serve_threads(pipe: Pipe, member: Member) -> None:
    """Run a child process with a peer that uses the threads API."""
    with blocking.Cluster(**_arguments(member)) as cluster:
        store = cluster.store

        def fill() -> None:
            for update in UPDATES:
                store.update(update)

        def put_one(key: str) -> None:
            store.put(key, VALUE)

        def get_one(key: str) -> None:
            check(store.get(key))

        def read(_concurrency: int, seconds: float) -> Window:
            store.barrier()
            load = Load(seconds)
            for _ in load.read(lambda key: check(store[key])):
                pass
            return load.window()

        commands: dict[str, Callable[..., object]] = {
            "leads": lambda: cluster.wait_leader() == member.name,
            "fill": fill,
            "put": functools.partial(thread_window, put_one),
            "get": functools.partial(thread_window, get_one),
            "read": read,
        }
        in_thread = {name: functools.partial(asyncio.to_thread, command) for name, command in commands.items()}
        run_asyncio(answer_asyncio, pipe, in_thread)
