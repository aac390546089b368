"""A queue of contenders for one resource: the foundation of leaderships, locks and semaphores.

A contender is a key with its own lease. Three rules establish the order:

1. The key's name includes its lease ID, which is never reused, so the key is created only once. Its create
   revision, the *token*, is its queue position. The token is the same on every replica and greater than all earlier
   tokens.
2. A contender looks for earlier contenders only after its replica has applied its own key, and with it every earlier
   revision, so it finds all of them. Nobody can join ahead of it later, so their number only decreases.
3. A contender waits for keys to be deleted, either by their owners or by the cluster when a lease expires. Only the
   leader's clock decides when a lease expires; the contenders' clocks do not affect the order.

It follows that mutually exclusive holders have increasing tokens: a contender waits as long as a key with a lower token
exists, and a deleted key never reappears.

Replicas agree on the current holder, but a process depends on its own clock to notice that it is *no longer* the
holder. The body of a ``store.lease`` block is cancelled before the cluster expires the lease, unless the clock or the
process was paused. Where that is not enough, use the token: see :attr:`Claim.fence`.
"""

import contextlib
import itertools
import sys
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any, Final

import trio

from replikv.errors import (
    CompactedError,
    ConfigurationError,
    LeaseExpiredError,
    OutcomeUnknownError,
    ReplikvError,
    UnavailableError,
)
from replikv.machine.record import lease_of, unpack_record
from replikv.process.callers import check_may_wait, current_user, holder_and_enclosing
from replikv.store.arguments import check_text
from replikv.store.change import Change, Kind
from replikv.store.entry import Entry
from replikv.store.leases import Lease
from replikv.store.line import Line, shared_line
from replikv.store.link import Run
from replikv.store.lowlevel.records import is_claim
from replikv.store.store import Store
from replikv.store.txn import Compare
from replikv.store.watches.subscriptions import Subscription

__all__ = ["Claim", "Contenders", "Rule"]

type Rule = Callable[[Sequence[Entry]], Sequence[Entry]]
"""A function that decides which contenders to wait for.

It receives the contenders that are ahead in the queue, in order. The wait ends when it returns an empty sequence.
"""


@dataclass(frozen=True, slots=True)
class Claim:
    """A place in the queue for a lock or similar resource, consisting of a key, a lease and a fencing token."""

    key: str
    """The key that represents this claim in the map."""
    token: int
    """The fencing token, which is the key's create revision.

    If two claims exclude each other, the one that is held later has the higher token.
    """
    lease: Lease
    """The key's lease. The key will exist for at least ``lease.remaining_s`` seconds, even if every renewal fails."""

    @property
    def fence(self) -> Compare:
        """A comparison that is true only while the claim is held. Use it to keep a former holder from writing.

        ::

            await store.txn([held.fence], [Put("report", "done")])

        The comparison is evaluated when the cluster applies the transaction. If the claim has been lost by then, the
        transaction does nothing (``succeeded`` is False), even if this process has not noticed the loss yet. Use the
        fence with the same store or scope that the claim was made in.
        """
        return Compare.create_revision(self.key, "==", self.token)


_joined: Final[dict[object, list[tuple[Run, Claim]]]] = {}
"""The claims of each task or ``with`` block in this process that is inside :meth:`Contenders.join`, and their runs."""


