"""The base class of Cluster, which starts, stops and restarts its peer."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import os
import signal
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Never, Self

import trio

from replikv.cluster.background import BackgroundTasks
from replikv.cluster.config import ClusterConfig
from replikv.cluster.startup import Startup
from replikv.cluster.workers.local import LocalCluster, acquire_local_slot
from replikv.cluster.workers.slots import (
    HostedPeer,
    WorkerSlots,
    acquire_slot,
    copy_machine,
    copy_transport,
    is_taken_over,
)
from replikv.cluster.workers.waiting import start_worker
from replikv.control.protocol import LOCAL_NODE_DIR, STATE_DIR, control_path
from replikv.errors import (
    ClusterClosedError,
    OutcomeUnknownError,
)
from replikv.peer.peer import Peer
from replikv.process.exception_groups import is_cancellation, sole_error
from replikv.process.forked import exit_child, forked_error, unstarted_error
from replikv.process.forks import ProcessLocal
from replikv.process.logs import get_logger
from replikv.process.loop_thread import LoopThread, check_trio
from replikv.process.stalls import current_stall_detector
from replikv.process.threads import run_in_thread
from replikv.store.bound.bindings import Bindings
from replikv.store.orphaned_leases import revoke_orphaned_leases
from replikv.store.seqlock import check_interpreter_lock
from replikv.store.store import Store
from replikv.store.watches.hub import WatchHub

__all__ = ["Runner", "block_error"]


class Runner(ProcessLocal):
    """Holds a Cluster's configuration and the runtime state of its most recent run."""

    def __init__(self, config: ClusterConfig) -> None:
        self._config = config
        self._settings = config.settings
        self._startup = Startup(config, local_dir=Path(STATE_DIR, LOCAL_NODE_DIR))
        self._bindings = Bindings()
        self._background_tasks = BackgroundTasks()
        # Whether this is a cluster of workers on a single host. Such a cluster stores its address in its data
        # directory.
        self._is_local = False
        # True if this runner runs the peer that a host's workers share, and False if it runs a worker's own peer.
        self._is_hosted = False
        # Each task's open ``async with`` blocks, innermost last. None marks a block that did not start the peer.
        self._blocks: dict[trio.lowlevel.Task, list[RunningBlock | None]] = {}
        self._reset()
        if config.workers:
            self._for_workers()  # validates the arguments

    def _reset(self) -> None:
        """Reset the runtime state to its initial values."""
        # With ``workers``, the runner for the peer that the host's workers share. This process may run that peer in
        # addition to its own.
        self._host_runner: Runner | None = None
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

    async def _serve_control(self, path: Path, *, task_status: trio.TaskStatus[None]) -> None:
        """Serve the control socket until cancelled."""
        raise NotImplementedError

    def _for_workers(self, local: LocalCluster | None = None) -> tuple[WorkerSlots, Runner]:
        """Create the worker slots and the runner for the host's peer. This is done each time the cluster starts.

        For a zero-configuration cluster, ``local`` supplies the arguments that the application omitted.
        """
        config = dataclasses.replace(self._config, data_dir=self._startup.data_dir, workers=False)
        if local is not None:
            config = local.complete(config)
        slots = WorkerSlots(config)
        transport, machine = copy_transport(config.transport), copy_machine(config.machine)
        host_runner = self._from_config(dataclasses.replace(config, transport=transport, machine=machine))
        host_runner._bindings = Bindings(of=self._bindings)
        host_runner._is_hosted = True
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
        ``settings.shutdown_timeout_s``.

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
        if self._thread is None and self._scope.cancel_called:
            self._scope = trio.CancelScope()
            raise ClusterClosedError("this cluster was shut down before it started")
        self._startup.prepare()
        self._reset()
        self._thread = LoopThread()

    async def _run(self, task_status: trio.TaskStatus[None]) -> None:
        try:
            with self._scope, current_stall_detector().watched():
                if self._config.workers or self._is_local:
                    await self._run_worker(task_status)
                else:
                    await self._open_and_run(self._startup, task_status)
        except Exception as exc:
            if self._stopped_peer is not None:  # with ``workers``, it may be the host's peer that failed
                self._stopped_peer.access.record_failure(exc)
            if self._stops_server:
                _stop_server(exc)
            raise
        finally:
            try:
                if not self._is_hosted:
                    await self._finish_shutdown()
            finally:
                self._opened.set()
                self._ended.set()

    async def _finish_shutdown(self) -> None:
        """Write a final backup after a graceful shutdown, or warn if the data is about to be lost."""
        peer, data_dir = (self._host_runner or self)._stopped_peer, self._startup.data_dir
        if peer is None or (departure := peer.supervisor.departure) is None:
            return
        with trio.CancelScope(shield=True):
            await departure.back_up()
            if departure.holds_last_copy and not (self._host_runner and data_dir and await is_taken_over(data_dir)):
                departure.warn()

    async def _run_worker(self, task_status: trio.TaskStatus[None]) -> None:
        data_dir = self._startup.data_dir
        assert data_dir is not None
        with contextlib.ExitStack() as held:
            if self._is_local:
                slot, local = await run_in_thread(acquire_local_slot, data_dir, self._config.node_id, held)
            else:
                slot, local = await run_in_thread(acquire_slot, data_dir, held), None
            if data_dir.parent.name == STATE_DIR:
                with contextlib.suppress(OSError):
                    await run_in_thread((data_dir.parent / ".gitignore").write_bytes, b"*\n")
            slots, self._host_runner = self._for_workers(local)
            hosted = HostedPeer(self._host_runner.run, self._host_runner._open_peer, self._wait_disconnected)
            async with slots.work(slot, hosted) as startup:
                await self._open_and_run(startup, task_status)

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
        check_interpreter_lock()

    async def _run_peer(self, peer: Peer, task_status: trio.TaskStatus[None]) -> None:
        try:
            async with trio.open_nursery() as nursery:
                socket = control_path(self._startup.data_dir, self._settings.control_socket)
                if self._host_runner is None or socket is None:
                    await nursery.start(peer.supervisor.run)
                else:
                    peer = await start_worker(nursery, peer, socket)
                self._peer = peer
                self._hub = WatchHub(peer)
                self._store = Store(peer, self._hub, propose=self._bindings.attach(peer))
                if peer.orphaned_leases:
                    revoke = partial(revoke_orphaned_leases, self._store, peer, peer.confirm_orphaned_leases)
                    peer.start_soon(revoke, "former leases")
                if self._host_runner is None and socket is not None:
                    await nursery.start(self._serve_control, socket)
                nursery.start_soon(self._background_tasks.run)
                self._opened.set()
                task_status.started()
        except BaseExceptionGroup as group:
            raise sole_error(group) from None
        finally:
            if self._hub is not None:
                self._hub.close()
            self._peer, self._stopped_peer = None, peer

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
        while self._running and (self._peer is None or self._scope.cancel_called):  # starting or stopping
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
    ) -> bool:
        if self._forked:
            exit_child(error)
        task = trio.lowlevel.current_task()
        if task not in self._blocks:
            raise RuntimeError("this task has not entered the cluster; with trio, the task that enters it must exit it")
        block = self._blocks[task].pop()
        if not self._blocks[task]:
            del self._blocks[task]
        return block is not None and await block.leave(kind, error, traceback)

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
        if self._stopped_peer is not None:
            return self._stopped_peer.access.closed_error()
        if self._ended.is_set():
            return ClusterClosedError("the cluster is not open: it failed to start or was cancelled")
        return unstarted_error()


