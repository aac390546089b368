"""Scripted scenarios in which members stop, change address or are replaced."""

import contextlib
import itertools
from functools import partial

import trio

from replikv.errors import ClusterClosedError, LeaseExpiredError
from replikv.testing.simulator.drills.cluster import LIMIT_S, DrillCluster
from replikv.testing.simulator.process import Process

__all__ = ["end_holder", "move_two", "replace_members"]


def end_holder(cluster: DrillCluster) -> None:
    """Check that leases stay alive while the process that holds them is running, and end when the process stops.

    They must end promptly, unless the process is killed and stays down, in which case they expire after their TTL.
    """
    world, random, options, timeout_s = cluster.world, cluster.random, cluster.options, cluster.timeout_s
    host, leases = random.choice((cluster.leader(), random.choice(cluster.up()))), set[int]()
    way = random.choice(("stopped", "stopped", "removed", "gone", "gone" if options.in_memory else "restarted"))
    cluster.begin(f"{host.name} holds leases, and is {way}")
    process, ttl_s = host.processes[0], timeout_s if way == "gone" else 5 * LIMIT_S

    keys = itertools.count()

    async def hold(process: Process) -> None:
        with contextlib.suppress(ClusterClosedError, LeaseExpiredError):
            async with process.cluster.store.lease(ttl_s) as lease:
                for _ in range(3):  # attach more keys than a single command can delete
                    await process.cluster.store.update({f"{next(keys)}": 1 for _ in range(4)}, lease=lease)
                leases.add(lease.id)
                cleanup_s = random.choice((0.0, 0.05)) * random.random()
                try:
                    await trio.sleep_forever()
                finally:
                    with trio.CancelScope(shield=True):
                        await trio.sleep(cleanup_s)

    def held() -> set[int]:
        leader = cluster.site.leader()
        return leases if leader is None else leases & leader.replica.map.leases.table.keys()

    # Like jobs, these lease holders run as tasks of the peer, so they outlive the application's ``async with`` block.
    for _ in range(3):
        process.do(process.cluster._open_peer().start_soon, partial(hold, process), "holder")
    process.spawn(hold)
    cluster.expect(lambda: len(leases) == 4, "not all leases have been granted")
    world.advance(4 * timeout_s if way == "gone" or options.pods else 0.1)
    if len(process.cluster._open_peer().lease_holders.running & held()) < 4:
        cluster.fail("a lease ended while its holder was still running")
    errors, committed = cluster.expect_exit(host), process.node.raft.log.committed
    host.down = way != "restarted"
    if way == "stopped":
        host.stop(process)
        cluster.expect(lambda: process.exited, f"{host.name} has not stopped", (0.9 + options.disposable) * timeout_s)
        if options.disposable and cluster.site.oracle.membership.is_voter(host.node_id):
            cluster.fail(f"{host.name} stopped without giving up its vote")
        if not options.in_memory and host.volume.durable.hard_state.commit < committed:
            cluster.fail(f"{host.name} did not persist its commit index")
    elif way == "removed":
        cluster.remove(host)
        cluster.expect_removed(host, errors, timeout_s)
        host.start_mode = "join" if options.in_memory else "usual"
    else:
        host.kill()
        host.start()
    limit_s = {"gone": 10 * timeout_s, "restarted": LIMIT_S}.get(way, 0.5 * timeout_s)
    cluster.expect(lambda: not held(), "the process's leases have not ended", limit_s)
    cluster.start(host)


def move_two(cluster: DrillCluster) -> None:
    """Restart two followers at new addresses, with no startup arguments other than their data directories.

    They must learn each other's new address from the remaining members.
    """
    if not cluster.options.in_memory:
        hosts = cluster.random.sample(cluster.up(cluster.leader()), 2)
        cluster.begin(f"{hosts[0].name} and {hosts[1].name} move")
        for host in hosts:
            host.start_mode = "directory"
            host.kill()
            host.move()
        cluster.site.publish()
        for host in hosts:
            host.start()


def replace_members(cluster: DrillCluster) -> None:
    """Replace up to two voters in a single change. The removed voters must exit, and rejoin when they are restarted."""
    random, oracle = cluster.random, cluster.site.oracle
    leader = cluster.leader()
    old = random.sample(cluster.voters(leader), random.choice((0, 1))) + [leader] * (random.random() < 0.7)
    cluster.begin(f"{[host.name for host in old]} are replaced")
    new, names = cluster.grow(), [host.node_id for host in old]
    ends = [cluster.expect_exit(host) for host in old]
    cluster.world.advance(0.2)
    wanted = min(len(oracle.membership.voters), cluster.options.voters_max)
    promote = [] if new.learner else [new.node_id]
    if promote or names:
        cluster.call(new, "replace them", lambda one: one.change_members(promote=promote, remove=names))
    membership, able = new.processes[0].node.raft.membership, [one for one in cluster.up(*old) if not one.learner]
    if membership.joint or membership.ids & {*names} or len(membership.voters) < min(wanted, len(able)):
        cluster.fail(f"the change was confirmed, but the voters are {sorted(membership.voters)}")
    for host, errors in zip(old, ends, strict=True):
        cluster.expect_removed(host, errors, 2 * cluster.timeout_s)
        host.start_mode = "join" if cluster.options.in_memory else "usual"
        cluster.start(host)
