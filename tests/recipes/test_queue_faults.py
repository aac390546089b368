"""The queue under crashes, partitions and cancellations: each item has one consumer at a time, and none is lost."""
# ruff: noqa: PT012  # a whole block raises

import contextlib

import pytest
import trio
import trio.testing
from consuming import EXPIRED_S, VISIBILITY_S, Hands, left_behind, queue_of
from support.clusters import id_of, peer_of, running

from replikv import Cluster, LeaseExpiredError, Put, UnavailableError
from replikv.recipes import Queue
from replikv.recipes.queue import _Plan

# -- lost claims -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_the_item_of_a_process_that_dies_is_delivered_again(autojump_clock: trio.abc.Clock, role: str) -> None:
    """The item is redelivered only after the consumer's lease expires."""
    async with running() as peers, trio.open_nursery() as nursery:
        leader = await peers.leader()
        victim = leader if role == "leader" else peers.without(leader)[0]
        await queue_of(victim.store).put_many(["first", "second"])
        hands = Hands()
        nursery.start_soon(hold_until_closed, hands, queue_of(victim.store))
        await hands.until(1)
        died = trio.current_time()
        await peers.kill(id_of(victim))
        other = queue_of(peers.all[0].store)
        await peers.leader()
        async with other.receive() as delivery:
            assert "second" == delivery.item
        with trio.fail_after(EXPIRED_S):
            async with other.receive() as delivery:
                assert ("first", 2) == (delivery.item, delivery.count)
        assert died + VISIBILITY_S * 0.6 <= trio.current_time()  # kept alive a third of it before, at the most


async def hold_until_closed(hands: Hands, queue: Queue) -> None:
    """Hold an item until the process is dead. Any error is expected."""
    with contextlib.suppress(Exception):
        await hands.hold(queue)


async def test_a_disconnected_consumer_stops_before_redelivery(autojump_clock: trio.abc.Clock) -> None:
    """The consumer is cancelled with LeaseExpiredError before another consumer receives the item."""
    async with running() as peers, trio.open_nursery() as nursery:
        leader = await peers.leader()
        victim, other = peers.without(leader)
        queue = queue_of(victim.store)
        await queue.put("item")
        held, stopped = trio.Event(), trio.Event()
        stopped_at = 0.0

        async def hold() -> None:
            nonlocal stopped_at
            with pytest.raises(LeaseExpiredError):
                async with queue.take():
                    held.set()
                    try:
                        await trio.sleep_forever()
                    finally:
                        stopped_at = trio.current_time()
            stopped.set()

        nursery.start_soon(hold)
        await held.wait()
        peers.network.isolate(id_of(victim))
        with trio.fail_after(EXPIRED_S):
            async with queue_of(other.store).receive() as delivery:
                assert ("item", 2) == (delivery.item, delivery.count)
                assert 0.0 < stopped_at <= trio.current_time()
        await stopped.wait()
        peers.network.heal()
        await peers.converge()
        assert 0 == queue.size


async def test_a_lost_claim_cannot_acknowledge(autojump_clock: trio.abc.Clock) -> None:
    """The former consumer's fenced writes fail, and it cannot take the item away from the next consumer."""
    async with Cluster("a") as cluster:
        queue = queue_of(cluster.store)
        await queue.put("item")
        with pytest.raises(LeaseExpiredError, match=r"deleted by another process|lost before the item was"):
            async with queue.receive() as lost:
                with trio.CancelScope(shield=True):  # it does not notice
                    await cluster.store.delete("queues/mails/claims/" + "1".zfill(20))
                    async with queue.receive() as delivery:
                        assert ("item", 2) == (delivery.item, delivery.count)
                        assert not (await cluster.store.txn([lost.fence], [Put("by", "the loser")])).succeeded
                        assert (await cluster.store.txn([delivery.fence], [Put("by", "the holder")])).succeeded
        assert 0 == queue.size
        assert "the holder" == cluster.store["by"]


async def test_deleting_a_claim_cancels_the_consumer(autojump_clock: trio.abc.Clock) -> None:
    """This happens as soon as the process receives the change. The item can be taken again at once."""
    async with running() as peers:
        await peers.leader()
        queue = queue_of(peers["a"].store, retry_after_s=60.0)
        await queue.put("item")
        with trio.fail_after(1.0), pytest.raises(LeaseExpiredError, match="was deleted by another process"):
            async with queue.take():
                await peers["b"].store.delete("queues/mails/claims/" + "1".zfill(20))
                await trio.sleep_forever()
        async with queue.take_nowait() as item:
            assert "item" == item
        await peers.converge()
        assert ([], 0) == left_behind(peers["c"])


async def test_acknowledging_a_lost_claim_raises_and_writes_nothing(autojump_clock: trio.abc.Clock) -> None:
    """The item stays in the queue."""
    async with Cluster("a") as cluster:
        queue = queue_of(cluster.store)
        await queue.put("item")
        with pytest.raises(LeaseExpiredError, match=r"deleted by another process|lost before the item was"):
            async with queue.receive() as lost:
                with trio.CancelScope(shield=True):  # it does not notice
                    await cluster.store.delete("queues/mails/claims/" + "1".zfill(20))
                    with pytest.raises(LeaseExpiredError, match="item 1 of queue 'mails' was lost"):
                        await lost.acknowledge(Put("by", "the loser"))
        assert "by" not in cluster.store
        assert 1 == queue.size


