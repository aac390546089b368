"""Sending and installing snapshots in place of compacted entries (paper 7).

Many cases come from etcd-io/raft's raft_test and raft_snap_test.
"""

import pytest
from logs import indexes, snapshot_at, span, terms
from network import Network, Peer, accept, only, three, voters

from replikv.errors import InternalError
from replikv.raft.entries import SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.raft.messages import AppendEntries, AppendEntriesResponse, HeartbeatResponse, InstallSnapshot
from replikv.raft.progress import Progress, ProgressState
from replikv.raft.roles import Role
from replikv.raft.stable import MemoryStorage

FOLLOWER, LEADER = Role.FOLLOWER, Role.LEADER
TESTED = snapshot_at(11, 11, "1", "2")
"""The snapshot of raft_snap_test."""


def metadata(
    index: int, term: int, *, voters: str, outgoing: str = "", learners: str = "", learners_next: str = ""
) -> SnapshotMetadata:
    """A snapshot with these sets of members."""
    membership = Membership(frozenset(voters), frozenset(outgoing), frozenset(learners), frozenset(learners_next))
    return SnapshotMetadata(index, term, membership)


def leader_with_snapshot(snapshot: SnapshotMetadata = TESTED) -> tuple[Peer, Progress]:
    """A leader whose log begins with the snapshot, and its progress of node 2."""
    storage = MemoryStorage()
    storage.install(snapshot)
    peer = Peer("1", storage=storage)
    peer.raft.become_candidate()
    peer.raft.become_leader()
    peer.take()
    return peer, peer.raft.tracker.progress["2"]


# -- taking one --------------------------------------------------------------------------------------------------------


def test_a_snapshot_replaces_the_log() -> None:
    """Safety: a follower discards its log and takes the snapshot's membership (paper 7; TestRestore). It ignores a
    duplicate, and does not campaign until the snapshot is durable.
    """
    peer = Peer("1", "12")
    snapshot = snapshot_at(11, 11, "1", "2", "3")

    assert peer.raft.restore(snapshot)
    assert (11, 11) == peer.raft.log.last_entry_id()
    assert frozenset("123") == peer.raft.membership.voters
    assert 11 == peer.raft.membership_index

    assert not peer.raft.restore(snapshot)
    # The data is not applied yet: no state to stand on.
    for _ in range(20):
        peer.node.tick()
    assert FOLLOWER is peer.raft.role


@pytest.mark.parametrize(
    ("node_id", "before", "snapshot", "voting"),
    [
        pytest.param(
            "3",
            Membership(voters=frozenset("12"), learners=frozenset("3")),
            metadata(11, 11, voters="12", learners="3"),
            False,
            id="a learner stays one (TestRestoreWithLearner)",
        ),
        pytest.param(
            "3",
            voters(*"123"),
            metadata(11, 11, voters="12", learners="3"),
            False,
            id="a voter becomes a learner (TestRestoreVoterToLearner)",
        ),
        pytest.param(
            "3",
            Membership(voters=frozenset("12"), learners=frozenset("3")),
            metadata(11, 11, voters="123"),
            True,
            id="a learner becomes a voter (TestRestoreLearnerPromotion)",
        ),
        pytest.param(
            "1",
            voters(*"123"),
            metadata(11, 11, voters="234", outgoing="123"),
            True,
            id="an outgoing voter (TestRestoreWithVotersOutgoing)",
        ),
        pytest.param(
            "1",
            voters(*"123"),
            metadata(11, 11, voters="23", outgoing="123", learners_next="1"),
            True,
            id="an outgoing voter that will learn",
        ),
    ],
)
def test_restoring_a_snapshot_adopts_its_membership(
    node_id: str, before: Membership, snapshot: SnapshotMetadata, voting: bool
) -> None:
    """Safety: a snapshot includes the configuration as of its last index (paper 7), which determines whether the node
    is a voter or a learner.
    """
    peer = Peer(node_id, before)

    assert peer.raft.restore(snapshot)

    assert (11, 11) == peer.raft.log.last_entry_id()
    assert snapshot.membership == peer.raft.membership
    assert sorted(snapshot.membership.ids) == list(peer.raft.tracker.progress)
    assert sorted(snapshot.membership.voters | snapshot.membership.outgoing) == peer.raft.tracker.voters()
    peer.take()
    assert voting is not peer.raft.tracker.progress[node_id].is_learner


