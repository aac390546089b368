"""Watches against a model: whatever happens, a reader gets exactly the changes it selected after its starting revision.

:meth:`Reader.check` runs after every read, and verifies the guarantees that etcd's robustness tests name: bookmarkable,
ordered, unique, atomic, reliable and resumable. It also checks previous values, ``created`` flags and filters.
"""

import contextlib
import dataclasses
from collections.abc import Iterable
from typing import Any

import pytest
import trio
import trio.testing
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from local_replicator import LocalReplicator

from replikv.errors import CompactedError, LaggedError
from replikv.machine import commands
from replikv.machine.values import encode_value
from replikv.store.change import Change
from replikv.store.entry import ABSENT
from replikv.store.store import Store
from replikv.store.watches.hub import WatchHub
from replikv.store.watches.watch import Watch

type Write = tuple[str, dict[str, int | None] | str]

NAMES = ["", "a", "aa", "ab", "b", "ba"]
KEYS = st.sampled_from(NAMES)
PREFIXES = st.sampled_from(["", "a", "aa", "b", "c"])
BOUNDS = st.none() | st.sampled_from(["", "a", "ab", "abc", "b"])
VALUES = st.none() | st.integers(0, 9)
WRITES = st.one_of(
    st.tuples(st.just("update"), st.dictionaries(KEYS, VALUES, min_size=1, max_size=4)),
    st.tuples(st.just("delete"), KEYS),
    st.tuples(st.just("delete_prefix"), PREFIXES),
)
SELECTIONS = st.one_of(
    st.fixed_dictionaries({"prefix": PREFIXES}),
    st.fixed_dictionaries({"key": KEYS}),
    st.fixed_dictionaries({"prefix": PREFIXES, "start": BOUNDS, "stop": BOUNDS}),
)
WAYS = st.fixed_dictionaries(
    {
        "kinds": st.none() | st.sets(st.sampled_from(["put", "delete", "expire"]), min_size=1),
        "previous": st.booleans(),
        "progress": st.booleans(),
        "coalesce": st.booleans(),
        "buffer": st.integers(1, 9),
    }
)
OPEN = st.tuples(
    st.just("open"), SELECTIONS, WAYS, st.none() | st.integers(-4, 12), st.sampled_from([False, False, True])
)
SWEEP = st.tuples(st.just("sweep"), st.lists(WRITES, min_size=1, max_size=8), st.none() | st.integers(0, 5))
READ = st.tuples(st.just("read"), st.integers(0, 9), st.integers(1, 6), st.booleans())
STEPS = st.one_of(
    SWEEP,
    SWEEP,
    READ,
    READ,
    OPEN,
    st.tuples(st.just("expire"), KEYS),
    st.tuples(st.just("fall_behind")),
    st.tuples(st.just("install_snapshot")),
)


def newest(changes: Iterable[Change]) -> dict[str, int]:
    """Key -> the revision of its last change."""
    return {change.key: change.revision for change in changes}


