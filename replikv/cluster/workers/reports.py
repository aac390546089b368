"""Collects the metrics of all peers on a host, so that a scrape gives the same result whichever worker serves it.

The peers in other processes are asked through their control sockets.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from replikv.control.client import ControlClient
from replikv.errors import ConfigurationError, ReplikvError
from replikv.peer.monitoring.metrics import Histogram, Metrics

__all__ = ["PeerReport", "collect_reports", "local_report", "worker_socket", "worker_sockets"]

ANSWER_TIMEOUT_S: Final = 1.0

THREADS_MAX: Final = 16
"""How many peers are asked at once, so that a few stalled workers delay a scrape by only one timeout."""


@dataclass(frozen=True, slots=True)
class PeerReport:
    """The metrics and ``doctor()`` findings of one peer."""

    metrics: Metrics | None
    """None if the peer is not running, is stalled, or has not joined yet."""
    problems: tuple[str, ...] = ()
    """Excludes the findings about jobs. Every host has the same ones, so each would raise an alert for a failed job."""


def worker_socket(data_dir: Path, slot: int) -> Path:
    """Return the path of the control socket of the worker in this slot."""
    return data_dir / "workers" / str(slot) / "control.sock"


def worker_sockets(data_dir: Path) -> list[Path]:
    """Return the control sockets of the host's workers, including any that a killed worker left behind."""
    return sorted((data_dir / "workers").glob("[1-9]*/control.sock"))


def local_report(metrics: Callable[[], Metrics], doctor: Callable[[], list[str]]) -> PeerReport:
    """Return the report of a peer in this process."""
    found, problems = None, []
    with contextlib.suppress(ReplikvError):
        problems = doctor()
        found = metrics()
    return PeerReport(found, tuple(problems))


def collect_reports(sockets: list[Path], local: Mapping[Path, PeerReport]) -> list[PeerReport]:
    """Return a report for each socket, in order. ``local`` has those of the peers in this process. Blocks."""
    with ThreadPoolExecutor(THREADS_MAX, "replikv metrics") as pool:
        asked = {path: pool.submit(_ask, path) for path in sockets if path not in local}
    return [local[path] if path in local else asked[path].result() for path in sockets]


def _ask(path: Path) -> PeerReport:
    try:
        with ControlClient(path, answer_s=ANSWER_TIMEOUT_S) as peer:
            return local_report(lambda: _metrics(peer.call("metrics")), lambda: _findings(peer))
    except (ReplikvError, OSError) as exc:
        is_stalled = isinstance(exc.__cause__, TimeoutError | BlockingIOError)  # the latter: its backlog is full
        return PeerReport(None, (f"the peer at {path} is not responding",) if is_stalled else ())


def _findings(peer: ControlClient) -> list[str]:
    try:
        return list(peer.call("doctor", jobs=False))
    except ConfigurationError:  # an earlier release, which knows neither this argument nor findings about jobs
        return list(peer.call("doctor"))


def _metrics(fields: dict[str, Any]) -> Metrics:
    for name in ("commit_latency_s", "sync_s"):
        fields[name] = Histogram(tuple(fields[name]["bounds"]), tuple(fields[name]["counts"]), fields[name]["sum"])
    # During a rolling upgrade, the other process may know more fields than this one.
    return Metrics(**{field.name: fields[field.name] for field in dataclasses.fields(Metrics) if field.name in fields})
