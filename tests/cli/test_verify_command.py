"""``replikv verify`` describes a data directory, explains any corruption, and changes nothing."""

import contextlib
import shutil
import zlib
from collections.abc import Sequence
from pathlib import Path

import pytest

from replikv.cli import main
from replikv.raft.entries import Entry, HardState, SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.raft.stable import Write
from replikv.storage.base import Identity
from replikv.storage.disk import DiskStorage

IDENTITY = Identity("cluster-id", "a", "incarnation-id", "10.0.0.1:7001", "0.0.0.0:7001")
MEMBERSHIP = Membership.of_voters({"a": "10.0.0.1:7001", "b": "10.0.0.2:7001"})


def at(index: int) -> SnapshotMetadata:
    return SnapshotMetadata(index, 2 if index else 0, MEMBERSHIP)


def open_disk(directory: Path) -> contextlib.closing[DiskStorage]:
    return contextlib.closing(DiskStorage(directory, segment_bytes=4096, prepare_ahead=False))


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """The directory of a peer with two snapshots, and six entries in three segments."""
    path = tmp_path / "data" / "a"
    with open_disk(path) as storage:
        storage.initialize(IDENTITY, at(0))
        for index in range(1, 7):
            storage.write([Write(entries=(Entry(index, 2, b"x" * 1200),), hard_state=HardState(2, "b", index - 1))])
            if index in (2, 4):
                writer = storage.create_snapshot(at(index))
                writer.write(b"state")
                writer.commit()
    return path


def content(directory: Path) -> dict[Path, tuple[bytes, int]]:
    return {path: (path.read_bytes(), path.stat().st_mtime_ns) for path in directory.rglob("*") if path.is_file()}


def change(path: Path, offset: int, data: bytes) -> None:
    whole = bytearray(path.read_bytes())
    whole[offset : offset + len(data)] = data
    path.write_bytes(whole)


def verified(directory: Path, capsys: pytest.CaptureFixture[str], expected: int) -> str:
    """Run the command, check its exit code and that it has changed nothing, and return its output without line
    breaks."""
    before = content(directory)
    assert expected == main(["verify", str(directory)])
    assert before == content(directory)
    said = capsys.readouterr()
    assert bool(said.out) is (expected != 2)
    return " ".join((said.out + said.err).split())


def expect(said: str, parts: Sequence[str]) -> None:
    for part in parts:
        assert part in said


