"""Tests of the invariant checker: each safety invariant is broken on purpose, to check that the violation is
detected.
"""

import dataclasses
from collections.abc import Callable

import pytest
from logs import snapshot_at, terms
from network import Network, Peer, storage_with, three, voters

from replikv.errors import InternalError
from replikv.raft import replication
from replikv.raft.core import Raft
from replikv.raft.entries import Entry, EntryKind, HardState
from replikv.raft.membership import ChangeKind, MemberChange, Membership, MembershipChange
from replikv.raft.messages import AppendEntriesResponse, Heartbeat, Message, RequestVote, RequestVoteResponse
from replikv.raft.reads import ReadState
from replikv.raft.roles import Role
from replikv.testing.simulator.raft_invariants import Invariants, majorities_meet


@pytest.fixture
def network() -> Network:
    """Three; 1 leads term 1, and two proposals are committed everywhere."""
    network = three()
    network.campaign("1")
    network.propose("1", b"one")
    network.propose("1", b"two")
    return network


def watcher(network: Network) -> Invariants:
    """Who has watched the network so far."""
    invariants = network["1"].invariants
    assert invariants is not None
    return invariants


def broken(invariants: Invariants, raft: Raft, name: str) -> None:
    """The core's state breaks this invariant."""
    with pytest.raises(InternalError, match=f"^{name}: "):
        invariants.observe(raft)


def test_a_correct_cluster_passes(network: Network) -> None:
    """Observing the same state repeatedly does not raise either."""
    for _ in range(2):
        for peer in network:
            watcher(network).observe(peer.raft)


def test_two_leaders_in_one_term_are_detected(network: Network) -> None:
    """Election Safety: at most one leader is elected in a term (paper 5.2)."""
    raft = network["2"].raft
    raft.become_candidate()
    raft.term = 1
    raft.role, raft.leader, raft.vote = Role.LEADER, "2", "1"

    broken(watcher(network), raft, "election safety")


@pytest.mark.parametrize("leader", ["3", "2"], ids=["another leader", "itself, and it follows"])
def test_a_follower_that_names_the_wrong_leader_is_detected(network: Network, leader: str) -> None:
    """Election Safety (paper 5.2): the follower names either a second leader for the term or itself."""
    raft = network["2"].raft
    raft.leader = leader

    broken(watcher(network), raft, "election safety")


def test_a_changed_vote_is_detected(network: Network) -> None:
    """A node votes for at most one candidate in a term (paper 5.2)."""
    raft = network["2"].raft
    raft.vote = "3"

    broken(watcher(network), raft, "one vote per term")


def test_a_vote_forgotten_in_a_crash_is_detected(network: Network) -> None:
    """A vote must survive a restart (paper 5.2, figure 2; a bug in PySyncObj). The node either restarts without the
    vote that it sent, or votes for a second candidate.
    """
    invariants = watcher(network)
    invariants.restarted("2")
    broken(invariants, Peer("2", storage=storage_with(terms(1, 1, 1), term=1)).raft, "one vote per term")

    again = RequestVoteResponse(to="3", sender="2", term=1)
    with pytest.raises(InternalError, match=r"^one vote per term: 2 votes for 3 in term 1, after voting for 1"):
        invariants.observe_sent(again, storage_with(term=1, vote="3"))


def test_a_leader_that_overwrites_its_own_entry_is_detected(network: Network) -> None:
    """Leader Append-Only: a leader never overwrites or deletes entries in its log (paper 5.3)."""
    raft = network["1"].raft
    raft.log.unstable.offset = 3
    raft.log.unstable.entries = [Entry(3, 0, b"other")]

    broken(watcher(network), raft, "leader append-only")


def test_different_entries_with_the_same_index_and_term_are_detected(network: Network) -> None:
    """Log Matching: entries with the same index and term store the same command (paper 5.3)."""
    network["2"].raft.log.append([Entry(4, 1, b"mine")])
    network["3"].raft.log.append([Entry(4, 1, b"yours")])
    watcher(network).observe(network["2"].raft)

    broken(watcher(network), network["3"].raft, "log matching")


