"""Exports a peer's metrics through prometheus_client. Install it with ``pip install replikv[prometheus]``."""

from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate
from typing import Final, NamedTuple, Protocol

from replikv import Cluster, Histogram, Metrics, ReplikvError
from replikv.cluster.lowlevel import lifecycle_of, unwrapped
from replikv.cluster.workers.reports import PeerReport, host_reports, local_report
from replikv.jobs import state as job_state
from replikv.jobs.status import JobStatus, job_statuses
from replikv.store.lowlevel.runs import pinned

try:
    from prometheus_client.core import (
        CounterMetricFamily,
        GaugeMetricFamily,
        HistogramMetricFamily,
        InfoMetricFamily,
        Metric,
        SummaryMetricFamily,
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


class JobSample(NamedTuple):
    """One value of a metric about a scheduled job."""

    family: str
    labels: dict[str, str]
    value: float
    suffix: str = ""


COUNTERS: Final = (
    MetricSpec("proposals", "Commands from local callers that were submitted to the leader.", lambda m: m.proposals),
    MetricSpec("failed_proposals", "Commands that failed with an error.", lambda m: m.failed_proposals),
    MetricSpec(
        "applied_commands", "Commands from all peers that this replica has applied.", lambda m: m.applied_commands
    ),
    MetricSpec("leader_changes", "Terms in which this peer has seen a leader.", lambda m: m.leader_changes),
    MetricSpec("failovers", "Elections that this peer has won after a leader was lost.", lambda m: m.failovers),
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

    A peer's counters start at 0 when its process starts, and some also reset when it rejoins the cluster. See
    docs/monitoring.md for the list of metrics.

    With ``workers``, every worker reports the whole host, so it does not matter which one a scrape reaches:

    - Most metrics describe the host's peer, which has the disk and the vote.
    - The commit latency, both proposal counters and ``replikv_watches`` have one series per ``peer`` label.
    - ``replikv_problems`` counts the problems of all these peers, plus one for each that does not answer in a second.
    - ``replikv_healthy`` and ``replikv_ready`` describe only the worker that served the scrape.

    The collector queries the other processes through their control sockets. If those are disabled, it reports only the
    worker's own peer, as ``cluster.metrics()`` always does. A worker stores no snapshots, so their size is then 0.

    The metrics about scheduled jobs come from the replicated state, so every host reports the same values. They are
    omitted while the peer is not ready, because its replica may be stale. Each job adds about ten series per host, and
    the cost of a scrape grows linearly with the number of jobs. A job's label is ``job_name``, because Prometheus uses
    ``job`` for the scrape target.

    - ``replikv_job_runs_total`` starts at 0 for all four outcomes, and counts each retry as a run. A run that was
      presumed aborted but turns out to have finished is counted under both outcomes.
    - ``replikv_job_duration_seconds`` covers runs with any outcome, and has no quantiles. A run whose process died has
      no duration, and is left out.
    - ``replikv_job_last_duration_seconds`` is absent if no run has finished, or if the last one has no duration.
    - ``replikv_job_problem`` is absent, rather than 0, for problems that the job does not have. Its ``problem`` label
      is one of these: ``failed``, ``timed out``, ``aborted``, ``overdue``, ``running long``,
      ``invalid schedule``, ``clock skew`` or ``name conflict``.
    """

    def __init__(self, cluster: MonitoredCluster) -> None:
        self._cluster = cluster

    def describe(self) -> Iterator[Metric]:
        """Yield a metric family with no samples for each metric, so that the registry can record the metric names."""
        yield _gauge("healthy", "Whether this process is healthy. If not, restart it.")
        yield _gauge("ready", "Whether this peer can serve requests.")
        yield _gauge(
            "problems", "Number of cluster.doctor() findings, excluding notices and those about scheduled jobs."
        )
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
        yield _gauge("zone_voters", "Number of voters in a zone.")
        yield CounterMetricFamily("replikv_job_runs", "Finished runs of a job in the whole cluster, by outcome.")
        yield SummaryMetricFamily("replikv_job_duration_seconds", "Duration of a job's runs, whatever their outcome.")
        yield _gauge("job_last_duration_seconds", "Duration of a job's last finished run.")
        yield _gauge("job_last_success_timestamp_seconds", "When a job last succeeded, or 0 if it never has.")
        yield _gauge("job_running_seconds", "How long a job's current run has been going, or 0 if the job is idle.")
        yield _gauge("job_problem", "Set to 1 for each kind of problem that a job currently has.")

    def collect(self) -> Iterable[Metric]:
        """Return the current metrics. This can be called from any thread."""
        families = {family.name.removeprefix("replikv_"): family for family in self.describe()}

        def add(name: str, value: float, **labels: str) -> None:
            family = families[name]
            family.add_sample(family.name + ("_total" if family.type == "counter" else ""), labels, value)

        add("healthy", self._cluster.healthy())
        add("ready", is_ready := self._cluster.ready())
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
            for zone, count in host.zone_voters.items():
                add("zone_voters", count, voter_zone=zone)  # scrape targets often have a "zone" label of their own
        # A stale replica would report jobs as overdue, and one that is catching up would look like a counter reset.
        for sample in self._job_samples() if is_ready else ():
            family = families[sample.family]
            family.add_sample(family.name + sample.suffix, sample.labels, sample.value)
        return [family for family in families.values() if family.samples]

    def _trio_cluster(self) -> Cluster | None:
        cluster = unwrapped(self._cluster)
        return cluster if isinstance(cluster, Cluster) else None

    def _reports(self) -> list[PeerReport]:
        if (cluster := self._trio_cluster()) is not None:
            return host_reports(lifecycle_of(cluster))
        return [local_report(self._cluster.metrics, self._cluster.doctor)]

    def _job_samples(self) -> list[JobSample]:
        if (cluster := self._trio_cluster()) is None:
            return []
        now = job_state.time_of_day()
        try:
            return [sample for job in job_statuses(pinned(cluster.store)) for sample in _samples_of(job, now)]
        except ReplikvError:  # the cluster closed during the scrape
            return []


def _samples_of(job: JobStatus, now: float) -> Iterator[JobSample]:
    labels = {"job_name": job.name}  # Prometheus uses the label "job" for the scrape target
    state, history, last = job.state, job.history, job.last_finished
    for outcome in job_state.OUTCOMES:
        yield JobSample("job_runs", labels | {"outcome": outcome}, history.counts.get(outcome, 0), "_total")
    yield JobSample("job_duration_seconds", labels, history.timed_runs, "_count")
    yield JobSample("job_duration_seconds", labels, history.duration_s, "_sum")
    if last is not None and last.duration_s >= 0:
        yield JobSample("job_last_duration_seconds", labels, last.duration_s)
    succeeded = history.succeeded
    if last is not None and last.outcome == "done":  # a run that was stored before 0.2.0 is missing from the history
        succeeded = max(succeeded, last.started + max(last.duration_s, 0.0))
    yield JobSample("job_last_success_timestamp_seconds", labels, succeeded)
    running_s = max(now - state.started, 0.0) if state.outcome == "running" else 0.0
    yield JobSample("job_running_seconds", labels, running_s)
    for kind in job.problems(now):
        yield JobSample("job_problem", labels | {"problem": kind}, 1)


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
