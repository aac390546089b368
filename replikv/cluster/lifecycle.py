"""The one owner of a cluster's startup and shutdown. The trio, asyncio and threads APIs all drive it.

The lifecycle decides *when* the peer runs and whether this process runs jobs, and ``runner.py`` knows *how* to run it.
Async methods, and those that change the state, are called in the peer's event loop. The others are thread-safe.
"""

import contextlib
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import dataclass, field, replace
from functools import partial

import trio

from replikv.cluster.blocks import RunningBlock, Started, block_error
from replikv.cluster.environment import is_sandboxed, jobs_variable
from replikv.cluster.initial_values import InitialValues
from replikv.cluster.runner import Runner
from replikv.cluster.states import TRANSITIONS, Mode, State, Use
from replikv.cluster.unstarted import Api, unstarted_error
from replikv.control.protocol import control_path
from replikv.errors import ClusterClosedError, ConfigurationError, ReplikvError
from replikv.jobs.eligibility import Hold, ServerState, Situation, reason_to_hold_jobs
from replikv.live_settings.binding import Binding
from replikv.masking import HIDDEN
from replikv.peer.bootstrap.enrollment import NoClusterError
from replikv.peer.peer import Peer
from replikv.process.forked import forked_error
from replikv.process.forks import is_multiprocessing_child
from replikv.process.logs import get_logger
from replikv.process.loop_thread import LoopThread, check_trio
from replikv.process.servers import Role, stop_server_when_ready
from replikv.process.servers.frameworks import is_command
from replikv.process.stalls import current_stall_detector
from replikv.project.sandbox import current_sandbox

__all__ = ["Lifecycle", "NewRunner", "User"]

type NewRunner = Callable[[Callable[[], ClusterClosedError]], Runner]
"""Creates a cluster's runner, given :meth:`Lifecycle.closed_error`."""


@dataclass(eq=False, slots=True)
class _Run:
    """One run of the peer, from STARTING to STOPPED."""

    situation: Situation
    """The inputs to the decision about jobs that were fixed when the run began."""
    thread: LoopThread = field(default_factory=LoopThread)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Cancelling this scope stops the peer."""
    opened_or_ended: trio.Event = field(default_factory=trio.Event)
    ended: trio.Event = field(default_factory=trio.Event)
    has_opened: bool = False
    is_finishing_jobs: bool = False
    server: ServerState = field(default_factory=ServerState)
    failure: BaseException | None = None
    no_cluster: str = ""
    """If a connection found no cluster, the reason."""


@dataclass(eq=False, slots=True)
class User:
    """One open ``with`` block, ``start()`` call or the like."""

    use: Use
    timeout_s: float = 0.0
    """For a connection, how long to wait for the cluster."""
    is_required: bool = True
    """For a connection, whether it is an error if there is no cluster."""
    is_inherited: bool = False
    """Whether this is a connection that the parent process opened."""
    run: _Run | None = None
    """The run that this user holds. None for a lifespan or a connection, which surrounds a user that holds one."""
    body: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Cancelled if the peer fails."""


