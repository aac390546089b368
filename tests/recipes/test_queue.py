"""The queue: each item has one consumer at a time, in order, until it is acknowledged."""
# ruff: noqa: PT012  # a whole block raises

import contextlib
from typing import Any

import pytest
import trio
import trio.testing
from consuming import Hands, left_behind, queue_of, take_all
from support.clusters import id_of, peer_of, running

from replikv import Cluster, ConfigurationError, EncodingError, Put
from replikv.recipes import Queue, QueueStatistics

# -- one after the other -----------------------------------------------------------------------------------------------


async def test_items_are_delivered_in_put_order_across_peers(autojump_clock: trio.abc.Clock) -> None:
    """If one put returned before another began, its item comes first. Acknowledged items are deleted."""
    async with running() as peers:
        await peers.leader()
        queues = [queue_of(peers[node_id].store) for node_id in "abc"]
        numbers = [await queues[number % 3].put(number) for number in range(7)]
        assert list(range(1, 8)) == numbers
        assert range(8, 11) == await queues[1].put_many([7, 8, 9])
        taken = []
        for number in range(10):
            async with queues[number % 2].take() as item:
                taken.append(item)
        assert list(range(10)) == taken
        await peers.converge()
        assert ([], 0) == left_behind(peers["c"])


async def test_competing_consumers_respect_a_low_operations_per_command_limit(autojump_clock: trio.abc.Clock) -> None:
    """A consumer that lost the race for an item tries several items in one command, but only as many as fit."""
    taken = []

    async def consume(cluster: Cluster) -> None:
        queue = queue_of(cluster.store)
        for _ in range(4):
            async with queue.take() as item:
                taken.append(item)

    async with running(operations_per_command_max=8) as peers:
        await peers.leader()
        for number in range(12):
            await queue_of(peers["a"].store).put(number)
        await peers.converge()
        async with trio.open_nursery() as nursery:
            for cluster in peers.all:
                nursery.start_soon(consume, cluster)
    assert list(range(12)) == sorted(taken)


async def test_an_item_can_be_any_plain_data(autojump_clock: trio.abc.Clock) -> None:
    """This includes None and empty values. A value that cannot be stored is rejected."""
    items = [None, "", 0, False, b"", {"to": ["ann"], "tries": {"a": 1}}]
    async with Cluster("a") as cluster:
        queue = queue_of(cluster.store)
        with pytest.raises(EncodingError):
            await queue.put(object())
        for item in items:
            await queue.put(item)
        assert items == await take_all(queue)


async def test_iterating_over_a_queue_delivers_items_as_they_arrive(autojump_clock: trio.abc.Clock) -> None:
    """On an empty queue, the iteration waits instead of stopping."""
    taken = []
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        queue = queue_of(cluster.store)

        async def consume() -> None:
            async for delivery in queue:
                async with delivery as item:
                    taken.append(item)

        nursery.start_soon(consume)
        for number in range(3):
            await queue.put(number)
            await trio.sleep(1.0)
            assert list(range(number + 1)) == taken
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_consumers_skip_held_items(autojump_clock: trio.abc.Clock) -> None:
    """Two hundred items at the head are held, more than a consumer examines at once. The next item is still found."""
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        queue, hands = queue_of(cluster.store), Hands()
        await queue.put_many(range(200))
        for _ in range(200):
            nursery.start_soon(hands.hold, queue)
        await hands.until(200)
        assert list(range(200)) == sorted(hands.items)
        await queue.put("behind")
        assert QueueStatistics(waiting=1, held=200, dead=0) == queue.statistics()
        assert (201, "behind") == (queue.size, queue.peek())
        assert ["behind"] == await take_all(queue)
        assert "nothing" == queue.peek("nothing")
        hands.may_finish.set()


async def test_queues_with_different_names_or_scopes_are_independent(autojump_clock: trio.abc.Clock) -> None:
    async with Cluster("a") as cluster:
        queues = [Queue(cluster.store, "one"), Queue(cluster.store, "one2"), Queue(cluster.store.scoped("x/"), "one")]
        for number, queue in enumerate(queues):
            await queue.put(number)
        assert [[0], [1], [2]] == [await take_all(queue) for queue in queues]


@pytest.mark.parametrize(
    ("name", "options", "sentence"),
    [
        ("", {}, "names of queues must be"),
        ("a/b", {}, "without '/', not 'a/b'"),
        ("a", {"visibility_s": 0}, "visibility_s must be greater than 0"),
        ("a", {"max_deliveries": 0}, "max_deliveries must be an int of at least 1"),
        ("a", {"retry_after_s": -1}, "retry_after_s must be at least 0"),
    ],
)
async def test_invalid_arguments_are_refused(
    autojump_clock: trio.abc.Clock, name: str, options: dict[str, Any], sentence: str
) -> None:
    """They are rejected when the queue is created."""
    async with Cluster("a") as cluster:
        with pytest.raises(ConfigurationError, match=sentence):
            Queue(cluster.store, name, **options)


