"""Finds the project's ``.replikv`` directory, where ``Cluster.from_env()`` keeps its data by default.

The CLI imports this module on every run, so it has no heavy imports.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from replikv.project.sandbox import current_sandbox, read_variable

__all__ = ["LOCAL_NODE_DIR", "STATE_DIR", "default_data_dir", "find_state_dir", "holds_data", "parse_path", "state_dir"]

STATE_DIR: Final = ".replikv"
LOCAL_NODE_DIR: Final = "local"
"""The default ``data_dir`` of ``Cluster.from_env()`` is a subdirectory of ``STATE_DIR``.

The subdirectory is named after the node id, or is ``LOCAL_NODE_DIR`` if no address is configured.
"""

PROJECT_MARKERS: Final = (".git", "pyproject.toml")
"""A directory that contains one of these is the root of a project."""


def find_state_dir(*, within_project: bool = False) -> Path | None:
    """Return the nearest ``.replikv`` in the working directory or its parents, or in a test run, its replacement.

    A directory found in a parent must belong to this user or to the owner of the working directory, because anyone
    could have created it in a shared directory such as /tmp.
    """
    here, sandbox = Path.cwd(), current_sandbox()
    if sandbox is not None and sandbox.covers(here):
        return sandbox.directory / STATE_DIR
    with suppress(OSError):
        owners = {here.stat().st_uid, *([os.geteuid()] if hasattr(os, "geteuid") else [])}
        for directory in (here, *here.parents):
            state = directory / STATE_DIR
            if sandbox is not None and sandbox.covers(directory):
                break  # the test changed to a directory of its own inside the project
            if state.is_dir() and (directory == here or state.stat().st_uid in owners):
                return state
            if within_project and any((directory / marker).exists() for marker in PROJECT_MARKERS):
                break
    return None


def state_dir() -> Path:
    """Return the ``.replikv`` directory for ``Cluster.from_env()``, which may not exist yet.

    Unlike the CLI, this does not look above the project's root. Otherwise one stray ``~/.replikv`` would merge all of a
    user's projects into a single cluster.
    """
    return find_state_dir(within_project=True) or Path(STATE_DIR).absolute()


def parse_path(text: str) -> Path:
    """Parse a path that has not been through a shell: remove enclosing quotes, and expand a leading ``~``.

    ``docker run --env-file`` and some other tools pass quotes on literally. Earlier releases kept them, and may have
    stored data under that name. Such a path takes precedence, so an upgrade cannot replace a cluster with an empty one.
    """
    if len(text) > 2 and text[0] == text[-1] in "'\"" and not holds_data(Path(text)):
        text = text[1:-1]
    return Path(os.path.expanduser(text))


def holds_data(path: Path) -> bool:
    """Return whether the path exists and is anything but an empty directory."""
    try:
        return bool(os.listdir(path))
    except OSError:
        return os.path.exists(path)  # a file, or a directory that cannot be listed


def default_data_dir() -> Path | None:
    """Return the data directory that CLI commands use by default: REPLIKV_DATA_DIR, or a peer's in ``.replikv``."""
    if named := (read_variable("REPLIKV_DATA_DIR") or "").strip():
        return parse_path(named)
    with suppress(OSError):
        if (state := find_state_dir()) is not None:
            node = os.environ.get("REPLIKV_NODE")
            found = [path for path in sorted(state.iterdir()) if path.is_dir()]
            return max(found, key=lambda path: (path.name == node, _started_at(path)), default=None)
    return None


def _started_at(data_dir: Path) -> float:
    try:
        return (data_dir / "control.sock").stat().st_mtime
    except OSError:
        return 0.0
