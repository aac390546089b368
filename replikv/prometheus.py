"""Exports a peer's metrics through prometheus_client. Install it with ``pip install replikv[prometheus]``."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate
from typing import Final, NamedTuple, Protocol

from replikv import Cluster, Histogram, Metrics
from replikv.cluster.workers.reports import PeerReport, local_report

try:
    from prometheus_client.core import (
        CounterMetricFamily,
        GaugeMetricFamily,
        HistogramMetricFamily,
        InfoMetricFamily,
        Metric,
    )
    from prometheus_client.registry import Collector
except ImportError as exc:
    raise ImportError("replikv.prometheus needs the package prometheus_client: pip install prometheus-client") from exc

__all__ = ["ClusterCollector"]


class MetricSpec(NamedTuple):
    """The definition of a metric that has no labels."""

    name: str
    text: str
    value: Callable[[Metrics], int | None]


COUNTERS: Final = (
    MetricSpec("proposals", "Commands from local callers that were submitted to the leader.", lambda m: m.proposals),
    MetricSpec("failed_proposals", "Commands that failed with an error.", lambda m: m.failed_proposals),
    MetricSpec(
        "applied_commands", "Commands from all peers that this replica has applied.", lambda m: m.applied_commands
    ),
    MetricSpec("leader_changes", "Terms in which this peer has seen a leader.", lambda m: m.leader_changes),
)

GAUGES: Final = (
    MetricSpec("has_leader", "Whether this peer knows of a current leader.", lambda m: m.leader is not None),
    MetricSpec("is_leader", "Whether this peer considers itself the leader.", lambda m: m.leader == m.node_id),
    MetricSpec("term", "The current Raft term.", lambda m: m.term),
    MetricSpec(
        "commit_index", "Index of the last entry that this peer knows to be committed.", lambda m: m.commit_index
    ),
    MetricSpec("applied_index", "Index of the last entry that this replica has applied.", lambda m: m.applied_index),
    MetricSpec("voters", "Number of voting members.", lambda m: m.voters),
    MetricSpec("learners", "Number of non-voting members.", lambda m: m.learners),
    MetricSpec("unreachable_voters", "Voters that this peer cannot reach.", lambda m: m.unreachable_voters),
    MetricSpec("log_entries", "Number of entries retained in the log.", lambda m: m.log_entries),
    MetricSpec("log_bytes", "Size of the entries in the log.", lambda m: m.log_bytes),
    MetricSpec("snapshot_bytes", "Size of the newest snapshot.", lambda m: m.snapshot_bytes),
    MetricSpec("state_bytes", "Size of the map.", lambda m: m.state_bytes),
    MetricSpec("history_bytes", "Size of the map's retained history.", lambda m: m.history_bytes),
    MetricSpec("disk_free_bytes", "Free space on the disk that holds data_dir.", lambda m: m.disk_free_bytes),
    MetricSpec("keys", "Number of keys in the map.", lambda m: m.keys),
    MetricSpec("sessions", "Sessions in the replicated state.", lambda m: m.sessions),
    MetricSpec("leases", "Number of active leases.", lambda m: m.leases),
    MetricSpec("watches", "Open watches and subscriptions in this process.", lambda m: m.watches),
    MetricSpec("failing_backups", "Members whose last backup attempt failed.", lambda m: m.failing_backups),
)

PER_PROCESS: Final = frozenset({"proposals", "failed_proposals", "watches"})
"""The metrics that describe a peer's callers rather than its replica. With workers, each peer has its own series."""


class MonitoredCluster(Protocol):
    """A cluster from ``replikv``, ``replikv.aio`` or ``replikv.blocking``."""

    def healthy(self) -> bool: ...
    def ready(self) -> bool: ...
    def doctor(self) -> list[str]: ...
    def metrics(self) -> Metrics: ...


