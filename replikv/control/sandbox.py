"""Keeps a test run away from the project's development cluster.

During a test run, a temporary directory replaces the project's ``.replikv``. The sandbox is described in an environment
variable, so that the servers and CLI commands that a test starts use the same directory as the test itself.

pytest imports this module on every run, so it has no heavy imports.
"""

from __future__ import annotations

import atexit
import json
import os
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, NamedTuple

__all__ = ["Sandbox", "current_sandbox", "open_sandbox"]

VARIABLE: Final = "REPLIKV_TEST_SANDBOX"

CLUSTER_VARIABLES: Final = tuple(
    f"REPLIKV_{name}" for name in ("NODE", "MEMBERS", "JOIN", "EXPECT", "ADDRESS", "LISTEN", "EPHEMERAL", "BACKUP")
)
"""The variables that could lead a sandboxed peer to the development cluster or its backups."""


class Sandbox(NamedTuple):
    """The temporary directory of a test run, and the working directories for which it is used."""

    directory: Path
    roots: list[Path]
    """The project's root and the directory in which the test run started."""
    temporary: list[Path]
    """The directories in which tests create working directories of their own."""
    inherited: dict[str, str]
    """The ``CLUSTER_VARIABLES`` that were set when the test run started, which describe the development cluster."""

    def covers(self, directory: Path) -> bool:
        """Return whether a ``.replikv`` in this directory would hold the project's data, rather than one test's."""
        for root in self.roots:
            is_scratch = any(directory.is_relative_to(one) for one in self.temporary if one.is_relative_to(root))
            if root.is_relative_to(directory) or (directory.is_relative_to(root) and not is_scratch):
                return True
        return False


def current_sandbox() -> Sandbox | None:
    """Return the sandbox of the test run that this process belongs to, if any.

    pytest opens one through replikv's plugin. Test runners without plugins get one on the first call.
    """
    if VARIABLE not in os.environ and _is_test_runner():
        open_sandbox([Path.cwd()])
    if not (text := os.environ.get(VARIABLE)):
        return None
    directory, roots, temporary, inherited = json.loads(text)
    return Sandbox(Path(directory), [*map(Path, roots)], [*map(Path, temporary)], inherited)


def _is_test_runner() -> bool:
    """Return whether this process is ``python -m unittest`` or Django's ``manage.py test``."""
    main = getattr(getattr(sys.modules.get("__main__"), "__spec__", None), "name", None)
    return main == "unittest.__main__" or (sys.argv[1:2] == ["test"] and "django.core.management" in sys.modules)


def open_sandbox(roots: Iterable[Path], temporary: Iterable[Path] = ()) -> Callable[[], None]:
    """Open a new sandbox for this process and its children, and return a function that restores the previous one.

    The directory is removed at process exit, after any cluster that is still running has shut down.
    """
    import shutil  # noqa: PLC0415  # the CLI does not need these
    import tempfile  # noqa: PLC0415

    previous, pid = os.environ.get(VARIABLE), os.getpid()
    # The directory of a pytest-xdist worker is inside its controller's, which cleans up even if the worker is killed.
    outer = json.loads(previous)[0] if previous else ""
    directory = tempfile.mkdtemp(prefix="replikv-test-", dir=outer if os.access(outer, os.W_OK) else None)

    @atexit.register
    def remove() -> None:
        if os.getpid() == pid:
            shutil.rmtree(directory, ignore_errors=True)

    os.environ[VARIABLE] = json.dumps(
        [
            directory,
            [os.path.realpath(root) for root in roots],
            [os.path.realpath(one) for one in (Path(tempfile.gettempdir()), *temporary)],
            {name: os.environ[name] for name in CLUSTER_VARIABLES if name in os.environ},
        ]
    )

    def close() -> None:
        os.environ.pop(VARIABLE, None)
        if previous is not None:
            os.environ[VARIABLE] = previous

    return close
