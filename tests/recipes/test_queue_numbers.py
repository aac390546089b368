"""A queue never overwrites an item, even after a purge or an import has rewound its counter."""

import contextlib
import random

import pytest
import structlog.testing
import trio
from consuming import VISIBILITY_S, fail, left_behind, queue_of, take_all
from support.clusters import id_of, running
from support.mixed_releases import mixed_cluster
from support.polling import until
from support.tiers import slow

from replikv import Cluster, OutcomeUnknownError, Settings, ValueTooLargeError

COUNTER = "queues/mails/number"


def key(kind, number):
    return f"queues/mails/{kind}/{number:020}"


@pytest.mark.parametrize("count", [1, 4, 5, 8], ids=["one", "largest guarded", "smallest full", "largest"])
@pytest.mark.parametrize("counter", [None, 0, 2])
async def test_new_items_follow_the_pending_ones_without_an_extra_command(autojump_clock, counter, count):
    async with Cluster("a", settings=Settings(operations_per_command_max=8)) as cluster:
        store, queue = cluster.store, queue_of(cluster.store)
        await queue.put("done")
        await take_all(queue)
        await queue.put_many("abc")
        await (store.delete(COUNTER) if counter is None else store.put(COUNTER, counter))
        before = cluster.metrics().applied_commands
        assert await queue.put_many(range(count)) == range(5, 5 + count)
        assert cluster.metrics().applied_commands - before == 2
        assert await take_all(queue) == [*"abc", *range(count)]


@pytest.mark.parametrize("count", [1020, 1021, 1024])
async def test_a_large_batch_is_stored_at_one_revision(autojump_clock, count):
    async with Cluster("a") as cluster:
        store, queue = cluster.store, queue_of(cluster.store)
        numbers = await queue.put_many(range(count))
        assert {store.entry(key("items", number)).mod_revision for number in numbers} == {store.revision}
        with pytest.raises(ValueTooLargeError):
            await queue.put_many(range(1025))
        assert queue.size == count


async def test_a_batch_can_use_all_the_bytes_of_a_command(autojump_clock):
    async with Cluster("a") as cluster:
        assert len(await queue_of(cluster.store).put_many([bytes(2044)] * 1000)) == 1000


@pytest.mark.parametrize("kind", ["items", "dead", "claims", "deliveries"])
async def test_a_producer_with_a_stale_replica_skips_a_leftover_key(autojump_clock, kind):
    async with running() as peers:
        leader = await peers.leader()
        follower, other = peers.without(leader)
        with peers.network.partitioned(id_of(follower), [id_of(leader), id_of(other)]):
            await leader.store.put(key(kind, 7), None)
        assert await queue_of(follower.store).put("new") == 8


async def test_the_applications_own_keys_do_not_affect_numbers(autojump_clock):
    async with Cluster("a") as cluster:
        await cluster.store.update({"queues/mails/items/99": 0, "queues/mails/dead/0000000-note": 0})
        assert await queue_of(cluster.store).put("item") == 1


async def test_numbers_restart_after_a_purge(autojump_clock):
    async with Cluster("a") as cluster:
        queue = queue_of(cluster.store)
        await queue.put_many("ab")
        await cluster.store.delete_prefix("queues/mails/")
        assert await queue.put("c") == 1


@contextlib.asynccontextmanager
async def overtaken(peers, kind):
    """Yield a follower whose put finds that number 1 was taken between its two commands."""
    leader = await peers.leader()
    peers.network.set_faults(delay_s=(0.01, 0.01))

    async def overtake():
        async with leader.store.watch(key=COUNTER, snapshot=True) as changes:
            await anext(changes)
        await trio.sleep(0.005)
        await leader.store.put(key(kind, 1), "other")

    await leader.store.delete("opens a session")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(overtake)
        yield peers.without(leader)[0]


@pytest.mark.parametrize("kind", ["items", "dead"])
async def test_a_put_whose_number_is_taken_in_flight_gets_another(autojump_clock, kind):
    async with running(operations_per_command_max=8) as peers, overtaken(peers, kind) as follower:
        assert await queue_of(follower.store).put_many("abcd") == range(5, 9)
        assert follower.store[key(kind, 1)] == "other"


