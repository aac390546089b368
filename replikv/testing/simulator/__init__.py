"""A cluster simulator that runs the real peer code against a simulated network, disk and clock.

A run is fully determined by its options, which are drawn from a seed::

    report = run(Options.draw(17))
    assert report.failure is None, report.failure

``python -m replikv.testing simulate --seeds 1..1000`` runs many seeds. docs/reliability.md describes the simulation,
and tests/README.md lists its faults and invariants.
"""

from __future__ import annotations

from replikv.testing.simulator.options import Options
from replikv.testing.simulator.simulation import Report, Simulation, run

__all__ = ["Options", "Report", "Simulation", "run"]
