"""The metrics that ClusterCollector exports to Prometheus."""

import socket
from pathlib import Path

import pytest
import trio
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families
from support.clusters import running
from support.control_sockets import write_address_file
from support.projects import SMALL
from support.systems import LINUX

from replikv import Cluster, blocking
from replikv.cluster.workers.reports import worker_socket
from replikv.control.protocol import short_path
from replikv.prometheus import ClusterCollector


def scrape(registry: CollectorRegistry) -> dict[str, float]:
    """Sample, with its labels -> value, as Prometheus reads them."""
    return {
        sample.name + "".join(f" {name}={value}" for name, value in sample.labels.items()): sample.value
        for family in text_string_to_metric_families(generate_latest(registry).decode())
        for sample in family.samples
    }


async def test_the_metrics_of_a_cluster_are_exported(autojump_clock: trio.abc.Clock) -> None:
    """The values match ``cluster.metrics()``. Histogram buckets are cumulative. Only the leader reports member lag."""
    async with running("abc") as peers:
        await peers["a"].store.put("key", "value")
        await peers.converge()
        for cluster in peers.all:
            registry = CollectorRegistry()
            registry.register(ClusterCollector(cluster))
            found, metrics = scrape(registry), cluster.metrics()
            assert (1, metrics.proposals) == (found["replikv_keys"], found["replikv_proposals_total"])
            assert (1, 0) == (found[f"replikv_node_info node={metrics.node_id}"], found["replikv_problems"])
            assert cluster.is_leader == found["replikv_is_leader"]
            assert metrics.commit_latency_s.count == found["replikv_commit_latency_seconds_bucket le=+Inf"]
            assert metrics.commit_latency_s.counts[0] == found["replikv_commit_latency_seconds_bucket le=0.0005"]
            assert sum(metrics.commit_latency_s.counts[:6]) == found["replikv_commit_latency_seconds_bucket le=0.025"]
            assert "replikv_disk_free_bytes" not in found
            assert (2 if cluster.is_leader else 0) == len([name for name in found if "member=" in name])


async def test_a_closed_cluster_is_not_ready(autojump_clock: trio.abc.Clock) -> None:
    """The collector may be registered before the cluster starts. A second collector in the same registry is
    rejected.
    """
    cluster, registry = Cluster("a"), CollectorRegistry()
    registry.register(ClusterCollector(cluster))
    assert {"replikv_healthy": 1, "replikv_ready": 0} == scrape(registry)
    async with cluster:
        await cluster.wait_leader()
        assert 1 == scrape(registry)["replikv_has_leader"]
    assert {"replikv_healthy": 0, "replikv_ready": 0} == scrape(registry)
    with pytest.raises(ValueError, match="Duplicated"):
        registry.register(ClusterCollector(cluster))


def test_a_cluster_that_has_not_started_can_be_scraped_outside_an_event_loop() -> None:
    registry = CollectorRegistry()
    registry.register(ClusterCollector(blocking.Cluster("a")))
    assert {"replikv_healthy": 1, "replikv_ready": 0} == scrape(registry)


def test_the_metrics_of_a_blocking_cluster_are_exported() -> None:
    """An asyncio cluster has the same methods, so it is not tested separately."""
    registry = CollectorRegistry()
    with blocking.Cluster("a") as cluster:
        cluster.store["key"] = "value"
        registry.register(ClusterCollector(cluster))
        assert 1 == scrape(registry)["replikv_keys"]


def bound_socket(path: Path) -> socket.socket:
    """Return a control socket of the kind that this system uses. It is not listening yet."""
    if LINUX:
        bound = socket.socket(socket.AF_UNIX)
        with short_path(path) as address:
            bound.bind(address)
    else:
        bound = socket.socket()
        bound.bind(("127.0.0.1", 0))
        write_address_file(path, bound)
    return bound


def test_every_worker_reports_the_whole_host(tmp_path) -> None:
    """The alerts need the leader's and the disk's metrics, and counters that do not depend on who is scraped."""
    first, second = (blocking.Cluster.from_env("a", data_dir=tmp_path, settings=SMALL) for _ in range(2))
    registries = CollectorRegistry(), CollectorRegistry()
    for registry, cluster in zip(registries, (first, second), strict=True):
        registry.register(ClusterCollector(cluster))
    with first, second:
        for number in range(3):
            first.store["key"] = number
        second.store["key"] = 3
        for found in map(scrape, registries):
            assert (1, 1, 0) == (
                found["replikv_is_leader"],
                found["replikv_node_info node=a"],
                found["replikv_problems"],
            )
            assert (3, 1) == (found["replikv_proposals_total peer=a.1"], found["replikv_proposals_total peer=a.2"])
            assert found["replikv_commit_latency_seconds_count peer=a.2"] > 0
            assert found["replikv_log_sync_seconds_count"] >= 4
            assert {"replikv_disk_free_bytes", "replikv_member_lag_entries member=a.2"} <= found.keys()
        (tmp_path / "workers" / "3").mkdir()
        with bound_socket(worker_socket(tmp_path, 3)) as stalled:
            assert 0 == scrape(registries[1])["replikv_problems"]  # left behind by a killed worker
            stalled.listen()
            assert 1 == scrape(registries[1])["replikv_problems"]
