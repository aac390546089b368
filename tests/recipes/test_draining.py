"""A drain keeps an address out of its service's list until it is resumed or its TTL ends."""

import json
import random
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs
from support.clusters import id_of, running
from support.mixed_releases import mixed_cluster, release
from support.polling import until
from support.releases import LATEST
from support.tiers import slow

import replikv
from replikv import (
    Cluster,
    ConfigurationError,
    Delete,
    EncodingError,
    LeaseExpiredError,
    Put,
    ReplikvError,
    Settings,
    ValueTooLargeError,
)
from replikv.offline.restore import export_map, import_map
from replikv.recipes import ServiceRegistry

KEY = "services/payments/here"
RECORD = f"_replikv/drained/1/{KEY}"
GOLDEN = Path(__file__).parents[1] / "storage/golden/added-in-0.8/registration.json"


def listed(store):
    return [endpoint.metadata for endpoint in ServiceRegistry(store).resolve("payments")]


async def serve(store, task_status=trio.TASK_STATUS_IGNORED, **options):
    async with ServiceRegistry(store).register("payments", "here", **options) as registration:
        task_status.started(registration)
        await trio.sleep_forever()


async def test_no_worker_lists_a_drained_address_until_it_is_resumed(autojump_clock):
    async with running() as peers, trio.open_nursery() as nursery:
        await peers.leader()
        a, b, c = (cluster.store for cluster in peers.all)
        workers = [await nursery.start(serve, store) for store in (a, b)]
        assert await ServiceRegistry(c).drain("payments", "here")
        assert KEY not in c
        workers.append(await nursery.start(serve, a))
        revision = a.revision
        for worker in workers:
            await worker.update({"version": 2})
        await trio.sleep(30)
        assert (revision, []) == (c.revision, listed(c))
        assert await ServiceRegistry(c).resume("payments", "here")
        await until(lambda: listed(c) == [{"version": 2}], 0.5)
        assert not await ServiceRegistry(c).resume("payments", "here")
        nursery.cancel_scope.cancel()


async def test_a_drain_expires_after_its_ttl(autojump_clock):
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        assert not await ServiceRegistry(cluster.store).drain("payments", "here", 5)
        await nursery.start(serve, cluster.store)
        await trio.sleep(4.9)
        assert [] == listed(cluster.store)
        await until(lambda: listed(cluster.store), 0.5)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("first_s", "second_s", "left_s"), [(None, 5, None), (5, None, None), (60, 5, 58), (5, 60, 60), (5, 5, 5)]
)
async def test_a_drain_never_shortens_an_earlier_one(autojump_clock, first_s, second_s, left_s):
    async with Cluster("a") as cluster:
        registry = ServiceRegistry(cluster.store)
        await registry.drain("payments", "here", first_s)
        await trio.sleep(2)
        await registry.drain("payments", "here", second_s)
        assert RECORD in cluster.store
        assert (left_s and pytest.approx(left_s, abs=0.3)) == await cluster.store.ttl(RECORD)


async def test_resuming_on_a_stale_replica_spares_a_later_lease_with_the_same_id(autojump_clock):
    async with running() as peers:
        leader = await peers.leader()
        follower = peers.without(leader)[0]
        await ServiceRegistry(follower.store).drain("payments", "here", 1)
        lease = follower.store.entry(RECORD).lease
        await trio.sleep(0.5)
        peers.network.isolate(id_of(follower))
        await until(lambda: not leader.store.leases())
        await leader.store.put("kept", 1, lease=await leader.store.grant_lease(600, id=lease))
        peers.network.heal()
        assert not await ServiceRegistry(follower.store).resume("payments", "here")
        assert 1 == await follower.store.get("kept")


async def test_the_longest_of_concurrent_drains_wins(autojump_clock):
    async with running() as peers:
        await peers.leader()
        async with trio.open_nursery() as nursery:
            for cluster, ttl_s in zip(2 * peers.all, (5, 600, 10, 20, 30, 40), strict=True):
                nursery.start_soon(ServiceRegistry(cluster.store).drain, "payments", "here", ttl_s)
        assert await peers["a"].store.ttl(RECORD) > 590


async def test_a_drained_server_logs_the_drain_and_reports_a_doctor_notice(autojump_clock):
    async with running() as peers, trio.open_nursery() as nursery:
        await peers.leader()
        server, operator = peers["a"], ServiceRegistry(peers["b"].store.scoped("my team/"))
        await nursery.start(serve, server.store.scoped("my team/"))
        with capture_logs() as logs:
            await operator.drain("payments", "here")
            await trio.sleep(1)
        [notice] = server.doctor()
        assert notice.endswith("replikv services resume payments here --prefix 'my team/'")
        assert [notice] == [line["reason"] for line in logs if line["event"] == "service drained"]
        assert [] == server.doctor(notices=False) == peers["b"].doctor()
        await operator.resume("payments", "here")
        await until(lambda: not server.doctor(), 0.5)
        await operator.drain("payments", "here")
        await until(server.doctor, 0.5)
        nursery.cancel_scope.cancel()
        with trio.CancelScope(shield=True):
            await until(lambda: not server.doctor(), 0.5)


