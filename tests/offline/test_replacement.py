"""Replacing a data directory keeps the old data available, even if the replacement is interrupted."""

from pathlib import Path

import pytest
from support.systems import LINUX

from replikv.errors import ConfigurationError, DataDirInUseError, StorageError
from replikv.offline.recover import Replacement, check_replaceable, discard_leftovers, settle
from replikv.storage.filesystem import OsFileSystem

FILES = OsFileSystem()


def fill(path: Path, content: str) -> None:
    path.mkdir()
    (path / "content").write_text(content)


def contents(parent: Path) -> dict[str, str]:
    """Name of each directory -> the content of its file."""
    return {path.name: (path / "content").read_text() for path in parent.iterdir()}


def test_a_replacement_keeps_the_old_directory(tmp_path: Path) -> None:
    """The old directory gets a name that begins with its own, so both are listed together."""
    directory = tmp_path / "a"
    replacement = Replacement(FILES, directory, "T")
    fill(directory, "old")
    fill(replacement.new, "new")
    replacement.swap()
    assert {"a": "new", "a.before-recover-T": "old"} == contents(tmp_path)


@pytest.mark.parametrize(
    ("found", "left"),
    [
        ({"a": "old"}, {"a": "old"}),
        ({"a": "old", "a.recovering-T": "half"}, {"a": "old"}),
        ({"a.recovering-T": "new", "a.before-recover-T": "old"}, {"a": "old"}),
        ({"a": "new", "a.before-recover-T": "old"}, {"a": "new", "a.before-recover-T": "old"}),
        (
            {
                "a.before-recover-S": "older",
                "a.before-recover-T": "old",
                "a.recovering-T": "new",
                "ab.recovering-T": "b",
            },
            {"a.before-recover-S": "older", "a": "old", "ab.recovering-T": "b"},
        ),
    ],
)
def test_an_interrupted_replacement_is_rolled_back(tmp_path: Path, found: dict[str, str], left: dict[str, str]) -> None:
    """The data gets its old name again, unless the replacement was complete. Other directories are not touched."""
    for name, content in found.items():
        fill(tmp_path / name, content)
    settle(FILES, tmp_path / "a")
    discard_leftovers(FILES, tmp_path / "a")
    for lock in tmp_path.glob("*/lock"):
        lock.unlink()
    assert left == contents(tmp_path)


def test_a_directory_created_meanwhile_prevents_the_rollback(tmp_path: Path) -> None:
    """If another process created the directory between the two renames, nothing is changed, and the error says where
    the data is.
    """
    found = {"a": "somebody's", "a.recovering-T": "new", "a.before-recover-T": "old"}
    for name, content in found.items():
        fill(tmp_path / name, content)
    with pytest.raises(StorageError, match=r"the data is in .*a\.before-recover-T; stop the process that uses"):
        settle(FILES, tmp_path / "a")
    assert found == contents(tmp_path)


def test_a_directory_that_is_made_between_the_renames_is_not_overwritten(tmp_path: Path) -> None:
    """The second rename fails, and the error says where the data is."""

    class Hasty(OsFileSystem):
        def sync_directory(self, path: Path) -> None:
            if not (tmp_path / "a").exists():
                fill(tmp_path / "a", "somebody's")

    fill(tmp_path / "a", "old")
    replacement = Replacement(Hasty(), tmp_path / "a", "T")
    fill(replacement.new, "new")
    with pytest.raises(StorageError, match=r"its data is in .*a\.before-recover-T, unchanged"):
        replacement.swap()
    assert {"a": "somebody's", "a.recovering-T": "new", "a.before-recover-T": "old"} == contents(tmp_path)


def test_a_kept_directory_is_never_overwritten(tmp_path: Path) -> None:
    """This could otherwise happen if two replacements had the same timestamp."""
    fill(tmp_path / "a", "old")
    replacement = Replacement(FILES, tmp_path / "a", "T")
    replacement.kept.mkdir()
    with pytest.raises(StorageError, match="already exists"):
        replacement.swap()
    assert "old" == (tmp_path / "a" / "content").read_text()


def test_a_replacement_in_progress_is_locked(tmp_path: Path) -> None:
    """Between the two renames the directory is missing, but its lock still protects the data."""
    fill(tmp_path / "a.recovering-T", "new")
    fill(tmp_path / "a.before-recover-T", "old")
    lock = FILES.open(tmp_path / "a.before-recover-T" / "lock", create=True)
    assert lock.try_lock()
    with pytest.raises(DataDirInUseError, match="another process"):
        settle(FILES, tmp_path / "a")
    lock.close()
    assert not (tmp_path / "a").exists()


def test_a_mount_point_cannot_be_replaced(tmp_path: Path) -> None:
    """This is detected before anything is changed, and the error explains how to proceed."""
    check_replaceable(tmp_path)
    with pytest.raises(ConfigurationError, match=r"mount point.*copy"):
        check_replaceable(Path("/proc" if LINUX else tmp_path.anchor))
