"""Cluster invariants that must hold in every state and across every transition, despite message loss and crashes.

:class:`Invariants` checks the cores of one cluster. The test or simulator that drives them calls ``observe`` after each
step of a core, ``observe_sent`` for each message, ``observe_applied`` for entries passed to a state machine,
``read_asked`` and ``read_answered`` for reads, and ``restarted`` when a node loses its in-memory state. A violation
raises InternalError with a message that starts with the invariant's name. The checker also remembers nodes that no
longer exist, so it can detect violations that no individual node could.

An observation costs O(members + new entries), which is cheap enough to check every step of a long run.

======================  =============================================================================================
election safety         at most one leader in a term (paper 5.2)
one vote per term       a node votes for at most one candidate in a term, even across crashes (5.2)
leader append-only      a leader never overwrites or deletes entries of its own log (5.3)
log matching            entries with the same index and term are identical, as are all preceding entries (5.3)
leader completeness     a new leader's log has all entries that were committed before its election (5.4.2)
state machine safety    no two nodes apply or commit different entries at an index (5.4.3)
linearizable reads      a read sees everything that any node had committed when the read started (thesis 6.4)
monotonic positions     the term and the commit, applied and membership indexes never decrease while a node runs, and
                        neither does a leader's match index for a member
durable before sent     votes, acknowledgements and campaigns match the state on the sender's disk (figure 2)
true acknowledgements   a follower has persisted all entries up to the leader's match index for it
one configuration       all nodes that have applied the same index have the same membership (thesis 4)
one change at a time    a leader never appends a membership change while an earlier one is unapplied (thesis 4.1)
quorum overlap          majorities of consecutive configurations overlap (thesis 4.1, 4.3)
voters and learners     the two sets are disjoint; a candidate or leader is a voter, or has only just stopped being one
======================  =============================================================================================
"""

import dataclasses
import functools
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import combinations
from typing import Final

from replikv.errors import InternalError
from replikv.raft.core import Raft
from replikv.raft.entries import NO_NODE, Entry, EntryKind
from replikv.raft.membership import Membership, MembershipChange
from replikv.raft.messages import AppendEntriesResponse, Message, RequestVote, RequestVoteResponse
from replikv.raft.progress import Progress
from replikv.raft.quorum import VoteResult, joint_vote_result
from replikv.raft.reads import ReadState
from replikv.raft.roles import Role
from replikv.raft.stable import StableStorage

__all__ = ["Invariants", "majorities_meet"]


_DURABLE: Final = (AppendEntriesResponse, RequestVote, RequestVoteResponse)
"""The message types that depend on the sender's durable state."""


@dataclass(slots=True)
class _Observation:
    """The most recently observed state of a core. It is discarded when the core restarts."""

    # A summary of the core's state. If it is the same as in the previous observation, the checks are skipped.
    key: tuple[object, ...]
    core: Raft
    role: Role
    term: int
    vote: str
    leader: str
    committed: int
    applied: int
    membership: Membership
    membership_index: int
    # terms[i] is the term at index first + i. Earlier entries are compacted. ``end`` is the last entry's (index, term).
    first: int
    end: tuple[int, int]
    terms: list[int]


