"""Searches for a valid order of a partition's operations.

This is an iterative version of the Wing & Gong (1993) algorithm, with Lowe's cache (2017). An operation is *known* if
it succeeded, *unknown* if its outcome is unknown, and *placed* once it has been added to the order.

A configuration is a set of placed operations and the resulting state. The search visits each configuration only once
(Lowe). Any remaining operation can come next if it was called before the earliest return among the remaining operations
(Wing & Gong). Because operations are sorted by call time, a set can be stored as a *base* index, before which every
operation is placed, plus a bit mask for the rest. The mask is short when few operations are concurrent. Its zero bits
replace the original algorithm's linked list of events.

Four rules speed up the search without missing a valid order:

1. **Read-only operations are placed as soon as their conditions hold.** Any valid order that has them later remains
   valid if they are moved up.
2. **Unknown operations are placed only when needed.** They have no return time, so each can be delayed until the next
   operation that depends on it, or omitted if there is none. A single-key unknown operation is needed only immediately
   before an operation whose condition it makes true. Otherwise the order is also valid without it: if the next
   operation writes the key, its constant write produces the same state, and if not, the unknown operation can be moved
   after it. The search therefore looks for chains of unknown operations only when an operation is blocked, working
   backwards from the values that the operation requires. A multi-key unknown operation can have a partially visible
   effect, so it is tried before every operation that it does not commute with.
3. **Using fewer unknown operations is better.** Suppose that two configurations have the same known operations and the
   same state, and that one has used a subset of the other's unknown operations. Then any continuation of the larger
   configuration is also a continuation of the smaller. Unknown operations with the same effect are used in call order.
4. **No operation may become impossible.** A move must not overwrite a value that a remaining operation requires, if no
   remaining operation can write that value again. Nor may it write such a value if another operation that must come
   first would overwrite it. This rule is only a lookahead, but with unique values it decides almost every history (the
   zones of Gibbons & Korach 1997).
"""

import dataclasses
import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from replikv.testing.linearizability.partition import Constraint, Move, Partition, State

__all__ = ["OutOfTimeError", "Placement", "Search", "Stranded"]

_STEPS_PER_TIME_CHECK: Final = 256
"""The number of search steps between deadline checks. A step takes about 10 µs."""


class OutOfTimeError(Exception):
    """The search timed out."""


class Stranded(NamedTuple):
    """A successful operation (``reader``) that can no longer be added to the order.

    The operation requires a value that another operation (``overwriter``) replaces.
    """

    reader: int
    position: int
    number: int
    overwriter: int


@dataclasses.dataclass(slots=True, eq=False)
class Placement:
    """A node of the search tree: the operations that have been put in order so far, and the resulting state."""

    parent: Placement | None
    base: int
    """The index below which every successful operation has already been added to the order."""
    mask: int
    """A bit mask in which bit i is set if the successful operation at ``base + i`` has been added to the order.

    When the search enters this node, it advances ``base`` until bit 0 is clear."""
    state: State
    used: int
    """A bit mask over the operations with an unknown outcome. Bit i is set if operation i has taken effect."""
    placed: list[tuple[bool, int, int]]
    """The operations that this search node appends to its parent's order.

    Each item is a tuple: (whether the outcome is known, the operation's index, the index of the chosen effect)."""
    following: Iterator[Placement] = dataclasses.field(default_factory=lambda: iter(()))

    def count(self) -> int:
        """Return the number of successful operations that have been added to the order."""
        return self.base + self.mask.bit_count()

    def is_placed(self, index: int) -> bool:
        """Return whether the successful operation at ``index`` has been added to the order."""
        return index < self.base or bool(self.mask >> (index - self.base) & 1)

    def path(self) -> list[tuple[bool, int, int]]:
        """Return the order built so far, from the first operation to the last."""
        parts = []
        node: Placement | None = self
        while node is not None:
            parts.append(node.placed)
            node = node.parent
        return [item for part in reversed(parts) for item in part]


