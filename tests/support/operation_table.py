"""The documented behaviour of every public operation in every state of a cluster.

A row gives an operation's kind, its arguments and its result. The kind says what happens in each state: the call
returns that result (``OK``), raises one of some errors, or waits until the caller's timeout (``WAITS``).

test_every_state.py checks every row. The other tests that cover all operations also take their ordinary calls from
here, through operation_calls.py. Most of them use only an operation's first row.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

import trio

import replikv
import replikv.recipes
from replikv import ClusterClosedError, Compare, LeaseExpiredError, OutcomeUnknownError, Put, UnavailableError

REQUEST_TIMEOUT_S = 5.0
TTL_S = 600.0
"""So long that a claim disappears only if it is revoked."""

OK, WAITS = frozenset({None}), frozenset({TimeoutError})
CLOSED, EXPIRED = frozenset({ClusterClosedError}), frozenset({LeaseExpiredError})
UNAVAILABLE, UNKNOWN = frozenset({UnavailableError}), frozenset({OutcomeUnknownError})


def kind(*, no_quorum=OK, partitioned=None, stalled=OK, shutting_down=OK, not_running=CLOSED):
    return {
        "not_started": not_running,
        "waiting_host": no_quorum,
        "waiting_worker": no_quorum,
        "running": OK,
        "restarted": OK,
        "partitioned": partitioned or no_quorum,
        "stalled": stalled,
        "restored": OK,
        "shutting_down": shutting_down,
        "closed": not_running,
        "forked": not_running,
    }


def by_api(*, trio, others):
    return {"trio": trio, "asyncio": others, "threads": others}


PLAIN = kind(not_running=OK)
"""Does not involve the peer."""
LOCAL = kind()
"""Reads the replica in the caller's thread."""
IN_LOOP = kind(stalled=UNAVAILABLE)
"""Needs the peer's event loop, but no quorum."""
WATCH = kind(stalled=WAITS)
"""Likewise, but has no timeout of its own."""
READ = kind(no_quorum=UNAVAILABLE, stalled=UNAVAILABLE)
WRITE = kind(no_quorum=UNAVAILABLE, partitioned=UNAVAILABLE | UNKNOWN, stalled=UNAVAILABLE)
WAIT = kind(no_quorum=WAITS, stalled=WAITS)
ACQUIRE = kind(no_quorum=UNAVAILABLE, partitioned=UNAVAILABLE | UNKNOWN, stalled=WAITS, shutting_down=CLOSED)
REGISTER = kind(stalled=WAITS, shutting_down=CLOSED)
CAMPAIGN = kind(no_quorum=WAITS, stalled=WAITS, shutting_down=CLOSED)
PROBE = PLAIN | {"forked": CLOSED}
CONFIGURE = PLAIN | {"stalled": UNAVAILABLE}
"""Needs the peer's event loop only while the peer is running."""
NOTE = CONFIGURE | {"not_started": CLOSED, "forked": by_api(trio=OK, others=CLOSED)}
START = kind(stalled=WAITS, shutting_down=WAITS, not_running=OK) | {"forked": CLOSED}
STOP = kind(stalled=WAITS, shutting_down=WAITS, not_running=OK)


@dataclasses.dataclass
class Point:
    x: int = 1


DATA = {
    "map/key": 1,
    "typed/key": {"x": 1, "schema-version": 1},
    "services/api/host:80": {},
    "queues/q/number": 1,
    f"queues/q/items/{1:020}": "item",
}
"""The initial contents of each cell's scope."""

