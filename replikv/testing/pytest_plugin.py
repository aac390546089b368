"""A pytest plugin that keeps tests away from development data, and provides fixtures for in-memory clusters.

Wherever replikv is installed, pytest imports this module on every run. The peers, and with them trio, are therefore
imported only when a test uses a fixture.
"""

import inspect
import os
from collections.abc import AsyncIterator, Generator, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import pytest

from replikv.project.sandbox import open_sandbox

if TYPE_CHECKING:
    from replikv.testing.peers import Peers
    from replikv.testing.thread_peers import AsyncioPeers, ThreadPeers

OPTION: Final = "--replikv-seed"
VARIABLE: Final = "REPLIKV_SEED"

ANYIO_HINT: Final = """\
anyio's plugin runs each test on every installed backend, and replikv installs trio. To run tests only on asyncio,
add this to conftest.py:

@pytest.fixture(scope="session")
def anyio_backend():
    return "asyncio"
"""


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> Generator[None, object, object]:
    """Open the sandbox before any ``conftest.py`` or other plugin can import the application."""
    basetemp = getattr(early_config.known_args_namespace, "basetemp", None)
    roots = early_config.rootpath, early_config.invocation_params.dir
    early_config.add_cleanup(open_sandbox(roots, [Path(basetemp)] if basetemp else []))
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Explain why a test that was written for asyncio has failed on trio."""
    report = yield
    on_trio = getattr(getattr(item, "callspec", None), "params", {}).get("anyio_backend") == "trio"
    if on_trio and report.failed:
        report.sections.append(("replikv", ANYIO_HINT))
    return report


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the command-line option for reproducing a failed test."""
    group = parser.getgroup("replikv")
    group.addoption(
        OPTION,
        type=int,
        metavar="N",
        help=f"seed for the replikv_cluster fixture, as printed by a failed test (or set {VARIABLE})",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Register the ``replikv_cluster`` marker."""
    config.addinivalue_line(
        "markers",
        "replikv_cluster(count=3, *, seed=None, settings=None, machine=None): arguments for the Peers that the"
        " replikv_cluster fixture provides to this test",
    )


@pytest.fixture
def replikv_isolated() -> Iterator[None]:
    """Gives the application's own Cluster a fresh in-memory cluster for this test, with jobs turned off.

    See ``replikv.testing.isolated``. To use it in every test, set ``usefixtures = ["replikv_isolated"]`` in pytest's
    configuration.
    """
    from replikv.testing.isolation import isolated  # noqa: PLC0415  # see the module docstring

    with isolated():
        yield


@pytest.fixture
def replikv_cluster(request: pytest.FixtureRequest) -> Any:
    """The peers of an in-memory cluster, keyed by node id, with fault injection.

    There are three peers by default. Use ``@pytest.mark.replikv_cluster(5)`` to choose a different number. The marker
    also accepts ``settings=`` and ``machine=``. After ``kill`` or ``stop``, a peer restarts as a new Cluster object,
    and the old one raises ClusterClosedError.

    An async test run by pytest-trio gets a ``replikv.testing.peers.Peers`` that runs in the test's event loop. Also
    request the ``autojump_clock`` fixture to avoid waiting for elections in real time. Other async tests get
    ``replikv.aio`` peers, and synchronous tests get ``replikv.blocking`` peers; see ``replikv.testing.thread_peers``.

    On trio, draw the test's own random choices from ``replikv_cluster.random``, so that its seed reproduces them.
    """
    if request.node.get_closest_marker("trio") is None:
        return request.getfixturevalue("_replikv_thread_peers")
    if not request.config.pluginmanager.hasplugin("trio"):
        pytest.fail("a test with the marker 'trio' needs pytest-trio: pip install pytest-trio", pytrace=False)
    # pytest-trio returns a placeholder here, and replaces it with the peers once the test's event loop is running.
    return request.getfixturevalue("_replikv_peers")


@pytest.fixture
async def _replikv_peers(request: pytest.FixtureRequest) -> AsyncIterator[Peers]:
    from replikv.testing.peers import Peers  # noqa: PLC0415  # see the module docstring

    async with _make_peers(request, Peers) as peers:
        yield peers


@pytest.fixture
def _replikv_thread_peers(request: pytest.FixtureRequest) -> Iterator[ThreadPeers | AsyncioPeers]:
    from replikv.testing.thread_peers import ThreadPeers  # noqa: PLC0415  # likewise

    with _make_peers(request, ThreadPeers) as peers:
        yield peers.aio if inspect.iscoroutinefunction(request.function) else peers


def _make_peers[PeersT: (Peers, ThreadPeers)](request: pytest.FixtureRequest, kind: type[PeersT]) -> PeersT:
    """Create the peers from the arguments of the test's marker. Their seed is shown if the test fails."""
    marker = request.node.get_closest_marker("replikv_cluster")
    positional, named = ((), {}) if marker is None else (marker.args, dict(marker.kwargs))
    seed = _given_seed(request.config)
    if seed is not None:
        named["seed"] = seed
    peers = kind(*positional, **named)
    request.node.add_report_section("seed", "replikv", f"repeat this test with {OPTION}={peers.seed}\n")
    return peers


def _given_seed(config: pytest.Config) -> int | None:
    """Return the seed from the command line or the environment, or None if neither sets one."""
    seed: int | None = config.getoption(OPTION)
    text = os.environ.get(VARIABLE)
    if seed is not None or not text:
        return seed
    try:
        return int(text)
    except ValueError:
        raise pytest.UsageError(f"{VARIABLE} must be an integer, not {text!r}") from None
