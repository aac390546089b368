"""Calls from other threads and event loops work, or raise an error that explains what to use. The peer continues."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

import pytest
import trio
from support.awaited_calls import OTHERWHERE, public_names
from support.cancelling import Tally
from support.clusters import peer_of

from replikv import (
    Cluster,
    ClusterClosedError,
    Contenders,
    Delete,
    Put,
    Settings,
    Store,
    UnavailableError,
    WrongThreadError,
    recipes,
)

PATIENCE_S = 20.0
"""No call takes so long, however busy the machine is."""


@dataclasses.dataclass(frozen=True)
class Plain:
    """A record of a typed map."""

    number: int


@dataclasses.dataclass
class Held:
    """A cluster of one, and objects that its calls have returned."""

    cluster: Cluster
    lease: Any = None
    watch: Any = None
    subscription: Any = None
    claim: Any = None
    elected: Any = None
    registration: Any = None
    delivery: Any = None

    @property
    def store(self) -> Any:
        return self.cluster.store

    @property
    def typed(self) -> Any:
        return self.store.typed("typed/", Plain)

    @property
    def contenders(self) -> Contenders:
        return Contenders(self.store, "rooms/", 5.0)

    @property
    def queue(self) -> recipes.Queue:
        return recipes.Queue(self.store, "mails")

    @property
    def registry(self) -> recipes.ServiceRegistry:
        return recipes.ServiceRegistry(self.store)

    def lock(self) -> recipes.Lock:
        return recipes.Lock(self.store, "job")

    def table(self) -> recipes.ReadWriteLock:
        return recipes.ReadWriteLock(self.store, "table")

    def barrier(self) -> recipes.Barrier:
        return recipes.Barrier(self.store, "phase", 2)

    def counter(self) -> recipes.Counter:
        return recipes.Counter(self.store, "visits")


async def enter(block: contextlib.AbstractAsyncContextManager[Any]) -> None:
    async with block:
        pass


CALLS: dict[str, Callable[[Held], Awaitable[Any]]] = {
    "Balancer.endpoint": lambda h: enter(h.registry.balancer("web").endpoint()),
    "Barrier.__aenter__": lambda h: enter(h.barrier()),
    "Barrier.wait": lambda h: h.barrier().wait(),
    "Cluster.add_member": lambda h: h.cluster.add_member("b", "memory-b"),
    "Cluster.backup": lambda h: h.cluster.backup("/nowhere"),
    "Cluster.change_members": lambda h: h.cluster.change_members(remove=["b"]),
    "Cluster.leading": lambda h: enter(h.cluster.leading("job")),
    "Cluster.outcome": lambda h: h.cluster.outcome((1, 1)),
    "Cluster.promote": lambda h: h.cluster.promote("b"),
    "Cluster.propose": lambda h: h.cluster.propose(b"command"),
    "Cluster.remove_member": lambda h: h.cluster.remove_member("b"),
    "Cluster.shutdown": lambda h: h.cluster.shutdown(),
    "Cluster.snapshot": lambda h: h.cluster.snapshot(),
    "Cluster.transfer_leadership": lambda h: h.cluster.transfer_leadership("a"),
    "Cluster.wait_leader": lambda h: h.cluster.wait_leader(),
    "Cluster.wait_ready": lambda h: h.cluster.wait_ready(),
    "Contenders.guard": lambda h: enter(h.contenders.guard(h.claim)),
    "Contenders.join": lambda h: enter(h.contenders.join()),
    "Contenders.wait_gone": lambda h: h.contenders.wait_gone(["rooms/1"]),
    "Contenders.wait_turn": lambda h: h.contenders.wait_turn(h.claim),
    "Counter.get": lambda h: h.counter().get(),
    "Counter.increment": lambda h: h.counter().increment(),
    "Counter.reset": lambda h: h.counter().reset(),
    "Delivery.acknowledge": lambda h: h.delivery.acknowledge(),
    "Elected.proclaim": lambda h: h.elected.proclaim(2),
    "Elected.resign": lambda h: h.elected.resign(),
    "Election.campaign": lambda h: enter(recipes.Election(h.store, "other").campaign()),
    "Election.leader": lambda h: recipes.Election(h.store, "other").leader(),
    "EndpointWatch.__anext__": lambda h: h.registry.watch("web").__anext__(),
    "Leaders.__anext__": lambda h: recipes.Election(h.store, "other").observe().__anext__(),
    "Lease.revoke": lambda h: h.lease.revoke(),
    "Lock.__aenter__": lambda h: enter(h.lock()),
    "Lock.acquire_nowait": lambda h: enter(h.lock().acquire_nowait()),
    "Lock.wait_released": lambda h: h.lock().wait_released(),
    "Queue.__anext__": lambda h: h.queue.__anext__(),
    "Queue.discard": lambda h: h.queue.discard(1),
    "Queue.put": lambda h: h.queue.put("item"),
    "Queue.put_many": lambda h: h.queue.put_many(["item"]),
    "Queue.receive": lambda h: enter(h.queue.receive()),
    "Queue.receive_nowait": lambda h: enter(h.queue.receive_nowait()),
    "Queue.revive": lambda h: h.queue.revive(1),
    "Queue.take": lambda h: enter(h.queue.take()),
    "Queue.take_nowait": lambda h: enter(h.queue.take_nowait()),
    "ReadWriteLock.read": lambda h: enter(h.table().read()),
    "ReadWriteLock.read_nowait": lambda h: enter(h.table().read_nowait()),
    "ReadWriteLock.write": lambda h: enter(h.table().write()),
    "ReadWriteLock.write_nowait": lambda h: enter(h.table().write_nowait()),
    "Registration.update": lambda h: h.registration.update({"load": 1}),
    "Semaphore.__aenter__": lambda h: enter(recipes.Semaphore(h.store, "slots", 2)),
    "Semaphore.acquire_nowait": lambda h: enter(recipes.Semaphore(h.store, "slots", 2).acquire_nowait()),
    "ServiceRegistry.register": lambda h: enter(h.registry.register("web", "10.0.0.1:80")),
    "Store.attach": lambda h: h.store.attach("key", 1),
    "Store.barrier": lambda h: h.store.barrier(),
    "Store.compact": lambda h: h.store.compact(1),
    "Store.compare_and_set": lambda h: h.store.compare_and_set("key", 1, 2),
    "Store.delete": lambda h: h.store.delete("key"),
    "Store.delete_prefix": lambda h: h.store.delete_prefix(""),
    "Store.detach": lambda h: h.store.detach("key"),
    "Store.get": lambda h: h.store.get("key"),
    "Store.get of a revision": lambda h: h.store.get("key", revision=1),
    "Store.grant_lease": lambda h: h.store.grant_lease(5.0),
    "Store.increment": lambda h: h.store.increment("key"),
    "Store.keep_alive": lambda h: h.store.keep_alive(h.lease),
    "Store.lease": lambda h: enter(h.store.lease(5.0)),
    "Store.pop": lambda h: h.store.pop("key"),
    "Store.put": lambda h: h.store.put("key", 2),
    "Store.replace": lambda h: h.store.replace("key", 2, revision=1),
    "Store.revoke_lease": lambda h: h.store.revoke_lease(h.lease),
    "Store.setdefault": lambda h: h.store.setdefault("new", 1),
    "Store.time_to_live": lambda h: h.store.time_to_live(h.lease),
    "Store.transact": lambda h: h.store.transact(lambda tx: tx.put("key", 2)),
    "Store.txn": lambda h: h.store.txn([], [Put("key", 2)]),
    "Store.update": lambda h: h.store.update({"key": 2}),
    "Store.update of nothing": lambda h: h.store.update({}),
    "Store.watch": lambda h: enter(h.store.watch()),
    "Subscription._run": lambda h: h.subscription._run(),
    "TypedStore.barrier": lambda h: h.typed.barrier(),
    "TypedStore.compare_and_set": lambda h: h.typed.compare_and_set("key", Plain(1), Plain(2)),
    "TypedStore.delete": lambda h: h.typed.delete("key"),
    "TypedStore.delete_prefix": lambda h: h.typed.delete_prefix(""),
    "TypedStore.get": lambda h: h.typed.get("key"),
    "TypedStore.pop": lambda h: h.typed.pop("key"),
    "TypedStore.put": lambda h: h.typed.put("key", Plain(2)),
    "TypedStore.replace": lambda h: h.typed.replace("key", Plain(2), revision=1),
    "TypedStore.setdefault": lambda h: h.typed.setdefault("key", Plain(2)),
    "TypedStore.update": lambda h: h.typed.update({"key": Plain(2)}),
    "TypedStore.watch": lambda h: enter(h.typed.watch()),
    "Watch.__anext__": lambda h: h.watch.__anext__(),
}


@contextlib.asynccontextmanager
async def holding() -> AsyncIterator[Held]:
    """A cluster of one with all these objects, which are in use in its event loop."""
    async with Cluster("a", machine=Tally()) as cluster, contextlib.AsyncExitStack() as stack:
        held = Held(cluster)
        store = cluster.store
        await store.put("key", 1)
        held.lease = await stack.enter_async_context(store.lease(60.0))
        held.watch = await stack.enter_async_context(store.watch("nothing/"))
        held.subscription = store.subscribe(print, prefix="nothing/")
        held.claim = await stack.enter_async_context(held.contenders.join())
        held.elected = await stack.enter_async_context(recipes.Election(store, "boss").campaign(1))
        held.registration = await stack.enter_async_context(held.registry.register("web", "10.0.0.2:80"))
        await held.queue.put("mail")
        held.delivery = await stack.enter_async_context(held.queue.receive())
        yield held


def test_the_cases_cover_every_public_call() -> None:
    """The cases cover exactly the public calls."""
    left = {"Barrier.__aexit__", "Lock.__aexit__", "Semaphore.__aexit__"}
    own = {"Cluster.__aenter__", "Cluster.__aexit__", "Cluster.run", "Cluster.shutdown", "Subscription._run"}
    assert set(public_names()) - left - own - OTHERWHERE == {name.split(" ")[0] for name in CALLS} - own


def by_trio(call: Callable[[Held], Awaitable[Any]], held: Held) -> Any:
    return trio.run(call, held)


def by_asyncio(call: Callable[[Held], Awaitable[Any]], held: Held) -> Any:
    async def main() -> Any:
        return await call(held)

    return asyncio.run(main())


@pytest.mark.parametrize("run", [by_trio, by_asyncio])
async def test_a_call_from_another_event_loop_is_refused_and_leaves_no_trace(run: Callable[..., Any]) -> None:
    """Each error says what to use instead. Nothing is changed, and the peer continues."""
    with trio.fail_after(10 * PATIENCE_S):
        async with holding() as held:
            before = held.store.revision
            told = {}
            for name, call in CALLS.items():

                def in_thread(call: Callable[[Held], Awaitable[Any]] = call) -> object:
                    try:
                        return run(call, held)
                    except Exception as exc:
                        return exc

                told[name] = await trio.to_thread.run_sync(in_thread)
            wrong = {name: answer for name, answer in told.items() if type(answer) is not WrongThreadError}
            assert {} == wrong
            assert all("trio.from_thread.run(" in str(answer) for answer in told.values())
            assert before == held.store.revision
            assert 0 == peer_of(held.cluster).supervisor._pending_requests.proposals.in_flight
            await held.store.put("key", 3)
            assert held.lease.remaining_s > 0


async def test_asyncio_in_the_same_thread_is_refused() -> None:
    """A task that calls asyncio.run blocks the event loop, for which the call would wait."""
    with trio.fail_after(PATIENCE_S):
        async with holding() as held:
            with pytest.raises(WrongThreadError, match="a different event loop"):
                by_asyncio(CALLS["Store.put"], held)
            await held.store.put("key", 3)


@pytest.mark.parametrize("begin", [Cluster.__aenter__, Cluster.run, Cluster.shutdown])
def test_a_program_without_trio_gets_advice(begin: Callable[[Cluster], Awaitable[object]]) -> None:
    """An example is a program with asyncio. The same Cluster object can be used with trio afterwards."""

    async def main() -> None:
        await begin(cluster)

    async def use() -> None:
        async with cluster:
            await cluster.store.put("key", 1)

    cluster = Cluster("a")
    with pytest.raises(WrongThreadError, match=r"import everything from replikv\.aio"):
        asyncio.run(main())
    trio.run(use)


async def test_a_worker_thread_can_call_through_trio() -> None:
    """The way in the error message works."""
    async with Cluster("a") as cluster:
        store = cluster.store
        assert 1 == await trio.to_thread.run_sync(trio.from_thread.run, store.put, "key", 1)
        assert 1 == store["key"]


async def test_health_checks_work_in_any_thread() -> None:
    """An example is a web server in its own thread."""

    def look() -> tuple[Any, ...]:
        return cluster.is_leader, cluster.status(), cluster.doctor(), lease.remaining_s > 0

    async with Cluster("a") as cluster, cluster.store.lease(60.0) as lease:
        assert look() == await trio.to_thread.run_sync(look)


async def test_a_digest_can_be_taken_from_any_thread() -> None:
    async with Cluster("a") as cluster:
        await cluster.store.put("key", 1)
        assert cluster.digest() == await trio.to_thread.run_sync(cluster.digest)


async def test_a_balancer_works_in_a_second_trio_loop() -> None:
    """That loop's clock has a different epoch, which must not change how long a failed endpoint is avoided."""

    async def pick_twice() -> list[str]:
        clock.jump(1e9)
        return [balancer.pick().address for _ in range(2)]

    clock = trio.testing.MockClock()
    async with Cluster("a") as cluster:
        registry = recipes.ServiceRegistry(cluster.store, ttl_s=60)
        async with registry.register("web", "a:80"), registry.register("web", "b:80"):
            balancer = registry.balancer("web", retry_after_s=3600)
            balancer.report_failure(balancer.pick())
            assert ["b:80", "b:80"] == await trio.to_thread.run_sync(lambda: trio.run(pick_twice, clock=clock))
            with pytest.raises(WrongThreadError):
                await trio.to_thread.run_sync(balancer.pick)


