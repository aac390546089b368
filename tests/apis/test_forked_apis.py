"""Forked children of programs on asyncio and on threads."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.posix("forks")

PATIENCE_S = 60.0
"""No program here takes so long, however busy the machine is."""

SILENT = {
    *("Cluster.close", "Cluster.shutdown", "Cluster.shutdown_all"),  # nothing to end
    *("Cluster.store", "Store.scoped", "Store.typed", "TypedStore.scoped", "TypedStore.untyped"),
    *("Semaphore.limit", "Barrier.parties", "Counter.key", "Queue.name", "Queue.__iter__", "ServiceRegistry.balancer"),
    *("Lease.id", "Lease.ttl_s", "Lease.lost", "Cluster.lost", "Lease.cleanup"),
}
"""What does not need the peer."""


def run(api: str, program: str) -> str:
    done = subprocess.run(
        [sys.executable, str(Path(__file__).with_name("forked.py")), api, program],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    assert (0, "") == (done.returncode, done.stderr)
    return done.stdout


@pytest.mark.parametrize("api", ["aio", "blocking"])
def test_every_call_in_a_forked_child_raises_with_advice(api: str) -> None:
    """This includes plain reads, and blocks, watches and recipes that were made before the fork."""
    assert set() == {*run(api, "calls").split()} - SILENT


@pytest.mark.parametrize("api", ["aio", "blocking"])
def test_a_cluster_made_before_the_fork_starts_in_each_child(api: str) -> None:
    """One that was started before the fork refuses to start in a child."""
    assert "True\n" == run(api, "made_before")


@pytest.mark.slow
def test_a_child_leaves_the_blocks_of_its_parent() -> None:
    """It ends by its own exception, and the parent still holds its lock."""
    assert "3 True\n" == run("blocking", "leave")


@pytest.mark.slow
def test_a_fork_at_any_moment_blocks_no_child() -> None:
    """Threads of the parent may hold any lock during the fork: each child starts a cluster of its own."""
    assert "{0}\n" == run("blocking", "busy")
