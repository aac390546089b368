"""The keys under a prefix in order of creation, so that a contender finds its neighbours without reading all of them.

The map is ordered by key, so finding the next older contender takes a scan. The tasks that wait for one prefix share
the result of that scan, and bring it up to date from the history whenever they read it. It is discarded when the last
of them stops waiting.
"""

import bisect
import contextlib
import itertools
from collections.abc import Awaitable, Callable, Hashable, Iterator
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final

import trio

from replikv.errors import InternalError
from replikv.machine.record import Record, is_live, unpack_record
from replikv.process.callers import check_may_wait
from replikv.process.stopping import stoppable
from replikv.store.store import Store

__all__ = ["Line", "shared_line"]

CHANGES_PER_KEY: Final = 4
"""How many changes in the history can be skipped in the time that it takes to scan one key."""


@dataclass(eq=False, slots=True)
class _Waiter:
    token: int
    watching: trio.CancelScope | None = None
    done: trio.Event = field(default_factory=trio.Event)


class Line:
    """The keys under a prefix in the local replica, by create revision. Use it only in the peer's event loop."""

    def __init__(self, store: Store, prefix: str) -> None:
        self.users = 0
        self._store = store
        self._parts = store._parts(prefix, None, None)
        self._revision = -1
        self._places: list[tuple[int, str]] = []
        """The create revision and the name of each key that existed at ``_revision``, in ascending order."""
        self._waiters: dict[Hashable, list[_Waiter]] = {}
        """The calls to :meth:`wait` in each group, in order of their tokens."""

    def first(self, counts: Callable[[str], bool]) -> str | None:
        """Return the oldest key that counts, if there is one."""
        return next((key for _, key in self._current() if counts(key)), None)

    def nearest(self, token: int, limit: int, counts: Callable[[str], bool]) -> list[str]:
        """Return the last ``limit`` keys that count and were created before ``token``, or none if there are fewer."""
        places = self._current()
        position = bisect.bisect_left(places, (token,))
        if position < limit:
            return []
        found = list(itertools.islice(filter(counts, (places[n][1] for n in reversed(range(position)))), limit))
        return found[::-1] if len(found) == limit else []

    @trio.lowlevel.enable_ki_protection
    async def wait(
        self,
        token: int,
        group: Hashable,
        blockers: Callable[[], list[str]],
        changed: Callable[[list[str]], Awaitable[None]],
    ) -> None:
        """Wait until ``blockers`` returns no keys. ``changed`` waits until one of its keys may no longer block.

        So that a change does not wake every task in a ``group``, only the one with the lowest token calls ``changed``,
        and each of the others waits for the task before it. While a task is blocked, all later ones in its group must
        therefore be blocked too. With None, the task waits on its own. A cancelled call has no side effects.
        """
        waiters, waiter = [] if group is None else self._waiters.setdefault(group, []), _Waiter(token)
        if waiters and token < waiters[0].token and waiters[0].watching is not None:
            waiters[0].watching.cancel()  # tasks whose keys are applied together resume in any order
        bisect.insort(waiters, waiter, key=attrgetter("token"))
        try:
            while keys := blockers():
                check_may_wait()
                if position := bisect.bisect_left(waiters, token, key=attrgetter("token")):
                    with stoppable():
                        await waiters[position - 1].done.wait()
                else:
                    with trio.CancelScope() as waiter.watching:
                        await changed(keys)
        finally:
            waiters.remove(waiter)
            if not waiters:
                self._waiters.pop(group, None)
            waiter.done.set()

    @trio.lowlevel.enable_ki_protection
    def _current(self) -> list[tuple[int, str]]:
        keyspace = self._store._keyspace()
        if keyspace.revision == self._revision:
            return self._places
        if not self._catch_up():
            keys = (key for part in self._parts for key in keyspace.iterate_keys(part))
            self._places = sorted(self._place(key, record) for key in keys if (record := keyspace.get(key)))
        self._revision = keyspace.revision
        return self._places

    def _catch_up(self) -> bool:
        """Apply the changes since the last read. Return False if they were compacted, or a scan is cheaper."""
        keyspace, places = self._store._keyspace(), self._places
        budget = CHANGES_PER_KEY * len(places)
        if not max(keyspace.floor, keyspace.revision - budget) <= self._revision <= keyspace.revision:
            return False
        for _, changes in keyspace.changes_since(self._revision):
            if (budget := budget - len(changes)) < 0:
                return False
            for part in self._parts:
                for key, record, replaced in changes:
                    if key in part:
                        if replaced is not None:
                            self._remove(self._place(key, replaced))
                        if is_live(record):
                            bisect.insort(places, self._place(key, record))
        return True

    def _remove(self, place: tuple[int, str]) -> None:
        index = bisect.bisect_left(self._places, place)
        if self._places[index : index + 1] != [place]:  # removing another key could give a lock to two holders
            raise InternalError(f"the line of waiters lacks {place[1]!r}, which was created at revision {place[0]}")
        del self._places[index]

    def _place(self, key: str, record: Record) -> tuple[int, str]:
        return unpack_record(record)[1], key.removeprefix(self._store._prefix)


@contextlib.contextmanager
def shared_line(store: Store, prefix: str) -> Iterator[Line]:
    """Yield the line that this run's tasks share for a prefix."""
    lines: dict[tuple[str, str], Line] = store._link.latest().local_state.setdefault(Line, {})
    name = store._prefix, prefix
    line = lines[name] = lines.get(name) or Line(store._pinned(), prefix)
    line.users += 1
    try:
        yield line
    finally:
        line.users -= 1
        if not line.users:
            del lines[name]
