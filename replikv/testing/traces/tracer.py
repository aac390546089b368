"""Writes the steps of Raft cores as JSON lines, in etcd's state tracing format.

The output can be checked against etcd's TLA+ specification::

    with Path("trace.ndjson").open("w") as file, tracing(file) as tracer:
        ...  # run clusters in this process, in any event loop
    print(tracer.ended)

The core contains no tracing code. ``tracing`` patches it for the duration of the ``with`` block, so there is no
overhead otherwise. All cores in the process write to one file in execution order, so they must run in the same thread.

replikv's core differs from etcd's, and the specification (``Traceetcdraft.tla`` in etcd-io/raft) covers less than
either of them. Equivalent steps are translated as follows:

- The specification's log starts with the initial configuration, but replikv's does not. Entry 1 of a trace is the
  initial membership, in term 1, so every index in a trace is one higher than in replikv.
- A pre-candidate keeps its previous role (follower or candidate). Pre-votes are not traced.
- A commit index that is sent with entries is capped at the last of those entries, which is how the receiver treats it.
- A response with a newer term to the leader of an older term is traced as a rejection.
- A membership entry that only updates member records, or changes nothing, is traced as a normal entry.
- A RequestVote that is ignored because the voter recently heard from a leader is treated as never received. So is one
  that is rejected because the voter knows of a leader in the same term, since the specification only compares logs.

If an event cannot be translated, the trace stops before it and :attr:`Tracer.ended` gives the reason. The lines written
up to that point are valid. The following events cannot be translated:

- a core learns a newer term or commit index from vote messages
- a message is received twice, or the disk rollback check discards a heartbeat's commit index
- a snapshot is received
- a node restarts, or starts with an existing log or a different initial membership
- a member is added before it has started (as in every join via snapshot), or rejoins after being removed
- a change affects more than one member, uses a joint configuration, or demotes a voter to a learner
- a leader proposes a second change after being deposed before its first change took effect
- a deposed leader's disk completes a write that commits entries
- a node learns of several committed changes at once, and no majority of the voters it knows has all committed entries
"""

import contextlib
import dataclasses
import json
from collections import deque
from collections.abc import Iterator
from random import Random
from typing import Any, Final, TextIO

from replikv.raft import changer, elections, reconfiguration, replication
from replikv.raft.core import Config, Raft
from replikv.raft.entries import NO_NODE, Entry, EntryKind
from replikv.raft.membership import Membership, MembershipChange
from replikv.raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    InstallSnapshot,
    Message,
    RequestVote,
    RequestVoteResponse,
)
from replikv.raft.node import RawNode, Ready
from replikv.raft.progress import Tracker
from replikv.raft.roles import Role
from replikv.raft.stable import StableStorage
from replikv.testing.simulator.patching import Patch
from replikv.testing.traces.format import FIRST, KINDS, NodeNumbers, describe, identity, is_traced, sets, single_change

__all__ = ["Tracer", "tracing"]

_ROLES: Final = {Role.FOLLOWER: "StateFollower", Role.CANDIDATE: "StateCandidate", Role.LEADER: "StateLeader"}


@contextlib.contextmanager
def tracing(file: TextIO) -> Iterator[Tracer]:
    """Trace all Raft cores in this process to the file, one line per event, for the duration of the ``with`` block.

    Cores that were created earlier are not traced.
    """
    tracer = Tracer(file)
    with Patch() as patch:
        _trace_roles(patch, tracer)
        _trace_messages(patch, tracer)
        _trace_logs(patch, tracer)
        _trace_memberships(patch, tracer)
        yield tracer
    tracer.complete()


@dataclasses.dataclass(slots=True)
class _View:
    """Per-core state that the specification needs but the core itself does not track."""

    role: Role = Role.FOLLOWER
    held: list[dict[str, Any]] = dataclasses.field(default_factory=list)
    """Buffered events, which are either written before this core's next event or discarded."""
    receiving: bool = False
    """Whether the core is processing a traced message."""
    stale: bool = False
    """Whether the message being processed is from an older term."""
    untraced: bool = False
    """Whether the core is processing and responding to an untraced message."""
    entering: bool = False
    """Whether the core has won an election but has not yet appended its first entry."""
    pending_index: int = 0
    """The index of the last membership change that this core proposed. It is reset to 0 if the core applies that
    change while it is the leader."""
    deferred_change: dict[str, Any] | None = None
    """The event for the first of several membership changes that were committed together.

    It is not written until the last change is applied, because the specification applies them all in a single step.
    """


