"""Leases: keys that are deleted when the process that holds their lease ends.

The leader and the holder each count the time of a lease, on their own clocks. The leader counts from the *arrival* of a
keep-alive request (see ``peer/leases/server.py``). The holder counts from *sending* the request, and uses nine tenths
of the granted time. So the holder stops before the cluster deletes the keys, unless one clock runs a tenth faster than
the other. The time of day is never used.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import math
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, Literal, Protocol, TypeAlias, runtime_checkable

import trio

from replikv.errors import (
    ClusterClosedError,
    ConfigurationError,
    LeaseExpiredError,
    ReplikvError,
    UnavailableError,
)
from replikv.machine.keyvalue import no_lease
from replikv.process.forked import forked_error
from replikv.process.forks import ProcessLocal, register_at_fork
from replikv.process.stalls import current_stall_detector
from replikv.store.replicator import Replicator

__all__ = ["KEEP", "HeldLease", "Keep", "Lease", "LeaseStatus", "held_leases", "lease_id"]

MARGIN: Final = 0.1
"""The part of the granted time that a holder does not use: its clock may be slower than the leader's by this much."""
RENEWALS: Final = 3
"""Keep-alive requests within the time of a lease: one may be lost, and the next one late. etcd: 3."""


class _Keep(enum.Enum):
    """An enum of one member, as the type of ``ABSENT``."""

    KEEP = "KEEP"

    def __repr__(self) -> str:
        return "replikv.KEEP"

    __str__ = __repr__


KEEP: Final = _Keep.KEEP
"""As the ``lease`` of a put: the key keeps its lease, or stays without one."""

Keep: TypeAlias = Literal[_Keep.KEEP]
"""The type of :data:`KEEP`."""


@runtime_checkable
class HeldLease(Protocol):
    """A lease that this process holds, in a program on trio, on asyncio or on threads."""

    @property
    def id(self) -> int:
        """The id, as in ``Entry.lease``."""
        ...

    @property
    def remaining_s(self) -> float:
        """How long the holder may rely on the lease."""
        ...


@dataclasses.dataclass(frozen=True, slots=True)
class LeaseStatus:
    """The state of a lease, as the leader counts."""

    id: int
    ttl_s: float
    """The time to live, which each keep-alive grants again."""
    remaining_s: float
    """The time until it expires, unless it is kept alive. The leader may grant more, and never less."""
    keys: tuple[str, ...]
    """The keys attached to it, in order. In a scope: the keys of the scope, relative to it."""


