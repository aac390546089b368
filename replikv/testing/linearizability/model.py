"""Models each operation's effect on the map as a set of conditions and written values.

Every operation with a known response can be expressed as *guarded constant writes*: the conditions under which it
returns that response, and the values that the map holds afterwards. For example, an increment that returned 5 must have
found 4 and written 5. The checker works only with this representation, not with the operations themselves. To check
other operations, write a model that translates them into it.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple

from replikv.store.entry import ABSENT
from replikv.testing.linearizability.forms import strict_form
from replikv.testing.linearizability.history import Operation

__all__ = ["Condition", "Model", "Relation", "Step", "register_map"]

type Relation = Literal["is", "==", "!="]
"""``is`` requires the same JSON value and type (true is not 1). ``==`` and ``!=`` use Python equality, as
``compare_and_set`` does (True == 1 == 1.0). ABSENT equals only itself."""


class Condition(NamedTuple):
    """A comparison between a key's current value and a given value."""

    key: str
    relation: Relation
    value: Any


@dataclasses.dataclass(frozen=True, slots=True)
class Step:
    """One possible effect of an operation: if all the conditions hold, the writes are applied."""

    requires: tuple[Condition, ...] = ()
    writes: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """Maps each key to its new value. ABSENT deletes the key."""
    adds: tuple[str, int] | None = None
    """A (key, amount) pair. The amount is added to the key's integer value, or to 0 if the key is absent. If the key
    holds any other type, the step cannot be applied.

    Allowed only for operations with an unknown outcome, and only in a step without other conditions or writes."""


type Model = Callable[[Operation], Sequence[Step]]
"""A function that returns the possible effects of an operation whose status is "ok" or "unknown".

An "ok" operation has exactly one of these effects; an empty result means that its response does not depend on the map.
An "unknown" operation has at most one of them. The function raises ValueError for a malformed operation."""


def register_map(operation: Operation) -> Sequence[Step]:
    """Return the possible effects of an operation on an initially empty :class:`replikv.Store`.

    The table lists the supported operations, their fields, and their result on success:

    =========== =================================== ==================================
    op          fields                              result
    =========== =================================== ==================================
    put         key, value                          ignored
    get         key                                 the value, or ABSENT
    delete      key                                 bool: whether the key existed
    pop         key                                 the old value, or ABSENT
    setdefault  key, value                          the key's value afterwards
    increment   key, value: int amount (None: 1)    int: the new value
    cas         key, expect, value; both may be     bool: whether it was set
                ABSENT
    update      value: {key: value}                 ignored
    txn         value: {"compares": [[key, "==" or  {"succeeded": bool,
                "!=", value], ...], "then": {key:   "reads": {key: value or ABSENT}}
                value}, "otherwise": {key: value},
                "reads": [key, ...]}
    =========== =================================== ==================================

    A txn performs its reads before its writes, and all of its fields are optional. Writing ABSENT deletes the key.
    """
    translate = _TRANSLATIONS.get(operation.op)
    if translate is None:
        raise ValueError(f"the model has no operation {operation.op!r}; it supports {', '.join(_TRANSLATIONS)}")
    if operation.op not in _OF_MANY_KEYS and operation.key is None:
        raise ValueError(f"the operation needs a key: {operation}")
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
        raise ValueError(f"the result of setdefault cannot be ABSENT: {operation}")
    found = Step((Condition(key, "is", operation.result),))
    # The store returns the key's existing value, so compare strictly: 1 and 1.0 differ, but a tuple equals a list.
    return [found, made] if strict_form(operation.result) == strict_form(operation.value) else [found]


def _increment(operation: Operation, key: str, known: bool) -> Sequence[Step]:
    by = 1 if operation.value is None else operation.value
    if type(by) is not int:
        raise ValueError(f"the amount of an increment must be an int: {operation}")
    if not known:
        return [Step(adds=(key, by))]
    total = operation.result
    if type(total) is not int:
        raise ValueError(f"the result of an increment must be an int: {operation}")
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
    otherwise = [  # this branch runs if any comparison fails, so it needs one step per comparison
        Step((Condition(each.key, "!=" if each.relation == "==" else "==", each.value),), writes)
        for writes in [_mapping(request.get("otherwise", {}), operation)]
        for each in compares
    ]
    if not known:
        return [then, *otherwise]
    answer = _mapping(operation.result, operation)
    succeeded, found = answer.get("succeeded"), _mapping(answer.get("reads", {}), operation)
    if not isinstance(succeeded, bool) or set(request.get("reads", ())) != set(found):
        raise ValueError(f"a txn result needs a bool 'succeeded' and 'reads' with the requested keys: {operation}")
    if not succeeded and not compares:
        raise ValueError(f"a txn without compares must succeed: {operation}")
    reads = tuple(Condition(key, "is", value) for key, value in found.items())
    return [Step(step.requires + reads, step.writes) for step in ([then] if succeeded else otherwise)]


def _compare(given: Any, operation: Operation) -> Condition:
    if isinstance(given, list | tuple) and len(given) == 3 and isinstance(given[0], str) and given[1] in {"==", "!="}:
        return Condition(*given)
    raise ValueError(f'a compare must be [key, "==" or "!=", value], not {given!r:.100}: {operation}')


def _mapping(given: Any, operation: Operation) -> Mapping[str, Any]:
    if isinstance(given, Mapping) and all(isinstance(key, str) for key in given):
        return given
    raise ValueError(f"expected a mapping with str keys, not {given!r:.100}: {operation}")


def _bool_result(operation: Operation) -> bool:
    if isinstance(operation.result, bool):
        return operation.result
    raise ValueError(f"the result of a {operation.op} must be a bool: {operation}")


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
