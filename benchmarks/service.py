"""Measure what the workers of an asyncio service see in the README's deployment, compared with using etcd."""

import collections
import contextlib
import dataclasses
import statistics
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.children import Child
from benchmarks.deployment import Deployment, deployments
from benchmarks.deployment_child import BURST
from benchmarks.member import Member
from benchmarks.others import serve_etcd
from benchmarks.results import Cell, Section, percentile
from benchmarks.service_child import ServiceWorker
from benchmarks.systems import SYSTEMS

__all__ = ["Effort", "measure_service"]

WORKERS_PER_HOST: Final = 2

PAUSE_S: Final = 0.02
"""The pause after each operation, so that it starts on an idle cluster, as most requests of a service do."""


@dataclasses.dataclass(frozen=True, slots=True)
class Effort:
    """How much to measure. The defaults take about a minute and a half."""

    rounds: int = 3
    """How many times each worker is the writer."""
    operations: int = 10
    """The number of operations in a window."""
    drain_s: float = 0.15
    """The pause after a window, in which its last callbacks arrive."""
    idle_s: float = 5.0
    """How long the new workers are left to settle, and then how long their idle CPU usage is measured."""
    kills: int = 7


class _Metric(NamedTuple):
    """A row of the latency table."""

    label: str
    operation: str
    etcd_operation: str
    callback: bool = False
    """Whether the time ends at another worker's callback, rather than when the operation returns."""


_METRICS: Final = (
    _Metric("put", "put", "put"),
    _Metric("put to another worker's callback", "put", "put", callback=True),
    _Metric("linearizable get", "get", "get"),
    _Metric("write a live setting", "setting", "put"),
    _Metric("setting to another worker's callback", "setting", "put", callback=True),
    _Metric("acquire and release a free lock", "lock", "lock"),
    _Metric(f"{BURST} puts at once", "burst", "burst"),
)


class _Series(NamedTuple):
    """Identifies a list of latencies."""

    system: str
    operation: str
    callback: bool


type _Latencies = Mapping[_Series, Sequence[float]]


def measure_service(directory: Path, effort: Effort, *, baseline: Path | None = None) -> list[Section]:
    """Measure in an empty directory. Raise ChildFailedError if a process fails.

    ``baseline`` is a checkout of another version to compare with. etcd is skipped if it is not installed.
    """
    with (
        contextlib.ExitStack() as servers,
        deployments(directory, baseline, kind=ServiceWorker, fork=False) as versions,
    ):
        for deployment in versions.values():
            deployment.grow(WORKERS_PER_HOST)
            for worker in deployment.workers:
                worker.call("subscribe")
        idle = _idle_cores(versions, effort.idle_s)  # before any worker loads grpcio, which has threads of its own
        systems = dict(versions)
        if SYSTEMS["etcd"].is_installed():
            _start_etcd(servers, versions["replikv"], directory / "etcd")
            systems["etcd"] = versions["replikv"]
        latencies = _latencies(systems, effort)
        reads_s = {name: [worker.call("read") for worker in one.workers] for name, one in versions.items()}
        stalls_s = {name: [_failover_s(one, run) for run in range(effort.kills)] for name, one in versions.items()}
    return [_latency_section(list(systems), latencies, effort), _other_section(reads_s, idle, stalls_s, effort)]


def _start_etcd(stack: contextlib.ExitStack, deployment: Deployment, directory: Path) -> None:
    """Start an etcd server for each host, and connect the host's workers to it. Closing ``stack`` kills the servers."""
    members = Member.three(directory)
    servers = []
    for member in members:
        servers.append(Child(f"etcd {member.name}", serve_etcd, member))
        stack.callback(servers[-1].kill)
    for member, server in zip(members, servers, strict=True):
        server.call("leads")  # replies once the server accepts puts
        for worker in deployment.hosts[member.name]:
            worker.call("connect_to_etcd", member.client_address)


def _idle_cores(versions: Mapping[str, Deployment], seconds: float) -> dict[str, list[float]]:
    """Return the fraction of a core that each idle worker uses."""
    time.sleep(seconds)
    before = {name: deployment.cpu_s() for name, deployment in versions.items()}
    time.sleep(seconds)
    return {
        name: [(cpu_s - before[name][worker]) / seconds for worker, cpu_s in deployment.cpu_s().items()]
        for name, deployment in versions.items()
    }


