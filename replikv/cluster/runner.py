"""The base class of Cluster, which starts, stops and restarts its peer."""

from __future__ import annotations

import contextlib
import errno
import math
import sys
from collections.abc import AsyncGenerator, Callable
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Never, Self

import trio

from replikv.cluster import variants
from replikv.cluster.background import BackgroundTasks
from replikv.cluster.blocks import RunningBlock, Started
from replikv.cluster.callbacks import Callbacks
from replikv.cluster.config import ClusterConfig
from replikv.cluster.environment import is_sandboxed, jobs_enabled
from replikv.cluster.guests import guest_config, run_guest
from replikv.cluster.listeners import Listeners
from replikv.cluster.startup import Startup
from replikv.cluster.state_dir import create_for_workers, prepare_state_dir
from replikv.cluster.unstarted import UnstartedWarning, has_data
from replikv.cluster.workers.local import acquire_local_slot
from replikv.cluster.workers.reports import worker_socket
from replikv.cluster.workers.slots import (
    HostedPeer,
    WorkerSlots,
    acquire_slot,
    is_taken_over,
)
from replikv.cluster.workers.waiting import start_worker
from replikv.control.protocol import control_path, startup_path
from replikv.errors import (
    AddressError,
    ClusterClosedError,
    ConfigurationError,
    DataDirInUseError,
    UnavailableError,
)
from replikv.jobs.status import log_stuck_jobs
from replikv.peer.bootstrap.enrollment import NoClusterError
from replikv.peer.peer import Peer
from replikv.process.exception_groups import sole_error
from replikv.process.forked import exit_child, forked_error, unstarted_error
from replikv.process.forks import ProcessLocal
from replikv.process.logs import get_logger
from replikv.process.loop_thread import LoopThread, check_trio
from replikv.process.servers import stop_server
from replikv.process.servers.gunicorn import worker_owner
from replikv.process.stalls import current_stall_detector
from replikv.process.threads import run_in_thread
from replikv.project.directory import LOCAL_NODE_DIR, STATE_DIR
from replikv.store.bound.bindings import Bindings
from replikv.store.orphaned_leases import revoke_orphaned_leases
from replikv.store.store import Store
from replikv.store.watches.hub import WatchHub
from replikv.transport.memory import MemoryTransport

__all__ = ["Runner"]


