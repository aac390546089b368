"""The pytest plugin that selects a release's tests and applies tests/compatibility.toml to them."""

import ast
import importlib
import json
import tomllib
import traceback
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from . import CONFIGURATION

ROOT = Path(__file__).resolve().parents[2]
"""The release's tree, into which the tools are copied."""

KINDS = ("internals", "wording", "wrong-result", "usage-error")

MARKERS = {"pytest.mark.completeness": "test", "pytest.mark.completeness(last_assertion=True)": "last assertion"}
"""The part of a test that each decorator exempts from the check."""


class Check:
    """Selects the slow tests, and requires every excused test to fail."""

    def __init__(self, release: str, *, complete: bool) -> None:
        configuration = tomllib.loads((ROOT / CONFIGURATION).read_text("utf-8"))
        self.slow = (*configuration.get("manual", ()), *configuration["slow"])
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
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None]:
        try:
            yield
        except AssertionError as error:
            if self.marked.get(item.nodeid.partition("[")[0]) != "last assertion" or not is_last_assertion(item, error):
                raise


class Quick:
    """Selects the tests of the manual, and those that have been edited or removed since the release."""

    def __init__(self, selection: Path) -> None:
        self.manual = tuple(tomllib.loads((ROOT / CONFIGURATION).read_text("utf-8")).get("manual", ()))
        self.unedited: dict[str, list[str]] = json.loads(selection.read_bytes())
        self.modules = (*self.unedited, *(prefix.partition("::")[0] for prefix in self.manual))

    def is_selected(self, test: str) -> bool:
        module, name, *_ = test.partition("[")[0].split("::")
        return test.startswith(self.manual) or (module in self.unedited and name not in self.unedited[module])

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        """Skip the other modules, which would take longer to import than most selections take to run."""
        if collection_path.match("test_*.py") and collection_path.is_relative_to(ROOT):
            return not collection_path.relative_to(ROOT).as_posix().startswith(self.modules) or None
        return None

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        config.hook.pytest_deselected(items=[item for item in items if not self.is_selected(item.nodeid)])
        items[:] = [item for item in items if self.is_selected(item.nodeid)]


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
    """Add the options that tools/compatibility.py passes to the plugin."""
    parser.addoption("--release", help="the release whose excused tests apply")
    parser.addoption("--checkout", type=Path, help="the tree that has the current tests")
    parser.addoption("--complete", action="store_true", help="fail if an entry matches no test")
    parser.addoption("--edited-modules", type=Path, help="a JSON file that lists each edited module's unedited tests")


def pytest_configure(config: pytest.Config) -> None:
    """Verify the imported package and register the check, in the main process and in each xdist worker."""
    package = Path(importlib.import_module("replikv").__file__).resolve().parent
    if package != ROOT / "replikv":
        raise pytest.UsageError(f"the tests import {package} instead of the current package; uninstall that copy")
    config.addinivalue_line("markers", "user_facing: runs in the compatibility check even if it is slow")
    config.addinivalue_line("markers", "portable: likewise; releases up to 0.5.0 do not declare this marker")
    complete = config.option.complete and not hasattr(config, "workerinput")  # a worker sees only some of the tests
    config.pluginmanager.register(Check(config.option.release, complete=complete))
    config.pluginmanager.register(Completeness(config.option.checkout))
    if config.option.edited_modules:
        config.pluginmanager.register(Quick(config.option.edited_modules))
