"""The cost of an item does not grow with the number of idle consumers or delayed items."""

import contextlib
import random

import pytest
import trio
from consuming import EXPIRED_S, Hands, left_behind, queue_of, take_all
from support.clusters import id_of, peer_of, running
from support.costs import counting_calls
from support.tiers import slow

from replikv import Cluster, ClusterClosedError, Settings
from replikv.recipes import Queue

ITEMS, CLAIMS, WAITING = (f"queues/mails/{kind}/" for kind in ("items", "claims", "waiting"))
PROMPT_S = 0.01
"""A put and a claim take three round trips of at most 2 ms each."""


class Workers:
    """Consumers of items that contain the time when they were put."""

    def __init__(self, peers, leader, nursery):
        self.peers, self.leader, self.nursery = peers, leader, nursery
        self.delays = []

    def start(self, cluster, *, tasks=1, work_s=0.0, fresh=False):
        shared = queue_of(cluster.store)

        async def consume():
            while True:
                async with (queue_of(cluster.store) if fresh else shared).take() as put_at:
                    self.delays.append(trio.current_time() - put_at)
                    await trio.sleep(work_s)

        for _ in range(tasks):
            self.nursery.start_soon(consume)

    async def put(self, count=1, *, pause_s=0.05):
        await queue_of(self.leader.store).put_many([trio.current_time()] * count)
        await trio.sleep(pause_s)

    @property
    def writes(self):
        return self.leader.metrics().applied_commands


@contextlib.asynccontextmanager
async def working(delay_s=0.0005):
    async with running() as peers, trio.open_nursery() as nursery:
        leader = await peers.leader()
        for cluster in peers.all:
            await cluster.store.delete("opens a session")
        peers.network.set_faults(delay_s=(delay_s / 2, delay_s))
        yield Workers(peers, leader, nursery)
        nursery.cancel_scope.cancel()


async def line_up(cluster, count=1):
    """Make this peer's new consumers lose a race, by showing them items that are gone before they have a lease."""
    store, length = cluster.store, cluster.store.count(WAITING)
    await trio.sleep(0.01)
    await store.update({f"{ITEMS}{number:020}": None for number in range(count)})
    await store.delete_prefix(ITEMS)
    await trio.sleep(0.05)
    assert length + count == store.count(WAITING)


# -- idle consumers ----------------------------------------------------------------------------------------------------


async def test_an_item_costs_six_writes_with_one_consumer(autojump_clock):
    async with working() as workers:
        workers.start(workers.leader)
        before = workers.writes
        await workers.put()
        assert 6 == workers.writes - before
        await workers.put(3)
        assert 6 + 2 + 3 * 4 == workers.writes - before