class Search:
    """A search for a valid order of one partition's operations.

    If ``before`` is given, ``before[i]`` is the index of the successful operation that must precede successful
    operation i, or -1 if there is none. ``check_time`` is called periodically and can abort the search by raising an
    exception.
    """

    def __init__(
        self, partition: Partition, check_time: Callable[[], None], before: Sequence[int] | None = None
    ) -> None:
        self._partition = partition
        self._check_time = check_time
        self._before = before
        self._called = [*partition.called, math.inf]
        self._returned = partition.returned
        self._read_only = [all(not move.writes for move in moves) for moves in partition.moves]
        self._visited: dict[tuple[int, int, State], list[int]] = {}
        self._steps = 0
        self._enablers = _EnablerIndex(partition)
        self._required = _RequiredValues(partition)
        self.deepest = Placement(None, 0, 0, partition.initial(), 0, [])
        """The configuration with the longest order found so far. The first one found wins a tie."""

    def run(self) -> bool:
        """Return whether a valid order of all successful operations exists."""
        root = Placement(None, 0, 0, self._partition.initial(), 0, [])
        path = [root] if self._enter(root) else []
        while path:
            if path[-1].base == len(self._returned):
                return True
            following = next(path[-1].following, None)
            if following is None:
                path.pop()
            elif self._enter(following):
                path.append(following)
        return False

    def candidates(self, node: Placement) -> list[int]:
        """Return the successful operations whose call and return times allow them to come next, sorted by call time."""
        found: list[int] = []
        horizon = math.inf
        free = ~node.mask
        while True:
            bit = free & -free
            index = node.base + bit.bit_length() - 1
            if self._called[index] > horizon or index == len(self._returned):
                return found
            found.append(index)
            horizon = min(horizon, self._returned[index])
            free ^= bit

    def stranded(self, node: Placement, index: int, state: State, used: int) -> Stranded | None:
        """Look ahead for a dead end, assuming that operation ``index`` comes next and produces ``state``.

        Return an operation that could then never be added to the order, or None if none is found.
        """
        others: list[int] | None = None
        for position, (old, new) in enumerate(zip(node.state, state, strict=True)):
            if old == new:
                continue
            reader = self._required.stranded_reader(node, index, position, old, used)
            if reader is not None:
                return Stranded(reader, position, old, index)
            reader = self._required.stranded_reader(node, index, position, new, used)
            if reader is not None:
                others = others or [other for other in self.candidates(node) if other != index]
                for other in others:
                    if self._returned[other] < self._called[reader] and position in self._required.overwritten[other]:
                        return Stranded(reader, position, new, other)
        return None

    def must_wait(self, node: Placement, index: int) -> int | None:
        """Return the operation that must precede operation ``index`` but is not in the order yet, or None."""
        if self._before is None or self._before[index] < 0 or node.is_placed(self._before[index]):
            return None
        return self._before[index]

    # -- search steps --------------------------------------------------------------------------------------------------

    def _enter(self, node: Placement) -> bool:
        """Add any eligible read-only operations to a search node. Return False if the node was already explored."""
        self._count_step()
        candidates = self._place_read_only(node)
        if node.count() > self.deepest.count():
            self.deepest = node
        key = (node.base, node.mask, node.state)
        earlier = self._visited.setdefault(key, [])
        if any(used & node.used == used for used in earlier):
            return False
        earlier.append(node.used)
        node.following = self._successors(node, candidates)
        return True

    def _place_read_only(self, node: Placement) -> list[int]:
        """Extend the order with every read-only operation whose conditions hold, and advance ``node.base``.

        Return the remaining operations that could come next.
        """
        while True:
            candidates = self.candidates(node)
            before = len(node.placed)
            for index in candidates:
                if self._read_only[index]:
                    for number, move in enumerate(self._partition.moves[index]):
                        if _holds(move.constraints, node.state):
                            node.mask |= 1 << (index - node.base)
                            node.placed.append((True, index, number))
                            break
            ones = (~node.mask & (node.mask + 1)).bit_length() - 1
            node.mask >>= ones
            node.base += ones
            if len(node.placed) == before:
                return candidates

    def _successors(self, node: Placement, candidates: list[int]) -> Iterator[Placement]:
        horizon = min((self._returned[index] for index in candidates), default=math.inf)
        hard: list[tuple[int, int, Move]] = []
        for index in sorted(candidates, key=self._returned.__getitem__):
            if self.must_wait(node, index) is not None:
                continue
            for number, move in enumerate(self._partition.moves[index]):
                if not _holds(move.constraints, node.state):
                    hard.append((index, number, move))
                    continue
                if self._enablers.of(move).any_multi_key:
                    hard.append((index, number, move))
                after = write_move(move, node.state)
                if self.stranded(node, index, after, node.used) is None:
                    yield self._place(node, index, number, after, node.used, [])
        for index, number, move in hard:
            for state, used, chain in self._chains(node, move, horizon):
                after = write_move(move, state)
                if self.stranded(node, index, after, used) is None:
                    yield self._place(node, index, number, after, used, chain)

    def _place(
        self, node: Placement, index: int, number: int, state: State, used: int, chain: list[tuple[bool, int, int]]
    ) -> Placement:
        mask = node.mask | 1 << (index - node.base)
        return Placement(node, node.base, mask, state, used, [*chain, (True, index, number)])

    def _chains(
        self, node: Placement, target: Move, horizon: float
    ) -> Iterator[tuple[State, int, list[tuple[bool, int, int]]]]:
        """Yield sequences of unknown-outcome operations that make the conditions of ``target`` true, shortest first."""
        enablers = self._enablers.of(target)
        partition = self._partition
        usable = [index for index in enablers.indices if partition.unknown_called[index] <= horizon]
        queue: deque[tuple[State, int, list[tuple[bool, int, int]]]] = deque([(node.state, node.used, [])])
        reached: dict[State, list[int]] = {node.state: [node.used]}
        while queue:
            state, used, chain = queue.popleft()
            self._count_step()
            for index in usable:
                bit, twin = 1 << index, partition.twins[index]
                if used & bit or (twin and not used & twin):
                    continue
                for number, move in enumerate(partition.unknown_moves[index]):
                    after = self._move_unknown(move, state)
                    if after is None:
                        continue
                    others = reached.setdefault(after, [])
                    if any(other & (used | bit) == other for other in others):
                        continue
                    others.append(used | bit)
                    longer = [*chain, (False, index, number)]
                    complete = _holds(target.constraints, after)
                    if complete:
                        yield after, used | bit, longer
                    if not complete or enablers.any_multi_key:
                        queue.append((after, used | bit, longer))

    def _move_unknown(self, move: Move, state: State) -> State | None:
        """Return the state after applying ``move``, a possible effect of an operation whose outcome is unknown.

        Return None if the move cannot be applied or changes nothing.
        """
        if move.adds is not None:
            position, by = move.adds
            total = self._partition.values.sum(state[position], by)
            return (
                None
                if total is None or total == state[position]
                else (*state[:position], total, *state[position + 1 :])
            )
        if not _holds(move.constraints, state):
            return None
        after = write_move(move, state)
        return None if after == state else after

    def _count_step(self) -> None:
        self._steps += 1
        if self._steps % _STEPS_PER_TIME_CHECK == 0:
            self._check_time()


