"""A peer that answers one JSON request per line until its input is closed.

Once asked to, it holds a lock and a leadership and runs a job. If it loses either lease, it exits with an error.
"""

import contextlib
import json
import sys

import trio
from reporting import tell

import replikv
from replikv import Cluster, Settings, UnavailableError
from replikv.recipes import Schedule

SETTINGS = Settings(wal_segment_bytes=1 << 20, move_busy_leader=False)


class Requests:
    def __init__(self, cluster, stack):
        self.cluster, self.stack = cluster, stack
        self.held = []

    async def hold(self, name, ttl_s):
        for claim in (self.cluster.lock(name, ttl_s=ttl_s), self.cluster.leading(name, ttl_s=ttl_s)):
            self.held.append(await self.stack.enter_async_context(claim))
        schedule, ran = Schedule(self.cluster), trio.Event()

        @schedule.every(seconds=1, name=name)
        async def job():
            ran.set()

        await ran.wait()

    async def store(self, method, *args, **kwargs):
        return await getattr(self.cluster.store, method)(*args, **kwargs)

    async def transfer(self, node):
        await self.cluster.transfer_leadership(node)

    async def snapshot(self):
        await self.cluster.snapshot()

    async def state(self):
        store = self.cluster.store
        await store.barrier()
        for held in self.held:
            assert await store.txn([held.fence], [])
        return {"items": dict(store.items("data/")), "version": self.cluster.status().commands_version}

    async def answer(self, name, args, kwargs):
        try:
            tell(result=await getattr(self, name)(*args, **kwargs))
        except UnavailableError:
            tell()


async def main(arguments):
    async with Cluster(**arguments, settings=SETTINGS) as cluster, contextlib.AsyncExitStack() as stack:
        requests = Requests(cluster, stack)
        tell(package=replikv.__file__)
        while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            await requests.answer(**json.loads(line))


if __name__ == "__main__":
    trio.run(main, json.loads(sys.argv[1]))
