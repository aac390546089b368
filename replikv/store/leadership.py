"""Named leadership among the processes of an application, with fencing tokens: ``cluster.leading()``.

It uses the map alone. Each candidate is a contender (store/contenders.py): it has a key below the name, with a lease.
The create_revision of the key is the candidate's place in line, and later its token. So tokens only grow. Two processes
never lead at once, except that a paused one may not know yet that it lost (docs/locks.md). A candidate that loses its
place becomes the last candidate. A leader that loses its key gets LeaseExpiredError.
"""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
from collections.abc import AsyncGenerator, Callable, Iterator
from functools import partial
from typing import Any, Final, Generic, Self, TypeVar

from replikv.errors import ConfigurationError, LeaseExpiredError, OutcomeUnknownError, UnavailableError
from replikv.process.logs import get_logger
from replikv.store.contenders import Contenders
from replikv.store.leases import Lease
from replikv.store.store import Store
from replikv.store.txn import Compare

__all__ = ["PREFIX", "Leadership", "LeadershipRound", "candidates", "lead"]

T = TypeVar("T")

PREFIX: Final = "_replikv/leading/"
"""Keys are PREFIX, the name (% and / escaped as in a URL), a slash, and the lease in 16 hexadecimal digits."""


@dataclasses.dataclass(frozen=True, slots=True)
class Leadership:
    """A named leadership that this process holds, inside the block that ``cluster.leading()`` opens."""

    name: str
    token: int
    """The fencing token: greater than those of all earlier leaders of this name. Send it with writes to other systems,
    which must refuse a smaller token than the greatest that they have seen. In the map, use ``fence``."""
    key: str
    """The key in ``cluster.store`` that exists as long as this process leads. Its value is the node id."""
    lease: Lease
    """The lease of this leadership: keys that are put with it vanish before another process may lead."""

    @property
    def fence(self) -> Compare:
        """A comparison that is true as long as this process leads: ``store.txn([leadership.fence], [...])``."""
        return Compare.create_revision(self.key, "==", self.token)

    @property
    def remaining_s(self) -> float:
        """For how long this process surely leads, even if the lease cannot be renewed; 0 when that time is over."""
        return self.lease.remaining_s


class LeadershipRound(Generic[T]):
    """One round of ``Cluster.lead``, on any face: a block around the leadership that ends quietly if that is lost."""

    def __init__(self, name: str, function: Callable[..., T]) -> None:
        self._name = name
        self._function = function
        self._function_error: BaseException | None = None

    @contextlib.contextmanager
    def running(self, leadership: Any) -> Iterator[Callable[[], T]]:
        """The block in which the function runs. The value is the function, with the leadership if it needs one."""
        call = self._function
        try:
            inspect.signature(call).bind()
        except TypeError:
            call = partial(call, leadership)
        try:
            yield call
        except LeaseExpiredError as exc:
            if leadership.remaining_s:  # so it is about another lease
                self._function_error = exc
            raise
        except (UnavailableError, OutcomeUnknownError) as exc:
            if leadership.remaining_s:
                raise
            raise LeaseExpiredError(f"the leadership {self._name!r} was lost: {exc}") from exc

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if not isinstance(error, LeaseExpiredError) or error is self._function_error:
            return False
        get_logger("leadership").warning("leadership lost", leadership=self._name, reason=str(error))
        return True


def candidates(name: str) -> str:
    """The prefix of the keys of all candidates under a name, the leader included."""
    if not issubclass(type(name), str) or not name:
        raise ConfigurationError(f"the name of a leadership must be a str that is not empty, not {name!r:.100}")
    return PREFIX + str.__str__(name).replace("%", "%25").replace("/", "%2F") + "/"


@contextlib.asynccontextmanager
async def lead(store: Store, name: str, node_id: str, ttl_s: float) -> AsyncGenerator[Leadership]:
    """As :meth:`Cluster.leading`, on the whole map."""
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
            continue
        return
