"""The scenarios for the map, typed maps, watches, leases, bound settings and monitoring."""

# Steps return awaitables, and each is measured before the loop that yields it continues.
# ruff: noqa: ASYNC105, B023

import dataclasses
import itertools
import json
import sys
from collections.abc import AsyncIterator, Awaitable, Iterator
from typing import Any, Final

import pydantic
import trio

from benchmarks.operations.scenario import CONSTANT, LINEAR, Case, Scenario, Site, enter, in_turn, tenants, together
from replikv import Compare, Put
from replikv.recipes import Counter

__all__ = ["SCENARIOS"]

_TTL_S: Final = 3600
_TABLE: Final = dict[str, dict[str, int | str]]


def _ignore(_: object) -> None:
    pass


def _settled(call: Awaitable[object]) -> Awaitable[None]:
    """Also wait for the callbacks and writes that a call triggers."""
    return in_turn(call, trio.sleep(0.001))


def _map_cases(store: Any, value: object, growth: int) -> Iterator[Case]:
    """Yield the operations of both kinds of map, on a scope with one key. ``growth`` applies if they use the value."""
    kind = type(store).__name__
    for name, step in {
        "put": lambda: store.put("k", value),
        "put with a TTL": lambda: store.put("k", value, ttl_s=_TTL_S),
        "update": lambda: store.update({"k": value}),
        "compare_and_set": lambda: store.compare_and_set("k", value, value),
        "setdefault+pop": lambda: in_turn(store.setdefault("new", value), store.pop("new")),
        "replace+delete": lambda: in_turn(store.replace("new", value, revision=0), store.delete("new")),
        "put+delete_prefix": lambda: in_turn(store.put("new", value), store.delete_prefix("new")),
        "get": lambda: store.get("k"),
        "__getitem__+local": lambda: (store["k"], store.local["k"]),
        "entry": lambda: store.entry("k"),
        "values+items+entries": lambda: [*store.values(), *store.items(), *store.entries()],
        "watch with a snapshot": lambda: enter(store.watch(snapshot=True), anext),
    }.items():
        yield Case(f"{kind}.{name}", step, growth)
    yield Case(f"{kind}.keys+__iter__+__reversed__", lambda: [*store.keys(), *store, *reversed(store)])
    yield Case(f"{kind}.__contains__+__len__+count", lambda: ("k" in store, len(store), store.count("k")))
    yield Case(f"{kind}.barrier+revision", lambda: (store.revision, store.barrier())[1])
    subscription = store.subscribe(_ignore)
    yield Case(f"{kind}.subscribe: a put and its callback", lambda: _settled(store.put("k", value)), growth)
    subscription.cancel()


async def _store_cases(site: Site, value: object, growth: int) -> AsyncIterator[Case]:
    cluster, store = site.cluster, site.cluster.store.scoped("map/")
    for case in _map_cases(store, value, growth):
        yield case
    yield Case("Store.txn", lambda: store.txn([Compare.value("k", "==", value)], [Put("k", value)]), growth)
    yield Case("Store.transact", lambda: store.transact(lambda tx: tx.put("k", tx["k"])), growth)
    lease = await store.grant_lease(_TTL_S)
    yield Case("Store.attach+detach", lambda: in_turn(store.attach("k", lease), store.detach("k")), growth)
    yield Case("Cluster.status", cluster.status)
    yield Case("Cluster.metrics", cluster.metrics)
    yield Case("Cluster.doctor", cluster.doctor)
    yield Case("Cluster.healthy+ready", lambda: (cluster.healthy(), cluster.ready()))


async def _bystanders(site: Site) -> AsyncIterator[Case]:
    """Yield operations that have nothing to do with the scenario's data, and so should not be slowed down by it."""
    async for case in _store_cases(site, 1, CONSTANT):
        yield case
    store, ids = site.cluster.store, itertools.count(10**6)
    counter, lease = Counter(store, "c"), await store.grant_lease(_TTL_S)
    for name, step in {
        "Store.increment with a TTL": lambda: store.increment("n", ttl_s=_TTL_S),
        "Store.grant_lease+revoke_lease": lambda: in_turn(
            store.grant_lease(_TTL_S, id=(new := next(ids))), store.revoke_lease(new)
        ),
        "Store.keep_alive+time_to_live": lambda: in_turn(store.keep_alive(lease), store.time_to_live(lease)),
        "Store.lease, Lease.revoke": lambda: enter(store.lease(), lambda held: held.revoke()),
        "Store.subscribe, Subscription.cancel": lambda: store.subscribe(_ignore).cancel() or trio.sleep(0.001),
        "Counter.increment+get+reset": lambda: in_turn(counter.increment(), counter.get(), counter.reset()),
        "Counter.local": lambda: counter.local,
        "Cluster.lock": lambda: enter(site.cluster.lock("free")),
        "an idle second": lambda: trio.sleep(1),
    }.items():
        yield Case(name, step)


async def _value_size(site: Site, rows: int) -> AsyncIterator[Case]:
    store, value = site.cluster.store, tenants(rows)
    text = json.dumps(value)
    await store.put("configuration", value)
    yield Case("reread a nested configuration", lambda: store["configuration"], LINEAR)
    yield Case("reference: json.loads", lambda: json.loads(text), LINEAR)
    async for case in _store_cases(site, value, LINEAR):
        yield case
    record = dataclasses.make_dataclass("Record", [("table", _TABLE)])
    for case in _map_cases(store.typed("typed/", record), record(value), LINEAR):
        yield case


