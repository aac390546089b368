"""Simulated clients that exercise the real recipes: locks, leader election, a queue and a service registry."""

import contextlib
from typing import Final

import trio

from replikv.recipes import Queue, ServiceRegistry
from replikv.store.store import Store
from replikv.store.txn import Put
from replikv.testing.simulator.actors import Actor
from replikv.testing.simulator.holders import expected_errors
from replikv.testing.simulator.host import Site
from replikv.testing.simulator.lease_invariants import ManagedLease
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.world import violated

__all__ = ["QueueLedger", "RecipeUser"]

_TIMEOUT_S: Final = 3.0


class QueueLedger:
    """A record of which queue items the clients have offered, enqueued, received and acknowledged."""

    def __init__(self) -> None:
        self.offered: set[str] = set()
        self.put: set[str] = set()
        self.delivered: set[str] = set()
        self.acknowledged: set[str] = set()

    def check_final_state(self, store: Store) -> None:
        """Check, at the end of a run, that no item was lost or duplicated, and that no service is still registered."""
        found = Queue(store, "queue").statistics()
        size = found.waiting + found.held + found.dead + found.delayed
        least, most = len(self.put - self.delivered), len(self.offered - self.acknowledged)
        if not least <= size <= most:
            violated("queues", f"{size} items are left in the queue, but {least} to {most} were expected")
        stored = {*store.values("queues/queue/items/"), *store.values("queues/queue/dead/")}
        if lost := self.put - self.delivered - stored:
            violated("queues", f"{min(lost)} was put, but is gone without having been delivered")
        if left := ServiceRegistry(store).resolve("service"):
            violated(
                "services",
                f"{left[0].address} is still registered after its context manager exited and all leases ended",
            )


class RecipeUser(Actor):
    """A client that exercises a series of randomly chosen recipes."""

    stops_with_faults = True

    def __init__(self, site: Site, name: str, ledger: QueueLedger, *, guest: bool = False) -> None:
        super().__init__(site, name, guest=guest)
        self._ledger = ledger
        self._ttl_s = self.world.options.lease_ttl_s

    async def work(self, process: Process) -> None:
        """See :meth:`Actor.work`."""
        with expected_errors(self.world), trio.move_on_after(_TIMEOUT_S):
            await self.random.choice((*[self._hold] * 3, self._lose_lease, self._use_queue, self._register))(process)

    async def _hold(self, process: Process) -> None:
        cluster, lease_invariants = process.cluster, self.oracle.lease_invariants
        name = self.random.choice(("lock", "leadership"))
        outer = cluster.store.lease(self._ttl_s) if self.random.random() < 0.3 else contextlib.nullcontext()
        async with outer, (cluster.lock if name == "lock" else cluster.leading)(name, ttl_s=self._ttl_s) as claim:
            held = ManagedLease(process, claim.lease)
            try:
                if held.is_relied_on():
                    lease_invariants.acquired(name, held, claim.token)
                    self.world.counts[f"blocks of a {name}"] += 1
                await trio.sleep(self.random.expovariate(1 / self._ttl_s))
                if not claim.lease.remaining_s:
                    await trio.sleep(0.01)
                    violated(
                        "holders stop in time",
                        f"the async with block in {process.name} kept running after its lease expired",
                    )
                if written := await cluster.store.txn([claim.fence], [Put(f"f{name}", claim.token)]):
                    lease_invariants.wrote(name, claim.token, written.revision)
            finally:
                with trio.CancelScope(shield=True):
                    await trio.sleep(self.random.choice((0.0, 0.1)))  # cleanup that must finish before the revocation
                if lease_invariants.was_revoked(claim.lease.id) and not process.exited:
                    violated(
                        "holders stop in time",
                        f"the lease held by {process.name} was revoked before its async with block exited",
                    )
                held.released = True

    async def _lose_lease(self, process: Process) -> None:
        """Revoke a lease while its ``async with`` block is running, and check that the block is cancelled."""
        store = process.cluster.store
        async with store.lease(self._ttl_s) as lease:
            self.oracle.lease_invariants.forget_holder(lease.id)
            await store.revoke_lease(lease.id)
            await trio.sleep(self._ttl_s)
            await trio.sleep(0.01)
            violated(
                "holders stop in time",
                f"the async with block in {process.name} kept running after its lease was revoked",
            )

    async def _use_queue(self, process: Process) -> None:
        ledger, queue = self._ledger, Queue(process.cluster.store, "queue", visibility_s=self._ttl_s)
        item = f"item {len(ledger.offered)}"
        ledger.offered.add(item)
        if len(ledger.offered) % 3 == 0:
            await process.cluster.store.delete("queues/queue/number")  # as a purge does beside a producer
        await queue.put(item)
        ledger.put.add(item)
        async with queue.receive() as delivery:
            await trio.sleep(self.random.expovariate(3 / self._ttl_s))
            ledger.delivered.add(delivery.item)
            await delivery.acknowledge()
            if delivery.item in ledger.acknowledged:
                violated("queues", f"{delivery.item} was acknowledged twice")
            ledger.acknowledged.add(delivery.item)
            self.world.counts["items acknowledged"] += 1

    async def _register(self, process: Process) -> None:
        registry, began = ServiceRegistry(process.cluster.store, ttl_s=self._ttl_s), self.world.now
        async with registry.register("service", self.name, wait=True):
            found = [endpoint.address for endpoint in registry.resolve("service")]
            if self.name not in found and self.world.now < began + self._ttl_s / 2:
                violated("services", f"{self.name} registered, but resolving the service returned only {found}")
            self.world.counts["services registered"] += 1
            await trio.sleep(self.random.expovariate(1 / self._ttl_s))
