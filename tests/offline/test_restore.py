"""Creating a new cluster from a backup or an export. It has all the data, and a different cluster id."""

import contextlib
import json
import math
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
import trio
import trio.testing
from support.systems import WINDOWS

from replikv import (
    Cluster,
    CompactedError,
    ConfigurationError,
    CorruptionError,
    DataDirInUseError,
    EncodingError,
    MemoryNetwork,
    MemoryTransport,
    Settings,
    StateMachine,
    StorageError,
)
from replikv.machine import commands
from replikv.machine.envelope import CommandKind, Envelope, ResultStatus
from replikv.machine.jsonlines import export_lines
from replikv.machine.replica import NUMBERS_LEFT_OUT, Replica
from replikv.machine.values import encode_value
from replikv.offline.restore import check_backup, export_map, import_map, read_backup, restore
from replikv.peer.snapshots.backup import back_up
from replikv.storage.base import Identity
from replikv.storage.disk import DiskStorage
from replikv.storage.filesystem import File, OsFile, OsFileSystem

SETTINGS = Settings(heartbeat_interval_s=0.02, election_timeout_s=0.2, wal_segment_bytes=64 * 1024)
MEMBERS = {node_id: f"memory-{node_id}" for node_id in "abc"}
IDENTITY = Identity("old-cluster", "a", "old-incarnation", "memory-a", "memory-a")