class Tracer:
    """Writes trace events. Instances are created by :func:`tracing`."""

    def __init__(self, file: TextIO) -> None:
        self.ended: str | None = None
        """The reason that tracing stopped before the end of the run, or None if it did not stop early."""
        self._file = file
        self._views: dict[Raft, _View] = {}
        self._numbers = NodeNumbers()
        self._first: Membership | None = None
        self._started: set[str] = set()
        self._removed: set[str] = set()
        # Maps each message to its transmissions, in order. Each item is the message in trace format, or None if that
        # transmission was not traced.
        self._sent: dict[tuple[object, ...], deque[dict[str, Any] | None]] = {}

    def end(self, reason: str) -> None:
        """Stop tracing and record the reason."""
        if self.ended is None:
            self.complete()
            self.ended = reason

    def complete(self) -> None:
        """Write any missing InitState events, because the specification needs one for every initial member."""
        if self.ended is not None or self._first is None:
            return
        voters = self._numbers.several(self._first.voters)
        for node_id in sorted(self._first.voters - self._started):
            event = {
                "name": "InitState",
                "nid": self._numbers.one(node_id),
                "state": {"term": 0, "vote": "0", "commit": FIRST},
                "role": _ROLES[Role.FOLLOWER],
                "log": FIRST,
                "conf": [voters, []],
            }
            self._file.write(json.dumps(event, separators=(",", ":")) + "\n")

    def view(self, raft: Raft) -> _View | None:
        """Return the tracer's state for a core, or None if the core is not being traced."""
        return None if self.ended else self._views.get(raft)

    # -- events --------------------------------------------------------------------------------------------------------

    def event(self, name: str, raft: Raft, **more: Any) -> dict[str, Any]:
        """Build an event from the core's current state."""
        membership = raft.tracker.membership
        return {
            "name": name,
            "nid": self._numbers.one(raft.id),
            "state": {"term": raft.term, "vote": self._numbers.one(raft.vote), "commit": raft.log.committed + FIRST},
            "role": _ROLES[self._views[raft].role],
            "log": raft.log.last_index() + FIRST,
            "conf": [self._numbers.several(membership.voters), self._numbers.several(membership.outgoing)],
            **more,
        }

    def hold(self, name: str, raft: Raft, **more: Any) -> None:
        """Buffer an event with the core's current state, to be written before the core's next event."""
        self._views[raft].held.append(self.event(name, raft, **more))

    def write(self, name: str, raft: Raft, **more: Any) -> None:
        """Write the buffered events, followed by a new event with the core's current state.

        If the core is processing a message, writing is deferred until it finishes.
        """
        self.hold(name, raft, **more)
        if not self._views[raft].receiving:
            self.flush(raft)

    def flush(self, raft: Raft) -> None:
        """Write the buffered events."""
        view = self._views[raft]
        held = view.held
        if view.deferred_change is not None and held:
            self.end(f"{raft.id} has an event between two changes that were committed together")
        if not self.ended:
            self._file.writelines(json.dumps(event, separators=(",", ":")) + "\n" for event in held)
        held.clear()

    def begin(self, raft: Raft, *, fresh: bool) -> None:
        """Start tracing a newly created core."""
        membership = raft.tracker.membership
        if raft.id in self._started:
            self.end(f"{raft.id} restarts")
        elif not fresh:
            self.end(f"{raft.id} starts with an existing log or snapshot")
        elif membership.outgoing or membership.learners:
            self.end(f"the initial membership of {raft.id} has learners or is a joint configuration")
        elif self._first is not None and membership.voters != self._first.voters:
            self.end(f"{raft.id} starts with a different membership from the other nodes")
        if self.ended:
            return
        self._first = membership
        self._started.add(raft.id)
        self._views[raft] = _View()
        self.write("InitState", raft)

    # -- messages ------------------------------------------------------------------------------------------------------

    def send(self, raft: Raft, view: _View, message: Message) -> None:
        """Trace an outgoing message."""
        name = f"Send{KINDS[type(message)][0]}"
        if view.untraced:
            self._sent.setdefault(identity(message), deque()).append(None)
            return
        described = describe(message, self._numbers)
        if isinstance(message, Heartbeat) and not raft.tracker.progress[message.to].match:
            described["commit"] = 0
        elif isinstance(message, AppendEntriesResponse) and view.stale:
            described |= {"reject": True, "index": 0}
        self._sent.setdefault(identity(message), deque()).append(described)
        more: dict[str, Any] = {"msg": described}
        own = raft.tracker.progress.get(raft.id)
        if isinstance(message, AppendEntries) and own is not None:
            more["prop"] = {"match": own.match + FIRST, "next": own.next + FIRST}
        self.write(name, raft, **more)

    def receive(self, raft: Raft, view: _View, message: Message) -> None:
        """Trace an incoming message before the core processes it."""
        if isinstance(message, InstallSnapshot):
            self.end(f"{raft.id} receives a snapshot")
            return
        waiting = self._sent.get(identity(message))
        if not waiting:
            self.end(f"{raft.id} receives a message from {message.sender} that is a duplicate, altered or untraced")
            return
        described = next((one for one in waiting if one is not None), None)
        waiting.remove(described)
        if described is None:
            return
        view.untraced = isinstance(message, RequestVote) and _known_leader_decides(raft, message)
        if view.untraced:
            return
        view.receiving = True
        view.stale = message.term < raft.term
        self.hold(f"Receive{KINDS[type(message)][0]}", raft, msg=described)

    def received(self, raft: Raft, view: _View, message: Message) -> None:
        """Finish tracing an incoming message after the core has processed it."""
        if isinstance(message, RequestVote) and len(view.held) == 1:
            view.held.clear()  # the vote request had no effect
        if view.receiving and self._outvoted(raft):
            self.end(f"{raft.id} learns that several changes are committed, but a majority of its voters lacks them")
        view.receiving = view.stale = view.untraced = False
        self.flush(raft)

    # -- memberships ---------------------------------------------------------------------------------------------------

    def propose(self, raft: Raft, view: _View, data: bytes) -> None:
        """Trace a membership entry before the leader appends it."""
        before = raft.tracker.membership
        after = changer.apply_change(before, MembershipChange.decode(data), raft.log.last_index() + 1)
        if sets(after) == sets(before):
            self.hold("Replicate", raft)
            return
        change = single_change(before, after)
        if change is None:
            self.end(f"{raft.id} proposes more than one simple change at once")
        elif change[0] in self._removed and change[1] != "RemoveServer":
            self.end(f"{change[0]} rejoins after being removed")
        elif change[0] not in self._started:
            self.end(f"{change[0]} is added before its first event")
        elif view.pending_index:
            self.end(f"{raft.id} was deposed before its last change took effect, and now proposes a second one")
        else:
            view.pending_index = raft.log.last_index() + 1
            changes = [{"nid": self._numbers.one(change[0]), "action": change[1]}]
            self.hold("ChangeConf", raft, prop={"cc": {"changes": changes}})

    def apply(self, raft: Raft, view: _View, entry: Entry, after: Membership) -> None:
        """Trace a committed membership change before it takes effect."""
        before = raft.tracker.membership
        if sets(after) == sets(before):
            return
        self._removed |= before.ids - after.ids
        event = view.deferred_change or self.event("ApplyConfChange", raft)
        view.deferred_change = event if _changes_between(raft, entry.index + 1, raft.log.committed) else None
        if view.deferred_change is None:
            if view.role is Role.LEADER and view.pending_index >= entry.index:
                view.pending_index = 0
            view.held.append(event | {"prop": {"cc": {"newconf": self._numbers.several(after.voters)}}})
            self.flush(raft)

    def _outvoted(self, raft: Raft) -> bool:
        """Return whether some entries that this node knows are committed are missing on a majority of its voters.

        This can happen when two or more membership changes are committed but not yet applied, because the node's
        current voters may then differ from the voters that committed the entries.
        """
        committed, voters = raft.log.committed, raft.tracker.membership.voters
        if _changes_between(raft, raft.membership_index + 1, committed) < 2:
            return False
        term = raft.log.term(committed)
        having = [other.id for other in self._views if other.id in voters and other.log.matches(committed, term)]
        return 2 * len(having) < len(voters)


