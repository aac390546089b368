"""Use leases to track which processes are alive.

Each process writes a key that is attached to a lease. The key is deleted when the process exits or is partitioned.
Three peers run in this process on a MemoryNetwork, which can simulate a partition.
"""

import logging

import trio

from replikv import Cluster, LeaseExpiredError, MemoryNetwork, MemoryTransport, Settings

MEMBERS = {"a": "a", "b": "b", "c": "c"}  # on a MemoryNetwork, any string is a valid address
SETTINGS = Settings(heartbeat_interval_s=0.05, election_timeout_s=0.5)  # short timeouts keep the example quick


async def announce_presence(cluster: Cluster, name: str, stop: trio.CancelScope) -> None:
    with stop:
        try:
            async with cluster.store.lease(ttl_s=2) as lease:  # kept alive until the block exits
                await cluster.store.put(f"presence/{name}", "at work", lease=lease)
                await trio.sleep_forever()  # your application runs here
        except LeaseExpiredError as error:
            print(f"{name} stops: {error}")


async def main() -> None:
    network = MemoryNetwork()

    def peer(name: str) -> Cluster:
        return Cluster(name, members=MEMBERS, transport=MemoryTransport(network), settings=SETTINGS)

    async with (
        peer("a") as a,
        peer("b") as b,
        peer("c") as c,
        a.store.watch("presence/") as changes,
        trio.open_nursery() as nursery,
    ):
        stop_b = trio.CancelScope()
        nursery.start_soon(announce_presence, b, "b", stop_b)
        nursery.start_soon(announce_presence, c, "c", trio.CancelScope())
        for _ in range(2):
            change = await anext(changes)
            print(f"a sees {change.key}: {change.value}")

        stop_b.cancel()
        change = await anext(changes)
        print(f"b has released its lease: {change.key} is deleted")

        network.isolate("c")
        change = await anext(changes)
        print(f"c was partitioned and stopped first: {change.key} is deleted")


if __name__ == "__main__":
    # replikv logs through the standard library. Silence it, because the failure is intentional.
    logging.getLogger("replikv").setLevel(logging.CRITICAL)
    trio.run(main)
