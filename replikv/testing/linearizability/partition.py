"""Splits a history into partitions that can be checked separately, and simplifies each of them.

Linearizability is local (Herlihy & Wing 1990, theorem 1): a history is linearizable if the history of each object is.
An object here is a key, or a set of keys that operations have in common (P-compositionality; Horn & Kroening 2015).

Within a partition, small ints replace the values. Values that no condition on their key can distinguish get the same
int. This does not change which orders are possible: steps are conditions and constant writes, so they cannot see a
difference that no condition sees. It merges many states into one. Unknown operations that write values which no client
has read become equal, too.
"""

from __future__ import annotations

import dataclasses
import math
from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from replikv.store.entry import ABSENT
from replikv.testing.linearizability.forms import loose_form, strict_form
from replikv.testing.linearizability.history import Operation
from replikv.testing.linearizability.model import Condition, Model, Step

__all__ = ["Constraint", "Move", "Partition", "State", "split"]

State: TypeAlias = tuple[int, ...]
"""The number of each key's value, by the key's place in the partition."""

_ABSENT: Final = 0
_OTHER: Final = 1
"""Any value that no condition on its key can distinguish from others."""


class Constraint(NamedTuple):
    """A condition: the value at a place is, or is not, among these numbers."""

    position: int
    numbers: frozenset[int]
    negated: bool


class Move(NamedTuple):
    """A :class:`Step` with numbers for values. Equal moves have the same effect."""

    constraints: tuple[Constraint, ...]
    writes: tuple[tuple[int, int], ...]
    """(place, number)"""
    adds: tuple[int, int] | None
    """(place, int)"""

    def written(self) -> set[int]:
        """Return the places that the move changes."""
        return {position for position, _ in self.writes} | ({self.adds[0]} if self.adds else set())

    def read(self) -> set[int]:
        """Return the places that the move depends on."""
        return {constraint.position for constraint in self.constraints} | ({self.adds[0]} if self.adds else set())


class ModeledOperation(NamedTuple):
    """An operation, and its possible effects."""

    operation: Operation
    steps: tuple[Step, ...]

    def keys(self) -> Iterable[str]:
        for step in self.steps:
            yield from (condition.key for condition in step.requires)
            yield from step.writes
            if step.adds:
                yield step.adds[0]


def split(history: Iterable[Operation], model: Model) -> list[Partition]:
    """Return the partitions of a history, the smallest first.

    Raises ValueError for an operation that the model does not accept.
    """
    parent: dict[str, str] = {}

    def find(key: str) -> str:
        root = key
        while (above := parent.setdefault(root, root)) != root:
            root = above
        while parent[key] != root:
            parent[key], key = root, parent[key]
        return root

    everything: list[tuple[ModeledOperation, str]] = []
    for operation in history:
        if operation.status == "fail":
            continue
        steps = model(operation)
        if operation.status == "ok" and any(step.adds for step in steps):
            raise ValueError(f"the model returns an addition for {operation}: an ok operation needs the written value")
        if operation.status == "unknown":  # it may never take effect, so a step without a change adds nothing
            steps = [step for step in steps if step.writes or step.adds]
        modeled = ModeledOperation(operation, tuple(steps))
        keys = list(modeled.keys())
        for key in keys:
            parent[find(key)] = find(keys[0])
        if keys:
            everything.append((modeled, keys[0]))
    groups: dict[str, list[ModeledOperation]] = defaultdict(list)
    for modeled, key in everything:
        groups[find(key)].append(modeled)
    return [Partition(group) for group in sorted(groups.values(), key=len)]


class Partition:
    """The operations of one partition, in the order of their calls, prepared for the search."""

    def __init__(self, group: Sequence[ModeledOperation]) -> None:
        keys = dict.fromkeys(key for modeled in group for key in modeled.keys())  # noqa: SIM118  # not a dict
        positions = {key: position for position, key in enumerate(keys)}
        self.keys: Final = tuple(keys)
        ordered = sorted(group, key=lambda modeled: modeled.operation.called)
        values = _Values(positions, ordered)
        self.values: Final = values
        self.known: Final = [modeled for modeled in ordered if modeled.operation.status == "ok"]
        self.moves: Final = [[values.move(step) for step in modeled.steps] for modeled in self.known]
        """The possible moves of known[i]."""
        self.called: Final = [modeled.operation.called for modeled in self.known]
        """In ascending order."""
        self.returned: Final = [_returned(modeled.operation) for modeled in self.known]

        constraints = {constraint for moves in self.moves for move in moves for constraint in move.constraints}
        unknown = [modeled for modeled in ordered if modeled.operation.status == "unknown"]
        moves = [[values.move(step) for step in modeled.steps] for modeled in unknown]
        constraints.update(constraint for each in moves for move in each for constraint in move.constraints)
        observability = _Observability(constraints)
        seen = [any(observability.is_observable(move, values) for move in each) for each in moves]
        self.unknown: Final = [modeled for modeled, kept in zip(unknown, seen, strict=True) if kept]
        self.unknown_moves: Final = [each for each, kept in zip(moves, seen, strict=True) if kept]
        self.unknown_called: Final = [modeled.operation.called for modeled in self.unknown]
        self.twins: Final = _twins(self.unknown_moves)
        """For unknown[i]: the bit of the latest earlier operation with the same moves, 0 if there is none. Both stay
        possible after their calls, so the search can always take the earlier one first."""

    def initial(self) -> State:
        """Return the state of the empty map."""
        return (_ABSENT,) * len(self.keys)