def _changes_between(raft: Raft, low: int, high: int) -> int:
    """Return how many entries from ``low`` to ``high`` change the voters or learners."""
    low = max(low, raft.log.applied + 1, raft.log.first_index())
    entries = raft.log.slice(low, high + 1) if low <= high else []
    return sum(
        entry.kind == EntryKind.MEMBERSHIP and not MembershipChange.decode(entry.data).only_updates for entry in entries
    )


def _known_leader_decides(raft: Raft, message: RequestVote) -> bool:
    """Return whether the node rejects the vote request only because it knows of a leader for this term."""
    return (
        message.term == raft.term
        and raft.vote == NO_NODE
        and raft.leader != NO_NODE
        and raft.log.is_up_to_date(message.last_index, message.last_term)
    )


# -- patches to the core -----------------------------------------------------------------------------------------------


def _trace_roles(patch: Patch, tracer: Tracer) -> None:
    def begin(self: Raft, config: Config, storage: StableStorage, random: Random) -> None:
        init(self, config, storage, random)
        if not tracer.ended:
            tracer.begin(self, fresh=not storage.snapshot().index and not storage.last_index())

    def follow(self: Raft, term: int, leader_id: str) -> None:
        view = tracer.view(self)  # None when called from the constructor
        newer = view is not None and term > self.term
        become_follower(self, term, leader_id)
        if view is None:
            return
        if newer and not view.receiving:
            tracer.end(f"{self.id} learns of term {term} from an untraced message")
        was, view.role = view.role, Role.FOLLOWER
        if newer or was is not Role.FOLLOWER:
            tracer.write("BecomeFollower", self)

    def campaign(self: Raft) -> None:
        become_candidate(self)
        if (view := tracer.view(self)) is not None:
            view.role = Role.CANDIDATE
            tracer.write("BecomeCandidate", self)

    def lead(self: Raft) -> None:
        if (view := tracer.view(self)) is not None:
            view.entering = True
        become_leader(self)

    init = patch.set(Raft, "__init__", begin)
    become_follower = patch.set(Raft, "become_follower", follow)
    become_candidate = patch.set(Raft, "become_candidate", campaign)
    become_leader = patch.set(Raft, "become_leader", lead)


