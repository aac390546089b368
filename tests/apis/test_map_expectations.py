"""Ordinary use and misuse of the map, watches and locks, with the same tests for trio, asyncio and threads."""

import contextlib
import copy
import dataclasses
import functools
import inspect
import itertools
import threading
import warnings
from collections.abc import Collection, Generator, Iterable, Mapping, MappingView
from typing import Any

import pydantic
import pytest
import trio
from every_api import done, entered, on_every_api

from replikv import ConfigurationError, LaggedError, LeaseExpiredError, blocking
from replikv.blocking import recipes


@dataclasses.dataclass
class User:
    name: str


async def step(changes):
    return await anext(changes) if hasattr(changes, "__anext__") else next(changes)


@pytest.fixture
def cluster():
    with blocking.Cluster("a") as cluster:
        yield cluster


# -- watches -----------------------------------------------------------------------------------------------------------


@on_every_api
async def test_a_watch_survives_a_bulk_deletion_unless_its_buffer_is_limited(cluster, recipes):
    users, names = cluster.store.typed("users/", User), [f"{number:04}" for number in range(1500)]
    for part in (names[:1000], names[1000:]):
        await done(users.update((name, User(name)) for name in part))
    async with entered(users.watch()) as changes, entered(users.watch(buffer=1024)) as limited:
        assert 1500 == await done(users.delete_prefix(""))
        assert names == [(await step(changes)).previous.name for _ in names]
        with pytest.raises(LaggedError):
            [await step(limited) for _ in names]


@on_every_api
async def test_another_thread_can_close_a_watch(cluster, recipes):
    for store in (cluster.store, cluster.store.typed("users/", User)):
        async with entered(store.watch()) as changes:
            closer = threading.Timer(0.02, changes.close)
            closer.start()
            with pytest.raises(trio.ClosedResourceError):
                await step(changes)
            closer.join()
    assert 0 == cluster.metrics().watches


@on_every_api
async def test_an_unopened_or_closed_watch_has_all_of_its_methods(cluster, recipes):
    changes, unopened = cluster.store.watch(), cluster.store.watch()
    with pytest.raises(trio.WouldBlock):
        changes.take_nowait()
    changes.request_progress()
    async with entered(changes):
        assert "progress" == (await step(changes)).kind
        await done(cluster.store.update({"a": 1, "b": 2}))
        await step(changes)
    for watch in (changes, unopened):
        watch.close()
        with pytest.raises(trio.ClosedResourceError):
            watch.request_progress()
        async with entered(watch):
            with pytest.raises(trio.ClosedResourceError):
                await step(watch)
    assert 0 == cluster.metrics().watches


# -- whose keys are whose ----------------------------------------------------------------------------------------------


@on_every_api
async def test_clearing_spares_claims_and_internal_keys(cluster, recipes):
    store, scope = cluster.store, cluster.store.scoped("shop/")
    async with (
        entered(cluster.leading("feed")) as leadership,
        entered(cluster.lock("reload")) as lock,
        entered(recipes.ReadWriteLock(scope, "stock").read()) as reader,
    ):
        await done(store.update({"A": 1, "_a": 1, "_replikv/own": 1, "shop/a": 1, "locks/reload/last-run": 1}))
        await done(store.put("leased", 1, lease=lock.lease))
        assert 1 == await done(scope.typed("", User).delete_prefix(""))
        assert 1 == await done(store.delete_prefix("_"))
        assert 3 == await done(store.delete_prefix(""))
        assert [lock.key, f"shop/{reader.key}"] == list(store)
        assert [leadership.key, "_replikv/own"] == list(store.keys("_replikv/"))
    assert 1 == await done(store.scoped("_replikv/").delete_prefix(""))


def test_clear_and_popitem_remove_a_key_named_after_its_lease_id(cluster):
    users, lease = cluster.store.typed("users/", User), cluster.store.grant_lease(600)
    for remove in (cluster.store.clear, cluster.store.popitem, users.clear, users.popitem):
        users.put(str(lease), User("Ann"), lease=lease)
        remove()
        assert [] == list(cluster.store)