@pytest.fixture(autouse=True)
def _without_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the syncs: no test cuts the power, and these tests write many small directories."""
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(os, "fdatasync", lambda _: None, raising=False)  # only Linux has it


class Total(StateMachine):
    """The state machine of an application: a sum."""

    def __init__(self) -> None:
        self.total = 0

    def apply(self, position: int, command: bytes) -> bytes:
        self.total += int(command)
        return b"%d" % self.total

    def snapshot(self) -> Iterator[bytes]:
        return iter([b"%d" % self.total])

    def restore(self, chunks: Iterable[bytes]) -> None:
        self.total = int(b"".join(chunks))


def replica_with(items: dict[str, object], machine: StateMachine | None = None) -> Replica:
    """A replica with the puts of one session, and a deleted key."""
    replica = Replica(machine)
    replica.apply(Envelope(CommandKind.REGISTER, 0, 7, 0, b"a").encode())
    for sequence, (key, value) in enumerate(items.items()):
        payload = commands.encode_put(key.encode(), encode_value(value, 1000))
        replica.apply(Envelope(CommandKind.MAP, 1, sequence, 0, payload).encode())
    return replica


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    path = tmp_path / "the.backup"
    trio.run(back_up, replica_with({"a": 1, "b": {"x": b"y"}}), IDENTITY, path)
    return path


def open_cluster(directory: Path, network: MemoryNetwork | None = None, machine: StateMachine | None = None) -> Cluster:
    transport = MemoryTransport(network or MemoryNetwork())
    return Cluster(data_dir=directory, transport=transport, machine=machine, settings=SETTINGS)


# -- restored state ----------------------------------------------------------------------------------------------------


async def test_a_backup_restores_a_cluster_of_one(backup: Path, tmp_path: Path) -> None:
    """All keys have their revisions. New revisions are much higher, and a watch from an old revision raises an
    error."""
    told = check_backup(backup)
    assert ("old-cluster", "a", 2, 2, False) == (told.cluster_id, told.node_id, told.revision, told.keys, told.machine)
    restored = restore(backup, tmp_path / "new", "n", settings=SETTINGS)
    assert 2 == restored.keys < NUMBERS_LEFT_OUT < restored.revision
    async with open_cluster(tmp_path / "new") as cluster:
        store = cluster.store
        assert {"a": 1, "b": {"x": b"y"}} == dict(store.items())
        assert (1, 2) == (store.entry("a").mod_revision, store.entry("b").mod_revision)
        assert restored.revision + 1 == await store.put("c", 3)
        assert await store.replace("a", 2, revision=1)
        with pytest.raises(CompactedError):
            async with store.watch(since=2):
                pass
        assert restored.cluster_id == cluster.status().cluster_id != "old-cluster"
        assert ("n", {"n"}) == (cluster.status().node_id, set(cluster.status().members))
    async with open_cluster(tmp_path / "new") as cluster:
        assert 3 == await cluster.store.get("c")


async def test_separately_restored_peers_form_one_cluster(backup: Path, tmp_path: Path) -> None:
    """Peers that were restored separately form one cluster with equal replicas, and a fourth one can join."""
    network = MemoryNetwork()
    restored = {name: restore(backup, tmp_path / name, name, members=MEMBERS, settings=SETTINGS) for name in "bac"}
    assert 1 == len({each.cluster_id for each in restored.values()})
    async with contextlib.AsyncExitStack() as stack:
        peers = [await stack.enter_async_context(open_cluster(tmp_path / node_id, network)) for node_id in "abc"]
        assert restored["a"].revision + 1 == await peers[1].store.put("c", 3)
        joined = Cluster(
            "d", address="memory-d", join=["memory-a"], transport=MemoryTransport(network), settings=SETTINGS
        )
        peers.append(await stack.enter_async_context(joined))
        for peer in peers:
            await peer.store.barrier()
            assert {"a": 1, "b": {"x": b"y"}, "c": 3} == dict(peer.store.items())
        assert set("abcd") == set(peers[0].status().members)
        with trio.fail_after(20):
            while len({peer.digest() for peer in peers}) > 1:  # noqa: ASYNC110  # nothing to wait on
                await trio.sleep(0.02)


def test_the_cluster_id_depends_on_state_members_and_name(backup: Path, tmp_path: Path) -> None:
    """A single-node cluster gets a random id."""
    other = tmp_path / "other.backup"
    trio.run(back_up, replica_with({"a": 2}), IDENTITY, other)
    ids = [
        restore(backup, tmp_path / "1", "a", members=MEMBERS).cluster_id,
        restore(other, tmp_path / "2", "a", members=MEMBERS).cluster_id,
        restore(backup, tmp_path / "3", "a", members=MEMBERS | {"c": "memory-x"}).cluster_id,
        restore(backup, tmp_path / "4", "a", members=MEMBERS, cluster_name="again").cluster_id,
        restore(backup, tmp_path / "5", "a").cluster_id,
        restore(backup, tmp_path / "6", "a").cluster_id,
    ]
    assert len(ids) == len(set(ids))


def test_sessions_are_not_restored(backup: Path, tmp_path: Path) -> None:
    """A command of the old cluster is neither answered nor executed."""
    old = read_backup(backup)[1]
    command = Envelope(CommandKind.MAP, 1, 0, 0, commands.encode_put(b"a", encode_value(5, 10))).encode()
    assert ResultStatus.OK == old.apply(command)[0]
    restore(backup, tmp_path / "new", "a")
    with contextlib.closing(DiskStorage(tmp_path / "new")) as storage, storage.open_snapshot(1) as (_, chunks):
        replica = Replica()
        replica.restore(chunks)
    assert {} == replica.sessions.table
    assert ResultStatus.UNKNOWN_SESSION == replica.apply(command)[0]
    assert old.position + NUMBERS_LEFT_OUT < replica.position


async def test_a_custom_machine_is_restored_without_its_code(tmp_path: Path) -> None:
    """The application's StateMachine then continues from the restored state."""
    machine = Total()
    replica = replica_with({"a": 1}, machine)
    replica.apply(Envelope(CommandKind.CUSTOM, 0, 0, 0, b"41").encode())
    told = await back_up(replica, IDENTITY, tmp_path / "backup")
    assert told.machine
    restore(tmp_path / "backup", tmp_path / "new", "a")
    async with open_cluster(tmp_path / "new", machine=Total()) as cluster:
        assert b"42" == await cluster.propose(b"1")
        assert 1 == cluster.store["a"]