SUBJECTS = {
    "Cluster": lambda c: c.cluster,
    "Store": lambda c: c.store.scoped("map/"),
    "TypedStore": lambda c: c.store.typed("typed/", Point),
    "Subscription": lambda c: c.store.subscribe(lambda _: None),
    "Contenders": lambda c: c.api.Contenders(c.store, "line/", TTL_S),
    "Lock": lambda c: c.api.recipes.Lock(c.store, "l", ttl_s=TTL_S, **c.timeout),
    "Semaphore": lambda c: c.api.recipes.Semaphore(c.store, "s", 2, ttl_s=TTL_S, **c.timeout),
    "ReadWriteLock": lambda c: c.api.recipes.ReadWriteLock(c.store, "rw", ttl_s=TTL_S),
    "Barrier": lambda c: c.api.recipes.Barrier(c.store, "b", 1, ttl_s=TTL_S, **c.timeout),
    "Counter": lambda c: c.api.recipes.Counter(c.store, "c"),
    "Election": lambda c: c.api.recipes.Election(c.store, "e", ttl_s=TTL_S),
    "Leaders": lambda c: SUBJECTS["Election"](c).observe(**c.timeout),
    "Queue": lambda c: c.api.recipes.Queue(c.store, "q", visibility_s=TTL_S),
    "ServiceRegistry": lambda c: c.api.recipes.ServiceRegistry(c.store, ttl_s=TTL_S),
    "EndpointWatch": lambda c: SUBJECTS["ServiceRegistry"](c).watch("api", **c.timeout),
    "Balancer": lambda c: SUBJECTS["ServiceRegistry"](c).balancer("api"),
    "Schedule": lambda c: schedule_with_job(c),
}
"""How a cell gets an instance of each class."""

DECLARED = SUBJECTS.keys() - {"Subscription"}
"""The classes whose instances belong to the cluster. In every state, they were created before its first start."""

HELD = {
    "Watch": lambda c: c.store.watch(snapshot=True),
    "Lease": lambda c: c.store.lease(TTL_S),
    "Claim": lambda c: SUBJECTS["Contenders"](c).join(),
    "Leadership": lambda c: c.cluster.leading(c.name, ttl_s=TTL_S),
    "Elected": lambda c: SUBJECTS["Election"](c).campaign(),
    "Delivery": lambda c: SUBJECTS["Queue"](c).receive(),
    "Registration": lambda c: SUBJECTS["ServiceRegistry"](c).register("own", "host:81"),
}
"""The context managers that yield instances of the other classes."""


async def job():
    return "done"


def schedule_with_job(cell):
    schedule = cell.api.recipes.Schedule(cell.cluster, autostart=False)
    schedule.every(days=1, name=cell.name)(job)
    return schedule


@dataclasses.dataclass(frozen=True)
class Of:
    """An argument or a result that depends on the cell."""

    compute: Callable[[Any], Any]


NAME, LEASE, CLAIM = Of(lambda c: c.name), Of(lambda c: c.lease), Of(lambda c: c.claim)
PATH = Of(lambda c: c.directory / c.name)
ENDPOINT = replikv.recipes.Endpoint("api", "host:80", {}, 0)


class Row:
    """``gives`` is the result, its class or the name of its class. ``enter`` enters the result first."""

    def __init__(self, name, outcomes, /, *args, gives=None, enter=False, **kwargs):
        self.name, self.outcomes, self.args, self.kwargs = name, outcomes, args, kwargs
        self.gives, self.enter = gives, enter
        self.owner, self.member = name.split(".")

    def uses(self, argument):
        return argument in (*self.args, *self.kwargs.values())

    def __repr__(self):
        return f"{self.name}({', '.join(self.kwargs)})"


