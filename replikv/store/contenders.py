"""Contenders that wait in line for one thing: the base of leaderships, locks and semaphores.

A contender is a key with a lease of its own. Three rules make the order:

1. The name of the key has the id of its lease, which is never granted twice. So the key is made only once. Its create
   revision, the *token*, is its place in the line: the same on every replica, and greater than all earlier tokens.
2. A contender looks for earlier contenders after its replica has applied its own key, and so all smaller revisions. It
   finds all earlier contenders then. No contender can get a place before it later, so their number only shrinks.
3. It waits until keys are deleted: by their owners, or by the cluster when their lease ends. The clock of the leader
   decides when a lease ends. The clocks of contenders have no influence on the order.

So the tokens of holders that exclude each other grow: a contender waits while a key with a smaller token is there, and
a deleted key never comes back.

Replicas agree on the present holder. Whether a process knows that it is *no longer* the holder depends on its own
clock: the block of ``store.lease`` is cancelled before the cluster ends the lease, unless the clock or the process was
paused. Where that is not enough, use the token: see :attr:`Claim.fence`.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from typing import Any, TypeAlias

import trio

from replikv.errors import (
    CompactedError,
    ConfigurationError,
    LaggedError,
    LeaseExpiredError,
    OutcomeUnknownError,
    ReplikvError,
    UnavailableError,
)
from replikv.store.arguments import check_text
from replikv.store.change import Change, Kind
from replikv.store.entry import Entry
from replikv.store.leases import Lease
from replikv.store.store import Store
from replikv.store.txn import Compare
from replikv.store.watches.subscriptions import Subscription

__all__ = ["Claim", "Contenders", "Rule"]

Rule: TypeAlias = Callable[[Sequence[Entry]], Sequence[Entry]]
"""Takes the earlier contenders, in order, and returns those to wait for. If it returns none, the wait is over."""


@dataclasses.dataclass(frozen=True, slots=True)
class Claim:
    """The claim of a contender, or of the holder of a lock: its key, with the fencing token and the fence."""

    key: str
    token: int
    """The create revision of the key. Of two holders that exclude each other, the later one has the greater token."""
    lease: Lease
    """The lease of the key. The key stays for at least ``lease.remaining_s``, also if no renewal succeeds."""

    @property
    def fence(self) -> Compare:
        """A comparison that holds as long as the claim does, for transactions that must not come too late.

        ::

            await store.txn([held.fence], [Put("report", "done")])

        The cluster compares when it applies the transaction. So after the claim was lost, the transaction does nothing
        (``succeeded`` is False), even if this process does not know of the loss. Use it in the store (the scope) of the
        claim.
        """
        return Compare.create_revision(self.key, "==", self.token)


class Contenders:
    """Processes that wait in line, each with a key under one prefix: the base of locks, for your own recipes.

    ::

        contenders = Contenders(store, "leases-of-rooms/12/", ttl_s=10)
        async with contenders.join("ann") as claim:
            await contenders.wait_turn(claim)
            ...  # alone

    Args:
        store: the map.
        prefix: of the keys of contenders, and of no others. End it with a separator.
        ttl_s: how long the cluster waits for a contender that does not answer.
    """

    def __init__(self, store: Store, prefix: str, ttl_s: float) -> None:
        if not isinstance(store, Store):
            raise ConfigurationError(
                f"Contenders needs the store of a replikv.Cluster, not {store!r:.100}: with one of replikv.aio or"
                " replikv.blocking, import Contenders from there, too"
            )
        self._store = store
        self._prefix = check_text("prefix", prefix)
        self._ttl_s = ttl_s

    @property
    def prefix(self) -> str:
        """The prefix of the keys of all contenders."""
        return self._prefix

    # -- the contenders, as this process's replica knows them ----------------------------------------------------------

    def all(self) -> list[Entry]:
        """All contenders, in the order in which they came. O(n log n)."""
        return sorted(self._store.entries(self._prefix), key=lambda entry: entry.create_revision)

    def ahead_of(self, claim: Claim) -> list[Entry]:
        """The earlier contenders, in order. Raises LeaseExpiredError if the claim is lost."""
        self.entry_of(claim)
        return [entry for entry in self.all() if entry.create_revision < claim.token]

    def entry_of(self, claim: Claim) -> Entry:
        """The entry of a claim's key. Raises LeaseExpiredError if the claim is lost."""
        if not self._exists(claim):
            raise _lost(claim.key, None)
        return self._store.entry(claim.key)

    def _exists(self, claim: Claim) -> bool:
        store = self._store
        return claim.key in store and store.entry(claim.key).create_revision == claim.token

    # -- taking part ---------------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    @trio.lowlevel.enable_ki_protection
    async def join(self, value: Any = None, *, kind: str = "") -> AsyncGenerator[Claim]:
        """Be a contender for a block: the last in line when the block is entered.

        The value of the key is ``value``. After the prefix, its name begins with ``kind``. If the lease cannot be kept
        alive, the body is cancelled *before* the cluster deletes the key. If the key is deleted elsewhere, the body is
        cancelled as soon as this process's replica knows. In both cases the block raises LeaseExpiredError. Leaving the
        block deletes the key, also after a cancellation. If that fails, the lease expires by itself. An exception of
        the body leaves as it is.

        Raises as ``store.lease`` and ``store.put`` when it is entered.
        """
        async with self._store.lease(self._ttl_s) as lease:
            key = f"{self._prefix}{check_text('kind', kind)}{lease.id:016x}"
            claim = Claim(key, await self._store.put(key, value, lease=lease), lease)
            async with self.guard(claim):
                yield claim

    @contextlib.asynccontextmanager
    async def guard(self, claim: Claim) -> AsyncGenerator[Subscription]:
        """Run the block while the key of a claim is there. For keys that you have put yourself: :meth:`join` calls it.

        If the key is deleted elsewhere, the body is cancelled and the block raises LeaseExpiredError. If another
        process puts the key without its lease, the key is attached to the lease again, with the new value, since it
        must not outlive its holder. Cancel the subscription before you delete the key yourself.
        """
        store, key = self._store, claim.key
        body = trio.CancelScope()
        losses: list[Kind | None] = []

        async def on_change(change: Change) -> None:
            if change.kind == "put":
                await self._attach_again(claim)
            else:
                losses.append(change.kind)
                body.cancel()

        def on_error(_: Exception) -> None:
            # Changes were missed: this replica has installed a snapshot with a shorter history.
            if not self._exists(claim):
                losses.append(None)
                body.cancel()

        subscription = store.subscribe(on_change, key=key, previous=False, on_error=on_error)
        try:
            self.entry_of(claim)  # the subscription gives later changes
            with body:
                yield subscription
        finally:
            subscription.cancel()
            with contextlib.suppress(ReplikvError):
                if self._is_detached(claim):
                    with claim.lease.cleanup():
                        await store.delete(key)
        if losses:
            raise _lost(key, losses[0])

    async def _attach_again(self, claim: Claim) -> None:
        while self._is_detached(claim):
            with contextlib.suppress(UnavailableError, OutcomeUnknownError):
                await self._store.attach(claim.key, claim.lease)

    def _is_detached(self, claim: Claim) -> bool:
        """Whether the key was put without the lease of the claim."""
        return self._exists(claim) and self._store.entry(claim.key).lease != claim.lease.id

    @staticmethod
    def nearest(ahead: Sequence[Entry]) -> Sequence[Entry]:
        """The rule of an exclusive claim: wait only for the contender directly before.

        So each release wakes one contender.
        """
        return ahead[-1:]

    async def wait_turn(self, claim: Claim, rule: Rule = nearest) -> None:
        """Return when the rule returns no contender to wait for: by default, when all earlier ones are gone."""
        self._store.check_thread()
        await trio.lowlevel.checkpoint()
        while entries := rule(self.ahead_of(claim)):
            await self.wait_gone([entry.key for entry in entries])

    async def wait_gone(self, keys: Collection[str]) -> None:
        """Return when one of these keys of contenders is gone. May return earlier: check again after it.

        A single key has a watch of its own, so that a release wakes only the next contender. For several keys, all keys
        of the prefix are watched.
        """
        key = next(iter(keys)) if len(keys) == 1 else None
        prefix = self._prefix if key is None else ""
        # A watch is served by the replica of this process, and sends nothing, however many contenders wait.
        with contextlib.suppress(LaggedError, CompactedError):
            async with self._store.watch(prefix, key=key, kinds=("delete", "expire"), previous=False) as changes:
                if any(key not in self._store for key in keys):  # deleted before the watch began
                    return
                async for change in changes:
                    if change.key in keys:
                        return


def _lost(key: str, kind: Kind | None) -> LeaseExpiredError:
    reasons = {"delete": "was deleted by another process", "expire": "was deleted with its lease"}
    reason = "does not exist any more" if kind is None else reasons[kind]
    return LeaseExpiredError(
        f"the key {key!r} {reason}, so the lock or leadership that it represents is lost: enter the block again"
    )
