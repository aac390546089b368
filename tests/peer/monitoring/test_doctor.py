"""The findings that ``doctor()`` derives from observations of a peer."""

import dataclasses
import math
from typing import Any

import pytest

from replikv.peer.monitoring.doctor import BEHIND_ENTRIES, diagnose
from replikv.peer.monitoring.observations import Contact, Divergence, FollowerLag, Observations, SnapshotSending
from replikv.settings import Settings
from replikv.transport.refusals import Refusal

WELL = Observations(
    node_id="a",
    role="follower",
    election_timeout_s=1.0,
    leader="b",
    leader_since_s=3600.0,
    voters=("a", "b", "c"),
    # Followers of a leader have nothing to say to each other.
    contacts=(Contact(node_id="b", silent_s=0.1), Contact(node_id="c", silent_s=3500.0)),
)

LEADER = dataclasses.replace(
    WELL,
    role="leader",
    leader="a",
    contacts=(Contact(node_id="b", silent_s=0.1), Contact(node_id="c", silent_s=0.1)),
    followers=(FollowerLag(node_id="b"), FollowerLag(node_id="c", lag_entries=3, stalled_s=0.1)),
)

LEADERLESS = dataclasses.replace(WELL, role="candidate", leader=None, leader_since_s=4.1)

START_BOTH = "start them, or repair the network between them and a"


def rejections(reasons):
    return {node_id: Refusal.from_wire(reason) for node_id, reason in reasons.items()}


def contacts(*, cut: str = "", silent: str = "", silent_s: float = 9.0, well: str = "") -> tuple[Contact, ...]:
    """Members without a connection, with one that is silent, and well."""
    return (
        *(Contact(node_id=node_id, silent_s=silent_s, connected=False, away_s=silent_s) for node_id in cut),
        *(Contact(node_id=node_id, silent_s=silent_s) for node_id in silent),
        *(Contact(node_id=node_id, silent_s=0.1) for node_id in well),
    )


def having(base: Observations, **changes: Any) -> Observations:
    return dataclasses.replace(base, **changes)


@pytest.mark.parametrize(
    "observations",
    [
        pytest.param(WELL, id="a follower"),
        pytest.param(LEADER, id="a leader"),
        pytest.param(having(LEADER, voters=("a",), contacts=(), followers=()), id="a cluster of one"),
        pytest.param(
            having(WELL, node_id="d", contacts=contacts(well="b", silent="ac", silent_s=math.inf)),
            id="a learner, which hears of the leader alone",
        ),
        pytest.param(
            having(LEADER, leader_since_s=0.5, contacts=contacts(well="b", silent="c", silent_s=math.inf)),
            id="a leader just elected, who was not answered yet",
        ),
        pytest.param(
            having(LEADER, followers=(FollowerLag(node_id="b", lag_entries=BEHIND_ENTRIES, stalled_s=0.1),)),
            id="a follower that is somewhat behind and moves",
        ),
        pytest.param(having(LEADER, followers=(FollowerLag(node_id="b", stalled_s=9e9),)), id="nothing to replicate"),
        pytest.param(
            having(
                LEADER,
                followers=(
                    FollowerLag(
                        node_id="b",
                        lag_entries=10**6,
                        stalled_s=60.0,
                        snapshot=SnapshotSending(since_s=60.0, bytes_sent=10**9, stalled_s=0.1),
                    ),
                ),
            ),
            id="a snapshot that moves",
        ),
        pytest.param(
            having(LEADERLESS, leader_since_s=1.2, contacts=contacts(silent="bc", silent_s=3000.0)),
            id="an election; the others are silent from before the leader was lost",
        ),
        pytest.param(
            having(LEADERLESS, node_id="d", role="follower", contacts=contacts(silent="abc", silent_s=4.0)),
            id="an election, and a learner, to whom nobody campaigns",
        ),
        pytest.param(
            having(LEADERLESS, leader_since_s=2.9, restart_s=30.0, contacts=contacts(cut="bc")),
            id="a start: the others come later",
        ),
        pytest.param(
            having(WELL, restart_s=30.0, contacts=contacts(well="b", cut="c", silent_s=29.0)), id="c is restarted"
        ),
        pytest.param(
            having(
                WELL,
                restart_s=30.0,
                contacts=(*contacts(well="b"), Contact(node_id="c", silent_s=0.1, connected=False, away_s=3.0)),
            ),
            id="c is back, and not dialed yet",
        ),
        pytest.param(having(WELL, outgoing=("a", "b"), membership_change_s=1.0), id="joint for a moment"),
        pytest.param(having(WELL, unapplied_entries=9, unapplied_s=0.2), id="entries to apply, for a moment"),
        pytest.param(having(WELL, unapplied_s=9.0), id="nothing to apply"),
        pytest.param(having(WELL, stall_s=0.4, stall_ago_s=1.0), id="a short stall"),
        pytest.param(having(WELL, stall_s=3.0, stall_ago_s=900.0), id="a stall long ago"),
        pytest.param(having(WELL, clock_jump_s=0.9, clock_jump_ago_s=1.0), id="a clock corrected a little"),
        pytest.param(having(WELL, clock_jump_s=60.0, clock_jump_ago_s=900.0), id="a jump long ago"),
        pytest.param(
            having(WELL, clock_jump_s=0.05, clock_jump_ago_s=1.0, lease_reads=True), id="within what a lease allows"
        ),
        pytest.param(
            having(WELL, disk_free_bytes=1 << 20, disk_needed_bytes=1 << 20), id="a disk with just enough room"
        ),
        pytest.param(having(WELL, disk_needed_bytes=1 << 20), id="a disk of unknown room"),
        pytest.param(having(WELL, proposals_in_flight=9, proposals_max=10), id="nearly as many operations as may be"),
        pytest.param(having(WELL, proposals_in_flight=9), id="a limit that is not known"),
        pytest.param(having(WELL, state_bytes=899, state_bytes_max=1000), id="a map that is nearly nine tenths full"),
        pytest.param(having(WELL, keys=89, keys_max=100), id="nearly nine tenths of the keys"),
    ],
)
def test_a_healthy_peer_has_no_findings(observations: Observations) -> None:
    """Transient conditions are not reported, because any finding suggests that the operator has to act."""
    assert [] == diagnose(observations)


