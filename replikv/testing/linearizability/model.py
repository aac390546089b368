"""The effect of operations on the map: conditions, and the values that they write.

Every operation with a known answer can be written as *guarded constant writes*: the conditions under which it gets this
answer, and the values that the map has afterwards. An increment to 5, for example, found 4 and wrote 5. The checker
knows only this form, not the operations. A model of your own translates other operations into it.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from replikv.store.entry import ABSENT
from replikv.testing.linearizability.forms import strict_form
from replikv.testing.linearizability.history import Operation

__all__ = ["Condition", "Model", "Relation", "Step", "register_map"]

Relation: TypeAlias = Literal["is", "==", "!="]
"""``is``: the same JSON value of the same type (true is not 1). ``==`` and ``!=``: Python's equality, which
``compare_and_set`` uses (True == 1 == 1.0). ABSENT equals only itself."""


class Condition(NamedTuple):
    """A comparison of one key's value with another value."""

    key: str
    relation: Relation
    value: Any


@dataclasses.dataclass(frozen=True, slots=True)
class Step:
    """One possible effect of an operation: if all conditions hold, the keys get these values."""

    requires: tuple[Condition, ...] = ()
    writes: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """Key -> value, ABSENT to remove it."""
    adds: tuple[str, int] | None = None
    """(key, number): add the number to the int value of the key, or to 0 if the key is absent. With another value, the
    step is not possible.

    Only for operations whose outcome is unknown, and without other conditions or writes."""


Model: TypeAlias = Callable[[Operation], Sequence[Step]]
"""Returns the possible effects of an operation that is ok or unknown.

An operation that is ok has exactly one of these effects; no steps mean that its answer does not depend on the map. An
unknown operation has one of these effects or none. Raises ValueError for a malformed operation."""


def register_map(operation: Operation) -> Sequence[Step]:
    """The model of a :class:`replikv.Store` that is empty at first.

    Operations, their fields, and the result when it is ok:

    =========== =================================== ==================================
    op          fields                              result
    =========== =================================== ==================================
    put         key, value                          ignored
    get         key                                 the value, or ABSENT
    delete      key                                 bool: whether it was there
    pop         key                                 the old value, or ABSENT
    setdefault  key, value                          the value that it holds then
    increment   key, value: by, an int (or None: 1) int: the sum
    cas         key, expect, value; both may be     bool: whether it was set
                ABSENT
    update      value: {key: value}                 ignored
    txn         value: {"compares": [[key, "==" or  {"succeeded": bool,
                "!=", value], ...], "then": {key:   "reads": {key: value or ABSENT}}
                value}, "otherwise": {key: value},
                "reads": [key, ...]}
    =========== =================================== ==================================

    A txn reads before it writes. Writing ABSENT removes the key. All parts are optional.
    """
    translate = _TRANSLATIONS.get(operation.op)
    if translate is None:
        raise ValueError(f"the model has no operation {operation.op!r}: it knows {', '.join(_TRANSLATIONS)}")
    if operation.op not in _OF_MANY_KEYS and operation.key is None:
        raise ValueError(f"without a key: {operation}")
    return translate(operation, operation.key or "", operation.status == "ok")


def _put(operation: Operation, key: str, _known: bool) -> Sequence[Step]:
    return [Step(writes={key: operation.value})]


def _get(operation: Operation, key: str, known: bool) -> Sequence[Step]:
    return [Step((Condition(key, "is", operation.result),))] if known else []


def _delete(operation: Operation, key: str, known: bool) -> Sequence[Step]:
    if not known:
        return [Step(writes={key: ABSENT})]
    if _bool_result(operation):
        return [Step((Condition(key, "!=", ABSENT),), {key: ABSENT})]
    return [Step((Condition(key, "is", ABSENT),))]


def _pop(operation: Operation, key: str, known: bool) -> Sequence[Step]:
    if not known:
        return [Step(writes={key: ABSENT})]
    writes = {} if operation.result is ABSENT else {key: ABSENT}
    return [Step((Condition(key, "is", operation.result),), writes)]


