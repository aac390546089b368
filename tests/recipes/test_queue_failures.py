"""Failing items are retried with backoff, do not delay other items, and eventually become dead letters."""
# ruff: noqa: PT012  # a whole block raises

import contextlib
import itertools
from typing import Any

import pytest
import structlog.testing
import trio
from consuming import VISIBILITY_S, fail, left_behind, queue_of, take_all
from support.clusters import id_of, running

from replikv import Cluster, Delete, EncodingError, Put, QuotaExceededError, Settings
from replikv.recipes import DeadItem, Queue, QueueStatistics
from replikv.testing.peers import Peers

CLAIM = "queues/mails/claims/" + "1".zfill(20)


class Tries:
    """A consumer that fails with some items, and records the time of each delivery."""

    def __init__(self) -> None:
        self.times: dict[Any, list[float]] = {}

    async def consume(self, queue: Queue, *bad: Any) -> None:
        async for delivery in queue:
            with contextlib.suppress(ValueError):
                async with delivery as item:
                    self.times.setdefault(item, []).append(trio.current_time())
                    if item in bad:
                        raise ValueError(f"no such customer: {item}")

    def pauses(self, item: Any) -> list[float]:
        """The pauses between deliveries, in whole seconds."""
        times = self.times[item]
        return [round(later - earlier) for earlier, later in itertools.pairwise(times)]


@pytest.mark.slow
async def test_a_failing_item_does_not_block_later_items(autojump_clock: trio.abc.Clock) -> None:
    """All consumers respect its exponential backoff, and process later items immediately."""
    async with running() as peers, trio.open_nursery() as nursery:
        await peers.leader()
        tries, put_at = Tries(), trio.current_time()
        await queue_of(peers["a"].store).put_many(["bad", *range(10)])
        for cluster in peers.all:
            for _ in range(2):
                nursery.start_soon(tries.consume, queue_of(cluster.store, retry_after_s=1.0), "bad")
        await trio.sleep(1.0)
        assert {*range(10), "bad"} == set(tries.times)
        assert all(times[0] - put_at < 1.0 for times in tries.times.values())
        await trio.sleep(60.0)
        assert [1, 2, 4, 8, 16] == tries.pauses("bad")
        assert QueueStatistics(waiting=0, held=0, dead=0, delayed=1) == queue_of(peers["b"].store).statistics()
        nursery.cancel_scope.cancel()


@pytest.mark.portable
async def test_the_retry_delay_doubles_up_to_ten_minutes(autojump_clock: trio.abc.Clock) -> None:
    """Each delay may run over by a few heartbeats."""
    slow = Settings(heartbeat_interval_s=5.0, election_timeout_s=20.0)
    async with Cluster("a", settings=slow) as cluster, trio.open_nursery() as nursery:
        tries, queue = Tries(), Queue(cluster.store, "mails", retry_after_s=60.0)
        nursery.start_soon(tries.consume, queue, "bad")
        await queue.put("bad")
        await trio.sleep(3000.0)
        expected = [60, 120, 240, 480, 600, 600]
        assert len(expected) <= len(tries.pauses("bad"))
        for least, pause in zip(expected, tries.pauses("bad"), strict=False):
            assert least <= pause <= least + 4 * 5
        nursery.cancel_scope.cancel()


async def test_an_item_becomes_a_dead_letter_after_25_failures_by_default(autojump_clock: trio.abc.Clock) -> None:
    """One warning is logged, and the item is listed with its delivery count and its error."""
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        queue, tries = Queue(cluster.store, "mails", retry_after_s=0.0), Tries()
        with structlog.testing.capture_logs() as logs:
            nursery.start_soon(tries.consume, queue, "bad")
            await queue.put_many(["bad", "good"])
            await trio.sleep(10.0)
        assert (25, 1) == (len(tries.times["bad"]), len(tries.times["good"]))
        error = "ValueError('no such customer: bad')"
        assert [DeadItem(1, "bad", 25, error)] == queue.dead_items()
        assert {1: "bad"} == queue.dead_letters()
        (line,) = [line for line in logs if line["log_level"] == "warning"]
        assert ("mails", 1, 25, error) == tuple(line[name] for name in ("queue", "number", "deliveries", "error"))
        nursery.cancel_scope.cancel()


