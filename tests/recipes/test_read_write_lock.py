"""The read-write lock: many readers or one writer, and neither side starves."""

from contextlib import AbstractAsyncContextManager

import pytest
import trio
from contending import EXPIRED_S, TTL_S, Stays, left_behind, stay_until, until_in, until_keys
from support.clusters import id_of, running

from replikv import Claim, Cluster, Put, Store
from replikv.recipes import ReadWriteLock

KEYS = "read-write-locks/job/"


def block_of(store: Store, name: str) -> AbstractAsyncContextManager[Claim]:
    """The block of a writer if the name begins with "w", else of a reader."""
    lock = ReadWriteLock(store, "job", ttl_s=TTL_S)
    return lock.write() if name.startswith("w") else lock.read()


async def test_readers_share_and_writers_exclude_in_arrival_order(
    autojump_clock: trio.abc.Clock,
) -> None:
    """Readers that come after a waiting writer wait behind it, and a later writer waits behind them."""
    stays = Stays()
    async with running() as peers:
        await peers.leader()
        names = ["r1", "r2", "w1", "r3", "r4", "w2", "w3", "r5"]
        leave = {name: trio.Event() for name in names}
        async with trio.open_nursery() as nursery:
            for number, name in enumerate(names):
                block = block_of(peers["abc"[number % 3]].store, name)
                nursery.start_soon(stay_until, block, stays, name, leave[name])
                await until_keys(peers["a"].store, KEYS, number + 1)
            for group in (["r1", "r2"], ["w1"], ["r3", "r4"], ["w2"], ["w3"], ["r5"]):
                await until_in(stays, *group)
                await trio.sleep(0.5)
                await until_in(stays, *group)
                for name in reversed(group):
                    leave[name].set()
                    await trio.sleep(0.5)
        await trio.sleep(1.0)
        assert ([], 0) == left_behind(peers["a"])
    writers = [stay for stay in stays.done if stay.name.startswith("w")]
    for writer in writers:  # its token is greater than those of earlier holders, and less than those of later ones
        assert all(
            (stay.token < writer.token) == (stay.left <= writer.came) for stay in stays.done if stay is not writer
        )


@pytest.mark.parametrize(("lost", "next_in"), [("w", ["r1", "r2"]), ("r", ["w1"])])
async def test_waiters_get_the_lock_when_a_holder_is_partitioned(
    autojump_clock: trio.abc.Clock, lost: str, next_in: list[str]
) -> None:
    """They get it once the holder's lease expires, whether the holder is a reader or a writer."""
    stays = Stays()
    async with running() as peers:
        await peers.leader()
        holder, other = await peers.followers()
        leave = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stay_until, block_of(holder.store, lost), stays, "lost", leave)
            await until_in(stays, "lost")
            for name in next_in:
                nursery.start_soon(stay_until, block_of(other.store, name), stays, name, leave)
            await until_keys(other.store, KEYS, 1 + len(next_in))
            peers.network.isolate(id_of(holder))
            with trio.fail_after(EXPIRED_S):
                await until_in(stays, *next_in)
            peers.network.heal()
            leave.set()


async def test_cancelling_a_waiting_writer_admits_the_readers_behind_it(autojump_clock: trio.abc.Clock) -> None:
    stays = Stays()
    async with running() as peers:
        await peers.leader()
        store = peers["a"].store
        leave = trio.Event()
        impatient = trio.CancelScope()

        async def write_impatiently() -> None:
            with impatient:
                await stay_until(block_of(store, "w"), stays, "w", leave)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(stay_until, block_of(store, "r1"), stays, "r1", leave)
            await until_keys(store, KEYS, 1)
            nursery.start_soon(write_impatiently)
            await until_keys(store, KEYS, 2)
            nursery.start_soon(stay_until, block_of(store, "r2"), stays, "r2", leave)
            await until_keys(store, KEYS, 3)
            await until_in(stays, "r1")
            impatient.cancel()
            await until_in(stays, "r1", "r2")
            leave.set()


async def test_nowait_calls_raise_would_block_instead_of_waiting() -> None:
    """A reader still succeeds alongside other readers."""
    async with Cluster("a") as cluster:
        one, two, three = (ReadWriteLock(cluster.store, "job") for _ in range(3))
        async with one.read_nowait(), two.read_nowait():
            with pytest.raises(trio.WouldBlock):
                async with three.write_nowait():
                    raise AssertionError("nobody may come here")
        async with one.write_nowait() as held:
            for attempt in (two.read_nowait, two.write_nowait):
                with pytest.raises(trio.WouldBlock):
                    async with attempt():
                        raise AssertionError("nobody may come here")
            assert (await cluster.store.txn([held.fence], [Put("key", 1)])).succeeded
        assert (["key"], 0) == left_behind(cluster)


async def test_a_task_that_holds_a_read_lock_cannot_acquire_the_lock_again() -> None:
    """If a writer queued up between the two acquisitions, the task and the writer would deadlock."""
    async with Cluster("a") as cluster:
        lock = ReadWriteLock(cluster.store, "job")
        for enter in (lock.read, lock.write):
            async with lock.read():
                with pytest.raises(RuntimeError, match="already holds or is waiting for read-write-locks/job"):
                    async with enter():
                        raise AssertionError("nobody may come here")