@pytest.mark.parametrize(("scope", "prefix"), [("", "locks/"), ("", "locks/x/"), ("locks/x/", "")])
def test_a_lock_survives_clear_but_not_an_explicit_deletion_of_its_prefix(cluster, scope, prefix):
    with pytest.raises(LeaseExpiredError), cluster.lock("x") as held:  # noqa: PT012  # raised on exit
        cluster.store.clear()
        with pytest.raises(KeyError):
            cluster.store.popitem()
        assert 1 == cluster.store.scoped(scope).delete_prefix(prefix)
        assert held.lost.wait(60)


@on_every_api
async def test_recipes_ignore_the_keys_of_the_application(cluster, recipes):
    store, registry, queue = cluster.store, recipes.ServiceRegistry(cluster.store), recipes.Queue(cluster.store, "x")
    for prefix in ("locks/x", "elections/x", "barriers/x", "services/x", "queues/x/items", "queues/x/dead"):
        await done(store.update({f"{prefix}/2026": None, f"{prefix}/limits": {"timeout": 30}}))
        await done(store.put(f"{prefix}/last-run", 5, ttl_s=600))
    async with entered(cluster.lock("x").acquire_nowait()):
        assert await done(recipes.Election(store, "x").leader()) is None
    assert 0 == (await done(recipes.Barrier(store, "x", 1).wait())).index
    assert ([], []) == (registry.resolve("x"), registry.services())
    assert (0, [], "none") == (queue.size, queue.dead_items(), queue.peek("none"))


@pytest.mark.parametrize(("name", "is_attached"), [("{:016x}", True), ("{:016x}", False), ("{:x}", True), ("{}", True)])
def test_a_lock_respects_etcd_clients_and_earlier_releases(cluster, name, is_attached):
    lease = cluster.store.grant_lease(600)
    cluster.store.put(key := f"locks/x/{name.format(lease)}", "", lease=lease)
    if not is_attached:
        cluster.store.put(key, "overwritten")
    cluster.store.clear()
    assert cluster.lock("x").locked()


def test_the_registry_lists_the_endpoints_of_etcd_clients(cluster):
    cluster.store.put("services/x/a", "127.0.0.1", ttl_s=600)
    cluster.store.update({"services/x/b:80": "", "services/x/c": '{"Addr": "c:80"}', "services/x/d": {"Addr": "d:80"}})
    assert ["a", "b:80", "c", "d"] == [each.address for each in recipes.ServiceRegistry(cluster.store).resolve("x")]


# -- misuse ------------------------------------------------------------------------------------------------------------


@on_every_api
async def test_a_nowait_context_manager_raises_in_bool_and_warns_if_never_entered(cluster, recipes):
    shared, queue = recipes.ReadWriteLock(cluster.store, "x"), recipes.Queue(cluster.store, "x")
    for call in (
        *(cluster.lock("x").acquire_nowait, recipes.Semaphore(cluster.store, "x", 2).acquire_nowait),
        *(shared.read_nowait, shared.write_nowait, queue.take_nowait, queue.receive_nowait),
    ):
        with pytest.raises(TypeError, match="neither true nor false"):
            bool(call())
        with pytest.warns(RuntimeWarning, match="had no effect") as caught:
            call()
        assert [__file__] == [warning.filename for warning in caught]


@on_every_api
async def test_a_leadership_that_is_truth_tested_but_never_entered_warns(cluster, recipes):
    for call in (cluster.leading, recipes.Election(cluster.store, "x").campaign):
        with pytest.warns(RuntimeWarning, match="had no effect") as caught:
            bool(call("x"))
        assert [__file__] == [warning.filename for warning in caught]


@on_every_api
async def test_other_context_managers_can_be_optional_or_unused(cluster, recipes):
    store, partial = cluster.store, functools.partial
    shared, queue = recipes.ReadWriteLock(store, "x"), recipes.Queue(store, "x")
    await done(queue.put_many([1, 2]))
    with warnings.catch_warnings(record=True, action="always", category=RuntimeWarning) as caught:
        for call in (
            *(partial(cluster.lock, "x"), shared.read, shared.write, queue.take, queue.receive),
            *(store.lease, store.watch, store.typed("users/", User).watch),
            *(partial(cluster.leading, "x"), recipes.Election(store, "x").campaign),
            partial(recipes.ServiceRegistry(store).register, "x", "x:1"),
        ):
            call()
            async with entered(call() or contextlib.nullcontext()) as value:
                assert value is not None
        assert cluster.connect()
    assert [] == caught


