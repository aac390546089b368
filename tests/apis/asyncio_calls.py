"""Every public call of ``replikv.aio``, once at least, as cases for tests."""

import asyncio
import contextlib
import dataclasses
import importlib
import inspect
from collections.abc import Awaitable, Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import trio
from support import awaited_calls
from support.operation_calls import RunningCell, ordinary_rows
from support.operation_table import Row

from replikv import StateMachine, aio
from replikv.aio import ABSENT, Cluster, Compare, Contenders, OutcomeUnknownError, Put, Store, Transaction, TypedStore
from replikv.aio.recipes import (
    Barrier,
    Counter,
    Election,
    Lock,
    Queue,
    ReadWriteLock,
    Semaphore,
    ServiceRegistry,
)


class Tally(StateMachine):
    """A state machine of the application: its commands in order."""

    def __init__(self) -> None:
        self.commands: list[bytes] = []

    def apply(self, position: int, command: bytes) -> bytes:
        self.commands.append(command)
        return command.upper()

    def snapshot(self) -> Iterator[bytes]:
        return iter(self.commands)

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.commands = list(chunks)


@dataclasses.dataclass
class Scene:
    """What a case works with: a cluster of one, whose map has ``a`` = 1 and ``b`` = 2."""

    cluster: Cluster
    directory: Path
    cell: RunningCell | None = None

    @property
    def store(self) -> Store:
        return self.cluster.store


@dataclasses.dataclass(frozen=True)
class Case:
    name: str
    covers: tuple[str, ...]
    call: Callable[[Scene], Awaitable[None]]
    cancelled: bool
    """Whether it may be cancelled anywhere, and be called again with the same cluster."""
    row: Row | None = None

    async def prepare(self, scene: Scene) -> None:
        """Store what the case's row expects, if it has one."""
        if self.row:
            if scene.cell and scene.cell.lease:
                await scene.store.revoke_lease(scene.cell.lease)
            scene.cell = RunningCell(self.row, scene.cluster, scene.directory, aio)
            await scene.cell.prepare()


CASES: list[Case] = []


def case(*covers: str, cancelled: bool = True) -> Callable[..., Callable[[Scene], Awaitable[None]]]:
    def register(call: Callable[[Scene], Awaitable[None]]) -> Callable[[Scene], Awaitable[None]]:
        CASES.append(Case(call.__name__, covers, call, cancelled))
        return call

    return register


# -- the map -----------------------------------------------------------------------------------------------------------


@case(
    *("Store.entry", "Store.keys", "Store.values", "Store.items", "Store.entries", "Store.count", "Store.revision"),
    *("Store.local", "Store.scoped"),
    cancelled=False,
)
async def plain_reads(s: Scene) -> None:
    store = s.store
    assert 1 == store["a"] == store.entry("a").value
    assert "c" not in store
    assert len(store) == store.count() == 2
    assert ["a", "b"] == list(store) == list(store.keys()) == list(reversed(store))[::-1]
    assert [1, 2] == list(store.values()) == [entry.value for entry in store.entries()]
    assert {"a": 1, "b": 2} == dict(store.items()) == dict(store.local)
    assert store.revision >= store.entry("b").mod_revision
    assert 0 == len(store.scoped("c/"))


@case("Store.put", "Store.get")
async def put(s: Scene) -> None:
    revision = await s.store.put("a", 5)
    assert 5 == s.store["a"] == await s.store.get("a")
    assert 1 == await s.store.get("a", revision=revision - 1)


@case("Store.delete", "Store.pop", "Store.setdefault", "Store.delete_prefix", "Store.update")
async def delete(s: Scene) -> None:
    assert await s.store.delete("a")
    assert 2 == await s.store.pop("b")
    assert "none" == await s.store.pop("b", "none")
    assert 3 == await s.store.setdefault("c", 3)
    await s.store.update({"d/1": 1, "d/2": 2})
    assert 2 == await s.store.delete_prefix("d/")


