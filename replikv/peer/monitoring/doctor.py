"""Diagnoses a peer's problems. A pure function turns observations of the peer into findings for the operator.

Each finding states what happened, to which member, for how long, and what to do. Findings are ordered by severity:
first problems that stop the cluster (no leader, no quorum) or may cause incorrect results, then problems that stop a
member, and finally problems that will soon stop one.
"""

import math
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final

from replikv.peer.monitoring.observations import Contact, Observations
from replikv.raft.reads import CLOCK_DRIFT_MAX
from replikv.raft.roles import Role
from replikv.transport.refusals import TLS_CODES, Refusal, Refused

__all__ = ["ELECTION_TIMEOUTS", "RECENT_S", "RECOVERY_NOTICE", "diagnose", "stale_list_finding", "worker_notices"]

ANSWER_TIMEOUTS: Final = 1
"""The number of election timeouts within which a heartbeat should be delivered and acknowledged. CheckQuorum treats a
follower as inactive after one election timeout without a response (thesis 6.2)."""

CAMPAIGN_TIMEOUTS: Final = 2
"""When there is no leader, every running voter campaigns within this many election timeouts, so all other voters hear
from it. The randomized timeout is between one and two election timeouts (paper, section 5.2)."""

START_TIMEOUTS: Final = 3
"""When there is no leader, missing voters are reported only after this many election timeouts. Processes that are
started at the same time need about this long to come up."""

ELECTION_TIMEOUTS: Final = 5
"""The number of election timeouts within which connected voters should have elected a leader. Split votes are rare, so
two or three rounds are enough (paper, section 9.3)."""

PROGRESS_TIMEOUTS: Final = 5
"""A lagging follower, a membership change or the applier counts as stuck after this many election timeouts without
progress. This is much longer than the slowest fsync on a busy disk."""

BEHIND_ENTRIES: Final = 5_000
"""The lag, in entries, above which a follower is reported even if it is catching up. This matches the default of
``Settings.trailing_entries``, beyond which entries may be compacted and a snapshot must be sent instead."""

SNAPSHOT_STALLED_S: Final = 10.0
"""The time without progress after which a snapshot transfer counts as stuck. Receivers use the same timeout."""

STALL_TIMEOUTS: Final = 0.5
"""The shortest stall that is reported, in election timeouts. A stall twice this long costs a leader its leadership."""

CLOCK_JUMP_S: Final = 1.0
"""The smallest wall clock jump to report when lease reads are disabled. NTP steps the clock when it is off by more than
0.128 s."""

LEASE_JUMP_TIMEOUTS: Final = CLOCK_DRIFT_MAX
"""The smallest clock jump to report when lease reads are enabled, as a fraction of the election timeout. It equals the
clock drift that lease reads tolerate."""

BREAKS_MIN: Final = 2
"""A follower is reported once it has disconnected this many times without making replication progress. A single
disconnect could just be a restart."""

NAMED_MAX: Final = 5
"""If more than this many learners are unreachable, they are summarized in a single finding."""

QUOTA_SHARE: Final = 0.9
"""The map is reported as nearly full once it reaches this fraction of its size limit or key limit."""

RECENT_S: Final = 600.0
"""How long a past stall or clock jump is reported, so that an operator responding to an alert can find the cause."""

RECOVERY_NOTICE: Final = (
    "a majority of the voters was permanently lost, and the cluster resumed from the newest surviving replica: recent"
    " writes may be lost, and all leases and locks were revoked, but keys with a TTL were kept"
)


def diagnose(observations: Observations) -> list[str]:
    """Return one finding per problem, most important first. The list is empty if the peer is healthy."""
    return [reason for rule in _RULES for reason in rule(observations)]


def worker_notices(observations: Observations) -> list[str]:
    """Return a worker's findings that are not problems. It has no vote, so its past stall put no quorum at risk."""
    return list(_past_stall(observations))


