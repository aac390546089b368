"""Implements ``cluster.leading()``, which elects one process to a named role and gives it a fencing token.

Leaderships are built entirely on the map. Each candidate is a contender (see store/contenders.py), with a leased key
under the leadership's name. That key's create_revision is the candidate's queue position and later its fencing token,
so tokens only increase. Two processes never lead at the same time, although a paused process may not yet have noticed
that it lost the leadership (see docs/locks.md). A candidate that loses its key rejoins at the back of the queue. A
leader that loses its key raises LeaseExpiredError.
"""

import contextlib
from collections.abc import AsyncGenerator, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Self

from replikv.errors import (
    ClusterClosedError,
    ConfigurationError,
    LeaseExpiredError,
    OutcomeUnknownError,
    UnavailableError,
)
from replikv.introspection.annotations import signature_of
from replikv.process.logs import get_logger
from replikv.process.stopping import check_not_stopped
from replikv.store.contenders import Contenders
from replikv.store.leases import Lease
from replikv.store.store import Store
from replikv.store.txn import Compare

__all__ = ["PREFIX", "Leadership", "LeadershipRound", "candidates", "lead"]


PREFIX: Final = "_replikv/leading/"
"""Each key consists of PREFIX, the name (with % and / percent-encoded), a slash, and the lease ID as 16 hex digits."""


@dataclass(frozen=True, slots=True)
class Leadership:
    """A named leadership held by this process, as yielded by :meth:`Cluster.leading`."""

    name: str
    """The name of the leadership."""
    token: int
    """The fencing token, which is greater than that of every earlier leader with this name.

    Send it along with writes to external systems, which must reject any token lower than the highest they have seen.
    For writes to the map, use :attr:`fence`.
    """
    key: str
    """The key in ``cluster.store`` that exists as long as this process is the leader. Its value is the node ID.

    Every candidate has a key named ``_replikv/leading/NAME/LEASE``, where ``%`` and ``/`` in the name are written as
    ``%25`` and ``%2F``, and the lease ID has 16 hex digits. The leader's key has the lowest ``create_revision``.
    """
    lease: Lease
    """The lease behind this leadership. Keys attached to it are deleted before another process can take over."""

    @property
    def fence(self) -> Compare:
        """A comparison that holds only while this process is the leader: ``store.txn([leadership.fence], [...])``."""
        return Compare.create_revision(self.key, "==", self.token)

    @property
    def remaining_s(self) -> float:
        """The number of seconds this process is sure to remain leader without renewing its lease, or 0 if expired."""
        return self.lease.remaining_s


class LeadershipRound[T]:
    """A context manager for one iteration of the loop in ``Cluster.lead``, shared by all three APIs.

    It suppresses the LeaseExpiredError raised when the leadership is lost, so that the loop can campaign again.
    Other errors end the loop. They are logged too, because ``lead`` often runs in a task that nobody awaits.
    """

    def __init__(self, name: str, function: Callable[..., T], redact: Callable[[str], str]) -> None:
        self._name = name
        self._redact = redact
        self._function = function
        self._function_error: BaseException | None = None

    @contextlib.contextmanager
    def running(self, leadership: Any) -> Iterator[Callable[[], T]]:
        """Return a context manager that yields the application's function, to be called inside the block.

        If the function requires an argument, ``leadership`` is already bound to it.
        """
        call = self._function
        try:
            signature_of(call).bind()
        except TypeError:
            call = partial(call, leadership)
        try:
            yield call
        except LeaseExpiredError as exc:
            if leadership.remaining_s:  # the leadership is still held, so a different lease expired
                self._function_error = exc
            raise
        except (UnavailableError, OutcomeUnknownError) as exc:
            if leadership.remaining_s:
                raise
            raise LeaseExpiredError(f"the leadership {self._name!r} was lost: {exc}") from exc

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        log = get_logger("leadership", redact=self._redact)
        if isinstance(error, LeaseExpiredError) and error is not self._function_error:
            log.warning("leadership lost", leadership=self._name, reason=str(error))
            return True
        if error is not None and _is_failure(error):
            hint = "this process is no longer a candidate; to keep the task running, catch errors and call lead() again"
            log.exception("lead failed", exc_info=error, leadership=self._name, hint=hint)
        return False


def _is_failure(error: BaseException) -> bool:
    """Return whether an exception is due to anything other than a cancellation, an exit or a closed cluster."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(_is_failure, error.exceptions))
    return isinstance(error, Exception) and not isinstance(error, ClusterClosedError)


def candidates(name: str) -> str:
    """Return the key prefix shared by all candidates for a leadership, including the current leader."""
    if not issubclass(type(name), str) or not name:
        raise ConfigurationError(f"the name of a leadership must be a non-empty str, not {name!r:.100}")
    return PREFIX + str.__str__(name).replace("%", "%25").replace("/", "%2F") + "/"


@contextlib.asynccontextmanager
async def lead(store: Store, name: str, node_id: str, ttl_s: float) -> AsyncGenerator[Leadership]:
    """Implement :meth:`Cluster.leading`. ``store`` must be the unscoped map."""
    contenders = Contenders(store, candidates(name), ttl_s)
    log = get_logger("leadership", node=node_id)
    leads = False
    body_error: BaseException | None = None
    while True:
        try:
            async with contenders.join(node_id) as claim:
                await contenders.wait_turn(claim)
                leads = True
                try:
                    with claim.lease._holding(f"the leader of {name!r}", claim.key, is_permanent=True):
                        yield Leadership(name, claim.token, claim.key, claim.lease)
                except BaseException as exc:
                    body_error = exc
                    raise
        except (LeaseExpiredError, UnavailableError, OutcomeUnknownError) as exc:
            if leads:
                if exc is body_error or not isinstance(exc, LeaseExpiredError):
                    raise
                raise LeaseExpiredError(f"the leadership {name!r} was lost: {exc}") from None
            log.info("candidacy lease expired", leadership=name, reason=str(exc))
            check_not_stopped()
            continue
        return
