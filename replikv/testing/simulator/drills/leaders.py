"""Scripted scenarios in which the cluster loses its leader, or one of the leader's operations fails.

They cover each way of losing a leader that docs/clustering.md lists.
"""

import contextlib
import errno

import trio

from replikv.errors import LeaseExpiredError, UnavailableError
from replikv.testing.simulator.drills.calls import InFlightCalls
from replikv.testing.simulator.drills.cluster import LIMIT_S, DrillCluster, runtime_of
from replikv.testing.simulator.network import between
from replikv.testing.simulator.process import Process

__all__ = ["fail_transfer", "interrupt_snapshot", "load_leader", "lose_frames", "lose_leader", "renew_late", "split"]


def lose_leader(cluster: DrillCluster) -> None:
    """Check that a new leader is elected in time after the leader is lost.

    Calls that were made during the failover must return promptly once there is a new leader.
    """
    world, random, site, timeout_s = cluster.world, cluster.random, cluster.site, cluster.timeout_s
    ways = ("stopped", "killed", "killed", "cut off", *(() if cluster.options.in_memory else ("hung", "full")))
    way, host = random.choice(ways), cluster.leader()
    others, old = cluster.up(host), site.leader()
    cluster.begin(f"the leader {host.name} is {way}")
    lease = cluster.grant(others[0])
    if random.random() < 0.4:
        world.advance(3.5 * timeout_s)  # let the followers quiesce
    elif random.random() < 0.6:
        lagging = random.choice(sorted(cluster.voters(host), key=lambda one: one.node_id)[:2])
        reconnect = site.network.partition(between([lagging], [host]), LIMIT_S, "lagging")
        cluster.write(host, 1)
        reconnect()
    host.down = True
    if way == "stopped":
        host.stop(host.processes[0])
    elif way == "killed":
        host.kill()
    elif way == "cut off":
        cluster.isolate(host)
    elif way == "hung":
        host.volume.hang(world.now, LIMIT_S)
    else:
        host.volume.disk.fail(errno.ENOSPC, "pwrite")
    calls = InFlightCalls(cluster, others, lease)
    prompt = way == "stopped" or (way == "killed" and not cluster.options.lease_reads)
    # While shutting down, a leader may wait this much longer for a learner to replace it as a voter.
    waits_s = timeout_s * (way == "stopped" and cluster.options.disposable)
    limit_s = waits_s + (0.75 if prompt else 8) * timeout_s
    cluster.expect(lambda: site.leader() not in (None, old), "no new leader has been elected", limit_s)
    calls.expect_answers()
    host.volume.hangs_until = world.now
    host.volume.disk.heal()
    cluster.start(host)
    if random.random() < 0.6:
        cluster.settle()
        cluster.make_leader(host)


def fail_transfer(cluster: DrillCluster) -> None:
    """Check that a leadership transfer to a partitioned voter blocks writes for no longer than an election timeout."""
    host, random = cluster.leader(), cluster.random
    successor = random.choice(cluster.voters(host))
    cluster.begin(f"{host.name} transfers leadership to {successor.name}, which is cut off")
    lease, reconnect = cluster.grant(host), cluster.isolate(successor)

    async def transfer(process: Process) -> None:
        with contextlib.suppress(UnavailableError):
            await process.cluster.transfer_leadership(successor.node_id)
            cluster.fail("the leadership transfer was incorrectly reported as successful")

    random.choice(cluster.up(successor)).processes[0].spawn(transfer)
    calls = InFlightCalls(cluster, cluster.up(successor), lease)
    cluster.world.advance(1.2 * cluster.timeout_s)
    calls.expect_answers()
    cluster.world.advance(cluster.timeout_s)
    reconnect()


def interrupt_snapshot(cluster: DrillCluster) -> None:
    """Check that a follower catches up from a snapshot, even if the transfer is interrupted on either side."""
    world, random, leader = cluster.world, cluster.random, cluster.leader()
    host = random.choice(cluster.up(leader))
    for _ in range(3):
        way = random.choice(("reset", "transfer", "kill", "stop", "stop"))
        cluster.begin(f"{host.name} needs a snapshot, then: {way}")
        reconnect = cluster.isolate(host)
        world.advance(1.2 * cluster.timeout_s)
        cluster.compact(cluster.voters(host))
        receiver = runtime_of(host).receiver
        reconnect()
        if world.advance_until(lambda: receiver.receiving, LIMIT_S / 2, 0.002):  # noqa: B023
            world.advance(random.choice((0.0, 0.004, 0.05)) * random.random())
        if way == "reset":
            cluster.site.network.reject(between([host], cluster.up()), 0.0)
        elif way == "transfer":
            cluster.make_leader(random.choice(cluster.voters(host)))
        else:
            host.kill() if way == "kill" else host.stop(host.processes[0])
        cluster.settle()
        if cluster.leader() is host:
            return


