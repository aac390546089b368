"""Three workers move through phases in lockstep: none starts a phase until all have finished the previous one."""

import trio

from replikv import Cluster, Store
from replikv.recipes import Barrier


async def work(store: Store, name: str, seconds: float) -> None:
    barrier = Barrier(store, "phase", parties=3)
    for phase in ("load", "compute"):
        await trio.sleep(seconds)
        print(f"{name} has finished {phase}")
        passage = await barrier.wait()
        if passage.index == 0:  # true for exactly one of the three workers
            print(f"all have finished {phase}")

    async with Barrier(store, "shutdown", parties=3):
        await trio.sleep(seconds)
        print(f"{name} has cleaned up")
    print(f"{name} exits after all have cleaned up")


async def main() -> None:
    # A single in-memory peer. The barrier works the same way with several peers in separate processes.
    async with Cluster("a") as cluster, trio.open_nursery() as nursery:
        for name, seconds in (("ann", 0.05), ("bob", 0.1), ("cleo", 0.15)):
            nursery.start_soon(work, cluster.store, name, seconds)


if __name__ == "__main__":
    trio.run(main)
