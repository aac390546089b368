"""Progress, Inflights and Tracker: a leader's view of the members. Many cases come from etcd-io/raft's
tracker tests.
"""

import pytest

from replikv.errors import InternalError
from replikv.raft.membership import Membership
from replikv.raft.progress import Inflights, Progress, ProgressState, Tracker
from replikv.raft.quorum import VoteResult

PROBE, REPLICATE, SNAPSHOT = ProgressState.PROBE, ProgressState.REPLICATE, ProgressState.SNAPSHOT


def progress_in(state: ProgressState, match: int = 0, next_index: int = 1) -> Progress:
    """The progress of a member in this state."""
    return Progress(Inflights(256, None), match=match, next=next_index, state=state)


# -- Progress ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("state", "flag", "paused"),
    [
        (PROBE, False, False),
        (PROBE, True, True),
        (REPLICATE, False, False),
        (REPLICATE, True, True),
        (SNAPSHOT, False, True),
        (SNAPSHOT, True, True),
    ],
)
def test_progress_is_paused_by_the_flag_or_by_a_pending_snapshot(
    state: ProgressState, flag: bool, paused: bool
) -> None:
    """From etcd's TestProgressIsPaused."""
    progress = progress_in(state)
    progress.paused = flag

    assert paused == progress.is_paused()


@pytest.mark.parametrize(("state", "pending", "next_index"), [(REPLICATE, 0, 2), (SNAPSHOT, 10, 11), (SNAPSHOT, 0, 2)])
def test_probing_starts_after_the_match_index_or_the_pending_snapshot(
    state: ProgressState, pending: int, next_index: int
) -> None:
    """From etcd's TestProgressBecomeProbe."""
    progress = progress_in(state, match=1, next_index=5)
    progress.pending_snapshot = pending
    progress.inflights.add(4, 100)

    progress.become_probe()

    assert (PROBE, 1, next_index) == (progress.state, progress.match, progress.next)
    assert (0, 0) == (progress.pending_snapshot, progress.inflights.count)


def test_replicating_starts_after_the_match_index() -> None:
    """From etcd's TestProgressBecomeReplicate."""
    progress = progress_in(PROBE, match=1, next_index=5)
    progress.paused = True

    progress.become_replicate()

    assert (REPLICATE, 1, 2, False) == (progress.state, progress.match, progress.next, progress.paused)


def test_become_snapshot_moves_the_next_index_past_the_pending_snapshot() -> None:
    """The match index is unchanged. This follows etcd 3.6."""
    progress = progress_in(PROBE, match=1, next_index=5)

    progress.become_snapshot(10)

    assert (SNAPSHOT, 1, 10, 11) == (progress.state, progress.match, progress.pending_snapshot, progress.next)


@pytest.mark.parametrize(
    ("index", "match", "next_index", "changed"),
    [(2, 3, 6, False), (3, 3, 6, False), (4, 4, 6, True), (5, 5, 6, True), (6, 6, 7, True)],
)
def test_an_acknowledgement_never_decreases_the_match_or_next_index(
    index: int, match: int, next_index: int, changed: bool
) -> None:
    """Safety: the match index increases monotonically, so a stale acknowledgement is ignored (paper, figure 2;
    TestProgressUpdate, PySyncObj#166).
    """
    progress = progress_in(PROBE, match=3, next_index=6)

    assert changed == progress.maybe_update(index)

    assert (match, next_index) == (progress.match, progress.next)


@pytest.mark.parametrize(
    ("state", "match", "next_index", "rejected", "hint", "changed", "expected"),
    [
        (REPLICATE, 5, 10, 5, 5, False, 10),
        (REPLICATE, 5, 10, 4, 4, False, 10),
        (REPLICATE, 5, 10, 9, 9, True, 6),
        (PROBE, 0, 0, 0, 0, False, 0),
        (PROBE, 0, 10, 5, 5, False, 10),
        (PROBE, 0, 10, 9, 9, True, 9),
        (PROBE, 0, 2, 1, 1, True, 1),
        (PROBE, 0, 1, 0, 0, True, 1),
        (PROBE, 0, 10, 9, 2, True, 3),
        (PROBE, 0, 10, 9, 0, True, 1),
    ],
)
def test_a_rejection_lowers_the_next_index_unless_it_is_stale(
    state: ProgressState, match: int, next_index: int, rejected: int, hint: int, changed: bool, expected: int
) -> None:
    """Liveness: the leader retries from an earlier index, which stays above the match index (paper 5.3;
    TestProgressMaybeDecr).
    """
    progress = progress_in(state, match=match, next_index=next_index)

    assert changed == progress.maybe_decrease_to(rejected, hint)

    assert (match, expected) == (progress.match, progress.next)