def test_a_snapshot_that_does_not_list_the_receiver_is_refused() -> None:
    """It was meant for another node, or taken before this one was added. etcd's ``restore`` has the same safeguard."""
    peer = Peer("3", "123", log=terms(1), term=1)

    sent = peer.step(InstallSnapshot(to="3", sender="1", term=1, snapshot=snapshot_at(11, 1, "1", "2")))

    assert [AppendEntriesResponse(to="1", sender="3", term=1, index=0)] == sent
    assert (1, 0) == (peer.raft.log.last_index(), peer.raft.log.committed)


def test_a_snapshot_covered_by_the_log_is_not_installed() -> None:
    """Safety: a follower keeps the entries that follow a snapshot of a prefix of its log (paper 7;
    TestRestoreIgnoreSnapshot). Such a snapshot can only advance the commit index.
    """
    peer = Peer("1", "12", log=terms(1, 1, 1), term=1, commit=1)

    assert not peer.raft.restore(snapshot_at(1, 1, "1", "2"))
    assert 1 == peer.raft.log.committed

    assert not peer.raft.restore(snapshot_at(2, 1, "1", "2"))
    assert (2, 3) == (peer.raft.log.committed, peer.raft.log.last_index())


def test_only_a_follower_installs_a_snapshot() -> None:
    """A candidate that receives one from the leader of its term becomes a follower first (paper 5.2)."""
    peer = Peer("1", "12")
    peer.raft.become_candidate()

    with pytest.raises(InternalError, match="cannot install a snapshot"):
        peer.raft.restore(TESTED)

    peer = Peer("1", "12")
    peer.raft.become_candidate()
    peer.step(InstallSnapshot(to="1", sender="2", term=1, snapshot=TESTED))
    assert (FOLLOWER, "2", 11) == (peer.raft.role, peer.raft.leader, peer.raft.log.last_index())


def test_a_snapshot_is_acknowledged_only_when_it_is_durable() -> None:
    """Safety: the acknowledgement tells the leader that the follower has persisted everything up to the snapshot's
    index.
    """
    peer = Peer("2", "12")
    peer.lazy = True

    assert [] == peer.step(InstallSnapshot(to="2", sender="1", term=11, snapshot=TESTED))

    assert [AppendEntriesResponse(to="1", sender="2", term=11, index=11)] == peer.persist()


def test_entries_after_a_snapshot_are_not_applied_until_it_is_installed() -> None:
    """Safety: those entries must be applied on top of the snapshot's state (RedisLabs/raft#49)."""
    peer = Peer("2", "12")
    peer.lazy = True
    peer.step(
        InstallSnapshot(to="2", sender="1", term=11, snapshot=TESTED),
        AppendEntries(
            to="2",
            sender="1",
            term=11,
            previous_index=11,
            previous_term=11,
            entries=tuple(terms(11, 11, at=12)),
            commit=13,
        ),
    )
    assert ([], 13) == (peer.applied, peer.raft.log.committed)

    peer.persist()
    peer.take()

    assert [12, 13] == [entry.index for entry in peer.applied]


def test_a_second_snapshot_replaces_one_that_is_still_being_written() -> None:
    """Safety: completing the first write does not mark the second snapshot as durable (etcd#18055)."""
    peer = Peer("2", "12")
    peer.lazy = True
    for index in (11, 20):
        peer.step(InstallSnapshot(to="2", sender="1", term=11, snapshot=snapshot_at(index, 11, "1", "2")))

    peer.persist(1)
    assert peer.raft.log.unstable.snapshot is not None
    peer.persist()

    assert (20, 20) == (peer.raft.log.applied, peer.storage.last_index())
    assert peer.raft.log.unstable.snapshot is None


# -- sending one -------------------------------------------------------------------------------------------------------


def test_a_snapshot_is_sent_if_the_follower_needs_compacted_entries() -> None:
    """Liveness: the leader falls back to a snapshot once it has discarded the next entry that a follower needs (paper
    7; TestProvideSnap).
    """
    peer, progress = leader_with_snapshot()
    progress.next = peer.raft.log.first_index()

    sent = peer.step(
        AppendEntriesResponse(to="1", sender="2", term=peer.raft.term, index=progress.next - 1, reject=True)
    )

    assert [InstallSnapshot(to="2", sender="1", term=peer.raft.term, snapshot=TESTED)] == sent


