"""A peer of any release with three queue consumers. Each holds its item until the key ``released`` reaches the item."""

import json
import sys

import trio
from reporting import tell

import replikv
from replikv import Cluster, Put, Settings
from replikv.recipes import Queue


async def until(condition):
    while not condition():  # noqa: ASYNC110  # the conditions span several keys
        await trio.sleep(0.01)


async def consume(store, node):
    while True:
        async with Queue(store, "mails").receive() as delivery:
            await until(lambda: store.local.get("released", 0) >= delivery.number)
            await delivery.acknowledge(Put(f"done/{delivery.number:03}", [node, delivery.count]))


async def run_batch(store, count):
    """Put items one at a time, and release them once they are all held. Return who has processed each item so far."""
    queue = Queue(store, "mails")
    for _ in range(count):
        number = await queue.put(None)
        await until(lambda: not queue.statistics().waiting)
    await store.put("released", number)
    await until(lambda: not queue.size)
    return list(store.values("done/"))


async def main(arguments):
    settings = Settings(wal_segment_bytes=1 << 20, request_timeout_s=60)
    async with Cluster(**arguments, settings=settings) as cluster, trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(consume, cluster.store, arguments["node_id"])
        tell(package=replikv.__file__)
        while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            tell(done=await run_batch(cluster.store, **json.loads(line)))
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main, json.loads(sys.argv[1]))
