"""Restoring a backup a second time, beside the cluster that was created from it."""

import shutil

import pytest
import trio
from support.clusters import QuickDisk, addresses, call_at_once
from support.disks import use_disk
from support.polling import until

from replikv import Cluster, MemoryNetwork, MemoryTransport, WrongClusterError
from replikv.offline.restore import restore


async def test_a_member_that_is_restored_again_stops_instead_of_discarding_the_data(
    autojump_clock, tmp_path, monkeypatch, nursery
):
    """Its log records no incarnation, like that of a member that may rejoin, but its snapshot has the backup."""
    use_disk(QuickDisk)
    monkeypatch.setattr(trio.to_thread, "run_sync", call_at_once)
    members, network, backup = addresses("abc"), MemoryNetwork(), tmp_path / "good.backup"
    async with Cluster("old") as old:
        await old.store.put("key", "good")
        await old.backup(backup)

    def restored(name):
        shutil.rmtree(tmp_path / name, ignore_errors=True)
        restore(backup, tmp_path / name, name, members=members)
        return Cluster(name, members=members, join=True, data_dir=tmp_path / name, transport=MemoryTransport(network))

    peers = [restored(name) for name in members]
    for peer in peers:
        nursery.start_soon(peer.run)
    await until(lambda: all(peer.ready() for peer in peers))
    await peers[0].store.put("key", "bad")
    await peers[0].shutdown()

    with pytest.raises(WrongClusterError):
        async with restored("a"):
            await trio.sleep(30)