@case("Store.increment", "Store.compare_and_set", "Store.replace", "Store.txn", "Store.transact", "Store.compact")
async def transactions(s: Scene) -> None:
    def double(tx: Transaction, key: str) -> int:
        tx.put(key, 2 * tx[key])
        return tx[key]

    assert 2 == await s.store.increment("a")
    assert await s.store.compare_and_set("a", 2, 3)
    assert await s.store.replace("a", 4, revision=s.store.entry("a").mod_revision)
    assert await s.store.txn([Compare.version("b", "==", 1)], [Put("a", 5)])
    assert 10 == await s.store.transact(double, "a")
    assert s.store.revision == await s.store.compact(s.store.revision)


# -- watches -----------------------------------------------------------------------------------------------------------


@case(
    "Store.watch", "Watch.__aenter__", "Watch.__anext__", "Watch.request_progress", "Watch.take_nowait", "Watch.close"
)
async def watch(s: Scene) -> None:
    async with s.store.watch(snapshot=True) as changes:
        assert ["a", "b"] == [(await anext(changes)).key, changes.take_nowait().key]
        changes.request_progress()
        assert "progress" == (await anext(changes)).kind
        changes.close()


@case("Store.subscribe")
async def subscribe(s: Scene) -> None:
    called = asyncio.Event()

    async def call_back(_: object) -> None:
        await asyncio.sleep(0)
        called.set()

    subscription = s.store.subscribe(call_back, snapshot=True)
    try:
        await called.wait()
    finally:
        subscription.cancel()


# -- leases ------------------------------------------------------------------------------------------------------------


@case("Store.lease", "Lease.id", "Lease.ttl_s", "Lease.remaining_s", "Lease.cleanup", "Lease.revoke")
async def lease(s: Scene) -> None:
    async with s.store.lease(20.0) as lease:
        await s.store.put("c", 3, lease=lease)
        assert lease.id == s.store.entry("c").lease
        assert 0.0 < lease.remaining_s <= lease.ttl_s == 20.0
        with lease.cleanup():
            await s.store.put("d", 4, lease=lease)
        assert await lease.revoke()
    assert "c" not in s.store


@case(
    *("Store.grant_lease", "Store.keep_alive", "Store.time_to_live", "Store.leases", "Store.attach", "Store.detach"),
    "Store.revoke_lease",
)
async def granted_lease(s: Scene) -> None:
    lease = 1000 + s.store.revision
    try:
        assert lease == await s.store.grant_lease(20.0, id=lease)
        assert 20.0 == await s.store.keep_alive(lease)
        assert await s.store.attach("a", lease)
        assert ("a",) == (await s.store.time_to_live(lease)).keys
        assert 0 < await s.store.ttl("a") <= 20
        assert lease in s.store.leases()
        assert await s.store.detach("a")
    finally:
        await s.store.revoke_lease(lease)


# -- typed maps --------------------------------------------------------------------------------------------------------


@dataclasses.dataclass
class User:
    name: str


ANN, BOB = User("Ann"), User("Bob")


@case(
    *("Store.typed", "TypedStore.put", "TypedStore.get", "TypedStore.barrier", "TypedStore.entry", "TypedStore.keys"),
    *("TypedStore.values", "TypedStore.items", "TypedStore.entries", "TypedStore.count", "TypedStore.revision"),
    *("TypedStore.local", "TypedStore.scoped", "TypedStore.untyped"),
)
async def typed_reads(s: Scene) -> None:
    users: TypedStore[User] = s.store.typed("users/", User)
    await users.put("ann", ANN)
    await users.barrier()
    assert ANN == users["ann"] == await users.get("ann") == users.entry("ann").value == users.local["ann"]
    assert 1 == len(users) == users.count()
    assert ["ann"] == list(users) == list(users.keys()) == list(reversed(users))
    assert [ANN] == list(users.values()) == [entry.value for entry in users.entries()]
    assert {"ann": ANN} == dict(users.items())
    assert "Ann" == users.untyped["ann"]["name"]
    assert "n" in users.scoped("an")
    assert users.revision == s.store.revision