def stale_list_finding(node_ids: Collection[str]) -> str:
    """Return the finding for nodes that ``members=`` lists although they are not members."""
    them, is_not = ("it", "is not a member") if len(node_ids) == 1 else ("them", "are not members")
    return (
        f"REPLIKV_MEMBERS (members=) lists {_listed(node_ids)}, which {is_not}, so restoring a backup would wait for"
        f" {them} forever: correct the list on every host and restart them one at a time, or start {them} to join"
    )


# -- the quorum --------------------------------------------------------------------------------------------------------


def _no_leader(seen: Observations) -> Iterator[str]:
    if seen.leader is not None or seen.unfinished_restore:
        return
    lost = _lost_majorities(seen)
    if lost and seen.leader_since_s < START_TIMEOUTS * seen.election_timeout_s:
        return
    if lost and seen.bootstrap_diagnosis:
        yield seen.bootstrap_diagnosis  # the real cause, such as a member that has never started
        if all(_contacts(seen)[node_id].connected for _, _, missing in lost for node_id in missing):
            return  # they are silent only because nobody campaigns before the bootstrap
    for half, ids, missing in lost:
        yield (
            f"no leader: {len(missing)} of {len(ids)} {half} unreachable for {_silence(seen, missing)}:"
            f" {_listed(missing)}; {_quorum_remedy(seen, missing)}"
        )
    everybody = {*seen.voters, *seen.outgoing}
    if lost:
        return
    if seen.bootstrap_diagnosis is not None:
        if seen.bootstrap_diagnosis:
            yield seen.bootstrap_diagnosis
        return
    if not everybody:
        yield f"no leader: {seen.node_id} knows of no voters, so it has not joined a cluster yet; check join="
        return
    if seen.full_voters or (seen.disk_full and seen.node_id in everybody):
        yield "no leader: a voter that cannot write to its disk cannot take part in an election"
    elif seen.leader_since_s >= ELECTION_TIMEOUTS * seen.election_timeout_s:
        port = f" at {seen.address} (do firewalls and network policies allow that port?)" if seen.address else ""
        yield (
            f"no leader for {seen.leader_since_s:.1f} s although {len(everybody - _unreachable(seen))} of"
            f" {len(everybody)} voters can be reached: elections keep failing, or the leader cannot reach"
            f" {seen.node_id}{port}; call cluster.doctor() on the others, and if disks or event loops are slow, raise"
            f" Settings.election_timeout_s ({seen.election_timeout_s:.1f}) on every peer"
        )


def _unfinished_restore(seen: Observations) -> Iterator[str]:
    if seen.unfinished_restore and seen.leader_since_s >= START_TIMEOUTS * seen.election_timeout_s:
        yield seen.unfinished_restore


def _no_quorum(seen: Observations) -> Iterator[str]:
    if seen.role != Role.LEADER:
        return
    for half, ids, missing in _lost_majorities(seen):
        yield (
            f"no quorum: {seen.node_id} is the leader, but {len(missing)} of {len(ids)} {half} have been unreachable"
            f" for {_silence(seen, missing)}: {_listed(missing)}; nothing can be committed;"
            f" {_quorum_remedy(seen, missing)}"
        )


def _held_writes(seen: Observations) -> Iterator[str]:
    if seen.held_writes:
        yield seen.held_writes


def _recovered(seen: Observations) -> Iterator[str]:
    if seen.recovered_ago_s <= RECENT_S:
        yield f"the quorum was recovered {seen.recovered_ago_s:.0f} s ago: {RECOVERY_NOTICE}; check the latest changes"
    if seen.restore_notice and seen.restored_ago_s <= RECENT_S:
        yield f"the cluster was restored {seen.restored_ago_s:.0f} s ago, and {seen.restore_notice}"


def _unlisted(seen: Observations) -> Iterator[str]:
    if seen.unlisted:
        yield (
            f"the DNS name in join= does not list {_listed(seen.unlisted)}, so replacing the listed pods can start a"
            " second cluster: give every pod the labels that the headless Service selects, or stop the unlisted ones"
        )


