"""The rows for the application's own keys and state machine."""

import contextlib
import dataclasses
import datetime
import decimal
import json
from typing import ClassVar

import trio

from replikv import CompactedError, FutureRevisionError
from replikv.recipes import Counter
from support.combinations.features.base import TTL_S, Feature
from support.workers import Total

RICH = [b"\xff", {1: 1.0}, {"$set": {True}}, decimal.Decimal("1.10"), datetime.date(2024, 2, 29), 2**70, "Zoë\u2028"]


class PlainKeys(Feature, row="plain"):
    states: ClassVar = {
        "old": {"changed": 1, "deleted": RICH},
        "new": {"changed": 2, "added": 2},
        "both": {"changed": 1, "deleted": RICH, "added": 2},
        "edit": {"changed": 3, "added": 2},
        "gone": {},
    }

    def view(self, worker):
        return worker.store.scoped("keys/")

    async def create(self):
        await self.view(self.site).update(self.states["old"])

    async def change(self):
        await self.view(self.site).update(self.states["new"])
        await self.view(self.site).delete("deleted")

    def edit(self):
        return "keys/changed", 3

    async def read(self, worker):
        return dict(self.view(worker).items())

    async def use(self, state):
        """Conditional writes and watches work on the keys that survived."""
        writer, value = self.view(self.site), self.states["new"]["added"]
        async with self.view(self.site.workers[-1]).watch() as changes:
            for key, before in state.items():
                revision = writer.entry(key).mod_revision
                assert await writer.compare_and_set(key, before, value)
                assert not await writer.replace(key, before, revision=revision)
            await writer.put("later", value)
            for key in [*state, "later"]:
                change = await anext(changes)
                assert (key, value) == (change.key, change.value)


@dataclasses.dataclass
class User:
    level: int
    joined: datetime.date | None = None


class TypedKeys(PlainKeys, row="typed"):
    states: ClassVar = {
        "old": {"changed": User(1), "deleted": User(1, datetime.date(2024, 2, 29))},
        "new": {"changed": User(2), "added": User(2)},
        "both": {"changed": User(1), "deleted": User(1, datetime.date(2024, 2, 29)), "added": User(2)},
        "edit": {"changed": User(3), "added": User(2)},
        "gone": {},
    }

    def view(self, worker):
        return worker.store.typed("keys/", User, version=2, upgrade={1: lambda _: {"level": -1}})

    def edit(self):
        return "keys/changed", self.store["keys/changed"] | {"level": 3}


class ExpiringKeys(Feature, row="expiring"):
    """The counters of a rate limiter, and whether each has a TTL."""

    states: ClassVar = {
        "old": {"ann": (1, True)},
        "new": {"ann": (2, True), "bob": (1, True)},
        "both": {"ann": (1, True), "bob": (1, True)},
        "edit": {"ann": (0, True), "bob": (1, True)},
        "no_ttl": {"ann": (0, False), "bob": (1, True)},
        "gone": {},
    }

    async def create(self):
        self.deadline = trio.current_time() + TTL_S
        await self.store.increment("logins/ann", ttl_s=TTL_S)

    async def change(self):
        for user in ("bob", "ann"):
            await self.store.increment(f"logins/{user}", ttl_s=TTL_S)

    def edit(self):
        return "logins/ann", 0

    async def read(self, worker):
        return {each.key: (each.value, bool(each.lease)) for each in worker.store.scoped("logins/").entries()}

    async def use(self, state):
        """Old and new keys expire, and never early."""
        logins, latest = self.store.scoped("logins/"), trio.current_time() + TTL_S + 2
        for user in [*state, "eve"]:
            await logins.increment(user, ttl_s=TTL_S)
        await trio.sleep_until(self.deadline - 0.1)
        assert [*state, "eve"] == list(logins)
        await trio.sleep_until(latest)
        assert [user for user, (_, has_ttl) in state.items() if not has_ttl] == list(logins)


class AgedKey(Feature, row="aged"):
    """A key whose TTL has been running for longer than the minute that a restore may add."""

    AGE_S = 75
    states: ClassVar = {
        "old": {"ann": (1, True)},
        "new": {"ann": (2, True)},
        "edit": {"ann": (0, True)},
        "no_ttl": {"ann": (0, False)},
        "gone": {},
    }

    async def create(self):
        self.deadline = trio.current_time() + 3600
        await self.change()
        await trio.sleep(self.AGE_S)
        await self.store.put("unrelated", 0)  # an idle cluster writes no backup

    async def change(self):
        await self.store.increment("logins/ann", ttl_s=3600)

    edit, read = ExpiringKeys.edit, ExpiringKeys.read

    async def use(self, state):
        await self.change()
        if state and (lease := self.store.entry("logins/ann").lease):
            left_s = (await self.store.time_to_live(lease)).remaining_s
            assert 0 <= round(trio.current_time() + left_s - self.deadline) <= 60


