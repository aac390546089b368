"""The interface through which scheduled jobs take part in a cluster's startup and shutdown."""

import asyncio
import contextlib
import contextvars
import os
import sys
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Final, Protocol

import trio

from replikv.jobs.eligibility import Hold
from replikv.process import servers
from replikv.process.contexts import set_to
from replikv.process.exception_groups import leaves
from replikv.process.signals import has_stop_signal, interrupt_count
from replikv.process.switch import Switch

__all__ = ["JobHost"]

GRACE_S: Final = 20.0
"""The default grace period. With the rest of a shutdown, it fits into the 30 s that gunicorn and Kubernetes allow."""

_job: Final = contextvars.ContextVar[tuple["JobHost", Callable[[], bool]] | None]("job", default=None)


class Tasks(Protocol):
    """The functions that run whenever the cluster does."""

    def add(self, name: str, function: Callable[[], Awaitable[object]]) -> None: ...
    def remove(self, name: str) -> None: ...


class JobHost:
    """Runs one cluster's job tasks while its lifecycle allows it, and tracks the runs that a shutdown waits for."""

    def __init__(
        self,
        tasks: Tasks,
        on_add: Callable[[], None],
        redact: Callable[[BaseException | str], str],
        shutdown_timeout_s: float,
        next_settings_change: Callable[[], trio.Event],
    ) -> None:
        self._tasks = tasks
        self._on_add = on_add
        self.redact = redact
        """``error_text`` with this cluster's bindings: returns an error as text without secrets."""
        self.shutdown_timeout_s = shutdown_timeout_s
        self.next_settings_change = next_settings_change
        """Returns an event that is set once any bound settings object may have new values."""
        self.has_jobs = False
        self.declared: dict[str, Switch] = {}
        """Maps the name of each scheduled job to the switch that starts and stops its schedule."""
        self.hold: Hold | None = None
        """Why jobs do not run in this process, or None if they do."""
        self.is_standby = False
        """Whether to run jobs only if no other process can. A child in a process pool may be killed at any time."""
        self.exits = 0
        """How often the application has exited the cluster or stopped it. A job can be redeclared after each exit."""
        self._switch = Switch(on=True)
        # For each run in progress, an event that is set when it has finished or been aborted, and its job's grace_s.
        self._runs: dict[trio.Event, float | None] = {}
        self._unfenced_runs: list[None] = []
        self.needs_cluster: Callable[[], bool] = lambda: False
        """Returns whether ``run_now`` fails if it finds no cluster. The lifecycle sets it."""
        self.prepare_for_kill: Callable[[], None] = lambda: None
        """Called when a process that is exiting has to wait for a run. The lifecycle sets it."""
        # Whether the application has been interrupted since a run last began, and ``interrupt_count()`` at the start.
        self._is_interrupted = False
        self._interrupts = interrupt_count()

    # -- for schedules -------------------------------------------------------------------------------------------------

    def add(self, name: str, function: Callable[[], Awaitable[object]]) -> None:
        """Run a function whenever this process runs jobs. Thread-safe."""
        self.has_jobs = True
        self._tasks.add(name, partial(self._switch.run_while_on, function))
        self._on_add()

    def remove(self, name: str) -> None:
        """Do not start a function again. If it is running, it continues."""
        self._tasks.remove(name)

    async def check_may_start(self) -> None:
        """Raise ``Cancelled`` if the calling job task has been told to stop, even if its cancellation is still pending.

        No await may come between this and :meth:`delaying_shutdown`, or a shutdown could miss the run.
        """
        self._switch.apply_now()
        await trio.lowlevel.checkpoint_if_cancelled()

    @contextlib.contextmanager
    def delaying_shutdown(self, grace_s: float | None) -> Iterator[None]:
        """Keep the peer running during a job's run. Once it is cancelled, the block must exit within a bounded time."""
        runs, finished = self._runs, trio.Event()
        runs[finished], self._is_interrupted = grace_s, False
        try:
            yield
        finally:
            del runs[finished]
            finished.set()

    def grace_for(self, grace_s: float | None) -> float:
        """Return the grace period for a job's ``grace_s``. Ctrl-C can shorten the default at any time. Thread-safe."""
        if grace_s is not None:
            return grace_s
        is_interrupted = self._is_interrupted or self._interrupts != interrupt_count() or servers.is_impatient()
        return self.shutdown_timeout_s if is_interrupted else max(GRACE_S, self.shutdown_timeout_s)

    def schedule_stopping(self) -> None:
        """Treat ``Schedule.stop`` as the first step of a shutdown, if the process has been told to stop."""
        if has_stop_signal() or servers.is_stopping():
            self._prepare_for_wait()

    def calling(self, is_active: Callable[[], bool]) -> contextlib.AbstractContextManager[None]:
        """Mark the current context as that of a job's function. Tasks that inherit it may outlast ``is_active``.

        A child that the function forks is not part of the call, and has to start its own cluster.
        """
        pid = os.getpid()
        return set_to(_job, (self, lambda: pid == os.getpid() and is_active()))

    @contextlib.contextmanager
    def unfenced_run(self) -> Iterator[None]:
        """Mark a ``run_now`` call that found no cluster. If its function starts one, that must not start the jobs."""
        self._unfenced_runs.append(None)
        try:
            yield
        finally:
            self._unfenced_runs.pop()

    # -- for the lifecycle ---------------------------------------------------------------------------------------------

    @property
    def is_calling(self) -> bool:
        """Whether the caller is part of a scheduled run.

        Such a caller shares the running cluster. It must neither keep the cluster open nor wait for it to stop, because
        the shutdown waits for the run.
        """
        return (job := _job.get()) is not None and job[0] is self and job[1]()

    @property
    def has_unfenced_run(self) -> bool:
        """Whether any thread is inside :meth:`unfenced_run`."""
        return bool(self._unfenced_runs)

    @property
    def grace_s(self) -> float:
        """The longest grace period of the runs in progress, or 0 if there are none. Thread-safe."""
        return max(map(self.grace_for, set(self._runs.copy().values())), default=0.0)

    def note_exit(self, error: BaseException | None = None) -> None:
        """Shorten the default grace period if the application is stopping because of Ctrl-C. Thread-safe.

        ``error`` defaults to the exception that the caller is handling.
        """
        error = error or sys.exception()
        if isinstance(error, asyncio.CancelledError):
            self.note_cancellation()
        elif error is not None and any(isinstance(each, KeyboardInterrupt) for each in leaves(error)):
            self._is_interrupted = True

    def note_cancellation(self) -> None:
        """Take a cancellation for Ctrl-C, which a task sees in that form, unless SIGTERM could have caused it too."""
        self._is_interrupted |= not servers.handles_sigterm()

    def follow(self, decide: Callable[[], Hold | None]) -> None:
        """Start or stop the jobs according to a decision, which is repeated in case another thread has changed it."""
        while (hold := decide()) is not self.hold or self._switch.is_on != (hold is None):
            self.hold = hold
            self._switch.turn(on=hold is None)

    def forget_runs(self) -> None:
        """Discard the runs of the previous shutdown, or of the parent process. Call this before each start."""
        self._runs, self._interrupts = {}, interrupt_count()

    def _prepare_for_wait(self) -> None:
        if self.grace_s:
            self.prepare_for_kill()

    async def wait_for_runs(self) -> None:
        """Wait until no run is in progress, as the first step of a shutdown."""
        self._prepare_for_wait()
        while self._runs:
            await next(iter(self._runs)).wait()