@case(
    *("TypedStore.update", "TypedStore.delete", "TypedStore.delete_prefix", "TypedStore.pop", "TypedStore.setdefault"),
    *("TypedStore.compare_and_set", "TypedStore.replace"),
)
async def typed_writes(s: Scene) -> None:
    users = s.store.typed("users/", User)
    await users.update({"ann": ANN, "bob": BOB})
    assert await users.delete("ann")
    assert 1 == await users.delete_prefix("b")
    assert ANN == await users.setdefault("ann", ANN)
    assert ANN == await users.pop("ann")
    assert await users.compare_and_set("bob", ABSENT, BOB)
    assert await users.replace("bob", ANN, revision=users.entry("bob").mod_revision)


@case("TypedStore.watch", "TypedStore.subscribe")
async def typed_watches(s: Scene) -> None:
    users = s.store.typed("users/", User)
    found: asyncio.Queue[Any] = asyncio.Queue()
    subscription = users.subscribe(found.put)
    try:
        async with users.watch() as changes:
            await users.put("ann", ANN)
            assert ANN == (await anext(changes)).value == (await found.get()).value
    finally:
        subscription.cancel()


# -- the cluster -------------------------------------------------------------------------------------------------------


@case(
    *("Cluster.store", "Cluster.is_leader", "Cluster.status", "Cluster.doctor", "Cluster.digest", "Cluster.snapshot"),
    *("Cluster.wait_leader", "Cluster.wait_ready", "Cluster.backup", "Cluster.transfer_leadership"),
    *("Cluster.metrics", "Cluster.healthy", "Cluster.ready"),
)
async def cluster(s: Scene) -> None:
    assert "a" == await s.cluster.wait_leader() == s.cluster.status().leader
    await s.cluster.wait_ready()
    assert s.cluster.is_leader
    assert isinstance(s.cluster.doctor(), list)
    assert s.cluster.metrics()
    assert s.cluster.healthy()
    assert s.cluster.ready()
    assert s.cluster.digest() == s.cluster.digest()
    await s.cluster.snapshot()
    assert s.store.revision == (await s.cluster.backup(s.directory / "whole.backup")).revision
    await s.cluster.transfer_leadership("a")


@case("Cluster.propose", "Cluster.machine_version", "Cluster.outcome")
async def propose(s: Scene) -> None:
    assert b"OPEN" == await s.cluster.propose(b"open")
    assert 1 == s.cluster.machine_version
    with contextlib.suppress(OutcomeUnknownError):
        await s.cluster.outcome((1, 1))


@case("Cluster.leading", "Leadership.name", "Leadership.token", "Leadership.key", "Leadership.lease")
async def leading(s: Scene) -> None:
    async with s.cluster.leading("job", ttl_s=20.0) as leadership:
        assert "job" == leadership.name
        assert leadership.token == s.store.entry(leadership.key).create_revision
        await s.store.put("c", 3, lease=leadership.lease)
    assert "c" not in s.store


@case("Leadership.fence", "Leadership.remaining_s")
async def fenced(s: Scene) -> None:
    async with s.cluster.leading("job", ttl_s=20.0) as leadership:
        assert 0.0 < leadership.remaining_s <= 20.0
        assert await s.store.txn([leadership.fence], [Put("a", 2)])
    assert not await s.store.txn([leadership.fence], [Put("a", 3)])


@case("Cluster.add_member", "Cluster.promote", "Cluster.change_members", "Cluster.remove_member", cancelled=False)
async def members(s: Scene) -> None:
    await s.cluster.add_member("b", "memory-b", learner=True)
    assert "learner" == s.cluster.status().members["b"].role
    await s.cluster.remove_member("b")
    await s.cluster.add_member("b", "memory-b", learner=True)
    await s.cluster.change_members(remove=["b"])
    assert {"a"} == s.cluster.status().members.keys()
    with contextlib.suppress(ValueError):
        await s.cluster.promote("b")  # not a member any more


# -- contenders and locks ----------------------------------------------------------------------------------------------


@case(
    *("Contenders.prefix", "Contenders.join", "Contenders.all", "Contenders.ahead_of", "Contenders.entry_of"),
    *("Contenders.guard", "Contenders.wait_turn", "Contenders.wait_gone", "Contenders.nearest"),
    *("Claim.key", "Claim.token", "Claim.lease", "Claim.fence"),
)
async def contenders(s: Scene) -> None:
    contenders = Contenders(s.store, "rooms/", 20.0)
    async with contenders.join("ann") as claim:
        assert [claim.key] == [contenders.prefix + entry.key.removeprefix("rooms/") for entry in contenders.all()]
        assert [] == contenders.ahead_of(claim) == contenders.nearest([])
        assert claim.token == contenders.entry_of(claim).create_revision
        assert claim.lease.id == s.store.entry(claim.key).lease
        assert await s.store.txn([claim.fence], [])
        await contenders.wait_turn(claim)
        await contenders.wait_gone(["rooms/nobody"])
        async with contenders.guard(claim):
            pass


