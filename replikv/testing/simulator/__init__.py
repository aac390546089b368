"""A cluster simulator that runs the real peer code against a simulated network, disk and clock.

A run is fully determined by its options, which are drawn from a seed::

    report = run(Options.draw(17))
    assert report.failure is None, report.failure

``python -m replikv.testing simulate --seeds 1..1000`` runs many seeds. docs/reliability.md describes the simulation,
and tests/README.md lists its faults and invariants.

The command's summary counts how often each rare branch ran. It exits with 0 on success and 1 for a violation.

**Lease expiry.** The simulator measures the age of every lease on its own clock, and checks two bounds:

- A lease or key lasts for its TTL from when the write or the last acknowledged renewal was sent. A key may disappear
  sooner only if a client deletes it.
- A graceful handover or restart adds at most a second, and any other change of leader at most a minute more. Time does
  not count while the leader is missing, paused, handing over or unable to commit.

One seed in 32 runs a drill that takes unrenewed leases through a crash after a minute, restarts, a pause and snapshots.
It also renews leases for the first time just before a failover. To run it with every seed:

.. code-block:: sh

    python -m replikv.testing simulate --seeds 1..10 --set focus=drills --set drills=1 --set expiry_drill=true
"""

from replikv.testing.simulator.options import Options
from replikv.testing.simulator.simulation import Report, Simulation, run

__all__ = ["Options", "Report", "Simulation", "run"]