def map_rows(owner, old, new):
    return [
        Row(f"{owner}.__contains__", LOCAL, "key", gives=True),
        Row(f"{owner}.__getitem__", LOCAL, "key", gives=old),
        Row(f"{owner}.__iter__", LOCAL, gives=["key"]),
        Row(f"{owner}.__reversed__", LOCAL, gives=["key"]),
        Row(f"{owner}.__len__", LOCAL, gives=1),
        Row(f"{owner}.count", LOCAL, gives=1),
        Row(f"{owner}.keys", LOCAL, gives=["key"]),
        Row(f"{owner}.values", LOCAL, gives=[old]),
        Row(f"{owner}.items", LOCAL, gives=[("key", old)]),
        Row(f"{owner}.entries", LOCAL, "missing", gives=[]),
        Row(f"{owner}.entry", LOCAL, "key", gives=owner.replace("Store", "Entry")),
        Row(f"{owner}.local", LOCAL, gives=["key"]),
        Row(f"{owner}.revision", LOCAL, gives=int),
        Row(f"{owner}.scoped", PLAIN, "more/", gives=owner),
        Row(f"{owner}.check_thread", PROBE | {"not_started": CLOSED}),
        Row(f"{owner}.get", READ, "key", gives=old),
        Row(f"{owner}.ttl", READ, "key"),
        Row(f"{owner}.barrier", READ),
        Row(f"{owner}.put", WRITE, "key", new, gives=int),
        Row(f"{owner}.put", WRITE, "key", new, ttl_s=3, gives=int),
        Row(f"{owner}.put", WRITE, "key", new, lease=replikv.KEEP, gives=int),
        Row(f"{owner}.__setitem__", WRITE, "key", new),
        Row(f"{owner}.__delitem__", WRITE, "key"),
        Row(f"{owner}.update", WRITE, {"key": new}, gives=int),
        Row(f"{owner}.setdefault", WRITE, "other", new, gives=new),
        Row(f"{owner}.setdefault", WRITE, "other", new, ttl_s=3, gives=new),
        Row(f"{owner}.compare_and_set", WRITE, "key", old, new, gives=True),
        Row(f"{owner}.compare_and_set", WRITE, "key", old, new, ttl_s=3, gives=True),
        Row(f"{owner}.replace", WRITE, "other", new, revision=0, gives=True),
        Row(f"{owner}.replace", WRITE, "other", new, revision=0, ttl_s=3, gives=True),
        Row(f"{owner}.delete", WRITE, "key", gives=True),
        Row(f"{owner}.pop", WRITE, "key", gives=old),
        Row(f"{owner}.popitem", WRITE, gives=("key", old)),
        Row(f"{owner}.delete_prefix", WRITE, "k", gives=1),
        Row(f"{owner}.delete_prefix", WRITE, prefix="", gives=1),
        Row(f"{owner}.clear", WRITE),
        Row(f"{owner}.watch", WATCH, enter=True, gives=object),
        Row(f"{owner}.subscribe", IN_LOOP, lambda _: None, gives="Subscription"),
    ]


def attributes(owner, **results):
    return [Row(f"{owner}.{name}", PLAIN, gives=result) for name, result in results.items()]