async def test_a_drain_applies_to_one_scope_and_survives_clearing(autojump_clock):
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        root, scope = cluster.store, cluster.store.scoped("team/")
        for store in (root, scope):
            await nursery.start(serve, store)
        await ServiceRegistry(scope).drain("payments", "here")
        assert {f"_replikv/drained/1/team/{KEY}": {}} == dict(root.items("_replikv/drained/"))
        for store in (scope, root):
            await store.delete_prefix("")
        await trio.sleep(1)
        assert [KEY] == list(root)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("with_ttl", [False, True])
async def test_an_export_omits_drains(tmp_path, with_ttl):
    async with Cluster("a") as cluster:
        await cluster.store.put("kept", 1)
        await ServiceRegistry(cluster.store).drain("payments", "here")
        await ServiceRegistry(cluster.store).drain("payments", "there", 3600)
        await cluster.backup(tmp_path / "backup")
    export = export_map(tmp_path / "backup", with_ttl=with_ttl)
    header, *lines = export
    assert ["kept"] == [json.loads(line)["key"] for line in lines]
    assert 1 == export.keys == json.loads(header)["keys"]
    import_map([line.encode() for line in (header, *lines)], tmp_path / "imported", "b")


async def test_importing_an_export_from_release_0_6_omits_its_drains(tmp_path):
    lines = [{"format": "replikv-export", "format-version": 1, "keys": 1}, {"key": RECORD, "value": {}}]
    import_map([json.dumps(line).encode() for line in lines], tmp_path / "b", "b")
    async with Cluster("b", data_dir=tmp_path / "b") as cluster:
        assert await cluster.store.get(RECORD) is None


@pytest.mark.parametrize("kind", ["no lease", "ttl", "chosen lease", "own lease", "another registration's lease"])
async def test_an_endpoint_that_nothing_would_list_again_cannot_be_drained(autojump_clock, kind):
    async with Cluster("a") as cluster, ServiceRegistry(cluster.store).register("mail", "here"):
        store = cluster.store
        lease = {
            "chosen lease": await store.grant_lease(60, id=1 << 50),
            "own lease": await store.grant_lease(60),
            "another registration's lease": store.entry("services/mail/here").lease,
        }.get(kind)
        await store.put(KEY, {"Addr": "here"}, lease=lease, ttl_s=60 if kind == "ttl" else None)
        before = store.revision, store.leases()
        with pytest.raises(ConfigurationError, match="nothing would list it again"):
            await ServiceRegistry(store).drain("payments", "here", 60)
        assert before == (store.revision, store.leases())


@pytest.mark.parametrize("cause", ["lost lease", "update", "overwritten key"])
async def test_a_registration_can_be_drained_however_its_key_got_its_lease(autojump_clock, cause):
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        store, registry = cluster.store, ServiceRegistry(cluster.store)
        if cause == "lost lease":
            await nursery.start(serve, store)
            await store.revoke_lease(store.entry(KEY).lease)
        else:  # the registration's own first write is refused
            await registry.drain("payments", "here")
            registration = await nursery.start(serve, store)
            if cause == "update":
                nursery.start_soon(registry.resume, "payments", "here")
                await trio.lowlevel.checkpoint()
                await registration.update({"n": 1})
            else:
                await store.txn([], [Delete(RECORD), Put(KEY, {"edited": True})])
        await trio.sleep(5)
        assert await registry.drain("payments", "here")
        nursery.cancel_scope.cancel()


async def test_a_registration_is_stored_as_in_the_golden_file(autojump_clock):
    golden = json.loads(GOLDEN.read_text("utf-8"))
    async with Cluster("a") as cluster, ServiceRegistry(cluster.store).register("payments", "here", metadata={"n": 1}):
        entries = [*cluster.store.entries("_replikv/listed/"), *cluster.store.entries("services/")]
        assert golden == [[entry.key, entry.value, entry.lease] for entry in entries]


@pytest.mark.slow
async def test_registrations_stay_drainable_during_an_upgrade_and_a_rollback(autojump_clock, tmp_path):
    old = release(LATEST)

    async def server(package, cluster):
        async with package.recipes.ServiceRegistry(cluster.store).register("payments", "here"):
            await trio.sleep_forever()

    async def restart(name, package, program=None):
        await hosts.stop(name)
        await hosts.start(name, package, program)

    async def drain_and_resume(name, package):
        store = hosts[name].store
        await until(lambda: KEY in store)
        assert await package.recipes.ServiceRegistry(store).drain("payments", "here")
        assert await package.recipes.ServiceRegistry(store).resume("payments", "here")
        await until(lambda: KEY in store)
        assert {} == store[KEY]

    async with mixed_cluster(tmp_path) as hosts:
        await hosts.start("abc", old)
        await restart("a", old, server)
        await restart("b", replikv)
        await drain_and_resume("b", replikv)

        await restart("a", replikv, server)
        await drain_and_resume("c", old)

        await restart("c", replikv)
        await hosts.elect("b")
        store = hosts["b"].store
        await store.put("services/payments/own", {}, lease=await store.grant_lease(600))
        with pytest.raises(ConfigurationError, match="nothing would list it again"):
            await ServiceRegistry(store).drain("payments", "own")

        await restart("a", old, server)
        await hosts.elect("b")
        await drain_and_resume("b", replikv)