def _latencies(systems: Mapping[str, Deployment], effort: Effort) -> _Latencies:
    """Make each worker the writer in turn. For each operation, the systems run one window each."""
    found: dict[_Series, list[float]] = collections.defaultdict(list)
    on_etcd = {metric.etcd_operation for metric in _METRICS}
    windows = [
        (system, operation)
        for operation in dict.fromkeys(metric.operation for metric in _METRICS)
        for system in systems
        if system != "etcd" or operation in on_etcd
    ]
    for position in [*range(len(systems["replikv"].workers))] * effort.rounds:
        for system, operation in windows:
            workers = systems[system].workers
            name = f"etcd {operation}" if system == "etcd" else operation
            found[_Series(system, operation, False)] += workers[position].call("time", name, effort.operations, PAUSE_S)
            time.sleep(effort.drain_s)
            for worker in workers:
                delays_s = worker.call("delays")
                if worker is not workers[position]:
                    found[_Series(system, operation, True)] += delays_s
    return found


def _failover_s(deployment: Deployment, run: int) -> float:
    """Kill the leader's process, and return the latency of the slowest put of a worker on another host."""
    leader = deployment.leader()
    writers = deployment.remote_from(leader)
    writer = writers[run % len(writers)]
    writer.call("begin_puts")
    time.sleep(0.2)
    deployment.kill(leader)
    time.sleep(0.2)
    slowest_s: float = writer.call("end_puts")
    deployment.grow(WORKERS_PER_HOST)
    time.sleep(0.5)  # let the host's restarted peer catch up, so that the next kill is the only failure
    return slowest_s


def _latency_section(systems: Sequence[str], latencies: _Latencies, effort: Effort) -> Section:
    columns = ["operation"]
    for system in systems:
        columns += [f"{system} p50", f"{system} p99", *([] if system == "replikv" else [f"ratio to {system}"])]
    return Section(
        "An asyncio service: latency in ms",
        f"Three hosts run {WORKERS_PER_HOST} workers each, with Cluster.from_env(), a secret and asyncio's default"
        " event loop. For etcd, the same workers use grpcio to reach a server on their own host, and a setting is a"
        f" plain put. Each worker in turn is the writer while the others subscribe, and pauses {PAUSE_S * 1e3:.0f} ms"
        f" after each operation. The systems alternate in windows of {effort.operations} operations, and the figures"
        " cover all writers. Ratios compare the medians; below 1 means that replikv is faster."
        f" Rounds: {effort.rounds}.",
        columns,
        [_latency_row(metric, systems, latencies) for metric in _METRICS],
        notes=[] if "etcd" in systems else [SYSTEMS["etcd"].missing_note("etcd")],
    )


def _latency_row(metric: _Metric, systems: Sequence[str], latencies: _Latencies) -> list[Cell]:
    row: list[Cell] = [metric.label]
    ours_s = statistics.median(latencies[_Series("replikv", metric.operation, metric.callback)])
    for system in systems:
        operation = metric.etcd_operation if system == "etcd" else metric.operation
        times_s = latencies[_Series(system, operation, metric.callback)]
        row += [1e3 * statistics.median(times_s), 1e3 * percentile(times_s, 0.99)]
        if system != "replikv":
            row.append(ours_s / statistics.median(times_s))
    return row


def _other_section(
    reads_s: Mapping[str, Sequence[float]],
    idle_cores: Mapping[str, Sequence[float]],
    stalls_s: Mapping[str, Sequence[float]],
    effort: Effort,
) -> Section:
    figures = (
        ("local read, µs", 1e6, statistics.median, reads_s),
        ("idle CPU per process, mean % of a core", 100, statistics.mean, idle_cores),
        ("idle CPU of the busiest process, % of a core", 100, max, idle_cores),
        ("failover, median ms", 1e3, statistics.median, stalls_s),
        ("failover, max ms", 1e3, max, stalls_s),
    )
    return Section(
        "An asyncio service: local reads, idle CPU and failover",
        "The same workers. A local read is cluster.store[key] for a frequently used number. Idle CPU usage is measured"
        f" for {effort.idle_s:g} s, before the workers connect to etcd. Failover is the slowest put of a worker on"
        " another host after kill -9 of the process that runs the leader; for etcd's, see the failover benchmark."
        f" Kills: {effort.kills}.",
        ("metric", *reads_s),
        [(label, *(scale * summary(one) for one in values.values())) for label, scale, summary, values in figures],
    )
