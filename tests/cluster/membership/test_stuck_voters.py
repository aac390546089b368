"""A pod that gives up its vote never leaves the quorum to a pod that is dead or cannot write."""

import contextlib
import math

import pytest
import trio
from support.pods import deployment
from support.simulated import can_write, can_write_with_new_pod, machines, start
from support.tiers import long, slow

RESUMES_S = 4.0
"""A few election timeouts, far less than a quorum recovery takes."""


@contextlib.contextmanager
def pods(**options):
    """Yield a simulation and its running pods, the leader first. The invariants allow for an outage."""
    with machines(start="expect", ephemeral=True, outage="hung", **options) as (simulation, hosts):
        yield simulation, start(simulation, list(hosts))


def recycle(simulation, host):
    """Stop the worker that runs the pod's peer, and wait for its exit."""
    process = next(process for process in host.processes.values() if host.node_id in process.nodes)
    host.stop(process)
    assert simulation.advance_until(lambda: process.exited, 3.0, 0.02)


def have_votes(simulation, *hosts, within_s=RESUMES_S):
    """Whether exactly these pods are the voters, in time."""
    oracle, wanted = simulation.site.oracle, {host.node_id for host in hosts}
    return simulation.advance_until(
        lambda: oracle.membership.voters == wanted and not oracle.membership.joint, within_s, 0.02
    )


def break_pod(simulation, host, fault):
    """Only a full disk needs writes to take effect, so the cluster stays idle for the other faults."""
    if fault == "hung":
        host.volume.hang(simulation.now, math.inf)
    elif fault == "full":
        host.volume.disk.capacity_bytes = sum(map(len, host.volume.disk.files().values()))
        writer = next(other for other in simulation.site.hosts if other is not host)
        while not host.node.driver.persister.full:
            assert can_write(simulation, writer)
    else:
        host.down = True
        host.kill() if fault == "killed" else host.cut_power()


@pytest.mark.slow_cases(every=2)
@pytest.mark.parametrize("workers", [2, long(0)])
@pytest.mark.parametrize(
    ("fault", "broken", "recycled"),
    [
        ("hung", 2, 1),
        slow("hung", 2, 0),
        slow("hung", 0, 1),
        slow("full", 2, 1),
        long("full", 2, 0),
        long("full", 0, 1),
        slow("killed", 2, 1),
        long("killed", 2, 0),
        slow("killed", 0, 1),
        long("powered off", 2, 1),
        long("powered off", 2, 0),
        long("powered off", 0, 1),
    ],
)
def test_writes_resume_after_a_recycle_beside_a_broken_pod(fault, broken, recycled, workers):
    """Pod 0 is the leader. The recycled pod soon votes again, so no pod keeps acknowledging writes alone."""
    with pods(workers=workers, segment_bytes=2048 if fault == "full" else 1 << 16) as (simulation, hosts):
        healthy = [host for host in hosts if host is not hosts[broken]]
        break_pod(simulation, hosts[broken], fault)
        recycle(simulation, hosts[recycled])
        hosts[recycled].start()
        assert can_write(simulation, hosts[3 - broken - recycled], RESUMES_S)
        voters = lambda: simulation.site.oracle.membership.voters  # noqa: E731
        assert simulation.advance_until(lambda: voters() >= {host.node_id for host in healthy}, RESUMES_S)
        assert all(can_write(simulation, host, RESUMES_S) for host in healthy)


@pytest.mark.parametrize("broken", [2, slow(0)])
def test_a_pod_that_was_demoted_for_its_disk_votes_again_only_once_it_can_write(broken):
    """The cluster is idle, so that pod has every entry that existed an election timeout ago, even though its disk
    hangs.
    """
    with pods() as (simulation, hosts):
        deleted, remaining = hosts[1], hosts[2 - broken]
        simulation.advance(3.0)
        break_pod(simulation, hosts[broken], "hung")
        deleted.delete(gracefully=True)
        assert have_votes(simulation, remaining)
        assert not have_votes(simulation, remaining, hosts[broken], within_s=2.0)
        assert not can_write(simulation, remaining, 1.0)

        hosts[broken].volume.hangs_until = simulation.now
        assert have_votes(simulation, remaining, hosts[broken])
        assert can_write(simulation, remaining, 1.0)