@pytest.mark.parametrize("term", [0, 2], ids=["a term that is over", "a term that has not begun"])
def test_an_entry_with_an_impossible_term_is_detected(network: Network, term: int) -> None:
    """Log Matching (paper 5.3): no leader could have created an entry whose term is below the previous entry's, or has
    not begun yet.
    """
    network["2"].raft.log.append([Entry(4, term)])

    broken(watcher(network), network["2"].raft, "log matching")


def test_differing_earlier_entries_break_log_matching() -> None:
    """Log Matching: logs that share an entry are identical in all preceding entries (paper 5.3)."""
    invariants = Invariants()
    invariants.observe(Peer("1", log=terms(1, 2), term=2).raft)

    broken(invariants, Peer("2", log=terms(2, 2), term=2).raft, "log matching")


def test_a_leader_that_lacks_a_committed_entry_is_detected(network: Network) -> None:
    """Leader Completeness: a new leader has every entry that was committed in an earlier term (paper 5.4)."""
    raft = Peer("3", log=network["3"].log[:2], term=1).raft
    raft.become_candidate()
    raft.become_leader()
    invariants = watcher(network)
    invariants.restarted("3")

    broken(invariants, raft, "leader completeness")


def test_different_entries_committed_at_one_index_are_detected(network: Network) -> None:
    """State Machine Safety: no two nodes commit different entries at the same index (paper 5.4.3, figure 8)."""
    other = Peer("3", log=[*network["3"].log[:2], Entry(3, 2)], term=2, commit=3).raft
    invariants = watcher(network)
    invariants.restarted("3")

    broken(invariants, other, "state machine safety")


@pytest.mark.parametrize("entry", [Entry(3, 2, b"two"), Entry(3, 1, b"other"), Entry(4, 1)])
def test_a_wrongly_applied_entry_is_detected(network: Network, entry: Entry) -> None:
    """State Machine Safety (paper 5.4.3): the applied entry has a different term or different data, or is not
    committed.
    """
    with pytest.raises(InternalError, match=r"^state machine safety: "):
        watcher(network).observe_applied("2", [entry])


@pytest.mark.parametrize("index", [2, 4], ids=["older than what was committed", "of what is not"])
def test_a_stale_or_uncommitted_read_index_is_detected(network: Network, index: int) -> None:
    """A read must see everything that was committed when it started, and nothing that is uncommitted (thesis 6.4;
    etcd#7331).
    """
    invariants = watcher(network)
    invariants.read_asked("2", 7)

    with pytest.raises(InternalError, match=r"^linearizable reads: 2 answers read 7 at"):
        invariants.read_answered("2", ReadState(7, index))


def test_reads_of_crashed_clients_are_not_checked(network: Network) -> None:
    """A read that was pending when its node restarted has no client left, so a late response to it is harmless."""
    invariants = watcher(network)
    invariants.read_asked("2", 7)
    invariants.restarted("2")

    assert not invariants.read_answered("2", ReadState(7, 1))
    invariants.read_asked("2", 8)
    assert invariants.read_answered("2", ReadState(8, 3))


def set_back(name: str) -> Callable[[Raft], None]:
    """Set one position of the log back."""

    def change(raft: Raft) -> None:
        setattr(raft.log, name, getattr(raft.log, name) - 1)

    return change


def forget_the_term(raft: Raft) -> None:
    raft.term, raft.leader = 0, ""


def forget_the_change(raft: Raft) -> None:
    raft.membership_index = -1


@pytest.mark.parametrize(
    "change",
    [forget_the_term, forget_the_change, set_back("committed"), set_back("applied"), set_back("applying")],
)
def test_a_decreasing_term_or_index_is_detected(network: Network, change: Callable[[Raft], None]) -> None:
    """The term and the commit and applied indexes increase monotonically (paper, figure 2; nebula#2405, PySyncObj#166).
    The same goes for the membership and applying indexes.
    """
    raft = network["2"].raft
    change(raft)

    broken(watcher(network), raft, "monotonic positions")