class Invariants:
    """An invariant checker for the cores of one cluster."""

    def __init__(self) -> None:
        # Maps each node id to the node's last observation.
        self._seen: dict[str, _Observation] = {}
        # Maps each term to its leader.
        self._leaders: dict[int, str] = {}
        # Maps (node id, term) to the candidate that the node voted for, which may be itself.
        self._votes: dict[tuple[str, int], str] = {}
        # Maps each node id to the highest term it has sent in a message that requires a durable term.
        self._sent_term: dict[str, int] = {}
        # Maps (index, term) to (previous entry's term, entry), for every entry that has appeared in any log.
        self._entries: dict[tuple[int, int], tuple[int, Entry]] = {}
        # Maps each committed index to the term of its entry.
        self._committed: dict[int, int] = {}
        # Maps each term to the highest commit index that any node reached in that term.
        self._committed_in: dict[int, int] = {}
        # The highest commit index of any node.
        self._committed_index = 0
        # Maps a pending read's (node id, context) to the highest commit index when the read started.
        self._reads: dict[tuple[str, int], int] = {}
        # Maps (leader, follower) to the inputs of the last successful check: the term, the match index and the
        # follower's observed state.
        self._verified_matches: dict[tuple[str, str], tuple[int, int, _Observation]] = {}
        # Maps (leader, member) to the member's progress and its highest match index so far.
        self._matches: dict[tuple[str, str], tuple[Progress, int]] = {}
        # Maps a log index to the membership that takes effect there. There is one item for each membership change, and
        # one for the first snapshot.
        self._memberships: dict[int, Membership] = {}
        # Maps each node id to the index of the first entry that records the node's address.
        self._address_indexes: dict[str, int] = {}

    # -- observations --------------------------------------------------------------------------------------------------

    def observe(self, raft: Raft) -> None:
        """Check a core against its last observation, and against all other cores."""
        seen = self._seen.get(raft.id)
        log = raft.log
        last_entry_id, first = log.last_entry_id(), log.first_index()
        key: tuple[object, ...] = (
            raft.role,
            raft.term,
            raft.vote,
            raft.leader,
            log.committed,
            log.applied,
            log.applying,
            last_entry_id,
            first,
            raft.membership_index,
        )
        if seen is None:
            self._check_start(raft)
        elif key != seen.key or raft.membership is not seen.membership:
            self._check_change(raft, seen)
        else:
            if raft.role is Role.LEADER:
                self._check_progress(raft)
            return
        self._check_state(raft)
        if seen is not None and seen.first == first and seen.end == last_entry_id:
            terms = seen.terms  # nothing was appended, since logs with the same last entry are identical
        else:
            terms = self._record_log(raft, seen)
        self._record_membership(raft, seen)
        self._record_committed(raft, seen)
        if raft.role is Role.LEADER:
            self._check_leader(raft, elected=seen is None or seen.role is not Role.LEADER or seen.term != raft.term)
            self._check_progress(raft)
        self._seen[raft.id] = _Observation(
            key,
            raft,
            raft.role,
            raft.term,
            raft.vote,
            raft.leader,
            log.committed,
            log.applied,
            raft.membership,
            raft.membership_index,
            first,
            last_entry_id,
            terms,
        )

    def observe_sent(self, message: Message, storage: StableStorage) -> None:
        """Check an outgoing message against the state on the sender's disk."""
        if not isinstance(message, _DURABLE):
            return
        hard_state, _ = storage.initial_state()
        sender = message.sender
        if isinstance(message, RequestVote):
            if message.pre_vote:
                return
            candidate = sender
        elif isinstance(message, RequestVoteResponse):
            if message.pre_vote or message.reject:
                return
            candidate = message.to
        else:
            candidate = NO_NODE
            if not message.reject and message.index > storage.last_index():
                _violated(
                    "durable before sent",
                    f"{sender} acknowledges entry {message.index}, but its durable log ends at {storage.last_index()}",
                )
        if hard_state.term < message.term:
            _violated("durable before sent", f"{sender} sends term {message.term}, but its disk has {hard_state.term}")
        self._sent_term[sender] = max(self._sent_term.get(sender, 0), message.term)
        if candidate == NO_NODE:
            return
        if hard_state.term == message.term and hard_state.vote != candidate:
            _violated("durable before sent", f"{sender} votes for {candidate}, but its disk has {hard_state.vote!r}")
        self._record_vote(sender, message.term, candidate)

    def observe_applied(self, node_id: str, entries: Iterable[Entry]) -> None:
        """Check the entries that are passed to a state machine."""
        for entry in entries:
            if entry.kind == EntryKind.MEMBERSHIP:
                for change in MembershipChange.decode(entry.data).changes:
                    if change.address is not None:
                        self._address_indexes.setdefault(change.node_id, entry.index)
            if self._committed.get(entry.index) != entry.term:
                _violated(
                    "state machine safety",
                    f"{node_id} applies entry {entry.index} of term {entry.term}, but the committed one has term"
                    f" {self._committed.get(entry.index)}",
                )
            known = self._entries.get((entry.index, entry.term))
            if known is not None and known[1] != entry:
                _violated("state machine safety", f"{node_id} applies a different entry {entry.index} from other nodes")

    def read_asked(self, node_id: str, context: int) -> None:
        """Record that a read has started on the node."""
        self._reads[node_id, context] = self._committed_index

    def read_answered(self, node_id: str, read: ReadState) -> bool:
        """Check the index at which a read is served. Return whether the read was pending."""
        at_start = self._reads.pop((node_id, read.context), None)
        if at_start is not None and not at_start <= read.index <= self._committed_index:
            _violated(
                "linearizable reads",
                f"{node_id} answers read {read.context} at {read.index}; the commit index was {at_start} at its start,"
                f" and is {self._committed_index} now",
            )
        return at_start is not None

    def restarted(self, node_id: str) -> None:
        """Record that the node restarted from disk, losing its in-memory state and pending reads."""
        self._seen.pop(node_id, None)
        self._reads = {read: at_start for read, at_start in self._reads.items() if read[0] != node_id}

    def replaced(self, node_id: str) -> None:
        """Forget the votes and terms of a node that was removed and wiped, so that a new node can reuse its id."""
        self.restarted(node_id)
        self._sent_term.pop(node_id, None)
        self._votes = {vote: candidate for vote, candidate in self._votes.items() if vote[0] != node_id}

    # -- one core ------------------------------------------------------------------------------------------------------

    def _check_start(self, raft: Raft) -> None:
        if raft.term < self._sent_term.get(raft.id, 0):
            _violated(
                "durable before sent",
                f"{raft.id} starts in term {raft.term}, but earlier sent a message in term {self._sent_term[raft.id]}",
            )
        recorded_vote = self._votes.get((raft.id, raft.term))
        if recorded_vote is not None and recorded_vote != raft.vote:
            _violated(
                "one vote per term",
                f"{raft.id} starts with a vote for {raft.vote!r}, but has voted for {recorded_vote}",
            )

    def _check_change(self, raft: Raft, seen: _Observation) -> None:
        if raft.term < seen.term:
            _regressed("term", raft, seen.term, raft.term)
        if raft.log.committed < seen.committed:
            _regressed("commit index", raft, seen.committed, raft.log.committed)
        if raft.log.applied < seen.applied:
            _regressed("applied index", raft, seen.applied, raft.log.applied)
        if raft.membership_index < seen.membership_index:
            _regressed("membership index", raft, seen.membership_index, raft.membership_index)
        if seen.term != raft.term:
            return
        if seen.vote not in (NO_NODE, raft.vote):
            _violated(
                "one vote per term", f"{raft.id} changes its vote in term {raft.term} from {seen.vote} to {raft.vote!r}"
            )
        if NO_NODE not in (seen.leader, raft.leader) and seen.leader != raft.leader:
            _violated(
                "election safety", f"{raft.id} has seen two leaders in term {raft.term}: {seen.leader}, {raft.leader}"
            )
        last = seen.first + len(seen.terms) - 1
        still_leader = seen.role is raft.role is Role.LEADER and last >= raft.log.first_index() and seen.terms
        if still_leader and not raft.log.matches(last, seen.terms[-1]):
            _violated("leader append-only", f"the leader {raft.id} has lost its entry {last} of term {seen.terms[-1]}")

    def _check_state(self, raft: Raft) -> None:
        log = raft.log
        if not log.applied <= log.applying <= log.committed <= log.last_index():
            _violated("monotonic positions", f"the log positions of {raft.id} are out of order: {log}")
        membership = raft.membership
        if membership.learners & (membership.voters | membership.outgoing):
            _violated("voters and learners", f"{raft.id} has members that are both voters and learners: {membership}")
        if not membership.learners_next <= membership.outgoing:
            _violated("voters and learners", f"{raft.id} has next learners that are not outgoing voters: {membership}")
        if raft.tracker.progress.keys() != membership.ids:
            _violated(
                "voters and learners",
                f"{raft.id} tracks progress for nodes that differ from its members: {sorted(raft.tracker.progress)}",
            )
        if raft.role in (Role.CANDIDATE, Role.PRE_CANDIDATE) and not membership.is_voter(raft.id):
            _violated("voters and learners", f"{raft.id} is campaigning, but is not a voter")
        if (raft.role is Role.LEADER) is not (raft.leader == raft.id):
            _violated("election safety", f"{raft.id} is {raft.role}, but its leader is {raft.leader!r}")

    # -- logs ----------------------------------------------------------------------------------------------------------

    def _record_log(self, raft: Raft, seen: _Observation | None) -> list[int]:
        """Check the log's new entries, and return the terms of all its entries."""
        log = raft.log
        first, last = log.first_index(), log.last_index()
        known = seen.terms if seen is not None and seen.first <= first else []
        if seen is not None and seen.first < first:
            del known[: first - seen.first]
        del known[last + 1 - first :]
        # Go back to the last unchanged entry. By the Log Matching property, the entries before it are also unchanged,
        # so they have already been checked.
        while known and log.term(first + len(known) - 1) != known[-1]:
            known.pop()
        index = first + len(known)
        previous_term = log.term(index - 1)
        for entry in log.entries(index):
            mine = (previous_term, entry)
            other = self._entries.setdefault((entry.index, entry.term), mine)
            if other != mine:
                _violated(
                    "log matching",
                    f"on {raft.id}, entry {entry.index} (term {entry.term}) follows an entry from term {previous_term};"
                    f" in another log, that entry either differs or follows an entry from term {other[0]}",
                )
            if entry.term < previous_term or entry.term > raft.term:
                _violated(
                    "log matching",
                    f"{raft.id} is in term {raft.term}, and its log has term {entry.term} after term {previous_term}",
                )
            if entry.kind == EntryKind.MEMBERSHIP and raft.role is Role.LEADER and entry.term == raft.term:
                _check_one_change_at_a_time(raft, entry.index)
            known.append(entry.term)
            previous_term = entry.term
        return known

    def _record_committed(self, raft: Raft, seen: _Observation | None) -> None:
        log = raft.log
        start = max(log.first_index() - 1, 1) if seen is None else max(seen.committed + 1, log.first_index() - 1, 1)
        for index in range(start, log.committed + 1):
            term = log.term(index)
            if self._committed.setdefault(index, term) != term:
                _violated(
                    "state machine safety",
                    f"{raft.id} committed entry {index} with term {term}, but another node committed it with"
                    f" term {self._committed[index]}",
                )
        self._committed_in[raft.term] = max(self._committed_in.get(raft.term, 0), log.committed)
        self._committed_index = max(self._committed_index, log.committed)

    # -- leaders -------------------------------------------------------------------------------------------------------

    def _record_vote(self, voter: str, term: int, candidate: str) -> None:
        recorded_vote = self._votes.setdefault((voter, term), candidate)
        if recorded_vote != candidate:
            _violated(
                "one vote per term", f"{voter} votes for {candidate} in term {term}, after voting for {recorded_vote}"
            )

    def _check_leader(self, raft: Raft, *, elected: bool) -> None:
        leader = self._leaders.setdefault(raft.term, raft.id)
        if leader != raft.id:
            _violated("election safety", f"{leader} and {raft.id} both lead in term {raft.term}")
        if elected:
            index = max((index for term, index in self._committed_in.items() if term < raft.term), default=0)
            if index >= raft.log.first_index() and not raft.log.matches(index, self._committed[index]):
                _violated(
                    "leader completeness", f"{raft.id} leads term {raft.term} without the committed entry {index}"
                )

    def _check_progress(self, raft: Raft) -> None:
        """Check the leader's record of each member's progress, comparing it with members that are in the same term."""
        leader, term, seen, verified = raft.id, raft.term, self._seen, self._verified_matches
        for node_id, progress in raft.tracker.progress.items():
            match = progress.match
            if not match < progress.next:
                _violated(
                    "true acknowledgements", f"{leader} sends {node_id} entry {progress.next}, which it already has"
                )
            same, before = self._matches.get((leader, node_id), (None, 0))
            if same is not progress or match > before:
                self._matches[leader, node_id] = progress, match
            elif match < before:
                _violated(
                    "monotonic positions",
                    f"the match index of {node_id} on {leader} decreases from {before} to {match}",
                )
            follower = seen.get(node_id)
            if match == 0 or follower is None or follower.term != term:
                continue
            # A leader only appends, so there is nothing to check unless the match index or the follower has changed.
            known = verified.get((leader, node_id))
            if known is not None and known[2] is follower and known[1] == match and known[0] == term:
                continue
            verified[leader, node_id] = (term, match, follower)
            core = follower.core
            if core.log.stable_index() < progress.match:
                _violated(
                    "true acknowledgements",
                    f"{node_id} has not persisted entry {progress.match}, which is its match index on {raft.id}",
                )
            if progress.match >= max(core.log.first_index(), raft.log.first_index()) and not core.log.matches(
                progress.match, raft.log.term(progress.match)
            ):
                _violated(
                    "true acknowledgements",
                    f"{node_id} has a different entry from {raft.id} at its match index {progress.match}",
                )

    # -- configurations ------------------------------------------------------------------------------------------------

    def _record_membership(self, raft: Raft, seen: _Observation | None) -> None:
        if seen is not None and seen.membership is raft.membership and seen.membership_index == raft.membership_index:
            return
        index, membership = raft.membership_index, raft.membership
        before = max((known for known in self._memberships if known <= index), default=None)
        if before is None:
            self._memberships[index] = membership
        elif not self.is_membership_at(index, membership):  # a snapshot has the same membership as the last change
            if before == index or max(self._memberships) > index:
                _violated(
                    "one configuration", f"{raft.id} has {membership} as of entry {index}, but other nodes disagree"
                )
            if not majorities_meet(self._memberships[before], membership):
                _violated(
                    "quorum overlap", f"majorities may not overlap at entry {index}: {membership} follows {before}"
                )
            self._memberships[index] = membership

    def is_membership_at(self, index: int, membership: Membership) -> bool:
        """Return whether ``membership`` matches the membership observed at the index.

        Addresses that are not yet recorded in the log are ignored, because until then each peer takes them from its own
        startup arguments.
        """

        def agreed(one: Membership) -> Membership:
            given = [name for name in one.members if self._address_indexes.get(name, index + 1) > index]
            return one.with_records({name: dataclasses.replace(one.members[name], address="") for name in given})

        since = max((known for known in self._memberships if known <= index), default=None)
        return since is None or agreed(self._memberships[since]) == agreed(membership)