class Revisions(Feature, row="revisions"):
    """The value at a revision from before the backup."""

    states: ClassVar = {"new": 1, "edit": 1, "gone": None}
    survives_compaction = False

    async def create(self):
        await self.store.put("key", 0)
        self.revision = await self.store.put("key", 1)
        await self.store.put("key", 2)

    async def change(self):
        await self.store.put("key", 3)

    def edit(self):
        return "key", 4

    async def read(self, worker):
        with contextlib.suppress(CompactedError, FutureRevisionError):
            return await worker.store.get("key", revision=self.revision)

    async def use(self, state):
        await self.create()
        assert 1 == await self.read(self.site.workers[-1])


class ReportedTotal(Total):
    def apply(self, position, command):
        super().apply(position, command)
        return b"%d" % self.total


class CustomMachine(Feature, row="machine"):
    """The total in a custom state machine, which no edit of the map affects."""

    states: ClassVar = {"old": 1, "new": 2, "edit": 2, "gone": 0}

    def arguments(self):
        return {"machine": ReportedTotal()}

    async def create(self):
        await self.store.put("key", 1)
        await self.change()

    async def change(self):
        await self.site.workers[0].propose(b"1")

    edit = Revisions.edit

    async def read(self, worker):
        return int(await worker.propose(b"0"))

    async def use(self, state):
        await self.change()
        assert state + 1 == await self.read(self.site.workers[-1])


class LeasedKeys(Feature, row="leased"):
    """Keys that last as long as the process that wrote them."""

    states: ClassVar = {
        "old": {"ann": (1, True)},
        "new": {"ann": (1, True), "bob": (1, True)},
        "edit": {"ann": (0, True), "bob": (1, True)},
        "no_ttl": {"ann": (0, False), "bob": (1, True)},
        "gone": {},
    }

    async def create(self, user="ann"):
        await self.store.put(f"logins/{user}", 1, lease=(await self.site.hold(self.store.lease(10))).value)

    async def change(self):
        await self.create("bob")

    edit, read = ExpiringKeys.edit, ExpiringKeys.read

    async def use(self, state):
        """The keys of stopped and dead processes disappear, and those of a new one stay."""
        await self.site.release()
        await self.create("eve")
        await trio.sleep(11)
        permanent = [user for user, (_, has_lease) in state.items() if not has_lease]
        assert [*permanent, "eve"] == list(self.store.scoped("logins/"))


class Counters(Feature, row="counter"):
    states: ClassVar = {"old": 1, "new": 2, "edit": 100, "gone": 0}

    async def create(self):
        await Counter(self.store, "orders").increment()

    change = create

    def edit(self):
        return "counters/orders", 100

    async def read(self, worker):
        return await Counter(worker.store, "orders").get()

    async def use(self, state):
        for number, worker in enumerate(self.site.workers, state + 1):
            assert number == await Counter(worker.store, "orders").increment()


class GatewayJson(Feature, row="json"):
    """Three flags that an etcd client wrote with its own formatting. Python has overwritten the first."""

    states: ClassVar = {
        "old": ["[1]", "[ 1 ]", "[ 1 ]"],
        "new": ["[1]", "[2]", "[ 2 ]"],
        "both": ["[1]", "[1]", "[ 1 ]"],  # an import does not always bring back the formatting
        "edit": ["[1]", "[2]", "[3]"],
        "gone": [],
    }

    async def put(self, key, text):
        await self.site.etcd("kv/put", key=key, value=text)

    async def create(self):
        for key, text in {b"flags/a": b"[ 0 ]", b"flags/b": b"[ 1 ]", b"flags/c": b"[ 1 ]"}.items():
            await self.put(key, text)
        await self.store.put("flags/a", [1])

    async def change(self):
        await self.put(b"flags/c", b"[ 2 ]")
        await self.store.put("flags/b", [2])

    def edit(self):
        return "flags/c", [3]

    async def read(self, worker):
        texts = await self.site.etcd_texts(worker, "flags/")
        assert list(worker.store.values("flags/")) == [*map(json.loads, texts)]
        return texts

    async def use(self, state):
        await self.put(b"flags/a", b"[ 4 ]")
        await self.store.update({"flags/b": [5], "flags/c": [6]})
        assert ["[ 4 ]", "[5]", "[6]"] == await self.read(self.site.workers[-1])
