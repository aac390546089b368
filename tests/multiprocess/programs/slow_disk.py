"""A worker of a single-host cluster with the threads or asyncio API, whose syncs can be stalled."""

import asyncio
import json
import os
import sys
import threading

from reporting import report, tell

import replikv
from replikv import aio, blocking

responds = threading.Event()
responds.set()


def sync_when_responding(descriptor, sync=os.fdatasync):
    if not responds.is_set():
        report("stalled")
        responds.wait()
    sync(descriptor)


def serve(cluster):
    """Answer requests until one asks for a shutdown."""
    tell(package=replikv.__file__)
    while (action := json.loads(sys.stdin.readline())["action"]) != "shut down":
        if action == "stall":
            responds.clear()
            tell(stalling=True)
        try:
            revision = cluster.store.put("key", 1, timeout_s=1.0)
        except TimeoutError:
            revision = None
        if action == "put":
            tell(**({"revision": revision} if revision else {}))


async def serve_on_asyncio():
    async with aio.Cluster.from_env() as cluster:
        await asyncio.to_thread(serve, cluster.blocking)


if __name__ == "__main__":
    os.fdatasync = sync_when_responding
    if json.loads(sys.argv[1])["api"] == "asyncio":
        asyncio.run(serve_on_asyncio())
    else:
        with blocking.Cluster.from_env() as cluster:
            serve(cluster)
    tell(closed=True)
    while sys.stdin.readline():  # the process outlives its cluster
        responds.set()
        tell(responds=True)
