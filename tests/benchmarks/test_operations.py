"""The benchmark of operations at two sizes covers the public API, and flags what grows too fast."""

import dataclasses
import re
from functools import partial

import pytest
from support.operation_calls import RunningCell, ordinary_rows
from support.operation_table import ALL_ROWS, PLAIN, ROWS

from benchmarks.operations.report import SCENARIOS, excesses, measure_operations
from benchmarks.operations.scenario import Case, Cost, Scenario, run

EXEMPT = {
    "reads a field or sets a flag": (
        "Store.check_thread, TypedStore.check_thread, Lease.remaining_s, Leadership.remaining_s,"
        " Cluster.is_leader+machine_version+wait_leader+wait_ready"
    ),
    "part of leaving the block of Store.watch": "Watch.close",
    "the blocking map's dict interface, built on operations that are measured": (
        "Store.__setitem__+__delitem__+popitem+clear, TypedStore.__setitem__+__delitem__+popitem+clear"
    ),
    "depends on the application's state machine": "Cluster.propose+query+outcome",
    "writes a snapshot to a file": "Cluster.backup",
}


def named_in(texts):
    """Return the operations in texts such as "Store.lease+attach, Lease.revoke"."""
    found = re.findall(r"\b([A-Z]\w+)\.([\w+]+)", " ".join(texts))
    return {f"{owner}.{member}" for owner, members in found for member in members.split("+")}


def growing_with_the_map(rows, directory):
    """Return the operations whose counts grow with the number of unrelated keys, when called as in their rows."""

    async def step(cell):
        await cell.store.delete_prefix("")
        await cell.prepare()
        await cell.run()

    async def cases(site, size):
        for first in range(0, size, 100):
            await site.cluster.store.update({f"unrelated/{n}": n for n in range(first, first + 100)})
        for name, row in rows.items():
            yield Case(name, partial(step, RunningCell(row, site.cluster, directory)))

    scenario = Scenario("keys", 100, cases, large=3000)
    usual, large = (run(scenario, size) for size in scenario.sizes)
    return [name for (name, growth), cost in usual.items() if set(excesses(cost, large[name, growth], 1)) - {"CPU"}]


def test_a_row_is_flagged_if_it_reads_the_whole_map(tmp_path):
    assert ["Cluster.digest"] == growing_with_the_map(ordinary_rows({"Cluster.digest", "Store.pop"}), tmp_path)


@pytest.mark.slow
@pytest.mark.posix("kills process groups")
def test_every_public_operation_is_measured_or_exempt(tmp_path):
    tiny = [dataclasses.replace(scenario, usual=2, large=2) for scenario in SCENARIOS]

    *sections, summary = measure_operations(tiny, rounds=1)

    rows = [row for section in sections for row in section.json()["rows"]]
    measured, exempt = named_in(row["operation"] for row in rows), named_in(EXEMPT.values())
    # Starts, stops and membership changes belong to the startup and failover benchmarks.
    required = {row.name for row in ROWS if row.outcomes != PLAIN}
    from_table = ordinary_rows(required - measured - exempt)
    assert [] == growing_with_the_map(from_table, tmp_path), "if that is expected, add a case to benchmarks/operations"
    assert required - measured - from_table.keys() == exempt
    assert set() == measured - {row.name for row in ALL_ROWS}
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
