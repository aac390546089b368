"""The queue order that waiters share (see ``store/line.py``) always matches a scan of the replica."""

import functools
import random
import weakref

import pytest
import trio
from support.clusters import id_of, peer_of, running
from support.tiers import slow

from replikv import Cluster, Contenders, Delete, Put, Settings
from replikv.store.line import shared_line


def check(line, store, prefix):
    entries = Contenders(store, prefix, 10).all()
    keys = [entry.key for entry in entries]
    assert keys == line.nearest(store.revision + 1, len(keys), bool)
    assert [] == line.nearest(store.revision + 1, len(keys) + 1, bool)
    assert next(iter(keys), None) == line.first(bool)
    for own in entries[::5]:
        ahead = [entry.key for entry in entries if entry.create_revision < own.create_revision and "1" in entry.key]
        assert (ahead[-2:] if ahead[1:] else []) == line.nearest(own.create_revision, 2, lambda key: "1" in key)


@pytest.mark.slow_cases(every=3)
@pytest.mark.parametrize("seed", [0, *map(slow, range(1, 6))])
@pytest.mark.parametrize(("scope", "prefix"), [("app/", "line/"), ("", "")])
async def test_a_line_follows_random_changes(autojump_clock, seed, scope, prefix):
    rng = random.Random(seed)
    keys = [f"{start}{n}" for start in ("line/", "line/", "line0", "A", "_replikv/x") for n in range(20)]
    async with Cluster("a") as cluster:
        store = cluster.store.scoped(scope)
        steps = [
            lambda a, b: store.put(a, 1),
            lambda a, b: store.put(a, 1, ttl_s=2),
            lambda a, b: store.update(dict.fromkeys(rng.sample(keys, 8))),
            lambda a, b: store.txn([], [Delete(a), Put(b + "x", 1)]),
            lambda a, b: store.transact(lambda tx: (tx.delete(a), tx.put(a, 2))),
            lambda a, b: store.delete_prefix(a[:6]),
            lambda a, b: store.compact(max(1, store.revision - 2)),
            lambda a, b: trio.sleep(0.5),  # noqa: ASYNC105 - awaited below
        ]
        await store.put("first", 1)
        with shared_line(store, prefix) as line:
            for _ in range(200):
                await rng.choice(steps)(*rng.sample(keys, 2))
                if rng.random() < 0.4:
                    check(line, store, prefix)


async def test_a_line_follows_an_installed_snapshot(autojump_clock):
    async with running(settings=Settings(trailing_entries=1)) as peers:
        leader, (follower, _) = await peers.leader(), await peers.followers()
        await follower.store.update({f"line/{n}": n for n in range(20)})
        keyspace = peer_of(follower).replica.keyspace
        with shared_line(follower.store, "line/") as line:
            check(line, follower.store, "line/")
            peers.network.isolate(id_of(follower))
            await trio.sleep(3)
            for n in range(15):
                await leader.store.txn([], [Delete(f"line/{n}"), Put(f"line/new-{9 - n}", n)])
            await leader.snapshot()
            peers.network.heal()
            await peers.converge()

            assert keyspace is not peer_of(follower).replica.keyspace
            check(line, follower.store, "line/")


async def test_a_line_is_shared_within_a_scope_and_freed_after_its_last_use(autojump_clock):
    async with Cluster("a") as cluster:
        with shared_line(cluster.store, "x/") as line:
            with shared_line(cluster.store, "x/") as same, shared_line(cluster.store.scoped("s/"), "x/") as other:
                assert same is line is not other
            with shared_line(cluster.store, "x/") as same:
                assert same is line
        reference = weakref.ref(line)
        del line, same
        assert reference() is None


@pytest.mark.parametrize("tokens", [(3, 4, 5, 6), (6, 5, 4, 3), (5, 3, 6, 4)])
async def test_one_waiter_watches_the_prefix_in_whatever_order_they_start(autojump_clock, tokens):
    async with Cluster("a") as cluster:
        store, before = cluster.store, cluster.metrics().watches
        for n in range(1, 7):
            assert n == await store.put(f"x/{n}", None)
        with shared_line(store, "x/") as line, trio.fail_after(1):
            async with trio.open_nursery() as nursery:
                for token in tokens:
                    blockers = functools.partial(line.nearest, token, 2, bool)
                    nursery.start_soon(line.wait, token, 2, blockers, Contenders(store, "x/", 10).wait_gone)
                    await trio.sleep(0.01)
                for n in range(1, 5):
                    assert (1, 5 - n) == (cluster.metrics().watches - before, len(nursery.child_tasks))
                    await store.delete(f"x/{n}")
                    await trio.sleep(0.01)
