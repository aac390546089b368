"""Contenders on a replica that misses changes because it installs a snapshot."""

from __future__ import annotations

import pytest
import trio
import trio.testing
from local_replicator import LocalReplicator

from replikv.errors import LeaseExpiredError
from replikv.machine import commands
from replikv.machine.envelope import CommandKind
from replikv.store.contenders import Contenders
from replikv.store.store import Store

PUT = commands.encode_put(b"other", b"\x01")


async def skip(replicator: LocalReplicator, *payloads: bytes) -> None:
    """Apply these commands elsewhere. This replica gets their effects by a snapshot without their history."""
    replicator.fall_behind()
    replicator.sweep(*payloads, PUT)
    replicator.compact(replicator.leader.keyspace.revision)
    replicator.install_snapshot()
    await trio.testing.wait_all_tasks_blocked()


async def test_a_key_deleted_during_a_gap_ends_the_block(
    store: Store, replicator: LocalReplicator, autojump_clock: trio.abc.Clock
) -> None:
    """The history of the snapshot begins after the deletion of the key. The holder of the claim gets the error."""
    with trio.fail_after(5.0), pytest.raises(LeaseExpiredError, match="deleted by another"):  # noqa: PT012  # the block is the point
        async with Contenders(store, "line/", 60.0).join() as claim:
            await skip(replicator, commands.encode_delete(claim.key.encode()))
            await trio.sleep_forever()


async def test_a_snapshot_with_the_key_in_it_ends_nothing(
    store: Store, replicator: LocalReplicator, autojump_clock: trio.abc.Clock
) -> None:
    """Later changes of the key have their effect on the block."""
    inside = False
    with trio.fail_after(5.0), pytest.raises(LeaseExpiredError, match="deleted by another"):  # noqa: PT012  # as above
        async with Contenders(store, "line/", 60.0).join() as claim:
            await skip(replicator)
            inside = True
            await store.delete(claim.key)
            await trio.sleep_forever()
    assert inside


async def test_a_contender_looks_again_after_a_gap(
    nursery: trio.Nursery, store: Store, replicator: LocalReplicator, autojump_clock: trio.abc.Clock
) -> None:
    """The missed changes may include the end of earlier contenders. Otherwise, it continues to wait."""
    contenders = Contenders(store, "line/", 60.0)
    turn = trio.Event()

    async def wait() -> None:
        async with contenders.join() as claim:
            await contenders.wait_turn(claim)
            turn.set()
            await trio.sleep_forever()

    with trio.fail_after(5.0):
        async with contenders.join() as first:
            nursery.start_soon(wait)
            await trio.testing.wait_all_tasks_blocked()
            await skip(replicator)
            assert not turn.is_set()
            with pytest.raises(LeaseExpiredError):  # noqa: PT012  # the block is the point
                async with contenders.join() as other:
                    await skip(replicator, commands.encode_delete(other.key.encode()))
                    await trio.sleep_forever()
            assert first.key in store
            assert not turn.is_set()
        await turn.wait()


async def test_a_key_deleted_in_the_sweep_that_puts_it_is_noticed(
    store: Store, replicator: LocalReplicator, autojump_clock: trio.abc.Clock
) -> None:
    """No later change reports it: so a new contender checks once whether its key is there."""

    def delete() -> None:
        for key in list(store.keys("line/")):
            replicator.sweep(commands.encode_delete(key.encode()))

    replicator.add_listener(delete)
    with trio.fail_after(5.0), pytest.raises(LeaseExpiredError, match="no longer exists"):
        async with Contenders(store, "line/", 60.0).join():
            pytest.fail("the block must not be entered")


async def test_a_new_contender_needs_no_history(
    nursery: trio.Nursery, store: Store, replicator: LocalReplicator, autojump_clock: trio.abc.Clock
) -> None:
    """The sweep that puts its key may compact the history after it: joining does not fail for that."""
    joined = trio.Event()

    async def join() -> None:
        async with Contenders(store, "line/", 60.0).join():
            joined.set()

    replicator.held = True
    nursery.start_soon(join)
    await trio.testing.wait_all_tasks_blocked()
    for payload in (PUT, commands.encode_compact(1 << 32)):
        nursery.start_soon(replicator.propose, CommandKind.MAP, payload)
        await trio.testing.wait_all_tasks_blocked()
    replicator.release()
    with trio.fail_after(5.0):
        await joined.wait()
    assert 2 == replicator.replica.keyspace.floor
