"""The code of the worker processes for many simulations.

It is not in ``__main__``, which processes that are not forked cannot import. That is the case on Windows and macOS, and
on all systems from Python 3.14 on.
"""

from __future__ import annotations

import dataclasses
import gc
import signal

from replikv.testing.simulator.options import Options
from replikv.testing.simulator.planted import planted
from replikv.testing.simulator.simulation import Report, run

__all__ = ["init_worker", "run_seed"]


def init_worker() -> None:
    """Prepare a worker: only the parent handles Ctrl-C, and garbage collection skips the imported modules."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.freeze()
    gc.set_threshold(20_000)


def run_seed(seed: int, values: dict[str, str], bug: str | None) -> Report:
    """Run one simulation, with the planted bug ``bug`` if there is one."""
    with planted(bug):
        report = run(Options.draw(seed).with_values(values))
    return dataclasses.replace(report, history=[], streams=[])  # too large to send between processes
