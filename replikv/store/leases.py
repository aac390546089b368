"""Leases, which let the cluster delete a process's keys when that process exits or dies.

The leader and the holder each track a lease's TTL on their own clocks. The leader measures from when a keep-alive
request *arrives* (see ``peer/leases/server.py``). The holder measures from when it *sent* the request, and relies on
only 90% of the TTL. The holder therefore stops before the cluster deletes the keys, unless one clock runs 10% faster
than the other. Wall-clock time is never used.

A *lazy* lease saves a consensus round. The holder chooses the ID, so the first write can refer to the lease and be
proposed right behind the grant. If the write overtakes the grant, or the grant is refused, the write changes nothing.
"""

import contextlib
import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol, runtime_checkable

import trio

from replikv.errors import (
    ClusterClosedError,
    ConfigurationError,
    LeaseExpiredError,
    OutcomeUnknownError,
    ReplikvError,
    UnavailableError,
)
from replikv.machine.keyvalue import no_lease
from replikv.peer.leases.checkpoints import FIRST_RENEWAL_S, SILENCE_S
from replikv.peer.replicator import Replicator
from replikv.peer.requests.detached import DetachedProposal
from replikv.process.forked import forked_error
from replikv.process.forks import ProcessLocal, register_at_fork
from replikv.process.holders import Holder
from replikv.process.stalls import current_stall_detector
from replikv.store.grants import granted

__all__ = ["KEEP", "HeldLease", "Lease", "LeaseStatus", "held_leases", "lease_id", "until_answered"]

MARGIN: Final = 0.1
"""The safety margin, as a fraction of the TTL, in case the holder's clock runs slower than the leader's."""
RENEWALS: Final = 3
"""The number of keep-alive requests sent per TTL.

With three, as in etcd, a lease survives even if one request is lost and another is late.
"""
FIRST_INTERVAL_MAX_S: Final = FIRST_RENEWAL_S / 2
INTERVAL_MAX_S: Final = SILENCE_S * 2 / 3
"""With these limits on the time until a renewal, the leader does not take a held lease for one that nobody renews."""
WITHDRAWAL_S: Final = 0.25
"""How long a caller that gave up acquiring something waits for its claim to be revoked.

This covers a healthy cluster's round trips, so that the caller's next attempt does not find its own claim. It is also
the most by which an outage can extend the caller's timeout.
"""


KEEP = sentinel("KEEP", repr="replikv.KEEP")
"""A sentinel for the ``lease`` argument of a put: the key keeps its current lease, or stays without one."""


@runtime_checkable
class HeldLease(Protocol):
    """A lease held by this process, from any of the trio, asyncio and threads APIs."""

    @property
    def id(self) -> int:
        """The lease ID, as reported in ``Entry.lease``."""
        ...

    @property
    def remaining_s(self) -> float:
        """The number of seconds for which the holder can still rely on the lease."""
        ...


@dataclass(frozen=True, slots=True)
class LeaseStatus:
    """The state of a lease, as reported by the leader."""

    id: int
    ttl_s: float
    """The time to live in seconds. Each keep-alive resets the remaining time to this value."""
    remaining_s: float
    """The number of seconds until the lease expires if it is not renewed.

    The leader may allow more time, but never less.
    """
    keys: tuple[str, ...]
    """The keys attached to the lease, in sorted order. A scope lists only its own keys, relative to its prefix."""


