"""Tests clusters of real processes under faults of machines, disks and networks.

``run`` starts peers, each in its own process with its own clients, behind proxies. For some time it kills, stops,
isolates, adds and removes them at random, and fills their disks. Then it ends all faults and judges the recorded
results. docs/reliability.md describes the checks and the report.

``nodes`` has the processes, ``network`` and ``disks`` their environment, ``nemesis`` the faults. ``member`` is the
program of a process, with its ``clients``, ``holders`` and ``watchers``. ``records`` describes the files of a run, and
``judge`` checks them.
"""

from __future__ import annotations

from replikv.testing.chaos.judge import judge
from replikv.testing.chaos.options import Options
from replikv.testing.chaos.run import Report, run

__all__ = ["Options", "Report", "judge", "run"]
