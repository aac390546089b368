"""A scripted peer: it does everything that a peer does to its storage, step by step. A model has the expected
states.
"""

import contextlib
import dataclasses
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from replikv.errors import StorageError
from replikv.raft.entries import Entry, HardState, SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.raft.stable import Write
from replikv.storage.base import Identity, StorageFullError
from replikv.storage.disk import DiskStorage
from replikv.testing.simulated_disk import SimulatedDisk

DIRECTORY = Path("/data/a")
IDENTITY = Identity("cluster", "a", "incarnation", "10.0.0.1:7001", "0.0.0.0:7001")
MOVED = dataclasses.replace(IDENTITY, address="10.0.0.9:7001")
MEMBERSHIP = Membership.of_voters({"a": "10.0.0.1:7001"})
ORIGIN = SnapshotMetadata(0, 0, MEMBERSHIP)
SEGMENT_BYTES = 2560


class State(NamedTuple):
    """The state that a peer finds at its start."""

    identity: Identity | None = None
    hard_state: HardState = HardState()
    snapshot: tuple[int, int] = (0, 0)
    """The index and term of the snapshot."""
    content: tuple[bytes, ...] = ()
    """The chunks of the snapshot."""
    entries: tuple[Entry, ...] = ()
    """The entries after the snapshot."""


class Model:
    """The expected state after the steps so far, derived only from the docstrings of ``Storage``."""

    def __init__(self) -> None:
        self.identity: Identity | None = None
        self.hard_state = HardState()
        self.log: dict[int, Entry] = {}
        # The index and term of the entry that the log begins after.
        self.base = (0, 0)
        self.snapshot: tuple[int, int] = (0, 0)
        self.content: tuple[bytes, ...] = ()

    def write(self, writes: Sequence[Write]) -> None:
        for write in writes:
            if write.snapshot is not None:
                self.log.clear()
                self.base = (write.snapshot.index, write.snapshot.term)
            for entry in write.entries:
                for index in [index for index in self.log if index >= entry.index]:
                    del self.log[index]
                self.log[entry.index] = entry
            if write.hard_state is not None:
                self.hard_state = write.hard_state

    def restart(self) -> None:
        """A snapshot that was received, but not recorded in the log yet, replaces the log."""
        found = self.state()
        self.hard_state = found.hard_state
        if not found.entries:
            self.log.clear()
            self.base = self.snapshot

    def state(self) -> State:
        if self.identity is None:
            return State()
        index, term = self.snapshot
        agrees = self.base == self.snapshot or (index in self.log and self.log[index].term == term)
        entries = tuple(entry for at, entry in sorted(self.log.items()) if at > index) if agrees else ()
        hard_state = self.hard_state if term <= self.hard_state.term else HardState(term, "", 0)
        commit = max(self.hard_state.commit, index)
        return State(self.identity, hard_state._replace(commit=commit), self.snapshot, self.content, entries)


class Step(NamedTuple):
    """One call, or several that belong together. If the disk is full, the step is repeated from its beginning."""

    name: str
    act: Callable[[DiskStorage], None]
    model: Callable[[Model], None]


def at(index: int, term: int) -> SnapshotMetadata:
    return SnapshotMetadata(index, term, MEMBERSHIP)


