"""Run a release's tests and manual examples, unedited, against the package in this checkout.

Any other arguments are passed to pytest, with paths relative to the release's tree. tests/compatibility.toml selects
the slow tests and lists the excused failures. This module is also the pytest plugin that applies that file.
"""

from __future__ import annotations

import argparse
import importlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Generator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
"""The checkout when this runs as a program, and the release's tree when it runs as a plugin."""

CURRENT_DIRECTORIES = ("replikv", "tools")
"""These replace the release's directories. The tools generate parts of the package, so the two must match."""

CONFIGURATION = "tests/compatibility.toml"
KINDS = ("internals", "wording", "wrong-result", "usage-error")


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


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options that ``main`` passes to the plugin."""
    parser.addoption("--release", help="the release whose excused tests apply")
    parser.addoption("--complete", action="store_true", help="fail if an entry matches no test")


def pytest_configure(config: pytest.Config) -> None:
    """Verify the imported package and register the check, in the main process and in each xdist worker."""
    package = Path(importlib.import_module("replikv").__file__).resolve().parent
    if package != ROOT / "replikv":
        raise pytest.UsageError(f"the tests import {package} instead of the current package; uninstall that copy")
    config.addinivalue_line("markers", "user_facing: runs in the compatibility check even if it is slow")
    complete = config.option.complete and not hasattr(config, "workerinput")  # a worker sees only some of the tests
    config.pluginmanager.register(Check(config.option.release, complete=complete))


def require_editable_install() -> None:
    """Exit unless a child process imports the current package even if a test replaces its ``PYTHONPATH``."""
    command = [sys.executable, "-I", "-c", "import replikv; print(replikv.__path__[0])"]
    found = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout.strip()
    if not found or Path(found).resolve() != ROOT / "replikv":
        sys.exit(f"child processes would import {found or 'no replikv'}; run `pip install -e {ROOT}` first")


def build_tree(release: str, tree: Path) -> None:
    """Check out the release, with the history that its upgrade tests read, and replace its package."""
    try:
        subprocess.run(["git", "clone", "--quiet", "--shared", "--no-checkout", ROOT, tree], check=True)
        subprocess.run(["git", "-C", tree, "switch", "--quiet", "--detach", release], check=True)
    except (OSError, subprocess.CalledProcessError):
        sys.exit(f"cannot check out release {release}; this needs Git and the full history (git fetch --unshallow)")
    for name in CURRENT_DIRECTORIES:
        shutil.rmtree(tree / name, ignore_errors=True)
        shutil.copytree(ROOT / name, tree / name, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / CONFIGURATION, tree / CONFIGURATION)


def main() -> int:
    """Run the check, and return pytest's exit code."""
    latest = re.findall(r"^\w+", (ROOT / "tests/releases.txt").read_text("utf-8"), re.MULTILINE)[-1]
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--release", default=latest, metavar="COMMIT", help="default: %(default)s, the latest release")
    options, arguments = parser.parse_known_args()
    require_editable_install()
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tools.compatibility", f"--release={options.release}"]
    command += ["--continue-on-collection-errors", "-m", "not long and (not slow or user_facing)"]
    if not arguments and options.release == latest:
        command.append("--complete")
    with tempfile.TemporaryDirectory(prefix="replikv-") as directory:
        tree = Path(directory).resolve()
        build_tree(options.release, tree)
        environment = os.environ | {"PYTHONPATH": str(tree)}
        return subprocess.run([*command, *arguments], cwd=tree, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
