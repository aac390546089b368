"""Exports that include keys with a TTL, and the manual's table of what each operation keeps."""

import contextlib
import dataclasses
import json
from pathlib import Path

import pytest
import trio
from support.polling import until
from support.workers import Total

from replikv import Cluster, CompactedError, EncodingError
from replikv.cli import main
from replikv.jobs.state import JobKeys
from replikv.machine.jsonlines import export_lines
from replikv.machine.lease_commands import apply_lease_command, encode_checkpoint
from replikv.machine.replica import Replica
from replikv.machine.values import encode_value
from replikv.offline.expiring import expiring_keys
from replikv.offline.restore import export_map, import_map, restore
from replikv.recipes import Counter, Election, Lock, Queue, ReadWriteLock, Schedule, Semaphore, ServiceRegistry

GOLDEN = (Path(__file__).parents[1] / "storage" / "golden" / "export-2.jsonl").read_bytes()
HOUR = 3600


async def fail(queue):
    with contextlib.suppress(RuntimeError):
        async with queue.receive() as delivery:
            raise RuntimeError
    return delivery.count


def test_an_export_has_the_time_left_and_matches_the_golden_file():
    replica = Replica()
    leases = replica.map.leases
    lease = leases.grant_for_key(7_200_000)
    replica.keyspace.put("motd", encode_value("Grüße", 100), 0)
    replica.keyspace.put("revoked/7", encode_value(True, 100), lease)
    apply_lease_command(leases, encode_checkpoint(3_600_500, {lease: 7_200_000}))
    assert GOLDEN == "".join(export_lines(replica.keyspace, {}, expiring_keys(replica))).encode()
    apply_lease_command(leases, encode_checkpoint(7_200_000, {}))
    assert {} == expiring_keys(replica)


def test_the_command_includes_ttls_only_on_request(tmp_path, capsys):
    import_map(GOLDEN.splitlines(), tmp_path, "a")
    assert 0 == main(["export", str(tmp_path)])
    output = capsys.readouterr()
    assert '"format-version": 1' in output.out
    assert "revoked/7" not in output.out
    assert "add --with-ttl" in output.err
    assert 0 == main(["export", str(tmp_path), "--with-ttl"])
    assert '"revoked/7", "value": true, "ttl_s": 3599.5' in capsys.readouterr().out


async def test_an_imported_key_expires_in_the_new_cluster(tmp_path):
    assert 2 == import_map(GOLDEN.replace(b"3599.5", b"0.01").splitlines(), tmp_path, "a").keys
    async with Cluster(data_dir=tmp_path) as cluster:
        await cluster.store.put("later", 1, ttl_s=HOUR)
        await until(lambda: list(cluster.store) == ["later", "motd"])


@pytest.mark.parametrize("ttl", [b"0", b"-1", b"null", b"true", b'"60"', b"1e12"])
def test_an_invalid_ttl_is_refused(tmp_path, ttl):
    with pytest.raises(EncodingError, match='line 3: "ttl_s" must be a positive number'):
        import_map(GOLDEN.replace(b"3599.5", ttl).splitlines(), tmp_path, "a")


def test_a_header_of_version_1_does_not_make_keys_permanent(tmp_path):
    lines = GOLDEN.replace(b'"format-version": 2', b'"format-version": 1').splitlines()
    restored = import_map(lines, tmp_path, "a")
    assert (1, 1) == (restored.keys, restored.leased_keys_left_out)


@pytest.mark.parametrize("scope", ["", "tenant/"])
async def test_keys_that_belong_to_a_process_are_never_exported(tmp_path, scope):
    async with Cluster("a") as cluster:
        store = cluster.store.scoped(scope)
        own = {"locks/a/note", "services/web/token", "queues/mails/note", f"orders/{1:020}"}
        for key in [*own, *own]:
            await store.put(key, 1, ttl_s=50)
        await store.put("granted", 1, lease=await store.grant_lease(HOUR))
        session = await store.grant_lease(HOUR, id=1 << 50)
        await store.update({f"etcd-lock/{session:x}": "", "beside-the-lock": 1}, lease=session)
        queue = Queue(store, "mails", visibility_s=HOUR, retry_after_s=HOUR)
        await queue.put_many(["delayed", "held"])
        await fail(queue)
        async with (
            Lock(store, "a", ttl_s=HOUR),
            Semaphore(store, "a", 2, ttl_s=HOUR),
            ReadWriteLock(store, "a", ttl_s=HOUR).read(),
            Election(store, "a", ttl_s=HOUR).campaign("me"),
            cluster.leading("a", ttl_s=HOUR),
            ServiceRegistry(store, ttl_s=HOUR).register("web", "127.0.0.1:80"),
            queue.take(),
            store.lease() as lease,
        ):
            await store.put("alive", 1, lease=lease)
            await cluster.backup(tmp_path / "backup")
    lines = map(json.loads, export_map(tmp_path / "backup", with_ttl=True))
    assert own | {"granted"} == {line["key"].removeprefix(scope) for line in lines if "ttl_s" in line}


@dataclasses.dataclass
class Shop:
    discount: int = 0


ALWAYS = {"_replikv/history/", "_replikv/jobs/"}
PERMANENT = ALWAYS | {"plain", "shop/", "counters/", "queues/mails/items/", "queues/bad/dead/"}
KEPT = {
    "backup": PERMANENT | {"token", "locks/", "services/", "queues/slow/claims/"},
    "export": PERMANENT,
    "export with TTL": PERMANENT | {"token"},
    "clear": ALWAYS | {"locks/", "services/"},
}


@pytest.mark.parametrize("operation", KEPT)
async def test_backup_export_and_clear_keep_the_data_that_the_manual_lists(tmp_path, operation):
    backup, new = tmp_path / "backup", tmp_path / "new"
    async with Cluster("a", machine=(machine := Total())) as cluster:
        await cluster.propose(b"7")
        store = cluster.store
        cluster.bind("shop/", Shop())

        @Schedule(cluster).every(hours=24)
        async def bill():
            await trio.lowlevel.checkpoint()

        revision = await store.update({"plain": 1, "shop/discount": 5})
        await store.put("token", 1, ttl_s=HOUR)
        await Counter(store, "orders").increment()
        mails = Queue(store, "mails", retry_after_s=0)
        for queue in (mails, Queue(store, "bad", max_deliveries=1), Queue(store, "slow", retry_after_s=HOUR)):
            await queue.put("item")
            await fail(queue)
        await fail(mails)
        await until(lambda: JobKeys("bill").state in store and store.count("_replikv/history/"))
        async with Lock(store, "a", ttl_s=HOUR), ServiceRegistry(store, ttl_s=HOUR).register("web", "127.0.0.1:80"):
            if operation == "clear":
                await store.delete_prefix("")
                await until(lambda: store.count("services/"))
                assert KEPT[operation] == set(filter(store.count, KEPT["backup"]))
                assert (1, 7) == (await store.get("plain", revision=revision), machine.total)
                return
            await cluster.backup(backup)
    if operation == "backup":
        restore(backup, new, "a")
    else:
        import_map(map(str.encode, export_map(backup, with_ttl=operation != "export")), new, "a")
    async with Cluster(data_dir=new, machine=(machine := Total())) as cluster:
        await cluster.store.barrier()
        assert (7 if operation == "backup" else 0) == machine.total
        with pytest.raises(CompactedError):
            await cluster.store.get("plain", revision=revision)
        assert KEPT[operation] == set(filter(cluster.store.count, KEPT["backup"]))
        assert (3 if operation == "backup" else 2) == await fail(Queue(cluster.store, "mails"))
