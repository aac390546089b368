"""Measure how the cost of puts and other operations scales with value size and the number of keys, members or watchers.

Each curve describes the expected growth in words and includes values extrapolated from its first points, which shows
where a cost grows faster than it should.
"""

import contextlib
import dataclasses
import random
import statistics
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import trio
import trio.testing

from benchmarks.children import Child, Pipe, answer, run_child
from benchmarks.load import VALUE, window
from benchmarks.member import free_addresses
from benchmarks.results import Curve, Point, Section
from replikv import Change, Cluster, Subscription

__all__ = ["constant", "linear", "measure_bindings", "measure_growth"]

VALUE_BYTES: Final = (16, 256, 4096, 65_536, 262_144, 1_048_576 - 16)
"""The value sizes to measure, in bytes.

The last size makes the encoded value as large as ``Settings.value_bytes_max`` allows.
"""
KEYS: Final = (1, 1000, 10_000, 100_000, 1_000_000)
MEMBERS: Final = (1, 3, 5, 7)
LEARNERS: Final = (0, 2, 5, 10)
WATCHERS: Final = (0, 10, 100, 1000, 10_000)
BINDINGS: Final = (30, 100, 300, 1000)

_KEYS_PER_UPDATE: Final = 1000
_UPDATES_IN_FLIGHT: Final = 4
_READS: Final = 20_000
_READS_PER_PAUSE: Final = 1000
_SAMPLES: Final = 25


# -- the expected growth -----------------------------------------------------------------------------------------------


def constant(measured: Sequence[tuple[float, float]], known: int) -> list[Point]:
    """Return curve points for a measurement that should stay constant.

    The mean of the first ``known`` measurements is the expected value for all later points.
    """
    mean = sum(value for _, value in measured[:known]) / known
    return _points(measured, known, lambda _: mean)


def linear(measured: Sequence[tuple[float, float]], known: int) -> list[Point]:
    """Return curve points for a measurement that should grow linearly.

    The expected values of later points are extrapolated along a straight line, which passes through the first and last
    of the initial ``known`` measurements. If the slope is negative, it is assumed to be caused by background load on
    the host and is clamped to zero.
    """
    (x, value), (last_x, last) = measured[0], measured[known - 1]
    slope = max(0.0, last - value) / (last_x - x)
    return _points(measured, known, lambda at: value + slope * (at - x))


def _points(measured: Sequence[tuple[float, float]], known: int, expected: Callable[[float], float]) -> list[Point]:
    return [Point(x, value, None if n < known else expected(x)) for n, (x, value) in enumerate(measured)]


# -- the measurements --------------------------------------------------------------------------------------------------


class Puts(NamedTuple):
    """The average cost of sequential puts."""

    ms: float
    """The mean latency of a put, in milliseconds."""
    leader_us: float
    """The leader's CPU time per put, in microseconds."""


def measure_growth(
    directory: Path,
    *,
    seconds: float = 1.0,
    keys: Sequence[int] = KEYS,
    members: Sequence[int] = MEMBERS,
    learners: Sequence[int] = LEARNERS,
    watchers: Sequence[int] = WATCHERS,
) -> Section:
    """Measure the scaling curves in an empty directory, issuing puts for ``seconds`` at each point.

    The remaining arguments give the x values of the curves. ``members`` and ``learners`` need at least two values, and
    the others at least three. Raise ChildFailedError if a child process fails.
    """
    with _cluster(directory / "sizes", 3) as (leader, *_):
        curves = [_by_value_size(leader, seconds)]
    # A new cluster, because the previous one may still be writing snapshots of the largest values.
    with _cluster(directory / "watchers", 3) as (leader, *_):
        curves += _by_watchers(leader, watchers, seconds)
    with _cluster(directory / "keys", 3) as peers:
        curves += _by_keys(peers, keys, seconds)
    curves += [_by_members(directory, members, seconds), _by_learners(directory, learners, seconds)]
    return Section(
        "Growth",
        f"Durable puts are issued sequentially on the leader of a three-process cluster, with {len(VALUE)}-byte values,"
        " unless the curve says otherwise. Expected values are extrapolated from the first points of each curve.",
        curves=curves,
    )


def _by_value_size(leader: Child, seconds: float) -> Curve:
    found = [(size, leader.call("put", seconds, size, 100).ms) for size in VALUE_BYTES]
    return Curve(
        "Put by value size", "bytes", "ms", "a constant, plus a fixed time per byte", linear(found, len(found) - 1)
    )


def _by_watchers(leader: Child, watchers: Sequence[int], seconds: float) -> Iterator[Curve]:
    others, matching = [], []
    for count in watchers:
        leader.call("watch", count, "other/")
        others.append((count, leader.call("put", seconds, len(VALUE), 100).ms))
    yield Curve("Put by watchers of other keys", "watchers", "ms", "constant", constant(others, 2))
    for count in watchers:
        leader.call("watch", count, "watched/")
        matching.append((count, leader.call("notify", seconds)))
    yield Curve(
        "Time to notify all watchers of a put",
        "watchers",
        "ms",
        "a constant, plus a fixed time per watcher",
        linear(matching, len(watchers) - 1),
    )


