"""Scripted scenarios that test joint configurations, and membership requests that must be rejected."""

from replikv.errors import ConfigurationError, ReplikvError, UnavailableError, WrongClusterError
from replikv.raft.membership import ChangeKind, MemberChange, MembershipChange, Transition
from replikv.testing.simulator.drills.calls import InFlightCalls
from replikv.testing.simulator.drills.cluster import LIMIT_S, DrillCluster
from replikv.testing.simulator.host import Host
from replikv.testing.simulator.process import Process

__all__ = ["risk_quorum", "stay_joint", "take_address"]


def risk_quorum(cluster: DrillCluster) -> None:
    """Check that a membership change is rejected if the new quorum would need a faulty member.

    The faulty member is either partitioned or has a hung disk.
    """
    world, random, leader = cluster.world, cluster.random, cluster.leader()
    voters = cluster.voters(leader)
    host = random.choice([one for one in cluster.up(leader) if one not in voters] or voters)
    hangs = not cluster.options.in_memory and random.random() < 0.5
    if cluster.options.pods and not hangs and host in voters:
        return  # The voter would be demoted automatically before the request timed out.
    # Either promote the faulty learner, or remove every voter except the leader and the faulty one.
    promote, remove = (
        ([], [one.node_id for one in voters if one is not host]) if host in voters else ([host.node_id], [])
    )
    cluster.begin(f"{host.name} {'hangs' if hangs else 'is cut off'}; promote {promote}, remove {remove}")
    if hangs:
        host.volume.hang(world.now, LIMIT_S)
    else:
        cluster.isolate(host)
    errors: list[ReplikvError] = []

    async def change(process: Process) -> None:
        try:
            await process.cluster.change_members(promote=promote, remove=remove)
            cluster.fail("an unsafe membership change was accepted")
        except UnavailableError as exc:
            errors.append(exc)

    before = cluster.site.oracle.membership.ids
    for asked in (leader, random.choice(cluster.up(host))):  # the second request overlaps with the first
        asked.processes[0].spawn(change)
        world.advance(0.1)
    cluster.expect(lambda: len(errors) == 2, "the requests have not been answered", 3.5 * cluster.timeout_s)
    if cluster.site.oracle.membership.ids != before:
        cluster.fail("the change was rejected, but took effect anyway")
    host.volume.hangs_until = world.now


def take_address(cluster: DrillCluster) -> None:
    """Start a new host that reuses either the address of a dead pod or the node id of a running member.

    In the first case, the dead pod must be removed. In the second, the new host must be rejected.
    """
    site, options = cluster.site, cluster.options
    old: Host = cluster.random.choice(cluster.up(cluster.leader()))
    new = site.add_host()
    if options.pods:
        cluster.begin(f"{new.name} gets the address of {old.name}")
        old.delete(gracefully=False)
        site.deleted.remove(old)
        old.superseded = True
        new.move(old.address)
        errors = cluster.expect_exit(new)
        new.enable()
        cluster.expect(lambda: new.ready or errors, f"{new.name} has not joined")
        if errors or old.node_id in site.oracle.membership.ids:
            cluster.fail(f"{old.node_id} is still a member: {errors}")
        return
    cluster.begin(f"{new.name} asks for the node id of {old.name}")
    new.node_id, new.start_mode = old.node_id, "join"
    errors = cluster.expect_exit(new)
    new.enable()
    cluster.expect(lambda: errors, f"{new.name} has not exited", 2 * LIMIT_S)
    new.delete(gracefully=False)
    if not isinstance(errors[0], WrongClusterError | ConfigurationError) or not old.ready:
        cluster.fail(f"{new.name} exited with {errors[0]!r}")


def stay_joint(cluster: DrillCluster) -> None:
    """Check that reads and writes work in a joint configuration, where they need both majorities.

    The leader must also leave the joint configuration even if a leadership transfer interferes.
    """
    random, host = cluster.random, cluster.leader()
    others, process = cluster.voters(host), host.processes[0]
    explicit = random.random() < 0.6
    cluster.begin(f"{host.name} demotes all other voters, {'explicitly' if explicit else 'and transfers leadership'}")
    node, lease = process.node.driver.node, cluster.grant(host)
    if explicit:
        changes = tuple(MemberChange(ChangeKind.ADD_LEARNER, other.node_id) for other in others)
        process.do(node.propose_membership, MembershipChange(changes, Transition.JOINT_EXPLICIT))
        cluster.write(host, 1)
        calls = InFlightCalls(cluster, [host, others[0]], lease)
        cluster.world.advance(0.2 * cluster.timeout_s)
        calls.expect_answers()
        process.do(node.propose_membership, MembershipChange())
    else:
        cluster.isolate(others[0])
        change = MembershipChange((MemberChange(ChangeKind.ADD_VOTER, host.node_id),), Transition.JOINT_IMPLICIT)
        process.do(node.propose_membership, change)
        process.do(node.transfer_leadership, others[0].node_id)
        cluster.world.advance(1.5 * cluster.timeout_s)
        if process.node.raft.membership.joint:
            cluster.fail("the leader did not leave the joint configuration")
    process.do(process.node.driver.wake)
    cluster.world.advance(0.2)