@pytest.mark.parametrize(
    ("observations", "reasons"),
    [
        pytest.param(
            having(LEADERLESS, contacts=contacts(cut="bc")),
            f"no leader: 2 of 3 voters unreachable for 4.1 s: b, c; {START_BOTH}",
            id="a majority is not connected",
        ),
        pytest.param(
            having(LEADERLESS, contacts=contacts(silent="bc", silent_s=3.0)),
            f"no leader: 2 of 3 voters unreachable for 3.0 s: b, c; {START_BOTH}",
            id="a majority is connected and silent",
        ),
        pytest.param(
            having(LEADERLESS, contacts=contacts(cut="c", silent="b", silent_s=math.inf)),
            f"no leader: 2 of 3 voters unreachable for 4.1 s: b, c; {START_BOTH}",
            id="a majority was never heard of",
        ),
        pytest.param(
            having(LEADERLESS, contacts=()),
            f"no leader: 2 of 3 voters unreachable for 4.1 s: b, c; {START_BOTH}",
            id="of a majority nothing is observed at all",
        ),
        pytest.param(
            having(LEADERLESS, contacts=contacts(cut="b", well="c")),
            "a cannot reach b: no connection for 9.0 s; start b, remove it if it will not return,"
            " or check its address and the network between them",
            id="an election without the old leader",
        ),
        pytest.param(
            having(LEADERLESS, leader_since_s=12.04, contacts=contacts(well="bc")),
            "no leader for 12.0 s although 3 of 3 voters can be reached: elections keep failing, or the leader"
            " cannot reach a; call cluster.doctor() on the others, and if disks or event loops are slow, raise"
            " Settings.election_timeout_s (1.0) on every peer",
            id="elections that fail",
        ),
        pytest.param(
            having(LEADERLESS, voters=("a", "b"), contacts=contacts(cut="b")),
            "no leader: 1 of 2 voters unreachable for 4.1 s: b; start it, or repair the network between it and a",
            id="half is no majority",
        ),
        pytest.param(
            having(LEADERLESS, outgoing=("a", "d", "e"), contacts=contacts(well="bc", cut="de")),
            "no leader: 2 of 3 outgoing voters unreachable for 4.1 s: d, e; start them, or repair the network between"
            " them and a",
            id="one half of a joint configuration",
        ),
        pytest.param(
            having(LEADERLESS, node_id="d", role="follower", voters=(), contacts=()),
            "no leader: d knows of no voters, so it has not joined a cluster yet; check join=",
            id="a joiner that knows nobody",
        ),
    ],
)
def test_causes_of_a_missing_leader_are_distinguished(observations: Observations, reasons: str) -> None:
    """An election in progress, a missing quorum and elections that keep failing each need a different fix."""
    assert reasons == "\n".join(diagnose(observations))