class Lease(ProcessLocal):
    """A lease that this process holds, inside the block that ``store.lease()`` opens."""

    __slots__ = (
        "__weakref__",
        "_ended",
        "_held",
        "_keep_alive_scope",
        "_loss",
        "_now",
        "_overdue",
        "_replicator",
        "_revoke",
        "_scope",
        "_sent",
        "_span_s",
        "_stall_detector",
        "id",
        "ttl_s",
    )

    def __init__(
        self, replicator: Replicator, revoke: Callable[[int], Awaitable[bool]], lease: int, ttl_s: float, sent: float
    ) -> None:
        self._replicator = replicator
        self._revoke = revoke
        self.id: Final = lease
        """The id, as in ``Entry.lease``. It is never granted again."""
        self.ttl_s: Final = ttl_s
        """The time to live in seconds, which each keep-alive grants again."""
        # As trio.current_time, in any thread.
        self._now = trio.lowlevel.current_clock().current_time
        self._stall_detector = current_stall_detector()
        # When the last answered request was sent. The body is cancelled when the time counted from then is up.
        self._sent = sent
        # The part of the TTL that the holder counts on.
        self._span_s = min(ttl_s, replicator.lease_holders.reliance_max_s())
        self._scope = trio.CancelScope(deadline=self._expires)
        self._keep_alive_scope = trio.CancelScope()
        # Whether the holder has ended it.
        self._ended = False
        # Whether the block was entered.
        self._held = False
        # Whether the time was up before an answer came: the body was cancelled.
        self._overdue = False
        # The cause of the loss, if that is known.
        self._loss: ReplikvError | None = None
        register_at_fork(self)

    def _after_fork_in_child(self) -> None:
        """Called in a forked child, in which the lease is not kept alive."""
        self._now = _no_time

    def __repr__(self) -> str:
        return f"<Lease {self.id}, {self.ttl_s} s>"

    @property
    def _expires(self) -> float:
        return self._sent + self._span_s * (1 - MARGIN)

    @property
    def _lost(self) -> bool:
        """Whether the time is up, or was up once: then the body was cancelled, though an answer may have come since."""
        return self._overdue or self._scope.cancel_called or trio.current_time() >= self._expires

    @property
    def remaining_s(self) -> float:
        """How long the holder may rely on the lease without another answer; 0 when it is over. Works in any thread."""
        if self._ended or self._overdue or self._loss is not None:
            return 0.0
        return max(0.0, self._expires - self._now())

    async def revoke(self) -> bool:
        """End the lease now, delete its keys, and return whether it was there.

        Its keys are deleted at one revision if they are few. The body continues, and the block does not raise, unless
        the lease was lost before: then the body was cancelled, and the block raises although its body has revoked the
        lease. The lease is not kept alive any more from this call on: if the call fails or is cancelled, the lease
        expires by itself. Raises as :meth:`Store.put`.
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
        """A shield for the last calls of a body, which work also when the body was cancelled.

        ::

            finally:
                with lease.cleanup():
                    await store.put("workers/a", "stopped")

        It ends, without an error, after ``settings.shutdown_timeout_s``. Blocks that are left one after the other share
        that time.
        """
        return trio.CancelScope(deadline=self._replicator.shutdown_deadline.deadline(), shield=True)

    # -- for the block -------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    @trio.lowlevel.enable_ki_protection
    def _hold(self) -> Iterator[None]:
        """The body runs during this block."""
        held, task = held_leases(), trio.lowlevel.current_task()
        held.setdefault(task, []).append(self)
        self._held = True
        try:
            yield
        finally:
            held[task].remove(self)
            if not held[task]:
                del held[task]

    def _left_s(self) -> float:
        """The time until the body has to end, for a body in another thread, which does not rely on the event loop.

        Invariant: once this has returned 0, the lease stays lost and its block raises, also if a renewal comes.
        """
        if self._overdue or self._loss is not None:
            return 0.0
        if self._ended:
            return math.inf
        now = self._now()  # first: a renewal between the two readings must not look like a loss
        if (left_s := self._expires - now) > 0:
            return left_s
        self._overdue = True
        self._replicator.call_soon(self._scope.cancel)
        return 0.0

    async def _renew(self) -> None:
        sent, ttl_ms, _ = await self._replicator.query_lease(self.id, renew=True)
        if not ttl_ms:
            raise LeaseExpiredError(no_lease(self.id))
        # Before the block is entered, the lease may be overdue and then be renewed.
        if self._held and self._scope.cancel_called:
            self._overdue = True
        self._sent = max(self._sent, sent)
        self._span_s = min(self.ttl_s, self._replicator.lease_holders.reliance_max_s())
        if not self._ended:
            self._scope.deadline = self._expires

    @trio.lowlevel.enable_ki_protection
    async def _keep_alive(self) -> None:
        """Keep the lease alive. This task of the peer ends with the block, or with the cluster."""
        with self._keep_alive_scope:
            try:
                while True:
                    await trio.sleep_until(self._sent + self._span_s / RENEWALS)
                    with contextlib.suppress(UnavailableError):  # the time of the holder is counted meanwhile
                        await self._renew()
            except ReplikvError as exc:
                self._lose(exc)
            finally:
                if not self._keep_alive_scope.cancel_called:
                    self._stop()

    def _stop(self) -> None:
        """The cluster is closing: the body has to end."""
        self._lose(
            ClusterClosedError(f"the cluster was closed while lease {self.id} was held: it is not kept alive any more")
        )

    def _lose(self, loss: ReplikvError) -> None:
        if self._loss is None and not self._ended:  # after a revocation, an older answer may still come
            self._loss = loss
            self._scope.cancel()

    async def _release(self) -> None:
        """Revoke the lease after the body has ended. If there is no time for that, it expires by itself."""
        self._keep_alive_scope.cancel()
        if self._ended or isinstance(self._loss, LeaseExpiredError) or trio.current_time() >= self._expires:
            return
        self._ended = True
        with self.cleanup(), contextlib.suppress(ReplikvError):
            await self._revoke(self.id)
            self._replicator.shutdown_deadline.answered()

    def _error(self) -> ReplikvError | None:
        """The error of a block whose body ended without one, though the lease was lost.

        The block raises it also if the body has revoked the lease since: the body was cancelled, and the scope has
        caught that cancellation.
        """
        if not self._lost or (self._ended and not self._scope.cancel_called):
            return None
        return self._reason()

    def _reason(self) -> ReplikvError:
        """Why the lease is lost. From any thread."""
        stall = self._stall_detector.stall(self.ttl_s)
        cause = f"; {stall}" if stall else ""
        if isinstance(self._loss, LeaseExpiredError):
            return LeaseExpiredError(
                f"lease {self.id} does not exist any more: another process has revoked it, or it has expired{cause}"
            )
        return self._loss or LeaseExpiredError(
            f"lease {self.id} could not be kept alive: no leader has answered in the last"
            f" {self._span_s * (1 - MARGIN):g} s; the cluster deletes its keys, if it has not done so yet{cause}"
        )


_held: Final = trio.lowlevel.RunVar[dict[trio.lowlevel.Task, list[Lease]]]("held leases")


def held_leases() -> dict[trio.lowlevel.Task, list[Lease]]:
    """Each task of this event loop that is in the block of a lease -> its leases. The dict stays up to date."""
    try:
        return _held.get()
    except LookupError:
        _held.set({})
        return _held.get()


def _no_time() -> float:
    raise forked_error()


def lease_id(lease: HeldLease | int | None) -> int:
    """The id of a lease for a command, 0 for none.

    Raises LeaseExpiredError if the block of the lease has ended or its time is up, ClusterClosedError if the cluster is
    closing, and ConfigurationError for what is no lease.
    """
    if lease is None:
        return 0
    if isinstance(lease, Lease) or (type(lease) is not int and isinstance(lease, HeldLease)):
        if not lease.remaining_s:
            if isinstance(lease, Lease) and isinstance(lease._loss, ClusterClosedError):
                raise ClusterClosedError(str(lease._loss))
            raise LeaseExpiredError(f"lease {lease.id} is over: its block has been left, or its time is up")
        return lease.id
    if type(lease) is not int or not 0 < lease < 1 << 64:
        raise ConfigurationError(
            f"a lease is what 'async with store.lease() as lease' or grant_lease() gave, not {lease!r:.100}"
        )
    return lease
