"""Writes with ``ttl_s``, and the leases that they create."""

import contextlib
import dataclasses
import math

import pytest
import trio
from support.clusters import running

from replikv import ABSENT, KEEP, Cluster, ConfigurationError, EncodingError, Put, QuotaExceededError, SchemaError

CREATE = {
    "put": lambda store, value=1, **options: store.put("key", value, **options),
    "setdefault": lambda store, value=1, **options: store.setdefault("key", value, **options),
    "compare_and_set": lambda store, value=1, **options: store.compare_and_set("key", ABSENT, value, **options),
    "replace": lambda store, value=1, **options: store.replace("key", value, revision=0, **options),
    "increment": lambda store, value=1, **options: store.increment("key", value, **options),
}


@contextlib.asynccontextmanager
async def follower(**settings):
    async with running(**settings) as peers:
        yield (await peers.followers())[0]
        await peers.converge()


@pytest.mark.parametrize("method", CREATE)
async def test_a_created_key_expires(autojump_clock, method):
    async with follower() as cluster, cluster.store.watch() as changes:
        began = trio.current_time()
        assert 1 == await CREATE[method](cluster.store.scoped("a/"), ttl_s=2)
        assert [cluster.store.entry("a/key").lease] == cluster.store.leases()
        assert ["put", "expire"] == [(await anext(changes)).kind for _ in range(2)]
        assert 2 <= trio.current_time() - began < 2.5
        assert [] == cluster.store.leases()


async def test_a_new_cluster_takes_a_ttl_while_a_member_has_never_connected(autojump_clock):
    async with follower(absent="c") as cluster:
        assert 1 == await cluster.store.increment("key", ttl_s=60)
        assert 5 == cluster.status().commands_version


@pytest.mark.parametrize("method", CREATE)
async def test_even_the_first_write_on_an_idle_cluster_takes_one_round(autojump_clock, method):
    async with running() as peers:
        store = (await peers.followers())[0].store
        await store.delete("nothing")
        peers.network.set_faults(delay_s=(0.01, 0.01))
        await trio.sleep(4)
        began = trio.current_time()
        await CREATE[method](store, ttl_s=60)
        assert 0.04 == pytest.approx(trio.current_time() - began, abs=0.005)


@pytest.mark.parametrize("ttl_s", [None, 60])
async def test_a_call_that_sets_no_ttl_leaves_no_lease(autojump_clock, ttl_s):
    async with follower(keys_max=2) as cluster:
        store = cluster.store
        await store.put("key", 1, ttl_s=ttl_s)
        await store.put("text", "a")
        before = store.entry("key").lease, store.leases()
        methods = ("setdefault", "compare_and_set", "replace", "increment")
        assert [1, False, False, 6] == [await CREATE[method](store, 5, ttl_s=30) for method in methods]
        with pytest.raises(EncodingError, match="not an int"):
            await store.increment("text", ttl_s=30)
        for create in CREATE.values():
            with pytest.raises(QuotaExceededError, match="keys_max"):
                await create(store.scoped("new/"), ttl_s=30)
        assert await store.compare_and_set("text", "a", ABSENT, ttl_s=30)
        assert before == (store.entry("key").lease, store.leases())


@pytest.mark.parametrize("value", [1, math.nan])
async def test_a_conditional_write_replaces_the_ttl(autojump_clock, value):
    async with follower() as cluster:
        store = cluster.store
        await store.put("key", value, ttl_s=600)
        assert await store.compare_and_set("key", value, 2, ttl_s=30)
        assert 30 == (await store.time_to_live(store.entry("key").lease)).ttl_s
        assert await store.replace("key", 3, revision=store.entry("key").mod_revision, ttl_s=20)
        assert 20 == (await store.time_to_live(store.entry("key").lease)).ttl_s


async def test_concurrent_increments_share_one_window(autojump_clock):
    totals = []

    async def hit():
        totals.append(await cluster.store.increment("hits", ttl_s=30))

    async with follower() as cluster:
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(hit)
        assert list(range(1, 11)) == sorted(totals)
        assert [cluster.store.entry("hits").lease] == cluster.store.leases()


@dataclasses.dataclass
class Limits:
    key: int = 1

    def __post_init__(self):
        if self.key > 10:
            raise ValueError("too high")


@pytest.mark.parametrize("method", sorted(CREATE.keys() - {"increment"}))
async def test_typed_maps_take_a_ttl_and_invalid_arguments_change_nothing(autojump_clock, method):
    async with running("a") as peers:
        store = peers["a"].store
        typed = store.typed("limits/", Limits)
        for options in ({"ttl_s": 0}, {"ttl_s": "1"}, {"ttl_s": 1, "lease": 1}, {"ttl_s": 1, "lease": KEEP}):
            with pytest.raises(ConfigurationError, match="ttl_s"):
                await CREATE[method](typed, Limits(), **options)
        await CREATE[method](typed, Limits(), ttl_s=1)
        assert (1, Limits()) == (store.revision, typed["key"])
        await trio.sleep(1.5)
        assert "key" not in typed


@pytest.mark.parametrize("method", CREATE)
async def test_a_write_with_a_ttl_to_a_live_setting_is_validated(autojump_clock, method):
    async with running("a") as peers:
        peers["a"].bind("limits/", Limits())
        with pytest.raises(SchemaError, match="too high"):
            await CREATE[method](peers["a"].store.scoped("limits/"), 11, ttl_s=60)


