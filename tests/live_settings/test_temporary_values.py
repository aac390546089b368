"""A temporary value never replaces a setting's permanent one, which would be lost when it expires."""

import pytest
import trio
from pydantic import BaseModel, SecretStr
from support.clusters import peer_of, running

from replikv import ABSENT, KEEP, Cluster, Compare, Delete, Get, GetRange, LeaseExpiredError, Put, SchemaError, Txn
from replikv.control.operations import Operations
from replikv.machine.commands import encode_put
from replikv.machine.envelope import CommandKind
from replikv.machine.values import encode_value

KEY = "s/discount"


class Mail(BaseModel):
    host: str = "localhost"
    password: SecretStr | None = None


class Shop(BaseModel):
    discount: int = 0
    banner: str = ""
    api_token: str = ""
    mail: Mail = Mail()


@pytest.fixture
async def cluster(autojump_clock):
    async with Cluster("a") as cluster:
        cluster.bind("s/", Shop())
        yield cluster


def revision_of(store):
    return store.entry(KEY).mod_revision if KEY in store else 0


WRITES = {
    "put ttl": lambda store, _: store.put(KEY, 50, ttl_s=60),
    "put": lambda store, lease: store.put(KEY, 50, lease=lease),
    "update": lambda store, lease: store.update({"other": 1, KEY: 50}, lease=lease),
    "txn": lambda store, lease: store.txn([], [Put("other", 1), Txn([], [Put(KEY, 50, lease)])]),
    "transact": lambda store, lease: store.transact(lambda tx: tx.put(KEY, 50, lease=lease) or True),
    "compare ttl": lambda store, _: store.compare_and_set(KEY, dict(store).get(KEY, ABSENT), 50, ttl_s=60),
    "compare": lambda store, lease: store.compare_and_set(KEY, dict(store).get(KEY, ABSENT), 50, lease=lease),
    "replace ttl": lambda store, _: store.replace(KEY, 50, revision=revision_of(store), ttl_s=60),
    "replace": lambda store, lease: store.replace(KEY, 50, revision=revision_of(store), lease=lease),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
async def test_a_temporary_write_is_refused_only_over_a_permanent_value(cluster, write):
    store, lease = cluster.store, await cluster.store.grant_lease(60)
    await store.put(KEY, 15)
    with pytest.raises(SchemaError, match=r"permanent value 15, .* delete the key first, .* change it back later"):
        await write(store, lease)
    assert {KEY: 15} == dict(store)
    await store.delete(KEY)
    for _ in ("a missing key", "a temporary value"):
        before = revision_of(store)
        assert await write(store, lease)
        assert (50, True, True) == (store[KEY], revision_of(store) > before, bool(store.entry(KEY).lease))


@pytest.mark.parametrize("name", ["put ttl", "put", "update", "txn", "transact"])
async def test_a_permanent_value_that_overtakes_the_write_is_kept(cluster, name):
    store, lease = cluster.store, await cluster.store.grant_lease(60)
    await store.put(KEY, 1, ttl_s=60)
    peer_of(cluster).propose_detached(CommandKind.MAP, encode_put(KEY.encode(), encode_value(15, 9)))
    with pytest.raises(SchemaError, match="permanent value 15"):
        await WRITES[name](store, lease)
    assert {KEY: 15} == dict(store)


async def test_racing_writes_on_all_peers_never_replace_a_permanent_value(autojump_clock):
    async def sale(store):
        for _ in range(6):
            try:
                await store.put(KEY, 50, ttl_s=600)
            except SchemaError:
                await store.delete(KEY)

    async def regular(store):
        for _ in range(6):
            await store.put(KEY, 15)
            await store.barrier()

    async with running() as peers:
        for cluster in peers.all:
            cluster.bind("s/", Shop())
        async with peers["a"].store.watch(key=KEY) as changes:
            async with trio.open_nursery() as nursery:
                for cluster in peers.all:
                    nursery.start_soon(sale, cluster.store)
                    nursery.start_soon(regular, cluster.store)
            await peers["a"].store.put(KEY, 0)
            while (change := await anext(changes)).value != 0:
                assert (15, 50) != (change.previous, change.value)


async def test_a_write_whose_condition_fails_is_not_refused(cluster):
    store, lease = cluster.store, await cluster.store.grant_lease(60)
    await store.put(KEY, 15)
    for lifetime in ({"ttl_s": 60}, {"lease": lease}):
        assert 15 == await store.setdefault(KEY, 50, **lifetime)
        assert not await store.compare_and_set(KEY, ABSENT, 50, **lifetime)
        assert not await store.replace(KEY, 50, revision=0, **lifetime)
    assert not await store.txn([Compare.version(KEY, "==", 0)], [Put(KEY, 50, lease)])
    assert {KEY: 15} == dict(store)


async def test_a_guarded_transaction_has_its_own_results(cluster):
    store, lease = cluster.store, await cluster.store.grant_lease(60)
    await store.put("old", 1)
    inner = Txn([Compare.version("old", "==", 0)], [], [Put("s/banner", "é", lease), GetRange("s/")])
    result = await store.txn([], [Put(KEY, 50, lease), inner, Delete("old"), Get(KEY)])
    put, nested, deleted, entry = result.results
    assert (result.revision, False, True, store.entry(KEY)) == (put, nested.succeeded, deleted, entry)
    assert (result.revision, list(store.entries("s/"))) == nested.results
    with pytest.raises(LeaseExpiredError, match="no lease to keep"):
        await store.update({KEY: 1, "s/mail/host": "mx"}, lease=KEEP)


async def test_a_lazy_lease_is_refused_too(cluster):
    await cluster.store.put(KEY, 15)
    async with cluster.store.lease(lazy=True) as lease:
        with pytest.raises(SchemaError, match="permanent"):
            await cluster.store.put(KEY, 50, lease=lease)
        await cluster.store.put("s/banner", "sale", lease=lease)
    assert {KEY: 15} == dict(cluster.store)


async def test_other_keys_a_field_of_a_stored_object_and_attach_are_not_refused(cluster, autojump_clock):
    store = cluster.store
    await store.update({"docs/a": 1, "s/mail": {"host": "mx"}, KEY: 15})
    await store.put("docs/a", 2, ttl_s=2)
    await store.put("s/mail/host", "spare", ttl_s=2)
    await store.attach(KEY, await store.grant_lease(2))
    await trio.sleep(4)
    assert {"s/mail": {"host": "mx"}} == dict(store)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("s/mail/password", "horse"),
        ("s/mail", {"password": "horse"}),
        ("s/api_token", "horse"),
        ("s/banner", "smtp://ann:horse@mx"),
        ("s/banner", "horse" * 1000),
    ],
    ids=["secret", "nested", "credential", "url", "large"],
)
async def test_the_error_quotes_no_secret_or_large_value(cluster, key, value):
    await cluster.store.put(key, value)
    with pytest.raises(SchemaError, match="delete the key first") as caught:
        await Operations(cluster, None).put(key, value, ttl_s=60)
    assert "horse" not in repr(caught.value)
