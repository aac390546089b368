"""Quorum recovery: one survivor's data becomes a new cluster with a different id."""

import contextlib
import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

import pytest
import trio
from support.tiers import slow

from replikv import (
    Cluster,
    CompactedError,
    ConfigurationError,
    DataDirInUseError,
    MemoryNetwork,
    MemoryTransport,
    OutcomeUnknownError,
    Settings,
    StateMachine,
    StorageError,
    UnavailableError,
    WrongClusterError,
)
from replikv.machine import commands
from replikv.machine.envelope import CommandKind, Envelope, ResultStatus, pack_commands
from replikv.machine.replica import NUMBERS_LEFT_OUT, Replica
from replikv.machine.values import encode_value
from replikv.offline.recover import Recovery, recover
from replikv.raft.entries import Entry, EntryKind, HardState, SnapshotMetadata
from replikv.raft.membership import ChangeKind, MemberChange, MemberRecord, Membership, MembershipChange
from replikv.raft.stable import Write
from replikv.storage.base import Identity
from replikv.storage.disk import DiskStorage
from replikv.storage.filesystem import File, OsFileSystem

SETTINGS = Settings(
    heartbeat_interval_s=0.02, election_timeout_s=0.1, request_timeout_s=1.0, wal_segment_bytes=64 * 1024
)
MEMBERS = {node_id: f"memory-{node_id}" for node_id in "abc"}
IDENTITY = Identity("old-cluster", "a", "old-incarnation", "memory-a", "memory-a")
FIRST = Membership.of_voters(MEMBERS)


@pytest.fixture(autouse=True)
def _without_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the syncs: no test cuts the power, and these tests write many small directories."""
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(os, "fdatasync", lambda _: None, raising=False)  # only Linux has it


# -- directories made by hand ------------------------------------------------------------------------------------------


def put(key: str, value: object, session: int = 0, sequence: int = 0) -> bytes:
    payload = commands.encode_put(key.encode(), encode_value(value, 1024))
    return Envelope(CommandKind.MAP, session, sequence, 0, payload).encode()


REGISTER = Envelope(CommandKind.REGISTER, 0, 7, 0, b"a").encode()
CUSTOM = Envelope(CommandKind.CUSTOM, 0, 0, 0, b"counted").encode()


def make(
    directory: Path,
    entries: Iterable[bytes | MembershipChange] = (),
    *,
    identity: Identity = IDENTITY,
    hard_state: HardState = HardState(1, "a", 0),  # noqa: B008  # immutable
) -> Path:
    """Create a data directory with these entries of term 1 in its log: commands, or changes of the members."""
    log = [Entry(1, 1)]
    for index, entry in enumerate(entries, start=2):
        if isinstance(entry, bytes):
            log.append(Entry(index, 1, pack_commands([entry])))
        else:
            log.append(Entry(index, 1, entry.encode(), EntryKind.MEMBERSHIP))
    with contextlib.closing(DiskStorage(directory, segment_bytes=8192)) as storage:
        storage.initialize(identity, SnapshotMetadata(0, 0, FIRST))
        storage.write([Write(entries=tuple(log), hard_state=hard_state)])
    return directory


def contents(directory: Path) -> tuple[Identity | None, SnapshotMetadata, HardState, list[Entry]]:
    """All that a data directory contains."""
    with contextlib.closing(DiskStorage(directory)) as storage:
        image = storage.image
        entries = image.entries(image.first_index(), image.last_index() + 1)
        return storage.identity, image.snapshot(), image.hard_state, entries


def replica_of(directory: Path) -> Replica:
    """The replica, restored from the newest snapshot."""
    replica = Replica()
    with contextlib.closing(DiskStorage(directory)) as storage, storage.open_snapshot(1) as (_, chunks):
        replica.restore(chunks)
    return replica


# -- a disaster --------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def disaster(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directories of three peers. The leader a was disconnected and appended more entries; b and c continued
    without it."""
    root = tmp_path_factory.mktemp("disaster")

    async def befall() -> None:
        network = MemoryNetwork()
        clusters = {
            node_id: Cluster(
                node_id,
                members=MEMBERS,
                data_dir=root / node_id,
                transport=MemoryTransport(network),
                settings=SETTINGS,
            )
            for node_id in "abc"
        }
        async with trio.open_nursery() as nursery:
            for cluster in clusters.values():
                await nursery.start(cluster.run)
            a, b = clusters["a"], clusters["b"]
            for number in range(10):
                await b.store.put(f"key/{number % 5}", number)
            await a.transfer_leadership("a")
            await a.snapshot()
            await a.store.delete("key/0")
            await a.store.put("both", "before")
            network.isolate("a")
            with pytest.raises(OutcomeUnknownError):
                await a.store.put("tail", "of a")
            with trio.fail_after(10.0):
                while True:
                    with contextlib.suppress(UnavailableError, OutcomeUnknownError):
                        await b.store.put("lost", "with b and c")
                        break
            for cluster in clusters.values():
                await cluster.shutdown()

    trio.run(befall)
    return root