async def test_a_consumer_needs_no_lease_after_an_explicit_acknowledgement(autojump_clock: trio.abc.Clock) -> None:
    """The rest of the ``with`` block runs, even if the process is partitioned for longer than the lease's TTL."""
    async with running() as peers:
        victim = (await peers.followers())[0]
        queue = queue_of(victim.store)
        await queue.put("item")
        async with queue.receive() as delivery:
            await delivery.acknowledge()
            peers.network.isolate(id_of(victim))
            await trio.sleep(EXPIRED_S)
            peers.network.heal()
        await peers.converge()
        assert ([], 0) == left_behind(victim)


async def test_a_stale_replica_claims_no_item(autojump_clock: trio.abc.Clock) -> None:
    """A command based on a stale state of the item does nothing if the item has since been claimed, acknowledged or
    revived. Reviving resets the delivery count, so comparing the count alone is not enough.
    """
    async with Cluster("a") as cluster:
        store, queue = cluster.store, queue_of(cluster.store, max_deliveries=2)
        await queue.put("item")
        async with store.lease(VISIBILITY_S) as lease:

            async def does_nothing(*plans: _Plan) -> None:
                for plan in plans:
                    assert not (await store.txn(plan.txn.compares, plan.txn.then)).succeeded

            first = queue._plan("1".zfill(20), lease)
            await fail_once(queue)
            second = queue._plan("1".zfill(20), lease)
            await does_nothing(first)
            with trio.CancelScope() as scope:  # of a consumer that is cancelled, the next one puts it aside
                async with queue.take_nowait():
                    scope.cancel()
                    await trio.sleep_forever()
            burial = queue._plan("1".zfill(20), lease)
            assert [False, False, True] == [plan.undo is None for plan in (first, second, burial)]
            await does_nothing(first, second)
            with pytest.raises(trio.WouldBlock):
                await fail_once(queue)
            await does_nothing(first, second, burial)
            assert await queue.revive(1)
            await does_nothing(second, burial)
            async with queue.take():
                await does_nothing(first, second, burial)
            await does_nothing(first, second, burial)
        assert ([], 0) == left_behind(cluster)


async def fail_once(queue: Queue) -> None:
    """Take an item, and raise in its block."""
    with contextlib.suppress(ZeroDivisionError):
        async with queue.take_nowait():
            assert 1 / 0


# -- many --------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_many_consumers_in_many_processes_get_each_item_once(autojump_clock: trio.abc.Clock) -> None:
    """Seven processes with three consumers each are waiting when 210 items arrive at once. Few commands are needed per
    item, although all consumers race for the first one.
    """
    taken: list[int] = []
    async with running("abcdefg", voters_max=7) as peers:
        await peers.leader()
        peers.network.set_faults(delay_s=(0.001, 0.01))

        async def consume(queue: Queue) -> None:
            async for delivery in queue:
                async with delivery as item:
                    taken.append(item)

        async with trio.open_nursery() as nursery:
            for cluster in peers.all:
                queue = queue_of(cluster.store)
                for _ in range(3):
                    nursery.start_soon(consume, queue)
            await trio.sleep(1.0)
            before = peer_of(peers["a"]).replica.position
            await queue_of(peers["a"].store).put_many(range(210))
            with trio.fail_after(60.0):
                while len(taken) < 210:  # noqa: ASYNC110  # a test may look
                    await trio.sleep(0.01)
            await trio.sleep(1.0)
            nursery.cancel_scope.cancel()
        assert list(range(210)) == sorted(taken)
        assert (peer_of(peers["a"]).replica.position - before) / 210 < 6
        await peers.converge()
        assert ([], 0) == left_behind(peers["a"])


# -- cancellation ------------------------------------------------------------------------------------------------------


async def test_a_task_that_is_cancelled_while_it_claims_wakes_the_next(autojump_clock: trio.abc.Clock) -> None:
    """Another waiting task of the process then gets the item."""
    async with running(request_timeout_s=2.0) as peers, trio.open_nursery() as nursery:
        leader = await peers.leader()
        follower = peers.without(leader)[0]
        queue, hands = queue_of(follower.store), Hands()
        await queue.put("item")
        peers.network.isolate(id_of(follower))  # so that its command fails
        scope = trio.CancelScope()

        async def give_up() -> None:
            with scope:
                await hands.hold(queue)

        nursery.start_soon(give_up)
        await trio.sleep(0.5)
        nursery.start_soon(hands.hold, queue)
        await trio.sleep(0.5)
        peers.network.heal()
        scope.cancel()
        await hands.until(1)
        hands.may_finish.set()


async def test_a_claim_that_times_out_raises_unavailable_error(autojump_clock: trio.abc.Clock) -> None:
    """The caller gets UnavailableError, and the next consumer gets the item."""
    async with running(request_timeout_s=2.0) as peers:
        leader = await peers.leader()
        follower = peers.without(leader)[0]
        queue = queue_of(follower.store)
        await queue.put("item")
        peers.network.isolate(id_of(follower))
        await trio.sleep(5.0)
        with pytest.raises(UnavailableError):
            async with queue.take():
                pytest.fail("entered")
        peers.network.heal()
        with trio.fail_after(EXPIRED_S):
            async with queue.take() as item:
                assert "item" == item


async def test_a_put_that_cannot_allocate_a_number_raises_unavailable_error(autojump_clock: trio.abc.Clock) -> None:
    """The item was definitely not stored, whether or not the counter was incremented."""
    async with running() as peers:
        leader = await peers.leader()
        queue = queue_of(leader.store)
        peers.network.isolate(id_of(leader))
        with pytest.raises(UnavailableError, match="nothing was put into queue 'mails'"):
            await queue.put("item")
        peers.network.heal()
        await peers.converge()
        assert 0 == queue.size
