"""Backup files are either complete or absent, and any corrupted byte is detected."""

import dataclasses
import errno
import json
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from random import Random

import pytest

from replikv.errors import ConfigurationError, CorruptionError, StorageError
from replikv.storage import backups
from replikv.storage.backups import Backup, BackupReader, BackupWriter
from replikv.storage.base import StorageFullError
from replikv.storage.filesystem import FileSystem, OsFileSystem
from replikv.testing.simulated_disk import PowerCut, SimulatedDisk

GOLDEN = Path(__file__).parent / "golden" / "format-1.backup"
BACKUP = Backup("cluster", "a", datetime(2024, 2, 29, 12, 30, tzinfo=UTC), 7, 2, machine=True)
PATH = Path("/backups/backup")
CHUNKS = [b"first chunk", b"", b"second chunk" * 10]


def write(path: Path, filesystem: FileSystem | None = None) -> None:
    writer = BackupWriter(filesystem or OsFileSystem(), path, BACKUP)
    try:
        writer.write(CHUNKS[:2])
        writer.write(CHUNKS[2:])
        writer.commit()
    finally:
        writer.abort()


def read(path: Path) -> tuple[Backup, list[bytes]]:
    with BackupReader(path) as reader:
        return reader.backup, list(reader.chunks())


def test_a_backup_round_trips(tmp_path: Path) -> None:
    """The reader returns the metadata and the chunks, even if the file is read-only."""
    path = tmp_path / "backup"
    write(path)
    path.chmod(0o400)
    assert (BACKUP, CHUNKS) == read(path)


def test_format_1_is_readable() -> None:
    assert (BACKUP, CHUNKS) == read(GOLDEN)


def test_written_bytes_match_format_1(tmp_path: Path) -> None:
    """This guards against accidental changes to the format."""
    write(tmp_path / "backup")
    assert GOLDEN.read_bytes() == (tmp_path / "backup").read_bytes()


@pytest.mark.portable
def test_any_changed_byte_is_damage(tmp_path: Path) -> None:
    """The error has the file name and an offset at or before the byte."""
    data = GOLDEN.read_bytes()
    path = tmp_path / "backup"
    for place in range(len(data)):
        for change in (0x01, 0x80, 0xFF):
            path.write_bytes(data[:place] + bytes([data[place] ^ change]) + data[place + 1 :])
            with pytest.raises(CorruptionError, match="use another copy of this file") as caught:
                read(path)
            assert str(path) == caught.value.file
            assert caught.value.offset <= place


def test_a_truncated_or_extended_backup_is_damage(tmp_path: Path) -> None:
    data = GOLDEN.read_bytes()
    path = tmp_path / "backup"
    for changed in (*(data[:length] for length in range(len(data))), data + b"\0", data + data):
        path.write_bytes(changed)
        with pytest.raises(CorruptionError):
            read(path)


def test_swapped_chunks_are_damage(tmp_path: Path) -> None:
    """The chained checksums and the digest both depend on the order of the chunks."""
    other = tmp_path / "other"
    writer = BackupWriter(OsFileSystem(), other, BACKUP)
    writer.write(CHUNKS[::-1])
    writer.commit()
    path = tmp_path / "backup"
    write(path)
    path.write_bytes(path.read_bytes()[:-48] + other.read_bytes()[-48:])
    with pytest.raises(CorruptionError):
        read(path)


def test_the_file_is_durable_before_it_is_visible() -> None:
    """The file has a temporary name until it is synced. After the renaming, the directory is synced."""
    disk = SimulatedDisk(Random(0), files={PATH.with_name("other"): b""})
    write(PATH, disk)
    steps = [call for call in disk.calls if call[0] != "pwrite"]
    assert ["create", "fsync", "rename", "sync_directory"] == [operation for operation, _ in steps]
    assert steps[0][1].startswith("backup.")
    assert steps[0][1].endswith(".tmp")
    assert {"backup", "other"} == set(disk.list_directory(PATH.parent))