def _holds(constraints: Sequence[Constraint], state: State) -> bool:
    for position, numbers, negated in constraints:  # noqa: SIM110  # hot path: a generator takes twice as long
        if (state[position] in numbers) is negated:
            return False
    return True


def write_move(move: Move, state: State) -> State:
    """Return the state after applying a move. The move must not be an increment, and its conditions must hold."""
    if not move.writes:
        return state
    after = list(state)
    for position, number in move.writes:
        after[position] = number
    return tuple(after)


# -- operations that enable or require a value -------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True, slots=True)
class _Enablers:
    indices: tuple[int, ...]
    any_multi_key: bool
    """Whether any of these operations involves more than one key."""


class _EnablerIndex:
    """Finds the operations with an unknown outcome that can make a move's conditions true.

    An operation may do so directly, or by enabling another operation with an unknown outcome.
    """

    def __init__(self, partition: Partition) -> None:
        self._partition = partition
        self._memo: dict[Move, _Enablers] = {}
        self._writers: dict[tuple[int, int], list[int]] = defaultdict(list)
        self._single_key: dict[int, list[int]] = defaultdict(list)
        """Maps each key's index to the unknown-outcome operations that involve only that key."""
        self._adders: dict[int, list[int]] = defaultdict(list)
        self._multi_key: dict[int, tuple[set[int], set[int]]] = {}
        """Maps each multi-key operation with an unknown outcome to two sets of key indexes: (read, written)."""
        for index, moves in enumerate(partition.unknown_moves):
            read = set[int]().union(*(move.read() for move in moves))
            written = set[int]().union(*(move.written() for move in moves))
            if len(read | written) > 1:
                self._multi_key[index] = (read, written)
                continue
            (position,) = read | written
            self._single_key[position].append(index)
            for move in moves:
                if move.adds:
                    self._adders[position].append(index)
                for write in move.writes:
                    self._writers[write].append(index)

    def of(self, target: Move) -> _Enablers:
        """Return the operations with an unknown outcome that can help make the conditions of ``target`` true."""
        found = self._memo.get(target)
        if found is None:
            found = self._memo[target] = self._find(target)
        return found

    def _find(self, target: Move) -> _Enablers:
        if not self._multi_key and not target.constraints:
            return _Enablers((), False)
        chosen: set[int] = set()
        pending = [target]
        read: set[int] = set()
        written: set[int] = set()
        seen: set[Constraint] = set()
        while pending:
            for move in pending:
                read |= move.read()
                written |= move.written()
            enabling = {
                index
                for index, (reads, writes) in self._multi_key.items()
                if writes & (read | written) or reads & written
            }
            for constraint in {constraint for move in pending for constraint in move.constraints} - seen:
                seen.add(constraint)
                enabling |= self._single_key_for(constraint)
            pending = [move for index in enabling - chosen for move in self._partition.unknown_moves[index]]
            chosen |= enabling
        return _Enablers(tuple(sorted(chosen)), not chosen.isdisjoint(self._multi_key))

    def _single_key_for(self, constraint: Constraint) -> set[int]:
        if constraint.negated or self._adders.get(constraint.position):
            return set(self._single_key.get(constraint.position, ()))
        return {
            index for number in constraint.numbers for index in self._writers.get((constraint.position, number), ())
        }


