"""The state of a node in a trace, and the cross-node invariants from etcd's specification.

Each log position stores a prefix number alongside its entry. Two logs have the same number at a position if and only if
they are identical up to that position, so comparing two prefixes takes a single integer comparison.
"""

import bisect
import collections
import dataclasses
from collections.abc import Mapping
from typing import Final

__all__ = ["FIRST_TERM", "NO_NODE", "Entry", "Log", "Node", "Roles", "TraceError", "check_invariants"]

NO_NODE: Final = "0"
FIRST_TERM: Final = 1
"""The term of a node's initial entries."""

Configuration = tuple[frozenset[str], frozenset[str]]
"""Voters and learners."""
Entry = tuple[int, str | Configuration]
"""A log entry's term and content. The content is a configuration or a placeholder string."""


class Roles:
    """The role names used in a trace."""

    FOLLOWER: Final = "StateFollower"
    CANDIDATE: Final = "StateCandidate"
    LEADER: Final = "StateLeader"


class TraceError(Exception):
    """The specification does not allow the trace. The message says why."""


class Log:
    """A log's entries, starting at index 1.

    Each distinct log prefix is identified by a number. All logs in a trace share the ``numbers`` dict, which maps
    (number of a prefix, next entry) to the number of the extended prefix.
    """

    def __init__(self, numbers: dict[tuple[int, Entry], int]) -> None:
        self._numbers = numbers
        self._entries: list[Entry] = []
        self._terms: list[int] = []
        self._prefixes: list[int] = []

    def __len__(self) -> int:
        return len(self._entries)

    def append(self, entry: Entry) -> None:
        """Append an entry."""
        before = self._prefixes[-1] if self._prefixes else 0
        self._prefixes.append(self._numbers.setdefault((before, entry), len(self._numbers) + 1))
        self._entries.append(entry)
        self._terms.append(entry[0])

    def truncate(self, length: int) -> None:
        """Keep the first ``length`` entries."""
        del self._entries[length:], self._terms[length:], self._prefixes[length:]

    def overwrite(self, previous: int, entries: list[Entry]) -> None:
        """Store entries after index ``previous``. Existing entries are kept unless they conflict with a new one."""
        for index, entry in enumerate(entries, previous + 1):
            if index <= len(self) and self.term(index) != entry[0]:
                self.truncate(index - 1)
            if index > len(self):
                self.append(entry)

    def entries(self, after: int, last: int) -> list[Entry]:
        """Return the entries from index ``after`` (exclusive) to ``last`` (inclusive)."""
        return self._entries[after:last]

    def entry(self, index: int) -> Entry:
        """Return the entry at ``index``."""
        return self._entries[index - 1]

    def term(self, index: int) -> int:
        """Return the term of the entry at ``index``, or 0 for index 0."""
        return self._terms[index - 1] if index else 0

    def last(self) -> tuple[int, int]:
        """Return the index and the term of the last entry."""
        return len(self), self.term(len(self))

    def matches(self, index: int, term: int) -> bool:
        """Return whether the entry at the index has this term. Index 0 always matches."""
        return index == 0 or (index <= len(self) and self.term(index) == term)

    def prefix(self, index: int) -> int | None:
        """Return an ID for the log's contents up to ``index``, or None if the log is shorter.

        Two logs have the same ID if and only if they are identical up to that index.
        """
        if index == 0:
            return 0
        return self._prefixes[index - 1] if index <= len(self) else None

    def last_of_term(self, term: int) -> int:
        """Return the index of the last entry in a term, or 0 if there is none."""
        index = bisect.bisect_right(self._terms, term)
        return index if index and self._terms[index - 1] == term else 0

    def last_before_term(self, term: int, limit: int) -> int:
        """Return the highest index, at most ``limit``, whose entry has a term lower than ``term``."""
        return bisect.bisect_left(self._terms, term, 0, min(limit, len(self)))

    def same_term_up_to(self, other: Log) -> int:
        """Return the highest index at which both logs have an entry with the same term."""
        index = min(len(self), len(other))
        while index and self._terms[index - 1] != other._terms[index - 1]:
            index -= 1
        return index


