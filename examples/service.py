"""One process of a service, as run by a container or systemd. It serves until SIGTERM or Ctrl-C.

NODE=a MEMBERS=a=127.0.0.1:7001,b=127.0.0.1:7002,c=127.0.0.1:7003 DATA_DIR=state/a python examples/service.py

Start one process per member, each with the same MEMBERS and its own NODE and DATA_DIR. When a process shuts down, its
address, locks and leaderships are released immediately. To restart all the processes, restart them one at a time,
waiting for each to become ready.

Three more variables let you use the same configuration for every start. The files in examples/deploy set them:

JOIN     comma-separated addresses of members of a running cluster
ADDRESS  the address that other members connect to, for a process that is not in MEMBERS
LISTEN   the address to bind, if it is different

When the process is ready, it notifies systemd and creates the file READY_FILE for a readiness probe.

To scale down, first remove members from the cluster, then stop their processes. A removed process waits to be stopped
instead of exiting, because it would rejoin the cluster if it were restarted.
"""

import os
import socket
import sys
from pathlib import Path

import trio

from replikv import Change, Cluster, RemovedError, stop_on_signal
from replikv.recipes import ServiceRegistry


def changed(change: Change) -> None:
    """Handle a configuration change made by any process."""
    print(f"{change.key} is now {change.value!r}", flush=True)


def notify_ready() -> None:
    """Report that this process is ready, so that the next one can be restarted."""
    if "READY_FILE" in os.environ:
        Path(os.environ["READY_FILE"]).touch()
    if "NOTIFY_SOCKET" in os.environ:  # systemd sets it for Type=notify
        path = os.environ["NOTIFY_SOCKET"]
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.sendto(b"READY=1", "\0" + path[1:] if path.startswith("@") else path)


def notify_unready() -> None:
    """Remove the readiness probe's file, which may have been left behind by an earlier process."""
    if "READY_FILE" in os.environ:
        Path(os.environ["READY_FILE"]).unlink(missing_ok=True)


async def serve(node: str, members: dict[str, str], directory: str) -> None:
    address = os.environ.get("ADDRESS") or members[node]
    listen = os.environ.get("LISTEN")
    join = os.environ["JOIN"].split(",") if "JOIN" in os.environ else ()
    async with Cluster(node, members=members, join=join, address=address, listen=listen, data_dir=directory) as cluster:
        await cluster.wait_leader()  # on the first start, this waits indefinitely for the other members
        cluster.store.subscribe(changed, prefix="config/")
        greeting = await cluster.store.get("config/greeting", "hello")
        register = ServiceRegistry(cluster.store).register("greeter", address)
        async with register, trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)  # your server runs here
            print(f"{node} is serving and says {greeting}", flush=True)
            await cluster.wait_ready()  # blocks while another member is down, but the server is already running
            notify_ready()
            print(f"{node} is ready: the next one may be restarted", flush=True)


async def main(node: str, members: str, directory: str) -> None:
    with stop_on_signal():
        try:
            await serve(node, dict(member.split("=") for member in members.split(",")), directory)
        except RemovedError:
            notify_unready()
            print(f"{node} was removed from the cluster: stop it, or restart it to rejoin", flush=True)
            await trio.sleep_forever()
    print(f"{node} has stopped", flush=True)


if __name__ == "__main__":
    try:
        arguments = os.environ["NODE"], os.environ["MEMBERS"], os.environ["DATA_DIR"]
    except KeyError:
        sys.exit(__doc__)
    notify_unready()
    trio.run(main, *arguments)
