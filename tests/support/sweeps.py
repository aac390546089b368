"""A sweep over simulator seeds that records each result in a journal, so that it can be interrupted and resumed."""

import ast
import concurrent.futures
import hashlib
import importlib.metadata
import json
import multiprocessing
import os
import platform
import threading
import traceback
from pathlib import Path

from replikv.testing.__main__ import command_of
from replikv.testing.simulator import Options
from replikv.testing.simulator.workers import init_worker, run_seed
from support.planted import planted

DEPENDENCIES = ("trio", "outcome", "cbor2", "sortedcontainers", "structlog")


def fingerprint(package: Path) -> str:
    """Return a digest of everything that a seed's result depends on: the code, the interpreter and the dependencies.

    Comments, docstrings and formatting do not count, so editing them does not discard hours of results.
    """
    versions = [platform.python_version(), *map(importlib.metadata.version, DEPENDENCIES)]
    digest = hashlib.sha256(repr(versions).encode())
    for path in sorted(package.rglob("*.py")):
        module = ast.parse(path.read_bytes())
        for node in ast.walk(module):
            if isinstance(getattr(node, "body", None), list):
                node.body = [statement for statement in node.body if not is_docstring(statement)]
        digest.update(f"{path.relative_to(package).as_posix()}\n{ast.dump(module)}\n".encode())
    return digest.hexdigest()[:16]


def is_docstring(statement):
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def start_worker():
    """Set up a worker that exits with the sweep, even if that is killed."""
    init_worker()
    threading.Thread(target=exit_with_parent, daemon=True).start()


def exit_with_parent():
    multiprocessing.parent_process().join()
    os._exit(1)


def simulate(seed, values, bug):
    try:
        with planted(bug):
            report = run_seed(seed, values)
    except Exception:  # a bug in the simulator must not stop the sweep at this seed every time it is resumed
        failure, counts = traceback.format_exc(), {}
    else:
        failure, counts = report.failure, dict(report.counts)
    if failure is not None:
        failure = f"seed {seed}: {failure}\n{command_of(Options.draw(seed).with_values(values))}"
    return {"seed": seed, "failure": failure, "counts": counts}


def sweep(seeds, journal: Path, values=None, bug=None):
    """Yield the result of each seed: first those that are in the journal, then the others as they finish.

    A result is a dict with the ``seed``, its ``failure`` or None, and the ``counts`` of its events.
    """
    journal.parent.mkdir(parents=True, exist_ok=True)
    with journal.open("a+b") as file:
        file.seek(0)
        complete = b"".join(line for line in file if line.endswith(b"\n"))
        file.truncate(len(complete))  # a kill can tear the last line
        recorded = {result["seed"]: result for result in map(json.loads, complete.splitlines())}
        yield from (recorded[seed] for seed in seeds if seed in recorded)

        pool = concurrent.futures.ProcessPoolExecutor(None, multiprocessing.get_context("spawn"), start_worker)
        try:
            runs = [pool.submit(simulate, seed, values or {}, bug) for seed in seeds if seed not in recorded]
            for finished in concurrent.futures.as_completed(runs):
                result = finished.result()
                file.write(json.dumps(result).encode() + b"\n")
                file.flush()
                yield result
        finally:
            pool.shutdown(cancel_futures=True)
