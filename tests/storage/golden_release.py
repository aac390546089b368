"""Writes a release's golden files into the current directory. Its argument is the tree with the release's package.

Golden files are never rewritten, so this only has to work with the working tree, which becomes the next release.
"""

import dataclasses
import json
import shutil
import sys
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal
from ipaddress import IPv4Network, IPv6Address
from pathlib import Path, PurePosixPath
from unittest import mock

import trio

import replikv
from replikv import Cluster, MemoryNetwork, MemoryTransport, Settings, blocking
from replikv.cluster.workers.removal import RemovalNote
from replikv.control.client import ControlClient
from replikv.control.notices import post_notice
from replikv.limits import ReplikvStorage
from replikv.offline.locations import restore_to_location
from replikv.offline.restore import export_map
from replikv.recipes import Queue, Schedule, ServiceRegistry
from replikv.storage.filesystem import OsFileSystem
from replikv.storage.lease_notes import LeaseNotes, NoteFiles
from replikv.storage.meta import write_incarnation
from replikv.storage.socket_files import LoopbackAddress

MEMBERS = {"a": "a:7000", "b": "b:7000", "c": "c:7000"}
ZONES = {"a": "east", "b": "west", "c": "north"}
VALUES = {
    "data/text": "café",
    "data/nested": {"bytes": b"\x00\x01", "list": [1, 2.5, None, True], "set": {1 << 70}},
    "data/price": Decimal("1.10"),
    "data/time": datetime(2030, 1, 2, tzinfo=UTC),
}
TTL_S = 3600
ELAPSED_S = 1
"""From command version 5, the files record that at least this much of each key's TTL has elapsed."""

ADDRESS = LoopbackAddress(50123, b"9f" * 32)
ADDRESS_PATH = "/srv/shop/a/control.sock"
CLIENT_NONCE, PEER_NONCE = b"1" * 64, b"2" * 64

NOTICE = "a process on café cannot reach the peer"

LIMITS_TIME = 1_800_000_000.0
"""The time of day at which each strategy's window, of ``TTL_S``, counts ``HITS``."""
HITS = (3, 2)

NOTED_LEASES = (7, (1 << 52) + 9)
"""An ID that the cluster assigned, and one that a peer chose. Format 1 of the lease notes cannot keep the second."""


@dataclasses.dataclass
class Shop:
    discount: int = 0


@dataclasses.dataclass
class Texts:
    """Fields that a typed map stores as text."""

    opens: time
    offset: timedelta
    path: PurePosixPath
    address: IPv6Address
    network: IPv4Network


TEXTS = Texts(
    time(9, 30, tzinfo=UTC),
    -timedelta(days=1, seconds=0.5),
    PurePosixPath("/srv/shop"),
    IPv6Address("fd00::4"),
    IPv4Network("10.0.0.0/8"),
)


def peer(node, directory, network, **arguments):
    settings = Settings(cluster_name="shop", zone=ZONES[node], wal_segment_bytes=64 * 1024)
    transport = MemoryTransport(network)
    return Cluster(
        node, members=MEMBERS, data_dir=directory / node, transport=transport, settings=settings, **arguments
    )


async def serve(cluster, stop):
    async with cluster:
        await stop.wait()


def change_setting():
    with ControlClient(Path("a/control.sock")) as client:
        client.attribute("ann", comment="sale")
        client.call("put", key="settings/discount", value=20)


async def write_lease_commands(cluster):
    """Record the deadlines of the existing leases, and then erase that of a new one."""
    lease = await cluster.store.grant_lease(TTL_S, id=(1 << 52) + cluster.store.revision)
    await trio.sleep(2 * ELAPSED_S)
    for node in "ba":
        await cluster.transfer_leadership(node)
    await cluster.store.keep_alive(lease)


async def write_cluster():
    """Leave a key with a TTL in the snapshot, and another in the log that follows it."""
    network, stop = MemoryNetwork(), trio.Event()
    cluster, *others = (peer(node, Path(), network, backup="location") for node in MEMBERS)
    cluster.bind("settings/", Shop())
    async with trio.open_nursery() as nursery:
        for other in others:
            nursery.start_soon(serve, other, stop)
        async with cluster:
            store = cluster.store
            await store.update(VALUES)
            await trio.to_thread.run_sync(change_setting)
            await store.put("leased/snapshot", 1, ttl_s=TTL_S)
            await write_lease_commands(cluster)
            await cluster.snapshot()
            await store.put("leased/log", 2, ttl_s=TTL_S)
            await write_lease_commands(cluster)
            await cluster.backup("one-off.backup")
            facts = {"revision": store.revision, "leases": sorted(store.leases()), "origin": cluster.status().origin}
            facts["key_leases"] = [store.entry(key).lease for key in store.keys("leased/")]
            for other in others:
                await other.store.barrier()
            stop.set()
    # A restore adds a second epoch to the location.
    async with Cluster("d", backup="location", settings=Settings(cluster_name="shop")) as restored:
        facts["restored_revision"] = await restored.store.put("restored", True)
    return facts


async def hold_item(store):
    async with Queue(store, "mails", visibility_s=TTL_S).take():
        await trio.sleep_forever()