def _stale_list(seen: Observations) -> Iterator[str]:
    if seen.listed_non_members and seen.leader is not None and not seen.unfinished_restore:
        yield stale_list_finding(seen.listed_non_members)


def _crowded_zone(seen: Observations) -> Iterator[str]:
    if seen.crowded_zone:
        yield seen.crowded_zone


def _backup_failed(seen: Observations) -> Iterator[str]:
    for reason in dict.fromkeys(seen.backup_failures.values()):
        members = [node_id for node_id, theirs in seen.backup_failures.items() if theirs == reason]
        yield f"backups are failing on {_listed(members)}, so recent writes may not be backed up: {reason}"


def _misconfigured(seen: Observations) -> Iterator[str]:
    """Report that this peer is misconfigured. This rule runs first, because the other problems follow from it."""
    if _is_misconfigured(seen):
        mismatches = _mismatches(seen)
        for cause in dict.fromkeys(rejection.code for rejection in mismatches.values()):
            others = [node_id for node_id, rejection in mismatches.items() if rejection.code is cause]
            yield _differs(seen.node_id, others, mismatches[others[0]])


def _refused(seen: Observations) -> Iterator[str]:
    us, mismatches = seen.node_id, {} if _is_misconfigured(seen) else _mismatches(seen)
    matching = {contact.node_id for contact in seen.contacts} - _unreachable(seen) - mismatches.keys()
    for node_id, rejection in mismatches.items():
        if matching:
            yield _differs(node_id, {us, *matching}, rejection)
        else:
            advice = f"; {_TLS_ON_ONE_SIDE}" if rejection.code is Refused.TLS_ON_ONE_SIDE else ""
            yield f"{us} and {node_id} do not match, so one of them is misconfigured: {rejection}{advice}"
    for node_id, rejection in sorted(seen.refused_by.items()):
        if rejection.code not in _REMEDIES:
            yield f"{node_id} refuses {us}: {rejection}"
    without_disk = _without_disk(seen)
    for node_id, rejection in sorted(seen.refused.items()):
        reason = str(rejection)
        if rejection.code is Refused.ADDRESS:
            yield f"{us} has the wrong address for {node_id}: {reason}; check members= on {us}, or where {node_id} runs"
        elif node_id in matching:
            yield f"a second process connected to {us} as {node_id}, and was refused: {reason}"
        elif rejection.code not in _REMEDIES and node_id not in without_disk:
            yield f"{us} refuses {node_id}: {reason}"


def _differs(node_id: str, others: Iterable[str], rejection: Refusal) -> str:
    remedy = _REMEDIES[rejection.code].format(node_id)
    return f"{node_id} is configured differently from {_listed(others)}: {remedy}; {rejection}"


def _joint(seen: Observations) -> Iterator[str]:
    if seen.membership_change_s < PROGRESS_TIMEOUTS * seen.election_timeout_s:
        return
    missing = {*seen.voters, *seen.outgoing} & _unreachable(seen)
    remedy = f"bring back {_listed(missing)}" if missing else "call cluster.doctor() on the leader"
    if seen.outgoing:
        yield (
            f"the configuration has been joint for {seen.membership_change_s:.1f} s: until that ends, commits need a"
            f" majority of {_listed(seen.outgoing)} and a majority of {_listed(seen.voters)}; {remedy}"
        )
    else:
        yield f"a membership change has been in progress for {seen.membership_change_s:.1f} s; {remedy}"


def _diverged(seen: Observations) -> Iterator[str]:
    us = seen.node_id
    for found in sorted(seen.divergences, key=lambda found: found.node_id):
        them = found.node_id
        where = f"at position {found.position} the digest is {found.own} on {us} but {found.other} on {them}"
        if found.outvoted:
            yield f"the replica of {them} has diverged from the majority: {where}; {them} will stop automatically"
        else:
            yield (
                f"the replicas of {us} and {them} differ, and it is not known which one is correct: {where}; restart"
                " them one at a time; if they differ again, save each with 'replikv backup --local FILE', then remove"
                " the faulty one and let it join again"
            )