@pytest.fixture
def root(disaster: Path, tmp_path: Path) -> Path:
    """A copy of the disaster for one test."""
    shutil.copytree(disaster, tmp_path / "root")
    return tmp_path / "root"


def reopen(directory: Path, network: MemoryNetwork | None = None) -> Cluster:
    return Cluster(data_dir=directory, transport=MemoryTransport(network or MemoryNetwork()), settings=SETTINGS)


async def test_recovery_keeps_all_entries_of_the_survivor(root: Path) -> None:
    """This includes entries not known to be committed. Entries that only the other members had are lost."""
    recovered = recover(root / "a", dict.fromkeys("abc"), settings=SETTINGS)
    assert recovered.survivor.uncertain >= 1
    expected = {"both": "before", "tail": "of a", **{f"key/{number - 5}": number for number in range(6, 10)}}
    async with reopen(root / "a") as cluster:
        assert expected == dict(cluster.store.local)
        assert "before" == await cluster.store.get("both")
        status = cluster.status()
    assert recovered.cluster_id == status.cluster_id != recovered.survivor.cluster_id
    assert {"a": "voter", "b": "learner", "c": "learner"} == {name: one.role for name, one in status.members.items()}
    assert MEMBERS == {node_id: member.address for node_id, member in status.members.items()}
    assert status.term > recovered.survivor.last_term


async def test_revisions_jump_ahead_and_old_watches_fail(root: Path) -> None:
    """No revision is used twice. A watch from an old revision raises an error. Keys keep their revisions."""
    recovered = recover(root / "a", dict.fromkeys("abc"), settings=SETTINGS)
    old = recovered.survivor.revision
    async with reopen(root / "a") as cluster:
        store = cluster.store
        assert old + NUMBERS_LEFT_OUT < recovered.revision == store.revision
        assert old == store.entry("tail").mod_revision
        assert await store.replace("tail", "replaced", revision=old)
        assert recovered.revision + 1 == store.revision
        with pytest.raises(CompactedError) as caught:
            async with store.watch(since=old) as changes:
                await anext(changes)
        assert recovered.revision == caught.value.revision
        with pytest.raises(CompactedError):
            await store.get("both", revision=old)
        async with store.watch(since=recovered.revision) as changes:
            change = await anext(changes)
        assert ("tail", "replaced", "of a") == (change.key, change.value, change.previous)


async def test_a_recovered_peer_works_normally(root: Path) -> None:
    """It takes snapshots, restarts, and can be recovered again."""
    first = recover(root / "a", dict.fromkeys("abc"), settings=SETTINGS)
    async with reopen(root / "a") as cluster:
        await cluster.store.put("new", 1)
        await cluster.snapshot()
        await cluster.store.put("new", 2)
    async with reopen(root / "a") as cluster:
        assert 2 == await cluster.store.get("new")
    second = recover(root / "a", {"a": None}, settings=SETTINGS)
    assert first.cluster_id == second.survivor.cluster_id != second.cluster_id
    async with reopen(root / "a") as cluster:
        assert 2 == await cluster.store.get("new")
        assert ["a"] == list(cluster.status().members)


