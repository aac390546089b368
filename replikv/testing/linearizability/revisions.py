"""Checks that sorting writes by revision gives a valid order."""

import itertools
import math
from collections.abc import Iterable

from replikv.testing.linearizability.history import Operation
from replikv.testing.linearizability.model import Model, Step
from replikv.testing.linearizability.partition import Partition
from replikv.testing.linearizability.verdict import Verdict

__all__ = ["find_revision_violation", "revision_predecessors"]


def find_revision_violation(history: Iterable[Operation], model: Model) -> Verdict | None:
    """Return a violation if two writes share a revision or their revisions contradict real-time order, else None.

    This makes a single pass over the calls and returns in time order. Each write must have a higher revision than every
    write that returned before it was called.
    """
    writes = [each for each in history if each.status == "ok" and each.rev is not None and _takes_revision(model(each))]
    by_revision: dict[int | None, Operation] = {}
    for write in writes:
        other = by_revision.setdefault(write.rev, write)
        if other is not write:
            return _violation("two writes have the same revision", other, write)
    returns = sorted(writes, key=_returned)
    newest: Operation | None = None
    seen = 0
    for write in sorted(writes, key=lambda write: write.called):
        while _returned(returns[seen]) < write.called:
            if newest is None or _revision(returns[seen]) > _revision(newest):
                newest = returns[seen]
            seen += 1
        if newest is not None and _revision(newest) > _revision(write):
            return _violation("the earlier write has the later revision", newest, write)
    return None


def revision_predecessors(partition: Partition) -> list[int]:
    """Return a list that gives each successful operation's predecessor in revision order.

    The predecessor is the index of the write with the next lower revision, or -1 if there is none.
    """
    writes = [
        index
        for index, modeled in enumerate(partition.known)
        if modeled.operation.rev is not None and _takes_revision(modeled.steps)
    ]
    writes.sort(key=lambda index: _revision(partition.known[index].operation))
    before = [-1] * len(partition.known)
    for earlier, later in itertools.pairwise(writes):
        before[later] = earlier
    return before


def _takes_revision(steps: Iterable[Step]) -> bool:
    """Return whether an operation with these steps must have changed the map. Only then is its revision unique."""
    found = list(steps)
    return bool(found) and all(step.writes for step in found)


def _revision(write: Operation) -> int:
    return -1 if write.rev is None else write.rev


def _returned(write: Operation) -> float:
    return math.inf if write.returned is None else write.returned


def _violation(what: str, first: Operation, second: Operation) -> Verdict:
    keys = tuple(dict.fromkeys(write.key for write in (first, second) if write.key is not None))
    return Verdict("violation", f"{what}\n    {first}\n    {second}", keys, (first,), (second,))
