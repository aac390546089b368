"""The loop in docs/map.md that migrates a typed map."""

import dataclasses
import uuid

from support import pages

from replikv import Cluster, Settings


@dataclasses.dataclass
class User:
    name: str
    token: uuid.UUID = dataclasses.field(default_factory=uuid.uuid4)


async def test_the_loop_outlasts_the_history_and_keeps_concurrent_changes_and_ttls(autojump_clock, nursery):
    (block,) = (
        block for block in pages.blocks_of("docs/map.md") if "lease=KEEP" in block.code and "users" in block.code
    )
    async with Cluster("a", settings=Settings(history_revisions=2, history_bytes_max=4096)) as cluster:
        store = cluster.store
        users = store.typed("users/", User, version=2, upgrade={1: dict})
        await store.update({f"users/{n:03}": {"schema-version": 1, "name": "x" * 1000} for n in range(600)})
        await store.put("users/temporary", {"schema-version": 1, "name": "Ann"}, ttl_s=3600)

        async def interfere():
            await users.delete("300")
            await users.put("301", User("Bob"))

        nursery.start_soon(interfere)
        await eval(block.compiled(), {"store": store, "users": users})

        assert [2] * 600 == [value["schema-version"] for value in store.values("users/")]
        assert ("Bob", False) == (users["301"].name, "300" in users)
        assert await store.ttl("users/temporary") > 3000
