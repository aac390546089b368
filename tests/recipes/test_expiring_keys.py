"""Recipes do not mistake the application's own expiring keys for registrations or claims."""

import json

import pytest
import trio
from support.clusters import running

from replikv import KEEP, Cluster
from replikv.control.inspection import describe_record, holders
from replikv.peer.leases.blocks import PEER_CHOSEN_IDS
from replikv.recipes import Barrier, Election, Lock, ReadWriteLock, Semaphore, ServiceRegistry
from replikv.store.lowlevel.records import newest_changes

VALUES = ["back at 5", "17:30", "see https://example.org/status", "", b"token", {"until": 5}, 7, None]


async def put_with_key_lease(store, key, value):
    await store.put(key, value, ttl_s=600)


async def put_with_ordinary_lease(store, key, value):
    """Store a key with a TTL in the form that it had below command version 5."""
    await store.put(key, value, lease=await store.grant_lease(600, id=PEER_CHOSEN_IDS[store.revision]))


both_forms = pytest.mark.parametrize("put_expiring", [put_with_key_lease, put_with_ordinary_lease])


def addresses(endpoints):
    return [endpoint.address for endpoint in endpoints]


@both_forms
async def test_the_registry_ignores_expiring_keys(autojump_clock, put_expiring):
    async with running() as peers:
        store = peers["a"].store.scoped("shop/")
        registry = ServiceRegistry(store)
        async with registry.register("pay", "here", metadata={"zone": "b"}):
            watch, balancer = registry.watch("pay"), registry.balancer("pay")
            assert ["here"] == addresses(await anext(watch))
            for number, value in enumerate(VALUES):
                await put_expiring(store, f"services/pay/{number}", value)
                await store.setdefault(f"services/other/{number}", value, ttl_s=600)
            await store.put("services/pay/0", "back at 6", lease=KEEP)
            await store.keep_alive(store.entry("services/pay/1").lease)
            assert (["pay"], ["here"]) == (registry.services(), addresses(registry.resolve("pay")))
            assert ["here"] * 3 == addresses(balancer.pick() for _ in range(3))
            with pytest.raises(trio.TooSlowError), trio.fail_after(1):
                await anext(watch)


@both_forms
async def test_a_key_on_the_lease_of_a_lock_or_leadership_is_an_endpoint(autojump_clock, put_expiring):
    async with running() as peers:
        cluster, registry = peers["a"], ServiceRegistry(peers["b"].store)
        await put_expiring(cluster.store, "services/db/banner", "back at 5")
        for claiming, others in ((cluster.lock("db"), 200), (cluster.leading("db"), 0)):
            async with claiming as claim:
                await cluster.store.put("services/db/primary", {"node": "a"}, lease=claim.lease)
                await cluster.store.update({f"assigned/{number}": 1 for number in range(others)}, lease=claim.lease)
                await peers["b"].store.barrier()
                assert ["primary"] == addresses(registry.resolve("db"))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *((name, {"zone": "b"}) for name in ("web:80", "https://web", "10.0.0.1", "web1.example.org")),
        *(("web", value) for value in ({}, {"Addr": "web"}, "10.0.0.1", "web:80", "http://web:80/", "[::1]:80")),
        *(("web", value) for value in ("https://example.org/v1", "3fa2b1c4:8080", b"10.0.0.1:80")),
        *(("web", value) for value in ({"host": "web", "port": 80}, '{"host": "web"}')),
        *(("web", value) for value in ("grpc+tls://web:443", '{"Host": "web"}', b'{"host" : "web"}')),
        *(("web", value) for value in ("jdbc:postgresql://db/app", "unix:/run/web.sock")),
        pytest.param("web", json.dumps({"about": "x" * 4000, "host": "web"}), id="late field"),
    ],
)
async def test_an_expiring_key_with_an_address_is_an_endpoint(autojump_clock, name, value):
    async with Cluster("a") as cluster:
        await cluster.store.put(f"services/pay/{name}", value, ttl_s=60)
        assert [name] == addresses(ServiceRegistry(cluster.store).resolve("pay"))


@both_forms
async def test_locks_and_their_listing_ignore_expiring_keys(autojump_clock, put_expiring):
    async with running() as peers:
        store, number = peers["a"].store, 0
        for recipe in ("locks", "read-write-locks", "semaphores", "elections", "barriers"):
            for value in VALUES:
                number += 1  # with sequential lease IDs, each key would be named after its lease
                await put_expiring(store, f"{recipe}/x/{number}", value)
        assert ([], None) == (await holders(store), await Election(store, "x").leader())
        async with (
            Lock(store, "x").acquire_nowait(),
            ReadWriteLock(store, "x").write_nowait(),
            Semaphore(store, "x", 1).acquire_nowait(),
        ):
            assert [(1, 0)] * 3 == [(len(each["holders"]), each["waiting"]) for each in await holders(store)]
        with pytest.raises(trio.TooSlowError), trio.fail_after(1):
            await Barrier(store, "x", 2).wait()
        assert number == await store.delete_prefix("")


async def test_an_expired_key_is_not_shown_as_a_released_lock(autojump_clock):
    async with Cluster("a") as cluster:
        async with Lock(cluster.store, "x"):
            await cluster.store.put("locks/x/last-run", 1, ttl_s=2)
        await trio.sleep(3)
        expired, released = (describe_record(*change) for change in newest_changes(cluster.store, 2))
        assert ("expire", None, True) == (expired["kind"], expired.get("released"), released["released"])