@pytest.mark.portable
async def test_a_peer_of_the_old_cluster_is_rejected(root: Path) -> None:
    """It returns with its old data, under a node id that the new cluster also uses, and cannot write."""
    recover(root / "a", dict.fromkeys("abc"), settings=SETTINGS)
    network = MemoryNetwork()
    async with reopen(root / "a", network) as survivor:
        with pytest.raises((UnavailableError, WrongClusterError)):  # when it starts, or in time
            async with reopen(root / "b", network) as old:
                await old.store.put("key", "from the dead")
        assert "lost" not in survivor.store
        await survivor.store.put("key", "alive")
        assert survivor.is_leader


async def test_empty_peers_join_the_recovered_cluster(root: Path) -> None:
    """They keep their old ids and addresses, receive all the data, and are promoted to voters automatically."""
    recover(root / "a", dict.fromkeys("abc"), settings=SETTINGS)
    network = MemoryNetwork()

    def joining(node_id: str) -> Cluster:
        return Cluster(
            node_id,
            join=[MEMBERS["a"]],
            address=MEMBERS[node_id],
            data_dir=root / f"{node_id}-anew",
            transport=MemoryTransport(network),
            settings=SETTINGS,
        )

    async with reopen(root / "a", network) as a, joining("b") as b, joining("c") as c:
        await a.store.put("key", 1)
        assert ["of a", "of a"] == [await joined.store.get("tail") for joined in (b, c)]
        with trio.fail_after(10.0):
            while {"voter"} != {member.role for member in a.status().members.values()}:  # noqa: ASYNC110  # nothing to wait on
                await trio.sleep(0.05)
        assert set("abc") == set(a.status().members)


async def test_the_old_directory_is_kept_unchanged(root: Path) -> None:
    """The old directory is only renamed. Renamed back, it is a peer of the old cluster, which undoes the recovery."""
    before = contents(root / "a")
    recovered = recover(root / "a", dict.fromkeys("abc"), settings=SETTINGS)
    assert before == contents(recovered.kept)
    shutil.rmtree(root / "a")
    recovered.kept.rename(root / "a")
    network = MemoryNetwork()
    async with reopen(root / "a", network) as a, reopen(root / "b", network):
        assert "with b and c" == await a.store.get("lost")


def test_the_survivor_with_the_later_term_has_the_acknowledged_entries(root: Path) -> None:
    """The log with the later term has the acknowledged entries, even if the disconnected peer has more entries."""
    with Recovery(root / "a", {"a": None}) as a, Recovery(root / "b", {"b": None}) as b:
        one, other = a.survivor, b.survivor
        assert (one.last_term, one.last_index) < (other.last_term, other.last_index)
        assert FIRST.voters == one.members.voters == other.members.voters


# -- the new directory -------------------------------------------------------------------------------------------------


def test_the_new_directory_begins_after_the_last_entry(tmp_path: Path) -> None:
    """It begins at the next index, in a term above any that the node has seen or voted in."""
    directory = make(tmp_path / "a", [put("key", 1)], hard_state=HardState(6, "b", 1))
    recovered = recover(directory, {"a": None, "b": None}, settings=SETTINGS)
    assert (2, 1, 1) == (recovered.survivor.last_index, recovered.survivor.last_term, recovered.survivor.commit_index)
    identity, snapshot, hard_state, entries = contents(directory)
    assert identity is not None
    assert (3, 7, []) == (snapshot.index, snapshot.term, entries)
    assert HardState(7, "", 3) == hard_state
    assert (recovered.index, recovered.term, recovered.members) == snapshot
    assert MemberRecord("memory-a", identity.incarnation, 3) == snapshot.membership.members["a"]
    assert MemberRecord("memory-b") == snapshot.membership.members["b"]
    assert not {identity.cluster_id, identity.incarnation} & {IDENTITY.cluster_id, IDENTITY.incarnation}


