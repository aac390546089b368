"""Replaying log records: the resulting state, and the sequences of records that are invalid."""

from collections.abc import Iterable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replikv.errors import CorruptionError, InternalError
from replikv.raft.entries import Entry, HardState, SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.raft.stable import MemoryStorage, Write
from replikv.storage.filesystem import SECTOR_BYTES
from replikv.storage.frames import encode_frame
from replikv.storage.records import Marker, Record, encode_header_records, encode_writes
from replikv.storage.replay import LogScan, Replay
from replikv.storage.segments import SegmentHeader

MEMBERSHIP = Membership.of_voters({"a": "10.0.0.1:7001"})


def snapshot(index: int, term: int = 1) -> SnapshotMetadata:
    return SnapshotMetadata(index, term, MEMBERSHIP)


def marker(index: int) -> Marker:
    return Marker(*snapshot(index))


def entries(*indexes: int, term: int = 1) -> list[Record]:
    return [Entry(index, term, b"data") for index in indexes]


def replayed(*records: Record) -> Replay:
    replay = Replay()
    add(replay, records)
    return replay


def add(replay: Replay, records: Iterable[Record]) -> None:
    for record in records:
        replay.add(record)


@st.composite
def writes(draw: st.DrawFn) -> list[Write]:
    """Random writes: a snapshot first, then writes as the core requests them, and some that leave a gap."""
    newest = draw(st.integers(1, 3))
    found = [Write(snapshot=snapshot(newest))]
    for term in range(1, draw(st.integers(2, 8))):
        first, count = draw(st.integers(1, 12)), draw(st.integers(0, 3))
        newest += (step := draw(st.sampled_from([0, 0, 1, 4])))
        found.append(
            Write(
                entries=tuple(Entry(index, term, b"") for index in range(first, first + count)),
                snapshot=snapshot(newest, term) if step else None,
            )
        )
    return found


@given(asked=writes())
@settings(max_examples=60)
def test_the_replayed_log_equals_the_log_in_memory(asked: list[Write]) -> None:
    """The writes include snapshots that replace the log, and entries that overwrite earlier ones."""
    image, replay = MemoryStorage(), Replay()
    for write in asked:
        records: list[Record] = [*([] if write.snapshot is None else [write.snapshot]), *write.entries]
        try:
            image.apply(write)
        except InternalError:
            with pytest.raises(ValueError, match="there is a gap"):
                add(replay, records)
            return
        add(replay, records)
        assert image.last_index() == replay.last_index
        assert list(image.entries(image.first_index(), image.last_index() + 1)) == replay.entries


def test_an_entry_overwrites_all_entries_from_its_index_onward() -> None:
    """This holds even if earlier segments were deleted, so that only entries with higher indexes remain."""
    assert [10, 11] == [entry.index for entry in replayed(*entries(10, 11, 12), *entries(11, term=2)).entries]
    assert [8] == [entry.index for entry in replayed(*entries(10, 11, 12), *entries(8, term=2)).entries]


@pytest.mark.parametrize(
    "records",
    [
        [*entries(3, 5)],
        [*entries(3), snapshot(7), *entries(9)],
        [marker(4), snapshot(7), *entries(8, 10)],
    ],
)
def test_a_gap_after_an_entry_or_a_snapshot_is_an_error(records: list[Record]) -> None:
    with pytest.raises(ValueError, match="there is a gap"):
        replayed(*records)


def test_markers_do_not_change_the_log() -> None:
    """Markers change neither the entries nor the end of the log."""
    replay = replayed(marker(3), marker(7))
    assert (0, 7) == (replay.last_index, replay.marker and replay.marker.index)
    older = replayed(marker(7), marker(3))
    assert (0, 7) == (older.last_index, older.marker and older.marker.index)


def test_replay_starts_after_released_segments() -> None:
    """If earlier segments were deleted, the first entry may follow the former end of the log, or replace entries before
    it.
    """
    for first in (4, 3, 1):
        replay = Replay()
        replay.begin(3)
        assert 3 == replay.last_index
        replay.add(Entry(first, 1, b"data"))
        assert first == replay.last_index


def test_all_segments_must_have_one_identity() -> None:
    assert b"one" == replayed(b"one", *entries(1), b"one").identity
    with pytest.raises(ValueError, match="belongs to another log"):
        replayed(b"one", *entries(1), b"another")


@pytest.mark.parametrize("headed", [True, False])
def test_a_segment_must_begin_with_its_peers_identity(headed: bool) -> None:
    """Otherwise, it is damaged even if its checksums are valid."""
    header = SegmentHeader(sequence=1, first_index=1, length=4 * SECTOR_BYTES, frame_sequence=1, previous=0)
    parts = encode_writes([Write(entries=(Entry(1, 1, b"data"),))])
    if headed:
        parts = encode_header_records(b"me", snapshot(0, 0), HardState()) + parts
    frame, _ = encode_frame(parts, 1, 0)
    data = (header.encode().ljust(SECTOR_BYTES, b"\0") + frame).ljust(header.length, b"\0")
    scan = LogScan()
    if headed:
        scan.read_segment(Path(header.name), data, last=True)
        assert (b"me", 1) == (scan.replay.identity, scan.replay.last_index)
        return
    with pytest.raises(CorruptionError, match="does not start with its peer's identity") as caught:
        scan.read_segment(Path(header.name), data, last=True)
    assert SECTOR_BYTES == caught.value.offset