# -- rejections --------------------------------------------------------------------------------------------------------


@pytest.mark.portable
def test_a_damaged_backup_restores_nothing(backup: Path, tmp_path: Path) -> None:
    """Any changed byte and any truncation is detected before the directory is created."""
    data = backup.read_bytes()
    damaged = tmp_path / "damaged.backup"
    flipped = (data[:place] + bytes([byte ^ 0x10]) + data[place + 1 :] for place, byte in enumerate(data))
    cut = (data[:length] for length in range(len(data)))
    for changed in (*flipped, *cut):
        damaged.write_bytes(changed)
        with pytest.raises(CorruptionError) as caught:
            restore(damaged, tmp_path / "new", "a")
        assert str(damaged) == caught.value.file
        assert 0 <= caught.value.offset <= len(data)
        assert not (tmp_path / "new").exists()


def test_a_non_empty_directory_is_rejected(backup: Path, tmp_path: Path) -> None:
    """This covers a stopped peer's directory, one that is in use, and one with unrelated files."""
    restore(backup, tmp_path / "peer", "a")
    with pytest.raises(ConfigurationError, match="belongs to 'a' of cluster"):
        restore(backup, tmp_path / "peer", "b")
    with contextlib.closing(DiskStorage(tmp_path / "peer")), pytest.raises(DataDirInUseError):
        restore(backup, tmp_path / "peer", "b")
    (tmp_path / "home").mkdir()
    (tmp_path / "home" / "letter").write_text("dear")
    with pytest.raises(ConfigurationError, match=r"is not empty \(it contains 'letter'\)"):
        restore(backup, tmp_path / "home", "a")
    assert ["letter"] == os.listdir(tmp_path / "home")
    with pytest.raises(ConfigurationError, match="is not a directory"):
        restore(backup, backup, "a")


def test_empty_and_unfinished_directories_are_accepted(backup: Path, tmp_path: Path) -> None:
    """An empty mounted volume and the remains of an interrupted attempt are accepted."""
    (tmp_path / "new" / "lost+found").mkdir(parents=True)
    storage = DiskStorage(tmp_path / "new")
    assert storage.identity is None
    storage.close()
    assert 2 == restore(backup, tmp_path / "new", "a").keys
    with contextlib.closing(DiskStorage(tmp_path / "new")) as storage:
        assert storage.identity is not None


@pytest.mark.parametrize(
    ("node_id", "members", "reason"),
    [
        ("d", MEMBERS, r"'d' is not among the members \['a', 'b', 'c'\]"),
        ("a", {"a": "x", "b": "x"}, "two members have the same address"),
        ("a", {"a": "x", "b": ""}, "'b' has no address, but the other members need to dial it"),
        ("", None, "a member has no node id"),
    ],
)
def test_invalid_members_are_rejected_before_the_directory_is_created(
    backup: Path, tmp_path: Path, node_id: str, members: dict[str, str] | None, reason: str
) -> None:
    with pytest.raises(ConfigurationError, match=reason):
        restore(backup, tmp_path / "new", node_id, members=members)
    assert not (tmp_path / "new").exists()


# -- taking one --------------------------------------------------------------------------------------------------------


class FailingFile(OsFile):
    def pwrite(self, data: bytes | bytearray, offset: int) -> None:
        if offset > 100_000:
            raise StorageError("input/output error")
        super().pwrite(data, offset)


class FailingFileSystem(OsFileSystem):
    def open(self, path: Path, *, create: bool = False) -> File:
        with contextlib.closing(super().open(path, create=create)) as file:
            assert isinstance(file, OsFile)
            return FailingFile(path, os.dup(file._descriptor))