@case("Lock.__aenter__", "Lock.acquire_nowait", "Lock.owners", "Lock.locked", "Lock.wait_released")
async def lock(s: Scene) -> None:
    lock = Lock(s.store, "door", ttl_s=20.0, owner="ann")
    async with lock as claim:
        assert claim.token
        assert lock.locked()
        assert ["ann"] == lock.owners()
    await lock.wait_released()
    async with lock.acquire_nowait():
        with contextlib.suppress(trio.WouldBlock):
            async with Lock(s.store, "door").acquire_nowait():
                raise AssertionError


@case("Semaphore.__aenter__", "Semaphore.acquire_nowait", "Semaphore.owners", "Semaphore.limit")
async def semaphore(s: Scene) -> None:
    semaphore = Semaphore(s.store, "rooms", 2, ttl_s=20.0, owner="ann")
    async with semaphore:
        assert ["ann"] == semaphore.owners()
    async with semaphore.acquire_nowait():
        assert 2 == semaphore.limit


@case("ReadWriteLock.read", "ReadWriteLock.write", "ReadWriteLock.read_nowait", "ReadWriteLock.write_nowait")
async def read_write_lock(s: Scene) -> None:
    lock = ReadWriteLock(s.store, "table", ttl_s=20.0)
    for block in (lock.read, lock.write, lock.read_nowait, lock.write_nowait):
        async with block():
            pass


@case("Barrier.__aenter__", "Barrier.wait", "Barrier.parties", "Barrier.waiting")
async def barrier(s: Scene) -> None:
    barrier = Barrier(s.store, "phase", 1, ttl_s=20.0)
    await barrier.wait()
    async with barrier:
        assert 1 == barrier.parties
    assert 0 == barrier.waiting()


# -- other recipes -----------------------------------------------------------------------------------------------------


@case("Counter.increment", "Counter.get", "Counter.reset", "Counter.key", "Counter.local")
async def counter(s: Scene) -> None:
    counter = Counter(s.store, "orders")
    before = await counter.get()
    assert before + 2 == await counter.increment(2) == counter.local == s.store[counter.key]
    assert before + 2 == await counter.reset()


@case("Election.campaign", "Election.leader", "Election.observe", "Leaders.__anext__", "Elected.claim")
async def election(s: Scene) -> None:
    election = Election(s.store, "chair", ttl_s=20.0)
    async with election.campaign("ann") as elected:
        leader = await election.leader()
        assert leader == await anext(election.observe())
        assert leader is not None
        assert ("ann", elected.claim.token) == (leader.value, leader.token)


@case("Elected.proclaim", "Elected.resign", "Elected.token")
async def resign(s: Scene) -> None:
    async with Election(s.store, "chair", ttl_s=20.0).campaign() as elected:
        assert await elected.proclaim("bob") > elected.token
        await elected.resign()
        await asyncio.Event().wait()
    assert await Election(s.store, "chair").leader() is None


@case(
    *("Queue.name", "Queue.put", "Queue.put_many", "Queue.take", "Queue.take_nowait", "Queue.receive", "Queue.size"),
    *("Queue.receive_nowait", "Queue.statistics", "Queue.peek"),
    *("Delivery.acknowledge", "Delivery.acknowledged", "Delivery.count", "Delivery.fence", "Delivery.item"),
    "Delivery.number",
)
async def queue(s: Scene) -> None:
    queue = Queue(s.store, "mails", visibility_s=20.0, retry_after_s=0.0)
    assert "mails" == queue.name
    number = await queue.put("one")
    assert 2 == len(await queue.put_many(["two", "three"]))
    assert "one" == queue.peek()
    assert 3 == queue.size == queue.statistics().waiting
    async with queue.receive() as delivery:
        assert (number, "one", 1) == (delivery.number, delivery.item, delivery.count)
        assert await s.store.txn([delivery.fence], [])
        await delivery.acknowledge(Put("done", 1))
        assert delivery.acknowledged
    async with queue.take() as item:
        assert "two" == item
    async with queue.receive_nowait():
        pass
    with contextlib.suppress(trio.WouldBlock):
        async with queue.take_nowait():
            raise AssertionError