@pytest.mark.parametrize("before", [b"the one before", None])
@pytest.mark.parametrize(
    ("operation", "after", "error"),
    [
        ("pwrite", 0, errno.ENOSPC),
        ("pwrite", 1, errno.ENOSPC),
        ("pwrite", 1, errno.EIO),
        ("fsync", 0, errno.EIO),
        ("rename", 0, errno.EIO),
    ],
)
def test_a_failed_backup_leaves_no_file(operation: str, after: int, error: int, before: bytes | None) -> None:
    """A failed backup leaves no file, and an older backup of the same name stays."""
    files = {PATH.with_name("other"): b""} | ({} if before is None else {PATH: before})
    disk = SimulatedDisk(Random(0), files=files)
    disk.fail(error, operation, after=after)
    with pytest.raises(StorageFullError if error == errno.ENOSPC else StorageError):
        write(PATH, disk)
    assert files == disk.files()


def test_a_crash_keeps_the_previous_backup(tmp_path: Path) -> None:
    """After a crash in any call, the final name has either the complete old backup or the complete new one."""
    counted = SimulatedDisk(Random(0), files={PATH: b"old"})
    write(PATH, counted)
    found = set()
    for after in range(len(counted.calls)):
        for seed in range(10):
            disk = SimulatedDisk(Random(f"{seed}/{after}"), files={PATH: b"old"})
            disk.stop(after=after)
            with pytest.raises(PowerCut):
                write(PATH, disk)
            disk.crash()
            found.add(disk.read(PATH))
    assert found == {b"old", counted.read(PATH)}
    (tmp_path / "backup").write_bytes(counted.read(PATH))
    assert (BACKUP, CHUNKS) == read(tmp_path / "backup")


def test_the_path_must_be_a_file_in_an_existing_directory(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="is a directory; specify a file name"):
        write(tmp_path)
    with pytest.raises(StorageError, match=r"cannot open .*: No such file or directory"):
        write(tmp_path / "missing" / "backup")
    with pytest.raises(StorageError, match=r"cannot open the backup .*: No such file or directory"):
        read(tmp_path / "missing")
    with pytest.raises(StorageError, match="is a directory, not a backup"):
        read(tmp_path)


def test_backup_metadata_ignores_unknown_fields_and_uses_utc() -> None:
    """Later releases may add fields."""
    fields = json.loads(BACKUP.encode()) | {"weather": "fine"}
    assert BACKUP == Backup.decode(json.dumps(fields).encode())
    there = dataclasses.replace(BACKUP, created=BACKUP.created.astimezone(timezone(timedelta(hours=5))))
    assert BACKUP.encode() == there.encode()


@pytest.mark.parametrize("body", [b"", b"[]", b"{}", b'{"cluster_id": 1}'])
def test_invalid_metadata_with_a_valid_checksum_is_damage(
    tmp_path: Path, body: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Backup, "encode", lambda _: body)
    write(tmp_path / "backup")
    with pytest.raises(CorruptionError, match="its metadata is invalid"):
        read(tmp_path / "backup")


def test_a_wrong_digest_is_damage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The digest finds a change that all checksums miss, such as a fault in memory before they were computed."""
    monkeypatch.setattr("replikv.storage.backups._Digest.value", lambda _: bytes(32))
    write(tmp_path / "backup")
    monkeypatch.undo()
    with pytest.raises(CorruptionError, match="does not match the digest"):
        read(tmp_path / "backup")


def test_a_later_format_asks_for_an_upgrade(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A newer format is not damage: the message says to upgrade."""
    with monkeypatch.context() as later:
        later.setattr(backups, "_FORMAT", dataclasses.replace(backups._FORMAT, version=2))
        write(tmp_path / "backup")
    with pytest.raises(StorageError, match="in format 2; this version of replikv reads format 1: upgrade") as caught:
        read(tmp_path / "backup")
    assert not isinstance(caught.value, CorruptionError)