@dataclasses.dataclass
class Reader:
    """Reads a watch, and opens another one when it ends."""

    arguments: dict[str, Any]
    since: int
    """Everything up to this revision he knows."""
    watch: Watch
    state: list[Change]
    """What he is to see before that: the state as of ``since``."""
    seen: list[Change] = dataclasses.field(default_factory=list)
    """From ``watch``, marks of progress included."""

    def wants(self, change: Change) -> bool:
        """Whether the filters select this change."""
        named = self.arguments
        return (
            change.key == named["key"]
            if "key" in named
            else change.key.startswith(named["prefix"])
            and (named.get("start") or "") <= change.key
            and (named.get("stop") is None or change.key < named["stop"])
        ) and (named["kinds"] is None or change.kind in named["kinds"])

    def expected(self, changes: list[Change], until: int) -> list[Change]:
        """Every single selected change, up to a revision."""
        found = self.state + [change for change in changes if self.since < change.revision <= until]
        wanted = [change for change in found if self.wants(change)]
        if self.arguments["previous"]:
            return wanted
        return [dataclasses.replace(change, previous=None) for change in wanted]

    @property
    def told(self) -> list[Change]:
        """The changes without the marks."""
        return [change for change in self.seen if change.kind != "progress"]

    def check(self, changes: list[Change]) -> None:
        """The changes so far are the beginning of the expected ones, and each mark has its place."""
        expected = self.expected(changes, 10**9)
        if self.arguments["coalesce"]:
            self._check_coalesced(expected)
        else:
            assert expected[: len(self.told)] == self.told
            following = [*(change.revision for change in expected), -1][1:]
            last = [change.revision != after for change, after in zip(expected, following, strict=True)]
            assert last[: len(self.told)] == [change.last for change in self.told]
        self._check_marks(expected)

    def check_complete(self, changes: list[Change], until: int) -> None:
        """The changes are exactly the expected ones up to a revision."""
        expected = self.expected(changes, until)
        if self.arguments["coalesce"]:
            assert newest(expected) == newest(self.told)
        else:
            assert expected == self.told

    def _check_coalesced(self, expected: list[Change]) -> None:
        """A change may be missing only if a newer one of its key comes, with the right previous value. After the last
        change of a revision, the reader knows the state of that revision."""
        for index, change in enumerate(self.told, 1):
            if change.last:
                due = [one for one in expected if one.revision <= change.revision]
                assert newest(due) == newest(self.told[:index])
        assert sorted(change.revision for change in self.told) == [change.revision for change in self.told]
        for key in NAMES:
            own = [change for change in expected if change.key == key]
            for told in self.told:
                if told.key != key:
                    continue
                first = own[0]
                while own[0].revision != told.revision:
                    del own[0]
                change = own.pop(0)
                created = change.kind == "put" and first.created
                assert dataclasses.replace(change, previous=first.previous, created=created) == told

    def _check_marks(self, expected: list[Change]) -> None:
        last = -1
        for index, mark in enumerate(self.seen):
            if mark.kind != "progress":
                continue
            assert self.arguments["progress"]
            assert Change("", None, None, mark.revision, "progress") == mark
            assert last < mark.revision
            assert self.since <= mark.revision
            last = mark.revision
            due = [change for change in expected if change.revision <= mark.revision]
            before = [change for change in self.seen[:index] if change.kind != "progress"]
            if self.arguments["coalesce"]:
                assert newest(due) == newest(before)
            else:
                assert due == before
            assert all(change.revision > mark.revision for change in self.seen[index + 1 :])


