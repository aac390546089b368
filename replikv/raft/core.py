"""The Raft state machine of one node: how it handles messages, ticks and requests.

The core does no I/O. Outgoing messages, entries to persist and entries to apply accumulate in fields, which ``RawNode``
(node.py) drains. Elections are in elections.py, leader logic in leader.py, and membership changes in
reconfiguration.py.

Durability: ``messages`` may be sent immediately. ``messages_after_append`` depend on the term, vote and entries that
were current when they were created, so they are held back until that state is on disk. This includes vote requests: a
candidate that lost its term in a crash could lead the same term twice, and one that lost the tail of its log could win
an election on the strength of entries it no longer has. Self-addressed messages (the node's own vote, and the leader's
acknowledgement of its own entries) are held back too, so that nothing counts until durable (thesis 10.2.1, 11.7.3).
"""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from replikv.errors import ConfigurationError, InternalError
from replikv.raft import elections, failover, leader, reads, reconfiguration, replication, transfer
from replikv.raft.entries import NO_NODE, EntryKind, HardState, SnapshotMetadata
from replikv.raft.errors import ProposalDroppedError
from replikv.raft.histories import DIVERGED_LOGS_ADVICE, two_leaders
from replikv.raft.log import RaftLog
from replikv.raft.membership import MemberRecord, Membership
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
"""The largest term increase that a node accepts from a message. A larger one indicates corrupt data.

At one election per second, the term would take 136 years to grow by this much.
"""