async def test_a_full_batch_requeues_an_item_that_took_its_number_in_flight(autojump_clock):
    async with running(operations_per_command_max=8) as peers, overtaken(peers, "items") as follower:
        queue = queue_of(follower.store)
        with structlog.testing.capture_logs() as logs:
            await queue.put_many(range(8))
        assert await take_all(queue) == [*range(8), "other"]
        assert [line["items"] for line in logs if line["log_level"] == "warning"] == [1]


@pytest.mark.portable
async def test_outcome_does_not_confirm_a_put_whose_number_was_taken(autojump_clock):
    async with running() as peers, overtaken(peers, "items") as follower, trio.open_nursery() as nursery:
        leader = await peers.leader()

        async def lose_the_result():
            async with leader.store.watch(key=key("items", 1), snapshot=True) as changes:
                await anext(changes)
            peers.network.isolate(id_of(follower))

        nursery.start_soon(lose_the_result)
        with pytest.raises(OutcomeUnknownError) as caught:
            await queue_of(follower.store).put("item")
        outcome = await leader.outcome(caught.value.token)
        assert not outcome
        assert "no lease" in outcome.reason  # the command did reach the log


@pytest.mark.fast_cases(first=0)
@pytest.mark.slow_cases(first=0)
@pytest.mark.parametrize("seed", [1, *map(slow, range(2, 8))])
async def test_no_item_is_lost_while_the_counter_keeps_being_rewound(autojump_clock, seed):
    rng, stored, taken = random.Random(seed), [], []

    async def work(cluster, name):
        queue = queue_of(cluster.store, max_deliveries=1)
        for step in range(20):
            if rng.random() < 0.2:
                await cluster.store.put(COUNTER, rng.randrange(5))
            items = [f"{name}-{step}-{n}" for n in range(rng.randint(1, 3))]
            await queue.put_many(items)
            stored.extend(items)
            with contextlib.suppress(trio.WouldBlock, ZeroDivisionError):
                async with queue.take_nowait() as item:
                    if rng.random() < 0.3:
                        raise ZeroDivisionError
                    taken.append(item)

    async with running() as peers:
        queue = queue_of((await peers.leader()).store)
        peers.network.set_faults(delay_s=(0.001, 0.01))
        async with trio.open_nursery() as nursery:
            for name, cluster in enumerate(peers.all * 2):
                nursery.start_soon(work, cluster, name)
        assert sorted([*taken, *await take_all(queue), *queue.dead_letters().values()]) == sorted(stored)


@pytest.mark.slow
@pytest.mark.parametrize("then", ["failure", "crash", "revival"])
async def test_an_item_and_a_dead_letter_with_one_number_both_survive(autojump_clock, tmp_path, then):
    """Up to 0.4.0, a queue whose counter was deleted could store an item under the number of a dead one."""
    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("abc")
        await hosts.elect("b")
        store = hosts["b"].store
        queue = queue_of(store, max_deliveries=1)
        await queue.put("first")
        await fail(queue)
        await store.update({COUNTER: 1, key("items", 1): "second"})
        await hosts.kill("a")

        if then == "failure":
            await fail(queue)
        elif then == "crash":

            async def hold(package, cluster):
                async with package.recipes.Queue(cluster.store, "mails", visibility_s=VISIBILITY_S).take():
                    await trio.sleep_forever()

            await hosts.start("a", program=hold)
            await until(lambda: queue.statistics().held)
            await hosts.kill("a")
            await until(lambda: queue.statistics().waiting)
            assert await take_all(queue) == []
        assert queue.dead_letters()[1] == "first"
        assert queue.statistics().dead == (1 if then == "revival" else 2)
        for number in queue.dead_letters():
            assert await queue.revive(number)
        assert sorted(await take_all(queue)) == ["first", "second"]
        assert left_behind(hosts["b"]) == ([], 0)