class _Observability:
    """The values that the conditions of a partition can distinguish."""

    def __init__(self, constraints: Iterable[Constraint]) -> None:
        self._among: dict[int, set[int]] = defaultdict(set)
        self._not_among: dict[int, set[frozenset[int]]] = defaultdict(set)
        for position, numbers, negated in constraints:
            if negated:
                self._not_among[position].add(numbers)
            else:
                self._among[position] |= numbers

    def is_observable(self, move: Move, values: _Values) -> bool:
        """Return whether an unknown operation with this move can make a difference. If not, it is left out.

        Proof: take an order that contains the operation, and remove it. The value that it writes meets no condition on
        its key, so no operation between it and the next write of the key has one. All of them stay possible. (Values
        need not be unique. Where they are, this leaves out values that no client has read.)
        """
        if move.adds is not None:
            return move.adds[0] in self._among or move.adds[0] in self._not_among
        return any(
            number in self._among.get(position, ())
            or any(number not in numbers for numbers in self._not_among.get(position, ()))
            or position in values.added
            for position, number in move.writes
        )


def _returned(operation: Operation) -> float:
    return math.inf if operation.returned is None else operation.returned


def _twins(moves: Sequence[Sequence[Move]]) -> list[int]:
    latest: dict[tuple[Move, ...], int] = {}
    twins = []
    for index, each in enumerate(moves):
        twins.append(latest.get(tuple(each), 0))
        latest[tuple(each)] = 1 << index
    return twins


@dataclasses.dataclass(slots=True)
class _DistinctValues:
    """The values of one key that conditions can distinguish."""

    strict: set[Hashable] = dataclasses.field(default_factory=set)
    loose: set[Hashable] = dataclasses.field(default_factory=set)
    equal: dict[Hashable, set[int]] = dataclasses.field(default_factory=lambda: defaultdict(set))
    """Loose form -> the numbers of all values of this form that the key can have."""


class _Values:
    """Assigns numbers to values."""

    def __init__(self, positions: Mapping[str, int], group: Sequence[ModeledOperation]) -> None:
        self._positions = positions
        self._numbers: dict[Hashable, int] = {ABSENT: _ABSENT}
        self.ints: Final[dict[int, int]] = {}
        """Number -> the int value that it stands for."""
        self.added: Final[set[int]] = set()
        """Places that an unknown increment may change. Every int value there has its own number."""
        self._seen: dict[str, _DistinctValues] = defaultdict(_DistinctValues)
        steps = [step for modeled in group for step in modeled.steps]
        self.added.update(positions[step.adds[0]] for step in steps if step.adds)
        for key, relation, value in (condition for step in steps for condition in step.requires):
            self._distinguish(key, value)
            if relation != "is":
                self._seen[key].loose.add(loose_form(value))
            if positions[key] in self.added and isinstance(value, int | float) and value == value // 1:
                self._distinguish(key, int(value))  # a sum may match a condition on 3.0 or true
        for key, value in (item for step in steps for item in step.writes.items()):
            if self._is_distinguishable(key, value):
                self._distinguish(key, value)

    def _is_distinguishable(self, key: str, value: Any) -> bool:
        seen = self._seen[key]
        return (
            value is ABSENT
            or (type(value) is int and self._positions[key] in self.added)
            or strict_form(value) in seen.strict
            or loose_form(value) in seen.loose
        )

    def _distinguish(self, key: str, value: Any) -> None:
        seen = self._seen[key]
        form = strict_form(value)
        seen.strict.add(form)
        seen.equal[loose_form(value)].add(self._number(form))

    def _number(self, form: Hashable) -> int:
        number = self._numbers.setdefault(form, len(self._numbers) + 1)  # 0 and 1 have their meaning
        if isinstance(form, tuple) and form[0] is int:
            self.ints[number] = form[1]
        return number

    def sum(self, number: int, by: int) -> int | None:
        """Return the number of the value increased by ``by``, or None if the value is not an int."""
        base = 0 if number == _ABSENT else self.ints.get(number)
        return None if base is None else self._number((int, base + by))

    def move(self, step: Step) -> Move:
        """Translate a step into numbers."""
        return Move(
            tuple(self._constraint(condition) for condition in step.requires),
            tuple((self._positions[key], self._written(key, value)) for key, value in step.writes.items()),
            (self._positions[step.adds[0]], step.adds[1]) if step.adds else None,
        )

    def _constraint(self, condition: Condition) -> Constraint:
        key, relation, value = condition
        if relation == "is":
            return Constraint(self._positions[key], frozenset({self._number(strict_form(value))}), False)
        return Constraint(self._positions[key], frozenset(self._seen[key].equal[loose_form(value)]), relation == "!=")

    def _written(self, key: str, value: Any) -> int:
        return self._number(strict_form(value)) if self._is_distinguishable(key, value) else _OTHER