class Lifecycle:
    """A cluster's state, its mode and its users."""

    def __init__(self, new_runner: NewRunner) -> None:
        self.runner = runner = new_runner(self.closed_error)
        self.registrations = runner.registrations
        self.jobs = runner.registrations.jobs
        self.jobs.needs_cluster = self._needs_cluster
        if not runner.is_host:
            self.jobs.prepare_for_kill = runner.prepare_for_kill
        self.settings = runner.config.settings
        self._api: Api = "trio"
        self._state = State.NEW
        self.mode = Mode.MEMBER
        """A connection becomes a member if the application keeps using it after ``connect``."""
        self._users: list[User] = []
        self._initial_values = InitialValues()
        # The most recent run, which is None exactly in the states NEW and CANCELLED.
        self._run: _Run | None = None
        self.starts_on_first_use = False
        """Whether the threads API starts the cluster when it is used."""
        self.has_heirs = False
        """Whether a forked child restarts the cluster."""
        self.is_heir = False
        """Whether this process is a forked child that restarts its parent's cluster."""

    # -- state ---------------------------------------------------------------------------------------------------------

    @property
    def state(self) -> State:
        """The current state."""
        return self._state

    @property
    def is_running(self) -> bool:
        """Whether the peer is starting, open or stopping."""
        return self._state in (State.STARTING, State.OPEN, State.STOPPING)

    @property
    def has_ended(self) -> bool:
        """Whether the cluster was started and has since stopped."""
        return self._state is State.STOPPED

    @property
    def has_failed(self) -> bool:
        """Whether the cluster was open and its peer has since failed."""
        return (run := self._run) is not None and run.has_opened and run.failure is not None

    @property
    def runs_in_parent(self) -> bool:
        """Whether this process is a forked child that cannot use the cluster."""
        return self._run is not None and self._run.thread.forked and self.is_running

    @property
    def thread(self) -> LoopThread | None:
        """The thread of the most recent run."""
        return None if self._run is None else self._run.thread

    def current_run(self) -> object:
        """Return an object that identifies the run in progress, or None."""
        return self._run if self.is_running else None

    def is_responsive(self, within_s: float) -> bool:
        """Return whether the peer is running in a loop that is at most ``within_s`` late. Raises in a forked child."""
        if self.runs_in_parent:
            raise forked_error()
        return (thread := self.thread) is not None and self.is_running and thread.is_responsive(within_s)

    def open_peer(self) -> Peer:
        """Return the peer. Raises ClusterClosedError unless it is ready for use."""
        if (peer := self.runner.peer) is None:
            raise self.closed_error()
        return peer

    def closed_error(self) -> ClusterClosedError:
        """Return the error that explains why the cluster cannot be used."""
        if self.runs_in_parent:
            return forked_error()
        if (run := self._run) is not None and run.no_cluster:
            return _no_cluster_error(run.no_cluster)
        if (peer := self.runner.stopped_peer) is not None:
            return peer.access.closed_error()
        if self.has_ended:
            return ClusterClosedError("the cluster is not open: it failed to start or was cancelled")
        return unstarted_error(self._api)

    @property
    def is_shutting_down(self) -> bool:
        """Whether a shutdown has begun, even if it is still waiting for jobs."""
        return self._state is State.STOPPING or (self._run is not None and self._run.is_finishing_jobs)

    def peer_findings(self) -> list[str]:
        """Return the findings of :meth:`Cluster.doctor`, except for notices and those about jobs."""
        if not self.is_running or self.runs_in_parent:
            raise self.closed_error()
        return self.runner.findings()

    def check_caller(self) -> None:
        """Raise an error unless the caller runs under trio and, while the peer is running, in the peer's event loop."""
        if self._run is not None and self.is_running:
            self._run.thread.check()
        check_trio()

    def _move_to(self, state: State) -> None:
        assert state in TRANSITIONS[self._state], f"a cluster cannot go from {self._state} to {state}"
        self._state = state

    # -- users ---------------------------------------------------------------------------------------------------------

    @property
    def ends_with_lifespan(self) -> bool:
        """Whether only ASGI lifespans are keeping the cluster running."""
        return self._count(Use.LIFESPAN) >= max(1, self._count(Use.BLOCK, Use.SERVICE, Use.COMMAND))

    @property
    def has_server(self) -> bool:
        """Whether one of the users is a server or a command, which has to be stopped if the peer fails."""
        return bool(self._count(Use.SERVICE, Use.COMMAND, Use.LIFESPAN))

    def _count(self, *uses: Use) -> int:
        """Return the number of users of these kinds, not counting any that outlasted their run."""
        return sum(user.use in uses and user.run in (None, self._run) for user in self._users.copy())

    @contextlib.contextmanager
    def using(self, user: User) -> Iterator[None]:
        """Register a user for the duration of a ``with`` block."""
        try:
            self._add(user)
            yield
        finally:
            self._remove(user)

    def _add(self, user: User) -> None:
        self._users.append(user)
        if user.use in (Use.BLOCK, Use.SERVICE):
            self.allow_jobs()
        else:
            self._update_jobs()

    def _remove(self, user: User) -> None:
        with contextlib.suppress(ValueError):  # a forked child has discarded its parent's users
            self._users.remove(user)
        self._update_jobs()

    @property
    def _connections(self) -> list[User]:
        return [user for user in self._users.copy() if user.use is Use.CONNECTION and user.run is None]

    def _needs_cluster(self) -> bool:
        """Return whether a missing cluster means an outage, as opposed to a fresh checkout or a Docker build."""
        return bool(self.runner.config.other_addresses) and all(user.is_required for user in self._connections)

    def connecting(self, timeout_s: float, *, required: bool) -> AbstractContextManager[None]:
        """Return the context manager that surrounds :meth:`connect`. Raises ConfigurationError."""
        if isinstance(timeout_s, bool) or not isinstance(timeout_s, int | float) or not timeout_s > 0:  # type: ignore[redundant-expr]
            raise ConfigurationError(f"timeout_s must be a positive number of seconds, not {timeout_s!r:.100}")
        return self.using(User(Use.CONNECTION, timeout_s, is_required=required))

    @contextlib.asynccontextmanager
    async def connect(
        self, hold: Callable[[], AbstractAsyncContextManager[object]], *, required: bool
    ) -> AsyncGenerator[None]:
        """Implement :meth:`Cluster.connect`. ``hold`` returns a context manager that keeps the cluster running."""
        async with contextlib.AsyncExitStack() as stack:
            was_running = self.is_running
            try:
                await stack.enter_async_context(hold())
            except NoClusterError as exc:
                assert self._run is not None
                self._run.no_cluster = str(exc)
                if required:
                    hint = ". If default settings will do, as in a Docker build, use cluster.connect(required=False)"
                    raise _no_cluster_error(str(exc), hint) from None
            else:
                if not was_running:
                    await _catch_up(self.open_peer())
            yield

    async def enter(self) -> contextlib.AsyncExitStack:
        """Enter an ``async with`` block of the trio API, and return the stack that exits it.

        The block that starts the peer has it in its nursery, and so stops it even if other blocks are still open.
        """
        self.check_caller()
        await trio.lowlevel.checkpoint()
        may_wait = not self.jobs.is_calling
        while may_wait and (run := self._run) is not None and self._is_in_transition:
            await (run.ended if run.opened_or_ended.is_set() else run.opened_or_ended).wait()
        async with contextlib.AsyncExitStack() as stack:
            run = None if self.is_running else self._begin()
            self._add(user := User(Use.BLOCK, run=self._run))
            stack.callback(self._remove, user)
            if run is not None:
                block = RunningBlock(partial(self._run_peer, run), run.scope, partial(self._stop, run))
                await block.enter()
                stack.push_async_exit(block.leave)
            if may_wait:
                stack.callback(self._note_exit)
            return stack.pop_all()

    @property
    def _is_in_transition(self) -> bool:
        return self._state is State.STOPPING or (self.is_running and self.runner.peer is None)

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        """Implement :meth:`Cluster.run`."""
        run = self._begin()
        with self.using(User(Use.BLOCK, run=run)):
            await self._run_peer(run, task_status)

    @contextlib.asynccontextmanager
    async def share(
        self, use: Use, nursery: trio.Nursery, surround: Callable[[], AbstractContextManager[object]]
    ) -> AsyncGenerator[trio.Event]:
        """Keep the cluster open for a user in another thread, and yield an event that is set when the peer stops.

        The first user starts the peer in ``nursery``, inside ``surround()``, and the last one to leave stops it.
        """
        self.check_caller()
        await trio.lowlevel.checkpoint_if_cancelled()
        while (run := self._run) is not None and self._state is State.STOPPING:
            await run.ended.wait()
        if run is None or not self.is_running:
            run = self._begin(use)
            nursery.start_soon(self._run_shared, run, surround)
        user, error = User(use, run=run), None
        with self.using(user):
            try:
                await run.opened_or_ended.wait()
                if not run.has_opened or run.failure is not None:
                    raise ClusterClosedError("the cluster was shut down before it finished starting")
                with user.body:
                    yield run.ended
            except BaseException as exc:  # re-raised below, unless it was caused by the peer's failure
                error = exc
            self._note_exit()
            is_last = not any(other.run is run and other is not user for other in self._users.copy())
            if is_last := is_last and not (self.mode is Mode.ISOLATED and run.has_opened):  # the test stops that one
                self._stop(run)
        if is_last:
            with trio.CancelScope(shield=True):
                await run.ended.wait()
        if run.failure is not None:
            raise block_error(run.failure, error)
        if error is not None:
            raise error

    @contextlib.asynccontextmanager
    async def borrow(self) -> AsyncGenerator[trio.Event]:
        """Take the place of :meth:`share` for a job, which must not keep the cluster open."""
        self.open_peer()
        assert self._run is not None
        yield self._run.ended

    def _note_exit(self) -> None:
        """Record the end of a lifespan, after which its jobs may be declared again."""
        if not self._connections:
            self.jobs.exits += 1

    def load_initial_values(self, binding: Binding) -> bool:
        """Give a new binding the values of a peer on this host, if it should have them, and return whether it does."""
        data_dir = self.runner.data_dir
        socket = control_path(data_dir, self.settings.control_socket)
        if data_dir is None or socket is None or not self.runner.config.from_env or self.is_running:
            return False
        is_test = self.mode is Mode.ISOLATED or current_sandbox() is not None  # ``replikv check`` isolates, too
        return not is_test and self._initial_values.load(data_dir, socket, binding)

    # -- implicit starts -----------------------------------------------------------------------------------------------

    @property
    def is_wanted(self) -> bool:
        """Whether the application believes that the cluster is running, even if this child has yet to restart it."""
        return self.is_running or (self.is_heir and self.starts_on_first_use)

    @property
    def is_automatic(self) -> bool:
        """Whether the application may start this cluster while it is being imported, or leave that to replikv."""
        return self.runner.config.from_env or self.mode is Mode.ISOLATED

    @property
    def starts_on_read(self) -> bool:
        """Whether even ``status()`` counts as a first use, because the application believes that it has started."""
        return self.is_heir or self.mode is Mode.ISOLATED

    def use_for_start(self, *, is_first_use: bool = False) -> Use:
        """Return the kind of user that ``start()`` or a first use adds in the threads API."""
        if not self.runner.config.from_env:
            return Use.BLOCK
        is_brief = is_first_use and (self.jobs.has_unfenced_run or (not self.is_heir and is_command()))
        return Use.COMMAND if is_brief else Use.SERVICE

    def needs_start(self, *, has_async_users: bool) -> bool:
        """Return whether a first use has to start the cluster, because nothing else is responsible for it."""
        is_connecting = any(not user.is_inherited for user in self._connections)
        return self.mode is Mode.ISOLATED or not (is_connecting or has_async_users)

    def wrap_for(self, api: Api) -> None:
        """Record that the application created the cluster through a wrapper, so that errors give advice for its API."""
        self._api = api

    def allow_implicit_start(self) -> None:
        """Let the next use start the cluster."""
        self.starts_on_first_use = True

    def forbid_implicit_start(self) -> None:
        """Record that the cluster was started or closed, after which only the application can start it again."""
        self.starts_on_first_use = False

    @contextlib.contextmanager
    def resuming_afterwards(self) -> Iterator[None]:
        """Surround a test that shuts the cluster down. If it was usable before, the next use afterwards starts it."""
        was_usable = self.starts_on_first_use or self.is_running
        try:
            yield
        finally:
            self.starts_on_first_use = was_usable

    def pass_on_to_children(self) -> None:
        """Record that forked children will restart the cluster."""
        self.has_heirs = True

    def postpone_start(self) -> None:
        """Record that the application asked for a start which only a forked child can perform."""
        self.registrations.unstarted_warning.disarm()
        self.allow_implicit_start()

    def become_heir(self) -> None:
        """Record that this process is a forked child, and takes over its parent's request to run the cluster."""
        assert self.has_heirs
        self.is_heir = True

    def continue_in_child(self) -> object:
        """Let a forked child start the cluster on first use. Returns the parent's state, which must be kept alive."""
        inherited = self._run, self._users, self.runner.forget_run()
        # The children of a command must not create a cluster or run jobs either.
        self._users = [replace(user, is_inherited=True) for user in self._connections]
        self._state, self._run = State.NEW, None
        self.become_heir()
        self.allow_implicit_start()
        return inherited

    def isolate(self, *, is_isolated: bool) -> None:
        """Switch to or from the mode ISOLATED, for the runs that begin from now on."""
        self.mode = Mode.ISOLATED if is_isolated else Mode.MEMBER
        self.registrations.unstarted_warning.disarm()
        if not self.is_running:
            self.registrations.bindings.reset()

    # -- running -------------------------------------------------------------------------------------------------------

    def _begin(self, use: Use = Use.BLOCK) -> _Run:
        """Discard the state of the previous run, and go to STARTING. ``use`` describes the first user."""
        self.check_caller()
        if self.is_running:
            raise ClusterClosedError("this cluster is already running; use it directly, or enter it with 'async with'")
        if self._state is State.CANCELLED:
            self._move_to(State.NEW)
            raise ClusterClosedError("this cluster was shut down before it started")
        self.registrations.unstarted_warning.disarm()
        self._initial_values = InitialValues()  # frees the values that were read ahead
        timeouts_s = [user.timeout_s for user in self._connections]
        if not (is_isolated := self.mode is Mode.ISOLATED):
            self.mode = Mode.CONNECTION if timeouts_s else Mode.MEMBER
        variable = None if is_isolated else jobs_variable()
        has_settings = bool(self.registrations.bindings) and use is not Use.COMMAND
        is_application = has_settings or use is Use.SERVICE or bool(self._count(Use.LIFESPAN))
        self.runner.prepare(
            self.mode, max(timeouts_s, default=0.0), is_application=is_application, is_heir=self.is_heir
        )
        situation = Situation(
            is_isolated=is_isolated, is_sandboxed=is_sandboxed(self.runner.data_dir), variable=variable
        )
        self.jobs.forget_runs()
        self._run = _Run(situation)
        self._move_to(State.STARTING)
        self._update_jobs()
        return self._run

    async def _run_shared(self, run: _Run, surround: Callable[[], AbstractContextManager[object]]) -> None:
        try:
            await self._run_peer(run, trio.TASK_STATUS_IGNORED, surround)
        except BaseException as exc:
            if exc is not run.failure:  # otherwise, the users raise it
                raise

    async def _run_peer(
        self,
        run: _Run,
        task_status: trio.TaskStatus[None],
        surround: Callable[[], AbstractContextManager[object]] = contextlib.nullcontext,
    ) -> None:
        """Run the peer until it stops, and go to STOPPED."""
        try:
            with surround():
                await self._run_in_scope(run, Started(task_status, partial(self._open, run)))
        except trio.Cancelled:
            raise
        except BaseException as exc:
            run.failure = exc
            for user in self._users.copy():
                if user.run is run:
                    user.body.cancel()
            raise
        finally:
            self._note_exit()
            if run is self._run:  # otherwise, a forked child is finalizing its parent's tasks
                self._move_to(State.STOPPED)
            run.opened_or_ended.set()
            run.ended.set()

    async def _run_in_scope(self, run: _Run, started: Started) -> None:
        try:
            with run.scope, current_stall_detector().watched():
                await self.runner.run(started, self._before_shutdown)
        except Exception as exc:
            if run.has_opened and self.has_server:
                self.log_failure(exc)
                # The server must not keep serving requests without the cluster, unless that is started again.
                stop_server_when_ready(lambda: run is self._run)
            raise
        finally:
            await self.runner.back_up_last()

    def log_failure(self, error: Exception) -> None:
        """Log that the peer has failed. The error may come from the application's state machine, so it is masked."""
        bindings = self.registrations.bindings
        if bindings and self.runner.config.machine is not None and not isinstance(error, ReplikvError):
            # ``restore`` can quote a secret from a snapshot that the bound objects have not seen. Show only the stack.
            get_logger("cluster", redact=lambda _: HIDDEN).exception("the peer has failed", exc_info=error)
        else:
            get_logger("cluster").error("the peer has failed", reason=bindings.redact(str(error)))

    def _open(self, run: _Run) -> None:
        if self._state is State.STARTING:
            self._move_to(State.OPEN)
        run.has_opened = True
        run.opened_or_ended.set()

    def _stop(self, run: _Run) -> None:
        if run is self._run and self._state in (State.STARTING, State.OPEN):
            self._move_to(State.STOPPING)
        run.scope.cancel()

    def abort_startup(self, failure: Exception) -> None:
        """Stop a peer that is starting, and have its users raise this error."""
        assert self._run is not None
        self._run.failure = failure
        self._stop(self._run)

    async def shutdown(self, *, cancels_start: bool = False) -> None:
        """Stop the peer even if it has users, and wait for it. Optionally, make a first start that comes later fail."""
        self.check_caller()
        if cancels_start and self._state is State.NEW:
            self._move_to(State.CANCELLED)
        if (run := self._run) is None:
            await trio.lowlevel.checkpoint()
        else:
            if self.is_running:
                self._stop(run)
            await run.ended.wait()

    # -- jobs ----------------------------------------------------------------------------------------------------------

    def allow_jobs(self) -> None:
        """Record that the application has asked to run the cluster, even if a command's first use started it."""
        for user in self._users.copy():
            if user.use is Use.COMMAND:
                user.use = Use.SERVICE
        self._update_jobs()

    def observe_server(self, server: ServerState) -> None:
        """Report this process's part in its server, for the rest of the run."""
        assert self._run is not None
        self._run.server = server
        self._update_jobs()

    async def _before_shutdown(self) -> None:
        if not self.is_shutting_down:  # nobody has asked for this shutdown, so the task in :meth:`run` was cancelled
            self.jobs.note_cancellation()
        await self.finish_jobs()

    async def finish_jobs(self) -> None:
        """Start no more runs, and wait for those in progress. This is the first step of a graceful shutdown."""
        assert self._run is not None
        self._run.is_finishing_jobs = True
        self._update_jobs()
        await self.jobs.wait_for_runs()

    def _update_jobs(self) -> None:
        if (run := self._run) is None or not self.is_running or run.thread.forked:
            return
        if self.mode is Mode.CONNECTION and not self._connections:
            self.mode = Mode.MEMBER
        is_child = self.is_heir or is_multiprocessing_child() or run.server.role is Role.WORKER_CHILD
        self.jobs.is_standby = is_child and run.server.role is not Role.WORKER
        self.jobs.follow(self._reason_to_hold_jobs)

    def _reason_to_hold_jobs(self) -> Hold | None:
        assert self._run is not None
        return reason_to_hold_jobs(
            replace(
                self._run.situation,
                is_stopping=self.is_shutting_down,
                is_connection=self.mode is Mode.CONNECTION,
                is_command=bool(self._count(Use.COMMAND)) and not self._count(Use.BLOCK, Use.SERVICE),
                server=self._run.server,
            )
        )


def _no_cluster_error(reason: str, hint: str = "") -> ClusterClosedError:
    return ClusterClosedError(
        f"there is no cluster to connect to: {reason}; start the server first, and give this process the server's"
        f" REPLIKV_DATA_DIR and other variables, or its working directory{hint}"
    )


async def _catch_up(peer: Peer) -> None:
    """Wait briefly for a connection's replica to catch up, and warn if it cannot."""
    with trio.move_on_after(2 * peer.settings.election_timeout_s):
        await peer.wait_leader()
        return
    reason = "reads return this host's data, which may be out of date, and writes and locks wait for a quorum"
    get_logger("cluster").warning("connected without a quorum", reason=reason)
