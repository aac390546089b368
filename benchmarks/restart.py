"""Measure a peer's restart time as a function of the length of the log it has to replay."""

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import trio

from benchmarks.children import Child, Pipe, answer, run_child
from benchmarks.growth import linear
from benchmarks.load import KEYS, VALUE
from benchmarks.results import Curve
from replikv import Cluster

__all__ = ["measure_restart"]

PUTS: Final = (1000, 10_000, 50_000, 100_000, 150_000)
"""The log lengths to measure. With default settings and 256-byte values, a longer log would trigger a snapshot."""

_IN_FLIGHT: Final = 512


def measure_restart(directory: Path, *, puts: Sequence[int] = PUTS) -> Curve:
    """Measure how long a single-member cluster takes to restart after each of the given numbers of puts.

    ``directory`` must be empty. Raise ChildFailedError if a child process fails.
    """
    found = []
    for count in puts:
        with Child(f"peer with {count} puts", _serve, directory / str(count)) as child:
            child.call("fill", count)
        with Child(f"peer after {count} puts", _serve, directory / str(count)) as child:
            found.append((count, child.call("open")))
    return Curve(
        "Time to restart a peer, by the length of its log",
        "puts in the log",
        "s",
        "a constant, plus a fixed time per put, until a snapshot replaces the log",
        linear(found, len(found) - 1),
    )


def _serve(pipe: Pipe, directory: Path) -> None:
    run_child(_run_peer, pipe, directory)


async def _run_peer(pipe: Pipe, directory: Path) -> None:
    async def fill(puts: int) -> None:
        """Start the peer, issue the given number of puts, and shut it down."""
        numbers = iter(range(puts))

        async def client() -> None:
            for number in numbers:
                await cluster.store.put(KEYS[number % len(KEYS)], VALUE)

        async with Cluster("a", data_dir=directory) as cluster, trio.open_nursery() as clients:
            for _ in range(_IN_FLIGHT):
                clients.start_soon(client)

    async def start() -> float:
        """Start the peer and return the time until it serves a linearizable read, in seconds."""
        began = time.perf_counter()
        async with Cluster("a", data_dir=directory) as cluster:
            value = await cluster.store.get(KEYS[0])
            elapsed_s = time.perf_counter() - began
        if value != VALUE:
            raise AssertionError("the restarted peer lost a put")
        return elapsed_s

    await answer(pipe, {"fill": fill, "open": start})
