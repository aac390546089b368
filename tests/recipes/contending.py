"""Records of holders, and checks that the tests of several recipes share."""

import contextlib
import itertools
from collections.abc import Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any, NamedTuple

import trio
from support.clusters import peer_of

from replikv import Cluster, LeaseExpiredError, Store

TTL_S = 6.0
"""Six election timeouts, so that a change of leader alone costs nobody a lease."""
EXPIRED_S = 2 * TTL_S + 3.0
"""Within this time whoever is cut off or dead has lost what it held, even if it led the cluster: a new leader grants
every lease its full time again."""


class Stay(NamedTuple):
    """One holder, from entering its block until leaving it."""

    name: str
    token: int
    came: float
    left: float
    kind: str = ""


class Stays:
    """All holders of one lock."""

    def __init__(self) -> None:
        self.done: list[Stay] = []
        self.inside: list[str] = []
        self.order: list[str] = []

    @contextlib.contextmanager
    def stay(self, name: str, token: int, kind: str = "") -> Iterator[None]:
        """Record a holder during the block."""
        came = trio.current_time()
        self.inside.append(name)
        self.order.append(name)
        try:
            yield
        finally:
            self.inside.remove(name)
            self.done.append(Stay(name, token, came, trio.current_time(), kind))


def overlaps(stays: Sequence[Stay]) -> list[tuple[Stay, Stay]]:
    """Pairs of holders at the same time. One may end at the moment in which another begins."""
    return [
        (one, other)
        for one, other in itertools.combinations(stays, 2)
        if one.came < other.left and other.came < one.left
    ]


def left_behind(cluster: Cluster) -> tuple[list[str], int]:
    """The remaining keys, and the number of leases, in this replica."""
    return list(cluster.store.keys()), len(peer_of(cluster).replica.map.leases)


async def until_keys(store: Store, prefix: str, count: int) -> None:
    """Wait until there are so many keys."""
    with trio.fail_after(60.0):
        while sum(1 for _ in store.keys(prefix)) != count:  # noqa: ASYNC110  # a test may look
            await trio.sleep(0.01)


async def until_in(stays: Stays, *names: str) -> None:
    """Wait until exactly these are holders."""
    with trio.fail_after(60.0):
        while sorted(stays.inside) != sorted(names):  # noqa: ASYNC110  # a test may look
            await trio.sleep(0.01)


async def stay_until(
    block: AbstractAsyncContextManager[Any], stays: Stays, name: str, event: trio.Event, kind: str = ""
) -> None:
    """Enter, and leave when the event comes or the lease is lost."""
    with contextlib.suppress(LeaseExpiredError):
        async with block as held:
            with stays.stay(name, getattr(held, "token", 0), kind):
                await event.wait()
