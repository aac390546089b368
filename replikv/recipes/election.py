"""Leader election, in which one candidate leads at a time and publishes a value that every process can read."""

import contextlib
import dataclasses
from collections.abc import AsyncGenerator
from typing import Any

import trio

from replikv import Claim, CompactedError, Contenders, LeaseExpiredError, Put, Store
from replikv.process.callers import check_may_wait, repeatable
from replikv.process.unentered import must_enter_if_tested
from replikv.recipes.acquiring import Holders
from replikv.recipes.names import recipe_prefix
from replikv.store.lowlevel.leases import start_cleanup_timeout
from replikv.store.lowlevel.lines import counting, line_of
from replikv.store.lowlevel.runs import pinned

__all__ = ["Elected", "Election", "Leader", "Leaders"]


@dataclasses.dataclass(frozen=True, slots=True)
class Leader:
    """An election's leader, as seen by observers."""

    value: Any
    """The value that the leader has published."""
    token: int
    """The leader's fencing token. Each later leader has a higher one."""
    revision: int
    """The revision at which the value was published."""


class Elected:
    """The leadership won in an election, as yielded by :meth:`Election.campaign`."""

    def __init__(self, store: Store, claim: Claim, scope: trio.CancelScope) -> None:
        self.claim = claim
        """The claim behind this leadership, which provides its key, fencing token and fence."""
        self._store = store
        self._scope = scope
        self._ended = trio.Event()

    @property
    def token(self) -> int:
        """The fencing token, which is greater than that of every earlier leader."""
        return self.claim.token

    async def proclaim(self, value: Any) -> int:
        """Publish a new value, and return the revision of the change.

        If the leadership has been lost, this raises LeaseExpiredError and publishes nothing. If the call is cancelled,
        the value may still be published.
        """
        put = Put(self.claim.key, value, lease=self.claim.lease)
        done = await self._store.txn([self.claim.fence], [put])
        if not done.succeeded:
            raise LeaseExpiredError(
                f"this leadership was lost (its key {self.claim.key} no longer exists), so nothing was published;"
                " campaign again"
            )
        return done.revision

    async def resign(self) -> None:
        """Give up the leadership, so that the next candidate takes over.

        The body of the ``campaign`` block is cancelled, and the block exits without an error. When called from the
        body, this method therefore does not return. When called from another task, it returns once the block has
        exited.
        """
        self._store.check_thread()
        self._scope.cancel()
        start_cleanup_timeout(self.claim.lease)
        if not self._ended.is_set():
            check_may_wait()
        await self._ended.wait()


class Leaders:
    """An async iterator that yields the current leader, and then each new leader or newly published value.

    It yields None when there is no leader. A slow reader may miss short-lived leaders and values, but never the latest
    one. Fencing tokens only increase, and so do the revisions of one leader's values. The iterator does not need to be
    closed.
    """

    def __init__(self, store: Store, contenders: Contenders) -> None:
        self._store = store
        self._contenders = contenders
        self._last_yielded: Leader | None = None
        self._begun = False

    def __aiter__(self) -> Leaders:
        return self

    async def __anext__(self) -> Leader | None:
        """Return the current leader on the first call, and wait for the next change on later calls."""
        self._store = pinned(self._store)  # like a watch, the iteration ends with the run in which it began
        self._store.check_thread()
        await trio.lowlevel.checkpoint()
        while True:
            with contextlib.suppress(CompactedError), line_of(self._contenders):  # kept for leader_of to reuse
                async with self._store.watch(self._contenders.prefix, previous=False) as changes:
                    while (leader := leader_of(self._store, self._contenders)) == self._last_yielded and self._begun:
                        await anext(changes)
                    self._begun, self._last_yielded = True, leader
                    return leader


class Election:
    """A leader election among candidates in any process. The candidate that has waited longest becomes the leader.

    ::

        election = Election(store, "scheduler")
        async with election.campaign({"url": "http://10.0.0.1:8000"}) as elected:
            ...  # this process is the leader

        async for leader in election.observe():
            ...  # use leader.value["url"]; leader is None while there is no leader

    An election gives the same guarantees as a :class:`Lock`. If the leadership is lost, the body is cancelled and the
    block raises LeaseExpiredError. Add ``elected.claim.fence`` to a transaction's comparisons to have the cluster
    reject writes from a former leader. If you do not need to publish a value, ``cluster.leading(name)`` is simpler.

    Args:
        store: The map, or a scope of it. The election's keys are stored under ``elections/NAME/``.
        name: The name that identifies the election across processes. Must not contain a slash.
        ttl_s: How many seconds the cluster waits before replacing a leader that has died.
    """

    def __init__(self, store: Store, name: str, *, ttl_s: float = 10.0) -> None:
        self._store = store
        self._holders = Holders(store, recipe_prefix(store, "elections", name), ttl_s, is_permanent=True)

    @must_enter_if_tested
    @contextlib.asynccontextmanager
    async def campaign(self, value: Any = None) -> AsyncGenerator[Elected]:
        """Return a context manager that waits to be elected, publishes ``value``, and resigns on exit.

        If the call is cancelled while waiting, the candidacy is withdrawn. Raises RuntimeError if this task is already
        campaigning. Unlike ``cluster.leading()``, a waiting candidate raises LeaseExpiredError if an outage outlasts
        its lease.
        """
        elected = None
        try:
            async with self._holders.hold(value) as claim:
                with trio.CancelScope() as scope:
                    elected = Elected(pinned(self._store), claim, scope)
                    yield elected
        finally:
            if elected is not None:
                elected._ended.set()

    def observe(self) -> Leaders:
        """Return an iterator that yields the current leader, then yields again when the leader or its value changes.

        Changes are reported as this replica applies them.
        """
        return Leaders(self._store, self._holders.contenders)

    @repeatable
    async def leader(self) -> Leader | None:
        """Return the current leader, or None if there is none, using a linearizable read.

        A cancelled call has no side effects.
        """
        await self._store.barrier()
        return leader_of(self._store, self._holders.contenders)


def leader_of(store: Store, contenders: Contenders) -> Leader | None:
    """Return the leader according to the local replica: the first candidate in the queue, or None if there is none."""
    with line_of(contenders) as line:
        key = line.first(counting(contenders))
    if key is None:
        return None
    entry = store.entry(key)
    return Leader(entry.value, entry.create_revision, entry.mod_revision)
