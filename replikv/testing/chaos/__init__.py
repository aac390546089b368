"""Chaos testing: runs a cluster of real processes while injecting host, disk and network faults.

``run`` starts each peer in its own process, with its own clients, behind proxies. For a set duration it randomly kills,
pauses, partitions, adds and removes peers, and fills their disks. It then clears all faults and checks the recorded
results. docs/reliability.md gives an overview, and tests/README.md explains how to investigate a violation.

``nodes`` manages the processes, ``network`` and ``disks`` provide their environment, and ``nemesis`` injects the
faults. ``member`` is the program that each process runs, together with its ``clients``, ``holders`` and ``watchers``.
``records`` defines the files that a run produces, and ``judge`` checks them.
"""

from replikv.testing.chaos.judge import judge
from replikv.testing.chaos.options import Options
from replikv.testing.chaos.run import Report, run

__all__ = ["Options", "Report", "judge", "run"]