@pytest.mark.fast_cases(first=0)
@pytest.mark.parametrize("count", [12, slow(48)])
@pytest.mark.parametrize("options", [{}, slow({"tasks": 4}), slow({"fresh": True}), slow({"work_s": 0.3})], ids=str)
async def test_idle_consumers_race_only_once(autojump_clock, count, options):
    async with working() as workers:
        for cluster in workers.peers.all * (count // 3):
            workers.start(cluster, **options)
        before = workers.writes
        await workers.put(pause_s=0.4)
        assert workers.writes - before <= 6 + 3 * (count - 1)
        before = workers.writes
        for _ in range(14):
            await workers.put()
        assert workers.writes - before <= 8 * 14
        assert 15 == len(workers.delays)
        assert max(workers.delays) < PROMPT_S


@pytest.mark.slow
@pytest.mark.slow_cases("5-0.0005", "24-0.0005", "1-0.1")
@pytest.mark.parametrize(("burst", "delay_s"), [(5, 0.0005), (24, 0.0005), (60, 0.0005), (1, 0.03), (1, 0.1)])
async def test_bursts_and_slow_networks_cost_at_most_twelve_writes_per_item(autojump_clock, burst, delay_s):
    async with working(delay_s) as workers:
        for cluster in workers.peers.all * 16:
            workers.start(cluster)
        await workers.put(pause_s=2)
        before = workers.writes
        for _ in range(4):
            await workers.put(burst, pause_s=2)
        assert 1 + 4 * burst == len(workers.delays)
        assert workers.writes - before <= 12 * 4 * burst


async def test_a_burst_reaches_every_consumer_in_line_at_once(autojump_clock):
    async with working() as workers:
        for cluster in workers.peers.all:
            workers.start(cluster, tasks=3, work_s=60)
        await workers.put()
        await workers.put(8)
        assert 9 == len(workers.delays)


@pytest.mark.parametrize("revision", [10**13 - 20, 18 * 10**14], ids=["wrapping", "after a restore"])
async def test_the_line_works_with_large_revisions(autojump_clock, revision):
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        peer_of(cluster).replica.keyspace.advance(revision)
        workers = Workers(None, cluster, nursery)
        workers.start(cluster, tasks=6, fresh=True)
        await workers.put()
        before = workers.writes
        for _ in range(20):
            await workers.put()
        assert len(workers.delays) == 21
        assert cluster.store.count(WAITING) <= 6
        assert workers.writes - before <= 20 * 8
        nursery.cancel_scope.cancel()


async def test_a_consumer_that_gives_up_leaves_the_line(autojump_clock):
    async with working() as workers:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(Hands().hold, queue_of(workers.leader.store))
            await line_up(workers.leader)
            nursery.cancel_scope.cancel()
        assert ([], 0) == left_behind(workers.leader)


@pytest.mark.parametrize("tasks", [slow(1), 8])
async def test_a_hung_process_delays_items_only_briefly_and_only_once(autojump_clock, tasks):
    """This holds even while a consumer that is not in line works through the items."""
    async with working() as workers:
        hung, _ = await workers.peers.followers()
        workers.start(hung, tasks=tasks)
        await line_up(hung, tasks)
        workers.peers.network.isolate(id_of(hung))
        workers.start(workers.leader, tasks=8, work_s=60)
        await line_up(workers.leader)
        if tasks > 1:
            workers.start(workers.leader, work_s=0.07)
        await workers.put(tasks, pause_s=0.3)
        assert tasks == len(workers.delays)
        assert 0.1 <= max(workers.delays) < 0.15
        await workers.put()
        assert workers.delays[tasks] < PROMPT_S
        workers.peers.network.heal()


async def test_many_dead_consumers_are_overtaken_together_and_items_stay_in_order(autojump_clock):
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        store, hands = cluster.store, Hands()
        await store.update({f"{WAITING}{0:020}-{dead}/1": None for dead in range(40)})
        for _ in range(3):
            nursery.start_soon(hands.hold, queue_of(store))
        await queue_of(store).put(0)
        await trio.sleep(0.05)
        await queue_of(store).put_many([1, 2, 3])
        await trio.sleep(0.2)
        assert ([0, 1, 2], 0) == (sorted(hands.items), store.count(WAITING))
        hands.may_finish.set()


@pytest.mark.parametrize("loss", ["key", "lease", slow("outage")])
async def test_a_consumer_that_loses_its_position_in_line_keeps_waiting(autojump_clock, loss):
    async with working() as workers:
        store, (follower, _) = workers.leader.store, await workers.peers.followers()
        workers.start(follower)
        await line_up(follower)
        (place,) = store.entries(WAITING)
        if loss == "outage":
            workers.peers.network.isolate(id_of(follower))
            await trio.sleep(EXPIRED_S)
            workers.peers.network.heal()
            await workers.peers.converge()
        else:
            await (store.delete(place.key) if loss == "key" else store.revoke_lease(place.lease))
        await workers.put()
        assert 1 == len(workers.delays)


async def test_a_consumer_in_line_learns_that_its_cluster_has_closed(autojump_clock):
    async def wait(cluster):
        with pytest.raises(ClusterClosedError):
            await Hands().hold(queue_of(cluster.store))

    async with working() as workers, trio.open_nursery() as nursery:
        follower, _ = await workers.peers.followers()
        nursery.start_soon(wait, follower)
        await line_up(follower)
        await workers.peers.shutdown(id_of(follower))
        assert ([], 0) == left_behind(workers.leader)


@pytest.mark.slow
async def test_waiting_in_line_writes_nothing(autojump_clock):
    async with working() as workers:
        follower, _ = await workers.peers.followers()
        workers.nursery.start_soon(Hands().hold, Queue(follower.store, "mails"))
        await line_up(follower)
        before = workers.writes
        await trio.sleep(100)
        assert before == workers.writes
        await workers.peers.shutdown(id_of(workers.leader))
        await trio.sleep(5)
        assert 1 == follower.store.count(WAITING)


async def test_the_line_works_if_a_command_has_room_for_only_the_claim(autojump_clock):
    async with Cluster("a", settings=Settings(operations_per_command_max=5)) as cluster, trio.open_nursery() as nursery:
        hands = Hands()
        for _ in range(3):
            nursery.start_soon(hands.hold, queue_of(cluster.store))
        for item in range(3):
            await queue_of(cluster.store).put(item)
            await trio.sleep(0.05)
            assert (item + 1, 2 - item) == (len(hands.items), cluster.store.count(WAITING))
        hands.may_finish.set()


# -- delayed items -----------------------------------------------------------------------------------------------------


async def delay(store, count):
    """Add items that look as if they had failed once."""
    for _ in range(count // 200):
        numbers = await queue_of(store).put_many(range(200))
        await store.update({f"{ITEMS}{n:020}": n for n in numbers} | {f"{CLAIMS}{n:020}": 1 for n in numbers})


@pytest.mark.parametrize("due", [False, True], ids=["new item", "due retry"])
async def test_delayed_items_do_not_slow_down_a_take(autojump_clock, due):
    async def cost(count):
        async with Cluster("a") as cluster:
            await delay(cluster.store, count)
            queue = queue_of(cluster.store)
            await (cluster.store.delete(f"{CLAIMS}{count - 10:020}") if due else queue.put("new"))
            with counting_calls() as calls:
                assert [queue.peek()] == await take_all(queue)
            return calls.total()

    assert await cost(2000) < 1.5 * await cost(200)


@pytest.mark.parametrize("seed", [0, *map(slow, range(1, 10))])
async def test_due_items_are_found_in_order_among_delayed_ones(autojump_clock, seed):
    choose = random.Random(seed)
    async with Cluster("a") as cluster:
        store = cluster.store.scoped("scope/")
        await delay(store, 1000)
        numbers = choose.sample(range(1, 1001), 30)
        for number in numbers:
            await store.delete(f"{CLAIMS}{number:020}")
        for number in numbers[10:]:
            await store.delete(f"{ITEMS}{number:020}")
        assert sorted(numbers[:10]) == await take_all(queue_of(store))


async def test_a_leftover_claim_does_not_hide_a_new_item(autojump_clock):
    async with Cluster("a") as cluster:
        await delay(cluster.store, 400)
        await cluster.store.delete(f"{ITEMS}{300:020}")
        await queue_of(cluster.store).put("new")
        assert ["new"] == await take_all(queue_of(cluster.store))