def _check_one_change_at_a_time(raft: Raft, index: int) -> None:
    """Check that the leader has applied all membership changes before the one at ``index``.

    The check runs after the append, so it also accepts earlier changes that were applied in the meantime.
    """
    low = max(raft.log.applied + 1, raft.log.first_index())
    before = raft.log.slice(low, index) if low < index else []
    pending = [entry.index for entry in before if entry.kind == EntryKind.MEMBERSHIP]
    if pending:
        _violated(
            "one change at a time",
            f"{raft.id} changes the membership in entry {index}, but has not applied the change in entry {pending[0]}",
        )


def majorities_meet(one: Membership, other: Membership) -> bool:
    """Return whether every quorum of one configuration intersects every quorum of the other."""
    return _quorums_overlap(one.voters, one.outgoing, other.voters, other.outgoing)


@functools.lru_cache(maxsize=1024)
def _quorums_overlap(
    voters: frozenset[str], outgoing: frozenset[str], other_voters: frozenset[str], other_outgoing: frozenset[str]
) -> bool:
    # Two quorums are disjoint if and only if one is in the complement of the other.
    ids = sorted(voters | outgoing)
    everybody = other_voters | other_outgoing
    for size in range(len(ids) + 1):
        for some in combinations(ids, size):
            if joint_vote_result(voters, outgoing, dict.fromkeys(some, True)) is not VoteResult.WON:
                continue
            rest = dict.fromkeys(everybody.difference(some), True)
            if joint_vote_result(other_voters, other_outgoing, rest) is VoteResult.WON:
                return False
    return True


def _regressed(what: str, raft: Raft, before: int, now: int) -> None:
    _violated("monotonic positions", f"the {what} of {raft.id} decreases from {before} to {now}")


def _violated(invariant: str, what: str) -> None:
    raise InternalError(f"{invariant}: {what}")