# -- other members -----------------------------------------------------------------------------------------------------


def _unreachable_members(seen: Observations) -> Iterator[str]:
    if seen.certificate_is_rejected:
        return  # the other members may well be healthy
    named = (
        {node_id for _, _, missing in _lost_majorities(seen) for node_id in missing} if _needs_quorum(seen) else set()
    )
    reported = named.union(seen.refused_by, seen.refused, _breaking(seen))
    us, contacts = seen.node_id, _contacts(seen)
    unreachable = _unreachable(seen) - reported
    learners = [
        contact
        for contact in map(contacts.__getitem__, sorted(unreachable.difference(seen.voters, seen.outgoing)))
        if not contact.connected and contact.silent_s >= ANSWER_TIMEOUTS * seen.election_timeout_s
    ]
    # Do not report learners without durable data, because the leader removes them automatically.
    unreachable -= {contact.node_id for contact in learners if not contact.kind.is_durable}
    gone = [contact.node_id for contact in learners if contact.kind.is_durable and contact.away_s >= seen.restart_s]
    if len(gone) > NAMED_MAX:
        unreachable.difference_update(gone)
        yield (
            f"{us} cannot reach {len(gone)} learners, such as {_listed(gone[:NAMED_MAX])}: start them, remove those"
            " that will not return, or set Settings.member_remove_after_s"
        )
    for node_id in sorted(unreachable):
        contact = contacts[node_id]
        if contact.connected:
            yield (
                f"{node_id} is connected to {us}, but has sent nothing for {contact.silent_s:.1f} s: its process is"
                f" stopped or busy, or the network is dropping its messages; check {node_id}"
            )
        elif contact.away_s < seen.restart_s:
            continue  # the member may be restarting, or about to be removed
        elif contact.silent_s < ANSWER_TIMEOUTS * seen.election_timeout_s:
            yield (
                f"{us} cannot reach {node_id}, although {node_id} can reach {us} (its last message arrived"
                f" {contact.silent_s:.1f} s ago): check the address of {node_id}{_at(contact.address)}, and any"
                " firewalls in between"
            )
        elif contact.kind.is_ephemeral:
            yield (
                f"{us} cannot reach {node_id}{_at(contact.address)}: if its pod was deleted, start another one to take"
                " over its vote; otherwise check the network between them"
            )
        else:
            away = "" if math.isinf(contact.away_s) else f" for {contact.away_s:.1f} s"
            yield (
                f"{us} cannot reach {node_id}: no connection{away}; start {node_id}, remove it if it will not return,"
                " or check its address and the network between them"
            )


def _breaking(seen: Observations) -> set[str]:
    """Return the followers that keep reconnecting without receiving any entries."""
    there = {each.node_id for each in seen.contacts if each.connected or each.away_s < 2 * seen.election_timeout_s}
    return there & {each.node_id for each in seen.followers if each.lag_entries and each.breaks >= BREAKS_MIN}