@pytest.mark.parametrize(
    ("observations", "reasons"),
    [
        pytest.param(
            having(LEADER, contacts=contacts(cut="b", silent="c", silent_s=1.5)),
            "no quorum: a is the leader, but 2 of 3 voters have been unreachable for 1.5 s: b, c; nothing can be"
            " committed; start them, or repair the network between them and a",
            id="a leader alone",
        ),
        pytest.param(
            having(LEADER, outgoing=("a", "d"), contacts=contacts(cut="d", well="bc")),
            "no quorum: a is the leader, but 1 of 2 outgoing voters have been unreachable for 9.0 s: d; nothing can"
            " be committed; start it, or repair the network between it and a",
            id="a leader without the outgoing half",
        ),
        pytest.param(
            having(LEADER, contacts=contacts(silent="c", silent_s=2.04, well="b")),
            "c is connected to a, but has sent nothing for 2.0 s: its process is stopped or busy, or the network is"
            " dropping its messages; check c",
            id="a follower that is silent",
        ),
        pytest.param(
            having(WELL, contacts=contacts(silent="b", silent_s=1.3, well="c")),
            "b is connected to a, but has sent nothing for 1.3 s: its process is stopped or busy, or the network is"
            " dropping its messages; check b",
            id="a leader that is silent",
        ),
        pytest.param(
            having(WELL, contacts=(*contacts(silent="b", silent_s=1.3), *contacts(cut="c"))),
            "b is connected to a, but has sent nothing for 1.3 s: its process is stopped or busy, or the network is"
            " dropping its messages; check b\n"
            "a cannot reach c: no connection for 9.0 s; start c, remove it if it will not return, or check its"
            " address and the network between them",
            id="a follower counts no quorum: whom it cannot reach the leader may",
        ),
        pytest.param(
            having(WELL, contacts=contacts(cut="c", silent_s=math.inf, well="b")),
            "a cannot reach c: no connection; start c, remove it if it will not return,"
            " or check its address and the network between them",
            id="never reached",
        ),
        pytest.param(
            having(WELL, contacts=(Contact(node_id="b", silent_s=0.1, connected=False), *contacts(well="c"))),
            "a cannot reach b, although b can reach a (its last message arrived 0.1 s ago): check the address of b,"
            " and any firewalls in between",
            id="cut in one direction",
        ),
        pytest.param(
            having(
                WELL, contacts=contacts(well="b", cut="c"), refused_by=rejections({"c": "wrong-incarnation: remove a"})
            ),
            "c refuses a: wrong-incarnation: remove a",
            id="refused by another, which is why it cannot be reached",
        ),
        pytest.param(
            having(WELL, refused=rejections({"d": "wrong-incarnation: remove 'd' and let it join again"})),
            "a refuses d: wrong-incarnation: remove 'd' and let it join again",
            id="another refused",
        ),
    ],
)
def test_unreachable_members_are_named_once(observations: Observations, reasons: str) -> None:
    """Each is reported with the most specific reason available."""
    assert reasons == "\n".join(diagnose(observations))


NO_SECRET = "a and {} do not know the same secret: configure both alike"
GIVE_SECRET = "give {} the secret that the others use (secret=, or REPLIKV_SECRET); " + NO_SECRET