async def write_records(path):
    """Back up a typed record, and a queue in which one consumer holds the only item and another waits in line."""
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        store = cluster.store
        await store.typed("typed/", Texts).put("texts", TEXTS)
        await Queue(store, "mails").put("held")
        async with store.watch(prefix="queues/mails/waiting/") as changes:
            for _ in range(2):
                nursery.start_soon(hold_item, store)
            await anext(changes)
        await cluster.backup(path)
        nursery.cancel_scope.cancel()


async def write_pending_restore(location, backup):
    async with Cluster("a", backup=location) as cluster:
        await cluster.store.put("current", True)
    restore_to_location(backup, location)


def write_worker_files(directory):
    for slot in "01":
        (directory / "workers" / slot).mkdir(parents=True)
    write_incarnation(OsFileSystem(), directory, "5e" * 16)
    RemovalNote(directory).write()
    post_notice(directory / "workers/1", NOTICE)


def write_additions():
    """Write the formats that 0.4.0 added, apart from those of leases."""
    trio.run(write_records, "records.backup")
    trio.run(write_pending_restore, "pending-restore", "records.backup")
    write_worker_files(Path("removed-host"))


async def write_jobs(path):
    """Back up a running permanent task, and a job whose schedule has never been valid."""
    cluster, running = Cluster("a"), trio.Event()
    schedule = Schedule(cluster)

    @schedule.forever(name="consume")
    async def consume():
        running.set()
        await trio.sleep_forever()

    @schedule.every(seconds=lambda: -1, name="sync")
    async def sync():
        pass

    async with cluster:
        await running.wait()
        while "schedule_error" not in await cluster.store.get("_replikv/jobs/sync/state", {}):  # noqa: ASYNC110
            await trio.sleep(0.05)
        await cluster.backup(path)


async def write_standby(path):
    """Back up a permanent task that has failed on one host, and has moved to the other."""
    network, stop, moved, runs = MemoryNetwork(), trio.Event(), trio.Event(), []
    members = {node: MEMBERS[node] for node in "ab"}
    a, b = (Cluster(node, members=members, transport=MemoryTransport(network)) for node in members)
    for cluster in (a, b):

        @Schedule(cluster).forever(name="consume")
        async def consume(cluster=cluster):
            runs.append(cluster)
            if cluster is runs[0]:
                raise OSError("the broker is unreachable")
            moved.set()
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve, b, stop)
        async with a:
            await moved.wait()
            await a.backup(path)
            stop.set()


def write_rate_limits(path):
    with blocking.Cluster("a") as cluster, mock.patch("time.time", return_value=LIMITS_TIME):
        storage = ReplikvStorage(cluster=cluster, timeout_s=60)
        for cost in HITS:
            storage.incr("ann", TTL_S, cost)
            assert storage.acquire_entry("ann", 10, TTL_S, cost)
            assert storage.acquire_sliding_window_entry("ann", 10, TTL_S, cost)
        cluster.backup(path)


async def write_drains(path):
    """Back up a drain without a TTL, and one with a TTL in a scope."""
    async with Cluster("a") as cluster:
        await ServiceRegistry(cluster.store).drain("payments", "here:80")
        await ServiceRegistry(cluster.store.scoped("team/")).drain("payments", "there:80", TTL_S)
        await cluster.backup(path)


class SameLockFile(NoteFiles):
    """Lease notes are tied to the inode of a lock file and to one boot, neither of which a golden file can keep."""

    def identify(self, path):
        return "boot 1 2"


def open_lease_notes(directory):
    notes = LeaseNotes(directory, "5e" * 16, SameLockFile())
    notes.claim("0f" * 16, trust_unnamed=False)
    return notes


def write_lease_notes(directory):
    directory.mkdir()
    notes = open_lease_notes(directory)
    for lease in NOTED_LEASES:
        notes.add(lease, NOTED_LEASES)


def main():
    assert Path(replikv.__file__).is_relative_to(sys.argv[1])
    facts = trio.run(write_cluster)
    Path("facts.json").write_text(json.dumps(facts) + "\n", "ascii")
    write_additions()
    trio.run(write_jobs, "jobs.backup")
    trio.run(write_standby, "standby.backup")
    write_rate_limits("limits.backup")
    trio.run(write_drains, "drains.backup")
    write_lease_notes(Path("killed-worker"))
    Path("export-with-ttl.jsonl").write_text("".join(export_map("one-off.backup", with_ttl=True)), "utf-8")
    Path("export.jsonl").write_text("".join(export_map("one-off.backup")), "utf-8")
    # A running peer would record the path of this directory.
    Path("control-address").write_bytes(ADDRESS.encode(ADDRESS_PATH))
    challenge = ADDRESS.challenge(CLIENT_NONCE, PEER_NONCE)
    Path("control-handshake").write_bytes(challenge + ADDRESS.answer(CLIENT_NONCE, challenge))
    # Two members are a quorum, and they must remember the third one's attributes.
    shutil.rmtree("c")
    for pattern in ("*/lock", "[ab]/leases", "*/.gitignore", "**/*.tmp"):
        for path in Path().glob(pattern):
            path.unlink()


if __name__ == "__main__":
    main()