async def test_a_dead_item_can_be_revived_or_discarded(autojump_clock: trio.abc.Clock) -> None:
    """Any peer can do either. A revived item is delivered without delay and with its count reset, and no keys are left
    behind.
    """
    async with running() as peers:
        await peers.leader()
        queue, other = (queue_of(peers[name].store, max_deliveries=1, retry_after_s=9.0) for name in "ab")
        await queue.put_many(["one", "two"])
        for _ in range(2):
            with pytest.raises(ZeroDivisionError):
                async with queue.take():
                    assert 1 / 0
        await peers.converge()
        assert [1, 2] == [dead.number for dead in other.dead_items()]
        assert (await other.revive(1), await other.discard(2)) == (True, True)
        assert (await queue.revive(1), await queue.discard(1), await queue.discard(2)) == (False, False, False)
        async with queue.receive_nowait() as delivery:
            assert ("one", 1) == (delivery.item, delivery.count)
        await peers.converge()
        assert ([], 0) == left_behind(peers["c"])


async def test_an_item_whose_consumers_died_also_becomes_a_dead_letter(autojump_clock: trio.abc.Clock) -> None:
    """This happens when the next consumer would receive it. There is no error to report."""
    async with running() as peers, trio.open_nursery() as nursery:
        leader = await peers.leader()
        victim, other = peers.without(leader)
        await queue_of(leader.store).put("item")
        held = trio.Event()

        async def hold() -> None:
            with contextlib.suppress(Exception):
                async with queue_of(victim.store, max_deliveries=1).take():
                    held.set()
                    await trio.sleep_forever()

        nursery.start_soon(hold)
        await held.wait()
        await peers.kill(id_of(victim))
        await trio.sleep(3 * VISIBILITY_S)
        queue = queue_of(other.store, max_deliveries=1)
        with structlog.testing.capture_logs() as logs, pytest.raises(trio.WouldBlock):
            async with queue.take_nowait():
                pytest.fail("it was delivered")
        assert [DeadItem(1, "item", 1, None)] == queue.dead_items()
        assert ["warning"] == [line["log_level"] for line in logs if line.get("queue") == "mails"]


async def test_a_failed_acknowledgement_delays_the_next_delivery(autojump_clock: trio.abc.Clock) -> None:
    """The delay applies even if the consumer catches the error. Otherwise the item would be redelivered in a tight
    loop.
    """
    async with Cluster("a") as cluster:
        queue = queue_of(cluster.store, retry_after_s=5.0)
        await queue.put("item")
        async with queue.receive() as delivery:
            with pytest.raises(EncodingError):
                await delivery.acknowledge(Put("done", object()))
        failed = trio.current_time()
        async with queue.take():
            assert 5.0 <= trio.current_time() - failed < 6.0


async def test_a_cancelled_delivery_is_retried_at_once_the_first_time_then_with_backoff(
    autojump_clock: trio.abc.Clock,
) -> None:
    """The first cancellation may just be a process shutting down. Further ones suggest that the item always takes too
    long.
    """
    async with Cluster("a") as cluster:
        queue = queue_of(cluster.store, retry_after_s=5.0)
        await queue.put_many(["slow", "quick"])
        taken = []
        for _ in range(3):
            with trio.move_on_after(1.0):
                async with queue.take_nowait() as item:
                    taken.append(item)
                    if item == "slow":
                        await trio.sleep_forever()
        assert ["slow", "slow", "quick"] == taken


async def test_an_error_after_the_acknowledgement_does_not_redeliver(autojump_clock: trio.abc.Clock) -> None:
    async with Cluster("a") as cluster:
        queue = queue_of(cluster.store, max_deliveries=1, retry_after_s=5.0)
        await queue.put("item")
        with pytest.raises(ZeroDivisionError):
            async with queue.receive() as delivery:
                await delivery.acknowledge()
                assert 1 / 0
        assert [] == queue.dead_items()
        assert ([], 0) == left_behind(cluster)


@pytest.mark.parametrize(("heartbeat_s", "retry_after_s"), [(0.1, 0.1), (1.0, 0.5)])
async def test_a_very_short_delay_lasts_two_heartbeats(autojump_clock, heartbeat_s, retry_after_s):
    async with Cluster("a", settings=Settings(heartbeat_interval_s=heartbeat_s, election_timeout_s=5.0)) as cluster:
        queue = Queue(cluster.store, "mails", retry_after_s=retry_after_s)
        await queue.put("item")
        await fail(queue)
        failed = trio.current_time()
        async with queue.take():
            assert 2 * heartbeat_s <= trio.current_time() - failed < 6 * heartbeat_s


