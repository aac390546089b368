"""Every procedure that replikv adds to Raft survives a fault at each of its points (``support/crash_points``)."""

import pytest
from support.crash_points.faults import FAULTS
from support.crash_points.scenarios import SCENARIOS
from support.crash_points.search import DEFAULT_SEED, cases, run
from support.tiers import long, slow

SAMPLE_EVERY = 24
"""CI tries at most one in this many points for each fault, spread evenly over the procedure."""
SAMPLE_MAX = 2
"""The most points that CI tries for one fault of one procedure."""


def sample_of(points):
    every = max(SAMPLE_EVERY, len(points) // SAMPLE_MAX)
    return points[every // 2 :: every][:SAMPLE_MAX]


@pytest.mark.parametrize(
    ("scenario", "part"),
    [
        *(slow(scenario, "sample") for scenario in SCENARIOS),
        *(long(scenario, fault) for scenario in SCENARIOS for fault in FAULTS),
    ],
)
def test_a_procedure_survives_a_fault_at_any_point(request, scenario, part):
    by_fault = cases(scenario, request.config.getoption("--replikv-seed", None) or DEFAULT_SEED)
    chosen = [case for each in by_fault.values() for case in sample_of(each)] if part == "sample" else by_fault[part]

    failures = [failure for case in chosen if (failure := run(case).failure)]

    if failures:
        pytest.fail("\n".join([f"{len(failures)} of {len(chosen)} points fail:", *failures]), pytrace=False)
