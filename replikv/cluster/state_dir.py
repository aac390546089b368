"""Creates the data directory, keeps the default one out of Git, and warns if it would end up in an sdist.

The directory holds the cluster's secret and everything in the map, which may include passwords.
"""

import contextlib
import errno
import fnmatch
import os
import sys
import tomllib
from pathlib import Path

from replikv.errors import StorageError
from replikv.process.logs import get_logger
from replikv.storage.filesystem import OsFileSystem
from replikv.storage.ownership import write_file

__all__ = ["create_for_workers", "prepare_state_dir"]


def create_for_workers(data_dir: Path, owner: tuple[int, int]) -> None:
    """Create a missing directory for the user and group that this process's workers will run as. Blocks.

    Everything that root creates inside the directory gets the same owner (see ``storage/ownership.py``).
    """
    missing = [path for path in (data_dir, *data_dir.parents) if not os.path.lexists(path)]
    if sys.platform != "win32" and missing:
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
    with contextlib.suppress(OSError, ValueError, TypeError, AttributeError):  # hatchling would reject the project too
        if project := _nearest(state.parent, "pyproject.toml"):
            _warn_if_packed(state, project)


def _warn_if_packed(state: Path, project: Path) -> None:
    """Warn if the project is built with hatchling, and its source distribution would contain the directory.

    hatchling packs every file that the project's own ``.gitignore`` does not exclude, and never reads nested ones.
    The other build backends either respect ``.replikv/.gitignore`` or include only what the project lists.
    """
    config, path = tomllib.loads(project.read_text("utf-8")), state.relative_to(project.parent)
    build = config.get("tool", {}).get("hatch", {}).get("build", {})
    sdist = build | build.get("targets", {}).get("sdist", {})
    # A new file would hide the rules of one further up from hatchling, which reads only the nearest.
    ignore = _nearest(project.parent, ".gitignore") or project.with_name(".gitignore")
    excluded = sdist.get("exclude", []) + (ignore.read_text("utf-8").splitlines() if ignore.exists() else [])
    included = sdist.get("only-include") or sdist.get("packages") or sdist.get("include") or ["*"]
    is_hatchling = config.get("build-system", {}).get("build-backend") == "hatchling.build"
    if is_hatchling and _matches(path, included) and not _matches(path, excluded):
        reason = f"hatchling would pack {state}, which holds the cluster's secret; add the line .replikv/ to {ignore}"
        get_logger("startup").warning("data directory not excluded from sdist", reason=reason)


def _matches(path: Path, patterns: list[str]) -> bool:
    """Return whether a Git-style pattern matches the directory or one of its parents. Negations are not applied."""
    names = [name for p in (path, *path.parents[:-1]) for name in (p.name, f"{p}", f"{p}/", f"/{p}", f"/{p}/")]
    return any(fnmatch.filter(names, pattern.rstrip("/ ")) for pattern in patterns)


def _nearest(start: Path, name: str) -> Path | None:
    """Return the nearest file with this name in the directory or its parents, up to the root of the repository."""
    for directory in (start, *start.parents):
        if os.path.isfile(directory / name):
            return directory / name
        if os.path.exists(directory / ".git"):
            break
    return None