def test_recovery_preserves_exactly_once_semantics(tmp_path: Path) -> None:
    """Sessions and their results are kept, and no new session gets an id that the lost peers may have used."""
    directory = make(tmp_path / "a", [REGISTER, put("key", 1, session=1, sequence=5)])
    recover(directory, {"a": None}, settings=SETTINGS)
    replica = replica_of(directory)
    again = replica.apply(put("key", "other", session=1, sequence=5))
    assert ResultStatus.OK == again[0]
    assert (1).to_bytes(8) == again[1:]
    assert encode_value(1, 1024) == replica.keyspace.get_value("key")
    unknown = replica.apply(put("key", "other", session=4, sequence=1))
    assert bytes([ResultStatus.UNKNOWN_SESSION]) == unknown
    session = int.from_bytes(replica.apply(REGISTER)[1:])
    assert session > NUMBERS_LEFT_OUT


MOVED = MembershipChange((MemberChange(ChangeKind.UPDATE, "b", address="memory-b2"),))
ADDED = MembershipChange(
    (MemberChange(ChangeKind.ADD_LEARNER, "d", address="memory-d", attributes={"learner": "yes"}),)
)
REMOVED = MembershipChange((MemberChange(ChangeKind.REMOVE, "c"),))


@pytest.mark.parametrize(
    ("members", "expected"),
    [
        ({"a": None}, {"a": "memory-a"}),
        ({"a": None, "b": None}, {"a": "memory-a", "b": "memory-b2"}),
        ({"b": "memory-b3", "a": None, "d": None}, {"a": "memory-a", "b": "memory-b3", "d": "memory-d"}),
        ({"a": "memory-a2", "new": "memory-new"}, {"a": "memory-a2", "new": "memory-new"}),
    ],
)
def test_the_named_nodes_become_members(
    tmp_path: Path, members: Mapping[str, str | None], expected: dict[str, str]
) -> None:
    """Each gets the given address, or else its last address in the log, whether or not that was committed."""
    directory = make(tmp_path / "a", [put("key", 1), MOVED, ADDED, REMOVED])
    after = recover(directory, members, settings=SETTINGS).members
    assert expected == {node_id: record.address for node_id, record in after.members.items()}
    assert {"a"} == after.voters
    assert set(expected) - {"a"} == after.learners
    assert not any(record.attributes for record in after.members.values())
    assert all(not record.incarnation for node_id, record in after.members.items() if node_id != "a")


@pytest.mark.parametrize(
    ("members", "reason"),
    [
        ({}, "'a', which is not among the members"),
        ({"b": None}, "'a', which is not among the members"),
        ({"a": None, "c": None}, "has no address for 'c'"),
        ({"a": None, "new": None}, "has no address for 'new'.*new="),
        ({"a": None, "b": "memory-a"}, "'a' and 'b' have the same address"),
        ({"a": None, "": "memory-x"}, "has no node id"),
    ],
)
def test_invalid_members_are_rejected_before_anything_is_changed(
    tmp_path: Path, members: Mapping[str, str | None], reason: str
) -> None:
    directory = make(tmp_path / "a", [put("key", 1), REMOVED])
    with pytest.raises(ConfigurationError, match=reason):
        recover(directory, members)
    assert [directory] == list(tmp_path.iterdir())
    assert contents(directory)[0] == IDENTITY


@pytest.mark.parametrize(
    ("listen", "given", "expected"),
    [
        ("memory-a", None, ("memory-a", "memory-a")),
        ("memory-a", "moved", ("moved", "moved")),
        ("everywhere", "moved", ("moved", "everywhere")),
    ],
)
def test_a_separate_listen_address_is_kept(
    tmp_path: Path, listen: str, given: str | None, expected: tuple[str, str]
) -> None:
    """The peer listens at its address, unless its directory has a separate listen address."""
    identity = Identity("old-cluster", "a", "old-incarnation", "memory-a", listen)
    directory = make(tmp_path / "a", [put("key", 1)], identity=identity)
    recovered = recover(directory, {"a": given}, settings=SETTINGS)
    identity_after = contents(directory)[0]
    assert identity_after is not None
    assert expected == (recovered.address, recovered.listen) == (identity_after.address, identity_after.listen)


