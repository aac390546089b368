"""All replicas enforce the same limits: a put that exceeds a limit is rejected, and succeeds after a delete."""

import trio

from replikv import Cluster, QuotaExceededError, Settings


async def main() -> None:
    async with Cluster("a", settings=Settings(keys_max=3)) as cluster:
        store = cluster.store
        await store.update({"a": 1, "b": 2, "c": 3})
        try:
            await store.put("d", 4)
        except QuotaExceededError as error:
            print("refused:", error)
        await store.put("a", "changed")  # existing keys can still be changed
        await store.delete("b")
        await store.put("d", 4)
        print("after a delete, there is room:", dict(store.items()))
        print("doctor:", *cluster.doctor())


if __name__ == "__main__":
    trio.run(main)
