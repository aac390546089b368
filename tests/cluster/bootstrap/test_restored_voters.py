"""A cluster that bootstraps from a backup location accepts no write until a majority of its voters has the data."""

import contextlib
import dataclasses
import errno

import pytest
from support.simulated_backups import backed_up
from support.tiers import slow

from replikv.peer.membership.restoring import restorer

KINDS = {
    "hosts": {},
    "five hosts": {"peers": 5},
    "expect": {"start": "expect", "ephemeral": False},
    "pods": {"start": "expect", "ephemeral": True},
}
REMEDY = "move their data directories aside and start them"


def node(host):
    """Return the host's running peer. The oracle does not track peers across a restore."""
    nodes = (process.nodes.get(host.node_id) for process in host.processes.values())
    return next(filter(None, nodes), None)


def start_empty(cluster, hosts):
    cluster.site.oracle.closed = True
    for host in hosts:
        host.lose_disk()
        host.down = False
        host.start()


@contextlib.contextmanager
def restoring(settings=None, **options):
    """Yield a cluster whose first host has just restored the backup, and its hosts in the order of their names."""
    with backed_up(20, slow_transfers=True, **options) as (cluster, hosts):
        cluster.stop(*hosts)
        hosts.sort(key=lambda host: host.node_id)
        for host in hosts:
            host.settings = dataclasses.replace(host.settings, **settings or {})
        start_empty(cluster, hosts)
        cluster.wait(lambda: node(hosts[0]) and node(hosts[0]).raft.leader, step_s=0.001)
        yield cluster, hosts


def hang(cluster, *hosts, seconds=1000.0):
    """Keep these hosts from storing the data. They still respond."""
    for host in hosts:
        host.volume.hang(cluster.simulation.now, seconds)


def restart(host):
    """Give the host an application that is running, although its cluster cannot accept writes yet."""
    host.kill()
    host.start()


def is_open(host):
    return any(process.is_open for process in host.processes.values())


