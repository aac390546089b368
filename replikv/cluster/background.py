"""Tasks that run whenever a cluster does: ``Cluster.accompany``."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable

import trio

from replikv.errors import ClusterClosedError, ConfigurationError
from replikv.process.logs import get_logger
from replikv.process.loop_thread import LoopThread

__all__ = ["BackgroundTasks"]


class BackgroundTasks:
    """The functions, which outlast the runs of their cluster."""

    def __init__(self) -> None:
        self._functions: dict[str, Callable[[], Awaitable[object]]] = {}
        # Tells the present run of a new function, from any thread.
        self._wake: Callable[[], None] = lambda: None
        self._log = get_logger("cluster")

    def add(self, name: str, function: Callable[[], Awaitable[object]]) -> None:
        """As :meth:`Cluster.accompany`."""
        if self._functions.setdefault(name, function) is not function:
            raise ConfigurationError(f"this cluster has a {name} already: give one of them another name")
        with contextlib.suppress(ClusterClosedError):  # a forked child, which has not started the cluster yet
            self._wake()

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Run each function once, also those that are added later, until this is cancelled."""
        thread, waiting = LoopThread(), trio.lowlevel.ParkingLot()
        self._wake = lambda: thread.call_soon(waiting.unpark_all)
        started = 0
        async with trio.open_nursery() as nursery:
            while True:
                for name in list(self._functions)[started:]:
                    nursery.start_soon(self._run_one, name, name=name)
                    started += 1
                await waiting.park()

    @trio.lowlevel.enable_ki_protection
    async def _run_one(self, name: str) -> None:
        try:
            await self._functions[name]()
        except* ClusterClosedError:
            pass
        except* Exception as group:
            self._log.exception("a task beside the cluster has failed", exc_info=group, task=name)
