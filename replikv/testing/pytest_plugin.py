"""A plugin of pytest with the fixture ``replikv_cluster``: the peers of a cluster, with faults.

Pytest imports this module in each run, wherever replikv is installed. So it imports the peers, and trio with them, only
for a test that uses the fixture.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING, Any, Final, TypeVar

import pytest

if TYPE_CHECKING:
    from replikv.testing.peers import Peers
    from replikv.testing.thread_peers import AsyncioPeers, ThreadPeers

    PeersT = TypeVar("PeersT", Peers, ThreadPeers)

OPTION: Final = "--replikv-seed"
VARIABLE: Final = "REPLIKV_SEED"


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option that repeats a failed test."""
    group = parser.getgroup("replikv")
    group.addoption(
        OPTION,
        type=int,
        metavar="N",
        help=f"seed for the clusters of the fixture replikv_cluster, as a failed test has shown it (or {VARIABLE})",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker."""
    config.addinivalue_line(
        "markers",
        "replikv_cluster(count=3, *, seed=None, settings=None, machine=None): the arguments of the Peers that the"
        " fixture replikv_cluster gives to this test",
    )


@pytest.fixture
def replikv_cluster(request: pytest.FixtureRequest) -> Any:
    """The peers of a cluster in memory, by node id, with faults. Three, unless ``@pytest.mark.replikv_cluster(5)``.

    An async test that pytest-trio runs gets a ``replikv.testing.peers.Peers`` in its event loop. Name the fixture
    ``autojump_clock``, too, so that it does not wait for elections. Any other async test gets the peers of
    ``replikv.aio``, and a plain test those of ``replikv.blocking``: see ``replikv.testing.thread_peers``.
    """
    if request.node.get_closest_marker("trio") is None:
        return request.getfixturevalue("_replikv_thread_peers")
    if not request.config.pluginmanager.hasplugin("trio"):
        pytest.fail("a test with the marker 'trio' needs pytest-trio: pip install pytest-trio", pytrace=False)
    # What pytest-trio returns here stands for the peers. It replaces that when the event loop of the test runs.
    return request.getfixturevalue("_replikv_peers")


@pytest.fixture
async def _replikv_peers(request: pytest.FixtureRequest) -> AsyncIterator[Peers]:
    from replikv.testing.peers import Peers  # noqa: PLC0415  # see the docstring of the module

    async with _make_peers(request, Peers) as peers:
        yield peers


@pytest.fixture
def _replikv_thread_peers(request: pytest.FixtureRequest) -> Iterator[ThreadPeers | AsyncioPeers]:
    from replikv.testing.thread_peers import ThreadPeers  # noqa: PLC0415  # likewise

    with _make_peers(request, ThreadPeers) as peers:
        yield peers.aio if inspect.iscoroutinefunction(request.function) else peers


def _make_peers(request: pytest.FixtureRequest, kind: type[PeersT]) -> PeersT:
    """Make the peers with the arguments of the test's marker. A failed test shows their seed."""
    marker = request.node.get_closest_marker("replikv_cluster")
    positional, named = ((), {}) if marker is None else (marker.args, dict(marker.kwargs))
    seed = _given_seed(request.config)
    if seed is not None:
        named["seed"] = seed
    peers = kind(*positional, **named)
    request.node.add_report_section("seed", "replikv", f"repeat this test with {OPTION}={peers.seed}\n")
    return peers


def _given_seed(config: pytest.Config) -> int | None:
    """The seed of the option, or of the environment."""
    seed: int | None = config.getoption(OPTION)
    text = os.environ.get(VARIABLE)
    if seed is not None or not text:
        return seed
    try:
        return int(text)
    except ValueError:
        raise pytest.UsageError(f"{VARIABLE} must be a whole number, not {text!r}") from None
