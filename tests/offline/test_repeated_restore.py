"""Creating a cluster from the same source a second time."""

import contextlib
import shutil

import pytest
import trio
from support.clusters import QuickDisk, addresses, call_at_once
from support.disks import use_disk
from support.polling import until

from replikv import Cluster, MemoryNetwork, MemoryTransport, Settings, UnavailableError, WrongClusterError
from replikv.offline.recover import recover
from replikv.offline.restore import export_map, import_map, restore

SETTINGS = Settings(request_timeout_s=3)


@pytest.fixture(autouse=True)
def quick_disks(autojump_clock, monkeypatch):
    use_disk(QuickDisk)
    monkeypatch.setattr(trio.to_thread, "run_sync", call_at_once)


async def take_locks(cluster, count):
    for _ in range(count):
        async with cluster.lock("a") as held:
            token = held.token
    return token


@pytest.mark.parametrize(
    ("way", "is_ahead_of_the_clock"),
    [("restore", False), ("restore", True), ("import", False), ("import", True), ("recover", False)],
)
async def test_fencing_tokens_keep_increasing(tmp_path, way, is_ahead_of_the_clock):
    old, backup = tmp_path / "old", tmp_path / "monday.backup"
    if is_ahead_of_the_clock:
        header = b'{"format": "replikv-export", "format-version": 1, "revision": %d}' % 2**60
        import_map([header], old, "a")
    async with Cluster("a", data_dir=old) as cluster:
        tokens = [await take_locks(cluster, 1)]
        await cluster.backup(backup)
    for new, count in (tmp_path / "first", 5), (tmp_path / "second", 1):
        if way == "restore":
            restore(backup, new, "a")
        elif way == "import":
            import_map(map(str.encode, export_map(backup)), new, "a")
        else:
            recover(shutil.copytree(old, new), {"a": None})
        async with Cluster("a", data_dir=new) as cluster:
            tokens.append(await take_locks(cluster, count))
    assert tokens[0] < tokens[1] < tokens[2]


async def test_a_restore_from_a_location_continues_above_one_from_a_file(tmp_path):
    tokens = []
    async with Cluster("a", backup=tmp_path / "location") as cluster:
        await cluster.store.put("key", 1)
        await cluster.backup(tmp_path / "monday.backup")
    restore(tmp_path / "monday.backup", tmp_path / "new", "a")
    for data_dir in tmp_path / "new", None:
        async with Cluster("a", data_dir=data_dir, backup=tmp_path / "location") as cluster:
            tokens.append(await take_locks(cluster, 1))
            assert 1 == cluster.store["key"]
            await trio.sleep(5)
    assert tokens[0] < tokens[1]


async def test_members_that_are_restored_at_different_times_agree_on_higher_tokens(tmp_path):
    """The member whose name sorts first chooses them, and no write is acknowledged until a majority has its state."""
    members, backup, tokens = addresses("abc"), tmp_path / "monday.backup", []
    async with Cluster("old") as old:
        await old.store.put("key", 1)
        await old.backup(backup)
    for attempt, order, count in ("first", "bca", 5), ("second", "acb", 1):
        network, peers = MemoryNetwork(), []
        for name in order:
            restore(backup, tmp_path / attempt / name, name, members=members, cluster_name=attempt)
        async with contextlib.AsyncExitStack() as stack:
            for name in order:
                transport = MemoryTransport(network)
                peer = Cluster(name, data_dir=tmp_path / attempt / name, transport=transport, settings=SETTINGS)
                peers.append(await stack.enter_async_context(peer))
                if len(peers) == 1 or "a" not in order[: len(peers)]:
                    advice = "majority" if name == "a" else "repeat 'replikv restore'"
                    with pytest.raises(UnavailableError, match=advice):
                        await peer.store.put("early", 1)
                else:
                    tokens.append(await take_locks(peer, count))
            await until(lambda peers=peers: all(peer.ready() for peer in peers))
            await until(lambda peers=peers: len({peer.digest() for peer in peers}) == 1)
            assert [{"key": 1}] * 3 == [dict(peer.store.items()) for peer in peers]
            await until(lambda peers=peers: {"voter"} == {each.role for each in peers[0].status().members.values()})
    assert sorted(set(tokens)) == tokens


async def test_a_member_that_is_restored_again_neither_discards_the_data_nor_serves_requests(tmp_path, nursery):
    """Its log records no incarnation, like that of a member that may rejoin, but its snapshot has the backup."""
    members, network, backup = addresses("abc"), MemoryNetwork(), tmp_path / "good.backup"
    async with Cluster("old") as old:
        await old.store.put("key", "good")
        await old.backup(backup)

    def restored(name):
        shutil.rmtree(tmp_path / name, ignore_errors=True)
        restore(backup, tmp_path / name, name, members=members)
        transport = MemoryTransport(network)
        return Cluster(name, members=members, data_dir=tmp_path / name, transport=transport, settings=SETTINGS)

    peers = [restored(name) for name in members]
    for peer in peers:
        nursery.start_soon(peer.run)
    await until(lambda: all(peer.ready() for peer in peers))
    await peers[0].store.put("key", "bad")
    await peers[0].shutdown()

    async with restored("a") as again:
        with pytest.raises(UnavailableError):
            await again.store.put("key", "split")
        with pytest.raises(UnavailableError):
            await again.store.get("key")
        assert ("good", "bad") == (again.store["key"], await peers[1].store.get("key"))
    await peers[1].shutdown()
    with pytest.raises(WrongClusterError):
        async with restored("b"):
            await trio.sleep(30)
