"""Storage follows each operating system's rules for paths and open files."""

from pathlib import Path

from replikv.raft.entries import Entry, HardState, SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.raft.stable import Write
from replikv.storage.filesystem import OsFileSystem
from replikv.storage.locations import BackupLocation
from replikv.storage.wal import Wal


def test_a_file_url_names_a_backup_directory(tmp_path: Path) -> None:
    assert tmp_path == BackupLocation("file:///" + tmp_path.as_posix().lstrip("/")).path


def test_a_reader_of_an_old_segment_does_not_stop_the_log(tmp_path: Path) -> None:
    """Windows cannot delete the segment until the reader, such as a virus scanner, has closed it."""
    origin = SnapshotMetadata(0, 0, Membership.of_voters({"a": "127.0.0.1:7001"}))
    wal = Wal.create(
        OsFileSystem(), tmp_path, segment_bytes=4096, ahead=False, identity=b"a", marker=origin, hard_state=HardState()
    )
    try:
        for index in range(1, 5):
            wal.write([Write(entries=(Entry(index, 1, b"x" * 1800),))])
        oldest = min(tmp_path.iterdir())
        with oldest.open("rb"):
            wal.release(3)
        wal.release(3)
        assert not oldest.exists()
    finally:
        wal.close()
