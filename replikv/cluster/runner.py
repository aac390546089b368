"""Runs a cluster's peer as a member, a worker or a guest. ``lifecycle.py`` decides when."""

import contextlib
import errno
import math
import sys
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from replikv.cluster import variants
from replikv.cluster.blocks import Started
from replikv.cluster.config import ClusterConfig
from replikv.cluster.environment import is_sandboxed
from replikv.cluster.guests import guest_config, run_guest
from replikv.cluster.host_snapshots import HostSnapshots
from replikv.cluster.machines import MachineErrors, MachineKeeper
from replikv.cluster.registrations import Registrations
from replikv.cluster.safeguards import check_start
from replikv.cluster.startup import Startup
from replikv.cluster.state_dir import create_for_workers, prepare_state_dir
from replikv.cluster.states import Mode
from replikv.cluster.unstarted import has_data
from replikv.cluster.workers.connectivity import ConnectivityCheck
from replikv.cluster.workers.local import acquire_local_slot
from replikv.cluster.workers.reports import worker_socket
from replikv.cluster.workers.reserve import acquire_with_reserve
from replikv.cluster.workers.slots import WorkerSlots, acquire_slot, is_taken_over
from replikv.cluster.workers.waiting import start_worker
from replikv.control.protocol import control_path, startup_path
from replikv.control.server import serve_control
from replikv.errors import AddressError, ClusterClosedError, DataDirInUseError, UnavailableError
from replikv.jobs.status import log_stuck_jobs
from replikv.machine.base import StateMachine
from replikv.peer.bootstrap.enrollment import NoClusterError
from replikv.peer.config import Hooks
from replikv.peer.membership.readiness import HostPeer
from replikv.peer.peer import Peer
from replikv.process.exception_groups import sole_error
from replikv.process.logs import get_logger
from replikv.process.servers.gunicorn import worker_owner
from replikv.process.stalls import current_stall_detector
from replikv.process.threads import run_in_thread
from replikv.project.directory import STATE_DIR
from replikv.project.sandbox import current_sandbox
from replikv.storage.ownership import data_directory
from replikv.store.link import Link, Run
from replikv.store.lowlevel.runs import linked_store
from replikv.store.orphaned_leases import revoke_orphaned_leases
from replikv.store.store import Store
from replikv.store.watches.hub import WatchHub
from replikv.transport.memory import MemoryTransport

if TYPE_CHECKING:
    from replikv.cluster.cluster import Cluster
    from replikv.cluster.lifecycle import Lifecycle

__all__ = ["Runner"]


