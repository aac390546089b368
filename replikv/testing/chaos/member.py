"""``python -m replikv.testing.chaos.member JSON``: a process that runs a peer, clients, holders and watchers.

The clients start immediately. The process reads commands from stdin as JSON lines and writes responses to stdout. For
example, the response to ``{"id": 1, "do": "status"}`` is ``{"id": 1, "result": ...}`` or ``{"id": 1, "error": NAME,
"text": ...}``. The process writes ``{"ready": true}`` once it is a member, and ``{"ended": NAME, "text": ...}`` before
exiting without having been asked to.

The process shuts down gracefully when stdin is closed, which also happens if its parent is killed. A paused process
cannot notice this, but is terminated by SIGHUP instead: it is alone in its process group, and that group is orphaned
when the parent exits.
"""

import functools
import json
import logging
import os
import random
import sys
import time
from collections.abc import MutableMapping
from pathlib import Path
from typing import Any

import structlog
import trio

from replikv.cluster.cluster import Cluster
from replikv.errors import ReplikvError
from replikv.machine.reserved_keys import RESERVED_PREFIX
from replikv.peer.system import SYSTEM, System
from replikv.settings import Settings
from replikv.storage.disk import DiskStorage
from replikv.testing.chaos.clients import Clients
from replikv.testing.chaos.disks import FlaggedFileSystem
from replikv.testing.chaos.holders import Holders
from replikv.testing.chaos.records import JsonLinesFile, OperationFile
from replikv.testing.chaos.watchers import Watchers
from replikv.testing.proxy import RoutedTransport


class Member:
    """Handles commands from the parent process."""

    def __init__(self, cluster: Cluster, directory: Path, start: int, load: dict[str, Any]) -> None:
        node_id = cluster.status().node_id
        name = f"{node_id}.{start}"
        rng = random.Random(f"{load['seed']}/{name}")  # noqa: S311
        self._cluster = cluster
        self._count = load["clients"]
        operations = OperationFile(directory / f"{name}.calls")
        self.clients = Clients(name, cluster, operations, load["keys"], load["pause_s"], rng)
        self.holders = Holders(name, cluster, JsonLinesFile(directory / f"{name}.holds"), load["ttl_s"], rng)
        self.watchers = Watchers(directory, node_id, start, cluster.store, rng)
        self._working: dict[str, trio.Event] = {}

    def start(self, nursery: trio.Nursery) -> None:
        """Start the clients, holders and watchers."""
        self._working = {"clients": trio.Event(), "holders": trio.Event()}
        nursery.start_soon(self._work, "clients", self.clients.run, self._count)
        nursery.start_soon(self._work, "holders", self.holders.run)
        nursery.start_soon(self.watchers.run)

    async def _work(self, name: str, work: Any, *arguments: object) -> None:
        await work(*arguments)
        self._working[name].set()

    async def answer(self, command: dict[str, Any]) -> None:
        """Run a command and write the response."""
        number, name = command.pop("id"), command.pop("do")
        try:
            send({"id": number, "result": await getattr(self, f"do_{name}")(**command)})
        except ReplikvError as exc:
            send({"id": number, "error": type(exc).__name__, "text": str(exc)})

    async def do_status(self) -> dict[str, object]:
        """Return this peer's view of the cluster status."""
        status = self._cluster.status()
        return {
            "leader": status.leader,
            "term": status.term,
            "applied": status.applied_index,
            "members": {node_id: member.role for node_id, member in status.members.items()},
            "succeeded": self.clients.succeeded,
        }

    async def do_stop(self) -> None:
        """Stop the clients and the lock and lease holders, and wait for them to finish."""
        self.clients.stop()
        self.holders.stop()
        for working in self._working.values():
            await working.wait()

    async def do_read_all(self) -> dict[str, object]:
        """Return the values of the clients' keys, using a linearizable read for each key."""
        return await self.clients.read_all()

    async def do_items(self) -> dict[str, object]:
        """Return all items in the map, including every write that committed before this call."""
        store = self._cluster.store
        await store.barrier()
        return {"revision": store.revision, "items": dict([*store.items(), *store.items(RESERVED_PREFIX)])}

    async def do_watched(self, revision: int) -> None:
        """Wait until the all-keys watcher has received every change up to this revision."""
        await self.watchers.wait_revision(revision)

    async def do_digest(self) -> tuple[int, str]:
        """Return the number of commands that this replica has applied, and a digest of its entire state."""
        return self._cluster.digest()

    async def do_transfer(self, to: str | None) -> None:
        """Transfer leadership."""
        await self._cluster.transfer_leadership(to)

    async def do_remove(self, node_id: str) -> None:
        """Remove a member."""
        await self._cluster.remove_member(node_id)

    async def do_snapshot(self) -> None:
        """Take a snapshot."""
        await self._cluster.snapshot()


def send(message: dict[str, object]) -> None:
    """Write a message to the parent."""
    # With PYTHONUNBUFFERED, sys.stdout would drop the rest of a write that SIGSTOP interrupts.
    with open(sys.stdout.fileno(), "wb", closefd=False) as output:
        output.write(json.dumps(message).encode() + b"\n")


async def serve(arguments: dict[str, Any]) -> None:
    """Run a peer until stdin is closed."""
    directory = Path(arguments["directory"])
    full = None if arguments["full"] is None else Path(arguments["full"])
    filesystem = FlaggedFileSystem(full=full, hangs=Path(arguments["hangs"]))
    SYSTEM.set(System(disk=functools.partial(DiskStorage, filesystem=filesystem)))
    cluster = Cluster(
        arguments["node_id"],
        members=arguments["members"],
        join=arguments["join"],
        address=arguments["address"],
        listen=arguments["listen"],
        data_dir=arguments["data_dir"],
        transport=RoutedTransport(arguments["routes"], secret=arguments["secret"], no_auth=False),
        settings=Settings(**arguments["settings"]),
    )
    async with cluster, trio.open_nursery() as nursery:
        member = Member(cluster, directory, arguments["start"], arguments["load"])
        member.start(nursery)
        send({"ready": True})
        buffer = b""
        async with trio.lowlevel.FdStream(os.dup(sys.stdin.fileno())) as stdin:  # type: ignore[attr-defined, unused-ignore]
            while data := await stdin.receive_some():
                *lines, buffer = (buffer + data).split(b"\n")
                for line in lines:
                    nursery.start_soon(member.answer, json.loads(line))
        nursery.cancel_scope.cancel()


def main() -> int:
    """Run the member process, and report the reason to the parent if it fails."""
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.INFO),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
        processors=[_stamp, structlog.processors.KeyValueRenderer()],
    )
    arguments = json.loads(sys.argv[1])
    try:
        trio.run(serve, arguments)
    except ReplikvError as exc:
        send({"ended": type(exc).__name__, "text": str(exc)})
        return 1
    return 0


def _stamp(_: object, __: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    return {"at": round(time.monotonic(), 4), **event}


if __name__ == "__main__":
    sys.exit(main())
