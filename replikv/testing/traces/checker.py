"""Checks whether a trace is allowed by etcd's Raft specification.

::

    verdict = check_trace(Path("trace.ndjson").read_text().splitlines())
    assert verdict.accepted, f"line {verdict.line}: {verdict.reason}"

From the command line, run ``python -m replikv.testing check-trace FILE``.

The checker maintains the state defined by etcd-io/raft's TLA+ specification (``etcdraft.tla``), and executes each line
as the step that the trace specification (``Traceetcdraft.tla``) would take. Outgoing messages are added to a bag (a
multiset) at their sender's next ``Ready``. A node can only receive messages from the bag, in any order and at most
once. A line is rejected if its step is not enabled, if its state differs from the checker's, or if the step violates an
invariant (see invariants.py).

The checker accepts any trace in this format, with or without etcd's envelope (``{"tag": "trace", "event": ...}``). It
also compares the state on lines where the specification does not (``Replicate``, ``ChangeConf``, ``ApplyConfChange``,
``Ready`` and responses). The network may drop and reorder messages but not duplicate them, so a duplicate is treated as
a message that was never sent.
"""

import collections
import dataclasses
import json
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from replikv.testing.traces.invariants import FIRST_TERM, NO_NODE, Entry, Log, Node, Roles, TraceError, check_invariants

__all__ = ["Verdict", "check_trace"]

_BEGINNING: Final = frozenset({"InitState", "BecomeFollower", "ApplyConfChange"})
"""The events that can make up a node's startup sequence. The last of them defines the node's initial state."""

_Key = tuple[object, ...]


@dataclasses.dataclass(frozen=True, slots=True)
class Verdict:
    """The result of checking a trace."""

    lines: int
    """The number of lines in the trace."""
    line: int | None = None
    """The number of the first rejected line, starting at 1.

    This is 0 if the trace as a whole is invalid, and None if the trace is accepted.
    """
    reason: str | None = None

    @property
    def accepted(self) -> bool:
        """Whether the specification allows the whole trace."""
        return self.line is None


def check_trace(lines: Iterable[str]) -> Verdict:
    """Check each line as a step of the specification. A malformed line is rejected instead of raising an exception."""
    events: list[Mapping[str, Any]] = []
    for number, line in enumerate(lines, 1):
        try:
            event = json.loads(line)
            event = event.get("event", event)
            str(event["name"]), str(event["nid"])
        except ValueError, KeyError, TypeError, AttributeError:
            return Verdict(number, number, f"not a valid event: {line[:80]!r}")
        events.append(event)
    number = 0
    try:
        checker = _Checker(events)
        for number, event in enumerate(events, 1):
            checker.step(number, event)
    except TraceError as exc:
        return Verdict(len(events), number, str(exc))
    except (KeyError, TypeError, IndexError, ValueError) as exc:
        return Verdict(len(events), number, f"the event lacks a field, or a field has the wrong type: {exc!r}")
    return Verdict(len(events))