@pytest.mark.parametrize("fails", [False, True])
async def test_a_cancelled_or_failed_backup_leaves_nothing(tmp_path: Path, fails: bool) -> None:
    """No temporary file remains, an older backup is kept, and no revision stays pinned."""
    replica = replica_with({f"key/{number}": "." * 900 for number in range(2000)})
    (tmp_path / "backup").write_bytes(b"old")
    if fails:
        with pytest.raises(StorageError, match="input/output error"):
            await back_up(replica, IDENTITY, tmp_path / "backup", filesystem=FailingFileSystem())
    else:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(back_up, replica, IDENTITY, tmp_path / "backup")
            with trio.fail_after(20):
                while largest(tmp_path) < 1000:
                    await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()
    assert b"old" == (tmp_path / "backup").read_bytes()
    assert ["backup"] == os.listdir(tmp_path)
    assert NUMBERS_LEFT_OUT < replica.keyspace.advance(NUMBERS_LEFT_OUT)  # an InternalError, were anything pinned


async def test_a_backup_excludes_later_commands(tmp_path: Path) -> None:
    """Commands that are applied while it is written are not in it."""
    replica = replica_with({f"key/{number}": number for number in range(2000)})
    expected = export_of(replica)
    put = Envelope(CommandKind.MAP, 0, 0, 0, commands.encode_put(b"key/0", encode_value("later", 10))).encode()
    ended = False

    async def change() -> None:
        while not ended:
            replica.apply(put)
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(change)
        told = await back_up(replica, IDENTITY, tmp_path / "backup")
        ended = True
    assert "later" in "".join(export_of(replica))
    assert expected == list(export_map(tmp_path / "backup"))[1:]
    assert 2000 == told.revision


def largest(directory: Path) -> int:
    """The size of the largest file."""
    return max(path.stat().st_size for path in directory.iterdir())


def export_of(replica: Replica) -> list[str]:
    return list(export_lines(replica.keyspace, {}))[1:]


# -- lines -------------------------------------------------------------------------------------------------------------


async def test_export_and_import_round_trip(backup: Path, tmp_path: Path) -> None:
    """The values are equal, and revisions continue above the old ones."""
    lines = list(export_map(backup))
    header = json.loads(lines[0])
    assert ("old-cluster", "a", 2, 2) == tuple(header[name] for name in ("cluster", "node", "revision", "keys"))
    restored = import_map([line.encode() for line in lines], tmp_path / "new", "n", settings=SETTINGS)
    assert 2 == restored.keys < NUMBERS_LEFT_OUT < restored.revision
    async with open_cluster(tmp_path / "new") as cluster:
        assert {"a": 1, "b": {"x": b"y"}} == dict(cluster.store.items())
        entry = cluster.store.entry("a")
        assert (restored.revision, restored.revision, 1) == (
            entry.create_revision,
            entry.mod_revision,
            entry.version,
        )
        assert restored.revision + 1 == await cluster.store.put("a", 2)
        await cluster.store.delete("b")
        with pytest.raises(DataDirInUseError):
            export_map(tmp_path / "new")
    exported = [json.loads(line) for line in export_map(tmp_path / "new")]
    assert [("a", 2)] == [(line["key"], line["value"]) for line in exported[1:]]


async def test_leased_keys_are_not_exported(tmp_path: Path) -> None:
    """Keys with a lease are left out, because no process would renew the lease or delete them. The functions return
    their number."""
    async with Cluster("a", data_dir=tmp_path / "a", settings=SETTINGS) as cluster:
        await cluster.store.put("a", 1)
        async with cluster.store.lease() as lease:
            await cluster.store.update({"b": 2, "c": 3}, lease=lease)
            await cluster.backup(tmp_path / "backup")
    lines = export_map(tmp_path / "backup")
    assert (1, 2) == (lines.keys, lines.leased_keys_left_out)
    assert ["a"] == [json.loads(line)["key"] for line in list(lines)[1:]]
    old = b"""\
        {"format": "replikv-export", "format-version": 1, "keys": 2}
        {"key": "a", "value": 1}
        {"key": "b", "value": 2, "lease": 1}""".splitlines()
    restored = import_map(old, tmp_path / "new", "a", settings=SETTINGS)
    assert (1, 1) == (restored.keys, restored.leased_keys_left_out)


