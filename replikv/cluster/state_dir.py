"""Creates the data directory, and keeps the default one out of version control and source distributions.

The directory holds the cluster's secret and everything in the map, which may include passwords.
"""

from __future__ import annotations

import contextlib
import errno
import os
from pathlib import Path
from typing import Final

from replikv.errors import StorageError
from replikv.process.logs import get_logger
from replikv.project.directory import STATE_DIR
from replikv.storage.filesystem import OsFileSystem
from replikv.storage.ownership import open_file, write_file
from replikv.storage.system_calls import try_lock

__all__ = ["create_for_workers", "prepare_state_dir"]

IGNORE_RULE: Final = f"# replikv's data, which includes the cluster's secret\n{STATE_DIR}/\n".encode()


def create_for_workers(data_dir: Path, owner: tuple[int, int]) -> None:
    """Create a missing directory for the user and group that this process's workers will run as. Blocks.

    Everything that root creates inside the directory gets the same owner (see ``storage/ownership.py``).
    """
    if missing := [path for path in (data_dir, *data_dir.parents) if not os.path.lexists(path)]:
        with contextlib.suppress(OSError):  # reported when the directory is opened
            missing[-1].mkdir(0o700)
            os.chown(missing[-1], *owner, follow_symlinks=False)


def prepare_state_dir(data_dir: Path) -> None:
    """Create a data directory inside ``.replikv``. Blocks. Raises StorageError."""
    state = data_dir.parent
    try:
        OsFileSystem().make_directory(data_dir)
        if not os.access(data_dir, os.W_OK, effective_ids=os.access in os.supports_effective_ids):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
    except (StorageError, OSError) as exc:
        reason = getattr(exc.__cause__ or exc, "strerror", exc)
        raise StorageError(
            f"cannot write to the default data directory {data_dir}: {reason}; set REPLIKV_DATA_DIR to a directory that"
            " this user can write to"
        ) from exc
    with contextlib.suppress(OSError):
        if not (state / ".gitignore").exists():
            write_file(state / ".gitignore", b"*\n")
    _exclude_from_sdist(state)


def _exclude_from_sdist(state: Path) -> None:
    """Add the directory to the project's ``.gitignore`` if the project is built with hatchling.

    hatchling packs every file that the project's own ``.gitignore`` does not exclude, and never reads nested ones.
    The other build backends either respect ``.replikv/.gitignore`` or include only what the project lists.
    """
    project, ignore = _nearest(state.parent, "pyproject.toml"), None
    try:
        if project is None or b"hatchling" not in project.read_bytes():
            return
        # A new file would hide the rules of one further up from hatchling, which reads only the nearest.
        ignore = _nearest(project.parent, ".gitignore") or project.with_name(".gitignore")
        with open(ignore, "a+b", opener=lambda name, flags: open_file(name, flags, 0o666)) as file:
            if not try_lock(file.fileno()):  # workers start together, and another one is doing the same
                return
            file.seek(0)
            if _is_ignored(state.relative_to(ignore.parent), rules := file.read()):
                return
            file.write(b"\n" + IGNORE_RULE if rules else IGNORE_RULE)
    except OSError as exc:
        # A read-only checkout is a deployment, from which nobody builds a distribution.
        get_logger("startup").debug("cannot update .gitignore", path=str(ignore), reason=str(exc))
        return
    get_logger("startup").info("data directory added to .gitignore", path=str(ignore))


def _is_ignored(state: Path, rules: bytes) -> bool:
    """Return whether a rule names the whole directory. A broader rule is not recognized, which only adds a line."""
    patterns = {line.strip().rstrip("/*") for line in os.fsdecode(rules).splitlines()}
    return bool(patterns & {STATE_DIR, f"**/{STATE_DIR}", state.as_posix(), f"/{state.as_posix()}"})


def _nearest(start: Path, name: str) -> Path | None:
    """Return the nearest file with this name in the directory or its parents, up to the root of the repository."""
    for directory in (start, *start.parents):
        if os.path.isfile(directory / name):
            return directory / name
        if os.path.exists(directory / ".git"):
            break
    return None