def check_everything_is_kept(cluster, hosts):
    cluster.wait(lambda: all(host.ready for host in hosts), 90.0, 0.1)
    for host in hosts:
        assert cluster.put(host)
        assert [] == cluster.missing_from(node(host).replica)


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("kind", KINDS)
def test_the_first_write_survives_the_loss_of_the_first_hosts_disk(kind):
    """The largest possible minority is still downloading, and takes part in the next election."""
    with restoring(**KINDS[kind]) as (cluster, hosts):
        hang(cluster, *hosts[len(hosts) // 2 + 1 :], seconds=5.0)
        cluster.wait(lambda: is_open(hosts[0]), 4.0)
        assert cluster.put(hosts[0], within_s=0.3)
        assert {host.node_id for host in hosts} == node(hosts[0]).raft.membership.voters
        start_empty(cluster, hosts[:1])
        check_everything_is_kept(cluster, hosts)


@pytest.mark.parametrize("kind", ["hosts", slow("five hosts"), slow("pods")])
def test_no_write_is_acknowledged_until_a_majority_has_the_data(kind):
    """That holds across a restart of the first host, and for writes through a host that has the data."""
    with restoring(**KINDS[kind]) as (cluster, hosts):
        served = hosts[: len(hosts) // 2]
        hang(cluster, *hosts[len(served) :], seconds=12.0)
        cluster.simulation.advance(3.0)
        assert not any(is_open(host) or host.ready for host in hosts)
        for host in served:
            restart(host)
        cluster.wait(lambda: all(map(is_open, served)))
        assert not any(cluster.put(host, within_s=3.5) for host in served)
        assert not any(host.ready for host in hosts)
        assert "accepts no writes until a majority" in hosts[0].doctor_findings()[0]
        check_everything_is_kept(cluster, hosts)


@pytest.mark.slow
def test_workers_start_and_read_while_writes_wait():
    with restoring(workers=2) as (cluster, (first, *others)):
        cluster.kill(*others)
        cluster.wait(lambda: all(process.is_open for process in first.processes.values()), 2.0)
        assert [[], []] == [cluster.missing_from(process.node.replica) for process in first.processes.values()]
        assert not cluster.put(first, within_s=2.0)
        for host in others:
            host.down = False
            host.start()
        check_everything_is_kept(cluster, [first, *others])


def test_a_limit_of_one_voter_accepts_writes_at_once():
    with restoring(voters_max=1) as (cluster, (first, *others)):
        hang(cluster, *others)
        cluster.wait(lambda: is_open(first), 0.5)
        assert cluster.put(first, within_s=0.3)


@pytest.mark.slow
def test_absent_hosts_are_removed_only_on_request():
    with restoring({"member_remove_after_s": 1.0}) as (cluster, (first, *others)):
        cluster.kill(*others)
        cluster.wait(lambda: is_open(first))
        assert not cluster.put(first, within_s=15.0)
        first.processes[0].spawn(lambda process: process.cluster.change_members(remove=["n2", "n3"]))
        assert cluster.put(first)


STAGES = {
    "nobody has the data": lambda first, second: second.raft.term,
    "one host has the data": lambda first, second: second.raft.log.last_index(),
    "during the promotion": lambda first, second: second.raft.membership.joint,
    "after the promotion": lambda first, second: (
        len(first.raft.membership.voters) > 1 and not first.raft.membership.joint
    ),
    "writes are allowed": lambda first, second: not restorer(first.raft.membership),
}


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("kind", ["hosts", "pods"])
@pytest.mark.parametrize("stage", STAGES)
def test_if_the_first_host_loses_its_disk_the_cluster_resumes_or_doctor_gives_a_remedy(stage, kind):
    with restoring(**KINDS[kind]) as (cluster, hosts):
        first, second, third = hosts
        cluster.wait(lambda: node(third) and node(third).raft.term, step_s=0.0005)
        hang(cluster, third, seconds=3.0)
        cluster.wait(lambda: STAGES[stage](node(first), node(second)), step_s=0.0005)
        start_empty(cluster, [first])
        cluster.simulation.advance(12.0)
        if kind == "hosts" and not node(second).raft.leader:
            assert stage != "writes are allowed"
            assert all(REMEDY in host.doctor_findings()[0] for host in hosts), cluster.findings()
            restart(third)
            cluster.simulation.advance(5.0)
            assert REMEDY in third.doctor_findings()[0]
            cluster.stop(*hosts)
            start_empty(cluster, hosts)
        check_everything_is_kept(cluster, hosts)


@pytest.mark.slow
def test_a_host_that_restores_in_place_of_the_first_waits_for_a_second_disk():
    with backed_up(20, slow_transfers=True, **KINDS["expect"]) as (cluster, hosts):
        cluster.stop(*hosts)
        hosts.sort(key=lambda host: host.node_id)
        first, second, third = hosts
        cluster.site.backups.disk.fail(errno.EIO)
        start_empty(cluster, hosts)
        cluster.wait(lambda: all(map(node, hosts)))
        start_empty(cluster, [first])
        cluster.site.backups.disk.heal()
        cluster.wait(lambda: node(third).raft.leader, 60.0, 0.002)
        hang(cluster, first, second, seconds=3.0)
        cluster.simulation.advance(2.0)
        assert not is_open(third)
        check_everything_is_kept(cluster, hosts)


@pytest.mark.slow
def test_members_whose_votes_would_crowd_a_zone_do_not_hold_back_writes():
    with backed_up(peers=6) as (cluster, hosts):
        cluster.stop(*hosts)
        for host, zone in zip(hosts, "yzxxxx", strict=True):
            host.zone, host.settings = zone, dataclasses.replace(host.settings, zone=zone)
        start_empty(cluster, hosts)
        check_everything_is_kept(cluster, hosts)


@pytest.mark.slow
def test_a_majority_is_enough_if_there_are_more_initial_members_than_voters():
    with restoring(peers=7) as (cluster, hosts):
        cluster.kill(*hosts[4:])
        cluster.wait(lambda: is_open(hosts[0]))
        assert cluster.put(hosts[0])
        assert {host.node_id for host in hosts[:4]} < node(hosts[0]).raft.membership.voters