class RunningBlock:
    """Runs a peer for the duration of an ``async with`` block. Cancelling ``scope`` stops the peer."""

    def __init__(self, run: Callable[[trio.TaskStatus[None]], Awaitable[None]], scope: trio.CancelScope) -> None:
        self._run = run
        self._scope = scope
        self._nursery_manager: contextlib.AbstractAsyncContextManager[trio.Nursery] | None = None
        self._failure: BaseException | None = None

    async def enter(self) -> None:
        """Start the peer. If this raises, the peer has already stopped."""
        manager = self._nursery_manager = trio.open_nursery()
        nursery = await manager.__aenter__()
        try:
            await nursery.start(self._run_for_block, nursery.cancel_scope)
            if self._failure is None:  # a failure also cancels this scope; in that case, raise the failure below
                await trio.lowlevel.checkpoint_if_cancelled()
        except BaseException:
            self._scope.cancel()
            nursery.cancel_scope.cancel()
            await self._close_nursery()
            raise
        if self._failure is not None:
            await self._close_nursery()
            raise self._failure

    @trio.lowlevel.enable_ki_protection
    async def _run_for_block(
        self, body: trio.CancelScope, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Run the peer. If it fails, cancel the ``async with`` body and raise the exception when the block exits."""
        started = _Started(task_status, self._outlive_body)
        try:
            await self._run(started)
        except trio.Cancelled:
            raise
        except BaseException as exc:  # re-raised when the block exits
            self._failure = exc
            body.cancel()
        started.started()

    def _outlive_body(self) -> None:
        """Shield the peer from outside cancellation, because shielded cleanup in the body may still use the cluster."""
        # If a cancellation is already pending, the peer's tasks have received it, so shielding them would not help.
        if trio.current_effective_deadline() > -math.inf:
            self._scope.shield = True

    @trio.lowlevel.enable_ki_protection
    async def leave(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        """Stop the peer. Takes the same arguments and returns the same result as ``__aexit__``."""
        self._scope.cancel()
        try:
            swallowed = await self._close_nursery(kind, error, traceback)
        except (trio.Cancelled, BaseExceptionGroup):  # cancelled from outside; a real error takes precedence
            if self._failure is None and (error is None or is_cancellation(error)):
                raise
            swallowed = False
        if self._failure is None:
            return swallowed
        raise block_error(self._failure, error)

    async def _close_nursery(
        self,
        kind: type[BaseException] | None = None,
        error: BaseException | None = None,
        traceback: TracebackType | None = None,
    ) -> bool:
        """Wait for the peer to stop.

        If the body was cancelled, pass the cancellation on to the nursery. Other exceptions are not passed on, because
        the nursery would wrap them in an exception group.
        """
        manager, self._nursery_manager = self._nursery_manager, None
        assert manager is not None
        if isinstance(error, trio.Cancelled):
            return bool(await manager.__aexit__(kind, error, traceback))
        await manager.__aexit__(None, None, None)
        return False


def _stop_server(failure: Exception) -> None:
    """Send SIGTERM to this process, so that its web server does not keep serving requests without the cluster.

    The signal is not sent if the process has no SIGTERM handler.
    """
    get_logger("cluster").error("the peer has failed", reason=str(failure))
    if callable(signal.getsignal(signal.SIGTERM)):
        os.kill(os.getpid(), signal.SIGTERM)


def block_error(failure: BaseException, error: BaseException | None) -> BaseException:
    """Return the exception for an ``async with`` block to raise, given the peer's failure and the body's error."""
    own = None if error is None else own_error(error)
    if own is None:
        return failure
    return BaseExceptionGroup("the cluster failed, and so did the body of the 'async with' block", [own, failure])


def own_error(error: BaseException) -> BaseException | None:
    """Return the exception from the ``async with`` body, without the parts that the peer's failure caused.

    Those parts are cancellations, ClusterClosedError and OutcomeUnknownError. Returns None if nothing else remains.
    """
    consequences = (trio.Cancelled, ClusterClosedError, OutcomeUnknownError)
    if isinstance(error, BaseExceptionGroup):
        return error.split(consequences)[1]
    return None if isinstance(error, consequences) else error


class _Started:
    """A trio task status that runs a callback and then forwards ``started()``. Repeated calls are ignored."""

    def __init__(self, task_status: trio.TaskStatus[None], before: Callable[[], None]) -> None:
        self._task_status: trio.TaskStatus[None] | None = task_status
        self._before = before

    def started(self, value: None = None) -> None:
        task_status, self._task_status = self._task_status, None
        if task_status is not None:
            self._before()
            task_status.started(value)
