"""The Raft state machine of one node: how it handles messages, ticks and requests.

The core does no I/O. Messages to send, entries to persist and entries to apply collect in fields, and ``RawNode``
(node.py) hands them out. Elections are in elections.py, the work of a leader in leader.py, membership changes in
reconfiguration.py.

Durability: ``messages`` may be sent at once. ``messages_after_append`` depend on the term, the vote and the entries at
the time they were made, so they are sent only once those are on disk. Requests for votes are among them. A candidate
that lost its term in a crash could lead the same term twice, and a candidate that lost the end of its log could win an
election with entries that it no longer has. Messages to the node itself (its own vote, the leader's acknowledgement of
its own entries) wait in the same way, so that nothing counts before it is durable (thesis 10.2.1, 11.7.3).
"""

from __future__ import annotations

import dataclasses
from random import Random

from replikv.errors import ConfigurationError, InternalError
from replikv.raft import elections, failover, leader, reads, reconfiguration, replication, transfer
from replikv.raft.entries import NO_NODE, EntryKind, HardState, SnapshotMetadata
from replikv.raft.errors import ProposalDroppedError
from replikv.raft.histories import DIVERGED_LOGS_ADVICE, two_leaders
from replikv.raft.log import RaftLog
from replikv.raft.membership import Membership
from replikv.raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    Message,
    ReadIndex,
    ReadIndexResponse,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
    TransferLeadership,
)
from replikv.raft.progress import Tracker
from replikv.raft.reads import ReadLease, ReadQueue, ReadState
from replikv.raft.roles import Role, check_transition
from replikv.raft.stable import StableStorage

__all__ = ["Config", "ProposalDroppedError", "Raft"]

TERMS_AHEAD_MAX = 1 << 32
"""How far the term of a message may be ahead: an election a second for 136 years. Higher terms are damaged data."""