@case("Queue.__anext__", "Queue.dead_items", "Queue.dead_letters", "Queue.revive", "Queue.discard")
async def dead_letters(s: Scene) -> None:
    queue = Queue(s.store, "bad-mails", visibility_s=20.0, max_deliveries=1, retry_after_s=0.0)
    number = await queue.put("one")
    with contextlib.suppress(LookupError):
        async for delivery in queue:
            async with delivery:
                raise LookupError
    with contextlib.suppress(trio.WouldBlock):
        async with queue.take_nowait():
            raise AssertionError
    assert {number: "one"} == queue.dead_letters() == {item.number: item.item for item in queue.dead_items()}
    assert await queue.revive(number)
    assert not await queue.discard(number)


@case(
    *("ServiceRegistry.register", "ServiceRegistry.resolve", "ServiceRegistry.services", "ServiceRegistry.watch"),
    *("ServiceRegistry.balancer", "Registration.service", "Registration.address", "Registration.metadata"),
    *("Registration.update", "EndpointWatch.__anext__", "Balancer.pick", "Balancer.report_failure"),
    *("Balancer.report_success", "Balancer.endpoint"),
)
async def services(s: Scene) -> None:
    registry = ServiceRegistry(s.store, ttl_s=20.0)
    async with registry.register("mail", "here", metadata={"n": 1}) as registration:
        assert ("mail", "here", {"n": 1}) == (registration.service, registration.address, registration.metadata)
        await registration.update({"n": 2})
        assert ["mail"] == registry.services()
        balancer = registry.balancer("mail")
        [endpoint] = registry.resolve("mail")
        assert endpoint == balancer.pick()
        assert [endpoint] == await anext(registry.watch("mail"))
        balancer.report_failure(endpoint)
        balancer.report_success(endpoint)
        async with balancer.endpoint() as found:
            assert endpoint == found


# -- all other calls, from the operation table -------------------------------------------------------------------------

ELSEWHERE = {
    # Declarations, which the tests of bound settings use on every face
    *("Cluster.bind", "Cluster.on_change"),
    # tests/recipes/test_schedule_control.py, tests/cluster/test_connect.py and test_both_apis.py
    *("Schedule.start", "Schedule.stop", "Schedule.run_now", "Cluster.connect", "Cluster.blocking"),
    # test_short_forms.py
    *("Cluster.from_env", "Cluster.lifespan", "Cluster.lead", "Cluster.lock"),
    # A peer's life: test_asyncio_clusters.py
    *("Cluster.run", "Cluster.start", "Cluster.shutdown", "Cluster.shutdown_all", "Cluster.__aenter__"),
    # It listens at a port: test_asyncio_clusters.py
    *("EtcdGateway.__aenter__", "EtcdGateway.address", "EtcdGateway.is_serving", "EtcdGateway.run"),
}


def public_names() -> Iterator[str]:
    """``Class.member`` of everything that ``replikv.aio`` adds to the names of ``replikv``."""
    for package in ("replikv.aio", "replikv.aio.recipes", "replikv.aio.etcd"):
        module = importlib.import_module(package)
        for cls in (getattr(module, name) for name in module.__all__):
            if inspect.isclass(cls) and cls.__module__.startswith("replikv.aio"):
                for member in dir(cls):
                    if not member.startswith("_") or member in ("__aenter__", "__anext__"):
                        yield f"{cls.__name__}.{member}"


def cases_from_rows() -> list[Case]:
    awaited = set(awaited_calls.public_names())
    rows = ordinary_rows(set(public_names()) - ELSEWHERE - {name for case in CASES for name in case.covers})
    return [Case(name, (name,), lambda s: s.cell.run(), name in awaited, row) for name, row in rows.items()]


CASES += cases_from_rows()
