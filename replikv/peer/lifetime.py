"""The lifetime of one peer: its start, its joining and its stop."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import trio

from replikv.errors import (
    ClusterClosedError,
    ConfigurationError,
    RemovedError,
    StorageError,
    UnavailableError,
)
from replikv.machine.base import StateMachine
from replikv.machine.replica import NUMBERS_LEFT_OUT
from replikv.peer.bootstrap.cloned_directory import ask_original
from replikv.peer.bootstrap.decisions import Start
from replikv.peer.bootstrap.expect import Gathering, name_age_max_s
from replikv.peer.bootstrap.joining import Joiner
from replikv.peer.bootstrap.quorum_recovery import QuorumRecovery
from replikv.peer.bootstrap.rejoining import Rejoin
from replikv.peer.bootstrap.seeding import Seeder
from replikv.peer.driver import Driver
from replikv.peer.leases.blocks import LeaseBlocks
from replikv.peer.leases.notes import NoteKeeper
from replikv.peer.membership.admission import (
    BACKUP,
    CATCHING_UP,
    COMMANDS,
    EPHEMERAL,
    LEARNER,
    LEASE,
    MACHINE,
    NAME,
    ORIGIN,
    RECOVERS,
    REPLACES,
    RUN,
    STORAGE,
    STRANDED,
    VERSION,
    VOLATILE,
    ZONE,
    is_permanent_learner,
)
from replikv.peer.membership.announcements import Announcements
from replikv.peer.membership.demotion import demote_self, is_last_copy, reclaim_vote
from replikv.peer.membership.initial_members import id_of_founders
from replikv.peer.membership.readiness import HostPeer
from replikv.peer.monitoring.doctor import diagnose
from replikv.peer.monitoring.health import HealthTracker
from replikv.peer.network.connections import Connections
from replikv.peer.network.sizes import announced
from replikv.peer.requests.pending import Callers
from replikv.peer.runtime import Runtime
from replikv.peer.shutdown import Departure, LeavingTime
from replikv.peer.snapshots.continuous import ContinuousBackup
from replikv.peer.snapshots.taking import blocking
from replikv.peer.system import SYSTEM, System
from replikv.process.exception_groups import is_cancellation, sole_error
from replikv.process.forked import forked_error
from replikv.process.forks import register_at_fork
from replikv.process.logs import get_logger
from replikv.process.loop_thread import LoopThread
from replikv.raft.entries import NO_NODE, SnapshotMetadata
from replikv.settings import Settings
from replikv.storage.base import Identity, Storage
from replikv.storage.lease_notes import LeaseNotes
from replikv.storage.locations import BackupLocation
from replikv.storage.memory import VolatileStorage
from replikv.transport.base import Hello, Transport

__all__ = ["Joining", "PeerLifetime", "own_identity"]

T = TypeVar("T")

HOLDERS_PART: Final = 0.75
"""The part of ``shutdown_timeout_s`` that holders of leases get at most. The handover and the disk need the rest."""
SUCCESSOR_PART: Final = 0.5
"""The part for which a voter without a disk waits until a learner becomes a voter in its place."""
HANDOVER_PART: Final = 0.875
"""The part after which leadership should be handed over."""


@dataclasses.dataclass(frozen=True, slots=True)
class Joining:
    """How a new peer joins a running cluster. A peer with a stored identity has joined already."""

    node_id: str
    address: str
    listen: str
    members: Sequence[str] = ()
    """Addresses of members to ask."""
    learner: bool = False
    """Whether it stays a learner."""


class PeerLifetime:
    """Runs the parts of a peer, and replaces its runtime when it rejoins or restarts the log. Base of ``Peer``."""

    def __init__(
        self,
        storage: Storage,
        transport: Transport,
        settings: Settings,
        *,
        listen: str,
        joining: Joining | None = None,
        machine: StateMachine | None = None,
        version: str = "",
        system: System | None = None,
        lease_notes: LeaseNotes | None = None,
        addresses: Sequence[str] = (),
        may_replace: bool = False,
        expect: int = 0,
        listed: Sequence[str] = (),
        ephemeral: bool = False,
        backup: BackupLocation | None = None,
        directory: Path | None = None,
        host: HostPeer | None = None,
        empty_warning: str = "",
    ) -> None:
        """``addresses`` are those of other members, as given for this start. With ``may_replace``, a peer that has lost
        its disk replaces the member that it was before, and a cluster is founded only by all its members together.
        ``directory`` is that of the storage. A worker has a ``host``. ``empty_warning`` is logged if this peer helps to
        bootstrap a cluster without data.
        """
        self.settings = settings
        self._system = system = system or SYSTEM.get()
        self.replica = system.replica(machine)
        self._host_peer = host
        self._empty_warning = empty_warning
        self._notes = NoteKeeper(lease_notes, lambda: self._alive.admission, host.node_id if host else "")
        self._storage = storage
        self._transport = transport
        self._listen = listen
        self._joining = joining
        self._start = Start(
            addresses,
            expect=expect,
            replaces=may_replace,
            joins=joining is not None and storage.identity is not None,
            listed=listed,
            ephemeral=ephemeral,
            restores=backup is not None,
        )
        self._random = system.random()
        recovers = ephemeral and bool(expect) and settings.recover_quorum
        attributes = {
            ZONE: settings.zone,
            VERSION: version,
            STORAGE: VOLATILE if isinstance(storage, VolatileStorage) else "",
            LEASE: f"{settings.election_ticks} {settings.heartbeat_interval_s:g}" if settings.lease_reads else "",
            COMMANDS: str(self.replica.known.commands),
            NAME: settings.cluster_name,
            MACHINE: str(self.replica.known.machine) if machine is not None else "",
            EPHEMERAL: "yes" if ephemeral else "",
            RUN: f"{self._random.getrandbits(64):x}" if ephemeral and directory else "",
            RECOVERS: f"{name_age_max_s(settings):.3f}" if recovers else "",
            BACKUP: "yes" if backup else "",
            **announced(settings),
        }
        self._attributes = {name: value for name, value in attributes.items() if value} | {ORIGIN: ""}
        self.node_id = node_id = joining.node_id if joining is not None else own_identity(storage).node_id
        # Calls that wait for an answer, and listeners, are kept when this peer rejoins with a new runtime.
        self._callers = Callers(node_id, settings, self._random)
        self._listeners: list[Callable[[], None]] = []
        self.needs_check: Callable[[bytes], bool] = lambda _: False
        """Whether the store has to check a command before it is proposed."""
        self.lease_blocks = LeaseBlocks(lambda: self._alive.admission.recovers_after_s())  # noqa: PLW0108  # no runtime yet
        self.leaving = LeavingTime(settings.shutdown_timeout_s)
        # None until the storage has an identity.
        self._runtime: Runtime | None = None if storage.identity is None else self._new_runtime()
        self._runtimes_started = 1
        self._joiner: Joiner | Gathering | None = None
        self._health_tracker: HealthTracker | None = None
        self._listening = False
        # Whether this peer follows a leader, or leads, and has had everything that was committed before.
        self._caught_up = False
        # Whether operations are accepted.
        self._open = False
        self._failure: BaseException | None = None
        """What has ended this peer, unless it was told to end."""
        # The tasks of the store run here.
        self._nursery: trio.Nursery | None = None
        # None before ``run``.
        self._thread: LoopThread | None = None
        self._log = get_logger("peer", node=node_id)
        self.connections = Connections(
            node_id, transport, settings, runtime=lambda: self._alive, progress=self._progress
        )
        """The transport's Receiver."""
        self.announcements = Announcements(lambda: self._alive, self.start_soon)
        self._backup = None if backup is None else ContinuousBackup(backup, settings, lambda: self._alive)
        self._recovery = None
        if recovers:
            self._recovery = QuorumRecovery(
                transport,
                settings,
                addresses,
                runtime=lambda: self._alive,
                hello=self.connections.hello,
                directory=None if directory is None else (system.filesystem(), directory),
            )
        self.departure: Departure | None = None
        """What is left to do after a graceful shutdown; None if nothing is."""
        register_at_fork(self)

    @property
    def identity(self) -> Identity:
        """The identity of this peer. Raises ClusterClosedError before it is a member of a cluster."""
        return self._alive.identity

    @property
    def _alive(self) -> Runtime:
        if self._runtime is None:
            raise self.closed_error()
        return self._runtime

    @property
    def _driver(self) -> Driver:
        return self._alive.driver

    def _progress(self) -> dict[str, str]:
        """The attributes that tell a caller how far this peer is."""
        stranded = self._recovery.report() if self._recovery and not self.leaving.ends_peer else ""
        attributes = {CATCHING_UP: "" if self._caught_up else "yes", STRANDED: stranded}
        return {name: value for name, value in attributes.items() if value}

    def _new_runtime(self) -> Runtime:
        return Runtime(
            self._storage,
            self._transport,
            self.settings,
            self.replica,
            attributes=self._attributes,
            callers=self._callers,
            system=self._system,
            listeners=self._listeners,
            release_leases=self._release_leases_when_removed,
            randomness=self._random,
            start=self._start,
        )

    # -- running -------------------------------------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the peer until cancelled. Started once it is a member, its state is restored, and the transport listens.

        At the end a leader hands leadership over, all queued writes reach the disk, and the storage is closed. Tasks
        that still wait for an answer get ClusterClosedError; if their command was already proposed,
        OutcomeUnknownError.

        Raises the error that made the peer fail: StorageError, WrongClusterError, RemovedError, OSError if the address
        cannot be bound, InternalError.
        """
        self._thread = LoopThread()
        try:
            self._check_addresses()
            if self._joining is not None and self._runtime is None:
                await self._join(self._joining)
            runtime = self._alive
            await runtime.restore()
            with trio.move_on_after(self.settings.election_timeout_s):
                await ask_original(self._transport, self.settings, runtime.identity, runtime.admission)
            await self._run_open(task_status)
        except BaseExceptionGroup as group:
            error = sole_error(group)
            if isinstance(error, RemovedError):
                await self._abandon_storage()
            raise error from None
        finally:
            await self._close_storage()

    async def _abandon_storage(self) -> None:
        """Note on disk that this peer was removed: if it is started again with addresses of members, it rejoins."""
        with trio.CancelScope(shield=True), contextlib.suppress(StorageError):
            await blocking(self._storage, self._storage.draw_incarnation)

    def _check_addresses(self) -> None:
        """Raise ConfigurationError for an address that the transport cannot dial."""
        joining = self._joining
        own = joining.address if joining is not None else own_identity(self._storage).address
        for address in (own, *(joining.members if joining is not None else ())):
            if address:
                self._transport.check_address(address)

    async def _close_storage(self) -> None:
        await self._notes.close(self.lease_blocks.running)
        if self._runtime is not None:
            await self._runtime.close_storage()
            return
        with trio.CancelScope(shield=True):
            await blocking(self._storage, self._storage.close)

    async def _join(self, joining: Joining, rejoin: Rejoin | None = None) -> None:
        def members() -> Sequence[str]:
            if rejoin is None:
                return joining.members
            return list(dict.fromkeys([*self._start.addresses, *self._alive.address_book.addresses()]))

        former = None if rejoin is None or rejoin.other_cluster else self._alive
        outdated = rejoin is not None and rejoin.outdated
        attributes = dict(self._attributes)
        if joining.learner:
            attributes[LEARNER] = "always"
        if self._start.replaces or outdated:
            attributes[REPLACES] = "yes"
        joiner = Joiner(
            self._transport,
            self.settings,
            node_id=joining.node_id,
            address=joining.address,
            listen=joining.listen,
            attributes=attributes,
            cluster_id="" if former is None else former.identity.cluster_id,
            recognizes=former.admission.recognizes if former and (former.admission.origin or outdated) else None,
            former=former.identity.incarnation if former and outdated and not former.admission.origin else "",
            why=rejoin.reason if rejoin and outdated else "",
        )
        if self._start.expect and rejoin is None:
            answered: dict[str, float] = {}
            while self._storage.identity is None and (gathering := await self._gather(joining, answered)):
                self._joiner = joiner
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(gathering.answer_while_joining, copy.copy(self._transport), joining.listen)
                    await joiner.join(self._storage, members, patient=False)  # the last members may end meanwhile
                    nursery.cancel_scope.cancel()
        else:
            self._joiner = joiner
            # All members in memory may be starting again. Then the one that has refused this peer ends, too.
            founds = rejoin is not None and self._start.replaces and self._alive.unused and not self._storage.blocking
            await joiner.join(self._storage, members, patient=not founds or bool(self._start.expect))
            if self._storage.identity is None:
                self._storage = self._alive.storage
        self._joiner = None
        self._runtime = self._new_runtime()

    async def _gather(self, joining: Joining, answered: dict[str, float]) -> Gathering | None:
        """Look for the other processes. None if this peer has become a founder; otherwise there is a cluster."""
        storage, node_id, address = self._storage, joining.node_id, joining.address
        incarnation = await blocking(storage, storage.draw_incarnation)
        own = Hello(
            cluster_id="", node_id=node_id, incarnation=incarnation, address=address, attributes=self._attributes
        )
        gathering = Gathering(copy.copy(self._transport), self.settings, own, self._start.expect, answered)
        self._joiner = gathering
        if (first := await gathering.gather(joining.listen, joining.members, self._random)) is None:
            return gathering
        identity = Identity(id_of_founders(first), node_id, incarnation, address, joining.listen)
        await blocking(storage, storage.initialize, identity, SnapshotMetadata(0, 0, first))
        return None

    async def _run_open(self, task_status: trio.TaskStatus[None]) -> None:
        """Run until cancelled. Then leave while all parts still run, and end them after that."""
        parts, tasks = trio.CancelScope(), trio.CancelScope()
        async with trio.open_nursery() as nursery:
            await nursery.start(self._run_in, parts)
            try:
                await nursery.start(self._run_tasks, tasks)
                if self._backup is not None:
                    if self._storage.image.last_index() == 0:
                        await self._wait_bootstrap()
                    self.start_soon(partial(self._backup.run, self.announcements), "continuous backup")
                task_status.started()
                await trio.sleep_forever()
            finally:
                try:
                    with trio.CancelScope(shield=True):
                        await self._leave()
                finally:
                    tasks.cancel()
                    parts.cancel()

    async def _wait_bootstrap(self) -> None:
        """Serve nothing before a backup is restored, or before the cluster has the origin that names its backups."""
        try:
            await self.wait_leader()
        except ClusterClosedError:
            await trio.sleep_forever()  # the error that has closed it is raised elsewhere
        with trio.move_on_after(self.settings.request_timeout_s):  # a voter of an earlier version prevents an origin
            while not self._alive.admission.origin and not self._driver.ended:
                await self._driver.membership_changed.wait()

    async def _leave(self) -> None:
        """Release the leases of this process, then hand leadership over: all within ``shutdown_timeout_s``."""
        deadline, limit_s = self.leaving.end_peer(), self.settings.shutdown_timeout_s
        if self._alive.removed.is_set():
            # The runtime ends by itself with RemovedError, which has to reach the application.
            with trio.CancelScope(deadline=deadline):
                await self._alive.ended.wait()
        handover_deadline = deadline - (1 - HANDOVER_PART) * limit_s
        if not self._alive.running:
            self.lease_blocks.cut_off()
        leader = self._driver.node.raft.leader
        async with trio.open_nursery() as nursery:
            if self._start.ephemeral or isinstance(self._storage, VolatileStorage):
                # Runs beside the ends of the lease blocks: slow ones must not use up its time.
                patient_until = deadline - (1 - SUCCESSOR_PART) * limit_s
                nursery.start_soon(demote_self, self._alive, patient_until, handover_deadline)
            await self.lease_blocks.end(deadline - (1 - HOLDERS_PART) * limit_s)
        if self._alive.running and (self._backup or self._start.ephemeral):
            last_copy = self._start.ephemeral and is_last_copy(self._alive)
            self.departure = Departure(self._alive, self._backup, leader=leader, last_copy=last_copy)
        await self._alive.hand_leadership_over(handover_deadline)
        self._alive.save_commit()
        self._driver.persister.end_within_s = max(deadline - trio.current_time(), (1 - HANDOVER_PART) * limit_s)

    async def _release_leases_when_removed(self) -> None:
        """Revoke the leases of this process. The leader accepts its messages for two more election timeouts."""
        await self.lease_blocks.end(self.leaving.end_peer() - (1 - HOLDERS_PART) * self.settings.shutdown_timeout_s)

    @trio.lowlevel.enable_ki_protection
    async def _run_tasks(self, scope: trio.CancelScope, *, task_status: trio.TaskStatus[None]) -> None:
        """Run the tasks of the store. They end after :meth:`_leave`: until then, they keep leases alive.

        A task that raises (a callback that gets Ctrl-C, for example) ends the peer in good order, as a cancellation
        does.
        """
        with scope:
            async with trio.open_nursery() as nursery:
                # After a cancellation, trio does not accept ``started()``: a shield would keep this task for ever.
                if trio.current_effective_deadline() > -math.inf:
                    scope.shield = True
                self._nursery = nursery
                try:
                    task_status.started()
                    await trio.sleep_forever()
                finally:
                    self._nursery = None

    @trio.lowlevel.enable_ki_protection
    async def _run_in(self, scope: trio.CancelScope, *, task_status: trio.TaskStatus[None]) -> None:
        with scope:
            async with trio.open_nursery() as nursery:
                self._open = True
                try:
                    seeds = self._backup or self._recovery
                    await nursery.start(self._run_part, self._run_seeding if seeds else self._run_runtimes)
                    await nursery.start(self._run_part, self._run_transport)
                    self._listening = True
                    # A cancellation that came before this reaches the parts anyway: a shield would be too late.
                    if trio.current_effective_deadline() > -math.inf:
                        scope.shield = True
                    task_status.started()
                    await trio.sleep_forever()
                finally:
                    self._open = False
                    self.replica.keyspace.recent.clear()  # the reads of these values do not check whether it is open
                    self.lease_blocks.cut_off()
                    self._callers.fail_all(self.closed_error)

    @trio.lowlevel.enable_ki_protection
    async def _run_part(self, part: Callable[..., Awaitable[None]], *, task_status: trio.TaskStatus[None]) -> None:
        """Run a part of the peer, and note its failure for the callers that find the cluster closed."""
        try:
            await part(task_status=task_status)
        except BaseException as exc:
            if self._failure is None and not is_cancellation(exc):
                self._failure = sole_error(exc) if isinstance(exc, BaseExceptionGroup) else exc
            raise

    @trio.lowlevel.enable_ki_protection
    async def _run_seeding(self, *, task_status: trio.TaskStatus[None]) -> None:
        """As :meth:`_run_runtimes`, which is interrupted whenever this peer restarts the log (``seeding.py``)."""
        seeder = Seeder(lambda: self._alive, self._recovery, self._backup, self._system.new_id)
        while True:
            async with trio.open_nursery() as nursery:
                await nursery.start(self._run_runtimes)
                task_status.started()
                task_status = trio.TASK_STATUS_IGNORED
                seed = await seeder.wait()
                nursery.cancel_scope.cancel()
            self._disconnect_runtime()
            self._storage, self._joiner = self._alive.storage, None
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._expire_waiting)
                await seed()
                self._runtime = self._new_runtime()
                await self._runtime.restore()
                nursery.cancel_scope.cancel()

    @trio.lowlevel.enable_ki_protection
    async def _run_runtimes(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Run one runtime after the other: a new one begins each time that this peer has to rejoin."""
        while True:
            runtime = self._alive
            try:
                async with trio.open_nursery() as nursery:
                    await nursery.start(runtime.run)
                    self._health_tracker = HealthTracker(runtime, self.doctor, self._recovery)
                    runtime.observe = self._health_tracker.tick
                    nursery.start_soon(self._catch_up, runtime.driver)
                    nursery.start_soon(self._notes.pass_to, runtime.identity.incarnation)
                    nursery.start_soon(runtime.decisions.look_around)
                    if self._host_peer is not None:
                        nursery.start_soon(self._host_peer.watch, runtime, self._transport)
                    if RUN in self._attributes:
                        nursery.start_soon(reclaim_vote, runtime)
                    task_status.started()
                    task_status = trio.TASK_STATUS_IGNORED
                    rejoin = await runtime.decisions.wait()
                    nursery.cancel_scope.cancel()
            finally:
                if runtime.driver.outdated and not runtime.driver.persister.abandoned:
                    with trio.CancelScope(shield=True):
                        await blocking(self._storage, self._storage.mark_outdated)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._expire_waiting)
                await self._rejoin(rejoin)
                nursery.cancel_scope.cancel()

    @trio.lowlevel.enable_ki_protection
    async def _catch_up(self, driver: Driver) -> None:
        """Note whether the replica is fresh: after a time without a leader, it is not until a barrier has passed."""
        try:
            while not driver.ended:
                with contextlib.suppress(UnavailableError):
                    await self.barrier()
                    self._caught_up = True
                    self._alive.decisions.caught_up()
                    warning, self._empty_warning = self._empty_warning, ""
                    if warning and self._alive.founding and self.replica.position < NUMBERS_LEFT_OUT:  # not restored
                        self._log.warning("cluster bootstrapped empty", reason=warning)
                    while driver.node.raft.leader != NO_NODE and not driver.ended:
                        await driver.leader_changed.wait()
                self._caught_up = False
        except ClusterClosedError:
            pass  # the error that has closed it is raised elsewhere
        finally:
            self._caught_up = False

    async def _rejoin(self, rejoin: Rejoin) -> None:
        """Join the cluster again as a learner, with an empty state: this peer was removed, or has lost its data."""
        former = self._alive
        identity = former.identity
        self._log.warning("rejoining cluster", reason=rejoin.reason)
        self._disconnect_runtime()
        if self._runtimes_started > 1:
            await trio.sleep(self.settings.election_timeout_s)  # the same refusal may come again at once
        self._runtimes_started += 1
        if isinstance(self._storage, VolatileStorage):
            self._storage = VolatileStorage(self._system.new_id)
        learner = self._joining is not None and self._joining.learner
        if not isinstance(self._storage, VolatileStorage):  # a later start need not repeat learner=True
            as_before = rejoin.outdated or not self._start.addresses
            learner = learner or (as_before and is_permanent_learner(former.admission.attributes_of(self.node_id)))
        joining = Joining(identity.node_id, identity.address, identity.listen, learner=learner)
        await self._join(joining, rejoin)
        await self._alive.restore()

    def _disconnect_runtime(self) -> None:
        """Close the connections of a runtime that has stopped. Raises StorageError if it still holds the disk."""
        self._alive.address_book.disconnect_all()
        if self._driver.persister.abandoned:
            raise StorageError(
                f"the disk of {self.node_id} hangs, so {self.node_id} cannot rejoin the cluster: check the disk, and"
                " start the process again"
            )

    @trio.lowlevel.enable_ki_protection
    async def _expire_waiting(self) -> None:
        """Between two runtimes there is no driver: raise the errors of calls whose deadline has passed here."""

        def why() -> str:
            return self._joiner.diagnosis() if self._joiner is not None else "this peer is about to rejoin the cluster"

        while True:
            await trio.sleep(self.settings.heartbeat_interval_s)
            self._callers.expire(trio.current_time(), why)

    @trio.lowlevel.enable_ki_protection
    async def _run_transport(self, *, task_status: trio.TaskStatus[str]) -> None:
        await self._transport.run(
            self.connections, listen=self._listen or self.node_id, settings=self.settings, task_status=task_status
        )

    # -- what both the parts and the callers use -----------------------------------------------------------------------

    def check_open(self) -> None:
        """As :meth:`Replicator.check_open`."""
        if not self._open:
            raise self.closed_error()

    def check_thread(self) -> None:
        """As :meth:`Replicator.check_thread`."""
        if self._thread is not None:
            self._thread.check()

    def call_soon(self, function: Callable[[], object]) -> None:
        """As :meth:`Replicator.call_soon`."""
        if self._thread is not None:
            self._thread.call_soon(function)

    def _check_caller(self) -> None:
        """Check that the cluster is open, and that the caller runs in its event loop."""
        if not self._open or self._thread is None:
            raise self.closed_error()
        self._thread.check()

    def after_fork_in_child(self) -> None:
        """This process is a forked child: the peer stays with the parent."""
        self._open = False
        self.replica.keyspace.recent.clear()
        self._nursery = None

    def ended_by(self, failure: Exception) -> None:
        """This peer has ended because something else in the process has failed. Later calls say so."""
        self._failure = self._failure or failure

    def closed_error(self) -> ClusterClosedError:
        """Why this peer cannot be used."""
        if self._thread is not None and self._thread.forked:
            return forked_error()
        if self._failure is not None:
            return ClusterClosedError(
                f"the cluster of {self.node_id} is not open: its peer has failed with {type(self._failure).__name__}:"
                f" {self._failure}"
            )
        return ClusterClosedError(
            f"the cluster of {self.node_id} is not open: use it inside its block, or until it is shut down; after a new"
            " start, take cluster.store again"
        )

    async def barrier(self) -> None:
        """As :meth:`Replicator.barrier`."""
        self._check_caller()
        driver = self._driver
        driver.wake()
        driver.placement.operations += 1
        await driver.barriers.wait(driver.deadline())

    async def wait_leader(self) -> str:
        """As :meth:`Cluster.wait_leader`.

        This is a barrier without a deadline. A leader confirms a barrier only after it has committed an entry of its
        own term, so the barrier covers all that earlier leaders have committed.
        """
        while True:
            with contextlib.suppress(UnavailableError):
                await self.barrier()
                if leader := self._driver.node.raft.leader:
                    return leader

    def start_soon(self, task: Callable[[], Awaitable[None]], name: str) -> None:
        """As :meth:`Replicator.start_soon`."""
        self._check_caller()
        if self._nursery is None:
            raise self.closed_error()
        self._nursery.start_soon(task, name=name)

    def doctor(self) -> list[str]:
        """As :meth:`Cluster.doctor`. From any thread."""
        try:
            return self._ask(self._diagnose)
        except UnavailableError as exc:
            return [str(exc)]

    def _diagnose(self) -> list[str]:
        starting = self._joiner or (self._runtime and self._runtime.restoring)
        if starting:
            return [starting.diagnosis()] if starting.takes_long else []
        if self._health_tracker is None:
            return []  # it is about to restore its state, or to join
        told = self._transport.doctor()
        if told and not self._listening:
            return told  # this peer has not dialed the others yet: its other problems follow from that
        return [*diagnose(self._health_tracker.observations()), *told]

    def _ask(self, question: Callable[[], T]) -> T:
        """Call the function in the event loop, and return its result. Waits for one election timeout at most."""
        if self._thread is None:
            return question()
        return self._thread.call(question, self.settings.election_timeout_s)


def own_identity(storage: Storage) -> Identity:
    """The identity in the storage. Raises ConfigurationError if there is none."""
    if storage.identity is None:
        raise ConfigurationError("the storage has no identity: initialize it first, or join a cluster")
    return storage.identity