async def test_a_subscription_from_another_thread_is_refused() -> None:
    async with Cluster("a", settings=Settings(watches_max=1)) as cluster:
        with pytest.raises(WrongThreadError):
            await trio.to_thread.run_sync(cluster.store.subscribe, print)
        cluster.store.subscribe(print)


def test_in_guest_mode_a_task_of_the_host_loop_can_subscribe() -> None:
    async def guest(opened: asyncio.Future[Cluster]) -> None:
        async with Cluster("a") as cluster:
            opened.set_result(cluster)
            await subscribed.wait()
            await cluster.store.put("key", 1)
            await delivered.wait()

    async def host() -> None:
        loop = asyncio.get_running_loop()
        opened, done = loop.create_future(), loop.create_future()
        trio.lowlevel.start_guest_run(
            guest,
            opened,
            run_sync_soon_threadsafe=loop.call_soon_threadsafe,
            done_callback=done.set_result,
            host_uses_signal_set_wakeup_fd=True,
        )
        store = (await opened).store
        try:
            store.subscribe(lambda _: delivered.set())
            with pytest.raises(WrongThreadError):
                await store.put("key", 2)
        except BaseException:
            delivered.set()
            raise
        finally:
            subscribed.set()
            (await done).unwrap()

    subscribed, delivered = trio.Event(), trio.Event()
    asyncio.run(host())


