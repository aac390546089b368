"""Splits a history into partitions that can be checked independently, and simplifies each partition.

Linearizability is a local property (Herlihy & Wing 1990, theorem 1): a history is linearizable if each object's history
is. Here an object is a single key, or a set of keys linked by multi-key operations (P-compositionality; Horn & Kroening
2015).

Within a partition, each value is replaced by a small integer, its *value number*. Values that no condition on their key
can distinguish share a number. This does not change which orders are valid, because steps consist only of conditions
and constant writes, so they cannot observe any other difference. It does collapse many states into one, and it makes
operations with an unknown outcome interchangeable if no client read the values that they write.
"""

import dataclasses
import math
from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from replikv.store.entry import ABSENT
from replikv.testing.linearizability.forms import loose_form, strict_form
from replikv.testing.linearizability.history import Operation
from replikv.testing.linearizability.model import Condition, Model, Step

__all__ = ["Constraint", "Move", "Partition", "State", "split"]

type State = tuple[int, ...]
"""The map's contents during the search: for each key of the partition, the small integer that stands for its value."""

_ABSENT: Final = 0
_OTHER: Final = 1
"""The value number for all values that the operations' conditions cannot tell apart, such as values nobody reads."""


class Constraint(NamedTuple):
    """A condition on the key at index ``position``: its value number must be in ``numbers``.

    If ``negated`` is true, the value number must not be in ``numbers``.
    """

    position: int
    numbers: frozenset[int]
    negated: bool


class Move(NamedTuple):
    """A :class:`Step` in which each value is replaced by its value number, the small integer that stands for it.

    Equal moves have the same effect.
    """

    constraints: tuple[Constraint, ...]
    writes: tuple[tuple[int, int], ...]
    """The writes, each as a pair of the key's index in the partition and the number that stands for the new value."""
    adds: tuple[int, int] | None
    """For an increment, the key's index in the partition and the amount to add."""

    def written(self) -> set[int]:
        """Return the keys that this move changes, as indexes into the partition's keys."""
        return {position for position, _ in self.writes} | ({self.adds[0]} if self.adds else set())

    def read(self) -> set[int]:
        """Return the keys that this move depends on, as indexes into the partition's keys."""
        return {constraint.position for constraint in self.constraints} | ({self.adds[0]} if self.adds else set())


class ModeledOperation(NamedTuple):
    """An operation together with its possible effects."""

    operation: Operation
    steps: tuple[Step, ...]

    def keys(self) -> Iterable[str]:
        for step in self.steps:
            yield from (condition.key for condition in step.requires)
            yield from step.writes
            if step.adds:
                yield step.adds[0]


def split(history: Iterable[Operation], model: Model) -> list[Partition]:
    """Return the partitions of a history, smallest first.

    Raises ValueError if the model rejects an operation.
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
            raise ValueError(f"the model returned 'adds' for {operation}; an ok operation must use 'writes' instead")
        # An operation with an unknown outcome may never take effect, so its read-only steps constrain nothing.
        if operation.status == "unknown":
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
    """The operations of one partition, sorted by call time and preprocessed for the search."""

    def __init__(self, group: Sequence[ModeledOperation]) -> None:
        keys = dict.fromkeys(key for modeled in group for key in modeled.keys())  # noqa: SIM118  # not a dict
        positions = {key: position for position, key in enumerate(keys)}
        self.keys: Final = tuple(keys)
        ordered = sorted(group, key=lambda modeled: modeled.operation.called)
        values = _Values(positions, ordered)
        self.values: Final = values
        self.known: Final = [modeled for modeled in ordered if modeled.operation.status == "ok"]
        self.moves: Final = [[values.move(step) for step in modeled.steps] for modeled in self.known]
        """``moves[i]`` lists the possible effects of the successful operation ``known[i]``."""
        self.called: Final = [modeled.operation.called for modeled in self.known]
        """The call times of the successful operations, in ascending order."""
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
        """For each operation with an unknown outcome, a bit mask that identifies the previous equivalent operation.

        The mask is 0 if there is none. Two operations with an unknown outcome are equivalent if they have the same
        possible effects. Either can take effect at any time after its call, so the search can always use the earlier
        one first."""

    def initial(self) -> State:
        """Return the state of the empty map."""
        return (_ABSENT,) * len(self.keys)


class _Observability:
    """Tracks which stored values the reads and comparisons in one part of the history can tell apart."""

    def __init__(self, constraints: Iterable[Constraint]) -> None:
        self._among: dict[int, set[int]] = defaultdict(set)
        self._not_among: dict[int, set[frozenset[int]]] = defaultdict(set)
        for position, numbers, negated in constraints:
            if negated:
                self._not_among[position].add(numbers)
            else:
                self._among[position] |= numbers

    def is_observable(self, move: Move, values: _Values) -> bool:
        """Return whether ``move``, a possible effect of an operation with an unknown outcome, can affect the verdict.

        An operation that cannot affect the verdict can be dropped from the history.

        Proof: take a valid order that contains the operation, and remove the operation. The value that it writes
        satisfies no condition on its key, so no operation between it and the next write to that key can have such a
        condition. All of those operations therefore remain valid. (Values need not be unique. If they are, this rule
        drops the writes that no client read.)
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
    """Groups the key's possible values by Python's ``==``, so that 1, 1.0 and True share one entry, for example.

    Each entry maps a :func:`loose_form` to the numbers that stand for the values in that group."""


class _Values:
    """Assigns a value number to each distinguishable value."""

    def __init__(self, positions: Mapping[str, int], group: Sequence[ModeledOperation]) -> None:
        self._positions = positions
        self._numbers: dict[Hashable, int] = {ABSENT: _ABSENT}
        self.ints: Final[dict[int, int]] = {}
        """For each interned value that is an integer, maps its id to that integer."""
        self.added: Final[set[int]] = set()
        """The indexes of the keys that may be changed by an increment whose outcome is unknown.

        For these keys, the search distinguishes every integer value."""
        self._seen: dict[str, _DistinctValues] = defaultdict(_DistinctValues)
        steps = [step for modeled in group for step in modeled.steps]
        self.added.update(positions[step.adds[0]] for step in steps if step.adds)
        for key, relation, value in (condition for step in steps for condition in step.requires):
            self._distinguish(key, value)
            if relation != "is":
                self._seen[key].loose.add(loose_form(value))
            if positions[key] in self.added and isinstance(value, int | float) and value == value // 1:
                # The result of an increment is an int, but it can satisfy a condition that compares with 3.0 or true.
                self._distinguish(key, int(value))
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
        number = self._numbers.setdefault(form, len(self._numbers) + 1)  # 0 and 1 are reserved
        if isinstance(form, tuple) and form[0] is int:
            self.ints[number] = form[1]
        return number

    def sum(self, number: int, by: int) -> int | None:
        """Return the value number that results from adding ``by``, or None if the current value is not an integer."""
        base = 0 if number == _ABSENT else self.ints.get(number)
        return None if base is None else self._number((int, base + by))

    def move(self, step: Step) -> Move:
        """Convert a step into a move by replacing its values with value numbers."""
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
