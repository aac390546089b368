"""Background tasks that run whenever the cluster does, registered with ``Cluster.accompany``."""

import contextlib
from collections.abc import Awaitable, Callable

import trio

from replikv.errors import ClusterClosedError, ConfigurationError
from replikv.process.logs import get_logger
from replikv.process.loop_thread import LoopThread

__all__ = ["BackgroundTasks"]


class BackgroundTasks:
    """The registered functions. They are started again each time the cluster restarts."""

    def __init__(self, redact: Callable[[str], str]) -> None:
        self._functions: dict[str, Callable[[], Awaitable[object]]] = {}
        # Tells the running cluster that a function has been added. Safe to call from any thread.
        self._wake: Callable[[], None] = lambda: None
        self._log = get_logger("cluster", redact=redact)

    def add(self, name: str, function: Callable[[], Awaitable[object]]) -> None:
        """Implement :meth:`Cluster.accompany`."""
        if self._functions.setdefault(name, function) is not function:
            raise ConfigurationError(f"this cluster already has a {name}; give one of them a different name")
        with contextlib.suppress(ClusterClosedError):  # raised in a forked child that has not started the cluster yet
            self._wake()

    def remove(self, name: str) -> None:
        """Do not start a function again. If it is running, it continues."""
        del self._functions[name]

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Run each function once, including functions added later, until cancelled."""
        thread, waiting = LoopThread(), trio.lowlevel.ParkingLot()
        self._wake = lambda: thread.call_soon(waiting.unpark_all)
        started: set[str] = set()
        async with trio.open_nursery() as nursery:
            while True:
                for name, function in list(self._functions.items()):
                    if name not in started:
                        started.add(name)
                        nursery.start_soon(self._run_one, name, function, name=name)
                await waiting.park()

    @trio.lowlevel.enable_ki_protection
    async def _run_one(self, name: str, function: Callable[[], Awaitable[object]]) -> None:
        try:
            await function()
        except* ClusterClosedError:
            pass
        except* Exception as group:
            self._log.exception("a task beside the cluster has failed", exc_info=group, task=name)