def test_no_snapshot_is_sent_to_an_inactive_follower() -> None:
    """Optimization: a snapshot is too expensive to send to a node that may be down (TestIgnoreProvidingSnap)."""
    peer, progress = leader_with_snapshot()
    progress.next = peer.raft.log.first_index() - 1
    progress.recent_active = False

    peer.node.propose(b"somedata")

    assert [] == peer.take()


def test_the_index_of_a_pending_snapshot_is_recorded() -> None:
    """Replication later resumes after that index (TestSendingSnapshotSetPendingSnapshot)."""
    peer, progress = leader_with_snapshot()
    progress.next = peer.raft.log.first_index()

    peer.step(AppendEntriesResponse(to="1", sender="2", term=peer.raft.term, index=progress.next - 1, reject=True))

    assert (ProgressState.SNAPSHOT, 11) == (progress.state, progress.pending_snapshot)


def test_a_pending_snapshot_pauses_replication() -> None:
    """From etcd's TestPendingSnapshotPauseReplication."""
    peer, progress = leader_with_snapshot()
    progress.become_snapshot(11)

    peer.node.propose(b"somedata")

    assert [] == peer.take()


@pytest.mark.parametrize(
    ("failed", "next_index"),
    [
        pytest.param(True, 1, id="failed: try again from the start (TestSnapshotFailure)"),
        pytest.param(False, 12, id="taken: go on behind it (TestSnapshotSucceed)"),
    ],
)
def test_a_follower_is_probed_after_a_snapshot_report(failed: bool, next_index: int) -> None:
    """Liveness: the follower returns to the probe state whether the snapshot succeeded or failed. It stays paused until
    its next heartbeat response.
    """
    peer, progress = leader_with_snapshot()
    progress.next = 1
    progress.become_snapshot(11)

    peer.node.report_snapshot("2", failed=failed)

    assert (0, next_index, True) == (progress.pending_snapshot, progress.next, progress.paused)
    assert ProgressState.PROBE is progress.state
    assert [] == peer.take()


def test_stale_snapshot_reports_are_ignored() -> None:
    """The report is about a node that is not a member, or that has already caught up."""
    peer, progress = leader_with_snapshot()
    progress.become_replicate()

    peer.node.report_snapshot("2", failed=True)
    peer.node.report_snapshot("9", failed=True)
    peer.node.report_unreachable("9")

    assert ProgressState.REPLICATE is progress.state


def test_acknowledging_a_snapshot_resumes_replication() -> None:
    """Liveness: the leader sends the entries that follow the snapshot, starting with its no-op (TestSnapshotAbort)."""
    peer, progress = leader_with_snapshot()
    progress.next = 1
    progress.become_snapshot(11)

    [append] = only(peer.step(AppendEntriesResponse(to="1", sender="2", term=peer.raft.term, index=11)), AppendEntries)

    assert (11, 12) == (append.previous_index, append.entries[0].index)
    assert (0, 13, 1) == (progress.pending_snapshot, progress.next, progress.inflights.count)


def test_replication_resumes_if_a_follower_catches_up_during_a_snapshot() -> None:
    """Optimization: once the follower has acknowledged all compacted entries, the leader stops waiting for the
    snapshot.
    """
    peer, progress = leader_with_snapshot()
    progress.become_snapshot(15)

    peer.step(AppendEntriesResponse(to="1", sender="2", term=peer.raft.term, index=11))

    assert ProgressState.REPLICATE is progress.state


# -- stories -----------------------------------------------------------------------------------------------------------


def compact(peer: Peer) -> None:
    """Take a snapshot at what is applied, and forget the log before it."""
    index = peer.raft.log.applied
    peer.storage.record_snapshot(SnapshotMetadata(index, peer.raft.log.term(index), peer.raft.membership))
    peer.storage.compact(index)


def test_an_acknowledgement_below_the_pending_snapshot_can_resume_replication() -> None:
    """Optimization: a follower may have obtained an older snapshot some other way, which is enough if the leader still
    has the entries after it (etcd's snapshot_succeed_via_app_resp_behind).
    """
    peer = Peer("1", "123", log=span(1, 12), term=1, commit=12)
    peer.lead(acknowledged=False)
    peer.storage.record_snapshot(snapshot_at(12, 1, *"123"))
    peer.storage.compact(11)
    progress = peer.raft.tracker.progress["3"]
    [sent] = only(
        peer.step(AppendEntriesResponse(to="1", sender="3", term=2, index=12, reject=True, hint_index=5, hint_term=1)),
        InstallSnapshot,
    )
    assert (12, ProgressState.SNAPSHOT, 12) == (sent.snapshot.index, progress.state, progress.pending_snapshot)
    assert [] == peer.step(AppendEntriesResponse(to="1", sender="3", term=2, index=10))
    assert ProgressState.SNAPSHOT is progress.state

    [append] = only(peer.step(AppendEntriesResponse(to="1", sender="3", term=2, index=11)), AppendEntries)

    assert (11, [12, 13]) == (append.previous_index, indexes(append.entries))
    assert (ProgressState.REPLICATE, 11, 14) == (progress.state, progress.match, progress.next)