# -- given back --------------------------------------------------------------------------------------------------------


async def test_an_exception_requeues_the_item_at_its_original_position(autojump_clock: trio.abc.Clock) -> None:
    """The exception is not wrapped, and the item is delivered next, for the second time."""
    async with Cluster("a") as cluster:
        queue = queue_of(cluster.store)
        await queue.put_many(["first", "second"])
        with pytest.raises(ZeroDivisionError):
            async with queue.take() as item:
                assert "first" == item
                assert 1 / 0
        async with queue.receive() as delivery:
            assert ("first", 1, 2) == (delivery.item, delivery.number, delivery.count)
        async with queue.receive() as delivery:
            assert ("second", 2, 1) == (delivery.item, delivery.number, delivery.count)
        assert ([], 0) == left_behind(cluster)


async def test_an_exception_group_in_the_with_block_propagates_unchanged(autojump_clock: trio.abc.Clock) -> None:
    async with Cluster("a") as cluster:
        queue = queue_of(cluster.store)
        await queue.put(1)
        group = ExceptionGroup("of the body", [ValueError(1)])
        with pytest.raises(ExceptionGroup) as caught:
            async with queue.take():
                raise group
        assert caught.value is group


async def test_a_put_wakes_a_waiting_consumer(autojump_clock: trio.abc.Clock) -> None:
    """This includes consumers in other processes. Within a process, the first waiting task is woken."""
    async with running() as peers, trio.open_nursery() as nursery:
        await peers.leader()
        producer, consumer = queue_of(peers["a"].store), queue_of(peers["b"].store)
        taken: list[tuple[str, Any]] = []

        async def take(name: str) -> None:
            async with consumer.take() as item:
                taken.append((name, item))

        for name in ("one", "two", "three"):
            nursery.start_soon(take, name)
            await trio.testing.wait_all_tasks_blocked(0.01)
        await producer.put(1)
        await trio.sleep(1.0)
        assert [("one", 1)] == taken
        await producer.put(2)
        await trio.sleep(1.0)
        assert [("one", 1), ("two", 2)] == taken
        await producer.put(3)


async def test_a_requeued_item_wakes_a_waiting_consumer_in_any_process(autojump_clock: trio.abc.Clock) -> None:
    async with running() as peers:
        await peers.leader()
        holder = queue_of(peers["a"].store)
        for node_id in "ab":
            await holder.put(node_id)
            taken = Hands()
            taken.may_finish.set()
            async with trio.open_nursery() as nursery:
                with pytest.raises(ZeroDivisionError):
                    async with holder.take():
                        nursery.start_soon(taken.hold, queue_of(peers[node_id].store))
                        await trio.sleep(1.0)
                        assert [] == taken.items
                        assert 1 / 0
                given_back = trio.current_time()
            assert [node_id] == taken.items
            assert trio.current_time() - given_back < 0.5


async def test_waiting_consumers_send_no_commands(autojump_clock: trio.abc.Clock) -> None:
    """They hold no leases either."""
    async with running() as peers, trio.open_nursery() as nursery:
        await peers.leader()
        for node_id in "abc":
            queue = queue_of(peers[node_id].store)
            for _ in range(10):
                nursery.start_soon(Hands().hold, queue)
        await trio.sleep(15.0)
        before = peer_of(peers["a"]).replica.position
        await trio.sleep(15.0)
        assert before == peer_of(peers["a"]).replica.position
        assert ([], 0) == left_behind(peers["a"])
        nursery.cancel_scope.cancel()


# -- with the acknowledgement  -----------------------------------------------------------------------------------------


async def test_writes_with_an_acknowledgement_are_atomic(autojump_clock: trio.abc.Clock) -> None:
    """The writes and the item's deletion share one revision. The item is then never redelivered, even if the consumer
    raises.
    """
    async with Cluster("a") as cluster:
        store, queue = cluster.store, queue_of(cluster.store)
        await queue.put("item")
        with pytest.raises(ValueError, match="after it"):
            async with queue.receive() as delivery:
                await delivery.acknowledge(Put("done/item", True))
                assert delivery.acknowledged
                with pytest.raises(RuntimeError, match="already acknowledged"):
                    await delivery.acknowledge()
                raise ValueError("after it")
        item, revision = "queues/mails/items/" + "1".zfill(20), store.entry("done/item").create_revision
        assert item not in store
        assert "item" == await store.get(item, revision=revision - 1)
        assert None is await store.get(item, revision=revision)
        assert (["done/item"], 0) == left_behind(cluster)


