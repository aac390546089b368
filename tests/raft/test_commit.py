"""When entries are committed (paper 5.3, 5.4.2; thesis 4.3). Most cases come from etcd-io/raft's raft_test."""

import pytest
from logs import terms
from network import FRESH, Network, Peer, net, voters

from replikv.raft import replication
from replikv.raft.entries import Entry, EntryKind, HardState
from replikv.raft.membership import ChangeKind, MemberChange, Membership, MembershipChange
from replikv.raft.messages import AppendEntries
from replikv.raft.roles import Role


def committed(network: Network) -> list[int]:
    """The commit index of each peer."""
    return [peer.raft.log.committed for peer in network]


def test_a_single_node_commits_alone() -> None:
    """Liveness: in a single-node cluster, the leader's own disk is a majority (paper 5.3; TestSingleNodeCommit)."""
    network = net(FRESH)
    network.campaign("1")

    network.propose("1", b"some data")
    network.propose("1", b"some data")

    assert [3] == committed(network)


def restarted_alone(members: Membership | str, log: list[Entry], commit: int = 0) -> Peer:
    """Node 1, started again with this log, after it has taken what it may without asking anybody."""
    peer = Peer("1", members, log=log, term=2, commit=commit)
    for _ in log:
        peer.take()
        peer.node.commit_as_sole_voter()
    peer.take()
    return peer


def test_the_only_voter_needs_no_election_to_commit_its_log() -> None:
    """Optimization: a restarted sole voter commits its log, including entries from older terms, without writing to
    disk. This is safe because the next leader either is this node or needs its vote.
    """
    peer = restarted_alone("1", terms(1, 1, 2))
    assert (Role.FOLLOWER, 3) == (peer.raft.role, peer.raft.log.applied)
    assert HardState(2, "", 0) == peer.storage.hard_state

    peer.lead()
    assert 4 == peer.raft.log.applied


def test_one_of_several_voters_commits_nothing_alone() -> None:
    """Safety: only a sole voter may commit without an election. A learner may not, nor may a node that is the only new
    voter of a joint configuration.
    """
    joint = Membership(voters=frozenset("1"), outgoing=frozenset("123"), members=voters(*"123").members)
    learner = Membership(voters=frozenset("2"), learners=frozenset("1"), members=voters(*"12").members)
    for members in ("12", "123", joint, learner):
        assert 1 == restarted_alone(members, terms(1, 1, 1), commit=1).raft.log.committed


def test_the_only_voter_commits_alone_only_until_voters_are_added() -> None:
    """Safety: a sole voter may commit the entry that adds a voter, but later entries need the new majority."""
    add = MembershipChange((MemberChange(ChangeKind.ADD_VOTER, "2"),))
    log = [Entry(1, 1), Entry(2, 1, add.encode(), EntryKind.MEMBERSHIP), Entry(3, 1, b"after")]
    peer = restarted_alone("1", log)
    assert {"1", "2"} == peer.raft.membership.voters
    assert 2 == peer.raft.log.committed


def left_with_two_of_five() -> Network:
    """Five nodes; two entries of leader 1 are on its disk and that of 2, and committed nowhere; then all links heal."""
    network = net(*[FRESH] * 5)
    network.campaign("1")
    for other in "345":
        network.cut("1", other)
    network.propose("1", b"some data")
    network.propose("1", b"some data")
    assert 1 == network["1"].raft.log.committed
    network.recover()
    network.expire_leader_lease()
    return network


def test_older_entries_stay_uncommitted_until_an_entry_of_the_current_term_commits() -> None:
    """Safety: a new leader commits entries from earlier terms only by committing an entry from its own term (paper
    5.4.2; TestCannotCommitWithoutNewTermEntry).
    """
    network = left_with_two_of_five()
    network.ignore(AppendEntries)
    network.campaign("2")
    assert (Role.LEADER, 2, 1) == (*network["2"].state, network["2"].raft.log.committed)

    network.recover()
    network.beat("2")
    network.propose("2", b"some data")

    assert [5] * 5 == committed(network)


def test_the_no_op_of_a_new_leader_commits_the_entries_before_it() -> None:
    """Liveness: a new leader commits entries from earlier terms without waiting for a proposal (paper 5.4.2, 8;
    TestCommitWithoutNewTermEntry).
    """
    network = left_with_two_of_five()

    network.campaign("2")

    assert [4] * 5 == committed(network)


@pytest.mark.parametrize(
    ("matches", "log", "term", "expected"),
    [
        # One voter.
        ([1], terms(1), 1, 1),
        ([1], terms(1), 2, 0),
        ([2], terms(1, 2), 2, 2),
        ([1], terms(2), 2, 1),
        # An odd number of them.
        ([2, 1, 1], terms(1, 2), 1, 1),
        ([2, 1, 1], terms(1, 1), 2, 0),
        ([2, 1, 2], terms(1, 2), 2, 2),
        ([2, 1, 2], terms(1, 1), 2, 0),
        # An even number.
        ([2, 1, 1, 1], terms(1, 2), 1, 1),
        ([2, 1, 1, 1], terms(1, 1), 2, 0),
        ([2, 1, 1, 2], terms(1, 2), 1, 1),
        ([2, 1, 1, 2], terms(1, 1), 2, 0),
        ([2, 1, 2, 2], terms(1, 2), 2, 2),
        ([2, 1, 2, 2], terms(1, 1), 2, 0),
    ],
)
def test_an_entry_is_committed_if_it_is_on_a_majority_and_from_the_current_term(
    matches: list[int], log: list[Entry], term: int, expected: int
) -> None:
    """Safety: a leader counts replicas only for entries from its own term (paper 5.3, 5.4.2; TestCommit)."""
    raft = Peer("1", "1234"[: len(matches)], log=log, term=term).raft
    for progress, match in zip(raft.tracker.progress.values(), matches, strict=True):
        progress.match, progress.next = match, match + 1

    replication.maybe_commit(raft)

    assert expected == raft.log.committed


@pytest.mark.parametrize(
    ("incoming", "outgoing", "expected"),
    [((3, 3, 1), (3, 1, 1), 1), ((3, 1, 1), (3, 3, 3), 1), ((3, 3, 1), (3, 2, 2), 2), ((3, 3, 3), (3, 3, 1), 3)],
)
def test_a_commit_in_a_joint_configuration_needs_both_majorities(
    incoming: tuple[int, ...], outgoing: tuple[int, ...], expected: int
) -> None:
    """Safety: the commit index is the lower of the indexes that the old and new majorities have reached
    (thesis 4.3).
    """
    members = Membership(voters=frozenset("123"), outgoing=frozenset("145"))
    raft = Peer("1", members, log=terms(1, 1, 1), term=1).raft
    for node_id, match in [*zip("123", incoming, strict=True), *zip("145", outgoing, strict=True)]:
        raft.tracker.progress[node_id].match = match

    replication.maybe_commit(raft)

    assert expected == raft.log.committed
