"""Measure the tail latency of puts under steady load, and the longest event loop iterations.

Three processes communicate over loopback. A client on the leader starts puts at a fixed rate, whether or not earlier
ones have returned, so a stall delays every put that falls due during it, as it would in a real application. The
settings make the peers take snapshots and start new log segments during the run. The benchmark also forces one extra
snapshot and one full garbage collection.
"""

import contextlib
import gc
import os
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

import trio

from benchmarks.children import Child, Pipe, answer, run_child
from benchmarks.load import VALUE
from benchmarks.member import free_addresses
from benchmarks.results import Section
from replikv import Cluster, Settings

__all__ = ["measure_tails"]

_NODE_IDS: Final = ("a", "b", "c")
_KEYS_PER_UPDATE: Final = 1000
_PUT_BYTES: Final = 350
"""The approximate size of a put, including its share of the entry and frame overhead."""
_POLL_INTERVAL_S: Final = 0.1
_SYNC_EVERY_S: Final = 0.1
_TIMER_S: Final = 0.002
"""The tolerance for trio's timers, which fire up to 1 ms late.

If a put starts late, the delay is included in its latency only if the delay exceeds this tolerance.
"""


class Tails(NamedTuple):
    """The measurements collected on the leader."""

    puts_s: Sequence[float]
    """The latency of each put, measured from its scheduled start time."""
    time_slices_s: Sequence[float]
    """The duration of each event loop iteration, during which the loop cannot react to messages or timers."""
    collections_s: Sequence[float]
    """The duration of each full garbage collection."""
    snapshots: int
    segments: int


def measure_tails(directory: Path, *, seconds: float = 60.0, rate: int = 500, keys: int = 100_000) -> Section:
    """Measure tail latency at ``rate`` puts per second, on a map with the given number of keys.

    ``directory`` must be empty. Raise ChildFailedError if a child process fails.
    """
    members = free_addresses(_NODE_IDS)
    puts = seconds * rate
    settings = Settings(
        snapshot_log_entries=max(1, int(puts / 4)),  # puts that are issued together share one log entry
        wal_segment_bytes=int(puts * _PUT_BYTES / 4),
    )
    with contextlib.ExitStack() as stack:
        children = {
            node_id: stack.enter_context(
                Child(f"peer {node_id}", _serve, node_id, members, directory / node_id, settings)
            )
            for node_id in _NODE_IDS
        }
        leader = children[children["a"].call("leader")]
        leader.call("fill", keys)
        with ThreadPoolExecutor(max_workers=1) as executor:
            load = executor.submit(leader.call, "load", seconds, rate, keys)
            syncs_s = _sync_until(load.done, directory / "another file")
            found: Tails = load.result()
    return Section(
        "Tail latency",
        f"{len(found.puts_s):,} durable puts of {len(VALUE)} bytes in {seconds:g} s, issued at a fixed rate on the"
        f" leader. The cluster has three processes and {keys:,} keys. During an event loop iteration, no sockets or"
        " timers are polled."
        " The last row shows a separate process that writes and syncs 4 KiB on the same disk ten times per second.",
        ("", "p50 ms", "p99 ms", "p99.9 ms", "max ms"),
        [
            ("puts", *_percentiles_ms(found.puts_s)),
            ("event loop iterations", *_percentiles_ms(found.time_slices_s)),
            ("syncs of another file", *_percentiles_ms(syncs_s)),
        ],
        notes=[
            (
                f"In this run, the leader took {found.snapshots} snapshots and started {found.segments} log segments."
                f" Python's garbage collector ran {len(found.collections_s)} full collections; the longest took"
                f" {max(found.collections_s) * 1e3:.0f} ms."
            )
        ],
    )


def _sync_until(done: Callable[[], bool], path: Path) -> list[float]:
    """Sync a file periodically until ``done()`` is true, and return the latency of each sync.

    Slow puts that coincide with slow syncs are caused by the disk.
    """
    syncs_s = []
    with path.open("wb", buffering=0) as file:
        file.write(bytes(4096))
        os.fsync(file.fileno())
        while not done():
            began = time.perf_counter()
            os.pwrite(file.fileno(), os.urandom(4096), 0)
            os.fdatasync(file.fileno())
            syncs_s.append(time.perf_counter() - began)
            time.sleep(_SYNC_EVERY_S)
    return syncs_s


