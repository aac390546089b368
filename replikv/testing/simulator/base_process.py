"""Run many trio event loops in one thread, each with its own simulated clock.

This is the only module in the simulator that uses trio's private names.

Each process is a trio guest run whose time slices are scheduled by the simulation. Trio allows only one run per thread,
so its run context is swapped in and out around each time slice. A paused process has its time slices deferred.

A killed process is marked as ``exited`` immediately, and from then on the network, the disk and the invariant checks
ignore it. Its run is then cancelled and driven to completion in zero simulated time, purely to free its memory and file
descriptors.
"""

import contextlib
import math
import signal
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, ClassVar, Final

import trio

from replikv.errors import ConfigurationError
from replikv.testing.simulator.patching import Patch
from replikv.testing.simulator.world import BaseHost, World, violated

__all__ = ["BaseProcess", "deterministic_trio"]

_TRIO: Any = sys.modules.get("trio._core._run")
_TRIO_INTERNALS: Final = (
    "GLOBAL_RUN_CONTEXT",
    "_ALLOW_DETERMINISTIC_SCHEDULING",
    "_r",
    "Runner.runq",
    "Runner.deadlines",
)
_ROUNDS_PER_SLICE_MAX: Final = 8
"""The maximum number of event loop iterations in one time slice. Frames are delivered between time slices."""
_EXIT_ROUNDS_MAX: Final = 10_000
_EPSILON_S: Final = 1e-7
"""A tiny delay, so that time advances between time slices and rounding never wakes a process before its deadline."""


@contextlib.contextmanager
def deterministic_trio(world: World) -> Iterator[None]:
    """Context manager that derives trio's task scheduling order from the seed.

    Raises ConfigurationError if the installed version of trio is not supported.
    """
    for name in _TRIO_INTERNALS:
        owner, _, last = name.rpartition(".")
        if not hasattr(getattr(_TRIO, owner, None) if owner else _TRIO, last):
            raise ConfigurationError(
                f"the simulator needs trio._core._run.{name}, which is missing from trio {trio.__version__}; use trio"
                " 0.35"
            )
    with Patch() as patch:
        patch.set(_TRIO, "_ALLOW_DETERMINISTIC_SCHEDULING", True)
        patch.set(_TRIO, "_r", world.random("tasks"))
        patch.callback(sys.set_asyncgen_hooks, *sys.get_asyncgen_hooks())
        is_main_thread = threading.current_thread() is threading.main_thread()
        if is_main_thread and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            # Without this handler, Ctrl-C would be delivered to the first simulated process.
            signal.signal(signal.SIGINT, lambda *_: world.fail(KeyboardInterrupt()))
            patch.callback(signal.signal, signal.SIGINT, signal.default_int_handler)
        yield


class BaseProcess(trio.abc.Clock):
    """A simulated process, which also serves as the clock of its own event loop."""

    current: ClassVar[BaseProcess | None] = None
    """The process that is currently executing."""

    def __init__(self, host: BaseHost, name: str) -> None:
        self.host = host
        self.world = host.world
        self.name = name
        self.exited = False
        self.stalled_until = 0.0
        self.interruption: Callable[[], None] | None = None
        """A one-shot callback that runs partway through the process's next time slice and ends the slice early."""
        self._scope = trio.CancelScope()
        self._runner: Any = None
        # The callback that runs the next event loop iteration, or None once the run has finished.
        self._round: Callable[[], object] | None = None
        self._due = math.inf
        self._skipped_s = 0.0

    def start_clock(self) -> None:
        """See :meth:`trio.abc.Clock.start_clock`."""

    def current_time(self) -> float:
        """See :meth:`trio.abc.Clock.current_time`."""
        return self.host.time() + self._skipped_s

    def deadline_to_sleep_time(self, deadline: float) -> float:  # noqa: ARG002
        """Return 0, so that trio never sleeps in real time."""
        return 0.0

    @property
    def stalled(self) -> bool:
        """Whether the process is paused."""
        return self.stalled_until > self.world.now

    def start(self, main: Callable[[], Awaitable[None]], ended: Callable[[BaseException | None], None]) -> None:
        """Start ``main``. Unless the process is killed, call ``ended`` afterwards with its exception or None."""

        async def run() -> None:
            error = None
            try:
                with self._scope:
                    await main()
            except BaseException as exc:
                error = exc
            if not self.exited:
                self.exited = True
                self.world.after(0.0, ended, error)

        def later(round_: Callable[[], object]) -> None:
            self._round = round_

        def begin() -> None:
            sys.set_asyncgen_hooks(None, None)
            trio.lowlevel.start_guest_run(
                run,
                clock=self,
                host_uses_signal_set_wakeup_fd=True,
                done_callback=lambda outcome: outcome.unwrap(),
                run_sync_soon_threadsafe=later,
            )
            # Clear the hooks, or this trio run would finalize the async generators of all the other runs.
            sys.set_asyncgen_hooks(None, None)
            self._runner = _TRIO.GLOBAL_RUN_CONTEXT.runner

        self.do(begin)

    def do(self, step: Callable[..., object], *arguments: Any) -> None:
        """Call a function in this process's context, outside any task.

        The call is deferred while the process is paused, and dropped if the process has exited.
        """
        if self.exited:
            return
        if self.stalled_until > self.world.now:
            self.world.at(self.stalled_until, self.do, step, *arguments)
            return
        self._call_in_context(step, arguments)
        self.schedule()

    def schedule(self) -> None:
        """Schedule the next time slice. This must also be called after the host's clock changes."""
        if self._round is None:
            return
        world, host = self.world, self.host
        if self._runner.runq:
            due = world.now + host.random.random() * world.options.turn_s + _EPSILON_S
        else:
            due = max((self._runner.deadlines.next_deadline() - host.offset_s) / host.rate, world.now) + _EPSILON_S
        if due < self._due:
            self._due = due
            world.at(due, self._wake, due)

    def finish(self) -> None:
        """Kill the process if it is still running, and free its resources. Do not call this during a time slice."""
        self.exited = True
        self._call_in_context(self._run_to_exit, ())

    def _call_in_context(self, step: Callable[..., object], arguments: tuple[Any, ...]) -> None:
        context = _TRIO.GLOBAL_RUN_CONTEXT.__dict__
        outer, before = context.copy(), BaseProcess.current
        context.clear()
        if self._runner is not None:
            context["runner"] = self._runner
        BaseProcess.current = self
        try:
            step(*arguments)
        finally:
            BaseProcess.current = before
            context.clear()
            context.update(outer)

    def _wake(self, due: float) -> None:
        if due == self._due:
            self._due = math.inf
            self.do(self._run_time_slice)

    def _run_time_slice(self) -> None:
        for _ in range(1 + int(self.host.random.random() * _ROUNDS_PER_SLICE_MAX)):
            round_, self._round = self._round, None
            assert round_ is not None
            round_()
            if self.exited or not self._runner.runq:
                return
            if (interruption := self.interruption) is not None:
                self.interruption = None
                interruption()
                return

    def _run_to_exit(self) -> None:
        self._scope.cancel()
        for _ in range(_EXIT_ROUNDS_MAX):
            round_, self._round = self._round, None
            if round_ is None:
                return
            if not self._runner.runq:
                self._skipped_s += 1.0
            round_()
        violated("liveness", f"{self.name} did not exit after being cancelled")