class Runner(ProcessLocal):
    """Holds a Cluster's configuration and the runtime state of its most recent run."""

    def __init__(self, config: ClusterConfig) -> None:
        self._config = config
        self._settings = config.settings
        self._startup = Startup(config, local_dir=Path(STATE_DIR, LOCAL_NODE_DIR))
        self._bindings = Bindings()
        self._background_tasks = BackgroundTasks()
        self._listeners = Listeners()
        self._callbacks = Callbacks(self._bindings, self._listeners, self._background_tasks)
        # If this runner runs the peer that a host's workers share, the runner of this process's own peer.
        self._worker_runner: Runner | None = None
        # Each task's open ``async with`` blocks, innermost last. None marks a block that did not start the peer.
        self._blocks: dict[trio.lowlevel.Task, list[RunningBlock | None]] = {}
        # The first worker slot to try at the next start. It moves past a slot whose port another program has taken.
        self._first_slot = 1
        # Whether ``shutdown`` was called before the first start, which then fails.
        self._is_shut_down_early = False
        # Whether a test has replaced this cluster with an in-memory one (see ``replikv.testing.isolated``).
        self._is_isolated = False
        # The timeout of each open ``connect`` block. A run that begins while one is open never creates a cluster.
        self._connects: list[float] = []
        data_dir = self._startup.data_dir
        self._unstarted_warning = UnstartedWarning(None if is_sandboxed(data_dir) else data_dir)
        self._reset()
        if config.workers:
            self._for_workers(config)  # validates the arguments

    def _reset(self) -> None:
        """Reset the runtime state to its initial values."""
        # With ``workers``, the runner for the peer that the host's workers share. This process may run that peer in
        # addition to its own.
        self._host_runner: Runner | None = None
        # The control socket of this process's own peer.
        self._socket: Path | None = None
        # Whether this run began inside a ``connect`` block, and if it found no cluster, why not.
        self._is_connection = False
        self._no_cluster = ""
        # Whether to stop this process's web server if the peer fails.
        self._stops_server = False
        # _created_peer is set as soon as the peer is created, and _peer once it is ready for use.
        self._created_peer: Peer | None = None
        self._peer: Peer | None = None
        # The stopped peer, kept so that later errors can report why it stopped.
        self._stopped_peer: Peer | None = None
        self._hub: WatchHub | None = None
        self._store: Store | None = None
        # Cancelling the scope stops the peer. The event is set once it has stopped.
        self._scope = trio.CancelScope()
        self._ended = trio.Event()
        # Set once the cluster is open or has stopped.
        self._opened = trio.Event()
        # The thread that runs the peer, or None before the first start.
        self._thread: LoopThread | None = None

    @staticmethod
    def _from_config(config: ClusterConfig) -> Runner:
        """Create the cluster object for the host's peer."""
        raise NotImplementedError

    async def _serve_control(self, node_id: str, path: Path, *, task_status: trio.TaskStatus[None]) -> None:
        """Serve the control socket until cancelled."""
        raise NotImplementedError

    def _for_workers(self, config: ClusterConfig) -> tuple[WorkerSlots, Runner]:
        """Create the worker slots and the runner for the host's peer. This is done each time the cluster starts."""
        slots = WorkerSlots(config, self._startup.data_dir)
        host_runner = self._from_config(variants.for_host(config, self._startup.data_dir))
        host_runner._bindings = Bindings(of=self._bindings)
        host_runner._worker_runner = self
        host_runner._startup.must_exist = self._is_connection
        return slots, host_runner

    def _leads(self) -> bool:
        """Implement :attr:`Cluster.is_leader`."""
        if self._forked:
            raise forked_error()
        if self._thread is None or not self._thread.is_responsive(self._settings.election_timeout_s):
            return False  # not started, or unresponsive for long enough that a new leader has been elected
        if self._host_runner is not None and self._host_runner._leads():
            return True
        return self._peer is not None and self._peer.monitor.is_leader

    def __repr__(self) -> str:
        peer = self._created_peer or self._stopped_peer
        return "<Cluster, not started>" if peer is None else f"<Cluster {peer.node_id}>"

    # -- start and stop ------------------------------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the peer until :meth:`shutdown` is called or the task is cancelled.

        Start it with ``await nursery.start(cluster.run)``, which returns at the point where an ``async with`` block
        would be entered. When stopped, the peer shuts down gracefully, shielded from cancellation for at most
        ``settings.shutdown_timeout_s``, after any job that is running has had its grace period.

        If the peer fails, this raises the cause: StorageError, CorruptionError, DataDirInUseError, WrongClusterError,
        RemovedError, UpgradeRequiredError, or InternalError if the replica has diverged. It raises ConfigurationError
        if the arguments conflict with the data on disk.
        """
        self._begin()
        await self._run(task_status)

    def _begin(self) -> None:
        """Discard the state of the previous run, and mark the cluster as running."""
        self._check_caller()
        if self._running:
            raise ClusterClosedError("this cluster is already running; use it directly, or enter it with 'async with'")
        if self._is_shut_down_early:
            self._is_shut_down_early = False
            raise ClusterClosedError("this cluster was shut down before it started")
        self._unstarted_warning.disarm()
        if self._worker_runner is None and not getattr(sys, "_is_gil_enabled", lambda: True)():
            reason = (
                "replikv relies on the GIL when other threads use a cluster, as they always do with the asyncio and"
                " threads APIs; start Python with PYTHON_GIL=1 or -X gil=1"
            )
            get_logger("startup").warning("running without the GIL", reason=reason)
        if self._config.from_env and not self._is_isolated and is_sandboxed(self._startup.data_dir):
            self._stay_in_sandbox()
        disabled = self._is_isolated or not jobs_enabled(self._startup.data_dir)
        self._startup.prepare()
        self._reset()
        self._is_connection = bool(self._connects)
        self._background_tasks.begin()
        self._background_tasks.hold_jobs("disabled", hold=disabled)
        self._background_tasks.hold_jobs("connected", hold=self._is_connection)
        self._thread = LoopThread()

    def _stay_in_sandbox(self) -> None:
        """In a test run, drop the addresses and the backup location, which belong to the development cluster."""
        config = self._config
        if (config.address or config.members or config.backup) and not isinstance(config.transport, MemoryTransport):
            reason = (
                "a test runs a single-host cluster, so that it cannot change development data; to use the configured"
                " addresses and backups, choose a data directory"
            )
            get_logger("startup").warning("cluster configuration ignored in a test", reason=reason)
            self._config = variants.for_sandbox(config)
            self._startup = Startup(self._config)

    async def _run(self, task_status: trio.TaskStatus[None]) -> None:
        try:
            with self._scope, current_stall_detector().watched():
                if self._is_isolated:
                    await self._run_isolated(task_status)
                elif self._is_connection:
                    await self._run_connection(task_status)
                else:
                    await self._run_member(task_status)
        except Exception as exc:
            if self._stopped_peer is not None:  # with ``workers``, it may be the host's peer that failed
                self._stopped_peer.access.record_failure(exc)
            if self._stops_server:
                get_logger("cluster").error("the peer has failed", reason=str(exc))
                stop_server()  # so that it does not keep serving requests without the cluster
            raise
        finally:
            try:
                if self._worker_runner is None:
                    await self._finish_shutdown()
            finally:
                self._note_exit()
                self._opened.set()
                self._ended.set()

    def _note_exit(self) -> None:
        """Record the end of a lifespan, after which its jobs may be declared again."""
        if not self._connects:
            self._background_tasks.exits += 1

    async def _finish_shutdown(self) -> None:
        """Write a final backup after a graceful shutdown, or warn if the data is about to be lost."""
        peer, data_dir = (self._host_runner or self)._stopped_peer, self._startup.data_dir
        if peer is None or (departure := peer.supervisor.departure) is None:
            return
        with trio.CancelScope(shield=True):
            await departure.back_up()
            if departure.holds_last_copy and not (self._host_runner and data_dir and await is_taken_over(data_dir)):
                departure.warn()

    async def _run_member(self, task_status: trio.TaskStatus[None]) -> None:
        """Run the peer that the configuration describes."""
        data_dir = self._startup.data_dir
        if data_dir is not None and self._worker_runner is None:
            self._startup.must_exist = self._is_connection
            if (owner := worker_owner()) is not None:
                await run_in_thread(create_for_workers, data_dir, owner)
            if data_dir.parent.name == STATE_DIR:
                await run_in_thread(prepare_state_dir, data_dir)
        if self._config.workers or self._config.single_host:
            await self._run_worker(task_status)
            return
        self._socket = control_path(data_dir, self._settings.control_socket)
        await self._open_and_run(self._startup, task_status)

    async def _run_isolated(self, task_status: trio.TaskStatus[None]) -> None:
        """Run a new in-memory cluster with this one's settings and state machine."""
        await self._open_and_run(Startup(variants.for_isolation(self._config)), task_status)

    async def _run_connection(self, task_status: trio.TaskStatus[None]) -> None:
        """Run a peer of the existing cluster, or raise NoClusterError."""
        timeout_s = max(self._connects, default=0.0)
        with trio.move_on_after(timeout_s) as starting:
            started = Started(task_status, lambda: setattr(starting, "deadline", math.inf))
            refusal: Exception = NoClusterError(f"there is no data in {self._startup.data_dir or 'this process'}")
            if has_data(self._startup.data_dir):
                try:
                    await self._run_member(started)
                except (NoClusterError, DataDirInUseError) as exc:
                    refusal, self._host_runner, self._socket = exc, None, None
            if (guest := await run_in_thread(guest_config, self._config)) is None:
                raise refusal
            startup = Startup(guest)
            startup.must_exist = True
            try:
                await run_guest(partial(self._open_and_run, startup, started), self._open_peer)
            except NoClusterError as exc:
                if not isinstance(refusal, NoClusterError):
                    raise refusal from exc
                raise NoClusterError(f"{refusal}, and {exc}") from None
        raise UnavailableError(
            f"cannot connect to the cluster within {timeout_s:g} s; run 'replikv doctor' to find out why, or pass a"
            " longer timeout_s if the map is large"
        )

    async def _run_worker(self, task_status: trio.TaskStatus[None]) -> None:
        data_dir = self._startup.data_dir
        assert data_dir is not None
        first, self._first_slot = self._first_slot, 1
        with contextlib.ExitStack() as held:
            if (config := self._config).single_host:
                slot, config = await run_in_thread(acquire_local_slot, data_dir, config, held, first)
            else:
                slot = await run_in_thread(acquire_slot, data_dir, held, first)
            if control_path(data_dir, self._settings.control_socket) is not None:
                self._socket = worker_socket(data_dir, slot)
            slots, self._host_runner = self._for_workers(config)
            hosted = HostedPeer(self._host_runner.run, self._host_runner._open_peer, self._wait_disconnected)
            async with slots.work(slot, hosted) as startup:
                try:
                    await self._open_and_run(startup, task_status)
                except AddressError as exc:
                    if exc.errno == errno.EADDRINUSE:
                        self._first_slot = slot + 1
                    raise

    async def _wait_disconnected(self, node_id: str) -> None:
        if self._created_peer is not None:
            await self._created_peer.wait_disconnected(node_id)

    async def _open_and_run(self, startup: Startup, task_status: trio.TaskStatus[None]) -> None:
        storage = await startup.open_storage()
        try:
            peer = startup.make_peer(storage)
        except BaseException:
            storage.close()
            raise
        self._created_peer, peer.needs_check = peer, self._bindings.may_concern
        if (twin := self._host_runner or self._worker_runner) is not None and twin._created_peer is not None:
            peer.replica.map.share_memory(twin._created_peer.replica.map)
        peer.supervisor.before_shutdown = self._background_tasks.finish_jobs
        try:
            with current_stall_detector().watched(peer.node_id):
                await self._run_peer(peer, task_status)
        finally:
            self._created_peer = None

    @property
    def _running(self) -> bool:
        return self._thread is not None and not self._ended.is_set()

    def _check_caller(self) -> None:
        """Raise an error unless the caller is running under trio.

        While the peer is running, the caller must also be in the same event loop as the peer.
        """
        if self._thread is not None and self._running:
            self._thread.check()
        check_trio()

    async def _run_peer(self, peer: Peer, task_status: trio.TaskStatus[None]) -> None:
        try:
            async with trio.open_nursery() as nursery:
                socket = control_path(self._startup.data_dir, self._settings.control_socket)
                if self._host_runner is None or socket is None:
                    async with trio.open_nursery() as starting:
                        starting.start_soon(self._explain_slow_start, peer.node_id)
                        await nursery.start(peer.supervisor.run)
                        starting.cancel_scope.cancel()
                else:
                    peer = await start_worker(nursery, peer, socket)
                self._peer = peer
                self._hub = WatchHub(peer)
                self._store = Store(peer, self._hub, propose=self._bindings.attach(peer))
                if peer.orphaned_leases:
                    revoke = partial(revoke_orphaned_leases, self._store, peer, peer.confirm_orphaned_leases)
                    with contextlib.suppress(ClusterClosedError):  # the peer failed, and its task raises the cause
                        peer.start_soon(revoke, "former leases")
                if self._socket is not None:
                    await nursery.start(self._serve_control, peer.node_id, self._socket)
                nursery.start_soon(self._background_tasks.run)
                nursery.start_soon(log_stuck_jobs, self._store, peer.node_id, lambda: peer.monitor.is_leader)
                await self._listeners.start(peer, self._store)
                self._opened.set()
                task_status.started()
        except BaseExceptionGroup as group:
            raise sole_error(group) from None
        finally:
            self._listeners.forget_run()
            if self._hub is not None:
                self._hub.close()
            self._peer, self._stopped_peer = None, peer

    @trio.lowlevel.enable_ki_protection
    async def _explain_slow_start(self, node_id: str) -> None:
        """Let the CLI ask what the peer is waiting for, until cancelled."""
        if self._socket is not None:
            await trio.sleep(self._settings.election_timeout_s)
            await self._serve_control(node_id, startup_path(self._socket), task_status=trio.TASK_STATUS_IGNORED)

    @trio.lowlevel.enable_ki_protection
    async def shutdown(self) -> None:
        """Shut the peer down, and wait until all acknowledged writes are on disk and its tasks have finished.

        If you call this inside an ``async with`` block, exit the block yourself afterwards. Unless the block holds a
        lease, its body keeps running without the cluster. Repeated calls do nothing. If the cluster has never been
        started, the next attempt to start it raises ClusterClosedError. If this call is cancelled, the peer still shuts
        down.

        From another thread, use ``trio.from_thread.run(cluster.shutdown)``. If trio did not start that thread, also
        pass ``trio_token=``.
        """
        self._check_caller()
        self._is_shut_down_early = self._thread is None
        self._scope.cancel()
        if self._running:
            await self._ended.wait()
        else:
            await trio.lowlevel.checkpoint()

    if not TYPE_CHECKING:  # hidden from type checkers, so that they flag a plain ``with``

        def __enter__(self) -> Never:
            raise TypeError(
                "replikv.Cluster needs 'async with'; in a threaded program, import everything from replikv.blocking"
            )

        def __exit__(self, *_: object) -> None: ...

    @trio.lowlevel.enable_ki_protection
    async def __aenter__(self) -> Self:
        self._check_caller()
        await trio.lowlevel.checkpoint()
        may_wait = not self._background_tasks.is_called_by_job
        while may_wait and self._running and (self._peer is None or self._scope.cancel_called):  # starting or stopping
            await (self._ended if self._opened.is_set() else self._opened).wait()
        block = None
        if not self._running:
            self._begin()
            block = RunningBlock(self._run, self._scope)
            await block.enter()
        self._blocks.setdefault(trio.lowlevel.current_task(), []).append(block)
        return self

    @trio.lowlevel.enable_ki_protection
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:  # a plain bool would tell type checkers that exceptions may be suppressed
        if self._forked:
            exit_child(error)
        task = trio.lowlevel.current_task()
        if task not in self._blocks:
            raise RuntimeError("this task has not entered the cluster; with trio, the task that enters it must exit it")
        block = self._blocks[task].pop()
        if not self._background_tasks.is_called_by_job:
            self._note_exit()
        if not self._blocks[task]:
            del self._blocks[task]
        return block is not None and await block.leave(kind, error, traceback)

    @contextlib.asynccontextmanager
    async def _connect(
        self, use: Callable[[], contextlib.AbstractAsyncContextManager[object]], timeout_s: float
    ) -> AsyncGenerator[None]:
        """Implement :meth:`Cluster.connect`. ``use`` returns a context manager that keeps the cluster running."""
        if isinstance(timeout_s, bool) or not isinstance(timeout_s, int | float) or not timeout_s > 0:  # type: ignore[redundant-expr]
            raise ConfigurationError(f"timeout_s must be a positive number of seconds, not {timeout_s!r:.100}")
        self._connects.append(timeout_s)
        try:
            async with contextlib.AsyncExitStack() as stack:
                was_running = self._running
                try:
                    await stack.enter_async_context(use())
                except NoClusterError as exc:
                    self._no_cluster = f"there is no cluster to connect to: {exc}"
                    reason = f"{exc}; settings keep their defaults, and the map and locks are unavailable"
                    get_logger("cluster").warning("no cluster to connect to", reason=reason)
                else:
                    if not was_running:
                        await self._catch_up()
                yield
        finally:
            self._connects.remove(timeout_s)
            if not self._connects:  # the application may have started the cluster in the meantime
                self._background_tasks.hold_jobs("connected", hold=False)

    async def _catch_up(self) -> None:
        """Wait briefly for the replica to catch up, and warn if it cannot."""
        with trio.move_on_after(2 * self._settings.election_timeout_s):
            await self._open_peer().wait_leader()
            return
        reason = "reads return this host's data, which may be out of date, and writes and locks wait for a quorum"
        get_logger("cluster").warning("connected without a quorum", reason=reason)

    def _open_peer(self) -> Peer:
        if self._peer is None:
            raise self._closed_error()
        return self._peer

    @property
    def _forked(self) -> bool:
        """Whether the peer runs in the parent of this process."""
        return self._thread is not None and self._thread.forked and self._running

    def _closed_error(self) -> ClusterClosedError:
        if self._forked:
            return forked_error()
        if self._no_cluster:
            return ClusterClosedError(f"{self._no_cluster}; start the server first")
        if self._stopped_peer is not None:
            return self._stopped_peer.access.closed_error()
        if self._ended.is_set():
            return ClusterClosedError("the cluster is not open: it failed to start or was cancelled")
        return unstarted_error()
