"""A demo process: an application with an embedded peer that executes requests read from stdin.

Run it as ``python -m replikv.demo.member OPTIONS``, where OPTIONS is a JSON object with the keys ``root`` (the demo's
top-level directory), ``node_id``, ``members`` (null when restarting from existing data) and ``since`` (the revision
after which changes are reported).

The process exits when its stdin is closed, which also happens if the parent is killed. It removes ``root`` on exit,
because a killed parent cannot clean up.
"""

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
"""How often to poll for the current leader. This limits the precision of the times that the demo prints."""


def main() -> int:
    """Run one demo process and return its exit code."""
    options = json.loads(sys.argv[1])
    # As an application, this process configures logging. It logs to stderr, which the parent redirects to a file.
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
            # Each process does this after closing its own files, so the last one to exit removes everything.
            shutil.rmtree(member.root, ignore_errors=True)
    return 0


class Member:
    """Runs this process's peer and reports its state to the parent."""

    def __init__(self, root: str, node_id: str, members: dict[str, str] | None, since: int) -> None:
        self.root = root
        self.stopping = False
        self._since = since
        directory = os.path.join(root, node_id)
        if members is None:
            self._cluster = Cluster(data_dir=directory, no_auth=False)
        else:
            self._cluster = Cluster(node_id, members=members, data_dir=directory, no_auth=False)

    async def run(self) -> None:
        """Run until stdin is closed."""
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
    """Send a line to the parent, if it is still running. This never blocks, because the parent keeps reading."""
    try:
        # With PYTHONUNBUFFERED, sys.stdout would drop the rest of a write that SIGSTOP interrupts.
        with open(sys.stdout.fileno(), "wb", closefd=False) as output:
            output.write(encode_line(line))
    except OSError:  # a broken pipe, which Windows reports as EINVAL
        # The parent is gone, so stdin is closed too, which will make this process exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


if __name__ == "__main__":
    sys.exit(main())
