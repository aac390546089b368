"""Six crawlers share a site. At most two use it at a time, in the order in which they arrived."""

import trio

from replikv import Cluster, Store
from replikv.recipes import Semaphore


async def crawl(store: Store, number: int) -> None:
    semaphore = Semaphore(store, "crawlers", limit=2, owner=number)
    async with semaphore:
        print(f"crawler {number} is running; current holders: {semaphore.owners()}")
        await trio.sleep(0.1)


async def main() -> None:
    # A single in-memory peer. With several peers in separate processes, the limit of two applies across all of them.
    async with Cluster("a") as cluster:
        async with trio.open_nursery() as nursery:
            for number in range(6):
                nursery.start_soon(crawl, cluster.store, number)
                await trio.sleep(0.01)

        async with Semaphore(cluster.store, "licences", limit=1):
            try:
                async with Semaphore(cluster.store, "licences", limit=1).acquire_nowait():
                    print("there were two licences")
            except trio.WouldBlock:
                print("the licence is in use")


if __name__ == "__main__":
    trio.run(main)
