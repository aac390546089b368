"""Keeps a test run away from real clusters and backup locations.

Under pytest, ``python -m unittest`` and ``manage.py test``, a temporary directory replaces the project's ``.replikv``.
An environment variable describes it, so that the servers and CLI commands that a test starts use the same directory.

The variables that lead to a cluster get placeholders, which replikv reads as unset. That includes those that were not
inherited, because a ``.env`` file that the application loads later would fill in any that are missing.

pytest imports this module on every run, so it has no heavy imports.
"""

import atexit
import itertools
import json
import os
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, NamedTuple

from replikv.process.main_thread import MainStack
from replikv.process.variables import parse_boolean

__all__ = ["Sandbox", "current_sandbox", "open_sandbox", "read_variable"]

VARIABLE: Final = "REPLIKV_TEST_SANDBOX"

KEEP_VARIABLE: Final = "REPLIKV_TEST_KEEP_ENV"
"""If this is true, a test run keeps the variables that it inherits."""

_BLANKED: Final = ("MEMBERS", "JOIN", "ADDRESS", "LISTEN", "EXPECT", "LEARNER", "EPHEMERAL", "BACKUP")
"""The variables that lead to other hosts or to a backup location, and those that are invalid without the former."""

_opened: Final[list[tuple[str, dict[str, str]]]] = []
"""The description of each sandbox that this process has opened, and the variables that it replaced. A test may clear
the environment, or restore it to how it was before."""


class Sandbox(NamedTuple):
    """The temporary directory of a test run, and the working directories for which it is used."""

    directory: Path
    roots: list[Path]
    """The project's root and the directory in which the test run started."""
    temporary: list[Path]
    """The directories in which tests create working directories of their own."""

    def covers(self, directory: Path) -> bool:
        """Return whether a ``.replikv`` in this directory would hold the project's data, rather than one test's."""
        for root in self.roots:
            is_scratch = any(directory.is_relative_to(one) for one in self.temporary if one.is_relative_to(root))
            if root.is_relative_to(directory) or (directory.is_relative_to(root) and not is_scratch):
                return True
        return False


def current_sandbox() -> Sandbox | None:
    """Return the sandbox of the test run that this process belongs to, if any.

    pytest opens one through replikv's plugin. unittest and Django's runner get one on the first call.
    """
    if not _opened and (roots := _roots_of_test_runner()):
        open_sandbox(roots)
    _reapply()
    if not (text := _opened[-1][0] if _opened else os.environ.get(VARIABLE)):
        return None
    directory, roots, temporary = json.loads(text)
    return Sandbox(Path(directory), [*map(Path, roots)], [*map(Path, temporary)])


def read_variable(name: str) -> str | None:
    """Return the value of an environment variable, or None if it is not set or holds a test run's placeholder."""
    _reapply()
    value, sandbox = os.environ.get(name), os.environ.get(VARIABLE)
    return None if sandbox and value == _placeholders(json.loads(sandbox)[0]).get(name) else value


def _reapply() -> None:
    """Replace the inherited values again if the sandbox was opened inside ``mock.patch.dict``, which restores them."""
    if _opened and os.environ.get(VARIABLE) != (description := _opened[-1][0]):
        inherited, placeholders = _opened[-1][1], _placeholders(json.loads(description)[0])
        if any(os.environ.get(name) == inherited[name] for name in inherited.keys() & placeholders.keys()):
            reverted = {name: value for name, value in placeholders.items() if os.getenv(name) == inherited.get(name)}
            os.environ.update(reverted | {VARIABLE: description})


def _placeholders(directory: str) -> dict[str, str]:
    """Return the placeholders. An application that reads REPLIKV_DATA_DIR itself gets the sandbox's default."""
    data_dir = os.path.join(directory, ".replikv", "local")
    return {f"REPLIKV_{name}": "" for name in _BLANKED} | {"REPLIKV_DATA_DIR": data_dir}


def _roots_of_test_runner() -> list[Path]:
    """Return the project's directories if this process is ``python -m unittest`` or Django's ``manage.py test``.

    A test may have changed the working directory by now. However, Python and the test runner put the directory that
    they started in at the front of ``sys.path``, ahead of the standard library's zip file.
    """
    main = getattr(getattr(sys.modules.get("__main__"), "__spec__", None), "name", None)
    is_django = sys.argv[1:2] == ["test"] and _is_django_cli()
    if main != "unittest.__main__" and not is_django:
        return []
    front = itertools.takewhile(lambda entry: not entry.endswith(".zip"), sys.path)
    # A console script such as ``django-admin`` does not have its working directory on the path.
    return [*map(Path, front), *([Path.cwd()] if is_django else [])] or [Path.cwd()]


def _is_django_cli() -> bool:
    """Return whether this process runs Django's CLI, as opposed to a script that only calls ``django.setup()``."""
    return "django.core.management" in sys.modules and (
        MainStack().runs("django.core.management:execute")
        or "django.core.management.commands.test" in sys.modules  # started by ``call_command``
        # The stack shows nothing yet if the script imports the application before it calls Django.
        or hasattr(sys.modules.get("__main__"), "execute_from_command_line")
        or Path(sys.argv[0]).stem == "manage"
    )


def open_sandbox(roots: Iterable[Path], temporary: Iterable[Path] = ()) -> Callable[[], None]:
    """Open a new sandbox for this process and its children, and return a function that restores the environment.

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

    description = json.dumps(
        [
            directory,
            [os.path.realpath(root) for root in roots],
            [os.path.realpath(one) for one in (Path(tempfile.gettempdir()), *temporary)],
        ]
    )
    variables = _placeholders(directory)
    if parse_boolean(os.environ.get(KEEP_VARIABLE, "").strip()):  # only an outer sandbox's placeholders are replaced
        variables = {name: value for name, value in variables.items() if os.environ.get(name) != read_variable(name)}
    variables[VARIABLE] = description
    inherited = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    _opened.append((description, inherited))

    def close() -> None:
        _opened.pop()
        for name in variables:
            os.environ.pop(name, None)
        os.environ.update(inherited)

    return close