READ_HOPS_MAX = 3
"""The maximum number of hops for a forwarded read.

A read that goes from the requester to an old leader and then to the new leader takes two. More hops indicate a loop.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """The configuration of a Raft core. Times are in ticks and sizes in bytes; None means unlimited."""

    node_id: str
    election_ticks: int = 10
    """The minimum election timeout. The actual timeout is random, between one and two times this value.

    Leaders send heartbeats every tick.
    """
    pre_vote: bool = False
    """Whether to hold a pre-vote before campaigning, so that an isolated node does not bump its term (thesis 9.6)."""
    check_quorum: bool = False
    """Whether a leader steps down if it has not heard from a majority for an election timeout (thesis 6.2). Also makes
    a node ignore candidates if it has heard from a leader within the last election timeout (thesis 4.2.3)."""
    read_lease: bool = False
    """Whether to serve reads without a heartbeat round while a majority has promised not to vote (thesis 6.4.1).

    Requires ``check_quorum``. All members must use the same value, because a member that has this option disabled
    forgets its promise when it restarts.

    The lease relies on clocks (see reads.py for the assumptions) and on ``RawNode.set_time``. Reads fall back to
    ReadIndex if the time is unknown or the leader holds no lease."""
    message_bytes_max: int | None = None
    entry_bytes_max: int | None = None
    """The size limit for sending a follower an entry that this node has already applied.

    If a follower needs an applied entry that is larger than this, it is sent a snapshot instead.
    """
    uncommitted_bytes_max: int | None = None
    piggyback_commit: bool = False
    """Whether to save messages by sending a new commit index along with the next entries.

    If True, the leader holds back the commit index until it sends entries or ``RawNode.send_commit`` is called, and
    followers skip replies to messages that carry only the commit index. If False, the index is sent immediately and
    every message is answered.
    """
    lazy_learner: Callable[[MemberRecord], bool] | None = None
    """Selects the learners that receive entries only once they are committed (see replication.py)."""
    inflight_messages_max: int = 256
    inflight_bytes_max: int | None = None
    applied: int = 0
    """The index that the state machine has already applied at startup: the latest snapshot's index, or 0. The
    membership is loaded from that snapshot, and later changes are reapplied."""

    def __post_init__(self) -> None:
        if not self.node_id:
            raise ConfigurationError("node_id is empty, but the empty id is reserved to mean 'no node'")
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
                "read_lease needs check_quorum; without it, the leader's followers may vote for another node"
            )


class Raft:
    """One node's consensus state."""

    def __init__(self, config: Config, storage: StableStorage, random: Random) -> None:
        hard_state, membership = storage.initial_state()
        self.config = config
        self.id = config.node_id
        self.random = random
        self.log = RaftLog(storage)
        # The index of the membership change or snapshot that established the current configuration.
        self.membership_index = storage.snapshot().index
        self.tracker = Tracker(
            membership,
            inflight_messages_max=config.inflight_messages_max,
            inflight_bytes_max=config.inflight_bytes_max,
            lazy_learner=config.lazy_learner,
        )
        # Persistent (paper, figure 2). The term never decreases; a vote never changes within a term.
        self.term = hard_state.term
        self.vote = hard_state.vote
        if hard_state.commit > self.log.last_index():
            raise InternalError(f"stored commit {hard_state.commit} is beyond the last index {self.log.last_index()}")
        # A snapshot contains only committed state. It may be ahead of the commit index, which is not always saved.
        self.log.commit_to(max(hard_state.commit, storage.snapshot().index))
        if config.applied:
            self.log.applied_to(config.applied)

        # A commit index that takes effect only once it is on disk. See replication.maybe_commit.
        self.commit_to_save = 0

        # Whether this node must not campaign while its log is empty. The runtime sets this while the cluster may still
        # have to be restored from a backup. It is cleared when a candidate with an empty log requests a vote, because
        # that shows that there is nothing to restore.
        self.awaits_log = False

        self.role = Role.FOLLOWER
        # The leader of self.term, or NO_NODE if unknown.
        self.leader = NO_NODE
        # Ticks since the leader's last message (follower), the start of the campaign (candidate), or the last quorum
        # check (leader).
        self.election_elapsed = 0
        # Ticks since this node last replied to any leader. That leader may hold a read lease based on the reply, so a
        # new term does not reset the counter. After a restart, the node assumes that it has only just replied.
        self.leader_contact_elapsed = 0
        # State for fast failover (see failover.py):
        # - the current term's leader, if its process appears to have exited
        # - the number of ticks since that exit was reported
        # - the last pre-vote request that this node ignored during the current tick
        self.suspected_leader = NO_NODE
        self.suspected_ticks = 0
        self.ignored_request: RequestVote | None = None
        # The (term, index) of the latest acknowledgement that this node has sent since the last tick.
        self.acknowledged = (0, 0)
        # The acknowledgement that this lazy learner will send on its next tick.
        self.delayed_response: AppendEntriesResponse | None = None
        # The time of the current input, in ticks of the runtime's clock, or None if unknown.
        self.now: float | None = None
        # In [election_ticks, 2 * election_ticks - 1]. Re-randomized whenever the role or term changes (paper 5.2).
        self.randomized_election_ticks = 0

        self.messages: list[Message] = []
        self.messages_after_append: list[Message] = []
        # Local reads that may be served once their index has been applied.
        self.read_states: list[ReadState] = []
        # Called on the leader just before it stops accepting proposals in order to hand over. It may still propose.
        self.before_transfer: Callable[[], None] | None = None

        # -- leader-only state (volatile, reset at each election) --
        # The target of the leadership transfer in progress.
        self.transferee = NO_NODE
        # A membership change may be proposed only after this index is applied, so that at most one is in progress
        # (thesis 4.1). A new leader sets this to its last index, because its log may contain an unapplied change.
        self.pending_membership_index = 0
        # The last log index when this leader was elected. All later entries were appended by this leader.
        self.election_index = 0
        # The total payload size of this leader's entries that have not been applied yet.
        self.uncommitted_bytes = 0
        # The number of heartbeat rounds so far, used to stagger heartbeats to learners.
        self.heartbeats = 0
        # The last log index at each of the two most recent heartbeat rounds, oldest first.
        self.recent_last_indexes = (0, 0)
        # Whether the runtime reported the cluster as idle on the last tick.
        self.idle = False
        self.reads = ReadQueue()
        self.lease = ReadLease(config.election_ticks)
        # Whether the latest commit index still has to be sent to the followers.
        self.commit_unsent = False
        # The minimum index for a new snapshot, if a member cannot use the latest one. 0 if no new snapshot is needed.
        self.snapshot_wanted_index = 0

        self.become_follower(self.term, NO_NODE)

    # -- state ---------------------------------------------------------------------------------------------------------

    @property
    def hard_state(self) -> HardState:
        """The state that must be persisted: term, vote and commit index."""
        return HardState(self.term, self.vote, max(self.log.committed, self.commit_to_save))

    @property
    def membership(self) -> Membership:
        """The current configuration."""
        return self.tracker.membership

    # -- roles ---------------------------------------------------------------------------------------------------------

    def become_follower(self, term: int, leader_id: str) -> None:
        """Become a follower of ``leader_id`` in ``term``. Pass NO_NODE if the leader is not known yet."""
        self._enter(Role.FOLLOWER, term)
        self.leader = leader_id

    def become_pre_candidate(self) -> None:
        """Become a pre-candidate. The term and vote are unchanged, so nothing needs to be persisted (thesis 9.6)."""
        check_transition(self.role, Role.PRE_CANDIDATE)
        self.tracker.reset_votes()
        self.role = Role.PRE_CANDIDATE
        self.leader = NO_NODE

    def become_candidate(self) -> None:
        """Become a candidate in the next term, and vote for this node."""
        self._enter(Role.CANDIDATE, self.term + 1)
        self.vote = self.id

    def become_leader(self) -> None:
        """Become leader and append a no-op entry.

        Entries from earlier terms cannot be committed until an entry from the current term is (paper 5.4.2).
        """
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
        self.delayed_response = None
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
        """Advance the logical clock by one tick."""
        self.election_elapsed += 1
        self.leader_contact_elapsed += 1
        self.acknowledged = (0, 0)
        if (response := self.delayed_response) is not None:
            self.delayed_response = None
            self.send(response)
        if self.role is Role.LEADER:
            leader.tick(self)
        elif self.election_elapsed >= self.randomized_election_ticks and elections.promotable(self):
            self.election_elapsed = 0
            elections.campaign(self)
        elif self.leader_contact_elapsed >= 2 * self.config.election_ticks and (
            self.id in self.membership.learners or elections.lacks_log(self)
        ):
            self.leader = NO_NODE  # forget the silent leader, as a voter does when it campaigns
        else:
            failover.tick(self)

    def commit_as_sole_voter(self) -> None:
        """If this node is the only voter, commit its durable entries up to the next membership change.

        This is safe without any messages or disk writes. The current configuration has been applied, so it is
        committed, and no later configuration can be committed without this node's log. The next leader therefore either
        is this node or needs its vote, and this node votes only for a candidate that has all of its entries. The next
        election would commit the same entries anyway (paper 5.4.2).

        Does nothing while committed entries are waiting to be applied, because they may change the configuration.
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
        """Advance the commit index to ``index``, now that this value is on disk (see ``replication.maybe_commit``).

        This applies even if the node lost leadership during the write.
        """
        if index <= self.log.committed:
            return
        self.log.commit_to(index)
        if self.role is Role.LEADER:
            replication.maybe_commit(self)  # more acknowledgements may have arrived during the write
            leader.on_commit_advanced(self)

    # -- messages ------------------------------------------------------------------------------------------------------

    def send(self, message: Message) -> None:
        """Queue an outgoing message, filling in this node's id and term unless they are already set."""
        if not message.sender:
            message.sender = self.id
        if not message.term and not isinstance(message, ReadIndex | ReadIndexResponse):
            message.term = self.term
        if isinstance(message, AppendEntriesResponse | RequestVote | RequestVoteResponse):
            self.messages_after_append.append(message)
        elif message.to == self.id:
            raise InternalError(f"{self.id} must not send {message!r} to itself")
        else:
            self.messages.append(message)

    def step(self, message: Message) -> None:
        """Handle a message from another node, or a self-addressed message whose write has completed."""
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
        """Adopt a newer term or reject an older one (paper 5.1). Return whether to go on processing the message."""
        if message.term > self.term:
            return self._handle_newer_term(message)
        if isinstance(message, AppendEntries | Heartbeat | InstallSnapshot):
            # Ignore a message from a stale leader, but reply so that it learns of the newer term. Otherwise, a node
            # whose term is higher than the leader's could neither follow that leader nor be elected itself.
            if self.config.check_quorum or self.config.pre_vote:
                self.send(AppendEntriesResponse(to=message.sender))
        elif isinstance(message, RequestVote) and message.pre_vote:
            # Without a reply, nodes that request pre-votes in an older term could block all elections.
            self.send(RequestVoteResponse(to=message.sender, reject=True, pre_vote=True))
        return False

    def _handle_newer_term(self, message: Message) -> bool:
        if message.term - self.term > TERMS_AHEAD_MAX:
            return False  # corrupt data: adopting this term would permanently exhaust the term space on every node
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
            # Committed entries must match the leader's, so reply that the logs match up to the commit index. If they
            # differ, some member must have voted or acknowledged entries after losing its state. In that case the logs
            # have diverged, and this node cannot tell which one is correct.
            self._check_committed(message)
            response.index = self.log.committed
        else:
            last = self.log.maybe_append(message.previous_index, message.previous_term, message.entries, message.commit)
            if last is not None:
                response.index = last
            else:
                # Tell the leader the last index at which the logs could match. None of the leader's entries up to
                # previous_index has a term above previous_term, so skip the local entries that do.
                hint = min(message.previous_index, self.log.last_index())
                response.index, response.reject = message.previous_index, True
                response.hint_index, response.hint_term = self.log.find_conflict_by_term(hint, message.previous_term)
        if not response.reject:
            # A message without entries either carries the commit index or retries a probe whose reply was lost. The
            # leader retries such probes after heartbeats, so one reply per tick is enough.
            acknowledged = (self.term, response.index)
            if self.config.piggyback_commit and not message.entries and acknowledged == self.acknowledged:
                return
            if self._may_delay_response(message):
                self.delayed_response = response
                return
            self.acknowledged, self.delayed_response = acknowledged, None
        self.send(response)

    def _may_delay_response(self, message: AppendEntries) -> bool:
        """Return whether this node is a lazy learner, and the leader is not waiting for it to accept the message.

        That is the case if the entries end exactly at the commit index, so that the response can neither commit
        anything nor speed up a catch-up. Membership changes and the empty entries that precede them are acknowledged
        immediately, because a promotion may depend on the response.
        """
        entries = message.entries
        return (
            bool(entries)
            and entries[-1].index == message.commit
            and self.tracker.is_lazy(self.id)
            and all(entry.data and entry.kind != EntryKind.MEMBERSHIP for entry in entries)
        )

    def _check_committed(self, message: AppendEntries) -> None:
        first_index, committed = self.log.first_index(), self.log.committed
        for entry in message.entries:
            if first_index <= entry.index <= committed and not self.log.matches(entry.index, entry.term):
                raise InternalError(
                    f"the leader {message.sender} sent an entry {entry.index} that differs from the one committed here:"
                    f" {DIVERGED_LOGS_ADVICE}"
                )

    def _handle_snapshot(self, message: InstallSnapshot) -> None:
        restored = self.restore(message.snapshot)
        index = self.log.last_index() if restored else self.log.committed
        self.send(AppendEntriesResponse(to=message.sender, index=index))

    def restore(self, snapshot: SnapshotMetadata) -> bool:
        """Replace the log with the snapshot. Return False if the log already has its entries (paper, section 7)."""
        if snapshot.index <= self.log.committed:
            return False
        if self.role is not Role.FOLLOWER:
            raise InternalError(f"a {self.role} cannot install a snapshot")
        if self.id not in snapshot.membership.ids:
            return False  # the snapshot does not list this node as a member, so it was meant for another node
        if self.log.matches(snapshot.index, snapshot.term):
            self.log.commit_to(snapshot.index)
            return False
        self.log.restore(snapshot)
        self.membership_index = snapshot.index
        self.tracker.switch(snapshot.membership, self.log.last_index())
        return True

    # -- requests ------------------------------------------------------------------------------------------------------

    def transfer_leadership(self, to: str) -> bool:
        """Transfer leadership to the given node, or ask the leader to do so.

        Return False if that node cannot become leader, or if no leader is known. True does not guarantee success; only
        the result of the next election confirms the transfer (see transfer.py).
        """
        if self.role is Role.LEADER:
            return transfer.begin(self, to)
        if self.role is not Role.FOLLOWER or self.leader == NO_NODE:
            return False
        self.send(TransferLeadership(to=self.leader, transferee=to))
        return True

    def read_index(self, context: int) -> bool:
        """Start a linearizable read that yields a ReadState with ``context``. Return False if no leader is known."""
        if self.role is Role.LEADER:
            reads.add_read(self, self.id, context)
            return True
        return self.forward_read(ReadIndex(to=self.leader, sender=self.id, context=context))

    def forward_read(self, message: ReadIndex) -> bool:
        """Forward a read to the leader, preserving the original sender.

        Return False if no leader is known, or if the read has reached the hop limit.
        """
        if self.leader == NO_NODE or message.hops >= READ_HOPS_MAX:
            return False
        self.send(ReadIndex(to=self.leader, sender=message.sender, context=message.context, hops=message.hops + 1))
        return True

    def applied_to(self, index: int) -> None:
        """Record that the entries up to ``index`` have been applied."""
        self.log.applied_to(max(index, self.log.applied))
        reconfiguration.maybe_leave_joint(self)