def test_an_intact_directory_is_described(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The output includes the peer's identity, and its log entries and snapshots."""
    (directory / "wal" / "segment-1.tmp").write_bytes(b"half")
    said = verified(directory, capsys, 0)
    expect(
        said,
        [
            f"{directory} is the directory of 'a'.",
            "cluster cluster-id",
            "incarnation incarnation-id",
            "address 10.0.0.1:7001, listening at 0.0.0.0:7001",
            "term 2, voted for 'b'",
            "committed at least up to index 5",
            "snapshot at index 4, term 2",
            "log entries 5 to 6 after it",
            "0000000000000001-0000000000000001.wal 3 frames, 2 entries up to index 2, ",
            "0000000000000002-0000000000000003.wal 2 frames, 2 entries up to index 4, ",
            "0000000000000002-0000000000000002.snap index 2, term 2, 2 members, 1 chunk, 5 bytes",
            f"UNFINISHED, removed by the next start {Path('wal', 'segment-1.tmp')}",
        ],
    )
    assert said.endswith("Intact.")


def test_a_torn_write_is_not_reported_as_damage(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The output gives its location, and explains that it was never acknowledged and needs no repair. The peer can
    start.
    """
    segment = max((directory / "wal").iterdir())
    used = len(segment.read_bytes().rstrip(b"\0"))
    start = (used // 512 - 2) * 512
    change(segment, start, bytes(512))
    said = verified(directory, capsys, 0)
    expect(said, [f"TORN - {segment}, starting at byte ", "It was never acknowledged", "No action is needed"])
    assert said.endswith("Intact, except for an interrupted write.")
    with open_disk(directory) as storage:
        assert storage.image.last_index() == 5
    assert "TORN" not in verified(directory, capsys, 0)


def test_all_damage_is_reported_with_file_and_offset(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Verification continues past the first damaged segment or snapshot. The output explains each problem and what to
    do.
    """
    first, second, *_ = sorted((directory / "wal").iterdir())
    older, newest = sorted((directory / "snapshots").iterdir())
    change(first, 700, b"\xff")
    change(second, 3, b"\xff")
    change(older, 40, b"\xff")
    change(newest, newest.stat().st_size - 1, b"\xff")
    said = verified(directory, capsys, 1)
    expect(
        said,
        [
            f"{first} is damaged at byte 512: frame 1 is damaged: it has changed since it was synced",
            f"{second} is damaged at byte 0: its header is invalid",
            f"{second.name} {second.stat().st_size} bytes, unreadable",
            f"the snapshot {older} is damaged at byte 0: the header checksum does not match",
            f"{older.name} unreadable",
            f"the snapshot {newest} is damaged at byte",
            "WHAT IT MEANS - Data changed after it was synced",
            "the peer refuses to start",
            "WHAT TO DO",
            "remove the peer, move DIR away, and let it rejoin",
            "Do not restore an older copy",
        ],
    )
    assert said.endswith("Damaged.")


def test_a_damaged_older_snapshot_does_not_prevent_a_start(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """It is still reported as damage."""
    change(min((directory / "snapshots").iterdir()), 40, b"\xff")
    said = verified(directory, capsys, 1)
    expect(said, ["the peer does not need it", "log entries 5 to 6 after it"])
    assert said.endswith("Damaged, but the peer can start.")
    with open_disk(directory) as storage:
        assert storage.image.last_index() == 6


def test_missing_or_inconsistent_files_are_reported(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The output includes the error that starting the peer would raise."""
    meta = (directory / "meta").read_bytes()
    (directory / "meta").unlink()
    expect(verified(directory, capsys, 0), ["The file 'meta' is missing. No data is lost"])
    (directory / "meta").write_bytes(meta[:-2])
    expect(verified(directory, capsys, 1), ["has no readable meta file.", "the second line is not the checksum"])
    (directory / "meta").write_bytes(meta)
    segments = sorted((directory / "wal").iterdir())
    segments[1].rename(directory / "kept")
    expect(verified(directory, capsys, 1), [f"{segments[2]} is damaged at byte 0: the preceding segment 2 is missing"])
    (directory / "kept").rename(segments[1])
    for snapshot in (directory / "snapshots").iterdir():
        snapshot.unlink()
    verified(directory, capsys, 0)  # the log has all entries
    segments[0].unlink()
    expect(verified(directory, capsys, 1), ["the log requires a snapshot at index 4 or later, but there is none"])
    shutil.rmtree(directory / "wal")
    expect(verified(directory, capsys, 1), ["wal is damaged: the log is missing"])


def test_an_uninitialized_directory_is_undamaged(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with open_disk(tmp_path / "b") as storage:
        incarnation = storage.draw_incarnation()
    said = verified(tmp_path / "b", capsys, 0)
    expect(said, ["does not belong to a peer yet.", f"with incarnation {incarnation}."])
    assert said.endswith("Intact.")


def test_a_directory_that_cannot_be_verified_exits_with_2(
    directory: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The exit code is 2 if the directory is in use, is missing, is not a data directory, or was written by a newer
    version."""
    with open_disk(directory):
        expect(verified(directory, capsys, 2), ["is in use", "stop the peer first"])
    (tmp_path / "photos").mkdir()
    expect(verified(tmp_path / "photos", capsys, 2), ["is not a data directory"])
    expect(verified(tmp_path / "missing", capsys, 2), ["cannot list", "missing"])
    meta = (directory / "meta").read_bytes()
    line = meta.split(b"\n")[0].replace(b'"format":1', b'"format":9')
    (directory / "meta").write_bytes(line + b"\ncrc32 %08x\n" % zlib.crc32(line))
    expect(verified(directory, capsys, 2), ["was written in format 9", "upgrade replikv"])


def test_a_full_stop_in_the_path_does_not_hide_the_damage(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory = directory.rename(directory.with_name("St. Louis"))
    change(min((directory / "wal").iterdir()), 0, b"damage")
    assert "is damaged at byte 0" in verified(directory, capsys, 1)
