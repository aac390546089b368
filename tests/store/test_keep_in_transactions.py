"""``lease=KEEP`` after earlier writes of the same key in one transaction."""

import itertools

import pytest

from replikv import KEEP, Cluster, Delete, DeleteRange, DuplicateKeyError, LeaseExpiredError, Put, Txn
from replikv.machine.commands import encode_grant_chosen


def write(target, step, value):
    return target.delete("key") if step == "delete" else target.put("key", value, lease=step)


def write_all(tx, steps):
    refused = []
    for number, step in enumerate(steps):
        try:
            write(tx, step, number)
        except LeaseExpiredError:
            refused.append(number)
    return refused


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("scope", ["", "scope/"])
@pytest.mark.parametrize("initial", ["missing", "permanent", "leased", "expiring"])
async def test_every_sequence_of_writes_has_the_same_result_as_outside_a_transaction(autojump_clock, initial, scope):
    async def separately(steps):
        refused = []
        for number, step in enumerate(steps):
            try:
                await write(store, step, number)
            except LeaseExpiredError:
                refused.append(number)
        return refused

    async def outcome(run, *arguments):
        await store.delete("key")
        names = {None: "none", held.id: "held", granted: "granted"}
        if initial != "missing":
            options = {"permanent": {}, "leased": {"lease": granted}, "expiring": {"ttl_s": 600}}[initial]
            await store.put("key", "initial", **options)
            names.setdefault(store.entry("key").lease, "ttl")
        return await run(*arguments), [(entry.value, names[entry.lease]) for entry in store.entries()]

    async with Cluster("a") as cluster, cluster.store.lease(600) as held:
        store = cluster.store.scoped(scope)
        granted = await store.grant_lease(600)
        for steps in itertools.product(["delete", None, KEEP, held, granted], repeat=3):
            assert await outcome(separately, steps) == await outcome(store.transact, write_all, steps), steps


@pytest.mark.parametrize("earlier", [Put("key", 2), Delete("key"), DeleteRange("k"), Txn([], [Put("key", 2)])])
async def test_txn_refuses_keep_after_another_write_of_the_key(autojump_clock, earlier):
    async with Cluster("a") as cluster:
        await cluster.store.put("key", 1, ttl_s=60)
        with pytest.raises(DuplicateKeyError):
            await cluster.store.txn([], [earlier, Put("key", 3, KEEP)])


async def test_a_missing_key_is_not_created_if_an_etcd_client_has_chosen_the_largest_lease_id(autojump_clock):
    async with Cluster("a") as cluster:
        await cluster.store.put("enables every command version", 1, ttl_s=60)
        await cluster.store._run(encode_grant_chosen(2**64 - 1, 60_000))  # etcd's lease -1
        with pytest.raises(LeaseExpiredError):
            await cluster.store.put("key", 1, lease=KEEP)
