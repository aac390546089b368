"""Contenders on a replica that misses changes because it installs a snapshot."""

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


async def test_a_holder_is_cancelled_if_a_snapshot_skips_the_deletion_of_its_key(
    store: Store, replicator: LocalReplicator, autojump_clock: trio.abc.Clock
) -> None:
    """The snapshot's history starts after the deletion, so no watch event reports it."""
    with trio.fail_after(5.0), pytest.raises(LeaseExpiredError, match="deleted by another"):  # noqa: PT012  # the block is the point
        async with Contenders(store, "line/", 60.0).join() as claim:
            await skip(replicator, commands.encode_delete(claim.key.encode()))
            await trio.sleep_forever()


async def test_a_holder_keeps_its_claim_across_a_snapshot_that_contains_its_key(
    store: Store, replicator: LocalReplicator, autojump_clock: trio.abc.Clock
) -> None:
    """The holder still notices a later deletion of the key."""
    inside = False
    with trio.fail_after(5.0), pytest.raises(LeaseExpiredError, match="deleted by another"):  # noqa: PT012  # as above
        async with Contenders(store, "line/", 60.0).join() as claim:
            await skip(replicator)
            inside = True
            await store.delete(claim.key)
            await trio.sleep_forever()
    assert inside


async def test_a_contender_keeps_waiting_across_snapshots_until_the_holder_leaves(
    nursery: trio.Nursery, store: Store, replicator: LocalReplicator, autojump_clock: trio.abc.Clock
) -> None:
    """The missed changes could have removed earlier contenders, so the waiter has to check again after each gap."""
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


async def test_join_raises_if_its_key_is_deleted_as_soon_as_it_is_created(
    store: Store, replicator: LocalReplicator, autojump_clock: trio.abc.Clock
) -> None:
    """No later change would report the deletion, so a new contender checks once that its key exists."""

    def delete() -> None:
        for key in list(store.keys("line/")):
            replicator.sweep(commands.encode_delete(key.encode()))

    replicator.add_listener(delete)
    with trio.fail_after(5.0), pytest.raises(LeaseExpiredError, match="no longer exists"):
        async with Contenders(store, "line/", 60.0).join():
            pytest.fail("the block must not be entered")


async def test_join_succeeds_if_the_history_is_compacted_right_after_its_put(
    nursery: trio.Nursery, store: Store, replicator: LocalReplicator, autojump_clock: trio.abc.Clock
) -> None:
    """The put and the compaction are applied in the same batch."""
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
