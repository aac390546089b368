"""The rows for locks and other things that a process holds."""

import contextlib
from typing import ClassVar

import pytest
import trio

from replikv import ClusterClosedError, LeaseExpiredError
from replikv.recipes import Barrier, Election, Lock, Semaphore, ServiceRegistry
from support.combinations.features.base import Feature
from support.polling import until


class Locks(Feature, row="lock"):
    """The owners of two locks."""

    states: ClassVar = {"old": ["ann"], "new": ["ann", "bob"], "edit": ["eve", "bob"], "gone": []}
    prefix = "locks/"

    def claim(self, worker, name, owner=None):
        return Lock(worker.store, name, owner=owner)

    async def create(self):
        self.holders = {"a": await self.site.hold(self.claim(self.site, "a", "ann"))}

    async def change(self):
        self.holders["b"] = await self.site.hold(self.claim(self.site, "b", "bob"))

    def edit(self):
        return min(self.store.keys(self.prefix)), "eve"

    async def read(self, worker):
        return [owner for name in "ab" for owner in self.claim(worker, name).owners()]

    async def use(self, state):
        """A holder excludes others until it exits, a dead holder's lock is freed, and tokens grow."""
        for name, holder in self.holders.items():
            token = holder.value.token if self.site.continues_revisions else 0
            if not holder.exited.is_set():
                await self.assert_taken(name)
                await holder.release()
            for worker in self.site.workers[:2]:
                with trio.fail_after(12):
                    async with self.claim(worker, name) as held:
                        await self.assert_taken(name)
                        assert not await self.store.txn([getattr(holder.value, "claim", holder.value).fence], [])
                assert held.token > token
                token = held.token
        await until(lambda: not self.store.count(self.prefix), 1)

    async def assert_taken(self, name):
        with trio.move_on_after(0.1):
            async with self.claim(self.site.workers[-1], name):
                pytest.fail(f"{self.prefix}{name} has two holders")


class Semaphores(Locks, row="semaphore"):
    prefix = "semaphores/"

    def claim(self, worker, name, owner=None):
        return Semaphore(worker.store, name, 1, owner=owner)


class Elections(Locks, row="election"):
    prefix = "elections/"

    def claim(self, worker, name, owner=None):
        return Election(worker.store, name).campaign(owner)

    async def read(self, worker):
        return [leader.value for name in "ab" if (leader := await Election(worker.store, name).leader())]


class Barriers(Feature, row="barrier"):
    """The number of parties that wait at a barrier for two. One has been waiting since before the backup."""

    states: ClassVar = {"old": 1, "new": 1, "edit": 1, "gone": 0}

    async def wait(self):
        with contextlib.suppress(LeaseExpiredError, ClusterClosedError):
            self.passed.append((await Barrier(self.store, "start", 2).wait()).index)
        self.has_left = True

    async def create(self):
        self.passed, self.has_left = [], False
        self.site.nursery.start_soon(self.wait)
        await until(lambda: self.store.count("barriers/"))

    async def change(self):
        await Barrier(self.store, "other", 1).wait()

    def edit(self):
        return min(self.store.items("barriers/"))

    async def read(self, worker):
        return worker.store.count("barriers/")

    async def use(self, state):
        """A dead party disappears, and the barrier opens only for two."""
        if self.has_left:
            await until(lambda: not self.store.count("barriers/"), 12)
            self.site.nursery.start_soon(self.wait)
        await trio.sleep(0.5)
        assert [] == self.passed
        await self.wait()
        await until(lambda: [0, 1] == sorted(self.passed) and not self.store.count("barriers/"), 1)


class Registrations(Feature, row="service"):
    """A service's endpoints. The application keeps an expiring key of its own among them."""

    states: ClassVar = {
        "old": {"a:80": {}},
        "new": {"a:80": {}, "b:80": {}},
        "edit": {"a:80": {"weight": 0}, "b:80": {}},
        "gone": {},
    }

    async def register(self, address):
        await self.site.hold(ServiceRegistry(self.store).register("pay", address))

    async def create(self):
        await self.store.put("services/pay/banner", "back at 5", ttl_s=3600)
        await self.register("a:80")

    async def change(self):
        await self.register("b:80")

    def edit(self):
        return "services/pay/a:80", {"weight": 0}

    async def read(self, worker):
        return {each.address: each.metadata for each in ServiceRegistry(worker.store).resolve("pay")}

    async def use(self, state):
        """The endpoints of stopped and dead servers disappear, and a new one gets all the calls."""
        registry = ServiceRegistry(self.site.workers[-1].store)
        await self.site.release()
        await self.register("c:80")
        await until(lambda: ["c:80"] == [each.address for each in registry.resolve("pay")], 12)
        assert "c:80" == registry.balancer("pay").pick().address
        assert set(self.store.scoped("services/pay/")) <= {"banner", "c:80"}