@pytest.mark.parametrize(
    ("message", "disk"),
    [
        (AppendEntriesResponse(to="1", sender="2", term=1, index=1), HardState(0, "")),
        (AppendEntriesResponse(to="1", sender="2", term=1, index=5), HardState(1, "1")),
        (RequestVoteResponse(to="1", sender="2", term=1), HardState(0, "")),
        (RequestVoteResponse(to="1", sender="2", term=1), HardState(1, "")),
        (RequestVote(to="1", sender="2", term=1), HardState(1, "")),
        (RequestVote(to="1", sender="2", term=2), HardState(1, "2")),
    ],
)
def test_a_message_sent_before_its_state_is_durable_is_detected(message: Message, disk: HardState) -> None:
    """The term, vote and entries must be on disk before a message that depends on them is sent (paper, figure 2)."""
    with pytest.raises(InternalError, match=r"^durable before sent: "):
        Invariants().observe_sent(message, storage_with(terms(1), term=disk.term, vote=disk.vote))


@pytest.mark.parametrize(
    "message",
    [
        Heartbeat(to="1", sender="2", term=9),
        RequestVote(to="1", sender="2", term=9, pre_vote=True),
        RequestVoteResponse(to="1", sender="2", term=9, pre_vote=True),
        RequestVoteResponse(to="1", sender="2", term=9, reject=True),
        AppendEntriesResponse(to="1", sender="2", term=1, index=9, reject=True),
        RequestVoteResponse(to="1", sender="2", term=1),
    ],
)
def test_a_message_that_needs_no_sync_passes(message: Message) -> None:
    """Each message either does not depend on durable state, or depends on state that is already on disk."""
    Invariants().observe_sent(message, storage_with(terms(1), term=1, vote="1"))


def test_a_forgotten_term_is_detected() -> None:
    """A term must survive a restart (paper, figure 2). The node comes back in a lower term than one that it
    has sent.
    """
    invariants = Invariants()
    invariants.observe_sent(AppendEntriesResponse(to="1", sender="2", term=3), storage_with(term=3))

    broken(invariants, Peer("2", term=2).raft, "durable before sent")


@pytest.mark.parametrize(("match", "next_index"), [(9, 10), (3, 3)], ids=["more than it has", "and sends it again"])
def test_an_invalid_match_or_next_index_is_detected(network: Network, match: int, next_index: int) -> None:
    """The match index must not exceed what the follower has (paper, figure 2), and the next index must be above it."""
    progress = network["1"].raft.tracker.progress["2"]
    progress.match, progress.next = match, next_index

    broken(watcher(network), network["1"].raft, "true acknowledgements")


def test_a_match_index_that_covers_different_entries_is_detected(network: Network) -> None:
    """The follower's log is long enough, but its entries differ from the leader's (PySyncObj#167)."""
    raft = Peer("2", log=terms(0, 0, 0), term=1).raft
    raft.leader, raft.vote = "1", "1"
    invariants = Invariants()
    invariants.observe(raft)

    invariants._entries.clear()
    broken(invariants, network["1"].raft, "true acknowledgements")


def test_a_decreasing_match_index_is_detected(network: Network) -> None:
    """A leader's match index for a follower increases monotonically (paper, figure 2; PySyncObj#167)."""
    progress = network["1"].raft.tracker.progress["2"]
    progress.match -= 1

    broken(watcher(network), network["1"].raft, "monotonic positions")


def test_overlapping_membership_changes_are_detected(network: Network) -> None:
    """A leader must not append a membership change while an earlier one is unapplied (thesis 4.1)."""
    raft = network["1"].raft
    change = MembershipChange((MemberChange(ChangeKind.ADD_LEARNER, "4"),)).encode()
    replication.append(raft, change, EntryKind.MEMBERSHIP)
    watcher(network).observe(raft)
    replication.append(raft, change, EntryKind.MEMBERSHIP)

    broken(watcher(network), raft, "one change at a time")