class Runner:
    """Holds a cluster's configuration, and the peer of its most recent run.

    ``served`` is the Cluster that the control socket serves. With ``workers``, this process may also run the peer that
    the host's workers share. ``new_host`` creates the Cluster for that peer, whose ``worker`` is this runner.
    ``closed_error`` explains to the stores why there is no run. ``startup`` replaces the one that ``config`` describes.
    """

    def __init__(
        self,
        config: ClusterConfig,
        served: Cluster,
        new_host: Callable[[ClusterConfig, Runner, Startup], Lifecycle],
        closed_error: Callable[[], ClusterClosedError],
        *,
        worker: Runner | None = None,
        startup: Startup | None = None,
    ) -> None:
        self.served = served
        self._new_host = new_host
        self._worker = worker
        self._settings = config.settings
        self.configure(config, startup)
        self.registrations: Registrations = Registrations(
            config.settings, self.data_dir, None if worker is None else worker.registrations
        )
        # The first worker slot to try at the next start. It moves past a slot whose port another program has taken.
        self._first_slot = 1
        self.runs_callbacks = True
        self.link = Link(config.settings, self.registrations.bindings, closed_error)
        self.forget_run()
        if config.workers:
            self._for_workers(config, config.machine)  # validates the arguments

    def configure(self, config: ClusterConfig, startup: Startup | None = None) -> None:
        """Set the configuration, before the first run."""
        self.config = config
        self._machines = MachineKeeper(config.machine)
        self.startup = startup or Startup(config)

    def disable_callbacks(self) -> None:
        """Keep the runs that begin from now on from calling any of the application's callbacks or background tasks."""
        self.runs_callbacks = False

    def forget_run(self) -> object:
        """Discard the state of the most recent run, and return it."""
        previous = vars(self).copy()
        self._mode = Mode.MEMBER
        self._connect_timeout_s = 0.0
        self._before_shutdown: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        self._expects_kill = False
        self.host: Lifecycle | None = None
        """With ``workers``, the lifecycle of the host's peer, whether or not this process is running it."""
        self.host_snapshots: HostSnapshots | None = None
        """Set in a worker or a guest, whose own peer has no disk."""
        self._connectivity: ConnectivityCheck | None = None
        self.socket: Path | None = None
        """The control socket of this process's own peer."""
        self.created_peer: Peer | None = None
        """The peer, from the moment that it is created."""
        self.peer: Peer | None = None
        """The peer, once it is ready for use."""
        self.stopped_peer: Peer | None = None
        """The stopped peer, kept so that later errors can report why it stopped."""
        self.hub: WatchHub | None = None
        self.store: Store | None = None
        """The map, pinned to this run."""
        self.link.forget()
        return previous

    @property
    def data_dir(self) -> Path | None:
        """The absolute path of the configured data directory, if any."""
        return self.startup.data_dir

    @property
    def peers(self) -> list[Peer]:
        """This process's own peer and the host's, as far as they are ready for use here. Thread-safe."""
        hosted = None if self.host is None else self.host.runner.peer
        return [peer for peer in (self.peer, hosted) if peer is not None]

    @property
    def is_host(self) -> bool:
        """Whether this runs the peer that a host's workers share."""
        return self._worker is not None

    @property
    def is_current(self) -> bool:
        """Whether the peer has a leader and has caught up with it. Thread-safe."""
        return (peer := self.created_peer) is not None and peer.supervisor.caught_up

    @property
    def _connectivity_finding(self) -> str:
        return "" if (check := self._connectivity) is None else check.finding

    def findings(self) -> list[str]:
        """Return what ``doctor()`` finds in the peers and in the application's registrations. Thread-safe."""
        if (peer := self.created_peer) is None:
            return []  # the data directory is being opened
        problems = [*filter(None, [self._connectivity_finding]), *peer.monitor.doctor()]
        if self.host is not None and (hosted := self.host.runner.created_peer) is not None:
            problems += hosted.monitor.doctor()
        return list(dict.fromkeys(problems + self.registrations.problems()))

    def notices(self) -> list[str]:
        """Like :meth:`findings`, for those that are not problems."""
        peer, run = self.created_peer, self.link.run
        of_recipes = [] if run is None else list(dict.fromkeys(run.notices.copy()))
        return self.registrations.notices() + of_recipes + ([] if peer is None else peer.monitor.notices())

    def _for_workers(self, config: ClusterConfig, template: StateMachine | None) -> WorkerSlots:
        """Create the worker slots and the host's peer. This is done each time the cluster starts."""

        def new_host(seen: HostPeer) -> Lifecycle:
            hosted = variants.for_host(replace(config, machine=template), self.data_dir)
            return self._new_host(hosted, self, Startup(hosted, seen_by_worker=seen))

        is_connection = self._mode is Mode.CONNECTION
        return WorkerSlots(config, self.data_dir, new_host, lambda: self.created_peer, is_connection=is_connection)

    def prepare(self, mode: Mode, connect_timeout_s: float, *, is_application: bool, is_heir: bool) -> None:
        """Prepare the next run. Raises ConfigurationError."""
        if not self.is_host and not getattr(sys, "_is_gil_enabled", lambda: True)():
            reason = (
                "replikv relies on the GIL when other threads use a cluster, as they always do with the asyncio and"
                " threads APIs; start Python with PYTHON_GIL=1 or -X gil=1"
            )
            get_logger("startup").warning("running without the GIL", reason=reason)
        if self.config.from_env and mode is not Mode.ISOLATED and is_sandboxed(self.data_dir):
            self._stay_in_sandbox()
        if mode is Mode.CONNECTION and is_sandboxed(self.data_dir) and not self.config.other_addresses:
            mode = Mode.MEMBER  # no server creates a test run's cluster; the lifecycle still holds back the jobs
        # A forked worker serves requests while it starts.
        self._machines.prepare(keeps_state=is_heir and Mode.ISOLATED not in (mode, self._mode))
        worker = self._worker
        self.startup.prepare(is_application=is_application if worker is None else worker.startup.is_application)
        self.forget_run()
        self._mode, self._connect_timeout_s = mode, connect_timeout_s

    def _stay_in_sandbox(self) -> None:
        """In a test run, drop the addresses and the backup location, which belong to the development cluster."""
        config = self.config
        if (config.address or config.members or config.backup) and not isinstance(config.transport, MemoryTransport):
            reason = (
                "a test runs a single-host cluster, so that it cannot change development data; to use the configured"
                " addresses and backups, choose a data directory"
            )
            get_logger("startup").warning("cluster configuration ignored in a test", reason=reason)
            self.config = variants.for_sandbox(config)
            self.startup = Startup(self.config)

    async def run(self, task_status: trio.TaskStatus[None], before_shutdown: Callable[[], Awaitable[None]]) -> None:
        """Run the peer until cancelled. A graceful shutdown begins with ``before_shutdown``."""
        self._before_shutdown = before_shutdown
        try:
            if self._mode is Mode.ISOLATED:
                await self._open_and_run(Startup(variants.for_isolation(self.config)), task_status)
            elif self._mode is Mode.CONNECTION:
                await self._run_connection(task_status)
            else:
                await self._run_member(task_status)
        except Exception as exc:
            if self.stopped_peer is not None:  # with ``workers``, it may be the host's peer that failed
                self.stopped_peer.access.record_failure(exc)
            raise

    def prepare_for_kill(self) -> None:
        """Back up and hand over now, because the process may be killed before its jobs have finished."""
        self._expects_kill = True
        for peer in self.peers:
            peer.supervisor.prepare_for_kill()

    async def back_up_last(self) -> None:
        """Write a final backup after a graceful shutdown, or warn if the data is about to be lost."""
        peer, data_dir = (self if self.host is None else self.host.runner).stopped_peer, self.data_dir
        if self.is_host or peer is None or (departure := peer.supervisor.departure) is None:
            return

        async def has_successor() -> bool:
            return self.host is not None and data_dir is not None and await is_taken_over(data_dir)

        with trio.CancelScope(shield=True):
            await departure.back_up(has_successor)
            if departure.holds_last_copy and not await has_successor():
                departure.warn()

    async def _run_member(self, task_status: trio.TaskStatus[None]) -> None:
        """Run the peer that the configuration describes."""
        data_dir = self.data_dir
        if not self.is_host:
            await self.startup.check_protection()
        if self.config.from_env and current_sandbox() is None:
            await run_in_thread(check_start, self.config, data_dir)
        if data_dir is not None and not self.is_host:
            if (owner := worker_owner()) is not None:
                await run_in_thread(create_for_workers, data_dir, owner)
            if data_dir.parent.name == STATE_DIR:
                await run_in_thread(prepare_state_dir, data_dir)
        if self.config.workers or self.config.single_host:
            await self._run_worker(task_status)
            return
        self.socket = control_path(data_dir, self._settings.control_socket)
        await self._open_and_run(self.startup, task_status, must_exist=(self._worker or self)._mode is Mode.CONNECTION)

    async def _run_connection(self, task_status: trio.TaskStatus[None]) -> None:
        """Run a peer of the existing cluster, or raise NoClusterError."""
        timeout_s = self._connect_timeout_s
        with trio.move_on_after(timeout_s) as starting:
            started = Started(task_status, lambda: setattr(starting, "deadline", math.inf))
            refusal: Exception = NoClusterError(f"there is no data in {self.data_dir or 'this process'}")
            if has_data(self.data_dir):
                try:
                    await self._run_member(started)
                except (NoClusterError, DataDirInUseError) as exc:
                    refusal, self.host, self.socket, self._connectivity = exc, None, None, None
            if (guest := await run_in_thread(guest_config, self.config)) is None:
                raise refusal
            in_use = self.data_dir if isinstance(refusal, DataDirInUseError) else None
            socket = None if in_use is None else control_path(in_use, self._settings.control_socket)
            self.host_snapshots = HostSnapshots(None, socket, self._settings)
            startup = Startup(guest)
            await startup.check_protection()
            run = partial(self._open_and_run, startup, started, must_exist=True)
            try:
                await run_guest(run, lambda: self.peer)
            except NoClusterError as exc:
                if not isinstance(refusal, NoClusterError):
                    raise refusal from exc
                raise NoClusterError(f"{refusal}, and {exc}") from None
        if (peer := self.stopped_peer) and (joiner := peer.supervisor.joiner) and joiner.rejection:
            raise joiner.rejection
        advice = "run 'replikv doctor' to find out why, or pass a longer timeout_s if the map is large"
        raise UnavailableError(
            f"cannot connect to the cluster within {timeout_s:g} s; {self._connectivity_finding or advice}"
        )

    async def _run_worker(self, task_status: trio.TaskStatus[None]) -> None:
        data_dir = self.data_dir
        assert data_dir is not None
        first, self._first_slot = self._first_slot, 1
        wait = self._mode is Mode.MEMBER
        with contextlib.ExitStack() as held:
            held.enter_context(data_directory(data_dir))
            if (config := self.config).single_host:
                acquire = partial(acquire_local_slot, data_dir, config, first=first)
                slot, config = await acquire_with_reserve(data_dir, held, acquire, wait=wait)
            else:
                slot = await acquire_with_reserve(
                    data_dir, held, partial(acquire_slot, data_dir, first=first), wait=wait
                )
            if (host_socket := control_path(data_dir, self._settings.control_socket)) is not None:
                self.socket = worker_socket(data_dir, slot)
            slots = self._for_workers(config, self._machines.template())
            self.host = slots.host
            self.host_snapshots = HostSnapshots(self.host, host_socket, self._settings)
            if ConnectivityCheck.supports(config):
                self._connectivity = ConnectivityCheck(config, data_dir, slot, lambda: slots.host.is_running)
            async with slots.work(slot) as startup:
                try:
                    await self._open_and_run(startup, task_status)
                except AddressError as exc:
                    if exc.errno == errno.EADDRINUSE:
                        self._first_slot = slot + 1
                    raise

    async def _open_and_run(
        self, startup: Startup, task_status: trio.TaskStatus[None], *, must_exist: bool = False
    ) -> None:
        bindings, link = self.registrations.bindings, (self._worker or self).link
        # The application's holders never use the host's peer.
        watchdog = None if self.is_host else self.registrations.holders
        hooks = Hooks(before_shutdown=self._before_shutdown, needs_check=bindings.may_concern, watchdog=watchdog)
        storage = await startup.open_storage(must_exist=must_exist)
        try:
            peer = startup.make_peer(storage, hooks, must_exist=must_exist)
        except BaseException:
            storage.close()
            raise
        errors = MachineErrors(
            peer.node_id,
            bindings.redact,
            lambda: link.run is not None and bindings.knows_secrets_of(peer.replica.keyspace),
        )
        self._machines.attach(peer.replica, errors, may_be_inherited=(self._worker or self).config.from_env)
        self.created_peer = peer
        if watchdog is not None:
            watchdog.report_as(peer.node_id)
        twin = self._worker if self.host is None else self.host.runner
        if twin is not None and twin.created_peer is not None:
            peer.replica.map.share_memory(twin.created_peer.replica.map)
        try:
            with current_stall_detector().watched(peer.node_id):
                await self._run_peer(peer, task_status)
        finally:
            self.created_peer = None

    async def _run_peer(self, peer: Peer, task_status: trio.TaskStatus[None]) -> None:
        run = None
        try:
            async with trio.open_nursery() as nursery:
                if self._connectivity is not None:
                    nursery.start_soon(self._connectivity.run, peer)
                socket = control_path(self.data_dir, self._settings.control_socket)
                if self.host is None or socket is None:
                    async with trio.open_nursery() as starting:
                        starting.start_soon(self._explain_slow_start, peer.node_id)
                        await nursery.start(peer.supervisor.run)
                        starting.cancel_scope.cancel()
                else:
                    await start_worker(nursery, peer, socket)
                self.peer = peer
                if self._worker is not None and self._worker._expects_kill:  # the other workers have exited first
                    peer.supervisor.prepare_for_kill(at_once=True)
                self.hub = WatchHub(peer, runs_callbacks=self.runs_callbacks)
                bindings = self.registrations.bindings
                run = Run(peer, self.hub, bindings.attach(peer), bindings)
                self.store = linked_store(Link.pinned_to(run))
                self.link.attach(run)
                if peer.orphaned_leases:
                    revoke = partial(revoke_orphaned_leases, self.store, peer, peer.confirm_orphaned_leases)
                    with contextlib.suppress(ClusterClosedError):  # the peer failed, and its task raises the cause
                        peer.start_soon(revoke, "former leases")
                if self.socket is not None:
                    await nursery.start(serve_control, self.served, peer.node_id, self.socket)
                if self.runs_callbacks:
                    nursery.start_soon(self.registrations.tasks.run)
                nursery.start_soon(log_stuck_jobs, self.store, peer.node_id, lambda: peer.monitor.is_leader)
                if not self.is_host:
                    nursery.start_soon(self.registrations.idle_jobs.watch, self.store, lambda: self.is_current)
                await self.registrations.listeners.start(peer, self.store)
                task_status.started()
        except BaseExceptionGroup as group:
            raise sole_error(group) from None
        finally:
            self.link.detach(run)
            self.registrations.listeners.forget_run()
            if self.hub is not None:
                self.hub.close()
            self.peer, self.stopped_peer = None, peer

    @trio.lowlevel.enable_ki_protection
    async def _explain_slow_start(self, node_id: str) -> None:
        """Let the CLI ask what the peer is waiting for, until cancelled."""
        if self.socket is not None:
            await trio.sleep(self._settings.election_timeout_s)
            await serve_control(self.served, node_id, startup_path(self.socket))
