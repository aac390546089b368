"""The metrics of a peer: what is counted, and when."""

from pathlib import Path

import pytest
import trio
from support.clusters import running

from replikv import Cluster, OutcomeUnknownError
from replikv.control.client import ControlClient
from replikv.peer.monitoring.histograms import Distribution


def test_histogram_upper_bounds_are_inclusive() -> None:
    """This matches Prometheus. Values above the highest bound go in the last bucket."""
    distribution = Distribution()
    for seconds in (0.0, 0.0005, 0.0006, 10.0, 10.1):
        distribution.add(seconds)
    histogram = distribution.histogram()
    assert {0: 2, 1: 1, 13: 1, 14: 1} == {place: count for place, count in enumerate(histogram.counts) if count}
    assert 5 == histogram.count
    assert 20.1011 == pytest.approx(histogram.sum)


async def test_metrics_count_the_activity_of_a_cluster(autojump_clock: trio.abc.Clock) -> None:
    """Each peer counts its own proposals and the commands that it applies. Only the leader reports follower lag."""
    async with running("abc") as peers:
        leader = await peers.leader()
        follower = (await peers.followers())[0]
        before = follower.metrics()
        for number in range(10):
            await follower.store.put("number", number)
        await peers.converge()
        after = follower.metrics()
        assert 10 == after.proposals - before.proposals
        assert 10 == after.applied_commands - before.applied_commands
        assert 10 == after.commit_latency_s.count - before.commit_latency_s.count
        assert 0 == after.failed_proposals == after.sync_s.count
        assert (1, 3, 0, 0) == (after.leader_changes, after.voters, after.learners, after.unreachable_voters)
        assert (1, 3) == (after.keys, after.sessions)
        assert {} == after.lags
        assert {member: 0 for member in "abc" if member != leader.metrics().node_id} == leader.metrics().lags
        assert after.applied_index == after.commit_index == leader.metrics().commit_index


async def test_only_the_successor_of_a_lost_leader_counts_a_failover(autojump_clock: trio.abc.Clock) -> None:
    async with running("abc") as peers:
        await (await peers.leader()).transfer_leadership()
        leader = await peers.leader()
        assert [0, 0, 0] == [peer.metrics().failovers for peer in peers.all]
        await peers.kill(leader.metrics().node_id)
        assert [1, 0] == [peer.metrics().failovers for peer in (await peers.leader(), *await peers.followers())]


async def test_commit_latency_is_sampled_once_per_batch_from_its_oldest_command(autojump_clock: trio.abc.Clock) -> None:
    """A hundred concurrent commands form one or two batches. The latency includes any wait for a leader. Cancelled and
    failed calls are not measured.
    """
    async with running("ab", request_timeout_s=4.0) as peers:
        leader = await peers.leader()
        await leader.store.put("first", True)
        (follower,) = peers.without(leader)
        before = leader.metrics()
        peers.network.isolate(follower.metrics().node_id)
        with pytest.raises(OutcomeUnknownError):
            await leader.store.put("never", True)
        with trio.move_on_after(1.0):
            await leader.store.put("cancelled", True)
        async with trio.open_nursery() as nursery:
            for number in range(100):
                nursery.start_soon(leader.store.put, "number", number)
            await trio.sleep(2.0)
            peers.network.heal()
        after = leader.metrics()
        assert 1 == after.failed_proposals - before.failed_proposals
        counts = [
            new - old for new, old in zip(after.commit_latency_s.counts, before.commit_latency_s.counts, strict=True)
        ]
        assert 1 <= sum(counts) <= 2
        assert 2.0 <= after.commit_latency_s.sum - before.commit_latency_s.sum <= 8.0


async def test_watches_and_leases_are_counted_while_they_are_open(autojump_clock: trio.abc.Clock) -> None:
    async with Cluster("a") as cluster:
        async with cluster.store.watch(), cluster.store.lease(ttl_s=10):
            assert (1, 1) == (cluster.metrics().watches, cluster.metrics().leases)
        assert (0, 0) == (cluster.metrics().watches, cluster.metrics().leases)


async def test_a_peer_on_disk_measures_its_syncs_and_files(tmp_path: Path) -> None:
    """The snapshot size is still reported after a restart. Metrics can be read from any thread and over the control
    socket.
    """
    async with Cluster("a", data_dir=tmp_path) as cluster:
        await cluster.store.put("key", "value")
        await cluster.snapshot()
        metrics = await trio.to_thread.run_sync(cluster.metrics)
        assert metrics.sync_s.count >= 1
        assert 0 < metrics.sync_s.sum
        assert (metrics.disk_free_bytes or 0) > 0
        (file,) = (tmp_path / "snapshots").iterdir()
        assert file.stat().st_size == metrics.snapshot_bytes
        assert metrics.log_entries >= 1
        assert metrics.log_bytes > 0
    async with Cluster("a", data_dir=tmp_path) as cluster:
        assert file.stat().st_size == cluster.metrics().snapshot_bytes

        def ask() -> object:
            with ControlClient(tmp_path / "control.sock") as client:
                return client.call("metrics")

        told = await trio.to_thread.run_sync(ask)
        assert isinstance(told, dict)
        assert "a" == told["node_id"]
        assert len(told["sync_s"]["counts"]) == len(told["sync_s"]["bounds"]) + 1
