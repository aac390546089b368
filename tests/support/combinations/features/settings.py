"""The rows for live settings and their history."""

import dataclasses
from typing import ClassVar

import pytest
import trio

from replikv import SchemaError
from support.combinations.features.base import TTL_S, Feature
from support.polling import until


@dataclasses.dataclass
class Pool:
    low: int = 0
    high: int = 10

    def __post_init__(self):
        if self.low > self.high:
            raise ValueError("low is above high")


class LiveSettings(Feature, row="settings"):
    """Values that are valid only together."""

    states: ClassVar = {"old": Pool(11, 12), "new": Pool(13, 14), "edit": Pool(13, 20), "gone": Pool()}

    def __init__(self, site):
        super().__init__(site)
        self.pools = {}

    def declare(self, worker):
        self.pools[worker] = worker.bind("settings/", Pool())

    async def create(self):
        await self.store.update({"settings/low": 11, "settings/high": 12})

    async def change(self):
        await self.store.update({"settings/low": 13, "settings/high": 14})

    def edit(self):
        return "settings/high", 20

    async def read(self, worker):
        return dataclasses.replace(self.pools[worker])

    async def use(self, state):
        """Writes are validated, and reach every worker."""
        with pytest.raises(SchemaError):
            await self.store.put("settings/low", 99)
        await self.store.put("settings/high", 50)
        await self.expect(Pool(state.low, 50))
        await self.store.delete_prefix("settings/")
        await self.expect(Pool())

    async def expect(self, pool):
        for worker in self.site.workers:
            await worker.store.barrier()
            assert pool == self.pools[worker]


class TemporarySetting(LiveSettings, row="temporary"):
    """A setting with a TTL."""

    states: ClassVar = {
        "old": (12, True),
        "new": (14, True),
        "edit": (20, True),
        "no_ttl": (20, False),
        "gone": (10, False),
    }

    async def create(self):
        await self.store.put("settings/high", 12, ttl_s=TTL_S)

    async def change(self):
        await self.store.put("settings/high", 14, ttl_s=TTL_S)

    async def read(self, worker):
        return self.pools[worker].high, any(each.lease for each in worker.store.entries("settings/"))

    async def use(self, state):
        high, has_ttl = state
        await trio.sleep(TTL_S + 2 if has_ttl else 0)
        await self.expect(Pool() if has_ttl else Pool(high=high))
        await super().use(Pool())


class DependentSetting(LiveSettings, row="dependent"):
    """A permanent ``low`` that is valid only because of a temporary ``high``. Both are then reset."""

    states: ClassVar = {"old": Pool(11, 12), "new": Pool(), "edit": Pool(0, 20), "gone": Pool()}

    async def create(self):
        await self.store.put("settings/high", 12, ttl_s=TTL_S)
        await self.store.put("settings/low", 11)

    async def change(self):
        await self.store.delete_prefix("settings/")

    async def use(self, state):
        await self.store.put("settings/low", 1)
        await super().use(Pool(low=1))


class InvalidSetting(LiveSettings, row="invalid"):
    """A script without the class has stored an invalid ``high``, which therefore keeps its last valid value."""

    async def create(self):
        await super().create()
        await self.spoil()

    async def change(self):
        await super().change()
        await self.spoil()

    async def spoil(self):
        self.site.launch("a")
        await self.site.pods.ready()
        script = self.site.workers.pop()
        try:
            await script.store.put("settings/high", None)
        finally:
            await script.shutdown()
        await trio.sleep(0.1)


class SpoiledSetting(InvalidSetting, row="spoiled"):
    """Likewise, but the old state is valid."""

    create = LiveSettings.create


class OverdueSetting(LiveSettings, row="overdue"):
    """``high`` has expired, but its default is below ``low``, so it keeps its last valid value."""

    states = LiveSettings.states | {"both": Pool(11, 14)}

    async def create(self, low=11, high=12):
        await self.store.put("settings/high", high, ttl_s=0.5)
        await self.store.put("settings/low", low)
        await until(lambda: "settings/high" not in self.store)
        await trio.sleep(0.1)

    async def change(self):
        await self.create(13, 14)


class History(LiveSettings, row="history"):
    """The values in a setting's history, oldest first. The change to 13 was undone."""

    states: ClassVar = {
        "old": [11, 12, 13, 12],
        "new": [11, 12, 13, 12, 14],
        "both": [11, 12, 13, 12, 14, 12],
        "edit": [11, 12, 13, 12, 14, 20],
        "reset": [11, 12, 13, 12, 14, None],
        "gone": [12],
    }

    async def create(self):
        for high in (11, 12, 13):
            await self.store.put("settings/high", high)
        await self.site.client("settings", "undo", "high")

    async def change(self):
        await self.store.put("settings/high", 14)

    async def read(self, worker):
        records = await self.site.ask("settings", "history", "high")
        return [each["new"] and each["new"]["value"] for each in reversed(records)]

    async def use(self, state):
        """A change is recorded, and each undo goes back by one value."""
        await self.site.workers[-1].store.put("settings/high", 50)
        assert [*state, 50] == await self.read(self.site)
        for high in reversed([None, *state[:2], *state[4:]]):
            await self.site.client("settings", "undo", "high")
            await self.expect(Pool(high=high or 10))