async def test_a_health_check_reports_a_blocked_loop() -> None:
    """The loop may even wait for the thread of the health check. Neither waits for ever."""
    told: list[Any] = []

    def look() -> None:
        told.extend(cluster.doctor())
        with pytest.raises(UnavailableError, match="is blocking it"):
            cluster.status()

    async with Cluster("a") as cluster:
        thread = threading.Thread(target=look)
        thread.start()
        thread.join(PATIENCE_S)  # a mistake of the application
        assert not thread.is_alive()
        assert ["has not responded for 1 s" in sentence for sentence in told] == [True]
        await cluster.store.put("key", 1)


async def test_a_subscription_is_cancelled_from_any_thread() -> None:
    """The callback is not called after that."""
    async with Cluster("a") as cluster:
        told: list[object] = []
        subscription = cluster.store.subscribe(told.append)
        await cluster.store.put("key", 1)
        await trio.testing.wait_all_tasks_blocked(0.01)
        await trio.to_thread.run_sync(subscription.cancel)
        await cluster.store.put("key", 2)
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert [1] == [change.value for change in told]  # type: ignore[attr-defined]


def test_a_cluster_can_run_in_any_thread() -> None:
    """It may be created in another thread, and two threads can run a cluster each."""

    async def main(cluster: Cluster, told: list[object]) -> None:
        async with cluster:
            await cluster.store.put("key", cluster.status().node_id)
            told.append(cluster.store["key"])

    told: list[object] = []
    threads = [threading.Thread(target=trio.run, args=(main, Cluster(name), told)) for name in "ab"]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(PATIENCE_S)
    assert ["a", "b"] == sorted(told)  # type: ignore[type-var]


