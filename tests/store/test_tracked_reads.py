"""Reads that a ``transact`` function makes through the store, a typed map or a recipe instead of ``tx``."""

import contextlib
import dataclasses
import functools
import os
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio
import trio.testing
from local_replicator import LocalReplicator

from replikv import ConfigurationError, Store, ValueTooLargeError
from replikv.machine.commands import encode_put
from replikv.machine.values import encode_value
from replikv.recipes import Counter, Queue
from replikv.store.watches.hub import WatchHub


@dataclasses.dataclass
class Quota:
    used: int = 0


QUOTA = {"schema-version": 1, "used": 1}
ITEM = f"queues/q/items/{1:020}"


def quotas(store):
    return store.typed("q/", Quota)


READS = {
    "cached": (lambda store: store["a"], "a", "b"),
    "uncached": (lambda store: store["b"], "b", "a"),
    "missing": (lambda store: store.local.get("none"), "none", "a"),
    "in": (lambda store: "none" in store, "none", "a"),
    "entry": (lambda store: store.entry("a"), "a", "b"),
    "scope": (lambda store: store.scoped("q/")["x"], "q/x", "x"),
    "len": (len, "none", "_replikv/x"),
    "len of a scope": (lambda store: len(store.scoped("q/")), "q/y", "a"),
    "count": (lambda store: store.count(start="b", stop="c"), "bb", "c"),
    "iteration": (lambda store: [*store], "none", "_replikv/x"),
    "mapping": (lambda store: dict(store.local), "c", "_replikv/x"),
    "items": (lambda store: list(store.items("q/")), "q/y", "a"),
    "values": (lambda store: list(store.values("q/")), "q/x", "a"),
    "entries": (lambda store: list(store.entries("q/")), "q/x", "a"),
    "limit": (lambda store: list(store.keys(limit=2)), "b", "bb"),
    "limit in reverse": (lambda store: list(store.keys(stop="d", limit=2, reverse=True)), "b", "aa"),
    "limit not reached": (lambda store: list(store.keys("q/", limit=2)), "q/y", "a"),
    "current revision": (lambda store: list(store.items("q/", revision=store.revision)), "q/x", "a"),
    "typed": (lambda store: quotas(store)["x"], "q/x", "q/y"),
    "typed get": (lambda store: quotas(store).local.get("y"), "q/y", "q/x"),
    "typed entry": (lambda store: quotas(store).entry("x"), "q/x", "q/y"),
    "typed values": (lambda store: list(quotas(store).values()), "q/y", "a"),
    "counter": (lambda store: Counter(store, "n").local, "counters/n", "a"),
    "queue size": (lambda store: Queue(store, "q").size, ITEM, "a"),
    "queue peek": (lambda store: Queue(store, "q").peek(), ITEM, "a"),
}
"""A read, a key that it covers, and one that it does not."""


async def fill(store):
    await store.update({"a": 1, "b": 2, "c": 3, "q/x": QUOTA})
    assert [1, 1] == [store["a"], store["a"]]  # the second read fills the cache


async def runs_after_unseen_write(store, replicator, function, key):
    """Return how often a function runs if another peer has written a key, but this replica does not know yet."""
    replicator.fall_behind()
    replicator.sweep(encode_put(key.encode(), encode_value(QUOTA if key.startswith("q/") else 7, 100)))
    runs = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(store.scoped("mine/").transact, lambda tx: runs.append(function(tx)))
        await trio.testing.wait_all_tasks_blocked()
        replicator.install_snapshot()
    return len(runs)


@pytest.mark.parametrize("name", READS)
@pytest.mark.parametrize("writes", [True, False])
async def test_a_read_that_bypasses_tx_conflicts_with_the_keys_that_it_covers(store, replicator, name, writes):
    read, covered, other = READS[name]
    await fill(store)

    def function(tx):
        read(store)
        if writes:
            tx.put("key", 1)

    assert 1 == await runs_after_unseen_write(store, replicator, function, other)
    await fill(store)
    assert 2 == await runs_after_unseen_write(store, replicator, function, covered)