async def _flags(site: Site, count: int) -> AsyncIterator[Case]:
    store = site.cluster.store
    await store.put("flags", {f"feature-{n:04}": True for n in range(count)})
    yield Case("reread a dict of flags", lambda: store["flags"], LINEAR)


async def _large_setting(site: Site, rows: int) -> AsyncIterator[Case]:
    model = pydantic.create_model("Live", flag=(int, 0), table=(_TABLE, {}))
    store, text = site.cluster.store, json.dumps({"table": tenants(rows)})
    numbers, tables = itertools.count(1), itertools.cycle([tenants(rows), tenants(rows, 1)])
    live = site.cluster.bind("live/", model())
    yield Case("change the table", lambda: _settled(store.put("live/table", next(tables))), LINEAR)
    yield Case("reference: put it in an unbound key", lambda: _settled(store.put("table", next(tables))), LINEAR)
    # The class validates all of its fields, whichever one changes.
    yield Case("change a flag beside it", lambda: _settled(store.put("live/flag", next(numbers))), LINEAR)
    yield Case("reference: json.loads and pydantic", lambda: model(**json.loads(text)), LINEAR)
    yield Case("read the table", lambda: live.table)
    yield Case("Cluster.doctor", site.cluster.doctor)


async def _fields(site: Site, count: int) -> AsyncIterator[Case]:
    cluster, store, numbers = site.cluster, site.cluster.store, itertools.count(2)
    names = [sys.intern(f"f{n}") for n in range(count)]  # as in a class statement
    record = dataclasses.make_dataclass("Record", [(name, int, 0) for name in names])
    for case in _map_cases(store.typed("typed/", record), record(), LINEAR):
        yield case
    for kind, model in (
        ("dataclass", record),
        ("pydantic", pydantic.create_model("Live", **dict.fromkeys(names, (int, 0)))),
    ):
        cluster.bind(f"{kind}/", model())
        scope = store.scoped(f"{kind}/")
        yield Case(
            f"change all settings, per field ({kind})",
            lambda: _settled(scope.update(dict.fromkeys(names, next(numbers)))),
            operations=count,
        )
        yield Case(f"change one setting ({kind})", lambda: _settled(scope.put("f0", next(numbers))), LINEAR)
    yield Case("Store.put of an unbound key", lambda: store.put("other", 1))
    yield Case("Cluster.doctor", cluster.doctor, LINEAR)
    yield Case("Cluster.bind", lambda: cluster.bind(f"live-{next(numbers)}/", record()), LINEAR)


async def _other_subscribers(site: Site, count: int) -> AsyncIterator[Case]:
    for n in range(count):
        selections = {"key": f"k/{n}"}, {"prefix": f"k/{n}/"}, {"start": f"k/{n}/a", "stop": f"k/{n}/z"}
        site.cluster.store.subscribe(_ignore, **selections[n % 3])
    async for case in _bystanders(site):
        yield case


async def _subscribers(site: Site, count: int) -> AsyncIterator[Case]:
    store, numbers = site.cluster.store, itertools.count()
    watches = [await site.hold(store.watch(key="watched")) for _ in range(count)]
    for _ in range(count):
        store.subscribe(_ignore, key="subscribed")
        site.cluster.on_change("declared")(lambda _: None)

    async def progress() -> None:
        await store.put("watched", 1)
        for watch in watches:
            watch.take_nowait()
            watch.request_progress()
            await anext(watch)

    yield Case("Store.subscribe: a put to all", lambda: _settled(store.put("subscribed", 1)), LINEAR)
    yield Case("Cluster.on_change: a put to all", lambda: _settled(store.put("declared", next(numbers))), LINEAR)
    yield Case("Watch.__next__: a put to all", lambda: in_turn(store.put("watched", 1), *map(anext, watches)), LINEAR)
    yield Case("Watch.request_progress+take_nowait", progress, operations=count)


async def _expiring_keys(site: Site, count: int) -> AsyncIterator[Case]:
    store = site.cluster.store

    async def fill(ttl_s: float) -> None:
        await together(in_turn(*(store.put(f"t/{n}", n, ttl_s=ttl_s) for n in range(k, count, 50))) for k in range(50))

    async def expire() -> None:
        await fill(2)
        while store.count("t/"):  # noqa: ASYNC110 - a watch would add to the cost
            await trio.sleep(0.5)

    yield Case("a put and its expiry", expire, operations=count)
    await fill(_TTL_S)
    async for case in _bystanders(site):
        yield case
    yield Case("Cluster.digest", site.cluster.digest, LINEAR)
    yield Case("Store.leases", store.leases, LINEAR)
    yield Case("Store.put+compact", lambda: in_turn(store.put("k", 1), store.compact(store.revision)))
    yield Case("Cluster.snapshot", lambda: in_turn(store.put("k", 1), site.cluster.snapshot()), LINEAR)


SCENARIOS: Final = (
    Scenario("rows of 50 bytes in a value", 20, _value_size),
    Scenario("flags in a value", 30, _flags),
    Scenario("flags in a value", 30, _flags, large=40),
    Scenario("rows of 50 bytes in a bound setting", 200, _large_setting),
    Scenario("fields", 30, _fields),
    Scenario("subscribers of other keys", 300, _other_subscribers),
    Scenario("subscribers of one key", 30, _subscribers),
    Scenario("expiring keys", 500, _expiring_keys),
)