class Lease(ProcessLocal):
    """A lease held by this process, as yielded by :meth:`Store.lease`.

    Regular renewals are not written to disk, so slow disks do not delay them, unless the leader's disk falls behind the
    others.

    A process that crashes and restarts with the same data directory and worker number revokes its old leases. After a
    reboot, or if the directory was copied or moved to another host, it cannot prove that the old process has exited, so
    they expire normally. Neither a shutdown nor a restart revokes leases from :meth:`Store.grant_lease`, because
    another process may be renewing them.

    A lease that is no longer renewed normally expires at most a minute late, even if the leader crashes. It can last
    longer if successive leaders each crash within a minute of their election, or if you renewed it with
    :meth:`Store.keep_alive` at intervals above 40 seconds. After a restore, the time since the backup does not count.

    An automatic quorum recovery revokes every lease. It first waits for the workers of the surviving pods to give up
    their leases, for up to another 36 seconds (by default) if a worker is stalled. In one case, it can still revoke a
    lease that is held, so protect important writes with a fencing token: the holder's worker joined the cluster while
    its pod's peer was out of contact, and that peer had been running without a leader for more than a few seconds. The
    peer then does not know of the worker, and counts those seconds towards the recovery delay.
    """

    __slots__ = (
        "__weakref__",
        "_confirmed",
        "_ended",
        "_gave_up",
        "_grant",
        "_held",
        "_holder",
        "_keep_alive_scope",
        "_loss",
        "_now",
        "_overdue",
        "_propose_grant",
        "_replicator",
        "_revoke",
        "_scope",
        "_sent",
        "_span_s",
        "_stall_detector",
        "_undo",
        "id",
        "ttl_s",
    )

    def __init__(
        self,
        replicator: Replicator,
        revoke: Callable[[int], Awaitable[bool]],
        lease: int,
        ttl_s: float,
        sent: float,
        propose_grant: Callable[[], DetachedProposal] | None = None,
    ) -> None:
        self._replicator = replicator
        self._revoke = revoke
        self.id: Final = lease
        """The lease ID, as reported in ``Entry.lease``. IDs are not reused, and their order has no meaning."""
        self.ttl_s: Final = ttl_s
        """The time to live in seconds. Each renewal resets the remaining time to this value."""
        # Equivalent to trio.current_time, but callable from any thread.
        self._now = trio.lowlevel.current_clock().current_time
        self._stall_detector = current_stall_detector()
        # When the last successful request was sent. The deadline for cancelling the body is measured from here.
        self._sent = sent
        # The portion of the TTL that the holder may rely on.
        self._span_s = min(ttl_s, replicator.lease_holders.reliance_max_s())
        # Set only for a lazy lease, until its grant has been confirmed.
        self._propose_grant = propose_grant
        self._grant: DetachedProposal | None = None
        # Set when a lazy lease has been confirmed, or never will be.
        self._confirmed = trio.Event()
        self._scope = trio.CancelScope(deadline=math.inf if propose_grant else self._expires)
        self._keep_alive_scope = trio.CancelScope()
        # Whether the holder has revoked or released the lease.
        self._ended = False
        # Whether the ``async with`` block has been entered.
        self._held = False
        # The application's code that relies on this lease, if it is a lock's holder, a leader or a job.
        self._holder: Holder | None = None
        # Whether a renewal deadline was missed. Missing one cancels the body of the ``async with`` block.
        self._overdue = False
        # Why the lease was lost, if known.
        self._loss: ReplikvError | None = None
        # Whether the last acquisition was interrupted, and the write that reverts it; see ``_acquiring``.
        self._gave_up = False
        self._undo: Callable[[], Awaitable[object]] | None = None
        register_at_fork(self)

    def _after_fork_in_child(self) -> None:
        """Invalidate the lease in a forked child, where nothing renews it."""
        self._now = _no_time

    def __repr__(self) -> str:
        return f"<Lease {self.id}, {self.ttl_s} s>"

    @property
    def _expires(self) -> float:
        # A lease is confirmed only with a request that is at most half a span old, whenever that happens.
        sent = self._now() - self._span_s / 2 if self._propose_grant else self._sent
        return sent + self._span_s * (1 - MARGIN)

    @property
    def _lost(self) -> bool:
        """Whether the renewal deadline has ever been missed.

        A missed deadline cancels the ``async with`` body, so the lease counts as lost even if a later renewal succeeds.
        """
        return self._overdue or self._scope.cancel_called or trio.current_time() >= self._expires

    @property
    def remaining_s(self) -> float:
        """The number of seconds for which the holder can rely on the lease without another renewal.

        This is 0 once the lease has been lost or revoked. Can be read from any thread.
        """
        if self._ended or self._overdue or self._loss is not None:
            return 0.0
        expires = self._expires
        if self._grant is not None:  # the leader may be counting already, although the result has not arrived
            expires = min(expires, self._sent + self._span_s * (1 - MARGIN))
        return max(0.0, expires - self._now())

    async def revoke(self) -> bool:
        """Revoke the lease now and delete its keys, and return whether the lease still existed.

        The keys are deleted at a single revision unless there are very many; see :meth:`Store.revoke_lease`. The body
        of the lease's block keeps running, and the block exits without an error. However, if the lease had already been
        lost, the body has been cancelled and the block still raises.

        Renewal stops as soon as this method is called. If the call is cancelled or fails, the lease simply expires.
        Raises the same errors as :meth:`Store.put`.
        """
        self._replicator.check_thread()
        self._ended = True
        self._keep_alive_scope.cancel()
        self._scope.deadline = math.inf
        try:
            return await self._revoke(self.id)
        finally:
            self._replicator.lease_holders.remove(self.id)

    def cleanup(self) -> trio.CancelScope:
        """Return a shielded cancel scope for cleanup calls that must run even if the body was cancelled.

        ::

            try:
                ...
            finally:
                with lease.cleanup():
                    await store.put("workers/a", "stopped")

        The scope exits silently after ``settings.shutdown_timeout_s``. If several lease blocks exit one after another,
        the timeout applies to all of them together.
        """
        return trio.CancelScope(deadline=self._replicator.shutdown_deadline.deadline(), shield=True)

    # -- documented in lowlevel/leases.py ------------------------------------------------------------------------------

    def _abandon(self) -> None:
        self._ended = True
        self._keep_alive_scope.cancel()
        self._replicator.lease_revoked(self.id)
        self._replicator.lease_holders.remove(self.id)

    @contextlib.contextmanager
    def _acquiring(self, undo: Callable[[], Awaitable[object]] | None = None) -> Iterator[None]:
        self._gave_up, self._undo = False, None
        try:
            yield
        except trio.Cancelled, UnavailableError, OutcomeUnknownError:
            self._gave_up, self._undo = True, undo
            raise

    def _new_holder(self, name: str, key: str, *, is_permanent: bool) -> Holder:
        self._holder = Holder(self._replicator.lease_holders.watchdog, name, key, is_permanent=is_permanent)
        return self._holder

    @contextlib.contextmanager
    def _holding(self, name: str, key: str, *, is_permanent: bool) -> Iterator[None]:
        holder = self._new_holder(name, key, is_permanent=is_permanent)
        try:
            if self._scope.cancel_called:
                holder.start_timeout()
            yield
        finally:
            holder.end()

    def _start_cleanup_timeout(self, key: str | None = None) -> None:
        """Record that the holder has been told to stop. With ``key``, do so only if that is the key that it holds."""
        if self._holder is not None and key in (None, self._holder.key):
            self._holder.start_timeout()

    # -- used by the context manager -----------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    @trio.lowlevel.enable_ki_protection
    async def _hold(self) -> AsyncGenerator[None]:
        """Keep a new lease alive, registered as held by the current task, until the block exits."""
        replicator = self._replicator
        if self._propose_grant:
            replicator.lease_holders.ungranted[self.id] = self._start_grant
        try:
            await replicator.hold_lease(self.id)
            if not self._propose_grant:
                await self._confirm()
                replicator.start_soon(self._keep_alive, f"lease {self.id}")
        except BaseException:
            replicator.lease_holders.remove(self.id)
            raise
        replicator.lease_holders.add(self.id, self._stop)
        held, task = held_leases(), trio.lowlevel.current_task()
        held.setdefault(task, []).append(self)
        self._held = True
        try:
            with self._scope:
                yield
        finally:
            held[task].remove(self)
            if not held[task]:
                del held[task]
            error = self._error()
            try:
                await self._release()
            finally:
                replicator.lease_holders.remove(self.id)
        if error is not None:
            raise error

    def _start_grant(self) -> Callable[[], Awaitable[None]]:
        """Propose a lazy lease's grant unless that was done before. Return a function that waits for the result."""
        if self._propose_grant and self._grant is None:
            self._sent, self._grant = trio.current_time(), self._propose_grant()
            self._replicator.start_soon(self._keep_alive, f"lease {self.id}")
        return self._wait_confirmed

    async def _wait_confirmed(self) -> None:
        if not self._confirmed.is_set():
            await self._confirmed.wait()
        await trio.lowlevel.checkpoint_if_cancelled()  # a failed grant cancels the body
        if self._loss is not None:
            await trio.lowlevel.checkpoint()  # a body in another thread learns of the loss before its write returns
            raise self._loss

    async def _confirm(self) -> None:
        """Wait until the lease exists with at least half of its time left, and start the holder's deadline."""
        if self._grant is not None:
            await granted(self.id, self._grant)
        self._replicator.shutdown_deadline.answered()
        if trio.current_time() - self._sent > self._span_s / 2:  # granting took so long that little time is left
            await self._renew()
        self._propose_grant = self._grant = None
        self._replicator.lease_holders.ungranted.pop(self.id, None)
        self._scope.deadline = math.inf if self._ended else self._expires
        self._confirmed.set()

    def _left_s(self) -> float:
        """Return the number of seconds until the lease is lost and the body of its ``with`` block must stop.

        Code in another thread can call this without involving the event loop.

        Invariant: once this has returned 0, the lease stays lost and its block raises, even if a renewal succeeds
        later.
        """
        if self._overdue or self._loss is not None:
            return 0.0
        if self._ended:
            return math.inf
        now = self._now()  # read the clock first, so that a concurrent renewal is not mistaken for a loss
        if (left_s := self._expires - now) > 0:
            return left_s
        self._overdue = True
        self._replicator.call_soon(self._scope.cancel)
        return 0.0

    async def _renew(self) -> None:
        sent, ttl_ms, _ = await self._replicator.query_lease(self.id, renew=True)
        if not ttl_ms:
            raise LeaseExpiredError(no_lease(self.id))
        # Until the block is entered, an overdue lease can still be rescued by a renewal.
        if self._held and self._scope.cancel_called:
            self._overdue = True
        self._sent = max(self._sent, sent)
        self._span_s = min(self.ttl_s, self._replicator.lease_holders.reliance_max_s())
        if not self._ended:
            self._scope.deadline = self._expires

    @trio.lowlevel.enable_ki_protection
    async def _keep_alive(self) -> None:
        """Renew the lease periodically. Runs as a task of the peer until the block exits or the cluster shuts down."""
        with self._keep_alive_scope:
            try:
                if self._grant is not None:
                    await self._confirm()
                holders = self._replicator.lease_holders
                interval_max_s, new_leader = FIRST_INTERVAL_MAX_S, holders.new_leader
                while True:
                    with trio.move_on_at(self._sent + min(self._span_s / RENEWALS, interval_max_s)):
                        await new_leader.wait()
                    new_leader = holders.new_leader
                    if is_lost := self._lost:
                        self._start_cleanup_timeout()
                    # The holder's deadline still applies while retrying. Wake up for it, because a cancel scope does
                    # not tell anyone else that it has expired.
                    with trio.move_on_at(math.inf if is_lost else self._expires), contextlib.suppress(UnavailableError):
                        await self._renew()
                        interval_max_s = INTERVAL_MAX_S
            except ReplikvError as exc:
                self._lose(exc)
            finally:
                if not self._keep_alive_scope.cancel_called:
                    self._stop()
                self._confirmed.set()

    def _stop(self) -> None:
        """Mark the lease as lost and cancel the body, because the cluster is shutting down."""
        self._lose(
            ClusterClosedError(
                f"the cluster was closed while lease {self.id} was held, so the lease is no longer being renewed"
            )
        )

    def _lose(self, loss: ReplikvError) -> None:
        if self._loss is None and not self._ended:  # a stale response may arrive after a revocation
            self._loss = loss
            self._scope.cancel()
            self._start_cleanup_timeout()

    async def _release(self) -> None:
        """Revoke the lease after the body has finished. If revocation times out, the lease is left to expire."""
        self._keep_alive_scope.cancel()
        if self._propose_grant:
            self._ended = True
            if self._grant is not None and self._grant.attempts:
                await self._withdraw(waiting_since=self._sent)
            else:  # nothing has left this process
                if self._grant is not None:
                    self._grant.withdraw()
                self._replicator.lease_revoked(self.id)
            return
        if self._ended or isinstance(self._loss, LeaseExpiredError) or trio.current_time() >= self._expires:
            return
        self._ended = True
        if self._gave_up:
            await self._withdraw(waiting_since=trio.current_time())
            return
        with self.cleanup(), contextlib.suppress(ReplikvError):
            await self._revoke(self.id)
            self._replicator.shutdown_deadline.answered()

    async def _withdraw(self, *, waiting_since: float) -> None:
        """Revoke a lease whose caller gave up, and wait until the cluster has been silent for ``WITHDRAWAL_S``.

        The caller's write can commit long afterwards, at the end of an outage. Its key would then block a lock for a
        full TTL, so revocation continues in the background until the cluster responds.
        """
        replicator, grant, done = self._replicator, self._grant, trio.Event()

        @trio.lowlevel.enable_ki_protection
        async def revoke() -> None:
            try:
                with contextlib.suppress(ReplikvError):
                    if grant is not None:
                        with contextlib.suppress(OutcomeUnknownError):
                            await granted(self.id, grant)  # or else the revocation could overtake the grant
                    if self._undo is not None:
                        with contextlib.suppress(ReplikvError):
                            await until_answered(self._undo)
                    await until_answered(partial(self._revoke, self.id))
                    replicator.shutdown_deadline.answered()
            finally:
                replicator.lease_holders.revocation_ended(self.id)
                done.set()

        with contextlib.suppress(ClusterClosedError):
            replicator.start_soon(revoke, f"revocation of lease {self.id}")
            replicator.lease_holders.revocation_started(self.id)
            with self.cleanup(), trio.move_on_at(waiting_since + WITHDRAWAL_S):
                await done.wait()

    def _error(self) -> ReplikvError | None:
        """Return the error to raise when the body exits without an exception, or None if the lease was not lost.

        The error is raised even if the body revoked the lease after losing it, because the body was cancelled and the
        cancel scope has swallowed that cancellation.
        """
        if not self._lost or (self._ended and not self._scope.cancel_called):
            return None
        return self._reason()

    def _reason(self) -> ReplikvError:
        """Return an error that explains why the lease was lost. Can be called from any thread."""
        stall = self._stall_detector.stall(self.ttl_s)
        cause = f"; {stall}" if stall else ""
        if isinstance(self._loss, LeaseExpiredError):
            return LeaseExpiredError(
                f"lease {self.id} no longer exists: it expired or was revoked by another process{cause}"
            )
        return self._loss or LeaseExpiredError(
            f"lease {self.id} could not be kept alive: no leader responded in the last"
            f" {self._span_s * (1 - MARGIN):g} s; the cluster will delete its keys if it has not already{cause}"
        )


