"""One process of a service, as run by Kubernetes, Docker Compose or systemd. It serves until SIGTERM or Ctrl-C.

export REPLIKV_MEMBERS=a=127.0.0.1:7001,b=127.0.0.1:7002,c=127.0.0.1:7003
REPLIKV_NODE=a REPLIKV_DATA_DIR=state/a python examples/service.py

Start one process per member, each with its own REPLIKV_NODE and REPLIKV_DATA_DIR. When a process shuts down, its
address, locks and leaderships are released immediately. The files in examples/deploy set these variables for you.

If PROBE_ADDRESS is set, for example to :8000, the process serves /ready and /healthy there for Kubernetes.

In a rolling restart without Kubernetes, wait until each process reports that the next one may be restarted. It prints a
line, notifies systemd, and creates the file READY_FILE if that variable is set.

A process that is removed from the cluster waits to be stopped instead of exiting, because it would rejoin the cluster
if its supervisor restarted it.
"""

import asyncio
import contextlib
import os
import socket
import sys
from collections.abc import Callable
from pathlib import Path

from replikv.aio import Change, Cluster, RemovedError, stop_on_signal
from replikv.aio.recipes import ServiceRegistry


def changed(change: Change) -> None:
    """Handle a configuration change made by any process."""
    print(f"{change.key} is now {change.value!r}", flush=True)


def notify_ready() -> None:
    """Tell the supervisor that the next process can be restarted."""
    if "READY_FILE" in os.environ:
        Path(os.environ["READY_FILE"]).touch()
    if "NOTIFY_SOCKET" in os.environ:  # systemd sets it for Type=notify
        path = os.environ["NOTIFY_SOCKET"]
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.sendto(b"READY=1", "\0" + path[1:] if path.startswith("@") else path)


def notify_unready() -> None:
    """Remove READY_FILE, which an earlier process may have left behind."""
    if "READY_FILE" in os.environ:
        Path(os.environ["READY_FILE"]).unlink(missing_ok=True)


async def serve_probes(address: str, probes: dict[str, Callable[[], bool]]) -> asyncio.Server:
    """Start a minimal HTTP server. A web application would add two routes instead."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, ValueError, asyncio.LimitOverrunError):
            request = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 5)
            _method, path, _rest = request.decode().split(" ", 2)
            status = "404 Not Found" if path not in probes else "200 OK" if probes[path]() else "503 Unavailable"
            writer.write(f"HTTP/1.0 {status}\r\nContent-Length: 0\r\n\r\n".encode())

    host, _, port = address.rpartition(":")
    return await asyncio.start_server(answer, host or None, int(port))


async def serve(cluster: Cluster, node: str) -> None:
    async with cluster:
        await cluster.wait_leader()  # on the first start, this waits indefinitely for the other members
        cluster.store.subscribe(changed, prefix="config/")
        greeting = await cluster.store.get("config/greeting", "hello")
        async with ServiceRegistry(cluster.store).register("greeter", cluster.status().members[node].address):
            print(f"{node} is serving and says {greeting}", flush=True)  # start your server here
            await cluster.wait_ready()  # waits while another member is down, so start serving first
            notify_ready()
            print(f"{node} is ready: the next one may be restarted", flush=True)
            await asyncio.Event().wait()


async def main() -> None:
    node = os.environ.get("REPLIKV_NODE") or socket.gethostname()
    cluster = Cluster.from_env(node, workers=False)  # there is only one process per member
    removed = asyncio.Event()
    # A removed process stays healthy, so that the liveness probe does not restart it.
    probes = {"/ready": cluster.ready, "/healthy": lambda: removed.is_set() or cluster.healthy()}
    with stop_on_signal(), contextlib.ExitStack() as stack:
        if address := os.environ.get("PROBE_ADDRESS"):
            stack.callback((await serve_probes(address, probes)).close)
        try:
            await serve(cluster, node)
        except RemovedError:
            removed.set()
            notify_unready()
            print(f"{node} was removed from the cluster: stop it, or restart it to rejoin", flush=True)
            await asyncio.Event().wait()
    print(f"{node} has stopped", flush=True)


if __name__ == "__main__":
    if not (os.environ.get("REPLIKV_MEMBERS") or os.environ.get("REPLIKV_JOIN")):
        sys.exit(__doc__)
    notify_unready()
    asyncio.run(main())
