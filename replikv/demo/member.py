"""One process of the demo: an application with a peer, which executes requests from its standard input.

``python -m replikv.demo.member OPTIONS``, with the options as JSON: ``root`` (the directory of the whole demo),
``node_id``, ``members`` (null when the process restarts with the data on its disk), ``since`` (the revision from which
on it reports changes).

The process ends when its standard input is closed, also if the parent was killed. Then it removes ``root``, because a
killed parent cannot.
"""

from __future__ import annotations

import json
import logging
import os
import shutil
import sys
from typing import Any, Final

import structlog
import trio

from replikv import Cluster, ReplikvError
from replikv.demo.pipes import Line, encode_line, read_lines, read_standard_input

__all__ = ["main"]

KEYS: Final = "demo/"
POLL_INTERVAL_S: Final = 0.01
"""The time between two looks at the leader: the precision of the times that the demo shows."""


def main() -> int:
    """Run one process of the demo. Returns the exit code."""
    options = json.loads(sys.argv[1])
    # This is an application, so it configures its log: to standard error, which the parent has redirected to a file.
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.INFO),
        logger_factory=structlog.PrintLoggerFactory(sys.stderr),
    )
    member = Member(**options)
    try:
        trio.run(member.run)
    except (ReplikvError, OSError) as exc:
        send_line({"news": "failed", "reason": f"{type(exc).__name__}: {exc}"})
        return 1
    finally:
        if member.stopping:
            # Each process does this after it has closed its own files: so the last one removes everything.
            shutil.rmtree(member.root, ignore_errors=True)
    return 0


class Member:
    """The peer of this process, and its reports to the parent."""

    def __init__(self, root: str, node_id: str, members: dict[str, str] | None, since: int) -> None:
        self.root = root
        self.stopping = False
        self._since = since
        directory = os.path.join(root, node_id)
        if members is None:
            self._cluster = Cluster(data_dir=directory)
        else:
            self._cluster = Cluster(node_id, members=members, data_dir=directory)

    async def run(self) -> None:
        """Run until standard input ends."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_peer)
            await self._serve_requests(nursery)
            self.stopping = True
            nursery.cancel_scope.cancel()

    async def _run_peer(self) -> None:
        async with self._cluster as cluster, trio.open_nursery() as nursery:
            await nursery.start(self._report_changes)
            send_line({"news": "open"})
            nursery.start_soon(self._report_leader, cluster)

    async def _report_changes(self, *, task_status: trio.TaskStatus[None]) -> None:
        async with self._cluster.store.watch(KEYS, since=self._since) as changes:
            task_status.started()
            async for change in changes:
                send_line({"news": "change", "revision": change.revision, "key": change.key, "value": change.value})

    async def _report_leader(self, cluster: Cluster) -> None:
        reported: tuple[int, str | None] | None = None
        while True:
            status = cluster.status()
            if (status.term, status.leader) != reported:
                reported = status.term, status.leader
                send_line({"news": "leader", "term": status.term, "leader": status.leader})
            await trio.sleep(POLL_INTERVAL_S)

    # -- requests ------------------------------------------------------------------------------------------------------

    async def _serve_requests(self, nursery: trio.Nursery) -> None:
        async for request in read_lines(read_standard_input()):
            nursery.start_soon(self._answer, request)

    async def _answer(self, request: Line) -> None:
        try:
            result = await self._do(**{name: value for name, value in request.items() if name != "id"})
        except ReplikvError as exc:
            send_line({"id": request["id"], "error": f"{type(exc).__name__}: {exc}"})
        else:
            send_line({"id": request["id"], "result": result})

    async def _do(self, do: str, key: str = "", value: Any = None) -> Any:
        store = self._cluster.store
        match do:
            case "put":
                return await store.put(key, value)
            case "get":
                return await store.get(key)
            case "items":
                return dict(store.items(KEYS))
            case "digest":
                return self._cluster.digest()
            case _:
                raise AssertionError(do)


def send_line(line: Line) -> None:
    """Send a line to the parent. The parent always reads, so this never blocks; but the parent may have ended."""
    try:
        sys.stdout.buffer.write(encode_line(line))
        sys.stdout.buffer.flush()
    except BrokenPipeError:
        # Standard input is closed, too, and ends this process.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


if __name__ == "__main__":
    sys.exit(main())