@pytest.mark.portable
async def test_leases_expire_after_a_restore(tmp_path: Path, mock_clock: trio.testing.MockClock) -> None:
    """The new leader grants the lease its full TTL once more, and then it expires."""

    async def skip(seconds: float) -> None:
        """The clock jumps only here: it would not wait for the disk."""
        mock_clock.autojump_threshold = 0
        await trio.sleep(seconds)
        mock_clock.autojump_threshold = math.inf

    mock_clock.rate = 1.0
    async with Cluster("a", settings=SETTINGS) as cluster, cluster.store.lease(ttl_s=50) as lease:
        await cluster.store.update({"a": 1, "b": 2}, lease=lease)
        await cluster.store.put("c", 3)
        await cluster.backup(tmp_path / "backup")
    restore(tmp_path / "backup", tmp_path / "new", "a", settings=SETTINGS)
    async with open_cluster(tmp_path / "new") as cluster:
        await cluster.store.put("c", 4)
        await skip(40)
        assert {"a": 1, "b": 2, "c": 4} == dict(cluster.store.items())
        await skip(15)
        await cluster.store.put("c", 5)  # follows the deletion in the log
        assert {"c": 5} == dict(cluster.store.items())


@pytest.mark.skipif(not WINDOWS and os.geteuid() != 0, reason="only root can give files away")
@pytest.mark.posix("changes the owner of files")
async def test_files_created_by_root_belong_to_the_directory_owner(backup: Path, tmp_path: Path) -> None:
    """If the directory does not exist yet, its parent's owner is used. This lets the service run as a non-root user."""
    for name in ("there", "above"):
        (tmp_path / name).mkdir()
        os.chown(tmp_path / name, 1234, 1235)
    restore(backup, tmp_path / "there", "a", settings=SETTINGS)
    lines = [line.encode() for line in export_map(backup)]
    import_map(lines, tmp_path / "above" / "state" / "a", "a", settings=SETTINGS)
    list(export_map(tmp_path / "there"))
    for name in ("there", "above"):
        found = {(path.stat().st_uid, path.stat().st_gid) for path in (tmp_path / name).rglob("*")}
        assert {(1234, 1235)} == found


def test_an_invalid_import_creates_no_directory(tmp_path: Path) -> None:
    header = b'{"format": "replikv-export", "format-version": 1, "revision": 9223372036854775807}'
    for lines in ([b"{}"], [header], [header.replace(b"9223372036854775807", b"1"), b"{}"]):
        with pytest.raises(EncodingError):
            import_map(lines, tmp_path / "new", "a")
    assert [] == os.listdir(tmp_path)


async def test_an_export_omits_the_state_of_a_custom_machine(tmp_path: Path) -> None:
    """The exported map still reflects the whole log."""
    async with Cluster("a", data_dir=tmp_path / "a", machine=Total(), settings=SETTINGS) as cluster:
        await cluster.propose(b"41")
        await cluster.store.put("a", 1)
        await cluster.snapshot()
        await cluster.propose(b"1")
        await cluster.store.put("a", 2)
    (_, line) = export_map(tmp_path / "a")
    assert ("a", 2, 1, 2) == tuple(
        json.loads(line)[name] for name in ("key", "value", "create_revision", "mod_revision")
    )


def test_exporting_a_path_without_data_is_an_error(tmp_path: Path) -> None:
    """A directory without a peer, an empty one and a missing file are errors, and nothing is created."""
    with pytest.raises(ConfigurationError, match="is not the data directory of a peer"):
        export_map(tmp_path)
    DiskStorage(tmp_path / "empty").close()
    with pytest.raises(ConfigurationError, match="is empty, so there is nothing to export"):
        export_map(tmp_path / "empty")
    with pytest.raises(StorageError, match="cannot open the backup"):
        export_map(tmp_path / "typo")
