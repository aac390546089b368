"""Each file of a data directory is truncated at every byte, and has a bit flipped in every byte. Startup either finds
the synced state or reports damage.

The rules are in ``storage/frames.py``. The directory comes from a peer that has run every kind of operation
(``scripted_peer``), so it has several log segments, two snapshots, and frames that span several sectors. By default, a
damaged segment is only scanned, which is the first step of startup. One test flips all eight bits, also uses a larger
directory, and starts a peer each time.
"""

import itertools
from collections.abc import Sequence
from random import Random

import pytest
from damage import (
    EXPECTED,
    FILES,
    SCRIPT,
    directory_of,
    expect_damage,
    start,
    sweep_cuts,
    sweep_flips,
)
from scripted_peer import DIRECTORY, Run, Step, entries, recover, states
from scripted_peer import write as written
from support.tiers import long, slow

from replikv.errors import CorruptionError
from replikv.raft.stable import Write
from replikv.storage.filesystem import SECTOR_BYTES
from replikv.storage.replay import scan_log
from replikv.storage.verification import verify
from replikv.testing.simulated_disk import SimulatedDisk

LARGER: Sequence[Step] = (
    *SCRIPT,
    *(written(str(index), Write(entries=entries(index, index, term=2, size=index * 97))) for index in range(8, 24)),
)


SEGMENTS = sorted(path for path in FILES if path.suffix == ".wal")
OLDER, NEWEST = sorted(path for path in FILES if path.suffix == ".snap")


def test_the_swept_directory_covers_every_case() -> None:
    """The directory has several segments and snapshots, frames of several sectors, and free space at the end. Otherwise
    the sweeps below would miss a case.
    """
    log = scan_log(SimulatedDisk(Random(0), files=FILES), DIRECTORY / "wal")
    assert len(log.segments) >= 3
    assert len(log.last_frame) >= 2 * SECTOR_BYTES
    assert log.offset < len(FILES[SEGMENTS[-1]])
    assert EXPECTED == recover(SimulatedDisk(Random(0), files=FILES))


@pytest.mark.parametrize("stride", [23, slow(1)])
def test_a_bit_flipped_in_any_byte_is_detected(stride: int) -> None:
    """The error has the file and offset. The damage is never mistaken for a torn tail of the log (pebble#453)."""
    sweep_flips(FILES, EXPECTED, stride=stride)


@pytest.mark.parametrize("stride", [23, slow(1)])
def test_a_file_truncated_at_any_byte_is_detected(stride: int) -> None:
    """Segments and snapshots have their full length before they are used, so a shorter file is damaged."""
    sweep_cuts(FILES, EXPECTED, stride=stride)


@pytest.mark.slow
@pytest.mark.parametrize(("script", "stride"), [(SCRIPT, 211), (LARGER, 997), long(SCRIPT, 1), long(LARGER, 13)])
def test_a_full_startup_detects_any_flipped_bit_and_any_truncation(script: Sequence[Step], stride: int) -> None:
    files, expected = directory_of(script)
    sweep_flips(files, expected, range(8), start, stride=stride)
    sweep_cuts(files, expected, start, stride=stride)


def test_missing_sectors_in_the_last_frame_are_a_torn_write() -> None:
    """This holds for any subset of its sectors. Earlier frames are intact, and the peer can append after a restart."""
    path = SEGMENTS[-1]
    log = scan_log(SimulatedDisk(Random(0), files=FILES), DIRECTORY / "wal")
    sectors = range(log.offset - len(log.last_frame), log.offset, SECTOR_BYTES)
    before = states(SCRIPT)[-2]
    for count in range(1, len(sectors) + 1):
        for missing in itertools.combinations(sectors, count):
            data = bytearray(FILES[path])
            for sector in missing:
                data[sector : sector + SECTOR_BYTES] = bytes(SECTOR_BYTES)
            disk = SimulatedDisk(Random(0), files=FILES | {path: bytes(data)})
            torn = verify(DIRECTORY, disk).torn
            assert (torn is None) == (count == len(sectors))
            run = Run(disk, SCRIPT)
            run.done, run.begun = len(SCRIPT) - 1, len(SCRIPT)
            run.settle(states(SCRIPT))
            assert run.done == len(SCRIPT) - 1
            assert before == recover(disk)
            run.go()
            disk.crash()
            assert EXPECTED == recover(disk)


def test_missing_sectors_in_an_earlier_frame_are_damage() -> None:
    """This holds for any subset of its sectors, even if the next frame is in another segment."""
    tried = 0
    for path in SEGMENTS:
        data = FILES[path]
        can_start = [at for at in range(SECTOR_BYTES, len(data), SECTOR_BYTES) if data[at] == 0xA5]
        used = len(data.rstrip(b"\0")) + SECTOR_BYTES - 1
        ends = [*can_start[1:], used // SECTOR_BYTES * SECTOR_BYTES]
        for begin, end in zip(can_start, ends, strict=True):
            if path == SEGMENTS[-1] and begin == can_start[-1]:
                continue
            sectors = range(begin, end, SECTOR_BYTES)
            for count in range(1, len(sectors) + 1):
                for missing in itertools.combinations(sectors, count):
                    changed = bytearray(data)
                    for sector in missing:
                        changed[sector : sector + SECTOR_BYTES] = bytes(SECTOR_BYTES)
                    expect_damage(FILES, path, bytes(changed), begin)
                    tried += 1
    assert tried >= 10


def test_a_missing_file_is_detected_or_harmless_except_for_the_last_segment() -> None:
    """For example, an older snapshot is enough if the log reaches back to it."""
    told = set()
    for path in FILES:
        files = {name: data for name, data in FILES.items() if name != path}
        try:
            found = recover(SimulatedDisk(Random(0), files=files))
        except CorruptionError:
            told.add(path)
        else:
            lost = EXPECTED.entries[len(found.entries) :] if path == SEGMENTS[-1] else ()
            assert EXPECTED.entries == found.entries[-len(EXPECTED.entries) + len(lost) :] + lost
    assert set(SEGMENTS[1:-1]) <= told
    assert DIRECTORY / "meta" not in told


def test_verify_finds_damage_in_every_file() -> None:
    """This includes an older snapshot, which does not prevent the peer from starting."""
    for path, data in FILES.items():
        for position in range(0, len(data), 61):
            changed = bytearray(data)
            changed[position] ^= 0x10
            disk = SimulatedDisk(Random(0), files=FILES | {path: bytes(changed)})
            found = verify(DIRECTORY, disk)
            assert str(path) in {error.file for error in found.damage}
            assert found.can_start == (path == OLDER)
            assert disk.files() == FILES | {path: bytes(changed)}