ROWS = [
    *map_rows("Store", 1, 2),
    *map_rows("TypedStore", Point(1), Point(2)),
    Row("TypedStore.untyped", PLAIN, gives="Store"),
    Row("Store.typed", PLAIN, "points/", Point, gives="TypedStore"),
    Row("Store.increment", WRITE, "key", gives=2),
    Row("Store.increment", WRITE, "other", ttl_s=3, gives=1),
    Row("Store.txn", WRITE, [], [Put("key", 2)], gives="TxnResult"),
    Row("Store.transact", WRITE, lambda tx: tx.put("key", tx["key"] + 1)),
    Row("Store.transact", READ, lambda tx: tx["key"], gives=1),
    Row("Store.compact", WRITE, 1, gives=int),
    Row("Store.lease", ACQUIRE, TTL_S, enter=True, gives="Lease"),
    Row(
        "Store.lease",
        WATCH | {"waiting_worker": UNAVAILABLE, "shutting_down": CLOSED},
        lazy=True,
        enter=True,
        gives="Lease",
    ),
    Row("Store.grant_lease", WRITE, 3, gives=int),
    Row("Store.grant_lease", WRITE, 3, id=12345, gives=12345),
    Row("Store.keep_alive", READ, LEASE, gives=TTL_S),
    Row("Store.time_to_live", READ, LEASE, gives="LeaseStatus"),
    Row("Store.revoke_lease", WRITE, 54321, gives=False),
    Row("Store.attach", WRITE, "key", LEASE, gives=True),
    Row("Store.detach", WRITE, "key", gives=True),
    Row("Store.leases", LOCAL, gives=list),
    Row("Watch.__next__", WATCH, gives="Change"),
    Row("Watch.take_nowait", IN_LOOP | {"closed": OK | CLOSED | {trio.WouldBlock}}, gives="Change"),
    Row("Watch.request_progress", IN_LOOP | {"closed": OK | CLOSED}),
    Row("Watch.close", PLAIN | {"forked": by_api(trio=CLOSED, others=OK)}),
    Row("Subscription.cancel", PROBE),
    *attributes("Lease", id=int, ttl_s=TTL_S, lost="LostEvent"),
    Row("Lease.remaining_s", PROBE, gives=float),
    Row("Lease.cleanup", PLAIN, gives=object),
    Row("Lease.revoke", WRITE, gives=True),
    *attributes("Claim", key=str, token=int, fence=Compare, lease="Lease", lost="LostEvent"),
    *attributes("Leadership", name=NAME, key=str, token=int, fence=Compare, lease="Lease", lost="LostEvent"),
    Row("Leadership.remaining_s", PROBE, gives=float),
    Row("Contenders.prefix", PLAIN, gives="line/"),
    Row("Contenders.nearest", PLAIN, [1, 2], gives=[2]),
    Row("Contenders.all", LOCAL, gives=[]),
    Row("Contenders.ahead_of", LOCAL, CLAIM, gives=[]),
    Row("Contenders.entry_of", LOCAL, CLAIM, gives="Entry"),
    Row("Contenders.join", ACQUIRE, enter=True, gives="Claim"),
    Row("Contenders.guard", WATCH, CLAIM, enter=True, gives="Subscription"),
    Row("Contenders.wait_turn", WATCH, CLAIM),
    Row("Contenders.wait_gone", WATCH, ["line/nobody"]),
    Row("Lock.__enter__", ACQUIRE, gives="Claim"),
    Row("Lock.acquire_nowait", ACQUIRE, enter=True, gives="Claim"),
    Row("Lock.locked", LOCAL, gives=False),
    Row("Lock.owners", LOCAL, gives=[]),
    Row("Lock.wait_released", READ | {"stalled": WAITS}),
    Row("Semaphore.__enter__", ACQUIRE, gives="Claim"),
    Row("Semaphore.acquire_nowait", ACQUIRE, enter=True, gives="Claim"),
    Row("Semaphore.owners", LOCAL, gives=[]),
    Row("Semaphore.limit", PLAIN, gives=2),
    Row("ReadWriteLock.read", ACQUIRE, enter=True, gives="Claim"),
    Row("ReadWriteLock.read_nowait", ACQUIRE, enter=True, gives="Claim"),
    Row("ReadWriteLock.write", ACQUIRE, enter=True, gives="Claim"),
    Row("ReadWriteLock.write_nowait", ACQUIRE, enter=True, gives="Claim"),
    Row("Barrier.__enter__", ACQUIRE, gives="Passage"),
    Row("Barrier.wait", ACQUIRE, gives="Passage"),
    Row("Barrier.waiting", LOCAL, gives=0),
    Row("Barrier.parties", PLAIN, gives=1),
    Row("Counter.key", PLAIN, gives=str),
    Row("Counter.local", LOCAL, gives=0),
    Row("Counter.get", READ, gives=0),
    Row("Counter.increment", WRITE, gives=1),
    Row("Counter.reset", WRITE, gives=0),
    Row("Election.campaign", ACQUIRE, enter=True, gives="Elected"),
    Row("Election.leader", READ),
    Row("Election.observe", PLAIN, gives="Leaders"),
    Row("Leaders.__next__", WATCH),
    *attributes("Elected", claim="Claim", token=int, lost="LostEvent"),
    Row("Elected.proclaim", WRITE | {"shutting_down": CLOSED}, "value", gives=int),
    # This waits for the block to exit, which the test's holders refuse to do.
    Row("Elected.resign", dict.fromkeys(PLAIN, WAITS) | {"stalled": UNAVAILABLE, "forked": CLOSED}),
    Row("Queue.name", PLAIN, gives="q"),
    Row("Queue.size", LOCAL, gives=1),
    Row("Queue.peek", LOCAL, gives="item"),
    Row("Queue.statistics", LOCAL, gives="QueueStatistics"),
    Row("Queue.dead_items", LOCAL, gives=[]),
    Row("Queue.dead_letters", LOCAL, gives={}),
    Row("Queue.put", WRITE, "second", gives=2),
    Row("Queue.put_many", WRITE, "ab", gives=[2, 3]),
    Row("Queue.take", ACQUIRE, enter=True, gives="item"),
    Row("Queue.take_nowait", ACQUIRE, enter=True, gives="item"),
    Row("Queue.receive", ACQUIRE, enter=True, gives="Delivery"),
    Row("Queue.receive_nowait", ACQUIRE, enter=True, gives="Delivery"),
    Row(
        "Queue.__next__", PLAIN | dict.fromkeys(["not_started", "forked"], by_api(trio=CLOSED, others=OK)), gives=object
    ),
    Row("Queue.revive", READ, 1, gives=False),
    Row("Queue.discard", WRITE, 1, gives=False),
    *attributes("Delivery", item="item", number=1, count=1, fence=Compare, acknowledged=False, lost="LostEvent"),
    Row("Delivery.acknowledge", WRITE),
    Row("ServiceRegistry.register", REGISTER, "own", "host:81", enter=True, gives="Registration"),
    Row("ServiceRegistry.register", ACQUIRE, "own", "host:81", wait=True, enter=True, gives="Registration"),
    Row("ServiceRegistry.register", WATCH, "own", "host:81", wait=False, enter=True, gives="Registration"),
    Row("ServiceRegistry.drain", READ, "own", "host:82", gives=False),
    Row("ServiceRegistry.resume", WRITE, "own", "host:82", gives=False),
    Row("ServiceRegistry.resolve", LOCAL, "api", gives=[ENDPOINT]),
    Row("ServiceRegistry.services", LOCAL, gives=["api"]),
    Row("ServiceRegistry.watch", PLAIN, "api", gives="EndpointWatch"),
    Row("ServiceRegistry.balancer", PLAIN, "api", gives="Balancer"),
    Row("EndpointWatch.__next__", WATCH, gives=[ENDPOINT]),
    *attributes("Registration", service="own", address="host:81", metadata={}, lost="LostEvent"),
    Row("Registration.update", WRITE | {"shutting_down": OK | EXPIRED}, {"zone": "b"}),
    Row("Balancer.pick", IN_LOOP, gives=ENDPOINT),
    Row("Balancer.endpoint", WATCH, enter=True, gives=ENDPOINT),
    Row("Balancer.report_failure", NOTE, ENDPOINT),
    Row("Balancer.report_success", NOTE, ENDPOINT),
    Row("Schedule.every", PLAIN, days=1, gives=Callable),
    Row("Schedule.forever", PLAIN, gives=Callable),
    Row("Schedule.cron", PLAIN, "0 0 * * *", zone="UTC", gives=Callable),
    Row("Schedule.start", PLAIN),
    Row("Schedule.stop", CONFIGURE),
    Row("Cluster.store", PLAIN, gives="Store"),
    *attributes("Cluster", aio="Cluster", blocking="Cluster", lost="ClusterLostEvent", job_host="JobHost"),
    Row("Cluster.from_env", PLAIN, data_dir=PATH, gives="Cluster"),
    Row("Cluster.bind", CONFIGURE, Of(lambda c: f"{c.name}/settings/"), Of(lambda _: Point()), gives=Point()),
    Row("Cluster.on_change", PLAIN, "key", gives=Callable),
    Row("Cluster.accompany", PLAIN, NAME, job),
    Row("Cluster.is_leader", PROBE, gives=bool),
    Row("Cluster.healthy", PROBE, gives=Of(lambda c: bool if c.state == "stalled" else c.state != "closed")),
    Row(
        "Cluster.ready",
        PROBE,
        gives=Of(lambda c: bool if c.state in ("running", "restarted", "restored", "partitioned") else False),
    ),
    Row("Cluster.doctor", LOCAL, gives=list),
    Row("Cluster.status", IN_LOOP, gives="Status"),
    Row("Cluster.metrics", IN_LOOP, gives="Metrics"),
    Row("Cluster.digest", IN_LOOP, gives=tuple),
    Row("Cluster.machine_version", LOCAL, gives=1),
    Row("Cluster.propose", WRITE, b"1", gives=b""),
    Row("Cluster.query", READ, lambda machine: machine.version, gives=1),
    Row("Cluster.query", IN_LOOP, lambda machine: machine.version, local=True, gives=1),
    Row(
        "Cluster.outcome",
        READ | dict.fromkeys(["running", "restarted", "restored", "shutting_down"], UNKNOWN),
        (10**9, 1),
    ),
    Row("Cluster.wait_leader", WAIT, gives=str),
    Row("Cluster.wait_ready", WAIT),
    Row("Cluster.lock", ACQUIRE, NAME, ttl_s=TTL_S, enter=True, gives="Claim"),
    Row("Cluster.leading", CAMPAIGN, NAME, ttl_s=TTL_S, enter=True, gives="Leadership"),
    Row("Cluster.lead", CAMPAIGN, NAME, Of(lambda c: (lambda: "done") if c.timeout else job), gives="done"),
    Row("Cluster.snapshot", IN_LOOP | {"waiting_worker": UNAVAILABLE}),
    Row("Cluster.backup", READ, PATH, gives="Backup"),
    Row("Cluster.backup", IN_LOOP, PATH, local=True, gives="Backup"),
]