@pytest.mark.slow
def test_a_learner_with_a_hung_disk_does_not_replace_a_voter_that_the_quorum_needs():
    with pods(voters_max=3) as (simulation, (leader, recycled, dead)):
        [learner] = start(simulation, [simulation.site.add_host()])
        simulation.advance(2.0)
        break_pod(simulation, learner, "hung")
        break_pod(simulation, dead, "killed")
        recycle(simulation, recycled)
        recycled.start()
        assert have_votes(simulation, leader, recycled)
        assert can_write(simulation, leader, RESUMES_S)


@pytest.mark.parametrize("sync_s", [0.0, slow(0.6)])
@pytest.mark.parametrize("stopped", [1, slow(0)])
def test_pods_whose_disks_are_equally_fast_keep_their_votes(stopped, sync_s):
    """The leader's own attempts to give up its vote are shorter than the slow sync."""
    with pods() as (simulation, hosts):
        for host in hosts:
            host.volume.hang(simulation.now, sync_s)
        hosts[stopped].delete(gracefully=True)
        assert have_votes(simulation, *(host for host in hosts if not host.deleted), within_s=sync_s + 0.3)
        assert 2 == min(len(membership.voters) for membership in simulation.site.oracle.memberships.values())


@pytest.mark.slow
async def test_a_pod_keeps_its_vote_if_the_broken_member_is_durable(autojump_clock, tmp_path):
    """A durable voter is not demoted, so the quorum needs the pod that is restarting."""
    async with deployment(tmp_path) as mixed:
        mixed.start("c", ephemeral=False)
        await mixed.begin("ab")
        await mixed["a"].transfer_leadership("a")
        await mixed.crash("c")
        await mixed.replace_workers("b")
        with trio.fail_after(RESUMES_S):
            await mixed["a"].store.put("discount", 20)
        assert "abc" == mixed.voters()


@pytest.mark.slow
@pytest.mark.parametrize("sync_s", [0.62, 0.7])
def test_pods_that_stop_together_on_slow_disks_need_only_one_probe(sync_s):
    """Any further write before the first demotion would use up time that the demotions need."""
    with pods() as (simulation, hosts):
        raft = hosts[0].node.raft
        began = raft.log.last_index()
        for host in hosts:
            host.volume.hang(simulation.now, sync_s)
        for host in hosts[:2]:
            host.delete(gracefully=True)
        assert simulation.advance_until(lambda: len(raft.membership.voters) < 3, 1.0, 0.001)
        assert began + 2 == raft.membership_index
        assert have_votes(simulation, hosts[2])


@pytest.mark.slow
@pytest.mark.parametrize("staying", [0, 2])
@pytest.mark.parametrize("stagger_s", [0.0, 0.45])
def test_the_only_pod_that_stays_ends_up_as_the_voter_although_its_disk_pauses(staying, stagger_s):
    with pods() as (simulation, hosts):
        stayer = hosts.pop(staying)
        stayer.volume.hang(simulation.now, 0.8)
        for host in hosts:
            host.delete(gracefully=True)
            simulation.advance(stagger_s)
        assert have_votes(simulation, stayer)
        assert can_write_with_new_pod(simulation, stayer, RESUMES_S)


@pytest.mark.slow
@pytest.mark.parametrize(("deleted", "recycled"), [(0, 1), (1, 0)])
def test_writes_resume_if_one_pod_is_deleted_and_another_recycled_beside_a_hung_disk(deleted, recycled):
    with pods(workers=2) as (simulation, hosts):
        break_pod(simulation, hosts[2], "hung")
        hosts[deleted].delete(gracefully=True)
        recycle(simulation, hosts[recycled])
        hosts[recycled].start()
        assert can_write_with_new_pod(simulation, hosts[recycled], RESUMES_S)
