"""The buffer of a watch with ``coalesce=True``."""

from collections import OrderedDict
from collections.abc import Iterable, Sequence

from replikv.machine import keyspace as mvcc
from replikv.machine.record import Record

__all__ = ["Coalesced"]


class Coalesced:
    """A buffer that keeps only the latest change to each key, in revision order.

    When changes to a key are merged, the previous value is taken from the oldest one. The reader therefore gets the
    last value that it actually saw as the previous value, rather than one that was skipped.
    """

    __slots__ = ("_changes",)

    def __init__(self) -> None:
        # Maps each key to (record, replaced record), in ascending order of revision, with new changes at the end.
        self._changes: OrderedDict[str, tuple[Record, Record | None]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._changes)

    def extend(self, changes: Iterable[mvcc.Change]) -> None:
        """Add changes, which must be newer than all the buffered changes."""
        waiting = self._changes
        for key, record, replaced in changes:
            older = waiting.get(key)
            if older is not None:
                replaced = older[1]  # noqa: PLW2901  # keep the oldest previous record
            waiting[key] = record, replaced
            waiting.move_to_end(key)

    def popleft(self) -> mvcc.Change:
        """Remove and return the oldest change."""
        key, (record, replaced) = self._changes.popitem(last=False)
        return key, record, replaced

    def growth(self, changes: Sequence[mvcc.Change]) -> int:
        """Return the number of entries that these changes would add to the buffer.

        The changes must belong to one revision and have distinct keys.
        """
        waiting = self._changes
        return sum(key not in waiting for key, _, _ in changes)