class Contenders:
    """A fair queue of processes, each with a key under a common prefix. Use it to build your own lock-like recipes.

    ::

        contenders = Contenders(store, "leases-of-rooms/12/", ttl_s=10)
        async with contenders.join("ann") as claim:
            await contenders.wait_turn(claim)
            ...  # exclusive access

    Each contender's key consists of the prefix, an optional label, and its lease ID as 16 hex digits. The keys'
    ``create_revision`` values give the order of the queue. Waiting costs nothing beyond the lease renewals.

    Args:
        store: The map, or a scope of it.
        prefix: The prefix of the contenders' keys. End it with a separator.
        ttl_s: How many seconds an unresponsive contender keeps its position in the queue.
        joined_only: Count only the keys that are named after a lease, as those of :meth:`join` and of etcd's locks are.
            By default, every key under the prefix is a contender, including any that you put yourself.
    """

    def __init__(self, store: Store, prefix: str, ttl_s: float, *, joined_only: bool = False) -> None:
        if not isinstance(store, Store):
            raise ConfigurationError(
                f"Contenders needs the store of a replikv.Cluster, not {store!r:.100}; if you use replikv.aio or"
                " replikv.blocking, import Contenders from the same package"
            )
        self._store = store
        self._prefix = check_text("prefix", prefix)
        self._ttl_s = ttl_s
        self._joined_only = joined_only

    @property
    def prefix(self) -> str:
        """The prefix shared by all contenders' keys."""
        return self._prefix

    # -- reading the queue from the local replica ----------------------------------------------------------------------

    def all(self) -> list[Entry]:
        """Return all contenders in the local replica, in order of arrival. Takes O(n log n) time."""
        found = [entry for entry in self._store.entries(self._prefix) if self._counts(entry.key)]
        return sorted(found, key=lambda entry: entry.create_revision)

    def ahead_of(self, claim: Claim) -> list[Entry]:
        """Return the contenders ahead of a claim, in order. Raise LeaseExpiredError if the claim has been lost."""
        self._check(claim)
        return [entry for entry in self.all() if entry.create_revision < claim.token]

    def entry_of(self, claim: Claim) -> Entry:
        """Return the entry for a claim's key. Raise LeaseExpiredError if the claim has been lost."""
        self._check(claim)
        return self._store.entry(claim.key)

    def _pinned(self) -> Contenders:
        """Return the same queue, tied to the current run."""
        return Contenders(self._store._pinned(), self._prefix, self._ttl_s, joined_only=self._joined_only)

    def _exists(self, claim: Claim) -> bool:
        record = self._store._record(claim.key)
        return record is not None and unpack_record(record)[1] == claim.token

    def _check(self, claim: Claim) -> None:
        if not self._exists(claim):
            raise _lost(claim.key, None)

    def _counts(self, key: str) -> bool:
        """Return whether a key under the prefix is a contender."""
        return not self._joined_only or is_claim(self._store, key)

    def _any(self, limit: int, kind: str = "") -> list[str]:
        found = list(
            itertools.islice(filter(self._counts, self._store.keys(self._prefix + kind)), min(limit, sys.maxsize))
        )
        return found if len(found) == limit else []

    def _line(self, kind: str = "") -> contextlib.AbstractContextManager[Line]:
        return shared_line(self._store, self._prefix + kind)

    # -- joining and waiting -------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    @trio.lowlevel.enable_ki_protection
    async def join(self, value: Any = None, *, kind: str = "") -> AsyncGenerator[Claim]:
        """Return a context manager that joins the back of the queue and yields the new :class:`Claim`.

        If the claim's lease cannot be renewed, the body is cancelled *before* the cluster deletes the key. If the key
        is deleted elsewhere, the body is cancelled as soon as this process's replica applies the deletion. In both
        cases, the block raises LeaseExpiredError.

        Leaving the block deletes the key, even on cancellation. If the deletion fails, the key expires with its lease.
        An exception raised in the body propagates unchanged. Entering the block can raise the same errors as
        :meth:`Store.lease` and :meth:`Store.put`.

        Args:
            value: The value to store in the contender's key.
            kind: A label that is inserted into the key's name, directly after the prefix.
        """
        async with self._store.lease(self._ttl_s, lazy=True) as lease:
            key = f"{self._prefix}{check_text('kind', kind)}{lease.id:016x}"
            with lease._acquiring():
                claim = Claim(key, await self._store.put(key, value, lease=lease), lease)
            holder, _ = holder_and_enclosing()
            joined = self._store._link.latest(), claim
            _joined.setdefault(holder, []).append(joined)
            try:
                async with self.guard(claim):
                    yield claim
            finally:
                _joined[holder].remove(joined)
                if not _joined[holder]:
                    del _joined[holder]

    @contextlib.asynccontextmanager
    async def guard(self, claim: Claim) -> AsyncGenerator[Subscription]:
        """Return a context manager that monitors a claim's key, and yields the subscription that watches it.

        Use this for keys that you put yourself; :meth:`join` calls it for you.

        If the key is deleted elsewhere, the body is cancelled and the block raises LeaseExpiredError. If another
        process overwrites the key without its lease, the key keeps the new value but is reattached to the lease,
        because it must not outlive its holder. Call the subscription's ``cancel()`` method before deleting the key
        yourself.
        """
        _check_process(claim)
        pinned = self._pinned()  # the body may outlast this run
        store, key = pinned._store, claim.key
        body = trio.CancelScope()
        losses: list[Kind | None] = []

        def lose(kind: Kind | None) -> None:
            losses.append(kind)
            body.cancel()
            if isinstance(claim.lease, Lease):
                claim.lease._start_cleanup_timeout(key)

        async def on_change(change: Change) -> None:
            if change.kind == "put":
                await self._attach_again(claim)
            else:
                lose(change.kind)

        def on_error(_: Exception) -> None:
            # Some changes were missed, during which the key may have been deleted and created again.
            if not self._exists(claim):
                lose(None)

        subscription = store.subscribe(on_change, key=key, previous=False, on_error=on_error)
        try:
            self._check(claim)  # the subscription reports only later changes
            with body:
                yield subscription
        finally:
            subscription.cancel()
            with contextlib.suppress(ReplikvError):
                if pinned._is_detached(claim):
                    with claim.lease.cleanup():
                        await store.delete(key)
        if losses:
            raise _lost(key, losses[0])

    async def _attach_again(self, claim: Claim) -> None:
        while self._is_detached(claim):
            with contextlib.suppress(UnavailableError, OutcomeUnknownError):
                await self._store.attach(claim.key, claim.lease)

    def _is_detached(self, claim: Claim) -> bool:
        """Return whether the claim's key was overwritten without the claim's lease."""
        record = self._store._record(claim.key)
        return record is not None and lease_of(record) != claim.lease.id and self._exists(claim)

    @staticmethod
    def nearest(ahead: Sequence[Entry]) -> Sequence[Entry]:
        """Return only the contender that is directly ahead in the queue.

        Pass this as the ``rule`` of :meth:`wait_turn` for exclusive access. With this rule, each release wakes exactly
        one contender.
        """
        return ahead[-1:]

    async def wait_turn(self, claim: Claim, rule: Rule = nearest) -> None:
        """Wait until a claim is no longer blocked: by default, until all earlier contenders are gone.

        ``rule`` is called with the earlier contenders, in order, and returns those to wait for. The wait ends when the
        result is empty. A cancelled call has no side effects.

        A rule other than :meth:`nearest` makes each check read the whole queue, as :meth:`all` does.

        Raises RuntimeError if the caller would have to wait for a claim of one of its own enclosing blocks.
        """
        # The default rule is the staticmethod object. A subclass may override who counts as a contender.
        if getattr(rule, "__func__", rule) is Contenders.nearest and type(self) is Contenders:
            await self._wait_behind(claim, 1)
            return
        with self._acquiring(claim):
            await trio.lowlevel.checkpoint()
            while keys := [entry.key for entry in rule(self.ahead_of(claim))]:
                self._check_may_wait(claim.token, len(keys), among=keys)
                await self.wait_gone(keys)

    async def _wait_behind(self, claim: Claim, limit: int, kind: str = "") -> None:
        """Wait until fewer than ``limit`` contenders of a kind are ahead of a claim, without reading the others."""
        with self._acquiring(claim):
            await trio.lowlevel.checkpoint()
            self._check(claim)
            prefix = self._prefix + kind
            if self._store.count(prefix) - claim.key.startswith(prefix) < limit:
                return
            with self._line(kind) as line:

                def blockers() -> list[str]:
                    self._check(claim)
                    return line.nearest(claim.token, limit, self._counts)

                if blockers():
                    # A reader counts too: a writer that is ahead of this claim waits for the reader's earlier one.
                    self._check_may_wait(claim.token, limit)
                    # With a limit of 1, each task already watches a different key, or is released with the others.
                    await line.wait(claim.token, limit if limit > 1 else None, blockers, self.wait_gone)

    def _acquiring(self, claim: Claim) -> contextlib.AbstractContextManager[object]:
        self._store.check_thread()
        _check_process(claim)
        # An application can build a Claim itself, around a lease that it renews.
        return claim.lease._acquiring() if isinstance(claim.lease, Lease) else contextlib.nullcontext()  # type: ignore[redundant-expr]

    def _check_may_wait(self, token: int, limit: int, among: Collection[str] | None = None) -> None:
        """Raise RuntimeError if the caller itself has ``limit`` claims ahead of a token, and so would wait forever."""
        check_may_wait()
        held = sum(
            claim.token < token
            and (claim.key.startswith(self._prefix) if among is None else claim.key in among)
            and claim.lease.remaining_s > 0  # otherwise, the key is about to expire
            and run is self._store._link.latest()
            and self._exists(claim)
            for holder in holder_and_enclosing()[1]
            for run, claim in _joined.get(holder, ())
        )
        if held >= limit:
            user = current_user.get()
            raise RuntimeError(
                f"this {'task' if user is None else user.kind} already holds {self._prefix.rstrip('/')}"
                f"{f' {limit} times' if limit > 1 else ''}, so waiting for it would deadlock; pass the result of the"
                " outer block to the code that needs it"
            )

    async def wait_gone(self, keys: Collection[str]) -> None:
        """Wait until any of the given contender keys is deleted. This may return early, so check again afterwards.

        A single key is watched on its own, so that a release wakes only the next contender. With several keys, the
        whole prefix is watched. A cancelled call has no side effects.
        """
        key = next(iter(keys)) if len(keys) == 1 else None
        prefix = self._prefix if key is None else ""
        # Watches are served by the local replica, so waiting causes no network traffic, however many contenders there
        # are.
        with contextlib.suppress(CompactedError):
            async with self._store.watch(prefix, key=key, kinds=("delete", "expire"), previous=False) as changes:
                if any(key not in self._store for key in keys):  # deleted before the watch started
                    return
                async for change in changes:
                    if change.key in keys:
                        return


def _check_process(claim: Claim) -> None:
    """Raise ClusterClosedError if the claim was inherited through a fork. Its key exists, but is the parent's."""
    if isinstance(claim.lease, Lease):
        _ = claim.lease.remaining_s


def _lost(key: str, kind: Kind | None) -> LeaseExpiredError:
    reasons = {"delete": "was deleted by another process", "expire": "was deleted with its lease"}
    reason = "no longer exists" if kind is None else reasons[kind]
    return LeaseExpiredError(
        f"the key {key!r} {reason}, so the lock or leadership that it represents is lost; acquire it again"
    )