def _lagging(seen: Observations) -> Iterator[str]:
    silent, breaking = _unreachable(seen), _breaking(seen)
    for follower in sorted(seen.followers, key=lambda follower: follower.node_id):
        node_id, entries, snapshot = follower.node_id, follower.lag_entries, follower.snapshot
        if node_id in breaking:
            yield (
                f"{node_id} lags: {entries:,} entries behind, and it has disconnected {follower.breaks} times"
                f" without progress; unless {node_id} keeps restarting, the network is delivering small frames but"
                " dropping large ones: check the MTU, proxies and firewalls between them"
            )
        elif node_id in silent:
            continue  # it lags because it is unreachable, which another rule reports
        elif follower.snapshot_failure:
            yield f"{node_id} needs a snapshot, but sending it keeps failing: {follower.snapshot_failure}; retrying"
        elif snapshot is not None:
            if snapshot.stalled_s >= SNAPSHOT_STALLED_S:
                yield (
                    f"the snapshot for {node_id} is stuck: {_size(snapshot.bytes_sent)} sent in"
                    f" {snapshot.since_s:.1f} s, none for {snapshot.stalled_s:.1f} s; check whether the disk of"
                    f" {node_id} is full, and check the network between them"
                )
        elif entries and follower.stalled_s >= PROGRESS_TIMEOUTS * seen.election_timeout_s:
            yield (
                f"{node_id} lags: {entries:,} entries behind, without progress for {follower.stalled_s:.1f} s; check"
                f" whether the disk of {node_id} is full or slow (call cluster.doctor() there), or whether the network"
                " delivers heartbeats but drops large frames (MTU, proxies)"
            )
        elif entries > BEHIND_ENTRIES:
            yield (
                f"{node_id} lags: {entries:,} entries behind, and catching up; wait, and do not stop other voters"
                " in the meantime"
            )


# -- this process ------------------------------------------------------------------------------------------------------


def _lease_clock(seen: Observations) -> Iterator[str]:
    if seen.lease_reads and _jumped(seen, LEASE_JUMP_TIMEOUTS * seen.election_timeout_s):
        yield (
            f"lease reads depend on clocks, and {_jump(seen)}: reads may have been stale at that time;"
            " unless the wall clock was set manually, turn Settings.lease_reads off on every peer"
        )


def _clock(seen: Observations) -> Iterator[str]:
    if not seen.lease_reads and _jumped(seen, CLOCK_JUMP_S):
        yield f"{_jump(seen)}: replikv does not depend on it, but your timestamps may; check the time synchronization"


def _stalled(seen: Observations) -> Iterator[str]:
    if not seen.is_worker:
        yield from _past_stall(seen)


def _past_stall(seen: Observations) -> Iterator[str]:
    if seen.stall_s >= STALL_TIMEOUTS * seen.election_timeout_s and seen.stall_ago_s <= RECENT_S:
        yield (
            f"the event loop of {seen.node_id} stalled for {seen.stall_s:.1f} s, {seen.stall_ago_s:.1f} s ago: a"
            " call blocked it or held the GIL, or the process was paused; a leader that is stalled for"
            f" Settings.election_timeout_s ({seen.election_timeout_s:.1f} s) is replaced; run blocking calls in a"
            " thread, and C functions that hold the GIL in another process"
        )


def _unapplied(seen: Observations) -> Iterator[str]:
    hangs = seen.disk_waits_s >= seen.election_timeout_s
    if not hangs and seen.unapplied_entries and seen.unapplied_s >= PROGRESS_TIMEOUTS * seen.election_timeout_s:
        yield (
            f"{seen.node_id} is not keeping up: {seen.unapplied_entries:,} committed entries are not applied yet, and"
            f" its replica has been behind for {seen.unapplied_s:.1f} s; give the process more CPU time, or send fewer"
            " commands"
        )


def _proposals(seen: Observations) -> Iterator[str]:
    if 0 < seen.proposals_max <= seen.proposals_in_flight:
        yield (
            f"{seen.proposals_in_flight:,} operations are in flight on {seen.node_id}, which is the limit, so new ones"
            " must wait; send fewer concurrently, or raise Settings.proposals_max"
        )


def _blocked_versions(seen: Observations) -> Iterator[str]:
    for node_id, reason in sorted(seen.blocked_by.items()):
        yield f"{node_id} blocks newer commands that {seen.node_id} supports: it {reason}"


def _smaller_limits(seen: Observations) -> Iterator[str]:
    for node_id, reason in sorted(seen.smaller_limits.items()):
        yield f"{node_id} {reason}"