class World:
    """The model and the real map."""

    def __init__(self, clock: trio.testing.MockClock, blocks: contextlib.AsyncExitStack) -> None:
        self.clock = clock
        self.blocks = blocks
        self.replicator = LocalReplicator()
        self.store = Store(self.replicator, WatchHub(self.replicator))
        self.contents: dict[str, int | None] = {}
        self.changes: list[Change] = []
        self.revision = 0
        self.readers: list[Reader] = []

    def write(self, writes: list[Write], compacted: int | None) -> None:
        """Apply many commands in one sweep, and sometimes compact the history."""
        payloads = [self._write(kind, argument) for kind, argument in writes]
        if compacted is not None:
            payloads.append(commands.encode_compact(max(0, self.revision - compacted)))
        self.replicator.sweep(*payloads)
        assert self.revision == self.replicator.leader.keyspace.revision

    def _write(self, kind: str, argument: Any) -> bytes:
        if kind == "update":
            self._change(argument)
            return commands.encode_update({k.encode(): encode_value(v, 100) for k, v in argument.items()})
        if kind == "delete":
            self._change({argument: ABSENT} if argument in self.contents else {})
            return commands.encode_delete(argument.encode())
        self._change({key: ABSENT for key in sorted(self.contents) if key.startswith(argument)})
        return commands.encode_delete_prefix(argument.encode(), 100)

    def expire(self, key: str) -> None:
        """End the lease of a key, if it exists."""
        if key in self.contents:
            self._change({key: ABSENT}, "expire")
            self.replicator.expire(key)

    def _change(self, values: dict[str, Any], gone: Any = "delete") -> None:
        self.revision += bool(values)
        for key, value in values.items():
            created = value is not ABSENT and key not in self.contents
            previous = self.contents.pop(key, None)
            if value is ABSENT:
                self.changes.append(Change(key, None, previous, self.revision, gone))
            else:
                self.contents[key] = value
                self.changes.append(Change(key, value, previous, self.revision, "put", created))

    async def open(self, arguments: dict[str, Any], back: int | None, snapshot: bool) -> None:
        """Begin to watch at the present revision, at an earlier or later one, or with the state."""
        keyspace = self.replicator.replica.keyspace
        since = keyspace.revision if back is None or snapshot else max(keyspace.floor, keyspace.revision - back)
        asked = None if snapshot or back is None else since
        if asked is None or asked <= keyspace.revision:
            watch = await self.blocks.enter_async_context(self.store.watch(**arguments, since=asked, snapshot=snapshot))
        else:  # a subscription may begin ahead of this replica
            async with self.store.watch(**arguments) as other:
                watch = self.store._hub.open(other._options, since=asked)
            self.blocks.callback(watch.close)
        last = {change.key: change for change in self.changes if change.revision <= since and snapshot}
        state = [Change(key, last[key].value, None, since, "put") for key in sorted(last) if last[key].kind == "put"]
        self.readers.append(Reader(arguments, since, watch, state))

    async def read(self, reader: Reader, count: int, patient: bool) -> bool:
        """Read up to so many changes, and cancel the last step. Returns whether there were any."""
        before = len(reader.seen)
        errors: list[LaggedError | CompactedError] = []

        async def read() -> None:
            try:
                for _ in range(count):
                    reader.seen.append(await anext(reader.watch))
            except (LaggedError, CompactedError) as exc:
                errors.append(exc)

        async with trio.open_nursery() as tasks:
            tasks.start_soon(read)
            await trio.testing.wait_all_tasks_blocked()
            if patient:
                self.clock.jump(20.0)
                await trio.testing.wait_all_tasks_blocked()
            tasks.cancel_scope.cancel()
        reader.check(self.changes)
        found = len(reader.seen) != before
        for error in errors:
            self.resume(reader, error)
        return found

    def resume(self, reader: Reader, error: LaggedError | CompactedError) -> None:
        """Continue from the revision of an error. After LaggedError, no earlier change may be missing."""
        revision = error.revision
        if isinstance(error, LaggedError):
            reader.check_complete(self.changes, revision)
            assert not (reader.arguments["coalesce"] and reader.arguments["buffer"] >= len(NAMES))
        else:
            assert revision <= self.replicator.replica.keyspace.floor
            assert revision > max([reader.since, *(change.revision for change in reader.told[:-1])])
        reader.watch.close()
        reader.since, reader.state, reader.seen = revision, [], []
        # As a subscription does: the first step reports a compaction.
        reader.watch = self.store._hub.open(reader.watch._options, since=revision)
        self.blocks.callback(reader.watch.close)


@pytest.mark.portable
@settings(max_examples=200, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(first=st.lists(OPEN, min_size=1, max_size=4), steps=st.lists(STEPS, min_size=3, max_size=30))
async def test_watch_streams_match_the_model(
    mock_clock: trio.testing.MockClock, first: list[tuple[Any, ...]], steps: list[tuple[Any, ...]]
) -> None:
    """The steps include puts, deletes, expiries, compactions, installed snapshots, slow readers and cancelled reads,
    with all filters and options. Each stream has the expected order, values and progress notifications, without gaps or
    repeats. At the end, every reader has caught up.
    """
    async with contextlib.AsyncExitStack() as blocks:
        world = World(mock_clock, blocks)
        for step in [*first, *steps]:
            match step:
                case ("sweep", writes, compacted):
                    world.write(writes, compacted)
                case ("expire", key):
                    world.expire(key)
                case ("fall_behind",):
                    world.replicator.fall_behind()
                case ("install_snapshot",):
                    world.replicator.install_snapshot()
                case ("open", selection, way, back, snapshot):
                    await world.open(selection | way, back, snapshot)
                case ("read", index, count, patient) if world.readers:
                    await world.read(world.readers[index % len(world.readers)], count, patient)
        world.replicator.install_snapshot()
        for reader in world.readers:
            for _ in range(10):  # an error is no end: it is resumed from
                while await world.read(reader, 100, patient=True):
                    pass
            reader.check_complete(world.changes, world.revision)
            if reader.arguments["progress"] and reader.since <= world.revision:
                assert world.revision == reader.seen[-1].revision
    assert world.store._hub._pin is None
    assert 0 == world.store._hub._open