def _percentiles_ms(values_s: Sequence[float]) -> tuple[float, ...]:
    ordered = sorted(values_s)
    return tuple(ordered[int((len(ordered) - 1) * part)] * 1e3 for part in (0.5, 0.99, 0.999, 1))


def _serve(pipe: Pipe, node_id: str, members: Mapping[str, str], directory: Path, settings: Settings) -> None:
    run_child(_run_peer, pipe, node_id, members, directory, settings)


async def _run_peer(pipe: Pipe, node_id: str, members: Mapping[str, str], directory: Path, settings: Settings) -> None:
    async with Cluster(node_id, members=members, data_dir=directory, settings=settings) as cluster:

        async def fill(keys: int) -> None:
            for first in range(0, keys, _KEYS_PER_UPDATE):
                batch = range(first, min(first + _KEYS_PER_UPDATE, keys))
                await cluster.store.update({_key(number): VALUE for number in batch})

        async def load(seconds: float, rate: int, keys: int) -> Tails:
            return await _load(cluster, directory, seconds, rate, keys)

        await answer(pipe, {"leader": cluster.wait_leader, "fill": fill, "load": load})


def _key(number: int) -> str:
    return f"benchmark/{number:07d}"


async def _load(cluster: Cluster, directory: Path, seconds: float, rate: int, keys: int) -> Tails:
    clock = time.perf_counter
    puts_s: list[float] = []
    collections = _Collections()
    time_slices = _TimeSlices()
    files = _files(directory)
    new_files: set[str] = set()

    async def put(number: int, due: float) -> None:
        begun = clock()
        await cluster.store.put(_key(number % keys), VALUE)
        puts_s.append(clock() - (begun if begun < due + _TIMER_S else due))

    async def poll_files() -> None:
        while True:
            await trio.sleep(_POLL_INTERVAL_S)
            new_files.update(_files(directory) - files)

    async def disturb() -> None:
        await trio.sleep(seconds / 3)
        await cluster.snapshot()
        gc.collect()

    trio.lowlevel.add_instrument(time_slices)
    gc.callbacks.append(collections)
    try:
        async with trio.open_nursery() as background:
            background.start_soon(poll_files)
            async with trio.open_nursery() as clients:
                clients.start_soon(disturb)
                start = clock()
                for number in range(int(seconds * rate)):
                    due = start + number / rate
                    if (early_s := due - clock()) > 0:
                        await trio.sleep(early_s)
                    clients.start_soon(put, number, due)
            await trio.sleep(2 * _POLL_INTERVAL_S)
            background.cancel_scope.cancel()
    finally:
        gc.callbacks.remove(collections)
        trio.lowlevel.remove_instrument(time_slices)
    snapshots = sum(name.endswith(".snap") for name in new_files)
    return Tails(puts_s, time_slices.lengths_s, collections.lengths_s, snapshots, len(new_files) - snapshots)


def _files(directory: Path) -> set[str]:
    """Return the file names of all snapshots and log segments. Names are never reused."""
    return {path.name for pattern in ("snapshots/*.snap", "wal/*.wal") for path in directory.glob(pattern)}


class _TimeSlices(trio.abc.Instrument):
    """An instrument that measures how long the event loop runs tasks between polls of its sockets and timers."""

    def __init__(self) -> None:
        self.lengths_s: list[float] = []
        self._begun: float | None = None

    def after_io_wait(self, _timeout: float) -> None:
        self._begun = time.perf_counter()

    def before_io_wait(self, _timeout: float) -> None:
        if self._begun is not None:
            self.lengths_s.append(time.perf_counter() - self._begun)


class _Collections:
    """A garbage collector callback that times full collections."""

    def __init__(self) -> None:
        self.lengths_s: list[float] = []
        self._begun = 0.0

    def __call__(self, phase: str, info: Mapping[str, int]) -> None:
        if info["generation"] == 2:
            if phase == "start":
                self._begun = time.perf_counter()
            else:
                self.lengths_s.append(time.perf_counter() - self._begun)
