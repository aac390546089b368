"""Writes a release's golden files into the current directory. Its argument is the tree with the release's package."""

import dataclasses
import json
import shutil
import sys
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path

import trio

import replikv
from replikv import Cluster, MemoryNetwork, MemoryTransport, Settings
from replikv.control.client import ControlClient
from replikv.control.loopback import LoopbackAddress
from replikv.offline.restore import export_map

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


@dataclasses.dataclass
class Shop:
    discount: int = 0


def peer(node, directory, network, **arguments):
    settings = Settings(cluster_name="shop", zone=ZONES[node], wal_segment_bytes=64 * 1024, bulk_snapshot_keys=2)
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
    """From command version 5, record the deadlines of the existing leases, and then erase that of a new one."""
    if cluster.status().commands_version < 5:
        return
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
            while cluster.status().commands_version < 4:  # noqa: ASYNC110  # no event reports an upgrade
                await trio.sleep(0.05)
            await trio.to_thread.run_sync(change_setting)
            await store.put("leased/snapshot", 1, ttl_s=TTL_S)
            await write_lease_commands(cluster)
            await cluster.snapshot()
            await store.put("leased/log", 2, ttl_s=TTL_S)
            await write_lease_commands(cluster)
            await cluster.backup("one-off.backup")
            facts = {"revision": store.revision, "leases": sorted(store.leases()), "origin": cluster.status().origin}
            if cluster.status().commands_version >= 5:
                facts["key_leases"] = [store.entry(key).lease for key in store.keys("leased/")]
            for other in others:
                await other.store.barrier()
            stop.set()
    # A restore adds a second epoch to the location.
    async with Cluster("d", backup="location", settings=Settings(cluster_name="shop")) as restored:
        facts["restored_revision"] = await restored.store.put("restored", True)
    return facts


def main():
    assert Path(replikv.__file__).is_relative_to(sys.argv[1])
    Path("facts.json").write_text(json.dumps(trio.run(write_cluster)) + "\n", "ascii")
    Path("export.jsonl").write_text("".join(export_map("one-off.backup")), "utf-8")
    # A running peer would record the path of this directory.
    Path("control-address").write_bytes(ADDRESS.encode(ADDRESS_PATH))
    challenge = ADDRESS.challenge(CLIENT_NONCE, PEER_NONCE)
    Path("control-handshake").write_bytes(challenge + ADDRESS.answer(CLIENT_NONCE, challenge))
    # Two members are a quorum, and they must remember the third one's attributes.
    shutil.rmtree("c")
    for pattern in ("*/lock", "*/leases", "*/.gitignore", "**/*.tmp"):
        for path in Path().glob(pattern):
            path.unlink()


if __name__ == "__main__":
    main()
