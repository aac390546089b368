"""Forked children of programs on asyncio and on threads."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from support.operation_calls import without_missing_rows
from support.operation_table import OK, ROWS

pytestmark = pytest.mark.posix("forks")

PATIENCE_S = 60.0
"""No program here takes so long, however busy the machine is."""

RAISE_WHEN_USED = {"Election.observe", "ServiceRegistry.watch"}
"""These calls do not need the peer, but the child also uses their results."""

SILENT = {
    *("Cluster.close", "Cluster.shutdown", "Cluster.shutdown_all"),  # nothing to end
    *(row.name for row in ROWS if row.outcomes["forked"] == OK and row.name not in RAISE_WHEN_USED),
    "Queue.__iter__",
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


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("api", ["aio", "blocking"])
@pytest.mark.completeness
def test_every_call_in_a_forked_child_raises_with_advice(api: str) -> None:
    """This includes plain reads, and blocks, watches and recipes that were made before the fork."""
    assert set() == without_missing_rows(run(api, "calls").split()) - SILENT


@pytest.mark.fast_cases(first=1)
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
