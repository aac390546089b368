"""Writes the steps of Raft cores as lines of JSON, in the form of etcd's state tracing.

A checker of etcd's TLA+ specification can read them::

    with Path("trace.ndjson").open("w") as file, tracing(file) as tracer:
        ...  # clusters of this process, in any event loop
    print(tracer.ended)

The core has no code for this. ``tracing`` patches it while the context lasts, and costs nothing otherwise. All cores of
the process write to one file in their real order, so they must run in one thread.

Our core differs from etcd's, and the specification (``Traceetcdraft.tla`` of etcd-io/raft) covers less than either.
Equivalent steps are translated into its terms:

- Its log begins with the first configuration, which our log does not contain. Entry 1 of a trace is the first
  membership, in term 1. So every index is one more than ours.
- A pre-candidate keeps its earlier role, follower or candidate. Pre-votes are not traced.
- A commit index that is sent with entries counts only up to the last of them. The receiver uses it in the same way.
- An answer with a newer term to the leader of an old term is a rejection.
- A membership entry that changes only records, or nothing, is a normal entry.
- An ignored RequestVote (the voter has heard from a leader recently) counts as not received. So does a RequestVote that
  is rejected because the voter knows a leader of the same term: the specification compares only the logs.

Where no translation exists, the trace ends before the event, and :attr:`Tracer.ended` says why. The lines up to there
are valid. These events are:

- a newer term or commit index that a core learns from votes
- a message that is received twice
- a snapshot
- a node that restarts, or that begins with a log or with another first membership
- a member that is added before it has begun, as with every join by a snapshot, or that returns after its removal
- a change of more than one member, by a joint configuration, or of a voter into a learner
- a second change by a leader that was deposed before its first one took effect
- a deposed leader whose disk then completes a write that commits entries
- a node that learns of several committed changes at once, where no majority of the voters it knows has all committed
  entries
"""

