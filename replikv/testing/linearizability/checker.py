"""The entry points for the two checks: linearizability of responses, and consistency of revisions."""

import time
from collections.abc import Callable, Iterable
from typing import Final

from replikv.testing.linearizability.evidence import describe
from replikv.testing.linearizability.history import Operation
from replikv.testing.linearizability.model import Model, register_map
from replikv.testing.linearizability.partition import Partition, split
from replikv.testing.linearizability.revisions import find_revision_violation, revision_predecessors
from replikv.testing.linearizability.search import OutOfTimeError, Search
from replikv.testing.linearizability.verdict import Verdict

__all__ = ["check", "check_revisions"]

_KEYS_NAMED_MAX: Final = 5


def check(
    history: Iterable[Operation],
    *,
    model: Model = register_map,
    timeout_s: float | None = None,
    clock: Callable[[], float] = time.monotonic,
) -> Verdict:
    """Check whether a history is linearizable.

    A history is linearizable if a single map, serving one operation at a time, could have produced the same responses
    in an order that is consistent with the call and return times.

    A successful operation takes effect at some point between its call and its return. A failed operation never takes
    effect. An operation with an unknown outcome takes effect at any point after its call, or never. The operations may
    be passed in any order.

    The problem is NP-complete (Gibbons & Korach 1997). Typical histories are decided quickly, but there is no bound on
    the time and memory that others need. After ``timeout_s`` seconds, measured with ``clock``, the check stops with the
    outcome ``unknown``.

    Raises ValueError if the model rejects an operation.
    """
    return _check(split(history, model), _Deadline(timeout_s, clock), by_revision=False)


def check_revisions(
    history: Iterable[Operation],
    *,
    model: Model = register_map,
    timeout_s: float | None = None,
    clock: Callable[[], float] = time.monotonic,
) -> Verdict:
    """Check whether writes took effect in the order of their revisions.

    No two writes may share a revision. If one write returned before another was called, on any client, it must have the
    lower revision. For every key, applying the writes in revision order must explain the responses. This property is
    stronger than the one that :func:`check` verifies, and faster to decide, because few candidate orders remain. Writes
    without a revision may be ordered anywhere.

    Takes the same arguments as :func:`check`.
    """
    operations = list(history)
    found = find_revision_violation(operations, model)
    if found is not None:
        return found
    return _check(split(operations, model), _Deadline(timeout_s, clock), by_revision=True)


def _check(partitions: list[Partition], deadline: _Deadline, *, by_revision: bool) -> Verdict:
    for done, partition in enumerate(partitions):
        search = Search(partition, deadline.check, revision_predecessors(partition) if by_revision else None)
        try:
            deadline.check()
            if not search.run():
                return describe(partition, search)
        except OutOfTimeError:
            named = ", ".join(map(repr, partition.keys[:_KEYS_NAMED_MAX]))
            more = ", ..." if len(partition.keys) > _KEYS_NAMED_MAX else ""
            return Verdict(
                "unknown",
                f"timed out after {done} of {len(partitions)} partitions, while checking the {len(partition.known)}"
                f" operations on {named}{more}; increase the timeout or record fewer operations per key",
                tuple(key for left in partitions[done:] for key in left.keys),
            )
    count = sum(len(partition.known) for partition in partitions)
    return Verdict("ok", f"{count} operations in {len(partitions)} partitions are linearizable")


class _Deadline:
    def __init__(self, timeout_s: float | None, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._end = None if timeout_s is None else clock() + timeout_s

    def check(self) -> None:
        if self._end is not None and self._clock() >= self._end:
            raise OutOfTimeError
