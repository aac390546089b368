"""A data directory, and sweeps that flip a bit in each of its bytes or cut it there."""

import itertools
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from random import Random

import pytest
from scripted_peer import DIRECTORY, RESTART, Run, State, Step, entries, initialize, recover, release, snapshot, states
from scripted_peer import write as written

from replikv.errors import CorruptionError
from replikv.raft.entries import HardState
from replikv.raft.stable import Write
from replikv.storage.replay import LogScan
from replikv.testing.simulated_disk import SimulatedDisk

SCRIPT: Sequence[Step] = (
    initialize(),
    written("one", Write(entries=entries(1, 3), hard_state=HardState(1, "a", 0))),
    snapshot(2, 1, b"two"),
    written("two", Write(entries=entries(4, 5, size=500))),
    snapshot(4, 1, b"four", b"more of it"),
    release(2),
    RESTART,
    written("three", Write(entries=entries(6, 6, size=20), hard_state=HardState(2, "b", 5))),
    written("four", Write(entries=entries(7, 7, term=2, size=600))),
)


def directory_of(script: Sequence[Step]) -> tuple[dict[Path, bytes], State]:
    """The files that the script leaves, except the lock, and the state that a start finds."""
    disk = SimulatedDisk(Random(0))
    Run(disk, script).go()
    files = disk.files()
    del files[DIRECTORY / "lock"]
    return files, states(script)[-1]


FILES, EXPECTED = directory_of(SCRIPT)


def start(files: dict[Path, bytes], path: Path, data: bytes) -> State:
    """The state that a start finds if one file has another content."""
    return recover(SimulatedDisk(Random(0), files=files | {path: data}))


def scan(files: dict[Path, bytes], path: Path, data: bytes) -> object:
    """As ``start``, but the log is only read."""
    if path.suffix != ".wal":
        return start(files, path, data)
    found = LogScan()
    segments = sorted(each for each in files if each.suffix == ".wal")
    for each in segments:
        found.read_segment(each, data if each == path else files[each], last=each == segments[-1])
    return found


Look = Callable[[dict[Path, bytes], Path, bytes], object]


def expect_damage(files: dict[Path, bytes], path: Path, data: bytes, position: int, look: Look = start) -> None:
    """The error names the file, and an offset at or before the position."""
    with pytest.raises(CorruptionError) as caught:
        look(files, path, data)
    assert str(path) == caught.value.file
    assert 0 <= caught.value.offset <= position


def flips(data: bytes, bits: Sequence[int]) -> Iterator[tuple[int, bytes]]:
    for position in range(len(data)):
        for bit in bits or [position % 8]:
            changed = bytearray(data)
            changed[position] ^= 1 << bit
            yield position, bytes(changed)


def sweep_flips(
    files: dict[Path, bytes], expected: State, bits: Sequence[int] = (), look: Look = scan, *, stride: int = 1
) -> None:
    newest = max(path for path in files if path.suffix == ".snap")
    for path, data in files.items():
        for position, changed in itertools.islice(flips(data, bits), 0, None, stride):
            if path.suffix == ".snap" and path != newest:
                assert expected == start(files, path, changed)  # no start needs an older snapshot
            else:
                expect_damage(files, path, changed, position, look)


def sweep_cuts(files: dict[Path, bytes], expected: State, look: Look = scan, *, stride: int = 1) -> None:
    newest = max(path for path in files if path.suffix == ".snap")
    for path, data in files.items():
        for length in range(0, len(data), stride):
            if path.suffix == ".snap" and path != newest:
                assert expected == start(files, path, data[:length])
            else:
                expect_damage(files, path, data[:length], length, look)
