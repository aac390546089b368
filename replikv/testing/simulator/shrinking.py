"""Simplifies a failing run by reducing its faults, clients and duration.

The simplified run must still violate the same invariant.
"""

from replikv.testing.simulator.simulation import Report, run

__all__ = ["shrink"]

RUNS_MAX = 150
"""The maximum number of simulation runs per call to ``shrink``, counting both passing and failing runs."""


def shrink(report: Report, *, runs_max: int = RUNS_MAX) -> Report:
    """Search for the simplest run that violates the same invariant as ``report``, and return that run's report.

    The search is greedy and deterministic.
    """
    candidates = report.options.simpler()
    for _ in range(runs_max):
        if (options := next(candidates, None)) is None:
            break
        found = run(options)
        if found.kind == report.kind:
            report, candidates = found, options.simpler()
    return report