class ClusterCollector(Collector):
    """A Prometheus collector for a cluster's metrics. Use it as ``REGISTRY.register(ClusterCollector(cluster))``.

    It can be registered before or after the cluster is opened, with one cluster per registry. While the cluster is not
    open, it reports only ``replikv_healthy`` and ``replikv_ready``.

    With ``workers``, every worker reports the whole host, so it does not matter which one a scrape reaches. See
    docs/monitoring.md for the list of metrics.
    """

    def __init__(self, cluster: MonitoredCluster) -> None:
        self._cluster = cluster

    def describe(self) -> Iterator[Metric]:
        """Yield a metric family with no samples for each metric, so that the registry can record the metric names."""
        yield _gauge("healthy", "Whether this process is healthy. If not, restart it.")
        yield _gauge("ready", "Whether this peer can serve requests.")
        yield _gauge("problems", "Number of cluster.doctor() findings, each of which needs operator attention.")
        yield InfoMetricFamily("replikv_node", "The node id of this peer.")
        yield _histogram("commit_latency", "Time from call to result, measured for the oldest command in each batch.")
        yield _histogram("log_sync", "Time taken to write to the on-disk log, including the sync.")
        for spec in COUNTERS:
            yield CounterMetricFamily(f"replikv_{spec.name}", spec.text)
        for spec in GAUGES:
            yield _gauge(spec.name, spec.text)
        yield GaugeMetricFamily(
            "replikv_member_lag_entries",
            "Number of log entries that a member is missing. Reported only by the leader.",
            labels=["member"],
        )

    def collect(self) -> Iterable[Metric]:
        """Return the current metrics. This can be called from any thread."""
        families = {family.name.removeprefix("replikv_"): family for family in self.describe()}

        def add(name: str, value: float, **labels: str) -> None:
            family = families[name]
            family.add_sample(family.name + ("_total" if family.type == "counter" else ""), labels, value)

        add("healthy", self._cluster.healthy())
        add("ready", self._cluster.ready())
        reports = self._reports()
        if peers := [report.metrics for report in reports if report.metrics is not None]:
            add("problems", len({problem for report in reports for problem in report.problems}))
        for peer in peers:
            labels = {"peer": peer.node_id} if len(reports) > 1 else {}
            _fill(families["commit_latency_seconds"], peer.commit_latency_s, labels)
            for spec in (*COUNTERS, *GAUGES):
                if spec.name in PER_PROCESS:
                    add(spec.name, spec.value(peer) or 0, **labels)
        if (host := reports[0].metrics) is not None:
            families["node"].add_sample("replikv_node_info", {"node": host.node_id}, 1)
            _fill(families["log_sync_seconds"], host.sync_s, {})
            for spec in (*COUNTERS, *GAUGES):
                if spec.name not in PER_PROCESS and (value := spec.value(host)) is not None:
                    add(spec.name, value)
            for member, lag in host.lags.items():
                add("member_lag_entries", lag, member=member)
        return [family for family in families.values() if family.samples]

    def _reports(self) -> list[PeerReport]:
        cluster = getattr(self._cluster, "_wrapped", self._cluster)  # the asyncio and blocking APIs wrap trio's
        if isinstance(cluster, Cluster):
            return cluster._reports()
        return [local_report(self._cluster.metrics, self._cluster.doctor)]


def _gauge(name: str, text: str) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"replikv_{name}", text)


def _histogram(name: str, text: str) -> HistogramMetricFamily:
    return HistogramMetricFamily(f"replikv_{name}_seconds", text)


def _fill(family: Metric, histogram: Histogram, labels: dict[str, str]) -> None:
    """Add a histogram's samples to the family, converting its counts to Prometheus's cumulative buckets."""
    counts = list(accumulate(histogram.counts))
    for bound, count in zip((*map(str, histogram.bounds), "+Inf"), counts, strict=True):
        family.add_sample(f"{family.name}_bucket", labels | {"le": bound}, count)
    family.add_sample(f"{family.name}_count", labels, counts[-1])
    family.add_sample(f"{family.name}_sum", labels, histogram.sum)