# -- reads -------------------------------------------------------------------------------------------------------------


@pytest.fixture
def restless() -> Iterator[None]:
    """Let Python switch threads every few microseconds."""
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    yield
    sys.setswitchinterval(interval)


@pytest.mark.parametrize("history", [20, 10_000])
async def test_reads_in_other_threads_are_right_while_the_map_changes(restless: None, history: int) -> None:
    """A scan has one revision, and later reads never return an older one, while keys are put, deleted and compacted."""
    faults: list[object] = []
    scans = [0, 0]
    stop = threading.Event()

    def scan(reader: int, store: Store) -> None:
        while not stop.is_set():
            found = dict(store.items("all/", reverse=bool(reader)))
            if len(set(found.values())) != 1 or len(found) not in {200, 300}:
                faults.append(found)
            first = store["all/000"]
            if store["all/199"] < first or store.entry("all/199").value < first or len(store.scoped("all/")) < 200:
                faults.append(first)
            scans[reader] += 1

    def read(reader: int, store: Store) -> None:
        try:
            scan(reader, store)
        except Exception as exc:
            faults.append(exc)

    async with Cluster("a", settings=Settings(history_revisions=history)) as cluster:
        store = cluster.store
        await store.update({f"all/{n:03}": 0 for n in range(200)})
        async with trio.open_nursery() as nursery:
            for reader in range(2):
                nursery.start_soon(trio.to_thread.run_sync, read, reader, store)
            number = 0
            with trio.move_on_after(PATIENCE_S):
                while min(scans) < 20 and not faults:
                    number += 1
                    changes: list[Any] = [Put(f"all/{n:03}", number) for n in range(200)]
                    new = [f"all/{n:03}" for n in range(200, 300)]
                    changes += [Put(key, number) if number % 2 else Delete(key) for key in new]
                    await store.txn([], changes)
                    await store.put("all-others", number)
            stop.set()
        assert [] == faults
        assert min(scans) >= 20
        await store.put("after", 1)


