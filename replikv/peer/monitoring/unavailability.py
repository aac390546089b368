"""Explains why requests are not completing, for use in timeout error messages."""

import math

from replikv.peer.driver import Driver
from replikv.peer.membership.description import Description
from replikv.peer.membership.restoring import awaited_learners, is_restoring_file, restorer
from replikv.peer.monitoring.full_disks import full_voters
from replikv.process.stalls import recent_stall
from replikv.raft.elections import lacks_log
from replikv.raft.entries import NO_NODE

__all__ = ["held_writes", "unfinished_restore", "unreachable_voters", "why_unavailable"]


def why_unavailable(driver: Driver) -> str:
    """Return the most likely reason why requests are timing out, as far as this peer knows."""
    full = [f"the disk of {node_id} is full" for node_id in full_voters(driver)]
    causes = filter(None, (*full, _obstacle(driver), recent_stall(driver.settings.request_timeout_s)))
    leader = driver.node.raft.leader
    return "; ".join(causes) or (
        f"{leader} is the leader and every voter is connected: either the cluster is overloaded, or a link delivers"
        f" heartbeats but drops large frames, which cluster.doctor() on {leader} would report"
    )


def unfinished_restore(driver: Driver) -> str:
    """Return why a restore has not finished, and what to do, or else an empty string."""
    raft, membership = driver.node.raft, driver.admission.membership
    if raft.leader != NO_NODE:
        awaited = ", ".join(awaited_learners(membership) or sorted(membership.voters - {raft.leader}))
        return restorer(membership) and (
            f"{raft.leader} has restored the backup, and accepts no writes until a majority of the initial members has"
            f" it: wait for {awaited}, start those that are down, or remove those that will not return"
        )
    # An empty peer has a term once it has heard from the member that restored the backup.
    first = restorer(membership) or (min(membership.voters, default="") if lacks_log(raft) and raft.term else "")
    if first in ("", driver.node_id) or driver.admission.recovers_after_s() < math.inf:
        return ""
    if is_restoring_file(membership):
        return (
            f"no leader: a cluster that was restored from a file needs {first} for its first start; start {first} with"
            " its restored directory or, if that is lost, stop all peers, move their data directories aside and repeat"
            " 'replikv restore' for each member"
        )
    return (
        f"no leader: {first} stopped before the other members had its restored backup; start {first} if it is down; if"
        " it has lost its disk, all members are running and none advises 'replikv recover', stop all peers, move their"
        " data directories aside and start them, which restores the backup again"
    )


def held_writes(driver: Driver) -> str:
    """Return why writes are waiting for a second pod, and what to do, or else an empty string."""
    membership = driver.admission.membership
    if driver.node.raft.leader == NO_NODE or restorer(membership) or not (pod := driver.write_hold.lone_pod):
        return ""
    others = sorted(
        each for each in membership.learners if not Description.of(membership.members[each]).is_permanent_learner
    )
    check = f", or check the process, disk and network of {', '.join(others[:3])}" if others else ""
    return (
        f"writes are held back until a second pod can store them, because only {pod} can now: start another pod{check};"
        " to run a single pod on purpose, set expect=1 (REPLIKV_EXPECT)"
    )


def _obstacle(driver: Driver) -> str:
    node_id, raft, persister = driver.node_id, driver.node.raft, driver.persister
    missing, voters = unreachable_voters(driver), driver.admission.membership.voters
    is_idle_learner = raft.leader == NO_NODE and node_id not in voters
    # Silence proves nothing while voters have no reason to send: to a leaderless learner, or before a restore.
    if is_idle_learner or (raft.leader == NO_NODE and lacks_log(raft)):
        missing = sorted(set(missing) - _connected(driver))
    absent = f"{len(missing)} of {len(voters)} voters cannot be reached from {node_id}: {', '.join(missing)}"
    if persister.lost:
        return persister.lost
    if persister.full:
        return persister.no_descriptor or f"the disk of {node_id} is full"
    if driver.write_pending_ticks >= driver.settings.election_ticks:
        return f"the disk of {node_id} is not responding"
    if reason := unfinished_restore(driver):
        return reason
    if raft.leader == NO_NODE and missing:
        return f"no leader; {absent}"
    if is_idle_learner and not lacks_log(raft):
        return "no leader: the voters are still electing one, or most of them are stalled or cut off"
    if raft.leader == NO_NODE:
        why = "waiting for the backup location" if lacks_log(raft) else "an election is in progress"
        return f"no leader yet: {why}"
    if missing:
        return f"{raft.leader} is the leader, as far as {node_id} knows; {absent}"
    if driver.leader_contact.is_silent:
        return f"{raft.leader} is the leader and is connected, but sends nothing: its process may be stalled"
    return held_writes(driver)


def unreachable_voters(driver: Driver) -> list[str]:
    """Return the voters that are disconnected from this peer, or are silent when they should be sending messages.

    A leader expects responses to its heartbeats. While there is no leader, every voter should answer a vote request at
    least once every two election timeouts. A follower only hears from its leader, so it checks only whether the voters
    are connected.
    """
    connected = _connected(driver)
    following = driver.node.raft.leader not in (NO_NODE, driver.node_id)
    silent_before = driver.ticks - 2 * driver.settings.election_ticks
    absent = []
    for node_id in sorted(driver.admission.membership.voters - {driver.node_id}):
        silent = not following and driver.voter_manager.last_contact.get(node_id, 0) < silent_before
        if silent or node_id not in connected:
            absent.append(node_id)
    return absent


def _connected(driver: Driver) -> set[str]:
    return {node_id for node_id, link in driver.transport.statistics().items() if link["connected"]}
