"""A peer that writes continuously and reports each result, until its input is closed."""

import contextlib
import json
import sys
import uuid

import trio
from reporting import report, tell

import replikv
from replikv import Cluster, OutcomeUnknownError, Settings, UnavailableError


async def write(cluster: Cluster, name: str) -> None:
    while True:
        key = f"{name}/{uuid.uuid4().hex}"
        with contextlib.suppress(UnavailableError, OutcomeUnknownError):
            await cluster.store.put(key, 1)
            report("put", key=key, version=cluster.status().commands_version)
        await trio.sleep(0.02)


async def count(cluster: Cluster) -> None:
    while True:
        with contextlib.suppress(UnavailableError, OutcomeUnknownError):
            async with cluster.lock("counter"):
                number = await cluster.store.get("counter", 0) + 1
                await cluster.store.put("counter", number)
                report("counted", number=number)
        await trio.sleep(0.02)


async def main(arguments: dict) -> None:
    name = arguments.pop("name")
    tell(package=replikv.__file__)
    settings = Settings(wal_segment_bytes=1 << 20, snapshot_log_entries=200, trailing_entries=20)
    async with Cluster(**arguments, settings=settings) as cluster, trio.open_nursery() as nursery:
        nursery.start_soon(write, cluster, name)
        if name == "workers":
            nursery.start_soon(count, cluster)
        while await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            await cluster.store.barrier()
            tell(keys=list(cluster.store))
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main, json.loads(sys.argv[1]))
