"""Holding a lease on behalf of the application's code, which must stop before the lease expires."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from typing import NamedTuple

from replikv.errors import ReplikvError
from replikv.process.holders import Holder
from replikv.store.leases import Lease


def acquiring(lease: Lease, undo: Callable[[], Awaitable[object]] | None = None) -> AbstractContextManager[None]:
    """Surround a step towards acquiring something with this lease, such as waiting for a lock.

    If the step is cancelled or times out, the lease's block exits within ``WITHDRAWAL_S``. ``undo`` is an idempotent
    write that then precedes the revocation.
    """
    return lease._acquiring(undo)


def new_holder(lease: Lease, name: str, key: str, *, is_permanent: bool) -> Holder:
    """Return a holder whose cleanup timeout starts when this lease is lost. Thread-safe."""
    return lease._new_holder(name, key, is_permanent=is_permanent)


def holding(lease: Lease, name: str, key: str, *, is_permanent: bool) -> AbstractContextManager[None]:
    """Surround the application's code that holds a key with this lease. See :class:`Holder`."""
    return lease._holding(name, key, is_permanent=is_permanent)


def holder_of(lease: Lease) -> Holder | None:
    """Return the lease's latest holder, if it has had one."""
    return lease._holder


def start_cleanup_timeout(lease: Lease) -> None:
    """Record that the lease's holder, if there is one, has been told to stop."""
    lease._start_cleanup_timeout()


def abandon(lease: Lease) -> None:
    """Leave the lease to expire, because something that relies on it cannot be stopped, such as a thread.

    Neither the block's exit nor the next process in this data directory revokes it, and shutdown does not wait.
    """
    lease._abandon()


def until_lost_s(lease: Lease) -> float:
    """Return the number of seconds until the lease's block must stop. Once this is 0, it stays 0. Thread-safe."""
    return lease._left_s()


def expiry_of(lease: Lease) -> ReplikvError | None:
    """Return the error to raise if the lease has missed its renewal deadline, and otherwise None. Thread-safe."""
    return lease._reason() if not lease._left_s() and lease._overdue else None


class Renewal(NamedTuple):
    """A lease's latest grant or renewal. Times are on trio's clock."""

    sent: float
    span_s: float
    """The portion of the TTL that the holder may rely on, before the safety margin."""
    expires: float
    """When the holder must stop, unless the lease is renewed again."""


def last_renewal(lease: Lease) -> Renewal:
    """Return the lease's latest successful grant or renewal."""
    return Renewal(lease._sent, lease._span_s, lease._expires)