class _RequiredValues:
    """An index from each value to the successful operations that require it and the operations that can write it."""

    def __init__(self, partition: Partition) -> None:
        self._values = partition.values
        self._readers: dict[tuple[int, int], list[int]] = defaultdict(list)
        """Maps (key index, value number) to the successful operations that require that value, in ascending order."""
        self._writers: dict[tuple[int, int], list[int]] = defaultdict(list)
        """Maps (key index, value number) to the successful operations that can write that value, in ascending order."""
        self._unknown_writers: dict[tuple[int, int], int] = defaultdict(int)
        """Maps (key index, value number) to a bit mask of the unknown-outcome operations that can write that value."""
        self.overwritten: Final = [set.intersection(*(move.written() for move in moves)) for moves in partition.moves]
        """For each successful operation, the indexes of the keys that all of its possible effects write."""
        for index, moves in enumerate(partition.moves):
            for write in {write for move in moves for write in move.writes}:
                self._writers[write].append(index)
            if len(moves) == 1:
                for constraint in moves[0].constraints:
                    if not constraint.negated and len(constraint.numbers) == 1:
                        self._readers[constraint.position, next(iter(constraint.numbers))].append(index)
        for index, moves in enumerate(partition.unknown_moves):
            for write in {write for move in moves for write in move.writes}:
                self._unknown_writers[write] |= 1 << index

    def stranded_reader(self, node: Placement, index: int, position: int, number: int, used: int) -> int | None:
        """Return the last remaining operation that requires the key at ``position`` to have the value ``number``.

        Return None if there is no such operation, or if an operation after ``index`` could write that value again.
        """
        readers = self._readers.get((position, number))
        if readers is None or position in self._values.added:
            return None
        waiting = _last_unplaced(readers, node, index)
        if waiting is None or self._unknown_writers.get((position, number), 0) & ~used:
            return None
        return waiting if _last_unplaced(self._writers.get((position, number), ()), node, index) is None else None


def _last_unplaced(indices: Sequence[int], node: Placement, apart_from: int) -> int | None:
    """Return the last operation in the sorted ``indices`` that is not in the order yet, or None if there is none.

    The operation ``apart_from`` is ignored.
    """
    for index in reversed(indices):
        if index < node.base:
            return None
        if index != apart_from and not node.is_placed(index):
            return index
    return None