@pytest.mark.parametrize(
    ("observations", "reasons"),
    [
        pytest.param(
            having(WELL, contacts=contacts(well="b", cut="c"), refused_by=rejections({"c": NO_SECRET.format("c")})),
            ["c is configured differently from a, b: " + GIVE_SECRET.format("c", "c")],
            id="another one",
        ),
        pytest.param(
            having(
                LEADERLESS,
                contacts=contacts(cut="bc"),
                refused_by=rejections({"b": NO_SECRET.format("b"), "c": NO_SECRET.format("c")}),
            ),
            [
                "a is configured differently from b, c: " + GIVE_SECRET.format("a", "b"),
                "no leader: 2 of 3 voters unreachable for 4.1 s: b, c; they are up but do not match a",
            ],
            id="this one",
        ),
        pytest.param(
            having(
                WELL,
                leader="a",
                role="leader",
                voters="ab",
                contacts=contacts(cut="b"),
                refused=rejections({"b": "TLS"}),
            ),
            [
                (
                    "no quorum: a is the leader, but 1 of 2 voters have been unreachable for 9.0 s: b; nothing can"
                    " be committed; it is up but does not match a"
                ),
                "a and b do not match, so one of them is misconfigured: TLS",
            ],
            id="nobody can tell which",
        ),
        pytest.param(
            having(
                LEADERLESS,
                contacts=contacts(cut="bc"),
                refused=rejections({"b": "wrong-cluster: b is of another one", "c": "m:1 was dialed as c and is b"}),
            ),
            [
                (
                    "a is configured differently from b: start a with the same members= and cluster_name as the"
                    " others, and not with another cluster's data_dir; wrong-cluster: b is of another one"
                ),
                "no leader: 2 of 3 voters unreachable for 4.1 s: b, c; they are up but do not match a",
                "a has the wrong address for c: m:1 was dialed as c and is b; check members= on a, or where c runs",
            ],
            id="other members= on this one",
        ),
        pytest.param(
            having(
                LEADERLESS,
                contacts=contacts(cut="bc"),
                refused=rejections(dict.fromkeys("bc", "wrong-incarnation: bring its disk back, or remove it")),
            ),
            [
                (
                    "no leader: 2 of 3 voters unreachable for 4.1 s: b, c; their disks are lost, and without a"
                    " majority no peer can join: bring the disks back, or stop all peers and run 'replikv recover' on"
                    " the data_dir of a"
                )
            ],
            id="a majority has lost its disks",
        ),
    ],
)
def test_a_misconfigured_member_is_named(observations: Observations, reasons: list[str]) -> None:
    """The majority's configuration is assumed to be correct, so the member itself and the others blame the
    same member.
    """
    assert reasons == diagnose(observations)


def following(**changes: Any) -> Observations:
    """A leader with b following it like this."""
    return having(LEADER, followers=(FollowerLag(node_id="b", **changes),))


STUCK = SnapshotSending(since_s=61.0, bytes_sent=3 * 1024 * 1024, stalled_s=12.0)


@pytest.mark.parametrize(
    ("observations", "reasons"),
    [
        pytest.param(
            following(lag_entries=1234, stalled_s=8.0),
            "b lags: 1,234 entries behind, without progress for 8.0 s; check whether the disk of b is full or slow"
            " (call cluster.doctor() there), or whether the network delivers heartbeats but drops large frames (MTU,"
            " proxies)",
            id="behind, not moving",
        ),
        pytest.param(
            following(lag_entries=BEHIND_ENTRIES + 1, stalled_s=0.1),
            "b lags: 5,001 entries behind, and catching up; wait, and do not stop other voters in the meantime",
            id="far behind, moving",
        ),
        pytest.param(
            following(lag_entries=10**6, stalled_s=61.0, snapshot=STUCK),
            "the snapshot for b is stuck: 3.0 MiB sent in 61.0 s, none for 12.0 s; check whether the disk of b is"
            " full, and check the network between them",
            id="a stuck snapshot",
        ),
        pytest.param(
            having(following(lag_entries=10**6, stalled_s=61.0, snapshot=STUCK), contacts=contacts(cut="b", well="c")),
            "a cannot reach b: no connection for 9.0 s; start b, remove it if it will not return,"
            " or check its address and the network between them",
            id="behind because it cannot be reached",
        ),
        pytest.param(
            having(WELL, unapplied_entries=12345, unapplied_s=6.0),
            "a is not keeping up: 12,345 committed entries are not applied yet, and its replica has been behind for"
            " 6.0 s; give the process more CPU time, or send fewer commands",
            id="a replica that does not keep up",
        ),
    ],
)
def test_a_lagging_member_is_reported(observations: Observations, reasons: str) -> None:
    """The finding says how far behind it is, whether it is making progress, and what to check."""
    assert reasons == "\n".join(diagnose(observations))