def lose_frames(cluster: DrillCluster) -> None:
    """Check that requests are retried if they or their responses are lost while the connection stays open."""
    leader = cluster.leader()
    host = cluster.random.choice(cluster.up(leader))
    cluster.begin(f"frames between {host.name} and the leader are lost")
    lease = cluster.grant(host)
    cluster.site.network.partition(
        [cluster.random.choice(between([host], [leader]))], 0.55 * cluster.timeout_s, "drill"
    )
    InFlightCalls(cluster, [host], lease).expect_answers(3.5)


def renew_late(cluster: DrillCluster) -> None:
    """Check that a lease cannot be renewed once its revocation is proposed, even if slow disks delay the commit."""
    world, host, ttl_s = cluster.world, cluster.leader(), cluster.timeout_s / 2
    cluster.begin("a lease is renewed while it is being revoked")
    lease, lease_invariants, notified = cluster.grant(host, ttl_s), cluster.site.oracle.lease_invariants, trio.Event()
    for one in cluster.voters():
        one.volume.hang(world.now, 1.8 * ttl_s)

    async def renew(process: Process) -> None:
        with contextlib.suppress(LeaseExpiredError):
            sent = world.now
            lease_invariants.record_grant(lease, await process.cluster.store.keep_alive(lease), sent)
            while True:  # querying the TTL must not renew the lease
                await process.cluster.store.time_to_live(lease)
                await trio.sleep(ttl_s / 4)
        notified.set()

    world.advance(cluster.random.choice((0.7, 1.6, 1.6)) * ttl_s)
    host.processes[0].spawn(renew)
    cluster.expect(
        lambda: lease not in host.processes[0].node.replica.map.leases.table, "the lease has not expired", 3 * ttl_s
    )
    cluster.expect(notified.is_set, "the lease holder has not been notified", 2 * cluster.timeout_s)


def split(cluster: DrillCluster) -> None:
    """Partition two members into a minority, and check that they neither serve requests nor start a quorum recovery.

    This must hold even if their ``join=`` arguments list only each other.
    """
    world, site, random = cluster.world, cluster.site, cluster.random
    leader, voters = cluster.leader(), cluster.voters()
    partners = [host for host in cluster.up(leader) if host not in voters or len(voters) >= 5]
    if not partners:
        return
    pair = [leader, random.choice(partners)]
    cluster.begin(f"{pair[0].name} and {pair[1].name} are cut off")
    site.network.partition(between(pair, cluster.up(*pair)), LIMIT_S, "drill")
    for host in pair if cluster.options.pods and not cluster.options.in_memory else ():
        host.join_override = [one.address for one in pair]
        host.kill()
        host.start()
    InFlightCalls(cluster, [host for host in pair if host.processes[0].is_open], 1 << 40)
    world.advance(7 * cluster.timeout_s)
    if any(host.ready for host in pair):
        cluster.fail("one of the partitioned members reports ready")
    for host in pair:
        host.join_override = []


def load_leader(cluster: DrillCluster) -> None:
    """Overload the CPU of whichever peer is the leader, and check that leadership moves to another peer.

    Leadership must never return to an earlier leader.
    If the user chose the leader, leadership must not move at all.
    """
    world, first, voters = cluster.world, cluster.leader(), cluster.voters()
    pinned = cluster.random.random() < 0.25
    cluster.begin(f"the leader is busy{', and chosen by the user' * pinned}")
    if pinned:
        cluster.make_leader(first := voters[0])
    placement = first.processes[0].node.driver.placement
    moves = not pinned and placement._pinned_term != first.processes[0].node.raft.term
    moves = moves and all(one.processes[0].node.driver.placement._backoff_until < 0 for one in voters)
    leaders = [first]
    for _ in range(30 if pinned else 90):
        if cluster.leader() is not leaders[-1]:
            leaders.append(cluster.leader())
        for host in cluster.up():
            host.processes[0].compute(busy=host is leaders[-1])
        world.advance(cluster.timeout_s / 10)
    for host in cluster.up():
        host.processes[0].compute(busy=False)
    if len(set(leaders)) < len(leaders) or (pinned and len(leaders) > 1) or (moves and len(leaders) == 1):
        cluster.fail(f"unexpected sequence of leaders: {[host.name for host in leaders]}")
