"""An election: one candidate leads at a time, and publishes a value that all processes can read."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import AsyncGenerator
from typing import Any

import trio

from replikv import Claim, CompactedError, Contenders, LaggedError, LeaseExpiredError, Put, Store
from replikv.recipes.acquiring import Holders
from replikv.recipes.names import recipe_prefix

__all__ = ["Elected", "Election", "Leader", "Leaders"]


@dataclasses.dataclass(frozen=True, slots=True)
class Leader:
    """The leader, as other processes see it."""

    value: Any
    """The value that the leader has published."""
    token: int
    """The leader's fencing token: later leaders have greater ones."""
    revision: int
    """The revision at which the value was published."""


class Elected:
    """The leadership in the block of :meth:`Election.campaign`."""

    def __init__(self, store: Store, claim: Claim, scope: trio.CancelScope) -> None:
        self.claim = claim
        """The key of this leadership, with its token and its fence."""
        self._store = store
        self._scope = scope
        self._ended = trio.Event()

    @property
    def token(self) -> int:
        """The fencing token: greater than those of all earlier leaders."""
        return self.claim.token

    async def proclaim(self, value: Any) -> int:
        """Replace the published value, and return the revision.

        Raises LeaseExpiredError if another candidate may lead already; the value is not published then. A cancelled
        call may have published it.
        """
        put = Put(self.claim.key, value, lease=self.claim.lease)
        done = await self._store.txn([self.claim.fence], [put])
        if not done.succeeded:
            raise LeaseExpiredError(
                f"this leadership was lost, its key {self.claim.key} does not exist any more: nothing was published;"
                " campaign again"
            )
        return done.revision

    async def resign(self) -> None:
        """Give up the leadership: the body is cancelled, the block ends without an error, and the next candidate leads.

        Called in the body, it does not return. Called by another task, it returns when the block has ended.
        """
        self._store.check_thread()
        self._scope.cancel()
        await self._ended.wait()


class Leaders:
    """An async iterator of the present leader, and then of each new leader or new value; None if there is no leader.

    A slow reader may miss leaders and values that lasted only shortly, but never the newest one. Tokens only grow, and
    so do the revisions of one token. It need not be closed.
    """

    def __init__(self, store: Store, contenders: Contenders) -> None:
        self._store = store
        self._contenders = contenders
        self._last_yielded: Leader | None = None
        self._begun = False

    def __aiter__(self) -> Leaders:
        return self

    async def __anext__(self) -> Leader | None:
        self._store.check_thread()
        await trio.lowlevel.checkpoint()
        while True:
            with contextlib.suppress(LaggedError, CompactedError):
                async with self._store.watch(self._contenders.prefix, previous=False) as changes:
                    while (leader := leader_of(self._contenders)) == self._last_yielded and self._begun:
                        await anext(changes)
                    self._begun, self._last_yielded = True, leader
                    return leader


class Election:
    """An election among candidates of all processes. The candidate that has waited longest leads.

    ::

        election = Election(store, "scheduler")
        async with election.campaign({"url": "http://10.0.0.1:8000"}) as elected:
            ...  # leads

        async for leader in election.observe():
            ...  # leader.value["url"], or None while there is no leader

    The guarantees are those of :class:`Lock`. If the leadership is lost, the body is cancelled and LeaseExpiredError is
    raised. With ``elected.claim.fence`` as a condition, the cluster refuses writes that come too late. If you need no
    published value, ``cluster.leading(name)`` is enough.

    Args:
        store: the map; its keys are below ``elections/NAME/`` in it.
        name: the name of the election, the same in every process. No slash.
        ttl_s: how long the cluster waits for a leader that has died.
    """

    def __init__(self, store: Store, name: str, *, ttl_s: float = 10.0) -> None:
        self._store = store
        self._holders = Holders(store, recipe_prefix(store, "elections", name), ttl_s)

    @contextlib.asynccontextmanager
    async def campaign(self, value: Any = None) -> AsyncGenerator[Elected]:
        """Wait until this candidate leads, then run the block and publish ``value``. Leaving the block resigns.

        If cancelled while it waits, it is not a candidate any more. Raises RuntimeError if this task campaigns already.
        """
        elected = None
        try:
            async with self._holders.hold(Contenders.nearest, value) as claim:
                with trio.CancelScope() as scope:
                    elected = Elected(self._store, claim, scope)
                    yield elected
        finally:
            if elected is not None:
                elected._ended.set()

    def observe(self) -> Leaders:
        """Iterate over the leaders and their values: the present one, and each change that this replica applies."""
        return Leaders(self._store, self._holders.contenders)

    async def leader(self) -> Leader | None:
        """The present leader, or None, by a linearizable read."""
        await self._store.barrier()
        return leader_of(self._holders.contenders)


def leader_of(contenders: Contenders) -> Leader | None:
    """The first contender in line, as this replica knows."""
    entries = contenders.all()
    return Leader(entries[0].value, entries[0].create_revision, entries[0].mod_revision) if entries else None