@dataclasses.dataclass(slots=True)
class Node:
    """The state of one node in the specification."""

    id: str
    log: Log
    voters: frozenset[str]
    learners: frozenset[str] = frozenset()
    outgoing: frozenset[str] = frozenset()
    """Always empty, because no step in the specification enters a joint configuration."""
    term: int = 0
    vote: str = NO_NODE
    role: str = Roles.FOLLOWER
    commit: int = 0
    answered: set[str] = dataclasses.field(default_factory=set)
    granted: set[str] = dataclasses.field(default_factory=set)
    match: collections.Counter[str] = dataclasses.field(default_factory=collections.Counter)
    pending_change: int = 0
    durable: tuple[int, str, int, int, frozenset[str], frozenset[str]] = (0, NO_NODE, 0, 0, frozenset(), frozenset())
    """The term, vote, log length, commit index, voters and learners as of the last ``Ready``."""

    def __str__(self) -> str:
        return f"node {self.id}"

    def persist(self) -> None:
        """Make the current state durable."""
        self.durable = self.term, self.vote, len(self.log), self.commit, self.voters, self.learners

    def restart(self) -> None:
        """Revert to the durable state, as after a restart."""
        self.term, self.vote, length, self.commit, self.voters, self.learners = self.durable
        self.log.truncate(length)
        self.role, self.pending_change = Roles.FOLLOWER, 0
        self.answered, self.granted, self.match = set(), set(), collections.Counter()

    def must_lead(self) -> None:
        """Raise TraceError unless the node is the leader."""
        if self.role != Roles.LEADER:
            raise TraceError(f"only a leader may do this, but {self} is {self.role}")

    def last_committed_change(self) -> tuple[int, Configuration] | None:
        """Return the index and the content of the last committed configuration entry, or None."""
        for index in range(min(self.commit, len(self.log)), 0, -1):
            _, content = self.log.entry(index)
            if not isinstance(content, str):
                return index, content
        return None

    def has_unapplied_change(self) -> bool:
        """Return whether the last committed configuration has yet to be applied."""
        change = self.last_committed_change()
        return change is not None and change[1] != (self.voters, self.learners)


def check_invariants(node: Node, nodes: Mapping[str, Node]) -> None:
    """Raise TraceError if a node's new state violates an invariant, on its own or in combination with another node."""
    if node.role == Roles.LEADER and node.commit > node.durable[2]:
        raise TraceError(f"leader {node} has committed {node.commit} entries, but only {node.durable[2]} are durable")
    for other in nodes.values():
        _check_pair(node, other)
        _check_pair(other, node)
    for one in nodes.values():
        _check_majority(one, nodes)


def _check_pair(node: Node, other: Node) -> None:
    log, other_log = node.log, other.log
    committed = min(node.commit, other.commit)
    if log.prefix(committed) != other_log.prefix(committed):
        raise TraceError(f"{node} and {other} have committed different entries up to {committed}")
    index = log.same_term_up_to(other_log)
    if log.prefix(index) != other_log.prefix(index):
        raise TraceError(f"{node} and {other} have the same term at index {index}, but the entries before it differ")
    if tuple(reversed(log.last())) >= tuple(reversed(other_log.last())):
        _has_committed(node, other, other.commit)
    if node.role != Roles.LEADER:
        return
    if other.role == Roles.LEADER and other.term == node.term and other is not node:
        raise TraceError(f"{node} and {other} both lead term {node.term}")
    if log.last_of_term(node.term) < other_log.last_of_term(node.term):
        raise TraceError(f"{other} has more entries of term {node.term} than its leader {node}")
    _has_committed(node, other, other_log.last_before_term(node.term, other.commit))


def _has_committed(node: Node, other: Node, index: int) -> None:
    if node.log.prefix(index) != other.log.prefix(index):
        raise TraceError(f"{node} lacks entries that {other} has committed, up to {index}")


def _check_majority(node: Node, nodes: Mapping[str, Node]) -> None:
    """Check that every majority of the voters includes a node that has all of this node's committed entries."""
    prefix = node.log.prefix(node.commit)
    lacking = [voter for voter in node.voters if nodes[voter].log.prefix(node.commit) != prefix]
    if node.voters and 2 * len(lacking) > len(node.voters):
        raise TraceError(
            f"{node} has committed {node.commit} entries, but a majority lacks some of them: {sorted(lacking)}"
        )
