"""A distributed read-write lock."""

from contextlib import AbstractAsyncContextManager
from typing import Any, Final

from replikv import Claim, Store
from replikv.process.unentered import must_enter_untested
from replikv.recipes.acquiring import Holders
from replikv.recipes.names import recipe_prefix

__all__ = ["ReadWriteLock"]

READ: Final = "read-"
WRITE: Final = "write-"


class ReadWriteLock:
    """A fair distributed lock that can be held by many readers or by a single writer.

    ::

        lock = ReadWriteLock(store, "catalogue")
        async with lock.read():
            ...
        async with lock.write() as held:
            ...

    Tasks acquire the lock in order of arrival. A reader that arrives after a waiting writer also waits, so neither
    readers nor writers starve. The lock is not reentrant: a task that already holds it gets RuntimeError if it tries to
    acquire it again in either mode, because a writer queued in between would cause a deadlock. To upgrade a read lock,
    release it, acquire the write lock, and read again.

    Leases, cancellation and errors work as for :class:`Lock`. A writer's fencing token is greater than that of every
    earlier holder, and a reader's token is greater than that of every earlier writer. The order of concurrent readers'
    tokens has no meaning.

    You do not need a lock to read several keys of the map consistently, because ``store.items()`` reads one revision.

    Args:
        store: The map, or a scope of it. The lock's keys are stored under ``read-write-locks/NAME/``, as
            ``read-LEASE`` and ``write-LEASE``.
        name: The name that identifies the lock across processes. Must not contain a slash.
        ttl_s: How many seconds the cluster waits before releasing the lock of a holder that has died.
        owner: Plain data that describes the holder to other processes.
    """

    def __init__(self, store: Store, name: str, *, ttl_s: float = 10.0, owner: Any = None) -> None:
        self._holders = Holders(store, recipe_prefix(store, "read-write-locks", name), ttl_s)
        self._owner = owner

    def read(self) -> AbstractAsyncContextManager[Claim]:
        """Return a context manager that holds the lock in shared mode, which excludes writers."""
        return self._holders.hold(self._owner, kind=READ, behind=WRITE)

    def write(self) -> AbstractAsyncContextManager[Claim]:
        """Return a context manager that holds the lock in exclusive mode, which excludes readers and other writers."""
        return self._holders.hold(self._owner, kind=WRITE)

    @must_enter_untested
    def read_nowait(self) -> AbstractAsyncContextManager[Claim]:
        """Like :meth:`read`, but raise WouldBlock if a writer holds or is waiting for the lock.

        See :meth:`Lock.acquire_nowait`.
        """
        return self._holders.hold(self._owner, kind=READ, behind=WRITE, nowait=True)

    @must_enter_untested
    def write_nowait(self) -> AbstractAsyncContextManager[Claim]:
        """Like :meth:`write`, but raise WouldBlock if anyone else holds or is waiting for the lock."""
        return self._holders.hold(self._owner, kind=WRITE, nowait=True)
