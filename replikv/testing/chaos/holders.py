"""The tasks in one process that acquire locks and leases. Each records the period in which it was sure it held one.

The recorded timestamp is taken *before* the holder checks that its lease is still valid. A delay between the two steps
therefore cannot cause a false positive: every reported violation is real.
"""

import contextlib
import itertools
import random
import time
from collections.abc import Iterator
from typing import Final

import trio

from replikv.cluster.cluster import Cluster
from replikv.errors import ClusterClosedError, LeaseExpiredError, OutcomeUnknownError, UnavailableError
from replikv.store.leadership import PREFIX as LEADING
from replikv.store.leases import Lease
from replikv.store.txn import Put
from replikv.testing.chaos.records import JsonLinesFile

__all__ = ["FENCED", "HELD", "LEASED", "LOCKS", "Holders"]

LOCKS: Final = 2
"""The number of locks that all processes compete for."""
FENCED: Final = "fenced/"
"""The key prefix for fenced writes. Each lock holder writes its own fencing token as the value."""
LEASED: Final = "leased/"
"""The prefix of the keys that are attached to leases."""
HELD: Final = (LEADING, LEASED)
"""The prefixes of the lock and lease keys. Such a key is deleted once the process that holds it is gone."""

_POLL_INTERVAL_S: Final = 0.02


class Holders:
    """The lock and lease holders of one process.

    Args:
        name: a name that is unique to each process start.
        ttl_s: the TTL of locks and leases.
        rng: the random number generator.
    """

    def __init__(self, name: str, cluster: Cluster, lines: JsonLinesFile, ttl_s: float, rng: random.Random) -> None:
        self._name = name
        self._cluster = cluster
        self._lines = lines
        self._ttl_s = ttl_s
        self._rng = rng
        self._scope = trio.CancelScope()
        self._nursery: trio.Nursery

    async def run(self) -> None:
        """Repeatedly acquire and briefly hold locks and leases, until stopped or until the cluster is closed."""
        with self._scope:
            async with trio.open_nursery() as self._nursery:
                for number in range(LOCKS):
                    self._nursery.start_soon(self._repeat, self._hold_lock, f"lock/{number}")
                self._nursery.start_soon(self._repeat, self._hold_lease, LEASED)

    def stop(self) -> None:
        """Release all locks and leases."""
        self._scope.cancel()

    async def _repeat(self, hold: object, name: str) -> None:
        assert callable(hold)
        for number in itertools.count():
            try:
                with contextlib.suppress(LeaseExpiredError, UnavailableError, OutcomeUnknownError):
                    await hold(name, number)
            except ClusterClosedError:
                return
            await trio.sleep(self._rng.uniform(0.05, 0.3))

    async def _hold_lock(self, name: str, _: int) -> None:
        async with self._cluster.leading(name, ttl_s=self._ttl_s) as leadership:
            with self._recording_hold(leadership.lease, name, leadership.key, leadership.token):
                until = trio.current_time() + self._rng.uniform(0.1, 1.0)
                while trio.current_time() < until:
                    with contextlib.suppress(UnavailableError, OutcomeUnknownError):
                        await self._cluster.store.txn([leadership.fence], [Put(FENCED + name, leadership.token)])
                    await trio.sleep(_POLL_INTERVAL_S)

    async def _hold_lease(self, prefix: str, number: int) -> None:
        async with self._cluster.store.lease(self._ttl_s) as lease:
            key = f"{prefix}{self._name}/{number}"
            token = await self._cluster.store.put(key, self._name, lease=lease)
            with self._recording_hold(lease, key, key, token):
                await trio.sleep(self._rng.uniform(0.2, 1.5))

    @contextlib.contextmanager
    def _recording_hold(self, lease: Lease, name: str, key: str, token: int) -> Iterator[None]:
        """Periodically record that the lease is still valid, for the duration of the ``with`` block."""
        scope = trio.CancelScope()
        self._nursery.start_soon(self._record_hold, scope, lease, name, key, token)
        try:
            yield
        finally:
            scope.cancel()

    async def _record_hold(self, scope: trio.CancelScope, lease: Lease, name: str, key: str, token: int) -> None:
        entered = time.monotonic()
        with scope:
            while True:
                checked_at = time.monotonic()
                if lease.remaining_s > 0:
                    hold = {"name": name, "key": key, "token": token, "who": self._name}
                    self._lines.write({**hold, "entered": entered, "believed": checked_at})
                await trio.sleep(_POLL_INTERVAL_S)
