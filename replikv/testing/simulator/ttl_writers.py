"""Simulated clients that write keys with a TTL, and occasionally renew a lease long after its grant."""

from random import Random
from typing import Final

import trio

from replikv.store.entry import ABSENT
from replikv.store.store import Store
from replikv.testing.simulator.actors import Actor
from replikv.testing.simulator.expiry_invariants import DELETED_KEY, KEY_PREFIX
from replikv.testing.simulator.holders import expected_errors
from replikv.testing.simulator.oracle import Oracle
from replikv.testing.simulator.process import Process

__all__ = ["LONG_TTL_S", "MEDIUM_TTL_S", "TtlWriter", "renew", "write_with_ttl"]

MEDIUM_TTL_S: Final = 4.0
"""A TTL that usually spans a change of leader, and still runs out during the run."""
LONG_TTL_S: Final = 3600.0
"""A TTL that outlasts the run. The invariants check how much of it each leader has left."""
_KEYS: Final = 5


async def write_with_ttl(oracle: Oracle, random: Random, store: Store, key: str, ttl_s: float | None) -> None:
    """Make one of the calls that take ``ttl_s``. It sets a missing key, and may or may not set an existing one."""
    value = random.getrandbits(48)  # so large that no sum of increments equals another write's value
    oracle.expiry.writes[value] = ttl_s, oracle.world.now
    seen = store.entry(key) if key in store and random.random() < 0.7 else None
    calls = (
        lambda: store.put(key, value, ttl_s=ttl_s),
        lambda: store.increment(key, value, ttl_s=ttl_s),
        lambda: store.setdefault(key, value, ttl_s=ttl_s),
        lambda: store.compare_and_set(key, seen.value if seen else ABSENT, value, ttl_s=ttl_s),
        lambda: store.replace(key, value, revision=seen.mod_revision if seen else 0, ttl_s=ttl_s),
    )
    await random.choice(calls)()


async def renew(oracle: Oracle, store: Store, lease: int) -> None:
    """Renew a lease that no client will revoke, and hold it to its new deadline."""
    sent = oracle.world.now
    oracle.expiry.used.setdefault(lease, False)
    oracle.lease_invariants.record_grant(lease, await store.keep_alive(lease), sent)
    oracle.expiry.used[lease] = True
    oracle.world.counts["leases renewed late"] += 1


class TtlWriter(Actor):
    """A client that rewrites a few expiring keys, and grants leases that it renews at most once."""

    stops_with_faults = True
    _unrenewed = 0

    async def work(self, process: Process) -> None:
        """See :meth:`Actor.work`."""
        store, random, options = process.cluster.store, self.random, self.world.options
        key, kind = f"{KEY_PREFIX}{random.randrange(_KEYS)}", random.random()
        # Long leases would use up a small quota for good.
        ttl_s = random.choice((options.lease_ttl_s, MEDIUM_TTL_S, MEDIUM_TTL_S if options.own_limits else LONG_TTL_S))
        with expected_errors(self.world), trio.move_on_after(MEDIUM_TTL_S):
            if kind < 0.65:
                await write_with_ttl(self.oracle, random, store, key, ttl_s if kind < 0.6 else None)
            elif kind < 0.7:
                await store.delete(DELETED_KEY)
            elif kind < 0.8:
                if key in store and (lease := store.entry(key).lease):
                    await renew(self.oracle, store, lease)
            elif lease := self._unrenewed:
                self._unrenewed = 0
                await renew(self.oracle, store, lease)
            else:
                sent = self.world.now
                self._unrenewed = await store.grant_lease(ttl_s)
                self.oracle.lease_invariants.record_grant(self._unrenewed, ttl_s, sent)
