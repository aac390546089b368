"""Randomized fault injection: each seed is an independent run that is checked against the invariants (storms.py).

``REPLIKV_STORMS=5000`` sets the number of runs, and ``python tests/raft/storms.py SEED`` replays one.
"""

import collections
import os

import pytest
from storms import STEPS, Storm

STORMS = int(os.environ.get("REPLIKV_STORMS", "120"))
BLOCK = 10
"""Seeds to a test: a failing one is in its notes."""

ENOUGH = {
    "terms": 100,
    "entries committed": 600,
    "reads answered": 100,
    "reads under a lease": 10,
    "pauses of a leader": 10,
    "crashes that lost writes": 10,
    "snapshots taken": 60,
    "snapshots installed": 10,
    "campaigns by transfer": 10,
    "promotions": 10,
    "joint configurations left": 10,
    "joint replacements of several": 10,
    "joint demotions": 10,
}


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("first", range(0, STORMS, BLOCK))
def test_random_faults_break_no_invariant_and_the_cluster_recovers(first: int) -> None:
    """Safety and liveness: the guarantees of Raft hold under faults (paper, figure 3), and no read is stale (thesis
    6.4). Once the faults stop, the cluster makes progress again.
    """
    for seed in range(first, min(first + BLOCK, STORMS)):
        Storm(seed).run(STEPS)


@pytest.mark.slow
def test_random_runs_cover_every_kind_of_fault() -> None:
    """The runs would prove little unless each kind of event occurred often enough."""
    storms = [Storm(seed) for seed in range(100)]
    for storm in storms:
        storm.run(STEPS)

    seen = sum((storm.seen for storm in storms), collections.Counter[str]())
    seen["snapshots taken"] = sum(len(storm.snapshots) for storm in storms)
    seen["entries committed"] = sum(storm.committed for storm in storms)
    seen["terms"] = sum(max(node.node.raft.term for node in storm.nodes.values()) for storm in storms)
    missing = {what: (seen[what], enough) for what, enough in ENOUGH.items() if seen[what] < enough}
    assert {} == missing


def test_a_random_run_is_a_function_of_its_seed() -> None:
    """This makes every failure reproducible."""

    def told(seed: int) -> list[str]:
        storm = Storm(seed)
        storm.run(STEPS)
        return [str(step) for step in storm.trace]

    assert told(5) == told(5)
    assert told(5) != told(6)
