"""The file with the identity of a data directory."""

import json
import zlib
from pathlib import Path

import pytest

from replikv.errors import CorruptionError, StorageError
from replikv.storage.base import Identity
from replikv.storage.filesystem import OsFileSystem
from replikv.storage.meta import read_incarnation, read_meta, remove_incarnation, write_incarnation, write_meta

IDENTITY = Identity("cluster", "ä", "incarnation", "10.0.0.1:7001", "0.0.0.0:7001")


def test_an_identity_round_trips(tmp_path: Path) -> None:
    """``read_meta`` returns None if the file does not exist."""
    assert read_meta(OsFileSystem(), tmp_path) is None
    write_meta(OsFileSystem(), tmp_path, IDENTITY)
    assert IDENTITY == read_meta(OsFileSystem(), tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["meta"]


def test_any_changed_byte_in_meta_is_damage(tmp_path: Path) -> None:
    """A peer that started with a different identity could vote twice."""
    write_meta(OsFileSystem(), tmp_path, IDENTITY)
    path = tmp_path / "meta"
    whole = path.read_bytes()
    for position in range(len(whole)):
        path.write_bytes(whole[:position] + bytes([whole[position] ^ 1]) + whole[position + 1 :])
        with pytest.raises(CorruptionError) as caught:
            read_meta(OsFileSystem(), tmp_path)
        assert str(path) == caught.value.file


@pytest.mark.parametrize("line", [b"", b"{}", b"[1]", b'{"format":1}', b'{"format":1,"more":2}'])
def test_invalid_content_with_a_valid_checksum_is_damage(tmp_path: Path, line: bytes) -> None:
    (tmp_path / "meta").write_bytes(b"%b\ncrc32 %08x\n" % (line, zlib.crc32(line)))
    with pytest.raises(CorruptionError):
        read_meta(OsFileSystem(), tmp_path)


def test_a_newer_format_is_reported_with_its_number(tmp_path: Path) -> None:
    """A newer format may have any fields. Only the two-line layout is fixed."""
    line = json.dumps({"format": 7, "something": "new"}).encode()
    (tmp_path / "meta").write_bytes(b"%b\ncrc32 %08x\n" % (line, zlib.crc32(line)))
    with pytest.raises(StorageError, match=r"format 7.*format 1"):
        read_meta(OsFileSystem(), tmp_path)


def test_an_incarnation_round_trips_and_can_be_removed(tmp_path: Path) -> None:
    """Removing a missing incarnation file does nothing."""
    filesystem = OsFileSystem()
    assert read_incarnation(filesystem, tmp_path) is None
    remove_incarnation(filesystem, tmp_path)
    write_incarnation(filesystem, tmp_path, "drawn")
    assert "drawn" == read_incarnation(filesystem, tmp_path)
    assert ["incarnation"] == [path.name for path in tmp_path.iterdir()]
    assert b"drawn\ncrc32 " == (tmp_path / "incarnation").read_bytes()[:12]
    remove_incarnation(filesystem, tmp_path)
    assert read_incarnation(filesystem, tmp_path) is None
    assert [] == list(tmp_path.iterdir())


def test_any_changed_byte_in_the_incarnation_file_is_damage(tmp_path: Path) -> None:
    """Other peers may already know the incarnation, so the peer must not start with a different one."""
    write_incarnation(OsFileSystem(), tmp_path, "drawn")
    path = tmp_path / "incarnation"
    whole = path.read_bytes()
    for position in range(len(whole)):
        path.write_bytes(whole[:position] + bytes([whole[position] ^ 1]) + whole[position + 1 :])
        with pytest.raises(CorruptionError) as caught:
            read_incarnation(OsFileSystem(), tmp_path)
        assert str(path) == caught.value.file