def test_a_rejection_or_an_acknowledgement_ends_the_pause() -> None:
    """From etcd's TestProgressResume."""
    progress = progress_in(PROBE, next_index=2)
    progress.paused = True
    progress.maybe_decrease_to(1, 1)
    assert not progress.paused

    progress.paused = True
    progress.maybe_update(2)
    assert not progress.paused


def test_a_probe_pauses_replication_only_if_it_carries_entries() -> None:
    """The next index does not advance, because the logs are not known to match."""
    progress = progress_in(PROBE, next_index=3)

    progress.sent_entries(0, 0)
    assert not progress.paused

    progress.sent_entries(2, 100)
    assert (True, 3, 0) == (progress.paused, progress.next, progress.inflights.count)


def test_appends_are_pipelined_until_the_window_is_full() -> None:
    """Optimization: the next index advances with each append (thesis 10.2.2). While the window is full, even an empty
    append pauses replication again.
    """
    progress = Progress(Inflights(2, None), match=2, next=3, state=REPLICATE)

    progress.sent_entries(2, 100)
    assert (False, 5) == (progress.paused, progress.next)

    progress.sent_entries(1, 50)
    assert (True, 6, 150) == (progress.paused, progress.next, progress.inflights.bytes)

    progress.paused = False
    progress.sent_entries(0, 0)
    assert (True, 6, 2) == (progress.paused, progress.next, progress.inflights.count)


def test_sending_entries_while_a_snapshot_is_in_flight_raises() -> None:
    with pytest.raises(InternalError):
        progress_in(SNAPSHOT).sent_entries(1, 1)


# -- Inflights ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("size", "bytes_max", "full_at", "freed", "full_again_at"),
    [
        pytest.param(0, None, 0, 0, 0, id="always full"),
        pytest.param(1, None, 1, 1, 2, id="single entry"),
        pytest.param(1, 10, 1, 1, 2, id="single entry with overflow"),
        pytest.param(15, None, 15, 6, 22, id="multi entry"),
        pytest.param(8, 400, 4, 2, 7, id="slots and bytes, slight overflow"),
        pytest.param(8, 406, 4, 3, 8, id="exactly the bytes"),
        pytest.param(15, 408, 5, 1, 6, id="large overflow"),
    ],
)
def test_the_window_is_full_at_the_message_limit_or_the_byte_limit(
    size: int, bytes_max: int | None, full_at: int, freed: int, full_again_at: int
) -> None:
    """The last message may overshoot the byte limit (TestInflightsFull)."""
    inflights = Inflights(size, bytes_max)
    added = 0
    for expected, free in ((full_at, freed), (full_again_at, 0)):
        while not inflights.full():
            inflights.add(added, 100 + added)
            added += 1
        assert expected == added
        with pytest.raises(InternalError, match="full"):
            inflights.add(100, 1024)
        inflights.free_le(free)


def test_an_acknowledgement_frees_the_window_up_to_its_index() -> None:
    """A stale acknowledgement frees nothing (TestInflightFreeTo)."""
    inflights = Inflights(10, None)
    for index in range(10):
        inflights.add(index, 100 + index)

    seen = []
    for index in (0, 4, 8):
        inflights.free_le(index)
        seen.append((inflights.count, inflights.bytes))
    for index in range(10, 15):
        inflights.add(index, 100 + index)
    for index in (12, 3, 14):
        inflights.free_le(index)
        seen.append((inflights.count, inflights.bytes))

    assert [(9, 945), (5, 535), (1, 109), (2, 227), (2, 227), (0, 0)] == seen


def test_reset_empties_the_window() -> None:
    inflights = Inflights(1, None)
    inflights.add(1, 7)

    inflights.reset()

    assert (0, 0, False) == (inflights.count, inflights.bytes, inflights.full())


# -- Tracker -----------------------------------------------------------------------------------------------------------


def tracker_of(
    voters: str, *, outgoing: str = "", learners: str = "", learners_next: str = "", match: dict[str, int] | None = None
) -> Tracker:
    """A tracker whose members, of one letter each, have acknowledged these indexes."""
    membership = Membership(frozenset(voters), frozenset(outgoing), frozenset(learners), frozenset(learners_next))
    tracker = Tracker(membership, inflight_messages_max=4, inflight_bytes_max=None)
    for node_id, index in (match or {}).items():
        tracker.progress[node_id].match = index
    return tracker