def test_a_lagging_follower_catches_up_through_a_snapshot() -> None:
    """Liveness: a follower that was partitioned while the log was compacted reaches the leader's commit index (paper 7;
    TestSlowNodeRestore).
    """
    network = three()
    network.campaign("1")
    network.isolate("3")
    for _ in range(101):
        network.propose("1", b"")
    compact(network["1"])
    network.recover()
    for _ in range(2):
        network.beat("1")
    assert network["1"].raft.tracker.progress["3"].recent_active

    network.propose("1", b"")
    network.propose("1", b"")

    assert only(network.sent, InstallSnapshot)
    assert {104} == {peer.raft.log.committed for peer in network}


def test_a_learner_catches_up_through_a_snapshot() -> None:
    """Liveness: a learner that needs compacted entries is sent a snapshot, like any follower (paper 7;
    TestLearnerReceiveSnapshot).
    """
    membership = Membership(voters=frozenset("1"), learners=frozenset("2"))
    network = Network(
        {"1": Peer("1", membership), "2": Peer("2", Membership(voters=frozenset("1"), learners=frozenset("2")))}
    )
    network.isolate("2")
    network.campaign("1")
    for _ in range(5):
        network.propose("1", b"")
    compact(network["1"])
    network.recover()

    for _ in range(2):
        network.beat("1")

    assert only(network.sent, InstallSnapshot)
    assert {6} == {peer.raft.log.committed for peer in network}


def test_a_late_append_covered_by_a_snapshot_is_not_applied() -> None:
    """Safety: the follower replies with its commit index, and does not apply entries that the snapshot already
    includes.
    """
    peer = Peer("2", "12", log=terms(1, 1), term=1)
    late = AppendEntries(
        to="2", sender="1", term=1, previous_index=2, previous_term=1, entries=tuple(terms(1, 1, at=3)), commit=4
    )
    peer.step(InstallSnapshot(to="2", sender="1", term=1, snapshot=snapshot_at(11, 1, "1", "2")))

    assert [AppendEntriesResponse(to="1", sender="2", term=1, index=11)] == peer.step(late)

    assert ([], 11) == (peer.applied, peer.raft.log.last_index())


def test_a_lost_snapshot_is_sent_again() -> None:
    """Liveness: after the failure is reported, the next heartbeat response triggers a retry."""
    peer, progress = leader_with_snapshot()
    progress.next = 1
    progress.recent_active = True
    answer = HeartbeatResponse(to="1", sender="2", term=peer.raft.term)
    [first] = only(peer.step(answer), InstallSnapshot)
    assert [] == only(peer.step(answer), InstallSnapshot)

    peer.node.report_snapshot("2", failed=True)
    [second] = only(peer.step(answer), InstallSnapshot)

    assert first == second


def test_a_snapshot_report_after_the_acknowledgement_does_not_interrupt_replication() -> None:
    peer, progress = leader_with_snapshot()
    progress.next = 1
    progress.become_snapshot(11)
    [append] = only(peer.step(AppendEntriesResponse(to="1", sender="2", term=peer.raft.term, index=11)), AppendEntries)

    peer.node.report_snapshot("2", failed=False)

    assert ProgressState.REPLICATE is progress.state
    peer.step(accept(append))
    assert 12 == progress.match


def test_a_snapshot_may_be_newer_than_the_commit_index_on_disk() -> None:
    """The commit index is saved lazily. A snapshot covers only committed entries (paper 7), so a restarted node commits
    up to the snapshot's index.
    """
    storage = MemoryStorage(voters(*"123"))
    storage.append(terms(1, 1, 1))
    storage.record_snapshot(snapshot_at(2, 1, "1", "2", "3"))

    peer = Peer("1", storage=storage, applied=2)

    assert (2, 2) == (peer.raft.log.committed, peer.raft.log.applied)