@pytest.mark.portable
@pytest.mark.parametrize("absent", ["", "c"], ids=["current", "command version 2"])
async def test_retries_back_off_when_more_items_fail_than_the_quotas_allow(autojump_clock, absent):
    async with running(absent=absent, leases_max=4) as peers, trio.open_nursery() as nursery:
        queue, tries = Queue((await peers.leader()).store, "mails", retry_after_s=3), Tries()
        await queue.put_many(range(15))
        nursery.start_soon(tries.consume, queue, *range(15))
        await trio.sleep(12)
        assert [tries.pauses(item) for item in range(15)] == [[3, 6]] * 15
        assert queue.statistics() == QueueStatistics(waiting=0, held=0, dead=0, delayed=15)
        await peers["a"].store.put("session", 1, ttl_s=5)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("ttl_keys", "delay_s"), [(0, 1), (2, VISIBILITY_S)])
async def test_a_retry_is_delayed_when_the_application_has_filled_the_quotas(autojump_clock, ttl_keys, delay_s):
    async with Cluster("a", settings=Settings(leases_max=2)) as cluster:
        queue = queue_of(cluster.store, retry_after_s=1)
        await cluster.store.grant_lease(100)
        for n in range(ttl_keys):
            await cluster.store.put(f"tokens/{n}", n, ttl_s=100)
        await queue.put("item")
        await fail(queue)
        failed = trio.current_time()
        assert queue.statistics().delayed == 1
        async with queue.take():
            assert delay_s <= trio.current_time() - failed < delay_s + 1


async def test_a_full_map_stops_consumers_until_there_is_room(autojump_clock):
    async with Cluster("a", settings=Settings(keys_max=5)) as cluster:
        queue = queue_of(cluster.store)
        await cluster.store.update({"other/1": 1, "other/2": 2})
        await queue.put_many("ab")
        with pytest.raises(QuotaExceededError, match=r"delete some keys, or raise .* 'mails' cannot be drained"):
            await take_all(queue)
        await cluster.store.delete_prefix("other/")
        assert await take_all(queue) == ["a", "b"]


async def test_consumers_of_earlier_versions_share_the_queue(autojump_clock: trio.abc.Clock) -> None:
    """They skip claimed items, which include those waiting for a retry. Their dead letters are listed. If they revive
    an item, a harmless key remains.
    """
    async with Cluster("a") as cluster:
        store, queue = cluster.store, queue_of(cluster.store, max_deliveries=2, retry_after_s=5.0)
        await queue.put("item")
        with pytest.raises(ZeroDivisionError):
            async with queue.take():
                assert 1 / 0
        assert CLAIM in store
        await trio.sleep(6.0)
        assert CLAIM not in store
        item, dead = (f"queues/mails/{kind}/{1:020}" for kind in ("items", "dead"))
        await store.txn([], [Delete(item), Delete(f"queues/mails/deliveries/{1:020}"), Put(dead, "item")])  # as they do
        assert [DeadItem(1, "item", None, None)] == queue.dead_items()
        assert await queue.revive(1)
        for _ in range(2):
            with pytest.raises(ZeroDivisionError):
                async with queue.take():
                    assert 1 / 0
        assert [2] == [found.deliveries for found in queue.dead_items()]
        await store.txn([], [Delete(dead), Put(item, "item")])
        async with queue.receive_nowait() as delivery:
            assert 1 == delivery.count
        assert [] == queue.dead_items()


@pytest.mark.parametrize("failures", [0, 1])
async def test_a_take_cancelled_before_it_yields_the_item_does_not_count_as_a_delivery(autojump_clock, failures):
    async with Peers(3, seed=1) as peers:
        peers.network.set_faults(delay_s=(0.002, 0.002))
        queue = Queue(peers[await peers.leader()].store, "polled", max_deliveries=2, retry_after_s=0)
        await queue.put("item")
        for _ in range(failures):
            with contextlib.suppress(KeyError):
                async with queue.take():
                    raise KeyError
        counts = []
        for step in range(60):
            with trio.move_on_after(step * 0.0005) as scope:
                async with queue.receive() as delivery:
                    scope.deadline += 60
                    counts.append(delivery.count)
            if counts:
                break
        assert ([failures + 1], []) == (counts, queue.dead_items())
