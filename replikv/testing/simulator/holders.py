"""Holders: clients that renew leases, attach keys to them, take locks with them, and let them expire."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Final

import trio

from replikv.errors import (
    EncodingError,
    LeaseExpiredError,
    OutcomeUnknownError,
    QuotaExceededError,
    UnavailableError,
)
from replikv.store.leases import MARGIN, RENEWALS
from replikv.store.store import Store
from replikv.store.txn import Compare, Put
from replikv.testing.simulator.actors import Actor
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.tenures import Tenure
from replikv.testing.simulator.world import World

__all__ = ["Holder", "expected_errors"]

_EXPECTED: Final = (UnavailableError, OutcomeUnknownError, LeaseExpiredError, QuotaExceededError)
_NAP_S: Final = 1.0
"""Longest sleep before a holder checks whether the faults have ended."""
_LOOK_S: Final = 0.05
"""Interval in which a holder checks whether a lock is free."""
_KEYS: Final = 4
"""The number of keys that all holders attach and detach."""


@contextlib.contextmanager
def expected_errors(world: World) -> Iterator[None]:
    """Count and suppress the errors that faults may cause for the holder of a lease."""
    try:
        yield
    except _EXPECTED as error:
        world.counts[f"errors of holders: {type(error).__name__}"] += 1
    except EncodingError as error:
        if "upgrade this cluster" not in str(error):
            raise


class Holder(Actor):
    """Holds one lease after the other. After the faults, it lets its leases expire."""

    ends_in_calm = True
    _number = 0
    _period: float
    """The share of the lease time after which the lease is renewed."""
    _store: Store

    async def work(self, process: Process) -> None:
        """As :meth:`Actor.work`."""
        self._store = process.cluster.store
        with expected_errors(self.world):
            tenure = await self._grant(process)
            try:
                await self._hold(tenure)
            finally:
                tenure.over = True

    async def _hold(self, tenure: Tenure) -> None:
        world, random = self.world, self.random
        until = world.now + random.expovariate(1 / (3 * tenure.ttl_s))

        def goes_on() -> bool:
            return world.now < until and not world.calm

        if random.random() < 0.7:
            await self._lock(tenure, goes_on)
        else:
            await self._attach(tenure, goes_on)
        if not world.calm and random.random() < 0.5:
            tenure.over = True
            await self._store.revoke_lease(tenure.lease)

    async def _grant(self, process: Process) -> Tenure:
        world, clock = self.world, trio.current_time
        ttl_s = world.options.lease_ttl_s * self.random.choice((1.0, 1.0, 1.5))
        # Some renew when the time is almost over, and the leader may be about to end the lease.
        self._period = 1 / RENEWALS if self.random.random() < 0.8 else self.random.uniform(0.9, 1.2)
        asked, sent = world.now, clock()
        chosen = self.random.randrange(1 << 50, 1 << 60) if self.random.random() < 0.2 else None
        lease = await self._store.grant_lease(ttl_s, id=chosen)
        world.log(f"{self.name} at {process.name} has lease {lease} of {ttl_s} s")
        self.oracle.tenures.promised(lease, ttl_s, asked)
        tenure = Tenure(process, lease, ttl_s, sent + ttl_s * (1 - MARGIN))
        self.oracle.tenures.believed(tenure)
        if clock() - sent > ttl_s / 2:
            await self._renew(tenure)
        return tenure

    async def _renew(self, tenure: Tenure) -> None:
        asked, sent = self.world.now, trio.current_time()
        ttl_s = await self._store.keep_alive(tenure.lease)
        self.oracle.tenures.promised(tenure.lease, ttl_s, asked)
        self.world.counts["leases kept alive"] += 1
        if not tenure.believed():
            tenure.over = True  # a holder that has seen its time end does not continue
            raise LeaseExpiredError(f"lease {tenure.lease} was not kept alive in time")
        tenure.expires = max(tenure.expires, sent + ttl_s * (1 - MARGIN))
        self.oracle.tenures.believed(tenure)

    async def _wait(self, tenure: Tenure, seconds: float) -> None:
        """Wait, and renew the lease meanwhile. Without faults, do not renew it: all leases must end."""
        clock = trio.current_time
        until = clock() + seconds
        period = tenure.ttl_s * self._period
        while (now := clock()) < until and not self.world.calm:
            due = tenure.expires - tenure.ttl_s * (1 - MARGIN) + period
            if now >= due:
                await self._renew_if_possible(tenure)
                due = now + period
            await trio.sleep(min(max(min(until, due) - clock(), 0.01), _NAP_S))

    async def _renew_if_possible(self, tenure: Tenure) -> None:
        try:
            await self._renew(tenure)
        except UnavailableError:
            if not tenure.believed():
                raise

    async def _attach(self, tenure: Tenure, goes_on: Callable[[], bool]) -> None:
        """Attach and detach keys."""
        store, random, lease = self._store, self.random, tenure.lease
        if random.random() < (0.8 if self.world.options.own_limits else 0.2):
            # More keys than some clusters delete with one command.
            for keys in (range(6), range(6, 6 + random.randint(1, 6))):
                await store.update({f"l{self.name}/{number}": number for number in keys}, lease=lease)
        while goes_on():
            key = f"l{random.randrange(_KEYS)}"
            kind = random.random()
            if kind < 0.6:
                self._number += 1
                await store.put(key, f"{self.name}-{self._number}", lease=lease)
            elif kind < 0.75:
                await store.attach(key, lease)
            elif kind < 0.9:
                await store.detach(key)
            else:
                await store.delete(key)
            await self._wait(tenure, random.expovariate(2 / tenure.ttl_s))

    async def _lock(self, tenure: Tenure, goes_on: Callable[[], bool]) -> None:
        """Take a lock: create its key, if it is absent, attached to the lease. Its create revision is the token."""
        store, random = self._store, self.random
        lock = f"k{random.randrange(self.world.options.locks)}"
        self._number += 1
        me = f"{self.name}-{self._number}"
        while goes_on():
            if lock in store:  # according to this replica
                await self._wait(tenure, _LOOK_S)
                continue
            taken = await store.txn([Compare.version(lock, "==", 0)], [Put(lock, me, lease=tenure.lease)])
            if taken and tenure.believed():
                token = taken.revision
                self.oracle.tenures.acquired(lock, tenure, token)
                await self._use(lock, token, tenure, goes_on)
                return
            await self._wait(tenure, random.uniform(0.02, 0.2))

    async def _use(self, lock: str, token: int, tenure: Tenure, goes_on: Callable[[], bool]) -> None:
        """Write the token repeatedly while the lock is held."""
        store = self._store
        while goes_on():
            await self._wait(tenure, self.random.expovariate(2 / tenure.ttl_s))
            fence = Compare.create_revision(lock, "==", token)
            written = await store.txn([fence], [Put(f"f{lock}", token)])
            if written:
                self.oracle.tenures.wrote(lock, token, written.revision)
            else:
                tenure.over = True
                return
