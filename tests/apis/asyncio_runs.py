"""Runs tests of ``replikv.aio``. What asyncio would only log is an error here."""

import asyncio
import contextlib
import gc
import logging
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any

import trio
from support.cancelling import tables_of
from support.systems import WINE

from replikv import MemoryNetwork, Settings
from replikv.aio import Cluster, MemoryTransport
from replikv.bridge.loop import PeerLoop

SETTINGS = Settings(heartbeat_interval_s=0.05, election_timeout_s=0.3)
PATIENCE_S = 30.0
"""For what takes milliseconds, on a machine that is busy with other things."""


class Complaints(logging.Handler):
    """What asyncio logs: exceptions that were never retrieved, tasks that were destroyed, calls in a wrong thread."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.found: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.found.append(self.format(record))


@contextlib.contextmanager
def no_complaints() -> Iterator[None]:
    """Fail at the end of the block if asyncio has logged a warning or an error meanwhile."""
    complaints = Complaints()
    logging.getLogger("asyncio").addHandler(complaints)
    try:
        yield
        gc.collect()
    finally:
        logging.getLogger("asyncio").removeHandler(complaints)
    assert [] == complaints.found


def run(
    main: Callable[[], Coroutine[Any, Any, None]],
    loop_factory: Callable[[], asyncio.AbstractEventLoop] | None = None,
) -> None:
    """Run a test in asyncio's debug mode. It must leave no task, and no thread of peers."""

    async def checked() -> None:
        asyncio.get_running_loop().slow_callback_duration = PATIENCE_S
        async with asyncio.timeout(PATIENCE_S):
            await main()
        assert {asyncio.current_task()} == asyncio.all_tasks()

    with no_complaints():
        # Debug mode calls stat() for the stack of every future, which takes milliseconds under Wine.
        with asyncio.Runner(debug=not WINE, loop_factory=loop_factory) as runner:
            runner.run(checked())
        assert PeerLoop._shared is None


def peer_tables(cluster: Cluster) -> dict[str, int]:
    """What the peer keeps for calls, watches and blocks. Leases that nobody keeps alive expire, as in trio."""
    peers = cluster._caller.peer_loop

    def count() -> dict[str, int]:
        tasks = trio.lowlevel.current_statistics().tasks_living - len(peers._idle)
        return {**tables_of(cluster._wrapped), "tasks": tasks}

    return peers.call_sync(count)


@contextlib.asynccontextmanager
async def three_peers(network: MemoryNetwork) -> AsyncIterator[list[Cluster]]:
    """A cluster of three with a leader: the leader comes first."""
    members = {name: f"memory-{name}" for name in "abc"}
    async with contextlib.AsyncExitStack() as stack:
        clusters = {
            name: await stack.enter_async_context(
                Cluster(name, members=members, transport=MemoryTransport(network), settings=SETTINGS)
            )
            for name in members
        }
        leader = await clusters["a"].wait_leader()
        yield sorted(clusters.values(), key=lambda cluster: cluster is not clusters[leader])