def _trace_messages(patch: Patch, tracer: Tracer) -> None:
    def send(self: Raft, message: Message) -> None:
        right_send(self, message)
        if is_traced(message) and (view := tracer.view(self)) is not None:
            tracer.send(self, view, message)

    def step(self: Raft, message: Message) -> None:
        if not is_traced(message) or (view := tracer.view(self)) is None:
            right_step(self, message)
            return
        tracer.receive(self, view, message)
        right_step(self, message)
        tracer.received(self, view, message)

    def learn_commit(raft: Raft, message: RequestVote | RequestVoteResponse) -> bool:
        news: bool = right_learn(raft, message)
        if news and tracer.view(raft) is not None:
            tracer.end(f"{raft.id} learns the commit index from {message.sender}, which is not the leader")
        return news

    right_send = patch.set(Raft, "send", send)
    right_step = patch.set(Raft, "step", step)
    right_learn = patch.set(elections, "_learn_commit", learn_commit)


def _trace_logs(patch: Patch, tracer: Tracer) -> None:
    def append(raft: Raft, data: bytes, kind: EntryKind, **others: Any) -> int:
        view = tracer.view(raft)
        if view is not None:
            if view.entering:  # becoming leader is traced when the term's first entry is appended
                view.entering = False
                view.role = Role.LEADER
                tracer.write("BecomeLeader", raft)
            pending_index = view.pending_index
            if kind == EntryKind.MEMBERSHIP:
                tracer.propose(raft, view, data)
            else:
                tracer.hold("Replicate", raft)
        try:
            index: int = right_append(raft, data, kind, **others)
        except BaseException:
            if view is not None:
                view.held.clear()
                view.pending_index = pending_index
            raise
        return index

    def maybe_commit(raft: Raft) -> bool:
        moved: bool = right_commit(raft)
        if (moved or raft in saved) and tracer.view(raft) is not None:
            tracer.write("Commit", raft)
        return moved

    def commit_saved(self: Raft, index: int) -> None:
        """Write only one Commit event when a completed disk write advances the commit index.

        The event covers both the newly persisted entries and any entries that were acknowledged in the meantime.
        """
        committed, is_leader = self.log.committed, self.role is Role.LEADER
        saved.append(self)
        right_saved(self, index)
        saved.clear()
        if self.log.committed > committed and not is_leader and tracer.view(self) is not None:
            tracer.end(f"{self.id} is no longer the leader, but a completed disk write commits entries")

    def ready(self: RawNode) -> Ready:
        taken: Ready = right_ready(self)
        if (taken.write is not None or taken.messages) and tracer.view(self.raft) is not None:
            tracer.write("Ready", self.raft)
        return taken

    right_append = patch.set(replication, "append", append)
    right_commit = patch.set(replication, "maybe_commit", maybe_commit)
    saved: list[Raft] = []
    right_saved = patch.set(Raft, "commit_saved", commit_saved)
    right_ready = patch.set(RawNode, "ready", ready)


def _trace_memberships(patch: Patch, tracer: Tracer) -> None:
    def apply_membership(raft: Raft, entry: Entry) -> Membership:
        applying.append((raft, entry))
        try:
            membership: Membership = right_apply(raft, entry)
        finally:
            applying.pop()
        return membership

    def switch(self: Tracker, membership: Membership, next_index: int) -> None:
        if applying and applying[-1][0].tracker is self:
            raft, entry = applying[-1]
            if (view := tracer.view(raft)) is not None:
                tracer.apply(raft, view, entry, membership)
        right_switch(self, membership, next_index)

    applying: list[tuple[Raft, Entry]] = []
    right_apply = patch.set(reconfiguration, "apply", apply_membership)
    right_switch = patch.set(Tracker, "switch", switch)