def _by_keys(peers: Sequence[Child], keys: Sequence[int], seconds: float) -> list[Curve]:
    leader, *followers = peers
    puts, reads, memory, snapshots = [], [], [], []
    for count in keys:
        leader.call("fill", count)
        for follower in followers:
            follower.call("snapshot")  # ensure that no snapshot is due or in progress while the leader is measured
        snapshots.append((count, leader.call("snapshot")))
        puts.append((count, leader.call("put", seconds, len(VALUE), count).ms))
        reads.append((count, leader.call("read", count)))
        memory.append((count, leader.call("memory")))
    known = len(keys) - 1
    return [
        Curve("Put by keys in the map", "keys", "ms", "constant", constant(puts, 2)),
        Curve("store[key] by keys in the map", "keys", "µs", "constant, apart from cache effects", constant(reads, 2)),
        Curve(
            "Peak memory of the leader",
            "keys",
            "MB",
            "a constant, plus a fixed amount per key",
            linear(memory, known),
        ),
        Curve(
            "Snapshot by keys in the map",
            "keys",
            "s",
            "a constant, plus a fixed time per key",
            linear(snapshots, known),
        ),
    ]


def _by_members(directory: Path, members: Sequence[int], seconds: float) -> Curve:
    found = []
    for count in members:
        with _cluster(directory / f"members-{count}", count) as (leader, *_):
            found.append((count, leader.call("put", seconds, len(VALUE), 100).leader_us))
    return Curve(
        "Leader CPU time per put", "voters", "µs", "at most linear in the number of followers", linear(found, 2)
    )


def _by_learners(directory: Path, learners: Sequence[int], seconds: float) -> Curve:
    found = []
    with _cluster(directory / "learners", 3) as (leader, *_), Child("learners", _serve_learners) as host:
        for count in learners:
            host.call("join", leader.call("address"), count)
            found.append((count, leader.call("put", seconds, len(VALUE), 100).leader_us))
    return Curve(
        "Leader CPU time per put",
        "learners",
        "µs",
        "at most linear in the number of learners",
        linear(found, 2),
    )


def measure_bindings(counts: Sequence[int] = BINDINGS) -> Section:
    """Measure how a bind and a put scale with the number of bound objects. ``counts`` needs at least two values."""
    return Section(
        "Bound objects",
        "Each tenant has an object with ten fields and a callback, and one more callback follows all tenants. Each"
        f" figure is the median CPU time of {_SAMPLES} calls on a single peer in memory.",
        curves=[
            Curve(f"{name} by bound objects", "objects", "ms", "constant", constant(found, 2))
            for name, found in trio.run(_by_bindings, counts).items()
        ],
    )


async def _by_bindings(counts: Sequence[int]) -> dict[str, list[tuple[int, float]]]:
    tenant = dataclasses.make_dataclass("Tenant", [(f"field{n}", int, 0) for n in range(10)])
    times: dict[str, dict[int, list[float]]] = {}

    @contextlib.asynccontextmanager
    async def timing(name: str, count: int) -> AsyncIterator[None]:
        await trio.testing.wait_all_tasks_blocked()
        began = time.process_time()
        yield
        await trio.testing.wait_all_tasks_blocked()
        times.setdefault(name, {}).setdefault(count, []).append(1e3 * (time.process_time() - began))

    async with contextlib.AsyncExitStack() as stack:
        clusters = {count: await stack.enter_async_context(Cluster("a")) for count in counts}
        for cluster in clusters.values():
            cluster.on_change("tenants/")(lambda: None)
        # The clusters take turns and reach their sizes together, so that other load on the host affects them equally.
        for number in reversed(range(max(counts))):
            for count, cluster in clusters.items():
                if number >= count:
                    continue
                async with timing("Bind", count):
                    cluster.bind(f"tenants/{number}/", tenant())
                cluster.on_change(f"tenants/{number}/field0")(lambda: None)
                async with timing("Put of a setting", count):
                    await cluster.store.put(f"tenants/{number}/field0", 1)
                async with timing("Put of another key", count):
                    await cluster.store.put("other", number)
    return {name: [(n, statistics.median(each[n][-_SAMPLES:])) for n in counts] for name, each in times.items()}


# -- the processes -----------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def _cluster(directory: Path, voters: int) -> Iterator[list[Child]]:
    """Start a cluster of ``voters`` processes and yield them with the leader first."""
    members = free_addresses(f"peer-{number}" for number in range(voters))
    with contextlib.ExitStack() as stack:
        children = {
            node_id: stack.enter_context(Child(node_id, _serve_peer, node_id, members, directory / node_id))
            for node_id in members
        }
        leader = children.pop(children["peer-0"].call("leader"))
        leader.call("put", 0.2, len(VALUE), 100)  # warm up, because the peers may still be connecting
        yield [leader, *children.values()]


