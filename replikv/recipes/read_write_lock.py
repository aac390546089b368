"""A read-write lock: many readers, or one writer."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, Final

from replikv import Claim, Contenders, Entry, Store
from replikv.recipes.acquiring import Holders
from replikv.recipes.names import recipe_prefix

__all__ = ["ReadWriteLock"]

READ: Final = "read-"
WRITE: Final = "write-"


class ReadWriteLock:
    """A lock that many readers or one writer hold, among the tasks of all processes of the cluster.

    ::

        lock = ReadWriteLock(store, "catalogue")
        async with lock.read():
            ...
        async with lock.write() as held:
            ...

    Tasks get the lock in the order in which they came: a reader that comes after a waiting writer waits, too. So
    neither readers nor writers starve. A task that holds the lock cannot enter it again, neither to read nor to write,
    and gets RuntimeError: with a writer in between, both would wait for ever.

    Leases, cancellation and errors are those of :class:`Lock`. A holder's token is greater than those of all earlier
    holders that it excludes.

    Args:
        store: the map; its keys are below ``read-write-locks/NAME/`` in it.
        name: the name of the lock, the same in every process. No slash.
        ttl_s: how long the cluster waits for a holder that has died.
        owner: plain data that describes the holder to other processes.
    """

    def __init__(self, store: Store, name: str, *, ttl_s: float = 10.0, owner: Any = None) -> None:
        self._holders = Holders(store, recipe_prefix(store, "read-write-locks", name), ttl_s)
        self._owner = owner

    def read(self) -> AbstractAsyncContextManager[Claim]:
        """Run the block while there is no writer."""
        return self._holders.hold(self._writer_ahead, self._owner, kind=READ)

    def write(self) -> AbstractAsyncContextManager[Claim]:
        """Run the block while there is no reader and no other writer."""
        return self._holders.hold(Contenders.nearest, self._owner, kind=WRITE)

    def read_nowait(self) -> AbstractAsyncContextManager[Claim]:
        """As :meth:`read`; raises trio.WouldBlock if a writer holds or waits. See :meth:`Lock.acquire_nowait`."""
        return self._holders.hold(self._writer_ahead, self._owner, kind=READ, nowait=True)

    def write_nowait(self) -> AbstractAsyncContextManager[Claim]:
        """As :meth:`write`; raises trio.WouldBlock if any other task holds or waits."""
        return self._holders.hold(Contenders.nearest, self._owner, kind=WRITE, nowait=True)

    def _writer_ahead(self, ahead: Sequence[Entry]) -> Sequence[Entry]:
        writing = self._holders.contenders.prefix + WRITE
        return [entry for entry in ahead if entry.key.startswith(writing)][-1:]