async def test_an_iterator_goes_from_thread_to_thread() -> None:
    """It is created, used and dropped in different threads. It keeps its revision, and releases it."""
    async with Cluster("a") as cluster:
        store = cluster.store
        await store.update({f"{n:03}": 0 for n in range(500)})
        keyspace = peer_of(cluster).replica.keyspace
        iterators = [store.items()]
        assert ("000", 0) == next(iterators[0])
        await store.update({f"{n:03}": 1 for n in range(500)})
        assert [0] * 99 == [value for _, value in await trio.to_thread.run_sync(take, iterators[0], 99)]
        assert 1 == len(keyspace._breakable_pins)
        await trio.to_thread.run_sync(iterators.clear)
        assert {} == keyspace._breakable_pins


def take(iterator: Iterator[Any], count: int) -> list[Any]:
    return list(itertools.islice(iterator, count))


async def test_only_other_threads_wait_for_the_end_of_a_change() -> None:
    """A signal handler may interrupt a change in the event loop. Another thread waits for the end of the change."""
    async with Cluster("a") as cluster:
        store = cluster.store
        await store.put("key", 1)
        keyspace = peer_of(cluster).replica.keyspace
        found: list[object] = []
        thread = threading.Thread(target=lambda: found.append(dict(store.items())))
        keyspace.sequence += 1  # a change begins
        assert 1 == store["key"]
        assert ["key"] == list(store)
        thread.start()
        thread.join(0.05)
        assert thread.is_alive()
        keyspace.sequence += 1
        thread.join(PATIENCE_S)
        assert [{"key": 1}] == found


async def test_readers_in_other_threads_get_cluster_closed_error() -> None:
    """After the cluster is closed, they get ClusterClosedError."""
    ended: list[BaseException] = []

    def read(store: Store) -> None:
        try:
            while True:
                list(store.items())
        except BaseException as exc:
            ended.append(exc)

    async with Cluster("a") as cluster:
        await cluster.store.put("key", 1)
        thread = threading.Thread(target=read, args=(cluster.store,))
        thread.start()
        await trio.sleep(0.05)
    await trio.to_thread.run_sync(thread.join, PATIENCE_S)
    assert [ClusterClosedError] == [type(error) for error in ended]