def _serve_peer(pipe: Pipe, node_id: str, members: Mapping[str, str], directory: Path) -> None:
    run_child(_run_peer, pipe, node_id, members, directory)


async def _run_peer(pipe: Pipe, node_id: str, members: Mapping[str, str], directory: Path) -> None:
    async with Cluster(node_id, members=members, data_dir=directory) as cluster:
        load = _Load(cluster)

        async def address() -> str:
            return members[node_id]

        commands = {
            name: getattr(load, name) for name in ("fill", "put", "read", "watch", "notify", "snapshot", "memory")
        }
        await answer(pipe, {**commands, "leader": cluster.wait_leader, "address": address})


class _Load:
    """The commands that the parent can run in a peer's process."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._store = cluster.store
        self._random = random.Random(1)
        self._subscriptions: list[Subscription] = []
        self._seen = 0
        self._all_seen = trio.Event()

    async def fill(self, keys: int) -> None:
        """Add keys until the store contains the given number."""
        numbers = iter(range(0, keys, _KEYS_PER_UPDATE))

        async def client() -> None:
            for first in numbers:
                batch = map(_key, range(first, min(first + _KEYS_PER_UPDATE, keys)))
                if missing := [key for key in batch if key not in self._store]:
                    await self._store.update(dict.fromkeys(missing, VALUE))

        async with trio.open_nursery() as clients:
            for _ in range(_UPDATES_IN_FLIGHT):
                clients.start_soon(client)

    async def put(self, seconds: float, size: int, keys: int) -> Puts:
        """Put values of ``size`` bytes to random keys."""
        value = self._random.randbytes(size)

        async def put_one(_: str) -> None:
            await self._store.put(_key(self._random.randrange(keys)), value)

        cpu_s = time.process_time()
        found = await window(put_one, 1, seconds)
        return Puts(1e3 / found.per_s, (time.process_time() - cpu_s) / found.operations * 1e6)

    async def read(self, keys: int) -> float:
        """Read random keys from the local replica and return the time per read, in microseconds."""
        names = [_key(self._random.randrange(keys)) for _ in range(_READS)]
        elapsed_s = 0.0
        for first in range(0, _READS, _READS_PER_PAUSE):
            began = time.perf_counter()
            for name in names[first : first + _READS_PER_PAUSE]:
                self._store[name]
            elapsed_s += time.perf_counter() - began
            await trio.lowlevel.checkpoint()
        return elapsed_s / _READS * 1e6

    async def watch(self, count: int, prefix: str) -> None:
        """Replace all existing subscriptions with ``count`` subscriptions to ``prefix``."""
        while self._subscriptions:
            self._subscriptions.pop().cancel()
            await trio.lowlevel.checkpoint()
        for _ in range(count):
            self._subscriptions.append(self._store.subscribe(self._see, prefix=prefix))
            await trio.lowlevel.checkpoint()
        await self._store.barrier()

    def _see(self, _: Change) -> None:
        self._seen += 1
        if self._seen == len(self._subscriptions):
            self._all_seen.set()

    async def notify(self, seconds: float) -> float:
        """Return the mean time from starting a put until every subscriber has received it, in milliseconds."""

        async def put_one(_: str) -> None:
            self._seen, self._all_seen = 0, trio.Event()
            await self._store.put("watched/key", VALUE)
            if self._subscriptions:
                await self._all_seen.wait()

        return 1e3 / (await window(put_one, 1, seconds)).per_s

    async def snapshot(self) -> float:
        """Take a snapshot and return how long it took, in seconds."""
        await self._cluster.snapshot()  # log growth may already have triggered a snapshot, so let that finish first
        await self._store.put(_key(0), VALUE)
        began = time.perf_counter()
        await self._cluster.snapshot()
        return time.perf_counter() - began

    async def memory(self) -> float:
        """Return the peak memory usage of this process, in MB."""
        import resource  # noqa: PLC0415 - not available on Windows

        unit = 1 if sys.platform == "darwin" else 1024
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit / 1e6


def _key(number: int) -> str:
    return f"benchmark/{number:07d}"


def _serve_learners(pipe: Pipe) -> None:
    run_child(_run_learners, pipe)


async def _run_learners(pipe: Pipe) -> None:
    """Run multiple in-memory learners in a single process."""
    async with trio.open_nursery() as nursery:
        running = 0

        async def join(member: str, count: int) -> None:
            nonlocal running
            addresses = free_addresses(f"learner-{number}" for number in range(running, count))
            for node_id, address in addresses.items():
                await nursery.start(Cluster(node_id, address=address, join=[member], learner=True).run)
            running = count

        await answer(pipe, {"join": join})
        nursery.cancel_scope.cancel()