from __future__ import annotations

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
from replikv.raft.log import SCAN_PAGE_BYTES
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
    """Trace all cores of this process into the file, one line per event, while the context lasts.

    Cores that exist already are not traced.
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
    """The state of a core in the specification that the core itself does not have."""

    role: Role = Role.FOLLOWER
    held: list[dict[str, Any]] = dataclasses.field(default_factory=list)
    """Events to write before the next event of this core, or never."""
    receiving: bool = False
    """Whether the core is processing a traced message."""
    stale: bool = False
    """Whether that message is of an older term."""
    untraced: bool = False
    """Whether the core is processing and answering an untraced message."""
    entering: bool = False
    """Whether the core has won an election and not yet appended its first entry."""
    pending_index: int = 0
    """The index of the last change that the core proposed and has not applied as the leader."""
    deferred_change: dict[str, Any] | None = None
    """The event of the first of several committed changes, which the specification applies as one."""


class Tracer:
    """Writes events. :func:`tracing` creates it."""

    def __init__(self, file: TextIO) -> None:
        self.ended: str | None = None
        """Why the trace ends before the run; None if it does not."""
        self._file = file
        self._views: dict[Raft, _View] = {}
        self._numbers = NodeNumbers()
        self._first: Membership | None = None
        self._started: set[str] = set()
        self._removed: set[str] = set()
        # Message -> its written forms, one for each time that it was sent; None if it was not written.
        self._sent: dict[tuple[object, ...], deque[dict[str, Any] | None]] = {}

    def end(self, reason: str) -> None:
        """End the trace."""
        if self.ended is None:
            self.complete()
            self.ended = reason

    def complete(self) -> None:
        """Write the initial state of first members without an event: the specification needs every member."""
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
        """Return the view of a core, or None if it is not traced."""
        return None if self.ended else self._views.get(raft)

    # -- events --------------------------------------------------------------------------------------------------------

    def event(self, name: str, raft: Raft, **more: Any) -> dict[str, Any]:
        """Return an event with the current state of the core."""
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
        """Keep an event with the current state, and write it before the next event of this core."""
        self._views[raft].held.append(self.event(name, raft, **more))

    def write(self, name: str, raft: Raft, **more: Any) -> None:
        """Write the kept events and one with the current state. While the core processes a message, this waits for its
        end.
        """
        self.hold(name, raft, **more)
        if not self._views[raft].receiving:
            self.flush(raft)

    def flush(self, raft: Raft) -> None:
        """Write the kept events."""
        view = self._views[raft]
        held = view.held
        if view.deferred_change is not None and held:
            self.end(f"{raft.id} has an event between two changes that were committed together")
        if not self.ended:
            self._file.writelines(json.dumps(event, separators=(",", ":")) + "\n" for event in held)
        held.clear()

    def begin(self, raft: Raft, *, fresh: bool) -> None:
        """Handle the creation of a core."""
        membership = raft.tracker.membership
        if raft.id in self._started:
            self.end(f"{raft.id} starts again")
        elif not fresh:
            self.end(f"{raft.id} begins with a log or a snapshot")
        elif membership.outgoing or membership.learners:
            self.end(f"the first membership of {raft.id} is not of voters alone")
        elif self._first is not None and membership.voters != self._first.voters:
            self.end(f"{raft.id} begins with another membership than the other nodes")
        if self.ended:
            return
        self._first = membership
        self._started.add(raft.id)
        self._views[raft] = _View()
        self.write("InitState", raft)

    # -- messages ------------------------------------------------------------------------------------------------------

    def send(self, raft: Raft, view: _View, message: Message) -> None:
        """Handle a message that the core has created."""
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
        """Handle a message before the core processes it."""
        if isinstance(message, InstallSnapshot):
            self.end(f"{raft.id} receives a snapshot")
            return
        waiting = self._sent.get(identity(message))
        if not waiting:
            self.end(f"{raft.id} receives a message of {message.sender} again, or one from before the trace")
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
        """Handle the end of the processing of a message."""
        if isinstance(message, RequestVote) and len(view.held) == 1:
            view.held.clear()  # the vote request had no effect
        if view.receiving and self._outvoted(raft):
            self.end(f"{raft.id} learns that several changes are committed, but a majority of its voters lacks them")
        view.receiving = view.stale = view.untraced = False
        self.flush(raft)

    # -- memberships ---------------------------------------------------------------------------------------------------

    def propose(self, raft: Raft, view: _View, data: bytes) -> None:
        """Handle a membership entry before the leader appends it."""
        before = raft.tracker.membership
        after = changer.apply_change(before, MembershipChange.decode(data), raft.log.last_index() + 1)
        if sets(after) == sets(before):
            self.hold("Replicate", raft)
            return
        change = single_change(before, after)
        if change is None:
            self.end(f"{raft.id} proposes more than one simple change at once")
        elif change[0] in self._removed and change[1] != "RemoveServer":
            self.end(f"{change[0]} returns after its removal")
        elif change[0] not in self._started:
            self.end(f"{change[0]} is added before its first event")
        elif view.pending_index:
            self.end(f"{raft.id} was deposed before its last change took effect, and proposes another")
        else:
            view.pending_index = raft.log.last_index() + 1
            changes = [{"nid": self._numbers.one(change[0]), "action": change[1]}]
            self.hold("ChangeConf", raft, prop={"cc": {"changes": changes}})

    def apply(self, raft: Raft, view: _View, entry: Entry, after: Membership) -> None:
        """Handle a committed change before it takes effect."""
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
        """Return whether a majority of the voters that the node knows lacks some entries that it knows to be committed.

        With two or more committed but unapplied changes, those voters can differ from the voters that committed the
        entries.
        """
        committed, voters = raft.log.committed, raft.tracker.membership.voters
        if _changes_between(raft, raft.membership_index + 1, committed) < 2:
            return False
        term = raft.log.term(committed)
        having = [other.id for other in self._views if other.id in voters and other.log.matches(committed, term)]
        return 2 * len(having) < len(voters)


def _changes_between(raft: Raft, low: int, high: int) -> int:
    """Return how many entries from ``low`` to ``high`` change the voters or learners."""
    count = 0

    def look(entries: list[Entry]) -> bool:
        nonlocal count
        count += sum(
            entry.kind == EntryKind.MEMBERSHIP and not MembershipChange.decode(entry.data).only_updates
            for entry in entries
        )
        return True

    low = max(low, raft.log.applied + 1, raft.log.first_index())
    if low <= high:
        raft.log.scan(low, high + 1, SCAN_PAGE_BYTES, look)
    return count


def _known_leader_decides(raft: Raft, message: RequestVote) -> bool:
    """Return whether the node rejects the vote only because it knows a leader of the term."""
    return (
        message.term == raft.term
        and raft.vote == NO_NODE
        and raft.leader != NO_NODE
        and raft.log.is_up_to_date(message.last_index, message.last_term)
    )


# -- patches of the core -----------------------------------------------------------------------------------------------


def _trace_roles(patch: Patch, tracer: Tracer) -> None:
    def begin(self: Raft, config: Config, storage: StableStorage, random: Random) -> None:
        init(self, config, storage, random)
        if not tracer.ended:
            tracer.begin(self, fresh=not storage.snapshot().index and not storage.last_index())

    def follow(self: Raft, term: int, leader_id: str) -> None:
        view = tracer.view(self)  # None within the constructor, which also calls this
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
            if view.entering:  # the first entry of a term is an event of its own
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
        """Write one event for the entries that the disk has completed and those acknowledged since."""
        if index > self.log.committed and self.role is not Role.LEADER and tracer.view(self) is not None:
            tracer.end(f"{self.id} commits entries that it had counted as the leader")
        saved.append(self)
        right_saved(self, index)
        saved.clear()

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
