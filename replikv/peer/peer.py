"""One peer: its start, its joining, its stop, and the calls of the layers above."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import math
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Final, TypeVar

import trio

from replikv.errors import (
    ClusterClosedError,
    ConfigurationError,
    NotLeaderError,
    OutcomeUnknownError,
    RemovedError,
    StorageError,
    UnavailableError,
)
from replikv.forks import register_at_fork
from replikv.logs import get_logger
from replikv.machine.base import StateMachine
from replikv.machine.cluster_settings import Versions
from replikv.peer.callers import Callers
from replikv.peer.connections import Connections
from replikv.peer.doctor import diagnose
from replikv.peer.driver import Driver
from replikv.peer.failures import is_cancellation, sole_error
from replikv.peer.forked import forked_error
from replikv.peer.health import HealthTracker
from replikv.peer.leases.blocks import LeaseBlocks
from replikv.peer.leaving import LeavingTime
from replikv.peer.loop_thread import LoopThread
from replikv.peer.membership.admission import (
    COMMANDS,
    LEARNER,
    LEASE,
    MACHINE,
    NAME,
    ORIGIN,
    REPLACES,
    STORAGE,
    VERSION,
    VOLATILE,
    ZONE,
)
from replikv.peer.membership.announcements import Announcements
from replikv.peer.membership.copies import ask_original
from replikv.peer.membership.decisions import Start
from replikv.peer.membership.demotion import demote_self
from replikv.peer.membership.founders import id_of_founders
from replikv.peer.membership.gathering import Gathering
from replikv.peer.membership.joining import Joiner
from replikv.peer.membership.lifecycle import Rejoin
from replikv.peer.membership.readiness import why_unready
from replikv.peer.metrics import Metrics, metrics_of
from replikv.peer.outcomes import Outcome, outcome_of
from replikv.peer.proposals import Proposal
from replikv.peer.runtime import Runtime
from replikv.peer.sizes import ALWAYS_TAKEN_BYTES, announced
from replikv.peer.snapshots.taking import blocking
from replikv.peer.status import Status, status_of
from replikv.peer.system import SYSTEM, System
from replikv.raft.entries import NO_NODE, SnapshotMetadata
from replikv.raft.membership import MemberChange
from replikv.raft.roles import Role
from replikv.settings import Settings
from replikv.storage.base import Identity, Storage
from replikv.storage.lease_notes import LeaseNotes
from replikv.storage.memory import VolatileStorage
from replikv.threads import run_in_thread
from replikv.transport.base import Hello, Transport

__all__ = ["Joining", "Peer"]

P = TypeVar("P", bound=Proposal)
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


class Peer:
    """A peer of the cluster: implements the store's Replicator."""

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
    ) -> None:
        """``addresses`` are those of other members, as given for this start. With ``may_replace``, a peer that has lost
        its disk replaces the member that it was before, and a cluster is founded only by all its members together.
        """
        self.settings = settings
        self._system = system = system or SYSTEM.get()
        self.replica = system.replica(machine)
        self._lease_notes = lease_notes
        self._noting = trio.CapacityLimiter(1)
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
        )
        self._random = system.random()
        attributes = {
            ZONE: settings.zone,
            VERSION: version,
            STORAGE: VOLATILE if isinstance(storage, VolatileStorage) else "",
            LEASE: f"{settings.election_timeout_s:g}" if settings.lease_reads else "",
            COMMANDS: str(self.replica.known.commands),
            NAME: settings.cluster_name,
            MACHINE: str(self.replica.known.machine) if machine is not None else "",
            **announced(settings),
        }
        self._attributes = {name: value for name, value in attributes.items() if value} | {ORIGIN: ""}
        self.node_id = node_id = joining.node_id if joining is not None else own_identity(storage).node_id
        # Calls that wait for an answer, and listeners, are kept when this peer rejoins with a new runtime.
        self._callers = Callers(node_id, settings, self._random)
        self._listeners: list[Callable[[], None]] = []
        self.needs_check: Callable[[bytes], bool] = lambda _: False
        """Whether the store has to check a command before it is proposed."""
        self.lease_blocks = LeaseBlocks()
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
        self.connections = Connections(node_id, transport, settings, runtime=lambda: self._alive)
        """The transport's Receiver."""
        self.announcements = Announcements(transport, lambda: self._alive, self.start_soon)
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
        if self._lease_notes is not None:
            with trio.CancelScope(shield=True):
                await run_in_thread(self._lease_notes.close, self.lease_blocks.running, limiter=self._noting)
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
            while self._storage.identity is None and not await self._gather(joining, answered):
                self._joiner = joiner
                await joiner.join(self._storage, members, patient=False)  # the last members may end meanwhile
        else:
            self._joiner = joiner
            # All members in memory may be starting again. Then the one that has refused this peer ends, too.
            founds = rejoin is not None and self._start.replaces and self._alive.unused and not self._storage.blocking
            await joiner.join(self._storage, members, patient=not founds or bool(self._start.expect))
            if self._storage.identity is None:
                self._storage = self._alive.storage
        self._joiner = None
        self._runtime = self._new_runtime()

    async def _gather(self, joining: Joining, answered: dict[str, float]) -> bool:
        """Look for the other processes; whether this peer has become a founder. If not, there is a cluster."""
        storage, node_id, address = self._storage, joining.node_id, joining.address
        incarnation = await blocking(storage, storage.draw_incarnation)
        own = Hello(
            cluster_id="", node_id=node_id, incarnation=incarnation, address=address, attributes=self._attributes
        )
        self._joiner = Gathering(copy.copy(self._transport), self.settings, own, self._start.expect, answered)
        first = await self._joiner.gather(joining.listen, joining.members, self._random)
        if first is not None:
            identity = Identity(id_of_founders(first), node_id, incarnation, address, joining.listen)
            await blocking(storage, storage.initialize, identity, SnapshotMetadata(0, 0, first))
        return first is not None

    async def _run_open(self, task_status: trio.TaskStatus[None]) -> None:
        """Run until cancelled. Then leave while all parts still run, and end them after that."""
        parts, tasks = trio.CancelScope(), trio.CancelScope()
        async with trio.open_nursery() as nursery:
            await nursery.start(self._run_in, parts)
            try:
                await nursery.start(self._run_tasks, tasks)
                task_status.started()
                await trio.sleep_forever()
            finally:
                try:
                    with trio.CancelScope(shield=True):
                        await self._leave()
                finally:
                    tasks.cancel()
                    parts.cancel()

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
        async with trio.open_nursery() as nursery:
            if isinstance(self._storage, VolatileStorage):
                # Runs beside the ends of the lease blocks: slow ones must not use up its time.
                patient_until = deadline - (1 - SUCCESSOR_PART) * limit_s
                nursery.start_soon(demote_self, self._alive, patient_until, handover_deadline)
            await self.lease_blocks.end(deadline - (1 - HOLDERS_PART) * limit_s)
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
                    await nursery.start(self._run_part, self._run_runtimes)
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
    async def _run_runtimes(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Run one runtime after the other: a new one begins each time that this peer has to rejoin."""
        while True:
            runtime = self._alive
            try:
                async with trio.open_nursery() as nursery:
                    await nursery.start(runtime.run)
                    self._health_tracker = HealthTracker(runtime, self.doctor)
                    runtime.observe = self._health_tracker.tick
                    nursery.start_soon(self._catch_up, runtime.driver)
                    nursery.start_soon(runtime.decisions.look_around)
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
        former.address_book.disconnect_all()
        self._log.warning("rejoining cluster", reason=rejoin.reason)
        if former.driver.persister.abandoned:
            raise StorageError(
                f"the disk of {self.node_id} hangs, so {self.node_id} cannot rejoin the cluster: check the disk, and"
                " start the process again"
            )
        if self._runtimes_started > 1:
            await trio.sleep(self.settings.election_timeout_s)  # the same refusal may come again at once
        self._runtimes_started += 1
        if isinstance(self._storage, VolatileStorage):
            self._storage = VolatileStorage(self._system.new_id)
        learner = self._joining is not None and self._joining.learner
        if not isinstance(self._storage, VolatileStorage):  # a later start need not repeat learner=True
            as_before = rejoin.outdated or not self._start.addresses
            learner = learner or (as_before and LEARNER in former.admission.attributes_of(self.node_id))
        joining = Joining(identity.node_id, identity.address, identity.listen, learner=learner)
        await self._join(joining, rejoin)
        await self._alive.restore()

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

    # -- the store's replicator ----------------------------------------------------------------------------------------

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

    def propose(self, kind: int, payload: bytes, deadline: float | None = None) -> Coroutine[Any, Any, bytes]:
        """As :meth:`Replicator.propose`."""
        self._check_caller()
        runtime = self._alive
        driver = runtime.driver
        if len(payload) > ALWAYS_TAKEN_BYTES:
            driver.sizes.check(len(payload))
        if runtime.removed.is_set():
            driver.wake()
            return self._propose_removed(kind, payload)
        if deadline is None:
            return driver.proposals.submit(kind, payload, driver.expect())
        driver.wake()
        return driver.proposals.submit_with_early_deadline(kind, payload, min(deadline, driver.deadline()))

    def propose_as(self, make: type[P], kind: int, payload: bytes, caller: Any) -> P | None:
        """Queue a proposal of this class, for a caller that is no task. None if this is not the ordinary case."""
        runtime = self._runtime
        if not self._open or runtime is None or runtime.removed.is_set() or self.needs_check(payload):
            return None
        driver = runtime.driver
        if len(payload) > ALWAYS_TAKEN_BYTES:
            driver.sizes.check(len(payload))
        proposal = make(driver.proposals, kind, payload, caller, driver.expect())
        driver.proposals.add(proposal)
        return proposal

    async def _propose_removed(self, kind: int, payload: bytes) -> bytes:
        """Propose a command after the removal of this peer. It does not receive the outcome, so it waits briefly."""
        deadline = trio.current_time() + 2 * self.settings.heartbeat_interval_s
        removed = f"{self.node_id} was removed from the cluster"
        try:
            return await self._driver.proposals.submit_with_early_deadline(kind, payload, deadline)
        except UnavailableError as exc:
            raise UnavailableError(f"not applied: {removed}; nothing was changed, so use another member") from exc
        except OutcomeUnknownError as exc:
            raise OutcomeUnknownError(
                f"the command may have been applied: {removed} before an answer came; settle that with"
                " cluster.outcome(error.token) on another member before you send it again",
                exc.token,
            ) from exc

    async def wait_machine(self) -> None:
        """Return when every member has the StateMachine, so that its commands take effect. Cancelling changes nothing.

        An earlier command would stop every member without the machine. Raises UnavailableError.
        """
        await self._wait_versions(
            Versions(0, 1), "commands of a StateMachine take effect only when every member has the machine"
        )

    async def wait_commands(self, version: int) -> None:
        """As :meth:`Replicator.wait_commands`."""
        await self._wait_versions(
            Versions(version, 0), "a new command of replikv takes effect only when every member knows it"
        )

    async def _wait_versions(self, wanted: Versions, rule: str) -> None:
        deadline = self._driver.deadline()
        while not self.replica.governance.versions.covers(wanted):
            self.check_open()
            if trio.current_time() >= deadline:
                without = self._driver.settings_keeper.blocking_members()
                why = "; ".join(f"{node_id} {reason}" for node_id, reason in without.items()) or self._driver.why()
                raise UnavailableError(
                    f"not applied within {self.settings.request_timeout_s} s: {rule}, and {why}; nothing was changed,"
                    " so it is safe to try again"
                )
            await trio.sleep(self.settings.heartbeat_interval_s / 4)

    async def outcome(self, token: tuple[int, int]) -> Outcome:
        """As :meth:`Cluster.outcome`."""
        self._check_caller()
        driver = self._driver
        driver.wake()
        return outcome_of(token, await driver.proposals.settle(token, driver.deadline()))

    async def barrier(self) -> None:
        """As :meth:`Replicator.barrier`."""
        self._check_caller()
        driver = self._driver
        driver.wake()
        driver.placement.operations += 1
        await driver.barriers.wait(driver.deadline())

    async def ask_of_lease(self, lease: int, *, renew: bool) -> tuple[float, int, int]:
        """As :meth:`Replicator.ask_of_lease`."""
        self._check_caller()
        driver = self._driver
        driver.wake()
        return await driver.lease_messages.lease_client.ask(lease, renew=renew, deadline=driver.deadline())

    async def hold_lease(self, lease: int) -> None:
        """As :meth:`Replicator.hold_lease`."""
        if self._lease_notes is not None:
            granted = self.replica.map.leases.table
            await run_in_thread(self._lease_notes.add, lease, granted, limiter=self._noting)

    def lease_revoked(self, lease: int) -> None:
        """As :meth:`Replicator.lease_revoked`."""
        if self._lease_notes is not None:
            self._lease_notes.discard(lease)

    @property
    def former_leases(self) -> tuple[int, ...]:
        """The leases that the previous process on this data directory has not revoked."""
        return () if self._lease_notes is None else self._lease_notes.former

    def add_listener(self, listener: Callable[[], None]) -> None:
        """As :meth:`Replicator.add_listener`."""
        self._listeners.append(listener)

    def remove_listener(self, listener: Callable[[], None]) -> None:
        """As :meth:`Replicator.remove_listener`."""
        self._listeners.remove(listener)

    def start_soon(self, task: Callable[[], Awaitable[None]], name: str) -> None:
        """As :meth:`Replicator.start_soon`."""
        self._check_caller()
        if self._nursery is None:
            raise self.closed_error()
        self._nursery.start_soon(task, name=name)

    # -- what is known -------------------------------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        """Whether this peer is the leader, as far as it knows: a newer one may have been elected. From any thread."""
        if self._thread is not None:
            self._thread.check_process()
        return self._open and self._driver.node.raft.role is Role.LEADER

    @property
    def ready(self) -> bool:
        """As :meth:`Cluster.ready`, for a loop that runs. From any thread."""
        if not self._open or not self._caught_up or self.leaving.ends_peer:
            return False
        return not why_unready(self.node_id, self._alive.admission.membership, (), self.settings)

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

    async def wait_disconnected(self, node_id: str) -> None:
        """Return when this peer has no connection to the member."""
        while (runtime := self._runtime) is not None and runtime.running and runtime.address_book.connected(node_id):
            await runtime.driver.connection_lost.wait()

    async def wait_ready(self) -> None:
        """As :meth:`Cluster.wait_ready`."""
        self._check_caller()
        patient_until, logged = trio.current_time() + self.settings.request_timeout_s, ""
        while True:
            with contextlib.suppress(UnavailableError):
                await self.barrier()
                membership = self._alive.admission.membership
                reason = why_unready(self.node_id, membership, self._driver.missing(), self.settings)
                if not reason:
                    if logged:
                        self._log.warning("ready")
                    return
                if reason != logged and trio.current_time() >= patient_until:
                    self._log.warning("waiting to be ready", reason=reason)
                    logged = reason
            await trio.sleep(self.settings.heartbeat_interval_s / 2)

    async def transfer_leadership(self, to: str | None) -> None:
        """As :meth:`Cluster.transfer_leadership`."""
        self._check_caller()
        driver = self._driver
        node = driver.node
        if to is not None and to not in node.raft.membership.voters:
            voters = ", ".join(sorted(node.raft.membership.voters))
            raise ConfigurationError(f"{to!r} is not a voter of this cluster: choose one of {voters}")
        if to is None and node.raft.role is not Role.LEADER:
            leader = node.raft.leader or None
            where = f"call this on the leader, {leader}" if leader else "wait for a leader (wait_leader)"
            raise NotLeaderError(f"{self.node_id} is not the leader: name the successor (to=), or {where}", leader)
        if to is None and node.raft.membership.voters == {self.node_id}:
            raise ConfigurationError(f"{self.node_id} is the only voter: no other peer can take leadership over")
        successor = to or driver.successor()
        if node.raft.leader != successor:
            if not successor or not node.transfer_leadership(successor):
                raise UnavailableError(f"leadership was not handed over: {driver.why()}")
            driver.wake()
            # The leader gives up after one election timeout; this peer knows the new leader after two.
            with trio.move_on_after(2 * self.settings.election_timeout_s):
                while node.raft.leader != successor and not driver.ended:
                    await driver.leader_changed.wait()
                    self.check_open()
            if node.raft.leader != successor:
                raise UnavailableError(f"{successor} did not take leadership over in time: {driver.why()}")
        driver.placement.keep(successor)
        await trio.lowlevel.checkpoint()

    async def snapshot(self) -> None:
        """Take a snapshot of this peer's state, and return when it is durable. Cancelling does not undo it.

        Raises StorageError if the disk is full.
        """
        self._check_caller()
        driver = self._driver
        driver.snapshot_wanted = True
        driver.wake()
        await driver.take_snapshot(driver.applier.index)
        await trio.lowlevel.checkpoint()

    def status(self) -> Status:
        """What this peer knows about itself and the cluster. From any thread."""
        self.check_open()

        def look() -> Status:
            health = self._health_tracker
            return status_of(self.identity, self._driver, leader_for_s=0.0 if health is None else health.leader_for_s)

        return self._ask(look)

    def metrics(self, *, watches: int) -> Metrics:
        """What this peer has counted and measured. From any thread."""
        self.check_open()
        return self._ask(lambda: metrics_of(self._storage, self._driver, watches=watches))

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

    async def change_membership(self, changes: Sequence[MemberChange], *, forced: bool) -> None:
        """As :meth:`Cluster.change_members`."""
        self._check_caller()
        await self._alive.membership_changes.change(changes, forced=forced)


def own_identity(storage: Storage) -> Identity:
    """The identity in the storage. Raises ConfigurationError if there is none."""
    if storage.identity is None:
        raise ConfigurationError("the storage has no identity: initialize it first, or join a cluster")
    return storage.identity