_held: Final = trio.lowlevel.RunVar[dict[trio.lowlevel.Task, list[Lease]]]("held leases")


def held_leases() -> dict[trio.lowlevel.Task, list[Lease]]:
    """Return this event loop's shared dict that maps each task to the leases it holds via ``async with``."""
    try:
        return _held.get()
    except LookupError:
        _held.set({})
        return _held.get()


async def until_answered(call: Callable[[], Awaitable[object]]) -> None:
    """Retry an idempotent call until the cluster responds."""
    while True:
        with contextlib.suppress(UnavailableError, OutcomeUnknownError):
            await call()
            return


def _no_time() -> float:
    raise forked_error()


def lease_id(lease: HeldLease | int | None) -> int:
    """Return the lease ID to encode in a command, or 0 for no lease.

    Raises LeaseExpiredError if the lease's block has exited or its deadline has passed, ClusterClosedError if the
    cluster is shutting down, and ConfigurationError if the argument is not a lease.
    """
    if lease is None:
        return 0
    if isinstance(lease, Lease) or (type(lease) is not int and isinstance(lease, HeldLease)):
        if not lease.remaining_s:
            if isinstance(lease, Lease) and isinstance(lease._loss, ClusterClosedError):
                raise ClusterClosedError(str(lease._loss))
            raise LeaseExpiredError(
                f"lease {lease.id} is no longer held: its 'with' block has exited, or it has expired"
            )
        return lease.id
    if type(lease) is not int or not 0 < lease < 1 << 64:
        raise ConfigurationError(
            f"expected a lease from store.lease() or a lease ID from grant_lease(), not {lease!r:.100}"
        )
    return lease