def test_a_peer_needs_an_address_if_there_are_other_members(tmp_path: Path) -> None:
    """A peer without an address can still be recovered as the only member."""
    identity = Identity("old-cluster", "alone", "old-incarnation", "", "")
    directory = make(tmp_path / "alone", [put("key", 1)], identity=identity)
    with pytest.raises(ConfigurationError, match="has no address for 'alone'"):
        recover(directory, {"alone": None, "b": "memory-b"})
    assert "" == recover(directory, {"alone": None}).address


# -- the application's own machine -------------------------------------------------------------------------------------


class Tally(StateMachine):
    """Counts its commands, and keeps the position of the last one."""

    def __init__(self) -> None:
        self.state = b"0 0"

    def apply(self, position: int, command: bytes) -> bytes:
        self.state = b"%d %d" % (int(self.state.split()[0]) + 1, position)
        return self.state

    def snapshot(self) -> Iterator[bytes]:
        return iter([self.state])

    def restore(self, chunks: Iterable[bytes]) -> None:
        (self.state,) = chunks


@pytest.mark.parametrize("in_snapshot", [False, True])
async def test_recovery_replays_a_custom_state_machine(tmp_path: Path, in_snapshot: bool) -> None:
    """Recovery needs the application's code to rebuild the state from the log or a snapshot. Positions keep
    increasing.
    """
    async with Cluster("a", data_dir=tmp_path / "a", machine=Tally(), settings=SETTINGS) as cluster:
        before = [await cluster.propose(b"count") for _ in range(3)][-1]
        if in_snapshot:
            await cluster.snapshot()
    with pytest.raises(ConfigurationError, match=r"StateMachine.*replikv\.offline\.recover\.recover\(.*machine="):
        recover(tmp_path / "a", {"a": None})
    recover(tmp_path / "a", {"a": None}, machine=Tally(), settings=SETTINGS)
    machine = Tally()
    async with Cluster(data_dir=tmp_path / "a", machine=machine, settings=SETTINGS) as cluster:
        assert before == machine.state
        count, position = (await cluster.propose(b"count")).split()
        assert b"4" == count
        assert int(position) > int(before.split()[1]) + NUMBERS_LEFT_OUT


# -- rejections --------------------------------------------------------------------------------------------------------


def empty(directory: Path) -> None:
    directory.mkdir()


def opened(directory: Path) -> None:
    DiskStorage(directory).close()


def initialized(directory: Path) -> None:
    with contextlib.closing(DiskStorage(directory)) as storage:
        storage.initialize(IDENTITY, SnapshotMetadata(0, 0, FIRST))


def missing(directory: Path) -> None:
    assert not directory.exists()


@pytest.mark.parametrize("prepare", [missing, empty, opened, initialized])
def test_recovering_a_path_without_data_fails_and_creates_nothing(
    tmp_path: Path, prepare: Callable[[Path], None]
) -> None:
    directory = tmp_path / "parent" / "a"
    directory.parent.mkdir()
    prepare(directory)
    before = sorted(tmp_path.rglob("*"))
    with pytest.raises(ConfigurationError, match="nothing to recover"):
        recover(directory, {"a": None})
    assert before == sorted(tmp_path.rglob("*"))
    with pytest.raises(ConfigurationError, match="nothing to recover"):
        recover(tmp_path / "no" / "parent", {"a": None})


async def test_a_directory_in_use_is_refused(tmp_path: Path) -> None:
    """A directory in use cannot be recovered, and a peer cannot start with a directory that is being recovered."""
    async with Cluster("a", data_dir=tmp_path / "a", settings=SETTINGS) as cluster:
        await cluster.store.put("key", 1)
        with pytest.raises(DataDirInUseError, match="in use"):
            recover(tmp_path / "a", {"a": None})
    with Recovery(tmp_path / "a", {"a": None}), pytest.raises(DataDirInUseError):
        async with reopen(tmp_path / "a"):
            pytest.fail("a peer has started on a directory that is being recovered")


