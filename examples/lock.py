"""Three processes share a lock. One is paused while holding it, and its late write is rejected.

Three peers run in this process on a MemoryNetwork, which can simulate a partition. The paused process is unaware that
it has lost the lock, so the fencing check is what protects the data.
"""

import logging

import trio

from replikv import Cluster, LeaseExpiredError, MemoryNetwork, MemoryTransport, Put, Settings, Store
from replikv.recipes import Lock

MEMBERS = {"a": "a", "b": "b", "c": "c"}  # on a MemoryNetwork, any string is a valid address
SETTINGS = Settings(heartbeat_interval_s=0.05, election_timeout_s=0.3)  # short timeouts keep the example quick


async def work(name: str, store: Store) -> None:
    async with Lock(store, "report", ttl_s=2, owner=name) as held:
        print(f"{name} has the lock, with token {held.token}")
        done = await store.txn([held.fence], [Put("report", f"written by {name}")])
        assert done.succeeded


async def work_with_pause(store: Store, paused: trio.Event, resume: trio.Event) -> None:
    try:
        async with Lock(store, "report", ttl_s=2, owner="c") as held:
            print(f"c has the lock, with token {held.token}, and is paused")
            paused.set()
            with trio.CancelScope(shield=True):  # a paused process does not notice the cancellation
                await resume.wait()
                done = await store.txn([held.fence], [Put("report", "written by c, too late")])
            print("c continues, and its write is", "accepted" if done else "refused")
    except LeaseExpiredError:
        print("c gets LeaseExpiredError")


async def main() -> None:
    network = MemoryNetwork()

    def peer(name: str) -> Cluster:
        return Cluster(name, members=MEMBERS, transport=MemoryTransport(network), settings=SETTINGS)

    async with peer("a") as a, peer("b") as b, peer("c") as c:
        async with trio.open_nursery() as nursery:  # a and b hold the lock one at a time
            nursery.start_soon(work, "a", a.store)
            nursery.start_soon(work, "b", b.store)

        paused, resume = trio.Event(), trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work_with_pause, c.store, paused, resume)
            await paused.wait()
            await a.store.barrier()
            print("the lock is held by", *Lock(a.store, "report").owners())
            network.isolate("c")
            await work("b", b.store)  # waits until c's lease expires
            network.heal()
            resume.set()
        print("the report was", await a.store.get("report"))


if __name__ == "__main__":
    # replikv logs through the standard library. Show only errors.
    logging.getLogger("replikv").setLevel(logging.ERROR)
    trio.run(main)