class _Checker:
    """Holds the specification's state and implements its steps."""

    def __init__(self, events: list[Mapping[str, Any]]) -> None:
        self._events = events
        self._number = 0
        self._nodes: dict[str, Node] = {}
        self._prefixes: dict[tuple[int, Entry], int] = {}
        self._pending: dict[str, collections.Counter[_Key]] = collections.defaultdict(collections.Counter)
        """Maps each sender to the messages that are waiting for its next ``Ready``."""
        self._messages: collections.Counter[_Key] = collections.Counter()
        self._entries: dict[_Key, list[Entry]] = {}
        """Maps each AppendEntries message to its entries.

        The entries need not be part of the key, because the message's other fields determine them.
        """
        self._last: dict[str, int] = {}
        """Maps each node to the number of its most recent line."""
        self._beginning = self._begin()
        self._steps: dict[str, Callable[[Node, Mapping[str, Any]], None]] = {
            "InitState": self._restart,
            "BecomeFollower": self._become_follower,
            "BecomeCandidate": self._become_candidate,
            "BecomeLeader": self._become_leader,
            "Commit": self._commit,
            "Replicate": self._replicate,
            "ChangeConf": self._change,
            "ApplyConfChange": self._apply_change,
            "Ready": self._ready,
            "SendAppendEntriesRequest": self._send_append,
            "SendAppendEntriesResponse": self._answer,
            "SendRequestVoteRequest": self._request_vote,
            "SendRequestVoteResponse": self._answer,
            "ReceiveAppendEntriesRequest": self._receive_append,
            "ReceiveAppendEntriesResponse": self._receive_acknowledgement,
            "ReceiveRequestVoteRequest": self._receive_vote_request,
            "ReceiveRequestVoteResponse": self._receive_vote,
        }

    # -- initial state -------------------------------------------------------------------------------------------------

    def _begin(self) -> set[int]:
        """Create the nodes in their initial state, and return the line numbers of the events that define that state."""
        beginning: dict[str, list[int]] = {}
        begun: set[str] = set()
        added: dict[str, int] = {}
        for number, event in enumerate(self._events, 1):
            node_id = event["nid"]
            if event["name"] not in _BEGINNING:
                begun.add(node_id)
            if node_id not in begun:
                beginning.setdefault(node_id, []).append(number)
            if event["name"] == "ChangeConf":
                for change in event["prop"]["cc"]["changes"][:1]:
                    if change["action"] != "RemoveServer":
                        added.setdefault(change["nid"], number)
        for node_id in sorted(begun | added.keys()):
            if node_id not in beginning:
                raise TraceError(f"node {node_id} has no initial state: its first line must be an InitState")
        for node_id, numbers in beginning.items():
            self._nodes[node_id] = _first_state(node_id, self._events[numbers[-1] - 1], Log(self._prefixes))
        if self._events:
            missing = self._nodes[self._events[0]["nid"]].voters - self._nodes.keys()
            if missing:
                raise TraceError(f"these initial voters do not appear in the trace: {', '.join(sorted(missing))}")
        for node in self._nodes.values():
            check_invariants(node, self._nodes)
        return {number for numbers in beginning.values() for number in numbers}

    def step(self, number: int, event: Mapping[str, Any]) -> None:
        """Execute the step for the next line. Raise TraceError if the specification does not allow it."""
        self._number = number
        name = event["name"]
        node = self._nodes[event["nid"]]
        if number not in self._beginning and name != "ReduceNextIndex":
            if name not in self._steps:
                raise TraceError(f"unknown event {name!r}")
            self._steps[name](node, event)
            check_invariants(node, self._nodes)
        self._last[node.id] = number

    # -- roles and terms -----------------------------------------------------------------------------------------------

    def _restart(self, node: Node, event: Mapping[str, Any]) -> None:
        node.restart()
        self._pending[node.id].clear()
        _same_state(node, event)

    def _become_follower(self, node: Node, event: Mapping[str, Any]) -> None:
        if self._follows_a_receipt(node, event):
            # This event was logged while the node was handling a message. The checker already processed that whole
            # message at the previous line.
            _same(node, event, "term", "role", "conf")
            self._check_intermediate_state(node, event)
            return
        if node.role not in (Roles.LEADER, Roles.CANDIDATE):
            raise TraceError(f"{node} becomes a follower without a reason")
        node.role = Roles.FOLLOWER
        _same_state(node, event)

    def _follows_a_receipt(self, node: Node, event: Mapping[str, Any]) -> bool:
        last = self._events[self._last[node.id] - 1]
        if not last["name"].startswith("Receive"):
            return False
        before, message, after = last["state"]["term"], last["msg"]["term"], event["state"]["term"]
        if before < message == after:
            return True
        same_term = before == message == after
        from_candidate = last["name"] == "ReceiveAppendEntriesRequest" and last["role"] == Roles.CANDIDATE
        return bool(same_term and from_candidate)

    def _check_intermediate_state(self, node: Node, event: Mapping[str, Any]) -> None:
        before = self._events[self._last[node.id] - 1]
        newer = before["state"]["term"] < event["state"]["term"]
        expected = NO_NODE if newer else before["state"]["vote"], before["state"]["commit"], before["log"]
        if expected != (traced := (event["state"]["vote"], event["state"]["commit"], event["log"])):
            raise TraceError(f"{node}: its vote, commit and log should be {expected}, not {traced}")

    def _become_candidate(self, node: Node, event: Mapping[str, Any]) -> None:
        if node.role == Roles.LEADER or node.id not in node.voters:
            raise TraceError(f"{node} cannot campaign: it is already the leader or is not a voter")
        if node.has_unapplied_change():
            raise TraceError(f"{node} campaigns with a committed but unapplied configuration change")
        node.term += 1
        node.role, node.vote = Roles.CANDIDATE, node.id
        node.granted.clear()
        node.answered.clear()
        _same_state(node, event)

    def _become_leader(self, node: Node, event: Mapping[str, Any]) -> None:
        if node.role != Roles.CANDIDATE:
            raise TraceError(f"{node} becomes leader without a campaign")
        if not node.granted <= node.voters or 2 * len(node.granted) <= len(node.voters):
            raise TraceError(f"{node} becomes leader with the votes of {sorted(node.granted)}, which is not a majority")
        node.role = Roles.LEADER
        node.match = collections.Counter({node.id: len(node.log)})
        _same_state(node, event)

    # -- the leader's log ----------------------------------------------------------------------------------------------

    def _replicate(self, node: Node, event: Mapping[str, Any]) -> None:
        _same_state(node, event)  # the event holds the state before the append
        node.must_lead()
        node.log.append((node.term, "value"))

    def _change(self, node: Node, event: Mapping[str, Any]) -> None:
        _same_state(node, event)
        node.must_lead()
        changes = event["prop"]["cc"]["changes"]
        if len(changes) != 1 or node.outgoing:
            raise TraceError(f"{node} changes more than one member, or a joint configuration")
        other, action = changes[0]["nid"], changes[0]["action"]
        alone = frozenset({other})
        if action == "AddNewServer" and other not in node.voters:
            config = node.voters | alone, node.learners
        elif action == "AddLearner" and other not in node.voters | node.learners:
            config = node.voters, node.learners | alone
        elif action == "RemoveServer" and other in node.voters | node.learners:
            config = node.voters - alone, node.learners - alone
        else:
            raise TraceError(f"{node} cannot apply {action} to node {other}")
        if node.pending_change:
            node.log.append((node.term, "refused"))  # the specification also appends a no-op entry
        else:
            node.log.append((node.term, config))
            node.pending_change = len(node.log)

    def _apply_change(self, node: Node, event: Mapping[str, Any]) -> None:
        _same_state(node, event)  # the event holds the configuration before the change
        change = node.last_committed_change()
        if change is None or node.outgoing:
            raise TraceError(f"{node} applies a configuration change, but none is committed")
        index, (voters, learners) = change
        newconf = event["prop"]["cc"]["newconf"]
        if frozenset(newconf) != voters:
            raise TraceError(f"{node} applies the configuration {newconf}, but entry {index} has {sorted(voters)}")
        node.voters, node.learners = voters, learners
        if node.role == Roles.LEADER and node.pending_change >= index:
            node.pending_change = 0

    def _commit(self, node: Node, event: Mapping[str, Any]) -> None:
        node.must_lead()
        matches = sorted((node.match[other] for other in node.voters), reverse=True)
        index = min(matches[len(matches) // 2], len(node.log)) if matches else 0
        if index and node.log.term(index) == node.term:
            node.commit = max(node.commit, index)
        _same_state(node, event)

    def _ready(self, node: Node, event: Mapping[str, Any]) -> None:
        _same_state(node, event)
        node.persist()
        self._messages += self._pending.pop(node.id, collections.Counter())

    # -- messages sent -------------------------------------------------------------------------------------------------

    def _make(self, key: _Key, event: Mapping[str, Any]) -> None:
        if key != _key(event["msg"]):
            raise TraceError(f"node {event['nid']} sends {_text(_key(event['msg']))}, but should send {_text(key)}")
        self._pending[event["nid"]][key] += 1

    def _send_append(self, node: Node, event: Mapping[str, Any]) -> None:
        message = event["msg"]
        _from(node, message["from"])
        node.must_lead()
        to, count = message["to"], message["entries"]
        if to == node.id or to not in node.voters | node.learners:
            raise TraceError(f"{node} sends entries to {to}, which is not another member")
        match message["type"]:
            case "MsgHeartbeat":
                key: _Key = ("heartbeat", node.id, to, node.term, 0, min(node.commit, node.match[to]))
            case "MsgSnap":
                if not 1 <= count <= node.commit:
                    raise TraceError(f"{node} sends a snapshot of {count} entries, but has committed {node.commit}")
                key = ("snapshot", node.id, to, node.term, 0, 0, count, count)
                self._entries[key] = node.log.entries(0, count)
            case "MsgApp":
                previous = message["index"]
                last = previous + count
                if not node.match[to] <= previous <= last <= len(node.log):
                    raise TraceError(
                        f"{node} sends entries {previous + 1} to {last}: its log ends at {len(node.log)}, and"
                        f" {to} has acknowledged {node.match[to]}"
                    )
                term = node.log.term(previous)
                key = ("app", node.id, to, node.term, previous, term, count, min(node.commit, last))
                self._entries[key] = node.log.entries(previous, last)
            case kind:
                raise TraceError(f"{node} cannot send {kind} as a request")
        self._make(key, event)
        _same_state(node, event)

    def _request_vote(self, node: Node, event: Mapping[str, Any]) -> None:
        message = event["msg"]
        _from(node, message["from"])
        self._check_vote_request(node, message["to"])
        self._make(("vote", node.id, message["to"], node.term, *node.log.last()), event)
        _same_state(node, event)

    @staticmethod
    def _check_vote_request(node: Node, to: str) -> None:
        if node.role != Roles.CANDIDATE or to not in (node.voters | node.learners) - node.answered:
            raise TraceError(f"{node} requests the vote of {to}, but is not a candidate or {to} has already responded")

    def _answer(self, node: Node, event: Mapping[str, Any]) -> None:
        message = event["msg"]
        _from(node, message["from"])
        key = _key(message)
        if message["to"] == node.id:
            if event["name"] == "SendRequestVoteResponse":
                self._check_vote_request(node, node.id)
                self._make(("voted", node.id, node.id, node.term, True), event)
            else:
                node.must_lead()
                self._make(("appended", "app", node.id, node.id, node.term, True, len(node.log)), event)
        elif not self._pending[node.id][key]:
            # The specification creates the response in the same step that receives the request.
            raise TraceError(f"{node} responds with {_text(key)}, but has received no such request")
        if event["name"] == "SendRequestVoteResponse" and message["to"] != node.id:
            # The event was logged before the node recorded its vote, so do not compare the vote.
            _same(node, event, "term", "commit", "role", "log", "conf")
        else:
            _same_state(node, event)

    # -- messages received ---------------------------------------------------------------------------------------------

    def _receive(self, node: Node, event: Mapping[str, Any]) -> _Key:
        message = event["msg"]
        if message["to"] != node.id:
            raise TraceError(f"{node} receives a message addressed to {message['to']}")
        _same_state(node, event)
        key = _key(message)
        if not self._messages[key]:
            raise TraceError(f"{node} receives {_text(key)}, which was not sent or was already received")
        self._messages[key] -= 1
        if message["term"] > node.term:
            node.term, node.role, node.vote = message["term"], Roles.FOLLOWER, NO_NODE
        return key

    def _reply(self, node: Node, *key: object) -> None:
        self._pending[node.id][key] += 1

    def _receive_vote_request(self, node: Node, event: Mapping[str, Any]) -> None:
        message = event["msg"]
        self._receive(node, event)
        sender = message["from"]
        up_to_date = (message["logTerm"], message["index"]) >= tuple(reversed(node.log.last()))
        granted = message["term"] == node.term and up_to_date and node.vote in (NO_NODE, sender)
        if granted:
            node.vote = sender
        self._reply(node, "voted", node.id, sender, node.term, granted)

    def _receive_vote(self, node: Node, event: Mapping[str, Any]) -> None:
        message = event["msg"]
        self._receive(node, event)
        if message["term"] == node.term:
            node.answered.add(message["from"])
            if not message["reject"]:
                node.granted.add(message["from"])

    def _receive_acknowledgement(self, node: Node, event: Mapping[str, Any]) -> None:
        message = event["msg"]
        self._receive(node, event)
        if message["term"] == node.term and message["type"] == "MsgAppResp" and not message["reject"]:
            node.match[message["from"]] = max(node.match[message["from"]], message["index"])

    def _receive_append(self, node: Node, event: Mapping[str, Any]) -> None:
        message = event["msg"]
        key = self._receive(node, event)
        kind, sender = str(key[0]), message["from"]
        previous, term = (0, 0) if kind == "heartbeat" else (message["index"], message["logTerm"])
        if message["term"] == node.term:
            if node.role == Roles.LEADER:
                raise TraceError(f"{node} and {sender} are both leaders")
            node.role = Roles.FOLLOWER
        if message["term"] < node.term or not node.log.matches(previous, term):
            self._reply(node, "appended", "app", node.id, sender, node.term, False)
            return
        last = previous + message["entries"]
        if previous < node.commit:
            # The entries are already in the log. A heartbeat carries no log position, so it also falls under this case.
            index = last if kind == "heartbeat" else node.commit
            if kind == "heartbeat":
                node.commit = max(node.commit, message["commit"])
        else:
            node.log.overwrite(previous, self._entries.get(key, []))
            index = last
            node.commit = max(node.commit, min(message["commit"] if kind != "snapshot" else last, last))
        if kind == "heartbeat":
            self._reply(node, "appended", kind, node.id, sender, node.term, True)
        else:
            self._reply(node, "appended", kind, node.id, sender, node.term, True, index)


def _first_state(node_id: str, event: Mapping[str, Any], log: Log) -> Node:
    voters = frozenset(event["prop"]["cc"]["newconf"] if event["name"] == "ApplyConfChange" else event["conf"][0])
    state = event["state"]
    node = Node(
        node_id, log, voters, term=state["term"], vote=state["vote"], role=event["role"], commit=state["commit"]
    )
    for _ in range(event["log"]):
        node.log.append((FIRST_TERM, (voters, frozenset())))
    node.persist()
    return node


def _key(message: Mapping[str, Any]) -> _Key:
    """Return the message fields that must match between the send event and the receive event."""
    common = message["from"], message["to"], message["term"]
    match message["type"]:
        case "MsgApp":
            return "app", *common, message["index"], message["logTerm"], message["entries"], message["commit"]
        case "MsgSnap":
            return "snapshot", *common, message["index"], message["logTerm"], message["entries"], message["entries"]
        case "MsgHeartbeat":
            return "heartbeat", *common, message["entries"], message["commit"]
        case "MsgAppResp":
            index = () if message["reject"] else (message["index"],)
            return "appended", "app", *common, not message["reject"], *index
        case "MsgHeartbeatResp":
            return "appended", "heartbeat", *common, not message["reject"]
        case "MsgVote":
            return "vote", *common, message["index"], message["logTerm"]
        case "MsgVoteResp":
            return "voted", *common, not message["reject"]
        case kind:
            raise TraceError(f"unknown message type {kind!r}")


def _text(key: _Key) -> str:
    return " ".join(map(str, key))


def _from(node: Node, sender: str) -> None:
    if sender != node.id:
        raise TraceError(f"{node} sends a message as {sender}")


def _same_state(node: Node, event: Mapping[str, Any]) -> None:
    _same(node, event, "term", "vote", "commit", "role", "log", "conf")


def _same(node: Node, event: Mapping[str, Any], *names: str) -> None:
    """Raise TraceError if the state recorded in a trace line differs from the checker's state for that node."""
    state, conf = event["state"], event["conf"]
    for name in names:
        traced: object = state[name] if name in state else event[name]
        match name:
            case "conf":
                traced = frozenset(conf[0]), frozenset(conf[1])
                found: object = node.voters, node.outgoing
            case "log":
                found = len(node.log)
            case _:
                found = getattr(node, name)
        if traced != found:
            raise TraceError(f"{node}: its {name} is {_plain(found)}, not {_plain(traced)}")


def _plain(value: object) -> object:
    return [sorted(part) for part in value] if isinstance(value, tuple) else value