@pytest.mark.parametrize(
    "arguments", [("", "here"), ("a/b", "here"), (None, "here"), ("payments", 80), ("payments", "here", 0)]
)
async def test_invalid_arguments_change_nothing(autojump_clock, arguments):
    async with Cluster("a") as cluster:
        with pytest.raises(ConfigurationError):
            await ServiceRegistry(cluster.store).drain(*arguments)
        assert (0, []) == (cluster.store.revision, cluster.store.leases())


async def test_an_address_too_long_for_a_drain_record_can_still_be_registered(autojump_clock):
    async with Cluster("a", settings=Settings(key_bytes_max=len(KEY))) as cluster:
        registry = ServiceRegistry(cluster.store)
        async with registry.register("payments", "here") as registration:
            await registration.update({"n": 1})
            with pytest.raises(ValueTooLargeError):
                await registry.drain("payments", "here")
            assert [{"n": 1}] == listed(cluster.store)


async def test_an_update_while_drained_still_validates_and_reports_a_later_takeover(autojump_clock):
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        registry = ServiceRegistry(cluster.store)
        await registry.drain("payments", "here")
        first = await nursery.start(serve, cluster.store)
        with pytest.raises(EncodingError):
            await first.update({"n": object()})
        await registry.resume("payments", "here")
        await nursery.start(serve, cluster.store)
        with pytest.raises(LeaseExpiredError):
            await first.update({})
        nursery.cancel_scope.cancel()


async def test_a_server_that_was_partitioned_during_the_drain_does_not_list_itself(autojump_clock):
    async with running() as peers, trio.open_nursery() as nursery:
        leader = await peers.leader()
        server = peers.without(leader)[0]
        registration = await nursery.start(serve, server.store)
        peers.network.isolate(id_of(server))
        await ServiceRegistry(leader.store).drain("payments", "here")
        revision = leader.store.revision
        await trio.sleep(15)
        peers.network.heal()
        await until(server.doctor, 15)
        await registration.update({"n": 1})
        await trio.sleep(3)
        assert not any(leader.store.count(KEY, revision=each) for each in range(revision, leader.store.revision + 1))
        await ServiceRegistry(leader.store).resume("payments", "here")
        await until(lambda: listed(leader.store) == [{"n": 1}], 0.5)
        nursery.cancel_scope.cancel()


@pytest.mark.slow_cases(first=2)
@pytest.mark.parametrize("seed", [0, *map(slow, range(1, 8))])
async def test_no_revision_has_both_an_endpoint_and_its_drain_record(autojump_clock, seed):
    """Workers come, update and go while drains come and go, with delays, partitions and cancelled calls."""
    rng = random.Random(seed)

    async def repeat(action, store):
        while True:
            await trio.sleep(rng.random() * 0.3)
            with trio.move_on_after(rng.expovariate(2)):
                try:
                    await action(ServiceRegistry(store, ttl_s=1))
                except ReplikvError as exc:
                    assert not isinstance(exc, ConfigurationError)  # noqa: PT017

    async def work(registry):
        async with registry.register("payments", "here", wait=rng.choice([None, False, True])) as registration:
            while True:
                await trio.sleep(rng.random() * 0.1)
                await registration.update({"n": rng.random()})

    async def operate(registry):
        await registry.drain("payments", "here", rng.choice([None, 0.5]))
        await trio.sleep(rng.random() * 0.2)
        await registry.resume("payments", "here")
        await trio.sleep_forever()

    async with running() as peers:
        await peers.leader()
        peers.network.set_faults(delay_s=(0.001, 0.02))
        async with trio.open_nursery() as nursery:
            for cluster in peers.all:
                nursery.start_soon(repeat, work, cluster.store)
            nursery.start_soon(repeat, operate, peers["a"].store)
            for _ in range(3):
                await trio.sleep(4)
                peers.network.isolate(rng.choice("abc"))
                await trio.sleep(2)
                peers.network.heal()
            nursery.cancel_scope.cancel()
        store = (await peers.leader()).store
        states = {
            tuple(bool(store.count(key, revision=revision)) for key in (KEY, RECORD))
            for revision in range(store.revision + 1)
        }
        assert {(False, False), (True, False), (False, True)} == states