def _quota(seen: Observations) -> Iterator[str]:
    if seen.state_bytes >= QUOTA_SHARE * seen.state_bytes_max:
        yield (
            f"the map uses {_size(seen.state_bytes)} of {_size(seen.state_bytes_max)}: puts that exceed the limit will"
            " be refused; delete some keys, or raise Settings.state_bytes_max on every peer"
        )
    if seen.keys >= QUOTA_SHARE * seen.keys_max:
        yield (
            f"the map has {seen.keys:,} of {seen.keys_max:,} keys: new keys will be refused at the limit;"
            " delete some, or raise Settings.keys_max on every peer"
        )
    if seen.key_leases >= QUOTA_SHARE * seen.leases_max:
        yield (
            f"the map has {seen.key_leases:,} of {seen.leases_max:,} keys with a TTL: new ones will be refused at the"
            " limit; use a shorter ttl_s or fewer distinct keys, or raise Settings.leases_max on every peer"
        )
    if seen.other_leases >= QUOTA_SHARE * seen.leases_max:
        yield (
            f"the cluster has {seen.other_leases:,} of {seen.leases_max:,} leases: new leases, locks and job runs will"
            " be refused at the limit; attach several keys to one lease, or raise Settings.leases_max on every peer"
        )


# -- the local disk ----------------------------------------------------------------------------------------------------


def _disk_full(seen: Observations) -> Iterator[str]:
    for node_id in seen.full_voters:
        yield f"{node_id} reports that its disk is full, so it cannot acknowledge writes: free some space on its host"
    if not seen.disk_full:
        return
    if seen.no_descriptor:
        yield f"{seen.node_id} cannot write, and acknowledges nothing until it can: {seen.no_descriptor}"
    else:
        free = "" if seen.disk_free_bytes is None else f" ({_size(seen.disk_free_bytes)} free)"
        yield (
            f"the disk of {seen.node_id} is full{free}: {seen.node_id} cannot acknowledge writes; free some space, and"
            " it will resume automatically"
        )


def _disk_hangs(seen: Observations) -> Iterator[str]:
    if not seen.disk_full and seen.disk_waits_s >= seen.election_timeout_s:
        yield (
            f"the disk of {seen.node_id} is not responding: a write has been pending for {seen.disk_waits_s:.1f} s, and"
            f" {seen.node_id} cannot acknowledge writes until it completes; check the disk, or stop this process"
        )


def _disk_ahead(seen: Observations) -> Iterator[str]:
    free = seen.disk_free_bytes
    if not seen.disk_full and free is not None and free < seen.disk_needed_bytes:
        yield (
            f"the disk of {seen.node_id} is almost full: {_size(free)} free, but the next log segment and snapshot"
            f" need {_size(seen.disk_needed_bytes)}; free some space"
        )


def _snapshot_failed(seen: Observations) -> Iterator[str]:
    if seen.receiving_failure:
        yield f"{seen.node_id} lags, and cannot store the snapshot that it needs: {seen.receiving_failure}"
    if seen.snapshot_failure:
        yield (
            f"the last snapshot of {seen.node_id} failed: {seen.snapshot_failure}; until one succeeds, the log grows:"
            " fix the cause, and call cluster.snapshot()"
        )
    if seen.machine_failure:
        yield (
            f"{seen.node_id} cannot take snapshots, because {seen.machine_failure}; backups fail, no new member can"
            f" join, and {seen.node_id} will stop when its log reaches the limit: deploy a corrected class, but first"
            " save the data if no member has a disk"
        )


_RULES: Final[tuple[Callable[[Observations], Iterable[str]], ...]] = (
    _misconfigured,
    _unfinished_restore,
    _no_leader,
    _no_quorum,
    _held_writes,
    _lease_clock,
    _diverged,
    _recovered,
    _unlisted,
    _refused,
    _disk_full,
    _disk_hangs,
    _joint,
    _unreachable_members,
    _lagging,
    _unapplied,
    _stalled,
    _crowded_zone,
    _disk_ahead,
    _backup_failed,
    _stale_list,
    _snapshot_failed,
    _clock,
    _proposals,
    _quota,
    _blocked_versions,
    _smaller_limits,
)
"""The rules, most important first. A clock jump with lease reads ranks high because a read may have been incorrect."""


