"""The dashboard's lists of changes and keys are not crowded out by internal keys, such as rate limit counts."""

import trio

from replikv import Cluster
from replikv.control.inspection import recent_changes, search
from replikv.machine.reserved_keys import LIMITS_PREFIX


async def test_a_change_is_listed_for_as_long_as_it_is_retained(autojump_clock, monkeypatch):
    monkeypatch.setattr("replikv.control.inspection.SEARCH_TIMEOUT_S", 0)
    async with Cluster("a") as cluster:
        store = cluster.store
        await store.update({"routes/a": 1} | {f"{LIMITS_PREFIX}{n}": 0 for n in range(30)})
        for batch in range(21):
            async with trio.open_nursery() as nursery:
                for n in range(100):
                    nursery.start_soon(store.put, f"{LIMITS_PREFIX}{batch}.{n}", 1)
        assert ["routes/a"] == [each["key"] for each in await recent_changes(store, 25, internal=False)]
        assert ["routes/a"] == [each["key"] for each in (await search(store, "", "", 25, internal=False))["found"]]
        assert [2101, 2100] == [each["revision"] for each in await recent_changes(store, 2, internal=True)]

        async def compact():
            store._keyspace().compact(store.revision)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(compact)  # runs during the scan
            assert [] == await recent_changes(store, 25, internal=False)
