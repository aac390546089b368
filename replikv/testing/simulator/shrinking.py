"""Simplifies a failing run by reducing its faults, clients and duration.

The simplified run must still violate the same invariant.
"""

from __future__ import annotations

from collections.abc import Callable

from replikv.testing.simulator.options import Options
from replikv.testing.simulator.simulation import Report, run

__all__ = ["shrink"]

RUNS_MAX = 150
"""The maximum number of simulation runs per call to ``shrink``, counting both passing and failing runs."""


def shrink(
    report: Report, *, runs_max: int = RUNS_MAX, report_progress: Callable[[Options], None] | None = None
) -> Report:
    """Search for the simplest run that violates the same invariant as ``report``, and return that run's report.

    The search is greedy and deterministic.
    """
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
