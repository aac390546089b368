"""Shrink a failing run to fewer faults, fewer clients and less time, while the same invariant is still violated."""

from __future__ import annotations

from collections.abc import Callable

from replikv.testing.simulator.options import Options
from replikv.testing.simulator.simulation import Report, run

__all__ = ["shrink"]

RUNS_MAX = 150
"""The maximum number of runs per call to ``shrink``. Candidates count toward it whether or not they fail."""


def shrink(
    report: Report, *, runs_max: int = RUNS_MAX, report_progress: Callable[[Options], None] | None = None
) -> Report:
    """Return the report of the simplest run that a greedy, deterministic search finds to violate the same invariant."""
    runs = 0
    smaller = True
    while smaller and runs < runs_max:
        smaller = False
        for options in report.options.simpler():
            if runs >= runs_max:
                break
            runs += 1
            found = run(options)
            if found.kind == report.kind:
                report, smaller = found, True
                if report_progress is not None:
                    report_progress(options)
                break
    return report
