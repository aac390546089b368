"""The benchmark of operations at two sizes covers the public API, and flags what grows too fast."""

import dataclasses
import re

import pytest
from support.operation_table import ADMINISTRATION, LIFECYCLE, PLAIN, ROWS, STOPPING

from benchmarks.operations.report import SCENARIOS, excesses, measure_operations
from benchmarks.operations.scenario import Cost

EXEMPT = {
    "reads a field or sets a flag": (
        "Store.check_thread, TypedStore.check_thread, Lease.remaining_s, Leadership.remaining_s,"
        " Cluster.is_leader+machine_version+wait_leader+wait_ready"
    ),
    "part of leaving the block of Store.watch": "Watch.close",
    "the blocking map's dict interface, built on operations that are measured": (
        "Store.__setitem__+__delitem__+popitem+clear, TypedStore.__setitem__+__delitem__+popitem+clear"
    ),
    "depends on the application's state machine": "Cluster.propose+outcome",
    "writes a snapshot to a file": "Cluster.backup",
}


def named_in(texts):
    """Return the operations in texts such as "Store.lease+attach, Lease.revoke"."""
    found = re.findall(r"\b([A-Z]\w+)\.([\w+]+)", " ".join(texts))
    return {f"{owner}.{member}" for owner, members in found for member in members.split("+")}


@pytest.mark.slow
@pytest.mark.posix("kills process groups")
def test_every_public_operation_is_measured_or_exempt():
    tiny = [dataclasses.replace(scenario, usual=2, large=2) for scenario in SCENARIOS]

    *sections, summary = measure_operations(tiny, rounds=1)

    rows = [row for section in sections for row in section.json()["rows"]]
    measured, exempt = named_in(row["operation"] for row in rows), named_in(EXEMPT.values())
    # Starts, stops and membership changes belong to the startup and failover benchmarks.
    required = {row.name for row in ROWS if row.outcomes != PLAIN}
    assert required - measured == exempt
    assert set() == measured - {row.name for row in ROWS + ADMINISTRATION + LIFECYCLE + STOPPING}
    assert "1, 1" == next(row["commands"] for row in rows if row["operation"] == "Store.put")
    assert any(row["frames"] != "0, 0" for row in rows)
    assert f"of {len(rows)} rows" in summary.notes[0]


@pytest.mark.parametrize(
    ("large", "expected", "flagged"),
    [
        (Cost(150, 120, 3, 8), 1, []),
        (Cost(1000, 1000, 3, 80), 1, ["CPU", "calls", "frames"]),
        (Cost(1000, 1000, 3, 80), 10, []),
        (Cost(10_000, 1000, 30, 80), 10, ["CPU", "commands"]),
    ],
)
def test_a_cost_is_flagged_if_it_grows_more_than_expected(large, expected, flagged):
    assert flagged == list(excesses(Cost(100, 100, 3, 8), large, expected))