@pytest.mark.parametrize("name", [name for name in READS if name != "current revision"])
async def test_a_read_that_would_miss_the_functions_own_write_is_refused(store, name):
    """Otherwise, the second of two increments in one transaction would overwrite the first."""
    read, covered, other = READS[name]
    await fill(store)

    def function(tx, key):
        tx.put(key, 5)
        read(store)

    with pytest.raises(ConfigurationError, match=f"has written '{covered}'.*read through tx"):
        await store.transact(function, covered)
    assert 1 == store.revision
    await store.transact(function, other)


async def test_reads_that_cannot_change_never_conflict(store, replicator):
    await fill(store)
    await store.put("a", 2)

    def function(tx):
        assert ([1], []) == (list(store.values("a", revision=1)), list(store.keys(limit=0)))
        assert not any(key in store for key in (5, "\ud800", "x" * 100_000))
        tx.put("key", 1)

    assert 1 == await runs_after_unseen_write(store, replicator, function, "a")


async def test_other_threads_and_tasks_read_as_usual(store, replicator):
    await fill(store)

    def function(tx):
        tx.put("key", 1)
        assert (1, 4, False) == pool.submit(lambda: (store["a"], len(store), "mine/key" in store)).result()

    with ThreadPoolExecutor(1) as pool:
        assert 1 == await runs_after_unseen_write(store, replicator, function, "a")
    replicator.held = True
    async with trio.open_nursery() as nursery:
        nursery.start_soon(store.transact, lambda tx: tx.put("b", 0))
        await trio.testing.wait_all_tasks_blocked()
        assert 2 == store["b"]
        replicator.release()


async def test_looking_up_each_key_of_a_range_counts_as_one_operation(store):
    for batch in range(2):
        await store.update({f"n/{batch}/{number}": 1 for number in range(600)})
    keys = list(store)
    await store.transact(lambda tx: tx.put("total", sum(store[key] for key in store.keys("n/"))))
    assert 1200 == store["total"]
    with pytest.raises(ValueTooLargeError, match="read ranges"):
        await store.transact(lambda _: sum(store[key] for key in keys))


async def test_the_store_of_another_cluster_is_refused(store, nursery):
    replicator = LocalReplicator(nursery)
    nursery.start_soon(replicator.run)
    other = Store(replicator, WatchHub(replicator))
    await fill(other)
    for read, _, _ in READS.values():
        with pytest.raises(ConfigurationError, match=r"different Cluster.*read through tx"):
            await store.transact(lambda _, read: read(other), read)
    with pytest.raises(ConfigurationError, match="belongs to a different Cluster"):
        await store.transact(lambda tx: tx.typed(quotas(other)))
    assert 1 == other["a"]


@pytest.mark.posix("forks")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
async def test_a_forked_child_is_not_in_its_parents_transaction(store):
    def function(tx):
        tx.put("a", 1)
        if not (pid := os.fork()):
            try:
                os._exit("a" in store)
            finally:
                os._exit(2)
        return os.waitpid(pid, 0)[1]

    assert 0 == await store.transact(function)


# -- generators --------------------------------------------------------------------------------------------------------


def generator(tx):
    tx.put("a", 1)
    yield


async def async_generator(tx):
    tx.put("a", 1)
    yield


class Generates:
    def __call__(self, tx):
        tx.put("a", 1)
        yield


@pytest.mark.parametrize(
    "function",
    [
        *(generator, async_generator, functools.partial(generator), functools.partial(async_generator), Generates()),
        *(contextlib.contextmanager(generator), contextlib.asynccontextmanager(async_generator)),
        lambda tx: tx.put("b", 1) or generator(tx),
        lambda tx: (tx.put(key, 1) for key in "ab"),
        lambda tx: map(tx.put, "ab", (1, 2), strict=True),
    ],
)
async def test_a_generator_is_refused_however_it_is_wrapped(store, function):
    with pytest.raises(ConfigurationError, match="returned a generator"):
        await store.transact(function)
    assert 0 == store.revision


async def test_a_wrapper_may_consume_a_generator_and_return_a_view(store):
    @functools.wraps(generator)
    def consumed(tx):
        list(generator(tx))
        return tx.keys()

    assert ["a"] == list(await store.transact(consumed))
    assert 1 == store["a"]