async def test_a_failed_acknowledgement_keeps_the_item(autojump_clock: trio.abc.Clock) -> None:
    """If the consumer catches the error, exiting the ``with`` block does not acknowledge the item."""
    async with Cluster("a") as cluster:
        queue = queue_of(cluster.store)
        await queue.put("item")
        async with queue.receive() as delivery:
            with pytest.raises(EncodingError):
                await delivery.acknowledge(Put("done/item", object()))
        async with queue.receive() as delivery:
            assert ("item", 2) == (delivery.item, delivery.count)
            with pytest.raises(EncodingError):
                await delivery.acknowledge(Put("done/item", object()))
            await delivery.acknowledge(Put("done/item", True))
        assert (["done/item"], 0) == left_behind(cluster)


async def test_a_lagging_peer_can_revive_a_dead_item(autojump_clock: trio.abc.Clock) -> None:
    """``revive`` lets a stale replica catch up before concluding that there is no such item."""
    async with running() as peers:
        leader = await peers.leader()
        behind = (await peers.followers())[0]
        peers.network.isolate(id_of(behind))
        queue, other = (Queue(peer.store, "mails", max_deliveries=1) for peer in (leader, behind))
        number = await queue.put("item")
        with pytest.raises(ZeroDivisionError):
            async with queue.take():
                assert 1 / 0
        with pytest.raises(trio.WouldBlock):
            async with queue.take_nowait():
                pytest.fail("it is dead")
        peers.network.heal()
        assert {} == other.dead_letters()
        assert await other.revive(number)
        assert not await other.revive(number)
        assert "item" == other.peek()


# -- nothing to wait for -----------------------------------------------------------------------------------------------


async def test_take_nowait_returns_a_free_item_or_raises(autojump_clock: trio.abc.Clock) -> None:
    """It raises trio.WouldBlock if all remaining items are held."""
    async with Cluster("a") as cluster:
        queue = queue_of(cluster.store)
        await queue.put_many([1, 2])
        async with queue.take_nowait() as one, queue.take_nowait() as two:
            assert (1, 2) == (one, two)
            with pytest.raises(trio.WouldBlock):
                async with queue.take_nowait():
                    pytest.fail("entered")
        assert ([], 0) == left_behind(cluster)


async def test_take_nowait_knows_of_every_put_that_has_returned(autojump_clock: trio.abc.Clock) -> None:
    """A replica that is behind is brought up to date first."""
    async with running() as peers:
        leader = await peers.leader()
        behind, other = (id_of(cluster) for cluster in peers.without(leader))
        peers.network.cut(id_of(leader), behind)
        await queue_of(peers[other].store).put("item")
        assert 0 == queue_of(peers[behind].store).size
        peers.network.heal()
        async with queue_of(peers[behind].store).take_nowait() as item:
            assert "item" == item


# -- the dead ----------------------------------------------------------------------------------------------------------


async def test_an_item_becomes_a_dead_letter_after_too_many_deliveries(autojump_clock: trio.abc.Clock) -> None:
    """Later items are then delivered. A revived item returns to its original position."""
    async with Cluster("a") as cluster:
        queue = queue_of(cluster.store, max_deliveries=3)
        await queue.put_many(["poison", "other", "last"])
        for count in range(1, 4):
            with contextlib.suppress(ValueError):
                async with queue.receive() as delivery:
                    assert ("poison", count) == (delivery.item, delivery.count)
                    raise ValueError
        async with queue.take() as item:
            assert "other" == item
        assert {1: "poison"} == queue.dead_letters()
        assert QueueStatistics(waiting=1, held=0, dead=1) == queue.statistics()
        assert (await queue.revive(1), await queue.revive(1), await queue.revive(2)) == (True, False, False)
        async with queue.receive() as delivery:
            assert ("poison", 1, 1) == (delivery.item, delivery.number, delivery.count)
        assert ["last"] == await take_all(queue)
        assert ([], 0) == left_behind(cluster)


async def test_a_dead_item_can_be_discarded(autojump_clock: trio.abc.Clock) -> None:
    """Discarding deletes the item. ``take_nowait`` does not deliver a dead letter, and raises trio.WouldBlock
    instead.
    """
    async with Cluster("a") as cluster:
        queue = queue_of(cluster.store, max_deliveries=1)
        await queue.put("poison")
        with contextlib.suppress(ValueError):
            async with queue.take():
                raise ValueError
        assert [] == await take_all(queue)
        assert {1: "poison"} == queue.dead_letters()
        assert (await queue.discard(1), await queue.discard(1)) == (True, False)
        assert ([], 0) == left_behind(cluster)