def entries(first: int, last: int, *, term: int = 1, size: int = 40) -> tuple[Entry, ...]:
    """Entries of one term, each with different bytes."""
    return tuple(Entry(index, term, bytes([index, term]) * (size // 2)) for index in range(first, last + 1))


def initialize() -> Step:
    def model(model: Model) -> None:
        model.identity = IDENTITY

    def act(storage: DiskStorage) -> None:
        storage.draw_incarnation()
        storage.initialize(IDENTITY, ORIGIN)

    return Step("initialize", act, model)


def write(name: str, *writes: Write) -> Step:
    return Step(name, lambda storage: storage.write(writes), lambda model: model.write(writes))


def snapshot(index: int, term: int, *chunks: bytes) -> Step:
    def act(storage: DiskStorage) -> None:
        writer = storage.create_snapshot(at(index, term))
        try:
            for chunk in chunks:
                writer.write(chunk)
            writer.commit()
        finally:
            writer.abort()

    def model(model: Model) -> None:
        model.snapshot, model.content = (index, term), chunks

    return Step(f"snapshot at {index}", act, model)


def release(index: int) -> Step:
    return Step(f"release {index}", lambda storage: storage.release(index), lambda _: None)


def move() -> Step:
    def model(model: Model) -> None:
        model.identity = MOVED

    return Step("move", lambda storage: storage.move(MOVED.address, MOVED.listen), model)


RESTART = Step("restart", lambda _: None, Model.restart)
"""Close the storage, and open it again."""

SCRIPT: Sequence[Step] = (
    initialize(),
    write("vote", Write(hard_state=HardState(1, "a", 0))),
    write("no-op", Write(entries=entries(1, 1, size=0))),
    write(
        "batch", Write(entries=entries(2, 4)), Write(entries=entries(5, 5, size=900), hard_state=HardState(1, "a", 3))
    ),
    write("next segment", Write(entries=entries(6, 6, size=1100))),
    snapshot(4, 1, b"four", b"", b"more of it"),
    write("overwrite", Write(entries=entries(5, 6, term=2), hard_state=HardState(2, "b", 4))),
    release(4),
    RESTART,
    write("larger than a segment", Write(entries=entries(7, 7, term=2, size=2600))),
    move(),
    write("small", Write(entries=entries(8, 8, term=2), hard_state=HardState(2, "b", 7))),
    snapshot(7, 2, b"seven"),
    release(7),
    snapshot(20, 3, b"received", b"from the leader"),
    RESTART,
    write("after the received", Write(entries=entries(21, 21, term=3), hard_state=HardState(3, "c", 20))),
    write("on", Write(entries=entries(22, 22, term=3, size=1400))),
    snapshot(30, 4, b"received again"),
    write("replaced", Write(snapshot=at(30, 4), entries=entries(31, 31, term=4), hard_state=HardState(4, "c", 30))),
    release(30),
    write("last", Write(entries=entries(32, 33, term=4, size=600), hard_state=HardState(4, "c", 32))),
)


def states(script: Sequence[Step] = SCRIPT) -> list[State]:
    """The expected states: before the first step, and after each step."""
    model = Model()
    found = [model.state()]
    for step in script:
        step.model(model)
        found.append(model.state())
    return found


def open_disk(disk: SimulatedDisk) -> DiskStorage:
    return DiskStorage(DIRECTORY, segment_bytes=SEGMENT_BYTES, filesystem=disk, prepare_ahead=False)


def observe(storage: DiskStorage) -> State:
    """The state of an open storage."""
    if storage.identity is None:
        return State()
    image, found = storage.image, storage.image.snapshot()
    content: tuple[bytes, ...] = ()
    if found.index:
        with storage.open_snapshot(found.index) as (_, chunks):
            content = tuple(chunks)
    following = image.entries(max(image.first_index(), found.index + 1), image.last_index() + 1)
    return State(storage.identity, image.hard_state, (found.index, found.term), content, tuple(following))


def recover(disk: SimulatedDisk) -> State:
    """The state that the next start finds."""
    with contextlib.closing(open_disk(disk)) as storage:
        return observe(storage)


class Run:
    """Runs the script on a disk until a call fails.

    ``done`` counts the acknowledged steps. ``begun`` also counts a step that was started, but not acknowledged.
    """

    def __init__(self, disk: SimulatedDisk, script: Sequence[Step] = SCRIPT) -> None:
        self.disk = disk
        self.script = script
        self.done = self.begun = 0
        self.full = 0
        """How often the disk was full."""

    def go(self) -> None:
        """Run the script to its end. If the disk is full, try again, then give it space. Raises StorageError, and the
        errors that end the process.
        """
        storage: DiskStorage | None = None
        try:
            storage = self._patiently(lambda: open_disk(self.disk))
            while self.done < len(self.script):
                step = self.script[self.done]
                self.begun = self.done + 1
                if step is RESTART:
                    storage.close()
                    storage = self._patiently(lambda: open_disk(self.disk))
                else:
                    self._step(storage, step)
                self.done += 1
        finally:
            if storage is not None:
                storage.close()

    def settle(self, expected: Sequence[State]) -> None:
        """Start again, and check the state: all acknowledged steps are there. A step that was not acknowledged is there
        completely or not at all.

        Then write a little, since the peer also writes after its start, and check that the state stays: other peers may
        know of it already.
        """
        found = recover(self.disk)
        assert found in expected[self.done : self.begun + 1]
        with contextlib.closing(open_disk(self.disk)) as storage:
            if storage.identity is not None:
                storage.write([Write(hard_state=found.hard_state)])
        self.disk.crash()
        assert found == recover(self.disk)
        self.done = self.begun = expected.index(found, self.done)

    def _step(self, storage: DiskStorage, step: Step) -> None:
        try:
            self._patiently(lambda: step.act(storage))
        except StorageError:
            if storage.identity is not None and not step.name.startswith(("snapshot", "move")):
                self._expect_final(storage)
            raise

    def _expect_final(self, storage: DiskStorage) -> None:
        """The log accepts no more writes, and does not touch the disk."""
        calls = len(self.disk.calls)
        try:
            storage.write([Write(hard_state=HardState(99, "z", 0))])
        except StorageFullError:
            raise AssertionError("a failure turned into a full disk") from None
        except StorageError:
            assert calls == len(self.disk.calls)
            return
        raise AssertionError(f"after a failure, {self.disk.calls[calls:]} was done to the disk")

    def _patiently[T](self, act: Callable[[], T]) -> T:
        for attempt in range(4):
            if attempt == 3:
                self.disk.heal()
                self.disk.capacity_bytes = None
            try:
                return act()
            except StorageFullError:
                self.full += 1
        return act()
