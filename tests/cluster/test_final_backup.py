"""A graceful shutdown backs up every write, and a backup that may lack one is never marked as complete."""

import itertools

import pytest
import trio
from support.polling import until
from support.ports import free_ports
from support.simulated_backups import backed_up
from support.tiers import slow

from replikv import Cluster, Settings
from replikv.peer.snapshots.continuous import ContinuousBackup
from replikv.testing.simulator.network import between

LARGE = {"backup_bytes_per_s": 10}
"""The map counts as large, so followers leave the final backup to the leader."""
KINDS = {
    "hosts": {},
    "five hosts": {"peers": 5},
    "two hosts": {"peers": 2},
    "pods": {"start": "expect", "ephemeral": True},
    "workers": {"start": "expect", "ephemeral": False, "workers": 2},
}
COMPLETE = [], True


def peer_process(host):
    return next(process for process in host.processes.values() if host.node_id in process.nodes)


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("kind", KINDS)
def test_hosts_that_stop_together_leave_a_complete_backup(kind):
    with backed_up(**KINDS[kind], **LARGE) as (cluster, hosts):
        assert cluster.put(hosts[-1])
        cluster.stop(*hosts)
        assert COMPLETE == cluster.newest_backup()


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("order", ["012", "102", "120"])
def test_hosts_that_stop_in_turn_leave_a_complete_backup(order):
    with backed_up(**LARGE) as (cluster, hosts):
        first, second, last = (hosts[int(number)] for number in order)
        cluster.stop(first)
        assert cluster.put(last)
        cluster.stop(second)
        assert not cluster.put(last, within_s=3.0)  # a write that was never acknowledged casts no doubt
        cluster.stop(last)
        assert COMPLETE == cluster.newest_backup()


@pytest.mark.slow
def test_the_backup_is_complete_even_if_a_voter_was_killed_earlier():
    with backed_up(**LARGE) as (cluster, (leader, *others)):
        cluster.kill(leader)
        assert cluster.put(others[0])
        cluster.stop(*others)
        assert COMPLETE == cluster.newest_backup()


@pytest.mark.parametrize("hang_s", [0.3, slow(20.0)])
@pytest.mark.parametrize("kind", ["hosts", slow("pods"), slow("workers")])
def test_a_leader_backs_up_what_was_committed_while_its_disk_hung(kind, hang_s):
    # The option tells the simulator's checks to expect hung disks, which can prevent a pod from giving up its vote.
    with backed_up(**KINDS[kind], **LARGE, hanging_disks=0.2) as (cluster, (leader, *followers)):
        leader.volume.hang(cluster.simulation.now, hang_s)
        assert cluster.put(followers[0], within_s=0.2)
        cluster.stop(*followers)
        cluster.simulation.advance(0.02)
        cluster.stop(leader)
        assert [] == cluster.newest_backup()[0]


def test_a_leader_that_leaves_a_running_cluster_does_not_mark_the_backup_complete():
    with backed_up() as (cluster, (leader, *others)):
        cluster.stop(leader)
        assert cluster.put(others[0])
        cluster.kill(*others)
        assert (["key/3"], False) == cluster.newest_backup()


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(("number", "how"), list(itertools.product([0, 1], ["dropped", "rejected"])))
def test_a_partitioned_voter_does_not_mark_the_backup_complete(number, how):
    """A firewall that rejects connections makes the other voters look as if they had exited."""
    with backed_up() as (cluster, hosts):
        alone = hosts.pop(number)
        if how == "dropped":
            cluster.cut_off(alone)
        else:
            cluster.site.network.reject(between([alone], hosts), 60.0)
        cluster.simulation.advance(8.0)
        cluster.stop(alone)
        assert cluster.put(hosts[0])
        cluster.kill(*hosts)
        assert (["key/3"], False) == cluster.newest_backup()


def test_a_voter_that_is_behind_another_does_not_mark_the_backup_complete():
    """The follower with the put has a leader when it stops, and that leader is killed."""
    with backed_up(**LARGE) as (cluster, (leader, follower, lagging)):
        cluster.site.network.partition(between([lagging], [leader]), 60.0, "test")
        cluster.simulation.advance(3.0)
        assert cluster.put(follower)
        cluster.stop(follower)
        cluster.kill(leader)
        cluster.stop(lagging)
        assert (["key/3"], False) == cluster.newest_backup()


def test_a_follower_with_a_possibly_committed_write_does_not_mark_the_backup_complete():
    with backed_up(**LARGE) as (cluster, (leader, follower, other)):
        cluster.stop(other)
        follower.volume.hang(cluster.simulation.now, 0.1)
        assert not cluster.put(leader, within_s=0.05)
        cluster.site.network.partition([(leader.name, follower.name)], 60.0, "test")
        cluster.wait(lambda: "key/3" in cluster.acknowledged)
        cluster.kill(leader)
        cluster.simulation.advance(3.0)
        cluster.stop(follower)
        assert (["key/3"], False) == cluster.newest_backup()


def test_a_recycled_worker_on_the_only_host_does_not_mark_the_backup_complete():
    """The worker is paused before its final backup, so its successor finds no completion marker to withdraw."""
    with backed_up(peers=1, workers=2) as (cluster, (host,)):
        host.down, recycled = True, peer_process(host)
        earlier = set(ContinuousBackup.finishing)  # left by processes that other simulations killed
        recycled.stop()
        cluster.wait(lambda: ContinuousBackup.finishing - earlier, step_s=0.0001)
        recycled.stalled_until = cluster.simulation.now + 0.4
        cluster.wait(lambda: recycled.exited)
        assert cluster.put(host)
        cluster.kill(host)
        assert (["key/3"], False) == cluster.newest_backup()


@pytest.mark.slow
def test_the_backup_stays_complete_if_a_worker_takes_over_after_the_cluster_stops():
    with backed_up(**KINDS["workers"]) as (cluster, (leader, *followers)):
        cluster.stop(*followers)
        leader.down, first = True, peer_process(leader)
        first.stop()
        cluster.wait(lambda: first.exited)
        cluster.simulation.advance(3.0)
        cluster.stop(leader)
        assert COMPLETE == cluster.newest_backup()


@pytest.mark.slow
def test_a_host_that_starts_and_stops_alone_does_not_mark_the_backup_complete():
    """It cannot tell whether the others are down, or are accepting writes on the other side of a partition."""
    with backed_up() as (cluster, hosts):
        cluster.stop(*hosts)
        hosts[1].down = False
        hosts[1].start()
        cluster.simulation.advance(3.0)
        cluster.stop(hosts[1])
        assert ([], False) == cluster.newest_backup()


@pytest.mark.slow
async def test_stop_notices_arrive_over_tcp(tmp_path):
    members = {name: f"127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True)}
    location = tmp_path / "backups"
    settings = Settings(election_timeout_s=4.0, shutdown_timeout_s=10.0)  # a notice may take a second under load
    clusters = [
        Cluster(name, members=members, data_dir=tmp_path / name, backup=location, settings=settings) for name in members
    ]
    async with trio.open_nursery() as nursery:
        for cluster in clusters:
            nursery.start_soon(cluster.run)
        await until(lambda: all(cluster.ready() for cluster in clusters), 60)
        await clusters[1].store.put("last", 1)
        for cluster in clusters:
            await cluster.shutdown()
    async with Cluster("a", backup=location) as restored:
        assert 1 == restored.store["last"]
        assert not any("restored" in finding for finding in restored.doctor())
