"""Background tasks that run whenever the cluster does, registered with ``Cluster.accompany``."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Literal

import trio

from replikv.errors import ClusterClosedError, ConfigurationError
from replikv.process.logs import get_logger
from replikv.process.loop_thread import LoopThread
from replikv.process.switch import Switch

__all__ = ["BackgroundTasks"]


class BackgroundTasks:
    """The registered functions. They are started again each time the cluster restarts."""

    def __init__(self) -> None:
        self._functions: dict[str, Callable[[], Awaitable[object]]] = {}
        # Tells the running cluster that a function has been added. Safe to call from any thread.
        self._wake: Callable[[], None] = lambda: None
        self._log = get_logger("cluster")
        self.has_jobs = False
        # Jobs run only while there is no reason to hold them back.
        self._holds: set[str] = set()
        self._jobs = Switch(on=True)

    def add(self, name: str, function: Callable[[], Awaitable[object]], *, is_job: bool) -> None:
        """Implement :meth:`Cluster.accompany`."""
        if is_job:
            self.has_jobs, function = True, partial(self._jobs.run_while_on, function)
        if self._functions.setdefault(name, function) is not function:
            raise ConfigurationError(f"this cluster already has a {name}; give one of them a different name")
        with contextlib.suppress(ClusterClosedError):  # raised in a forked child that has not started the cluster yet
            self._wake()

    def hold_jobs(self, reason: Literal["disabled", "connected", "command", "supervisor"], *, hold: bool) -> None:
        """Add or remove a reason not to run jobs in this process. Thread-safe."""
        (self._holds.add if hold else self._holds.discard)(reason)
        while self._jobs.is_on != (may_run := not self._holds):  # another thread may change the reasons meanwhile
            self._jobs.turn(on=may_run)

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Run each function once, including functions added later, until cancelled."""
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