@pytest.mark.parametrize(
    "release",
    [
        lambda store: store.put("key", 2),
        lambda store: store.put("key", 2, ttl_s=60),
        lambda store: store.update({"key": 2}),
        lambda store: store.delete("key"),
        lambda store: store.delete_prefix(""),
        lambda store: store.detach("key"),
        lambda store: store.transact(lambda tx: tx.delete("key")),
    ],
)
async def test_a_lease_without_its_key_is_reclaimed_at_the_limit(autojump_clock, tmp_path, release):
    async with running("a", disks=tmp_path, leases_max=1) as peers:
        await peers["a"].store.put("key", 1, ttl_s=60)
        await peers["a"].snapshot()
        await peers.shutdown("a")
        store = (await peers.restart("a")).store
        lease = store.entry("key").lease
        await store.put("key", 1, lease=KEEP)
        await store.increment("key")
        await store.time_to_live(lease)
        async with store.watch() as changes:
            await release(store)
            assert "expire" != (await anext(changes)).kind
        await store.put("key", 3, ttl_s=60)
        assert lease not in store.leases()


async def test_a_renamed_key_can_keep_its_ttl(autojump_clock):
    async with follower(leases_max=3) as cluster:
        store = cluster.store
        for beat in range(10):
            await store.put("old", beat, ttl_s=2)
        lease = store.entry("old").lease
        await store.txn([], [Put("old", 9, lease)])  # encoded like lease=KEEP
        value = await store.pop("old")
        await store.put("heartbeat", 0, ttl_s=2)
        await store.put("new", value, lease=lease)
        for beat in range(10):
            await store.put("heartbeat", beat, ttl_s=2)
        assert (9, 3, []) == (store["new"], len(store.leases()), cluster.doctor())
        await trio.sleep(2.5)
        assert (0, []) == (len(store), store.leases())


async def test_the_oldest_unused_lease_is_reclaimed_first_after_a_restart(autojump_clock, tmp_path):
    async with running("a", disks=tmp_path, leases_max=4) as peers:
        for key in "abcd":
            await peers["a"].store.put(key, 1, ttl_s=60)
        a, b, c, d = peers["a"].store.leases()
        await peers["a"].store.keep_alive(b)
        for key in "dcb":
            await peers["a"].store.delete(key)
        await peers["a"].snapshot()
        await peers.shutdown("a")
        store = (await peers.restart("a")).store
        await store.put("e", 1, ttl_s=60)
        assert {c} == {a, b, c, d} - set(store.leases())


@pytest.mark.parametrize(
    "use",
    [
        lambda store, lease: store.put("other", 1, lease=lease),
        lambda store, lease: store.put("key", 2, lease=lease),
        lambda store, lease: store.attach("other", lease),
        lambda store, lease: store.txn([], [Put("key", 2), Put("other", 1, lease)]),
        lambda store, lease: store.keep_alive(lease),
    ],
)
async def test_a_lease_whose_id_was_used_lasts_for_its_ttl(autojump_clock, use):
    async with running("a", leases_max=1) as peers:
        store = peers["a"].store
        await store.put("other", 1)
        await store.put("key", 1, ttl_s=2)
        lease = store.entry("key").lease
        await use(store, lease)
        await store.delete_prefix("")
        with pytest.raises(QuotaExceededError):
            await store.put("new", 1, ttl_s=2)
        await store.put("later", 1, lease=lease)
        await trio.sleep(2.5)
        assert (0, []) == (len(store), store.leases())


async def test_a_flood_of_keys_is_reported_and_refused_but_leaves_room_for_locks(autojump_clock):
    async with follower(leases_max=20) as cluster:
        store = cluster.store
        for number in range(19):
            await store.increment(str(number), ttl_s=60)
        (finding,) = cluster.doctor()
        assert "19 of 20 keys with a TTL" in finding
        await store.put("last", 1, ttl_s=60)
        for create in CREATE.values():
            with pytest.raises(QuotaExceededError, match=r"its limit of 20 keys with a TTL; .*leases_max"):
                await create(store, ttl_s=60)
        await store.put("last", 2, ttl_s=60)
        assert 2 == await store.increment("0", ttl_s=60)
        for number in range(1, 19):
            await store.grant_lease(60, id=number)
        async with cluster.lock("job"), cluster.leading("job"):
            assert "20 of 20 leases" in cluster.doctor()[1]


@pytest.mark.parametrize(("key", "value"), [(5, 1), ("key", object())])
async def test_put_rejects_lease_combined_with_ttl_before_an_invalid_key_or_value(autojump_clock, key, value):
    async with Cluster("a") as cluster:
        with pytest.raises(ConfigurationError, match="not both"):
            await cluster.store.put(key, value, lease=1, ttl_s=5)
        with pytest.raises(EncodingError):
            await cluster.store.put(key, value, ttl_s=-1)


async def test_conditional_writes_report_an_invalid_lease_before_an_invalid_key(autojump_clock):
    async with Cluster("a") as cluster:
        with pytest.raises(ConfigurationError, match="lease"):
            await cluster.store.setdefault(5, 1, lease="x")
        with pytest.raises(ConfigurationError, match="lease"):
            await cluster.store.replace(5, 1, revision=0, lease="x")