def _setdefault(operation: Operation, key: str, known: bool) -> Sequence[Step]:
    made = Step((Condition(key, "is", ABSENT),), {key: operation.value})
    if not known:
        return [made]
    if operation.result is ABSENT:
        raise ValueError(f"setdefault leaves a value: {operation}")
    found = Step((Condition(key, "is", operation.result),))
    # The store returns the value that the key had: 1 and 1.0 differ. A tuple is a list in JSON.
    return [found, made] if strict_form(operation.result) == strict_form(operation.value) else [found]


def _increment(operation: Operation, key: str, known: bool) -> Sequence[Step]:
    by = 1 if operation.value is None else operation.value
    if type(by) is not int:
        raise ValueError(f"increment adds an int: {operation}")
    if not known:
        return [Step(adds=(key, by))]
    total = operation.result
    if type(total) is not int:
        raise ValueError(f"the result of an increment is an int: {operation}")
    found = Step((Condition(key, "is", total - by),), {key: total})
    return [found, Step((Condition(key, "is", ABSENT),), {key: total})] if total == by else [found]


def _cas(operation: Operation, key: str, known: bool) -> Sequence[Step]:
    if known and not _bool_result(operation):
        return [Step((Condition(key, "!=", operation.expect),))]
    return [Step((Condition(key, "==", operation.expect),), {key: operation.value})]


def _update(operation: Operation, _key: str, _known: bool) -> Sequence[Step]:
    return [Step(writes=_mapping(operation.value, operation))]


def _txn(operation: Operation, _key: str, known: bool) -> Sequence[Step]:
    request = _mapping(operation.value, operation)
    compares = tuple(_compare(each, operation) for each in request.get("compares", ()))
    then = Step(compares, _mapping(request.get("then", {}), operation))
    otherwise = [  # at least one compare failed: one step for each
        Step((Condition(each.key, "!=" if each.relation == "==" else "==", each.value),), writes)
        for writes in [_mapping(request.get("otherwise", {}), operation)]
        for each in compares
    ]
    if not known:
        return [then, *otherwise]
    answer = _mapping(operation.result, operation)
    succeeded, found = answer.get("succeeded"), _mapping(answer.get("reads", {}), operation)
    if not isinstance(succeeded, bool) or set(request.get("reads", ())) != set(found):
        raise ValueError(f"the result of a txn has succeeded, and reads with the requested keys: {operation}")
    if not succeeded and not compares:
        raise ValueError(f"a txn without compares succeeds: {operation}")
    reads = tuple(Condition(key, "is", value) for key, value in found.items())
    return [Step(step.requires + reads, step.writes) for step in ([then] if succeeded else otherwise)]


def _compare(given: Any, operation: Operation) -> Condition:
    if isinstance(given, list | tuple) and len(given) == 3 and isinstance(given[0], str) and given[1] in {"==", "!="}:
        return Condition(*given)
    raise ValueError(f'a compare is [key, "==" or "!=", value], not {given!r:.100}: {operation}')


def _mapping(given: Any, operation: Operation) -> Mapping[str, Any]:
    if isinstance(given, Mapping) and all(isinstance(key, str) for key in given):
        return given
    raise ValueError(f"expected a mapping of str, not {given!r:.100}: {operation}")


def _bool_result(operation: Operation) -> bool:
    if isinstance(operation.result, bool):
        return operation.result
    raise ValueError(f"the result of a {operation.op} is a bool: {operation}")


_TRANSLATIONS: Final[dict[str, Callable[[Operation, str, bool], Sequence[Step]]]] = {
    "put": _put,
    "get": _get,
    "delete": _delete,
    "pop": _pop,
    "setdefault": _setdefault,
    "increment": _increment,
    "cas": _cas,
    "update": _update,
    "txn": _txn,
}
_OF_MANY_KEYS: Final = frozenset({"update", "txn"})
