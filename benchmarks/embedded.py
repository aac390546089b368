"""Measure how an embedded peer affects its application during failover, under CPU load and when idle."""

import contextlib
import functools
import math
import shutil
import statistics
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Self

from benchmarks.applications import serve_beside_etcd, serve_with_peer
from benchmarks.children import Child, ChildFailedError
from benchmarks.member import NAMES, free_addresses
from benchmarks.results import Cell, Section, percentile

__all__ = ["measure_embedded", "measure_failover"]


class Processes(contextlib.ExitStack):
    """The processes of a three-member cluster, plus any members that join later."""

    def __init__(self, directory: Path, serve: Callable[..., None] = serve_with_peer) -> None:
        super().__init__()
        self._directory = directory
        self._serve = serve
        self.members = free_addresses(NAMES)
        self.children: dict[str, Child] = {}

    def __enter__(self) -> Self:
        for name in self.members:
            self.start(name)
        return self

    def start(self, name: str, **more: object) -> Child:
        """Start or restart the named process."""
        serve = functools.partial(self._serve, **more)
        self.children[name] = self.enter_context(Child(name, serve, name, self.members, self._directory / name))
        return self.children[name]

    def roles(self) -> list[Child]:
        """Wait until all processes are ready, and return them with the leader first."""
        for child in self.children.values():
            child.call("ready")
        return sorted(self.children.values(), key=lambda child: not child.call("leads"))


def _systems() -> dict[str, Callable[..., None]]:
    systems: dict[str, Callable[..., None]] = {"replikv": serve_with_peer}
    if shutil.which("etcd"):
        systems["etcd"] = functools.partial(serve_beside_etcd, client_addresses=free_addresses(NAMES))
    return systems


def _puts(child: Child, seconds: float, pause_s: float = 0.0) -> list[float]:
    child.call("begin_puts", pause_s)
    time.sleep(seconds)
    return list(child.call("end_puts"))


def measure_failover(directory: Path, *, kills: int = 50, stops: int = 20) -> Section:
    """Measure how long puts stall when the leader is killed, shut down gracefully or replaced.

    The leader is killed ``kills`` times, then shut down and replaced ``stops`` times each. Raise ChildFailedError if
    a child process fails.
    """
    rows = []
    for system, serve in _systems().items():
        with Processes(directory / system, serve) as processes:
            times = kills if system == "replikv" else math.ceil(kills / 5)
            rows.append(_row(system, "kill -9", [_gap(processes, kill=True) for _ in range(times)]))
            if system == "replikv":
                rows.append(_row(system, "clean stop", [_gap(processes, kill=False) for _ in range(stops)]))
                rows.append(_row(system, "replaced", _replacements(processes, stops)))
    return Section(
        "Failover",
        "The latency of the slowest put on a follower when a three-member cluster loses its leader. When the leader is"
        " replaced, the new member joins before the leader is removed.",
        ("system", "scenario", "runs", "p50 ms", "p95 ms", "max ms"),
        rows,
    )


def _row(system: str, end: str, gaps_s: Sequence[float]) -> tuple[Cell, ...]:
    return system, end, len(gaps_s), *(1e3 * percentile(gaps_s, fraction) for fraction in (0.5, 0.95, 1))


def _gap(processes: Processes, *, kill: bool) -> float:
    leader, client, _ = processes.roles()
    client.call("begin_puts")
    time.sleep(0.2)
    if kill:
        with contextlib.suppress(ChildFailedError):
            leader.call("kill")
    leader.__exit__(None, None, None)
    time.sleep(0.2)
    gap_s: float = max(client.call("end_puts"))
    processes.start(leader.name)
    return gap_s


def _replacements(processes: Processes, times: int) -> list[float]:
    gaps_s = []
    for name, address in free_addresses(f"new-{number}" for number in range(times)).items():
        leader, client, _ = processes.roles()
        client.call("begin_puts")
        processes.start(name, address=address).call("ready")
        client.call("remove", leader.name)
        time.sleep(0.3)
        processes.children.pop(leader.name).__exit__(None, None, None)
        processes.members[name] = address
        del processes.members[leader.name]
        gaps_s.append(max(client.call("end_puts")))
    return gaps_s


def measure_embedded(directory: Path, *, seconds: float = 5.0, learners: int = 24) -> Section:
    """Measure idle CPU usage, callback latency, and put latency while the leader's application is CPU-bound.

    Raise ChildFailedError if a child process fails.
    """
    rows: list[tuple[Cell, ...]] = []
    for system, serve in _systems().items():
        with Processes(directory / system, serve) as processes:
            _, putting, listening = processes.roles()
            listening.call("listen")
            _puts(putting, seconds / 2, 0.01)
            rows.append((system, "put-to-callback latency, ms", 1e3 * statistics.median(listening.call("delays"))))
            rows.append((system, "3 idle processes, % of a core", _idle(processes, seconds)))
            if system == "replikv":
                for name, address in free_addresses(f"learner-{number}" for number in range(learners)).items():
                    processes.start(name, address=address, learner=True).call("ready")
                rows.append((system, f"{3 + learners} idle processes, % of a core", _idle(processes, seconds)))
    for threads in (1, 4):
        with Processes(directory / f"busy-{threads}") as processes:
            leader, client, _ = processes.roles()
            quiet_s = statistics.mean(_puts(client, seconds / 2))
            leader.call("compute", threads)
            _puts(client, 5.0)
            slowdown = statistics.mean(_puts(client, seconds / 2)) / quiet_s
            rows.append(("replikv", f"put slowdown factor with {threads} CPU-bound threads", slowdown))
    return Section(
        "Inside an application",
        "All processes use the threads API. One follower issues puts and the other runs the callback. CPU time is"
        " summed over all processes. The CPU-bound threads start in the leader's process 5 s before the measurement.",
        ("system", "metric", "value"),
        rows,
    )


def _idle(processes: Processes, seconds: float) -> float:
    time.sleep(2 * seconds)  # wait for the new processes to finish collecting garbage and stopping threads
    before_s = sum(child.call("cpu") for child in processes.children.values())
    time.sleep(2 * seconds)
    return float(100 * (sum(child.call("cpu") for child in processes.children.values()) - before_s) / (2 * seconds))