@pytest.mark.parametrize(
    ("observations", "reasons"),
    [
        pytest.param(
            having(WELL, outgoing=("b", "d", "a"), membership_change_s=12.0, contacts=contacts(well="b", cut="cd")),
            "the configuration has been joint for 12.0 s: until that ends, commits need a majority of a, b, d and a"
            " majority of a, b, c; bring back c, d\n"
            "a cannot reach c: no connection for 9.0 s; start c, remove it if it will not return,"
            " or check its address and the network between them\n"
            "a cannot reach d: no connection for 9.0 s; start d, remove it if it will not return,"
            " or check its address and the network between them",
            id="joint, with members missing",
        ),
        pytest.param(
            having(WELL, outgoing=("a", "b"), membership_change_s=5.0),
            "the configuration has been joint for 5.0 s: until that ends, commits need a majority of a, b and a"
            " majority of a, b, c; call cluster.doctor() on the leader",
            id="joint, with everybody there",
        ),
        pytest.param(
            having(WELL, membership_change_s=5.0),
            "a membership change has been in progress for 5.0 s; call cluster.doctor() on the leader",
            id="a change of one",
        ),
    ],
)
def test_a_stuck_membership_change_is_reported(observations: Observations, reasons: str) -> None:
    """A joint configuration needs two majorities for as long as it lasts."""
    assert reasons == "\n".join(diagnose(observations))


@pytest.mark.parametrize(
    ("observations", "reasons"),
    [
        pytest.param(
            having(WELL, stall_s=1.26, stall_ago_s=20.0),
            "the event loop of a stalled for 1.3 s, 20.0 s ago: a call blocked it or held the GIL, or the process"
            " was paused; a leader that is stalled for Settings.election_timeout_s (1.0 s) is replaced; run blocking"
            " calls in a thread, and C functions that hold the GIL in another process",
            id="a stalled process",
        ),
        pytest.param(
            having(WELL, clock_jump_s=3600.0, clock_jump_ago_s=5.0),
            "the wall clock of a jumped ahead by 3600.0 s, 5.0 s ago (it was set, or the host was suspended or"
            " migrated): replikv does not depend on it, but your timestamps may; check the time synchronization",
            id="a clock jumps ahead",
        ),
        pytest.param(
            having(WELL, clock_jump_s=-2.0, clock_jump_ago_s=5.0),
            "the wall clock of a was set back by 2.0 s, 5.0 s ago: replikv does not depend on it, but your timestamps"
            " may; check the time synchronization",
            id="a clock is set back",
        ),
        pytest.param(
            having(WELL, clock_jump_s=0.2, clock_jump_ago_s=5.0, lease_reads=True),
            "lease reads depend on clocks, and the wall clock of a jumped ahead by 0.2 s, 5.0 s ago (it was set, or"
            " the host was suspended or migrated): reads may have been stale at that time; unless the wall clock was"
            " set manually, turn Settings.lease_reads off on every peer",
            id="a clock jumps, with lease reads",
        ),
        pytest.param(
            having(WELL, disk_full=True, disk_free_bytes=512, disk_needed_bytes=1 << 30),
            "the disk of a is full (512 bytes free): a cannot acknowledge writes; free some space, and it will"
            " resume automatically",
            id="a full disk",
        ),
        pytest.param(
            having(WELL, disk_full=True),
            "the disk of a is full: a cannot acknowledge writes; free some space, and it will resume automatically",
            id="a full disk of unknown room",
        ),
        pytest.param(
            having(WELL, disk_full=True, no_descriptor="cannot open wal: Too many open files"),
            "a cannot write, and acknowledges nothing until it can: cannot open wal: Too many open files",
            id="no file descriptor",
        ),
        pytest.param(
            having(WELL, disk_free_bytes=1536, disk_needed_bytes=3 << 29),
            "the disk of a is almost full: 1.5 KiB free, but the next log segment and snapshot need 1.5 GiB; free"
            " some space",
            id="a full disk ahead",
        ),
        pytest.param(
            having(WELL, snapshot_failure="[Errno 28] No space left on device"),
            "the last snapshot of a failed: [Errno 28] No space left on device; until one succeeds, the log grows:"
            " fix the cause, and call cluster.snapshot()",
            id="a snapshot that failed",
        ),
        pytest.param(
            having(WELL, proposals_in_flight=2048, proposals_max=2048),
            "2,048 operations are in flight on a, which is the limit, so new ones must wait; send fewer"
            " concurrently, or raise Settings.proposals_max",
            id="as many operations as may be",
        ),
    ],
)
def test_problems_of_the_local_process_are_reported(observations: Observations, reasons: str) -> None:
    """Covers stalls, clock jumps, disk problems and overload."""
    assert reasons == "\n".join(diagnose(observations))


