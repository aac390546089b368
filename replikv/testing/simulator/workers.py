"""Entry points for the worker processes that run simulations in parallel.

They cannot live in ``__main__``, because the workers start in a fresh interpreter, which cannot import that module.
"""

import dataclasses
import gc
import signal

from replikv.testing.simulator.options import Options
from replikv.testing.simulator.simulation import Report, run

__all__ = ["init_worker", "run_seed"]


def init_worker() -> None:
    """Set up a worker process.

    The worker ignores Ctrl-C, which the parent handles, and excludes the imported modules from garbage collection.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.freeze()
    gc.set_threshold(20_000)


def run_seed(seed: int, values: dict[str, str]) -> Report:
    """Run the simulation for one seed."""
    report = run(Options.draw(seed).with_values(values))
    return dataclasses.replace(report, history=[], streams=[])  # too large to send between processes
