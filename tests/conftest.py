"""Settings and fixtures for the whole suite. CONTRIBUTING.md describes its tiers."""

import gc
import os
import random
import shutil
import signal
import sys
import threading
from collections import defaultdict
from collections.abc import Generator, Iterator

import pytest
import structlog
import trio
from hypothesis import HealthCheck, settings
from support.ports import port_block
from support.systems import LINUX, WINDOWS, WINE
from support.tiers import assign_tiers

from replikv.bridge.loop import PeerLoop
from replikv.demo import ports
from replikv.peer.system import SYSTEM, System
from replikv.process import threads
from replikv.project.directory import STATE_DIR
from replikv.project.sandbox import current_sandbox

pytest_plugins = ["support.watchdog"]

LONG_TIMEOUT_S = 3600

SOAK_AND_SCALE_TESTS = {
    "test_all_invariants_hold_for_many_seeds",
    "test_resource_use_does_not_grow_in_a_soak",
}
"""The only test functions that may run all of their cases in the long tier. Any other would rot between releases."""

SYSTEM_MARKERS = {
    "linux": (not LINUX, "needs Linux"),
    "posix": (WINDOWS, "needs Linux or macOS"),
    "not_in_wine": (WINE, "cannot run under Wine"),
}
"""For each marker that restricts a test to some systems: whether the test is skipped here, and why."""

# The tests start hundreds of processes. Without bytecode files, each of them compiles the whole package again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Many tests start a newcomer's programs outside the sandbox, which must run even if this suite is a service or a pod.
os.environ.pop("SYSTEMD_EXEC_PID", None)
os.environ.pop("KUBERNETES_SERVICE_HOST", None)

# As in the simulator: with the default threshold, the collector takes 7% of the time of tests that run whole clusters.
gc.set_threshold(20_000)

# A shell ignores SIGINT in its background jobs. Unless this process has a handler, the processes that the tests start
# inherit that, and cannot be interrupted.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# A busy machine takes longer than any deadline for one example, or for making some. The timeout of each test finds
# endless loops.
settings.register_profile("replikv", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=True)
settings.load_profile("replikv")


def pytest_configure(config: pytest.Config) -> None:
    """Give each xdist worker its own ports, and let ``--hypothesis-seed`` choose other examples."""
    if config.getoption("--hypothesis-seed") is not None:
        settings.register_profile("seeded", settings.get_profile("replikv"), derandomize=False, database=None)
        settings.load_profile("seeded")
    if worker := getattr(config, "workerinput", None):
        index = int(worker["workerid"].removeprefix("gw")) % worker["workercount"]  # replacements get higher numbers
        ports.CANDIDATES = port_block(index, worker["workercount"]) or ports.CANDIDATES


@pytest.hookimpl(tryfirst=True)  # before other plugins reorder the tests
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Run long cases only if ``-m`` names them, even those of a slow test, and skip what this system cannot run."""
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: item.path)  # xdist needs the same order in all workers
    if "long" not in config.option.markexpr:
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("long")])
        items[:] = [item for item in items if not item.get_closest_marker("long")]
    for item in items:
        if item.get_closest_marker("long"):
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S))
        for name, (is_skipped, summary) in SYSTEM_MARKERS.items():
            if is_skipped and (marker := item.get_closest_marker(name)):
                item.add_marker(pytest.mark.skip(reason=f"{summary}: {marker.args[0]}"))


def tier_errors(nodes: list[pytest.Item | pytest.Collector]) -> Iterator[str]:
    """Assign the cases of each test function to their tiers, and yield any mistakes in its markers."""
    functions = defaultdict(list)
    for node in nodes:
        if isinstance(node, pytest.Function):
            functions[node.originalname].append(node)
    for name, cases in functions.items():
        try:
            assign_tiers(cases)
        except ValueError as error:
            yield f"{name}: {error}"
        if name not in SOAK_AND_SCALE_TESTS and all(case.get_closest_marker("long") for case in cases):
            yield f"{name}: give every test a case in the fast or slow tier"


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Each worker of xdist begins at another place in a folder, and then finds the bytecode that the others wrote.

    In a new tree, all workers would otherwise rewrite the assertions of the same module at the same time. This hook
    also sees every case of a test before any is deselected, so it assigns tiers and rejects tests that CI never runs.
    """
    report = yield
    if errors := list(tier_errors(report.result)):
        report.outcome, report.result, report.longrepr = "failed", [], "\n".join(errors)
    worker = getattr(collector.config, "workerinput", None)
    if worker and isinstance(collector, pytest.Dir):
        first = len(report.result) * int(worker["workerid"].removeprefix("gw")) // worker["workercount"]
        report.result = report.result[first:] + report.result[:first]
    return report


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Hide the collected tests from the garbage collector, which would pause each full collection to walk them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.fixture(autouse=True, scope="module")
def _freeze_survivors() -> Iterator[None]:
    """Likewise hide what outlives a module, such as imports and caches, so that ``gc.collect()`` stays cheap."""
    yield
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="module")
def _no_default_data() -> None:
    """Remove the data that earlier modules left in the sandbox, where ``from_env()`` and the CLI would find it."""
    shutil.rmtree(current_sandbox().directory / STATE_DIR, ignore_errors=True)


@pytest.fixture(autouse=True)
def _structlog_defaults() -> Iterator[None]:
    """Reset structlog after each test: ``capture_logs`` leaves it configured, and later log lines miss ``logging``."""
    yield
    structlog.reset_defaults()


@pytest.fixture(autouse=True)
def _no_earlier_loop() -> None:
    """Wait for the peers' thread of an earlier test to exit, which it does shortly after its last cluster has closed.

    All of trio's event loops share one random generator, so that thread would reorder the tasks of a seeded test.
    """
    if PeerLoop._shared is None:
        for thread in threading.enumerate():
            if thread.name == "replikv peers":
                thread.join(1)


@pytest.fixture(autouse=True)
def _seeded_chance(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Under a virtual clock, election timeouts and the order of tasks are the same in each run of a test.

    Otherwise a rare series of split votes fails a test that expects a leader in time. ``--replikv-seed`` tries others.
    """
    if "autojump_clock" in request.fixturenames:
        if any("autojump_clock" in marker.args for marker in request.node.iter_markers("usefixtures")):
            pytest.fail("make autojump_clock an argument of the test; otherwise pytest-trio uses the real clock")
        source = random.Random(request.config.getoption("--replikv-seed", None) or 0)
        token = SYSTEM.set(System(random=lambda: random.Random(source.getrandbits(64))))
        request.addfinalizer(lambda: SYSTEM.reset(token))  # noqa: PT021  # only for these tests
        trio._core._run._r.seed(source.getrandbits(64))  # as pytest-trio does for Hypothesis
        monkeypatch.setattr("replikv.testing.peers.SystemRandom", lambda: source)  # draws the default seed of Peers


@pytest.fixture(autouse=True)
def _no_threads(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """A clock that jumps does not wait for threads, so a timeout would pass on a busy machine, and only there.

    Under such a clock, short blocking calls run in the event loop, and a peer that writes to a real disk fails at once.
    """
    if "autojump_clock" in request.fixturenames:
        wait = trio.lowlevel.RunVar("instead of threads", default=trio.lowlevel.checkpoint)
        monkeypatch.setattr(threads, "SIMULATED_WAIT", wait)
        monkeypatch.setattr(
            threads, "_yielding_gil", lambda _: pytest.fail("autojump_clock does not wait for this thread")
        )
