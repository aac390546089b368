"""Simulated lease holders, which renew leases, attach keys to them, use them for locks, and let them expire."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Final

import trio

from replikv.errors import (
    LeaseExpiredError,
    OutcomeUnknownError,
    QuotaExceededError,
    UnavailableError,
)
from replikv.store.leases import MARGIN, RENEWALS
from replikv.store.store import Store
from replikv.store.txn import Compare, Put
from replikv.testing.simulator.actors import Actor
from replikv.testing.simulator.lease_invariants import HeldLease
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.world import World

__all__ = ["LeaseHolder", "expected_errors"]

_EXPECTED: Final = (UnavailableError, OutcomeUnknownError, LeaseExpiredError, QuotaExceededError)
_SLEEP_MAX_S: Final = 1.0
"""The maximum time that a lease holder sleeps before it checks whether fault injection has stopped."""
_LOCK_POLL_S: Final = 0.05
"""The interval at which a holder checks whether a lock is free."""
_KEYS: Final = 4
"""The number of shared keys that the holders attach to and detach from their leases."""


@contextlib.contextmanager
def expected_errors(world: World) -> Iterator[None]:
    """Count and suppress the errors that a lease holder should expect while faults are injected."""
    try:
        yield
    except _EXPECTED as error:
        world.counts[f"errors of holders: {type(error).__name__}"] += 1


class LeaseHolder(Actor):
    """A client that holds a series of leases, and lets them expire once fault injection stops."""

    stops_with_faults = True
    _number = 0
    _period: float
    """The fraction of the TTL after which the lease is renewed."""
    _store: Store

    async def work(self, process: Process) -> None:
        """See :meth:`Actor.work`."""
        self._store = process.cluster.store
        with expected_errors(self.world):
            held = await self._grant(process)
            try:
                await self._hold(held)
            finally:
                held.released = True

    async def _hold(self, held: HeldLease) -> None:
        world, random = self.world, self.random
        until = world.now + random.expovariate(1 / (3 * held.ttl_s))

        def should_continue() -> bool:
            return world.now < until and not world.faults_ended

        if random.random() < 0.7:
            await self._lock(held, should_continue)
        else:
            await self._attach(held, should_continue)
        if not world.faults_ended and random.random() < 0.5:
            held.released = True
            await self._store.revoke_lease(held.lease)

    async def _grant(self, process: Process) -> HeldLease:
        world, clock = self.world, trio.current_time
        ttl_s = world.options.lease_ttl_s * self.random.choice((1.0, 1.0, 1.5))
        # Some holders renew at the last moment, when the leader may be about to revoke the lease.
        self._period = 1 / RENEWALS if self.random.random() < 0.8 else self.random.uniform(0.9, 1.2)
        requested_at, sent = world.now, clock()
        chosen = self.random.randrange(1 << 50, 1 << 60) if self.random.random() < 0.2 else None
        lease = await self._store.grant_lease(ttl_s, id=chosen)
        world.log(f"{self.name} at {process.name} has lease {lease} of {ttl_s} s")
        self.oracle.lease_invariants.record_grant(lease, ttl_s, requested_at)
        held = HeldLease(process, lease, ttl_s, sent + ttl_s * (1 - MARGIN))
        self.oracle.lease_invariants.record_holder(held)
        if clock() - sent > ttl_s / 2:
            await self._renew(held)
        return held

    async def _renew(self, held: HeldLease) -> None:
        requested_at, sent = self.world.now, trio.current_time()
        ttl_s = await self._store.keep_alive(held.lease)
        self.oracle.lease_invariants.record_grant(held.lease, ttl_s, requested_at)
        self.world.counts["leases kept alive"] += 1
        if not held.is_relied_on():
            held.released = True  # a holder that has seen its lease expire must stop using it
            raise LeaseExpiredError(f"lease {held.lease} was not renewed in time")
        held.expires = max(held.expires, sent + ttl_s * (1 - MARGIN))
        self.oracle.lease_invariants.record_holder(held)

    async def _wait(self, held: HeldLease, seconds: float) -> None:
        """Sleep while keeping the lease alive. Return early once fault injection stops, so that all leases expire."""
        clock = trio.current_time
        until = clock() + seconds
        period = held.ttl_s * self._period
        while (now := clock()) < until and not self.world.faults_ended:
            due = held.expires - held.ttl_s * (1 - MARGIN) + period
            if now >= due:
                await self._renew_if_possible(held)
                due = now + period
            await trio.sleep(min(max(min(until, due) - clock(), 0.01), _SLEEP_MAX_S))

    async def _renew_if_possible(self, held: HeldLease) -> None:
        try:
            await self._renew(held)
        except UnavailableError:
            if not held.is_relied_on():
                raise

    async def _attach(self, held: HeldLease, should_continue: Callable[[], bool]) -> None:
        """Attach random keys to the lease, and detach them again."""
        store, random, lease = self._store, self.random, held.lease
        if random.random() < (0.8 if self.world.options.own_limits else 0.2):
            # Attach more keys than some clusters can delete in a single command.
            for keys in (range(6), range(6, 6 + random.randint(1, 6))):
                await store.update({f"l{self.name}/{number}": number for number in keys}, lease=lease)
        while should_continue():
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
            await self._wait(held, random.expovariate(2 / held.ttl_s))

    async def _lock(self, held: HeldLease, should_continue: Callable[[], bool]) -> None:
        """Acquire a lock by creating its key under the lease. The key's create revision is the fencing token."""
        store, random = self._store, self.random
        lock = f"k{random.randrange(self.world.options.locks)}"
        self._number += 1
        me = f"{self.name}-{self._number}"
        while should_continue():
            if lock in store:  # a local read, which may be stale
                await self._wait(held, _LOCK_POLL_S)
                continue
            taken = await store.txn([Compare.version(lock, "==", 0)], [Put(lock, me, lease=held.lease)])
            if taken and held.is_relied_on():
                token = taken.revision
                self.oracle.lease_invariants.acquired(lock, held, token)
                await self._use(lock, token, held, should_continue)
                return
            await self._wait(held, random.uniform(0.02, 0.2))

    async def _use(self, lock: str, token: int, held: HeldLease, should_continue: Callable[[], bool]) -> None:
        """Repeatedly write the fencing token to a key while the lock is held. Each write is fenced by that token."""
        store = self._store
        while should_continue():
            await self._wait(held, self.random.expovariate(2 / held.ttl_s))
            fence = Compare.create_revision(lock, "==", token)
            written = await store.txn([fence], [Put(f"f{lock}", token)])
            if written:
                self.oracle.lease_invariants.wrote(lock, token, written.revision)
            else:
                held.released = True
                return
