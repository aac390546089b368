"""Readers that fall behind: watches replay the history, and callbacks converge even without it."""

import random

import pytest
import trio
from support.tiers import slow
from trio.testing import wait_all_tasks_blocked
from watching import mark, put, update

from replikv import CompactedError, LaggedError
from replikv.machine import commands


def burst(replicator, key="hits", count=1100):
    replicator.sweep(*(put(key, number) for number in range(count)))


def forget_history(replicator):
    replicator.compact(replicator.leader.keyspace.revision)
    while replicator.replica.keyspace.trim(10_000):
        pass


async def test_a_lagging_watch_buffers_little_and_answers_a_progress_request_last(store, replicator):
    async with store.watch() as changes:
        changes.request_progress()
        burst(replicator, count=3000)
        for number in range(3000):
            assert len(changes._ready) <= 1024
            assert number == (await anext(changes)).value
        assert mark(3000) == await anext(changes)


async def test_a_lagging_watch_fails_once_its_missed_changes_are_compacted(store, replicator):
    async with store.watch() as changes:
        burst(replicator)
        forget_history(replicator)
        with pytest.raises(LaggedError) as caught:
            [change async for change in changes]
    assert isinstance(caught.value, CompactedError)
    assert 1024 == caught.value.revision


async def test_closing_a_watch_interrupts_the_wait_for_its_bookmark(store, replicator, hub):
    replicator.fall_behind()
    replicator.sweep(put("a", 1))
    changes = store.watch(since=1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(changes.__aenter__)
        await wait_all_tasks_blocked()
        changes.close()
    assert 0 == hub.watches


async def test_a_subscription_gets_the_net_changes_of_a_gap_and_then_an_error(store, replicator):
    lease, calls = await store.grant_lease(60), []
    await store.update({"s/same": 1, "s/changed": 1, "s/deleted": 1})
    await store.put("s/leased", 1, lease=lease)
    store.scoped("s/").subscribe(calls.append, on_error=calls.append)
    expired = []
    store.subscribe(expired.append, kinds={"expire"})
    replicator.fall_behind()
    replicator.sweep(put("s/changed", 2), put("s/changed", 3), put("s/new", 1))
    replicator.sweep(commands.encode_delete(b"s/deleted"), commands.encode_revoke(lease))
    forget_history(replicator)
    replicator.install_snapshot()
    await wait_all_tasks_blocked()
    *changes, error = calls
    assert [
        ("delete", "deleted", 1, None, False, False),
        ("expire", "leased", 1, None, False, False),
        ("put", "changed", 1, 3, False, False),
        ("put", "new", None, 1, True, True),
    ] == [(each.kind, each.key, each.previous, each.value, each.created, each.last) for each in changes]
    assert {store.revision} == {each.revision for each in calls}
    assert (CompactedError, ["s/leased"]) == (type(error), [each.key for each in expired])


@pytest.mark.parametrize(("keys", "deleted"), [(250, ["k0"]), (260, [])])
async def test_only_a_large_subscription_can_miss_deletions_and_its_error_says_so(store, replicator, keys, deleted):
    replicator.replica.keyspace.pinned_bytes_max = 1000
    await store.update({f"k{number}": 0 for number in range(keys)})
    changes, errors = [], []
    store.subscribe(changes.append, on_error=errors.append)
    burst(replicator)
    replicator.sweep(commands.encode_delete(b"k0"), put("k1", 1))
    forget_history(replicator)
    assert 0 == replicator.replica.keyspace.pinned_bytes
    await wait_all_tasks_blocked()
    assert {"hits": 1099, "k1": 1} == {each.key: each.value for each in changes if each.kind == "put"}
    assert deleted == [each.key for each in changes if each.kind == "delete"]
    assert [not deleted] == ["which keys were deleted" in str(error) for error in errors]


@pytest.mark.fast_cases(first=1)
@pytest.mark.slow_cases(first=15)
@pytest.mark.parametrize("seed", [*range(3), *map(slow, range(3, 60))])
async def test_a_mirror_converges_through_bursts_compactions_and_snapshots(store, replicator, autojump_clock, seed):
    rng = random.Random(seed)
    keys = [f"k{number}" for number in range(rng.choice([5, 400]))] + ["_replikv/own"]
    options = {"snapshot": rng.random() < 0.3, "buffer": rng.choice([None, 3]), "coalesce": rng.random() < 0.2}
    await store.update(dict.fromkeys(keys, 0))
    mirror, published, revisions = dict(store.items()), {}, []

    async def copy(change):
        revisions.append(change.revision)
        if change.kind == "put":
            mirror[change.key] = change.value
        else:
            mirror.pop(change.key, None)
        if change.last:
            published["state"] = dict(mirror)
        if rng.random() < 0.02:
            await trio.sleep(rng.random())

    store.subscribe(copy, **options)
    for _ in range(12):
        if is_away := rng.random() < 0.3:
            replicator.fall_behind()
        for _ in range(rng.choice([1, 10, 200])):
            written = update(**dict.fromkeys(rng.sample(keys, 3), rng.random()))
            replicator.sweep(written, commands.encode_delete(rng.choice(keys).encode()))
        replicator.compact(max(0, replicator.leader.keyspace.revision - rng.choice([0, 5, 1000])))
        if is_away:
            replicator.install_snapshot()
        await trio.sleep(rng.choice([0, 1, 20]))
    await trio.sleep(10_000)
    assert dict(store.items()) == published["state"]
    assert sorted(revisions) == revisions
    assert not replicator.replica.keyspace._breakable_pins
