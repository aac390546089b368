"""Background tasks that run whenever the cluster does, registered with ``Cluster.accompany``."""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Final, Literal, TypeAlias

import trio

from replikv.errors import ClusterClosedError, ConfigurationError
from replikv.process.exits import is_multiprocessing_child
from replikv.process.logs import get_logger
from replikv.process.loop_thread import LoopThread
from replikv.process.switch import Switch

__all__ = ["BackgroundTasks"]

Hold: TypeAlias = Literal["disabled", "connected", "command", "supervisor", "stopping"]

_job: Final = contextvars.ContextVar[tuple["BackgroundTasks", Callable[[], bool]] | None]("job", default=None)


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
        # For each run in progress, an event that is set when it has finished or been aborted, and its grace period.
        self._runs: dict[trio.Event, float] = {}
        self.is_forked = False
        """Whether this process inherited the cluster from its parent."""
        self.is_server_worker = False
        self.exits = 0
        """How often the application has exited the cluster or stopped it. A job can be redeclared after each exit."""

    def add(self, name: str, function: Callable[[], Awaitable[object]], *, is_job: bool) -> None:
        """Implement :meth:`Cluster.accompany`."""
        if is_job:
            self.has_jobs, function = True, partial(self._jobs.run_while_on, function)
        if self._functions.setdefault(name, function) is not function:
            raise ConfigurationError(f"this cluster already has a {name}; give one of them a different name")
        with contextlib.suppress(ClusterClosedError):  # raised in a forked child that has not started the cluster yet
            self._wake()

    def remove(self, name: str) -> None:
        """Do not start a function again. If it is running, it continues."""
        del self._functions[name]

    def begin(self) -> None:
        """Discard the state of the previous shutdown, or of the parent process. Call this before each start."""
        self._runs = {}
        self.hold_jobs("stopping", hold=False)

    @contextlib.contextmanager
    def delaying_shutdown(self, grace_s: float) -> Iterator[None]:
        """Keep the peer running during a job's run. Once it is cancelled, the block must exit within a bounded time."""
        runs, finished = self._runs, trio.Event()
        runs[finished] = grace_s
        try:
            yield
        finally:
            del runs[finished]
            finished.set()

    @contextlib.contextmanager
    def calling_job(self, is_active: Callable[[], bool]) -> Iterator[None]:
        """Mark the current context as that of a job's function. Tasks that inherit it may outlast ``is_active``."""
        token = _job.set((self, is_active))
        try:
            yield
        finally:
            with contextlib.suppress(ValueError):  # the garbage collector is closing a coroutine
                _job.reset(token)

    @property
    def is_called_by_job(self) -> bool:
        """Whether the caller is part of a scheduled run.

        Such a caller shares the running cluster. It must neither keep the cluster open nor wait for it to stop, because
        the shutdown waits for the run.
        """
        return (job := _job.get()) is not None and job[0] is self and job[1]()

    @property
    def is_standby(self) -> bool:
        """Whether to run jobs only if no other process can. A child in a process pool may be killed at any time."""
        return (self.is_forked or is_multiprocessing_child()) and not self.is_server_worker

    @property
    def grace_s(self) -> float:
        """The longest grace period of the runs in progress, or 0 if there are none. Thread-safe."""
        return max(self._runs.copy().values(), default=0.0)

    async def finish_jobs(self) -> None:
        """Start no more runs, and wait for those in progress. This is the first step of a graceful shutdown."""
        self.hold_jobs("stopping", hold=True)
        while self._runs:
            await next(iter(self._runs)).wait()

    def hold_jobs(self, reason: Hold, *, hold: bool) -> None:
        """Add or remove a reason not to run jobs in this process. Thread-safe."""
        (self._holds.add if hold else self._holds.discard)(reason)
        while self._jobs.is_on != (may_run := not self._holds):  # another thread may change the reasons meanwhile
            self._jobs.turn(on=may_run)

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
