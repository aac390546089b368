"""Run a release's tests and manual examples, unedited, against the package in this checkout.

Any other arguments are passed to pytest, with paths relative to the release's tree. tests/compatibility.toml selects
the slow tests and lists the excused failures. This module is also the pytest plugin that applies that file.

Tests with the ``completeness`` marker are left out, because any addition fails them. A comparison of the names in the
two packages detects the removals that those tests would have found.
"""

from __future__ import annotations

import argparse
import ast
import importlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
import traceback
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
"""The checkout when this runs as a program, and the release's tree when it runs as a plugin."""

CURRENT_DIRECTORIES = ("replikv", "tools")
"""These replace the release's directories. The tools generate parts of the package, so the two must match."""

CONFIGURATION = "tests/compatibility.toml"
KINDS = ("internals", "wording", "wrong-result", "usage-error")

MARKERS = {"pytest.mark.completeness": "test", "pytest.mark.completeness(last_assertion=True)": "last assertion"}
"""The part of a test that each decorator exempts from the check."""


class Check:
    """Selects the slow tests, and requires every excused test to fail."""

    def __init__(self, release: str, *, complete: bool) -> None:
        configuration = tomllib.loads((ROOT / CONFIGURATION).read_text("utf-8"))
        self.slow = tuple(configuration["slow"])
        self.complete = complete
        self.reasons: dict[str, str] = {}
        for test, entry in configuration.get("excused", {}).get(release, {}).items():
            match list(entry.items()) if isinstance(entry, dict) else None:
                case [(kind, str(explanation))] if kind in KINDS and explanation.strip():
                    self.reasons[test] = f"excused in {CONFIGURATION} ({kind}): {explanation}"
                case _:
                    raise pytest.UsageError(f"{test} needs an explanation and one kind of reason: {', '.join(KINDS)}")
        self.unused = {*self.reasons, *self.slow}

    def entry_for(self, test: str) -> str:
        return test if test in self.reasons else test.partition("[")[0]

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        if item.nodeid.startswith(self.slow):
            item.add_marker("user_facing")
        if reason := self.reasons.get(self.entry_for(item.nodeid)):
            item.add_marker(pytest.mark.xfail(reason=reason, strict=True))

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
        report = yield
        if reason := self.reasons.get(report.nodeid):
            if report.failed:
                report.outcome, report.longrepr = "skipped", (report.nodeid, 1, reason)
            elif report.passed:
                report.outcome, report.longrepr = "failed", f"{report.nodeid} can be imported, but is {reason}"
        return report

    def pytest_collectreport(self, report: pytest.CollectReport | pytest.TestReport) -> None:
        self.unused -= {self.entry_for(report.nodeid), *filter(report.nodeid.startswith, self.slow)}

    pytest_runtest_logreport = pytest_collectreport

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self.complete and self.unused:
            session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self.complete:
            for entry in sorted(self.unused):
                terminalreporter.line(f"ERROR {entry} matches no test that ran; update {CONFIGURATION}", red=True)


class Completeness:
    """Leaves out the tests that have the ``completeness`` marker in the release or in the checkout."""

    def __init__(self, checkout: Path) -> None:
        self.marked = dict(marked_tests(ROOT)) | dict(marked_tests(checkout))

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        left_out = {item for item in items if self.marked.get(item.nodeid.partition("[")[0]) == "test"}
        config.hook.pytest_deselected(items=list(left_out))
        items[:] = [item for item in items if item not in left_out]

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None, None, None]:
        try:
            yield
        except AssertionError as error:
            if self.marked.get(item.nodeid.partition("[")[0]) != "last assertion" or not is_last_assertion(item, error):
                raise


def functions_in(path: Path) -> dict[str, ast.FunctionDef | ast.AsyncFunctionDef]:
    """Return a module's top-level functions by name."""
    body = ast.parse(path.read_bytes()).body
    return {node.name: node for node in body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}


def marked_tests(tree: Path) -> Iterator[tuple[str, str]]:
    """Yield the ID of each completeness check, and the part to ignore. Parsing is much faster than collecting."""
    for path in (tree / "tests").rglob("test_*.py"):
        if b"completeness" in path.read_bytes():
            for name, function in functions_in(path).items():
                for decorator in MARKERS.keys() & map(ast.unparse, function.decorator_list):
                    yield f"{path.relative_to(tree).as_posix()}::{name}", MARKERS[decorator]