def test_a_context_manager_still_works_as_a_decorator(cluster):
    assert 1 == cluster.connect()(cluster.store.increment)("calls")


def test_a_zero_timeout_fails_only_if_the_call_would_wait_for_others(cluster):
    store, queue = cluster.store, recipes.Queue(cluster.store, "x")
    queue.put("item", timeout_s=0)
    assert "a" == cluster.wait_leader(timeout_s=0)
    cluster.lock("x").wait_released(timeout_s=0)
    for acquire in (functools.partial(cluster.lock, "x"), functools.partial(cluster.leading, "x"), queue.take):
        with acquire(timeout_s=0), pytest.raises(TimeoutError, match=r"have to wait|no item"), acquire(timeout_s=0):
            pass
    with store.watch("key", timeout_s=0) as changes:
        store["key"] = 1
        assert 1 == next(changes).value
        with pytest.raises(TimeoutError, match="have to wait"):
            next(changes)
    with recipes.ServiceRegistry(store).register("x", "x:1", timeout_s=0):
        assert 0 == recipes.Barrier(store, "x", 1).wait(timeout_s=0).index
    assert [] == store.leases()


@pytest.mark.portable
def test_polling_a_queue_with_short_timeouts_uses_up_no_deliveries(cluster):
    queue, counts = recipes.Queue(cluster.store, "x", max_deliveries=1), []
    queue.put_many(range(20))
    timeout_s = 0.0001
    while queue.size:
        timeout_s *= 1.1  # sweep across the duration of a claim
        with contextlib.suppress(TimeoutError), queue.receive(timeout_s=timeout_s) as delivery:
            counts.append(delivery.count)
            timeout_s /= 2
    assert ([1] * 20, []) == (counts, queue.dead_items())


@on_every_api
async def test_update_has_no_ttl_option(cluster, recipes):
    for store, value in ((cluster.store, 1), (cluster.store.typed("users/", User), User("Ann"))):
        with pytest.raises(TypeError, match="ttl_s"):
            await done(store.update({"a": value}, ttl_s=60))
    assert [] == list(cluster.store)


def test_update_stores_ttl_s_among_other_keywords(cluster):
    cluster.store.update(size=100, ttl_s=60)
    assert {"size": 100, "ttl_s": 60} == dict(cluster.store)
    cluster.store.update({"name": "a"}, size=1, ttl_s=2)
    assert {"name": "a", "size": 1, "ttl_s": 2} == dict(cluster.store)


# -- views -------------------------------------------------------------------------------------------------------------


@on_every_api
async def test_scans_return_views_that_also_support_next(cluster, recipes):
    users = cluster.store.typed("users/", User)
    await done(users.update({name: User(name) for name in "abc"}))

    def check(store):
        for scan in (store.keys, store.items, store.values):
            view = scan()
            first, second, third = list(view)
            assert (True, False, 3, 2) == (bool(view), bool(scan("x")), len(view), len(scan(limit=2)))
            assert [first, second, third] == list(view) == list(reversed(view))[::-1]
            assert [True, False, False, False] == [third in view, third in scan(limit=2), third in scan("a"), 5 in view]
            assert (first, [second, third], None) == (next(view), list(view), next(view, None))
            with pytest.raises(ConfigurationError):
                scan(limit=-1)
        assert {"a", "c"} == store.keys() - {"b"}

    check(users)
    check(users.untyped)
    await done(users.untyped.transact(check))


def iterators_of(store):
    """Return the scans that are iterators. With threads, the store is a Mapping, whose own views are reusable."""
    scans = [] if isinstance(store, Mapping) else [store.keys, store.items, store.values]
    return scans + ([store.entries] if hasattr(store, "entries") else [])