# -- members that are configured differently ---------------------------------------------------------------------------


_TLS_ON_ONE_SIDE: Final = (
    "only one side uses TLS (tls=), or they have no TLS version in common; if you are turning TLS on or off, restart"
    " the remaining hosts without waiting for each to become ready"
)

_REMEDIES: Final = {
    Refused.CLUSTER: (
        "start {0} with the same members= and cluster_name as the others, and not with another cluster's data_dir"
    ),
    Refused.TLS_ON_ONE_SIDE: _TLS_ON_ONE_SIDE,
    Refused.CERTIFICATE: "give {0} a certificate for its node id, signed by the CA that the others trust (tls=)",
    Refused.SECRET: "give {0} the secret that the others use (secret=, or REPLIKV_SECRET)",
}
"""How to fix the misconfigured member, for each cause that is a configuration mismatch."""


def _mismatches(seen: Observations) -> dict[str, Refusal]:
    """Return the members that cannot connect to this peer because either side is misconfigured."""
    rejections = {**seen.refused, **seen.refused_by}
    return {node_id: rejections[node_id] for node_id in sorted(rejections) if rejections[node_id].code in _REMEDIES}


def _misdialed(seen: Observations) -> list[str]:
    """Return the members whose configured address leads to a different member."""
    return [node_id for node_id, rejection in seen.refused.items() if rejection.code is Refused.ADDRESS]


def _without_disk(seen: Observations) -> set[str]:
    """Return the voters that lost their disks, but only if the cluster lost its quorum as a result.

    Without a quorum, they cannot rejoin.
    """
    emptied = {node_id for node_id, rejection in seen.refused.items() if rejection.code is Refused.INCARNATION}
    return {node_id for _, _, missing in _lost_majorities(seen) if missing <= emptied for node_id in missing}


def _is_misconfigured(seen: Observations) -> bool:
    """Return whether this peer, rather than the other members, is misconfigured.

    This is known if it rejects its own certificate. Otherwise, it is assumed if its configuration conflicts with at
    least two other members and matches none.
    """
    mismatches = _mismatches(seen)
    if seen.certificate_is_rejected and any(each.code in TLS_CODES for each in mismatches.values()):
        return True
    matching = {contact.node_id for contact in seen.contacts if contact.connected} - mismatches.keys()
    return bool(mismatches) and len(mismatches) + len(_misdialed(seen)) > 1 and not matching


# -- reachability ------------------------------------------------------------------------------------------------------


def _contacts(seen: Observations) -> dict[str, Contact]:
    """Return a Contact for every other member. A voter with no observations is treated as never heard from."""
    known = {contact.node_id: contact for contact in seen.contacts}
    unknown = {*seen.voters, *seen.outgoing} - known.keys() - {seen.node_id}
    return known | {
        node_id: Contact(node_id=node_id, silent_s=math.inf, connected=False) for node_id in sorted(unknown)
    }


def _unreachable(seen: Observations) -> set[str]:
    """Return the members that are unexpectedly disconnected or silent.

    A leader and its followers exchange messages, as do voters while there is no leader. Followers do not send to each
    other and learners receive no vote requests, so silence is normal in those cases. Silence from before the last
    leader change is ignored as well. Learners do not need to be connected to each other.
    """
    everybody_voting = {*seen.voters, *seen.outgoing}
    voting = seen.node_id in everybody_voting
    unreachable = set()
    for node_id, contact in _contacts(seen).items():
        if not voting and node_id not in everybody_voting and seen.leader not in (seen.node_id, node_id):
            continue
        if seen.role == Role.LEADER or node_id == seen.leader:
            expected_s = ANSWER_TIMEOUTS * seen.election_timeout_s
        elif seen.leader is None and voting and node_id in everybody_voting:
            expected_s = CAMPAIGN_TIMEOUTS * seen.election_timeout_s
        else:
            expected_s = math.inf
        if not contact.connected or min(contact.silent_s, seen.leader_since_s) >= expected_s:
            unreachable.add(node_id)
    return unreachable