def test_differing_configurations_are_detected(network: Network) -> None:
    """Nodes that have applied the same entries must have the same membership (thesis 4)."""
    raft = network["2"].raft
    raft.tracker.switch(voters(*"1234"), 1)

    broken(watcher(network), raft, "one configuration")


def test_a_change_at_an_index_that_others_have_applied_is_detected() -> None:
    """One node reports a membership change at an index that another node has passed without seeing one."""
    invariants = Invariants()
    for node_id, index, members in (("1", 0, "123"), ("2", 9, "1234")):
        raft = Peer(node_id, members).raft
        raft.membership_index = index
        invariants.observe(raft)
    raft = Peer("3", "12").raft
    raft.membership_index = 5

    broken(invariants, raft, "one configuration")


def test_a_change_with_disjoint_majorities_is_detected(network: Network) -> None:
    """Majorities of consecutive configurations must overlap (thesis 4.1, 4.3). This change replaces two voters without
    joint consensus.
    """
    raft = network["2"].raft
    raft.tracker.switch(voters(*"245"), 1)
    raft.membership_index = 3

    broken(watcher(network), raft, "quorum overlap")


@pytest.mark.parametrize(
    "membership",
    [
        pytest.param(Membership(voters=frozenset("123"), learners=frozenset("3")), id="both"),
        pytest.param(Membership(voters=frozenset("123"), learners_next=frozenset("3")), id="next, and not outgoing"),
    ],
)
def test_inconsistent_sets_of_voters_and_learners_are_detected(network: Network, membership: Membership) -> None:
    """No node may be both a voter and a learner, and only an outgoing voter may be in ``learners_next``."""
    raft = network["2"].raft
    raft.tracker.switch(membership, 1)

    broken(watcher(network), raft, "voters and learners")


def test_a_member_without_progress_is_detected(network: Network) -> None:
    raft = network["2"].raft
    raft.tracker.membership = dataclasses.replace(raft.membership, learners=frozenset("4"))

    broken(watcher(network), raft, "voters and learners")


def test_a_learner_that_campaigns_is_detected() -> None:
    raft = Peer("1", Membership(voters=frozenset("23"), learners=frozenset("1"))).raft
    raft.become_pre_candidate()

    broken(Invariants(), raft, "voters and learners")


@pytest.mark.parametrize(
    ("one", "other", "meet"),
    [
        (voters(*"123"), voters(*"1234"), True),
        (voters(*"123"), voters(*"12345"), False),
        (voters(*"123"), voters(*"145"), False),
        (voters(*"1"), voters(*"12"), True),
        (voters(*"1"), voters(*"2"), False),
        (voters(*"123"), Membership(voters=frozenset("456"), outgoing=frozenset("123")), True),
        (Membership(voters=frozenset("456"), outgoing=frozenset("123")), voters(*"456"), True),
        (Membership(voters=frozenset("456"), outgoing=frozenset("123")), voters(*"789"), False),
    ],
)
def test_majorities_meet_is_true_only_if_all_quorums_overlap(one: Membership, other: Membership, meet: bool) -> None:
    """This is the condition for a safe configuration change (thesis 4.1, 4.3). The order of the arguments is
    irrelevant.
    """
    assert meet == majorities_meet(one, other) == majorities_meet(other, one)


def test_compaction_and_restoring_a_snapshot_violate_no_invariant(network: Network) -> None:
    peer = network["3"]
    invariants = watcher(network)
    for node_id in "12":
        storage = network[node_id].storage
        storage.record_snapshot(snapshot_at(3, 1, "1", "2", "3"))
        storage.compact(3)
        invariants.observe(network[node_id].raft)
    invariants.restarted("3")
    fresh = Peer("3", term=1, vote="1")
    fresh.raft.restore(snapshot_at(3, 1, "1", "2", "3"))

    invariants.observe(fresh.raft)
    assert peer.raft.log.committed == fresh.raft.log.committed