@on_every_api
async def test_an_iterator_can_be_read_in_batches(cluster, recipes):
    users = cluster.store.typed("users/", User)
    await done(users.update({name: User(name) for name in "abcde"}))

    def check(store):
        for scan, size in itertools.product(iterators_of(store), (2, 5, 9)):
            view, found = scan(), []
            while view and len(found) <= 5 and (batch := list(itertools.islice(view, size))):
                found += batch
            assert (list(scan()), []) == (found, list(view))

    check(users)
    check(users.untyped)
    await done(users.untyped.transact(check))


@on_every_api
async def test_iterating_a_scan_again_restarts_a_view_but_continues_an_iterator(cluster, recipes):
    store = cluster.store
    await done(store.update({"a": 1, "b": 2}))
    for scan in (store.keys, store.items, store.values, store.entries):
        for first_use in (len, list, sorted) if scan != store.entries else (len, list):
            first_use(view := scan())
            assert 4 == sum(1 for _ in view for _ in view)
        first, second = view = scan()
        assert ([] if scan in iterators_of(store) else [first, second]) == list(view)


@on_every_api
async def test_a_typed_view_reports_each_invalid_value_once_per_loop(cluster, recipes):
    users, errors = cluster.store.typed("", User), []
    await done(users.put("a", User("Ann")))
    await done(cluster.store.put("b", 5))
    view = users.values(on_error=errors.append)
    assert (1, [User("Ann")], ["b"]) == (len(view), list(view), [error.key for error in errors])
    assert not users.entries("b", on_error=errors.append)


async def check_every_kind_of_map(cluster, check):
    users = cluster.store.typed("users/", User)
    await done(users.update({name: User(name) for name in ("ab", "cd")}))  # dict() would take these for pairs
    for store in (cluster.store, users, users.untyped, users.untyped.local):
        check(store)
    await done(users.untyped.transact(check))


def scans_of(store):
    return [getattr(store, name) for name in ("keys", "items", "values", "entries") if hasattr(store, name)]


@on_every_api
async def test_fastapi_encodes_items_as_an_object_and_other_scans_as_arrays(cluster, recipes):
    encode = pytest.importorskip("fastapi.encoders").jsonable_encoder

    def check(store):
        for scan in scans_of(store):
            assert encode(dict(scan()) if scan == store.items else list(scan())) == encode(scan())

    check(cluster.store)  # while it is empty
    await check_every_kind_of_map(cluster, check)


@on_every_api
async def test_pydantic_validates_and_serializes_a_scan(cluster, recipes):
    adapters = [pydantic.TypeAdapter(kind) for kind in (list[Any], Iterable[Any], Any)]

    def check(store):
        for scan, adapter in itertools.product(scans_of(store), adapters):
            assert adapters[0].dump_json(list(scan())) == adapter.dump_json(adapter.validate_python(scan()))

    await check_every_kind_of_map(cluster, check)


@on_every_api
async def test_inspecting_a_view_does_not_consume_it(cluster, recipes):
    def check(store):
        for scan in scans_of(store):
            view = scan()
            assert not any(test(view) for test in (inspect.isawaitable, inspect.iscoroutine, inspect.isasyncgen))
            assert all(isinstance(view, kind) for kind in (MappingView, Collection, Generator))
            assert not inspect.isgenerator(view) or inspect.GEN_CREATED == inspect.getgeneratorstate(view)
            assert inspect.getmembers(view)
            assert list(scan()) == list(copy.copy(view)) == list(view)

    await check_every_kind_of_map(cluster, check)


@on_every_api
async def test_a_view_has_the_methods_of_a_generator(cluster, recipes):
    def check(store):
        for scan in scans_of(store):
            with contextlib.closing(scan()) as started, contextlib.closing(scan()) as unstarted:
                assert next(scan()) == started.send(None)
            assert ([] if scan in iterators_of(store) else list(scan())) == list(started) == list(unstarted)
            with pytest.raises(KeyError):
                (view := scan()).throw(KeyError())
            assert next(view, None) is None

    await check_every_kind_of_map(cluster, check)