ADMINISTRATION = [
    Row("Cluster.add_member", WRITE, "d", "d:7000", learner=True),
    Row("Cluster.remove_member", WRITE, "d"),
    Row("Cluster.promote", WRITE, "b"),
    Row("Cluster.change_members", WRITE, promote=["b"]),
    Row("Cluster.transfer_leadership", READ, Of(lambda c: c.successor)),
]
"""These would get in each other's way on a cluster that has a quorum."""

LIFECYCLE = [
    Row("Schedule.run_now", ACQUIRE | {"closed": OK, "shutting_down": WAITS}, NAME, gives="done"),
    Row(
        "Cluster.connect",
        START | {"stalled": UNAVAILABLE, "not_started": CLOSED},
        timeout_s=REQUEST_TIMEOUT_S,
        enter=True,
        gives="Cluster",
    ),
    Row("Cluster.__enter__", START, gives="Cluster"),
    Row("Cluster.lifespan", START, enter=True),
    Row(
        "Cluster.run",
        dict.fromkeys(PLAIN, by_api(trio=CLOSED, others=WAITS))
        | {"forked": CLOSED}
        | {"not_started": WAITS, "closed": WAITS},
    ),
    Row("Cluster.start", START, gives=object),
]
"""These start a cluster that is not running, so they come after the others."""

STOPPING = [
    Row("Cluster.close", STOP | {"shutting_down": OK}),  # a repeated call does nothing
    Row("Cluster.shutdown", STOP | {"forked": by_api(trio=CLOSED, others=OK)}),
    Row("Cluster.shutdown_all", STOP),
]

ALL_ROWS = ROWS + ADMINISTRATION + LIFECYCLE + STOPPING