def _lost_majorities(seen: Observations) -> list[tuple[str, Collection[str], set[str]]]:
    """Return a (label, voters, unreachable voters) tuple for each voter set that has no reachable majority."""
    unreachable = _unreachable(seen)
    halves = (("voters", seen.voters), ("outgoing voters", seen.outgoing))
    return [
        (half, ids, unreachable & set(ids))
        for half, ids in halves
        if ids and len(ids) - len(unreachable & set(ids)) <= len(ids) // 2
    ]


def _needs_quorum(seen: Observations) -> bool:
    """Return whether this peer should report quorum loss, which it does as the leader or when there is no leader."""
    return seen.leader is None or seen.role == Role.LEADER


def _silence(seen: Observations, node_ids: Iterable[str]) -> str:
    """Return a string that says how long all of these members have been silent.

    Silence from before the last leader change is not counted.
    """
    contacts = _contacts(seen)
    return f"{min(seen.leader_since_s, *(contacts[node_id].silent_s for node_id in node_ids)):.1f} s"


def _quorum_remedy(seen: Observations, missing: Collection[str]) -> str:
    if set(missing) <= {*_mismatches(seen), *_misdialed(seen)}:
        return f"{'it is up but does' if len(missing) == 1 else 'they are up but do'} not match {seen.node_id}"
    if seen.certificate_is_rejected:
        return f"correct the certificate of {seen.node_id} first"
    them = "it" if len(missing) == 1 else "them"
    network = f"repair the network between {them} and {seen.node_id}"
    if seen.recovers_after_s < math.inf:
        waits = f" (not yet: {seen.recovery_obstacle})" if seen.recovery_obstacle else ""
        return (
            f"if those pods still exist, {network}; if they are gone, keep the remaining pods running: the cluster"
            f" recovers automatically after {seen.recovers_after_s:g} s without a leader{waits}"
        )
    save = "save the data with 'replikv backup --local FILE' before you stop the survivors"
    if any(_contacts(seen)[node_id].kind.is_ephemeral for node_id in missing):
        return f"if those pods still exist, {network}; if they are gone, this cluster cannot recover on its own: {save}"
    if set(missing) <= _without_disk(seen):
        lost = "their disks are lost, and without a majority no peer can join: bring the disks back, or"
        if seen.has_directory:
            return f"{lost} stop all peers and run 'replikv recover' on the data_dir of {seen.node_id}"
        return f"{lost} {save}"
    return f"start {them}, or {network}"


def _at(address: str) -> str:
    return f" at {address}" if address else ""


def _jumped(seen: Observations, least_s: float) -> bool:
    return abs(seen.clock_jump_s) >= least_s and seen.clock_jump_ago_s <= RECENT_S


def _jump(seen: Observations) -> str:
    ago = f"{seen.clock_jump_ago_s:.1f} s ago"
    if seen.clock_jump_s < 0:
        return f"the wall clock of {seen.node_id} was set back by {-seen.clock_jump_s:.1f} s, {ago}"
    return (
        f"the wall clock of {seen.node_id} jumped ahead by {seen.clock_jump_s:.1f} s, {ago} (it was set, or the host"
        " was suspended or migrated)"
    )


def _listed(node_ids: Iterable[str]) -> str:
    return ", ".join(sorted(node_ids))


def _size(size: int) -> str:
    for factor, unit in ((1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")):
        if size >= factor:
            return f"{size / factor:.1f} {unit}"
    return f"{size} bytes"