def test_the_tracker_lists_members_in_order_of_id() -> None:
    """From etcd's TestRaftNodes."""
    tracker = tracker_of("cab", learners="d", outgoing="ae")

    assert list("abcde") == list(tracker.progress)
    assert list("abce") == tracker.voters()
    assert ["d"] == [node_id for node_id, progress in tracker.progress.items() if progress.is_learner]


def test_new_progress_starts_probing_after_the_last_index() -> None:
    """The next index starts just past the leader's log, and the match index at 0 (paper 5.3, figure 2). Each member
    gets its own window.
    """
    tracker = tracker_of("ab", learners="z")

    progress = tracker.new_progress("z", 7)

    assert (0, 8, PROBE) == (progress.match, progress.next, progress.state)
    assert (True, False) == (progress.is_learner, progress.recent_active)
    assert not tracker.new_progress("a", 7).is_learner
    assert progress.inflights is not tracker.new_progress("z", 7).inflights


@pytest.mark.parametrize(
    ("voters", "outgoing", "match", "committed"),
    [
        ("abc", "", {"a": 5, "b": 3, "c": 1}, 3),
        ("abcd", "", {"a": 5, "b": 4, "c": 1}, 1),
        ("abc", "cde", {"a": 9, "b": 9, "c": 4, "d": 2, "e": 0}, 2),
    ],
)
def test_the_committed_index_needs_both_majorities_and_ignores_learners(
    voters: str, outgoing: str, match: dict[str, int], committed: int
) -> None:
    """Safety: a commit needs a majority of each set of voters, and learners never count (thesis 4.2.1, 4.3)."""
    tracker = tracker_of(voters, outgoing=outgoing, learners="z", match={**match, "z": 99})

    assert committed == tracker.committed_index()


@pytest.mark.parametrize(
    ("active", "quorum"), [("", False), ("a", False), ("ab", False), ("abd", True), ("abcz", False), ("bcde", True)]
)
def test_an_active_quorum_needs_both_majorities_and_ignores_learners(active: str, quorum: bool) -> None:
    """Liveness: the quorum check uses the same majorities as elections and commits (thesis 4.3, 6.2)."""
    tracker = tracker_of("abc", outgoing="ade", learners="z")
    for node_id, progress in tracker.progress.items():
        progress.recent_active = node_id in active

    assert quorum == tracker.quorum_active()


def test_only_the_first_vote_from_each_node_counts() -> None:
    """A second response in the same election is ignored, and ``reset_votes`` starts a new tally."""
    tracker = tracker_of("abc")
    tracker.record_vote("a", granted=True)
    tracker.record_vote("b", granted=False)
    tracker.record_vote("b", granted=True)
    assert VoteResult.PENDING is tracker.tally()

    tracker.record_vote("c", granted=False)
    assert VoteResult.LOST is tracker.tally()

    tracker.reset_votes()
    assert VoteResult.PENDING is tracker.tally()


def test_votes_from_learners_and_non_members_are_not_counted() -> None:
    """Safety: an election needs a majority of the voters in the configuration (thesis 4.1, 4.2.1; akka-raft#49)."""
    tracker = tracker_of("abc", learners="z")
    for node_id in ("a", "z", "stranger"):
        tracker.record_vote(node_id, granted=True)
    assert VoteResult.PENDING is tracker.tally()

    tracker.record_vote("b", granted=True)
    assert VoteResult.WON is tracker.tally()


def test_switching_configurations_keeps_the_progress_of_remaining_members() -> None:
    """This includes a demoted voter. A removed member is dropped, and a new one counts as recently active."""
    tracker = tracker_of("abc", match={"a": 7, "b": 5})
    kept = tracker.progress["b"]
    tracker.progress["a"].recent_active = False

    tracker.switch(Membership(voters=frozenset("ad"), learners=frozenset("b")), 9)

    assert list("abd") == list(tracker.progress)
    assert kept is tracker.progress["b"]
    assert (5, True) == (kept.match, kept.is_learner)
    assert not tracker.progress["a"].recent_active
    new = tracker.progress["d"]
    assert (0, 9, True, False) == (new.match, new.next, new.recent_active, new.is_learner)
    assert ["a", "d"] == tracker.voters()


def test_a_demoted_voter_becomes_a_learner_only_after_the_joint_configuration() -> None:
    """Until then, it is still one of the outgoing voters."""
    tracker = tracker_of("b", outgoing="a", learners_next="a")
    assert not tracker.progress["a"].is_learner

    tracker.switch(Membership(voters=frozenset("b"), learners=frozenset("a")), 1)

    assert tracker.progress["a"].is_learner
