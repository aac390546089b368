"""Compares the cost of each case at two sizes, and flags those that grow faster than their work."""

import statistics
from collections.abc import Iterator, Sequence
from typing import Final

import trio

from benchmarks.children import Child, Pipe, answer, run_child
from benchmarks.operations import maps, recipes
from benchmarks.operations.scenario import Cost, Scenario, run
from benchmarks.results import Cell, Section

__all__ = ["SCENARIOS", "excesses", "measure_operations"]

SCENARIOS: Final = (*maps.SCENARIOS, *recipes.SCENARIOS)

CPU_MARGIN: Final = 2.0
"""How far CPU time may exceed the expected growth. It varies with the host's load and with cache misses."""
COUNT_MARGIN: Final = 1.5
"""How far a count may exceed the expected growth, which leaves room for a logarithmic factor."""


def measure_operations(scenarios: Sequence[Scenario] = SCENARIOS, *, rounds: int) -> list[Section]:
    """Return a section for each scenario, followed by a summary. Raise ChildFailedError if a scenario fails."""
    sections = [_measure(scenario, rounds) for scenario in scenarios]
    flagged = [f"{one.title}: {row[0]} ({row[-1]})" for one in sections for row in one.rows if row[-1]]
    summary = Section(
        "Operations that grow faster than their work",
        "The tables above show the cost per operation at two sizes, for in-memory peers that share a process and run in"
        " virtual time. CPU time is in µs and covers all peers. Ratios compare the larger size with the usual one, and"
        f" calls are function calls. A row is flagged if its CPU time grows {CPU_MARGIN:g} times as much as expected,"
        f" or a count {COUNT_MARGIN:g} times. The number of replicated commands is never expected to grow. The sizes"
        f" take turns, and the figures are medians. Rounds: {rounds}.",
        notes=[f"{len(flagged)} of {sum(len(one.rows) for one in sections)} rows are flagged.", *flagged],
    )
    return [*sections, summary]


def excesses(usual: Cost, large: Cost, expected: float) -> Iterator[str]:
    """Yield the names of the costs that grow by clearly more than the factor ``expected``."""
    limits = {
        "CPU": usual.cpu_us * expected * CPU_MARGIN,
        "calls": usual.calls * expected * COUNT_MARGIN,
        "commands": usual.commands * COUNT_MARGIN + 1,  # a periodic command or heartbeat can coincide with a step
        "frames": usual.frames * expected * COUNT_MARGIN + 1,
    }
    return (name for (name, limit), cost in zip(limits.items(), large, strict=True) if cost > limit)


def _measure(scenario: Scenario, rounds: int) -> Section:
    sizes = scenario.sizes
    with Child(f"the scenario for {scenario.dimension}", _serve) as child:
        runs = [child.call("run", scenario, size) for size in sizes * rounds]
    rows: list[list[Cell]] = []
    for name, growth in runs[0]:
        usual, large = (_median([costs[name, growth] for costs in runs[first::2]]) for first in (0, 1))
        expected = (sizes[1] / sizes[0]) ** growth
        ratios = large.cpu_us / usual.cpu_us, large.calls / usual.calls, expected
        counts = f"{usual.commands:.3g}, {large.commands:.3g}", f"{usual.frames:.0f}, {large.frames:.0f}"
        rows.append([name, usual.cpu_us, large.cpu_us, *ratios, *counts, ", ".join(excesses(usual, large, expected))])
    return Section(
        f"From {sizes[0]:,} to {sizes[1]:,} {scenario.dimension}",
        "",
        ("operation", "usual µs", "large µs", "CPU ratio", "call ratio", "expected", "commands", "frames", "flagged"),
        rows,
    )


def _median(costs: Sequence[Cost]) -> Cost:
    return Cost(*map(statistics.median, zip(*costs, strict=True)))


def _serve(pipe: Pipe) -> None:
    # Each run has its own event loop, with a virtual clock.
    run_child(answer, pipe, {"run": lambda scenario, size: trio.to_thread.run_sync(run, scenario, size)})