def test_findings_are_sorted_by_severity() -> None:
    """The order is: cluster outages, possibly incorrect results, problems that stop a member, and early warnings."""
    everything = having(
        LEADERLESS,
        contacts=contacts(cut="bc"),
        membership_change_s=60.0,
        refused_by=rejections({"c": "wrong-incarnation"}),
        unapplied_entries=1,
        unapplied_s=60.0,
        stall_s=5.0,
        stall_ago_s=5.0,
        clock_jump_s=5.0,
        clock_jump_ago_s=5.0,
        lease_reads=True,
        proposals_in_flight=1,
        proposals_max=1,
        disk_full=True,
        snapshot_failure="no room",
    )
    beginnings = (
        "no leader",
        "lease reads",
        "c refuses a",
        "the disk of a is full",
        "a membership change",
        "a is not keeping up",
        "the event loop",
        "the last snapshot",
        "1 operations",
    )
    reasons = diagnose(everything)
    assert len(beginnings) == len(reasons)
    for beginning, reason in zip(beginnings, reasons, strict=True):
        assert beginning == reason[: len(beginning)]


def test_the_lag_threshold_matches_the_log_retention() -> None:
    assert Settings().trailing_entries == BEHIND_ENTRIES


def diverged(node_id: str, *, outvoted: bool) -> Divergence:
    return Divergence(node_id=node_id, position=64, own="0a", other="0b", outvoted=outvoted)


@pytest.mark.parametrize(
    ("observations", "reasons"),
    [
        pytest.param(
            having(WELL, divergences=[diverged("c", outvoted=True)]),
            "the replica of c has diverged from the majority: at position 64 the digest is 0a on a but 0b on c; c"
            " will stop automatically",
            id="another one has diverged",
        ),
        pytest.param(
            having(WELL, divergences=[diverged("c", outvoted=False), diverged("b", outvoted=False)]),
            "\n".join(
                f"the replicas of a and {other} differ, and it is not known which one is correct: at position 64 the"
                f" digest is 0a on a but 0b on {other}; restart them one at a time; if they differ again, save each"
                " with 'replikv backup --local FILE', then remove the faulty one and let it join again"
                for other in "bc"
            ),
            id="nobody can tell who has",
        ),
        pytest.param(
            having(WELL, blocked_by={"c": "has never told its versions: start it once, or remove it"}),
            "c blocks newer commands that a supports: it has never told its versions: start it once, or remove it",
            id="an upgrade is held back",
        ),
        pytest.param(
            having(WELL, state_bytes=9 << 30, state_bytes_max=10 << 30, keys=1_800_000, keys_max=2_000_000),
            "the map uses 9.0 GiB of 10.0 GiB: puts that exceed the limit will be refused; delete some keys, or"
            " raise Settings.state_bytes_max on every peer\n"
            "the map has 1,800,000 of 2,000,000 keys: new keys will be refused at the limit; delete some, or raise"
            " Settings.keys_max on every peer",
            id="a map that is nearly full",
        ),
    ],
)
def test_divergence_blocked_upgrades_and_near_limits_are_reported(observations: Observations, reasons: str) -> None:
    """Each finding says what to do."""
    assert reasons == "\n".join(diagnose(observations))


def test_divergence_is_reported_before_a_full_disk_or_a_near_limit() -> None:
    """An incorrect result is worse than a late one."""
    reasons = diagnose(having(WELL, divergences=[diverged("c", outvoted=False)], disk_full=True, keys=9, keys_max=10))
    assert ["differ", "is full", "keys"] == [
        word for reason, word in zip(reasons, ("differ", "is full", "keys"), strict=True) if word in reason
    ]