@pytest.mark.posix("compares user IDs")
def test_recovery_must_run_as_the_owner_of_the_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, the application could not open the new files."""
    directory = make(tmp_path / "a", [put("key", 1)])
    owner = os.geteuid()
    monkeypatch.setattr(os, "geteuid", lambda: owner + 1)
    with pytest.raises(ConfigurationError, match=f"owned by uid {owner}, but this process runs as uid {owner + 1}"):
        recover(directory, {"a": None})


@pytest.mark.posix("creates a symbolic link, which requires a privilege on Windows")
def test_recovery_through_a_symlink_replaces_its_target(tmp_path: Path) -> None:
    """The link then points to the new directory."""
    directory = make(tmp_path / "disk", [put("key", 1)])
    (tmp_path / "a").symlink_to(directory)
    recovered = recover(tmp_path / "a", {"a": None})
    assert tmp_path / "disk" == recovered.survivor.directory
    assert recovered.kept.parent == tmp_path
    identity = contents(tmp_path / "a")[0]
    assert identity is not None
    assert recovered.cluster_id == identity.cluster_id


# -- crashes -----------------------------------------------------------------------------------------------------------


class CrashError(Exception):
    """The process ends at this call."""


class Doomed(OsFileSystem):
    """The file system of a process that ends before its call number ``left``. Calls of :class:`File` do not count."""

    def __init__(self, left: int, error: type[Exception] = CrashError) -> None:
        self.left = left
        self.error = error

    def _count(self) -> None:
        self.left -= 1
        if self.left < 0:
            raise self.error

    def open(self, path: Path, *, create: bool = False) -> File:
        self._count()
        return super().open(path, create=create)

    def rename(self, source: Path, target: Path) -> None:
        self._count()
        super().rename(source, target)

    def unlink(self, path: Path) -> None:
        self._count()
        super().unlink(path)

    def make_directory(self, path: Path) -> None:
        self._count()
        super().make_directory(path)

    def sync_directory(self, path: Path) -> None:
        self._count()
        super().sync_directory(path)


def files(directory: Path) -> dict[Path, bytes]:
    """The content of the files in the directory, without unfinished ones, which opening and closing it removes."""
    return {
        path.relative_to(directory): path.read_bytes()
        for path in directory.rglob("*")
        if path.is_file() and path.suffix != ".tmp"
    }


def attempt(directory: Path, filesystem: OsFileSystem) -> bool:
    """Run a recovery. Returns whether it was completed."""
    try:
        with Recovery(directory, {"a": None}, settings=SETTINGS, filesystem=filesystem) as recovery:
            recovery.carry_out()
    except CrashError, StorageError:
        return False
    return True


@pytest.mark.fast_cases(first=0)
@pytest.mark.parametrize("error", [CrashError, slow(StorageError)])
def test_an_interrupted_recovery_loses_nothing_and_can_be_repeated(tmp_path: Path, error: type[Exception]) -> None:
    """The process crashes, or the disk fails, before each file system call in turn. The old data is always intact,
    under either its original name or the kept name, and a second recovery succeeds.
    """
    template = make(tmp_path / "template", [put("key", 1)])
    before = files(template)
    done = False
    number = 0
    places = set()
    while not done:
        root = tmp_path / str(number)
        directory = root / "a"
        shutil.copytree(template, directory)
        done = attempt(directory, Doomed(number, error))
        kept = list(root.glob("a.before-recover-*"))
        if not kept:
            places.add("under its name")
            assert before == files(directory)
        elif not directory.exists():
            places.add("kept, and nothing in its place")
            assert before == files(kept[0])
        else:
            places.add("kept, and replaced")
            assert before == files(kept[0])
            assert NUMBERS_LEFT_OUT < replica_of(directory).keyspace.revision
        assert attempt(directory, OsFileSystem())
        assert encode_value(1, 1024) == replica_of(directory).keyspace.get_value("key")
        assert [] == list(root.glob("a.recovering-*"))
        assert before in [files(path) for path in root.glob("a.before-recover-*")]
        number += 1
    assert {"under its name", "kept, and nothing in its place", "kept, and replaced"} == places
    assert number > 20