def is_last_assertion(item: pytest.Item, error: AssertionError) -> bool:
    """Return whether the test's last statement raised the error itself, and not in a function that it calls."""
    last = functions_in(item.path)[item.name.partition("[")[0]].body[-1]
    *_, (frame, line) = traceback.walk_tb(error.__traceback__)
    in_last = Path(frame.f_code.co_filename) == item.path and last.lineno <= line <= (last.end_lineno or 0)
    return in_last and isinstance(last, ast.Assert)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options that ``main`` passes to the plugin."""
    parser.addoption("--release", help="the release whose excused tests apply")
    parser.addoption("--checkout", type=Path, help="the tree that has the current tests")
    parser.addoption("--complete", action="store_true", help="fail if an entry matches no test")


def pytest_configure(config: pytest.Config) -> None:
    """Verify the imported package and register the check, in the main process and in each xdist worker."""
    package = Path(importlib.import_module("replikv").__file__).resolve().parent
    if package != ROOT / "replikv":
        raise pytest.UsageError(f"the tests import {package} instead of the current package; uninstall that copy")
    config.addinivalue_line("markers", "user_facing: runs in the compatibility check even if it is slow")
    complete = config.option.complete and not hasattr(config, "workerinput")  # a worker sees only some of the tests
    config.pluginmanager.register(Check(config.option.release, complete=complete))
    config.pluginmanager.register(Completeness(config.option.checkout))


def require_editable_install() -> None:
    """Exit unless a child process imports the current package even if a test replaces its ``PYTHONPATH``."""
    command = [sys.executable, "-I", "-c", "import replikv; print(replikv.__path__[0])"]
    found = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout.strip()
    if not found or Path(found).resolve() != ROOT / "replikv":
        sys.exit(f"child processes would import {found or 'no replikv'}; run `pip install -e {ROOT}` first")


def check_out(release: str, tree: Path) -> None:
    """Check out the release, with the history that its upgrade tests read."""
    try:
        subprocess.run(["git", "clone", "--quiet", "--shared", "--no-checkout", ROOT, tree], check=True)
        subprocess.run(["git", "-C", tree, "switch", "--quiet", "--detach", release], check=True)
    except (OSError, subprocess.CalledProcessError):
        sys.exit(f"cannot check out release {release}; this needs Git and the full history (git fetch --unshallow)")


def replace_package(tree: Path) -> None:
    """Copy the current package, tools and configuration into the release's tree."""
    for name in CURRENT_DIRECTORIES:
        shutil.rmtree(tree / name, ignore_errors=True)
        shutil.copytree(ROOT / name, tree / name, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / CONFIGURATION, tree / CONFIGURATION)


def names_in(tree: Path, inventory: str) -> set[str]:
    """Return the public names, log events and metrics of the package in a tree."""
    command = [sys.executable, "-m", inventory]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tree), str(ROOT / "tests")])}
    done = subprocess.run(command, cwd=tree, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        sys.exit(f"{inventory} cannot list the names in {tree / 'replikv'}; see the error above")
    return set(done.stdout.splitlines())


def compare_names(release_tree: Path) -> list[str]:
    """Return an error for each released name that is gone without an explanation, and for each stale explanation."""
    configuration = tomllib.loads((ROOT / CONFIGURATION).read_text("utf-8"))
    if not (inventory := configuration.get("inventory")):
        return []
    removed = names_in(release_tree, inventory) - names_in(ROOT, inventory)
    retired = {name for name, explanation in configuration.get("retired", {}).items() if explanation}
    return [
        *(f"'{name}' was removed or renamed; restore it" for name in sorted(removed - retired)),
        *(f"'{name}' was not removed since the release; update {CONFIGURATION}" for name in sorted(retired - removed)),
    ]


def main() -> int:
    """Run the check, and return pytest's exit code, or 1 if only the comparison of names fails."""
    latest = re.findall(r"^\w+", (ROOT / "tests/releases.txt").read_text("utf-8"), re.MULTILINE)[-1]
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--release", default=latest, metavar="COMMIT", help="default: %(default)s, the latest release")
    options, arguments = parser.parse_known_args()
    require_editable_install()
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tools.compatibility", f"--release={options.release}"]
    command += [f"--checkout={ROOT}", "--continue-on-collection-errors", "-m", "not long and (not slow or user_facing)"]
    if not arguments and options.release == latest:
        command.append("--complete")
    with tempfile.TemporaryDirectory(prefix="replikv-") as directory:
        tree = Path(directory).resolve()
        check_out(options.release, tree)
        errors = compare_names(tree) if options.release == latest else []
        replace_package(tree)
        environment = os.environ | {"PYTHONPATH": str(tree)}
        status = subprocess.run([*command, *arguments], cwd=tree, env=environment, check=False).returncode
    sys.stderr.writelines(f"ERROR {error}\n" for error in errors)
    return status or int(bool(errors))


if __name__ == "__main__":
    sys.exit(main())