READ_HOPS_MAX = 3
"""Asking node -> old leader -> leader is two hops. More hops mean that nodes forward a read in a circle."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """The settings of one core. Times in ticks, sizes in bytes; None is unlimited."""

    node_id: str
    election_ticks: int = 10
    """An election timeout is this many ticks to twice as many. A leader sends heartbeats at each tick."""
    pre_vote: bool = False
    """Ask for pre-votes before a campaign, so that an isolated node does not raise its term (thesis 9.6)."""
    check_quorum: bool = False
    """A leader that receives nothing from a majority for an election timeout steps down (thesis 6.2). A node that has
    received a message of a leader within an election timeout ignores candidates (thesis 4.2.3)."""
    read_lease: bool = False
    """Serve reads without a round of heartbeats while a majority has promised not to vote (thesis 6.4.1). Needs
    ``check_quorum``, and the same value on every member: the promise of a member without it ends with a restart.

    The lease depends on clocks (reads.py states the assumptions) and on ``RawNode.set_time``. Without a time or
    without a lease, reads use ReadIndex."""
    message_bytes_max: int | None = None
    entry_bytes_max: int | None = None
    """A larger entry that is applied is not sent as an entry: a follower receives it in a snapshot."""
    uncommitted_bytes_max: int | None = None
    piggyback_commit: bool = False
    """Send a new commit index with the next entries, or when ``RawNode.send_commit`` is called, and do not answer a
    message that has nothing else. False: send it at once, and answer everything."""
    inflight_messages_max: int = 256
    inflight_bytes_max: int | None = None
    applied: int = 0
    """The index that the state machine has already applied when the node starts: that of the newest snapshot, or 0. The
    membership comes from that snapshot, and later changes are applied again."""

    def __post_init__(self) -> None:
        if not self.node_id:
            raise ConfigurationError("node_id is empty: an empty id means that there is no node")
        if self.election_ticks < 2:
            raise ConfigurationError(
                f"election_ticks is {self.election_ticks}: it must be at least 2, so that a follower receives a"
                " heartbeat within an election timeout"
            )
        if self.inflight_messages_max < 1:
            raise ConfigurationError(
                f"inflight_messages_max is {self.inflight_messages_max}: it must be at least 1 to send entries"
            )
        if self.read_lease and not self.check_quorum:
            raise ConfigurationError(
                "read_lease needs check_quorum: without it, a follower of the leader may vote for another node"
            )


class Raft:
    """One node's consensus state."""

    def __init__(self, config: Config, storage: StableStorage, random: Random) -> None:
        hard_state, membership = storage.initial_state()
        self.config = config
        self.id = config.node_id
        self.random = random
        self.log = RaftLog(storage)
        # The index of the change or the snapshot that set the configuration in force.
        self.membership_index = storage.snapshot().index
        self.tracker = Tracker(
            membership,
            inflight_messages_max=config.inflight_messages_max,
            inflight_bytes_max=config.inflight_bytes_max,
        )
        # Persistent (paper, figure 2). The term never decreases; a vote never changes within a term.
        self.term = hard_state.term
        self.vote = hard_state.vote
        if hard_state.commit > self.log.last_index():
            raise InternalError(f"stored commit {hard_state.commit} is beyond the log's end {self.log.last_index()}")
        # A snapshot holds committed state. It may be newer than the commit index, which is not always saved.
        self.log.commit_to(max(hard_state.commit, storage.snapshot().index))
        if config.applied:
            self.log.applied_to(config.applied)

        # A commit index that takes effect only when it is on disk: see replication.maybe_commit.
        self.commit_to_save = 0

        # Set by the runtime while a backup may have to be restored: this node does not campaign with an empty log. A
        # request from a candidate with an empty log shows that there is nothing to restore, and clears it.
        self.awaits_log = False

        self.role = Role.FOLLOWER
        # The leader of self.term, or NO_NODE while this node does not know it.
        self.leader = NO_NODE
        # Ticks since the last message of the leader (follower), the begin of the campaign (candidate), or the last
        # check of the quorum (leader).
        self.election_elapsed = 0
        # Ticks since this node last answered any leader. That leader may hold a lease that depends on the answer, so a
        # restart counts as an answer, and a new term does not reset this.
        self.leader_contact_elapsed = 0
        # The leader of this term whose process seems to have ended, the ticks since then, and the last request for a
        # pre-vote that this node has ignored in this tick: see failover.py.
        self.suspected_leader = NO_NODE
        self.suspected_ticks = 0
        self.ignored_request: RequestVote | None = None
        # The (term, index) up to which this node has acknowledged entries since the last tick.
        self.acknowledged = (0, 0)
        # The time of the current input, in ticks of the runtime's clock; None while it is unknown.
        self.now: float | None = None
        # In [election_ticks, 2 * election_ticks - 1], drawn again at each change of role or term (paper 5.2).
        self.randomized_election_ticks = 0

        self.messages: list[Message] = []
        self.messages_after_append: list[Message] = []
        # Reads of this node that may be served once their index is applied.
        self.read_states: list[ReadState] = []

        # -- only for a leader (volatile: reset at each election) --
        # The node that receives leadership in a transfer under way.
        self.transferee = NO_NODE
        # A membership change may be proposed only when everything up to this index is applied: at most one is
        # under way (thesis 4.1). A new leader takes the end of its log, because the log may hold a change.
        self.pending_membership_index = 0
        # The end of the log at the election. This leader appended all later entries.
        self.election_index = 0
        # Payload bytes of this leader's entries that are not applied yet.
        self.uncommitted_bytes = 0
        # The number of heartbeat rounds: learners receive heartbeats in turn.
        self.heartbeats = 0
        # Whether nothing has happened for a while, as the runtime has told with the last tick.
        self.idle = False
        self.reads = ReadQueue()
        self.lease = ReadLease(config.election_ticks)
        # Whether the followers have not been sent the newest commit index yet.
        self.commit_unsent = False
        # A member needs a snapshot at this index or later, because the newest one does not serve it. 0: no member does.
        self.snapshot_wanted_index = 0

        self.become_follower(self.term, NO_NODE)

    # -- state ---------------------------------------------------------------------------------------------------------

    @property
    def hard_state(self) -> HardState:
        """What has to be durable."""
        return HardState(self.term, self.vote, max(self.log.committed, self.commit_to_save))

    @property
    def membership(self) -> Membership:
        """The configuration in force."""
        return self.tracker.membership

    # -- roles ---------------------------------------------------------------------------------------------------------

    def become_follower(self, term: int, leader_id: str) -> None:
        """Follow ``leader_id`` in ``term``; NO_NODE: the leader is not known yet."""
        self._enter(Role.FOLLOWER, term)
        self.leader = leader_id

    def become_pre_candidate(self) -> None:
        """Begin to ask for pre-votes. Term and vote stay, so nothing has to be durable (thesis 9.6)."""
        check_transition(self.role, Role.PRE_CANDIDATE)
        self.tracker.reset_votes()
        self.role = Role.PRE_CANDIDATE
        self.leader = NO_NODE

    def become_candidate(self) -> None:
        """Campaign in the next term, and vote for this node."""
        self._enter(Role.CANDIDATE, self.term + 1)
        self.vote = self.id

    def become_leader(self) -> None:
        """Lead, and append an empty entry: older entries commit only through an entry of this term (paper 5.4.2)."""
        self._enter(Role.LEADER, self.term)
        self.leader = self.id
        progress = self.tracker.progress[self.id]
        progress.become_replicate()
        progress.recent_active = True
        self.pending_membership_index = self.election_index = self.log.last_index()
        replication.append(self, b"", EntryKind.COMMANDS)

    def _enter(self, role: Role, term: int) -> None:
        check_transition(self.role, role)
        if term < self.term:
            raise InternalError(f"the term of {self.id} would go back from {self.term} to {term}")
        self.role = role
        if term != self.term:
            self.term = term
            self.vote = self.suspected_leader = NO_NODE
        self.leader = NO_NODE
        self.election_elapsed = 0
        self.randomized_election_ticks = self.random.randint(
            self.config.election_ticks, 2 * self.config.election_ticks - 1
        )
        self.transferee = NO_NODE
        self.tracker.reset_votes()
        for node_id in self.tracker.progress:
            self.tracker.progress[node_id] = self.tracker.new_progress(node_id, self.log.last_index())
        # Only durable entries count. Later ones are acknowledged when their write completes.
        if (own := self.tracker.progress.get(self.id)) is not None:
            own.match = self.log.stable_index()
        self.pending_membership_index = 0
        self.uncommitted_bytes = 0
        self.reads = ReadQueue()
        self.lease = ReadLease(self.config.election_ticks)
        self.commit_unsent = False
        self.snapshot_wanted_index = 0

    # -- time ----------------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """One unit of time has passed."""
        self.election_elapsed += 1
        self.leader_contact_elapsed += 1
        self.acknowledged = (0, 0)
        if self.role is Role.LEADER:
            leader.tick(self)
        elif self.election_elapsed >= self.randomized_election_ticks and elections.promotable(self):
            self.election_elapsed = 0
            elections.campaign(self)
        elif self.leader_contact_elapsed >= 2 * self.config.election_ticks and (
            self.id in self.membership.learners or elections.lacks_log(self)
        ):
            self.leader = NO_NODE  # a voter has campaigned by now, and so has given up its leader
        else:
            failover.tick(self)

    def commit_as_sole_voter(self) -> None:
        """On the only voter, commit the durable log, up to the next membership change.

        This is safe without messages and without a write. The configuration in force is applied, so it is committed,
        and no later configuration can be committed without this log. So the next leader is this node, or needs its
        vote, and this node votes only for a log that has all its entries. Its next election would commit the same
        entries (paper 5.4.2).

        Does nothing while committed entries wait to be applied: they may change the configuration.
        """
        log, membership = self.log, self.membership
        if membership.joint or membership.voters != {self.id} or log.applied < log.committed:
            return
        low, high = log.committed + 1, log.stable_index() + 1
        if low >= high or log.unstable.snapshot is not None:
            return
        changes = (entry.index for entry in log.slice(low, high) if entry.kind == EntryKind.MEMBERSHIP)
        log.commit_to(next(changes, high - 1))

    def commit_saved(self, index: int) -> None:
        """This commit index is on disk: entries that waited for it are committed now, under any leader."""
        if index <= self.log.committed:
            return
        self.log.commit_to(index)
        if self.role is Role.LEADER:
            replication.maybe_commit(self)  # for acknowledgements that arrived during the write
            leader.on_commit_advanced(self)

    # -- messages ------------------------------------------------------------------------------------------------------

    def send(self, message: Message) -> None:
        """Queue a message, with this node as the sender and its term unless it carries its own."""
        if not message.sender:
            message.sender = self.id
        if not message.term and not isinstance(message, ReadIndex | ReadIndexResponse):
            message.term = self.term
        if isinstance(message, AppendEntriesResponse | RequestVote | RequestVoteResponse):
            self.messages_after_append.append(message)
        elif message.to == self.id:
            raise InternalError(f"{self.id} must not send itself {message!r}")
        else:
            self.messages.append(message)

    def step(self, message: Message) -> None:
        """Handle a message of another node, or a message to this node itself that is durable now."""
        if message.term not in (0, self.term) and not self._handle_term(message):
            return
        if isinstance(message, RequestVote):
            elections.handle_request(self, message)
            failover.on_vote_answered(self, message)
        elif self.role is Role.LEADER:
            leader.step(self, message)
        else:
            self._step_follower_or_candidate(message)

    def _handle_term(self, message: Message) -> bool:
        """Follow a newer term, reject an older one (paper 5.1). Whether to handle the message."""
        if message.term > self.term:
            return self._handle_newer_term(message)
        if isinstance(message, AppendEntries | Heartbeat | InstallSnapshot):
            # The members ignore a leader of an older term. The answer tells it the newer term. Otherwise a node with a
            # higher term than its leader could neither follow nor become leader.
            if self.config.check_quorum or self.config.pre_vote:
                self.send(AppendEntriesResponse(to=message.sender))
        elif isinstance(message, RequestVote) and message.pre_vote:
            # Without an answer, nodes that ask for pre-votes in an older term could block all elections.
            self.send(RequestVoteResponse(to=message.sender, reject=True, pre_vote=True))
        return False

    def _handle_newer_term(self, message: Message) -> bool:
        if message.term - self.term > TERMS_AHEAD_MAX:
            return False  # damaged data: to follow it would use up the terms on every disk
        if isinstance(message, RequestVote):
            if not message.transfer and elections.in_leader_lease(self):
                self.ignored_request = message if message.pre_vote else None
                return False
            if message.pre_vote:
                return True  # the candidate has not entered that term yet
        if isinstance(message, RequestVoteResponse) and message.pre_vote and not message.reject:
            return True  # granted for a term that this node has not entered yet
        from_leader = isinstance(message, AppendEntries | Heartbeat | InstallSnapshot)
        self.become_follower(message.term, message.sender if from_leader else NO_NODE)
        return True

    def _step_follower_or_candidate(self, message: Message) -> None:
        if isinstance(message, AppendEntries | Heartbeat | InstallSnapshot):
            if self.role is not Role.FOLLOWER:
                self.become_follower(message.term, message.sender)
            elif self.leader not in (NO_NODE, message.sender):
                raise InternalError(two_leaders(self.term, self.leader, message.sender))
            self.election_elapsed = 0
            self.leader_contact_elapsed = 0
            self.leader = message.sender
            self.suspected_leader = NO_NODE
            if isinstance(message, AppendEntries):
                self._handle_append(message)
            elif isinstance(message, Heartbeat):
                self.log.commit_to(message.commit)
                self.send(HeartbeatResponse(to=message.sender, read_position=message.read_position))
            else:
                self._handle_snapshot(message)
        elif isinstance(message, RequestVoteResponse):
            if self.role is not Role.FOLLOWER and elections.record_vote(self, message):
                self.become_leader()
                replication.broadcast_append(self)
        elif isinstance(message, ReadIndex):
            self.forward_read(message)
        elif isinstance(message, ReadIndexResponse):
            self.read_states.append(ReadState(message.context, message.index))
        elif isinstance(message, TimeoutNow):
            if self.role is Role.FOLLOWER:
                elections.campaign(self, transfer=True)
        elif isinstance(message, TransferLeadership):
            self.transfer_leadership(message.transferee)

    # -- replication on a follower -------------------------------------------------------------------------------------

    def _handle_append(self, message: AppendEntries) -> None:
        response = AppendEntriesResponse(to=message.sender)
        if message.previous_index < self.log.committed:
            # Committed entries match, and the answer tells the leader so. If they differ, a member that had lost its
            # state has voted or acknowledged. Then there are two histories, and this node cannot choose one.
            self._check_committed(message)
            response.index = self.log.committed
        else:
            last = self.log.maybe_append(message.previous_index, message.previous_term, message.entries, message.commit)
            if last is not None:
                response.index = last
            else:
                # The logs can match at this log's largest index whose term is not above previous_term, not later: the
                # leader has no entries of higher terms there.
                hint = min(message.previous_index, self.log.last_index())
                response.index, response.reject = message.previous_index, True
                response.hint_index, response.hint_term = self.log.find_conflict_by_term(hint, message.previous_term)
        if not response.reject:
            # A message without entries tells the commit index, or repeats a question whose answer was lost. The leader
            # repeats such questions after heartbeats, so one answer per tick is enough.
            acknowledged = (self.term, response.index)
            if self.config.piggyback_commit and not message.entries and acknowledged == self.acknowledged:
                return
            self.acknowledged = acknowledged
        self.send(response)

    def _check_committed(self, message: AppendEntries) -> None:
        first_index, committed = self.log.first_index(), self.log.committed
        for entry in message.entries:
            if first_index <= entry.index <= committed and not self.log.matches(entry.index, entry.term):
                raise InternalError(
                    f"the leader {message.sender} has another entry {entry.index} than the one that is committed here:"
                    f" {DIVERGED_LOGS_ADVICE}"
                )

    def _handle_snapshot(self, message: InstallSnapshot) -> None:
        restored = self.restore(message.snapshot)
        index = self.log.last_index() if restored else self.log.committed
        self.send(AppendEntriesResponse(to=message.sender, index=index))

    def restore(self, snapshot: SnapshotMetadata) -> bool:
        """Replace the log by the snapshot; False if the log already has its entries (paper, section 7)."""
        if snapshot.index <= self.log.committed:
            return False
        if self.role is not Role.FOLLOWER:
            raise InternalError(f"a {self.role} cannot take a snapshot")
        if self.id not in snapshot.membership.ids:
            return False  # this node is not a member in the snapshot: it was meant for another node
        if self.log.matches(snapshot.index, snapshot.term):
            self.log.commit_to(snapshot.index)
            return False
        self.log.restore(snapshot)
        self.membership_index = snapshot.index
        self.tracker.switch(snapshot.membership, self.log.last_index())
        return True

    # -- requests ------------------------------------------------------------------------------------------------------

    def transfer_leadership(self, to: str) -> bool:
        """Transfer leadership to the node, or ask the leader to do so.

        False: the node cannot become leader, or no leader is known. True does not mean success: only the next leader
        shows that (transfer.py).
        """
        if self.role is Role.LEADER:
            return transfer.begin(self, to)
        if self.role is not Role.FOLLOWER or self.leader == NO_NODE:
            return False
        self.send(TransferLeadership(to=self.leader, transferee=to))
        return True

    def read_index(self, context: int) -> bool:
        """Begin a linearizable read; a ReadState with ``context`` will have the index. False: no leader is known."""
        if self.role is Role.LEADER:
            reads.add_read(self, self.id, context)
            return True
        return self.forward_read(ReadIndex(to=self.leader, sender=self.id, context=context))

    def forward_read(self, message: ReadIndex) -> bool:
        """Forward a read to the leader, with the asking node as the sender. False: no leader, or too many hops."""
        if self.leader == NO_NODE or message.hops >= READ_HOPS_MAX:
            return False
        self.send(ReadIndex(to=self.leader, sender=message.sender, context=message.context, hops=message.hops + 1))
        return True

    def applied_to(self, index: int) -> None:
        """Entries up to ``index`` are applied."""
        self.log.applied_to(max(index, self.log.applied))
        reconfiguration.maybe_leave_joint(self)
