"""The components of a peer that belong to one incarnation, and the tasks that run them.

A peer gets a new runtime each time it rejoins its cluster (``bootstrap/rejoining.py``).
"""

import contextlib
import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from functools import partial

import trio

from replikv.errors import AuthenticationError
from replikv.machine.replica import Replica
from replikv.peer.bootstrap.decisions import Decisions
from replikv.peer.bootstrap.static import StaticBootstrap
from replikv.peer.config import PeerConfig
from replikv.peer.driver import Driver, DriverHooks
from replikv.peer.membership.addresses import AddressBook
from replikv.peer.membership.admission import Admission
from replikv.peer.membership.changes import MembershipChanges
from replikv.peer.membership.description import Description, LastCommit
from replikv.peer.monitoring.doctor import RECENT_S
from replikv.peer.monitoring.full_disks import report_full_disk
from replikv.peer.monitoring.restore_progress import RestoreProgress
from replikv.peer.monitoring.unavailability import why_unavailable
from replikv.peer.network.protocol import SnapshotHeader
from replikv.peer.network.sizes import entry_bytes_max
from replikv.peer.requests.pending import PendingRequests
from replikv.peer.snapshots.receiving import SnapshotReceiver
from replikv.peer.snapshots.references import adopt_loaded
from replikv.peer.snapshots.sending import SnapshotSender
from replikv.peer.snapshots.slices import Slices
from replikv.peer.snapshots.taking import call_storage
from replikv.peer.system import System
from replikv.process.logs import get_logger
from replikv.raft.core import Config
from replikv.raft.elections import lacks_log
from replikv.raft.entries import NO_NODE, EntryKind
from replikv.raft.membership import Membership
from replikv.raft.messages import Message
from replikv.raft.roles import Role
from replikv.settings import Settings
from replikv.storage.base import Identity, Storage, StorageFullError
from replikv.transport.base import Channel, Hello, Transport
from replikv.transport.refusals import Refusal, Refused

__all__ = ["Runtime", "core_config"]


class Runtime:
    """The driver and its supporting components, for one identity and one storage."""

    def __init__(
        self,
        storage: Storage,
        transport: Transport,
        config: PeerConfig,
        replica: Replica,
        *,
        description: Description,
        pending_requests: PendingRequests,
        system: System,
        listeners: list[Callable[[], None]],
        release_leases: Callable[[], Awaitable[None]],
        randomness: random.Random,
        joins: bool,
    ) -> None:
        assert storage.identity is not None
        self.identity: Identity = storage.identity
        self.storage = storage
        self.settings = settings = config.settings
        self.is_worker = config.host is not None
        self.replica = replica
        self.removed = trio.Event()
        """Set when this peer is removed from the cluster."""
        self.tick_due = math.inf
        """The time at which the next tick is due."""
        self.observe: Callable[[], None] = lambda: None
        """A callback that runs on every tick, except while the peer is quiescent."""
        self._discovery_waiters = trio.lowlevel.ParkingLot()
        self.running = False
        """Whether all of the runtime's tasks are running."""
        self.ended = trio.Event()
        """Set when the runtime stops."""
        self.last_commit: LastCommit | None = None
        """The last committed entry once the runtime has stopped, unless its data is outdated."""
        self.restoring: RestoreProgress | None = None
        """The progress of restoring the replica from disk, or None when no restore is running."""
        self.refusals: dict[str, Refusal] = {}
        """The reason that each node gave when it last refused this peer's connection."""
        self.disconnects: Counter[str] = Counter()
        """The number of times that each node has disconnected since that node's log last grew. The health tracker
        resets the counts."""
        # Maps each member that this peer has refused to the time of the last refusal and the reason.
        self._declined: dict[str, tuple[float, Refusal]] = {}
        self._transport = transport
        self._release_leases = release_leases
        self._reports_full_disk = False
        image = storage.image
        snapshot, waits_for_all = image.snapshot(), config.may_replace and not config.expect
        self.admission = Admission(
            self.identity, snapshot.membership, snapshot.index, description, waits_for_all=waits_for_all
        )
        for entry in image.entries(image.first_index(), image.last_index() + 1):
            if entry.kind == EntryKind.MEMBERSHIP:
                self.admission.record_entry(entry)
        self.address_book = AddressBook(self.identity, self.admission, transport, settings)
        self._nursery: trio.Nursery | None = None
        self.driver: Driver = Driver(
            system.node(core_config(self.identity.node_id, settings, snapshot.index), image, randomness),
            storage,
            transport,
            replica,
            self.admission,
            settings,
            pending_requests=pending_requests,
            listeners=listeners,
            hooks=DriverHooks(
                send_snapshot=self._send_snapshot,
                membership_applied=self._membership_applied,
                moved=self.address_book.moved,
                on_disk_rollback=self._on_disk_rollback,
                why_unavailable=lambda: why_unavailable(self.driver),
            ),
            factories=system,
            randomness=randomness,
        )
        snapshots = self.driver.snapshots
        snapshots.relies_on_snapshots = config.relies_on_snapshots
        serialize = None if storage.keeps_snapshots else snapshots.serialize
        self.sender = SnapshotSender(
            storage, transport, settings, self.driver.snapshot_sent, self.driver.sizes.frame_bytes_of, serialize
        )
        self.bootstrap: StaticBootstrap | None = None
        """The state of the static bootstrap, or None if this peer did not start as an empty initial member."""
        restores = config.backup is not None
        self.driver.node.raft.awaits_log = restores and image.hard_state.vote == NO_NODE
        if storage.unused and (config.may_replace or restores or snapshot.membership.voters != {self.identity.node_id}):
            self.bootstrap = StaticBootstrap(
                self.identity.node_id, snapshot.membership, settings.founding_timeout_s, waits_for_all=waits_for_all
            )
            self.driver.bootstrapping = True
            self.driver.accepts = partial(self.bootstrap.accepts, admitted_by=self.address_book.connected)
        self.admission.is_empty = lambda: self.unused
        # Whether this peer is the one that starts the new cluster's first election.
        self._campaigns_first = False
        self.decisions: Decisions = Decisions(self, config, transport, randomness, joins=joins)
        self.receiver = SnapshotReceiver(storage, replica, settings, snapshots.write_lock, snapshots.install)
        self.membership_changes = MembershipChanges(self.identity, self.driver, transport, settings)
        self._log = get_logger("peer", node=self.identity.node_id)

    # -- running -------------------------------------------------------------------------------------------------------

    async def restore(self, loaded: Replica | None = None) -> None:
        """Rebuild the replica from the newest snapshot and the log, yielding to other tasks regularly.

        If that snapshot came by reference, ``loaded`` is its state.

        This does not wait for other peers or for writes, and never modifies the disk, even if it is cancelled.
        """
        self.restoring = RestoreProgress(self.identity.node_id)
        await self._restore_snapshot(loaded)
        image, driver = self.storage.image, self.driver
        while driver.replay():
            self.restoring.report(f"applied {driver.applier.index} of {image.last_index()} log entries")
            await trio.lowlevel.checkpoint()
        self.restoring = None

    async def _restore_snapshot(self, loaded: Replica | None) -> None:
        storage, index = self.storage, self.storage.image.snapshot().index
        if index == 0:
            return
        assert self.restoring is not None
        if loaded is not None:
            await adopt_loaded(self.replica, loaded)
        else:
            restorer, slices = self.replica.restorer(), Slices()
            with storage.open_snapshot(index) as (_, chunks):
                for count, chunk in enumerate(chunks, start=1):
                    restorer.feed(chunk)
                    self.restoring.report(f"read {count} chunks of the snapshot at entry {index}")
                    await slices.pause_if_due()
            restorer.finish()
        storage.drop_snapshot_data()
        self.driver.restored()

    @trio.lowlevel.enable_ki_protection
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the runtime's tasks until cancelled. If one of them fails, its exception propagates."""
        driver = self.driver
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                await nursery.start(driver.persister.run)
                nursery.start_soon(driver.run)
                nursery.start_soon(driver.snapshots.taker.run)
                nursery.start_soon(self.receiver.run)
                nursery.start_soon(self._tick)
                nursery.start_soon(self._stop_when_removed)
                self._follow_membership(self.admission.membership)
                alone = self.admission.membership.voters == {self.identity.node_id}
                if alone and not (driver.bootstrapping or driver.outdated):
                    driver.node.campaign()  # a sole voter does not need to wait for an election timeout
                driver.wake()
                self.running = True
                task_status.started()
                await trio.sleep_forever()
            finally:
                self.running = False
                if not driver.outdated:
                    log = driver.node.raft.log
                    self.last_commit = LastCommit(log.committed, log.term(log.committed))
                self.ended.set()
                self._nursery = None
                driver.end()

    async def step_down(self, deadline: float, among: Collection[str] | None = None) -> None:
        """Transfer leadership before shutting down, which saves the cluster an election timeout.

        ``among`` limits the choice of successor. Returns early if the deadline passes or the runtime fails.
        """
        node, driver = self.driver.node, self.driver
        if self.running and node.raft.role is Role.FOLLOWER:
            await driver.lease_handover.notify_leader(deadline)
        if not self.running or node.raft.role is not Role.LEADER:
            return
        if not node.transfer_leadership(driver.successor(among)):
            await driver.lease_handover.checkpoint_without_successor(deadline)
            return
        driver.wake()
        with trio.CancelScope(deadline=min(deadline, trio.current_time() + self.settings.election_timeout_s)):
            while node.raft.leader in (NO_NODE, self.identity.node_id) and self.running:
                await driver.leader_changed.wait()

    def rejections(self) -> dict[str, Refusal]:
        """Map node ids to the reason why this peer refuses them.

        The refused process is either the member itself or another process that answers at the member's address.
        """
        recent_since = trio.current_time() - RECENT_S
        return {
            **{node_id: Refusal.from_wire(reason) for node_id, reason in self._transport.objections().items()},
            **{
                node_id: refusal
                for node_id, (refused_at, refusal) in self._declined.items()
                if node_id in self.admission.membership.ids
                and (refused_at > recent_since or not self.address_book.connected(node_id))
            },
        }

    def record_admission(self, hello: Hello, refusal: Refusal | None) -> None:
        """Record that a node was refused, or was admitted if ``refusal`` is None."""
        node_id, member = hello.node_id, self.admission.membership.members.get(hello.node_id)
        self._declined.pop(node_id, None)
        if refusal is None or member is None:
            return
        # An empty peer derives a cluster id from its arguments, which is not the id of a recovered or restored cluster.
        if refusal.code is Refused.CLUSTER and Description.of_hello(hello).is_empty and member.incarnation:
            refusal = Refusal(Refused.INCARNATION, f"{node_id!r} had data, but has restarted without it")
        self._declined[node_id] = trio.current_time(), refusal

    @property
    def unused(self) -> bool:
        """Whether this peer has an empty log and has never voted, which means that the cluster does not need it."""
        raft = self.driver.node.raft
        return raft.term == 0 and raft.log.last_index() == 0

    @property
    def awaits_restore(self) -> bool:
        """Whether this peer is empty and may still have to restore from the backup location."""
        return lacks_log(self.driver.node.raft)

    async def greet(self, node_id: str) -> bool:
        """Open a channel to a member in order to send it this peer's current hello (handshake message).

        Returns False if the member is unreachable.
        """
        with contextlib.suppress(OSError, AuthenticationError):
            await (await self._transport.open_channel(node_id)).aclose()
            return True
        return False

    @property
    def needs_discovery(self) -> bool:
        """Whether this peer knows no leader and has heard none for an election timeout, or is still bootstrapping."""
        driver = self.driver
        return driver.bootstrapping or (driver.node.raft.leader == NO_NODE and driver.leader_contact.is_silent)

    def record_hello(self, hello: Hello) -> None:
        """Handle the hello from a member's handshake."""
        if self.bootstrap is not None:
            if self.bootstrap.record_hello(hello) and self.driver.bootstrapping:
                self.address_book.redial(hello.node_id)
            self.try_bootstrap()
        commit = Description.of_hello(hello).last_commit
        if commit and self.running and not self.driver.outdated and self.admission.recognizes(hello):
            self.driver.node.report_commit(commit.log_index, commit.term)

    def try_bootstrap(self) -> None:
        """Bootstrap the new cluster if its conditions are met."""
        if self.running and self.driver.bootstrapping and self.bootstrap is not None and self.bootstrap.can_start:
            self.driver.bootstrapping = False
            self._campaigns_first = self.bootstrap.campaigns_first

    def _start_first_election(self) -> None:
        """Start a new cluster's first election once all members are connected.

        The other members wait for this peer to do so.
        """
        raft = self.driver.node.raft
        if raft.leader != NO_NODE or raft.term > 0:
            self._campaigns_first = False
        elif self.bootstrap is not None and all(map(self.address_book.connected, self.bootstrap.others)):
            self.driver.node.campaign()
            self.driver.wake()

    def save_commit(self) -> None:
        """Persist the commit index, so that the next start applies everything up to it."""
        if self.running:
            self.driver.save_commit()

    async def close_storage(self) -> None:
        """Release the data directory. If a write is still blocked on the disk, that happens once it has ended."""
        storage, persister = self.storage, self.driver.persister
        with trio.CancelScope(shield=True):
            if persister.abandoned:
                self._log.error("disk hangs", seconds=self.settings.shutdown_timeout_s)
                await call_storage(storage, persister.storage_unused.add_done_callback, lambda _: storage.close())
            else:
                await call_storage(storage, storage.close)

    @trio.lowlevel.enable_ki_protection
    async def _tick(self) -> None:
        """Tick the driver at every heartbeat interval. This is the only timer that an idle peer runs."""
        try:
            await self._tick_forever()
        finally:
            self.tick_due = math.inf  # otherwise, the time that a rejoin takes would look like a stall

    async def _tick_forever(self) -> None:
        driver, raft, settings = self.driver, self.driver.node.raft, self.settings
        while True:
            self.tick_due = trio.current_time() + settings.heartbeat_interval_s
            # With lease_reads, a follower never quiesces, because the leader relies on the follower's tick count.
            if raft.role is Role.FOLLOWER and driver.idle and not settings.lease_reads:
                self.tick_due = math.inf
                ticks, self.tick_due = await driver.quiescence.sleep()
                driver.replay_ticks(ticks)
            await trio.sleep_until(self.tick_due)
            driver.tick()
            driver.leader_contact.tick()
            self.decisions.record_binding()
            if not driver.quiescence.skips_sweep or trio.current_time() > self.tick_due + settings.heartbeat_interval_s:
                self._poll()

    def _poll(self) -> None:
        driver, raft = self.driver, self.driver.node.raft
        self.address_book.tick(driver.ticks, raft.leader, driver.leader_contact.silent_ticks)
        self.address_book.dial_senders(driver.voter_manager.last_contact)
        self.try_bootstrap()
        if self._campaigns_first:
            self._start_first_election()
        if driver.bootstrapping:
            # Peers send no messages before the cluster starts, so each connected voter counts as alive.
            connected = filter(self.address_book.connected, self.admission.membership.voters)
            driver.voter_manager.last_contact.update(dict.fromkeys(connected, driver.ticks))
        if self.needs_discovery:
            self._discovery_waiters.unpark_all()
        if driver.persister.lacks_space and not self._reports_full_disk and self._nursery is not None:
            self._reports_full_disk = True
            self._nursery.start_soon(self._report_full_disk)
        self.observe()

    @trio.lowlevel.enable_ki_protection
    async def _report_full_disk(self) -> None:
        await report_full_disk(self.driver, self.greet)
        self._reports_full_disk = False

    async def wait_needs_discovery(self) -> bool:
        """Wait until :attr:`needs_discovery` is true, and return whether it already was."""
        if self.needs_discovery:
            return True
        await self._discovery_waiters.park()
        return False

    @trio.lowlevel.enable_ki_protection
    async def _stop_when_removed(self) -> None:
        raft = self.driver.node.raft
        while not self.removed.is_set():
            await self.removed.wait()
            # A removed leader still has to send the commit index, transfer leadership and perhaps answer requests.
            # If this peer was removed together with the leader, and the leader fails to do those things, the remaining
            # voters learn of both removals from this peer's responses to their vote requests.
            with trio.move_on_after(5 * self.settings.election_timeout_s):
                while raft.leader != NO_NODE and raft.leader not in self.admission.membership.voters:
                    await self.driver.leader_changed.wait()
            await trio.sleep(2 * self.settings.heartbeat_interval_s)
            if self.identity.node_id in self.admission.membership.ids:
                self.removed = trio.Event()  # this peer was removed and re-added before it learned of either change
        await self.decisions.removed(self._release_leases)

    def _on_disk_rollback(self, message: Message, evidence: str) -> None:
        self.decisions.on_disk_rollback(message, evidence)

    def _membership_applied(self, membership: Membership) -> None:
        if self.running:  # before the runtime is running, the driver is only replaying old entries
            self._follow_membership(membership)

    def _follow_membership(self, membership: Membership) -> None:
        if self.identity.node_id not in membership.ids:
            self.removed.set()
        self.address_book.follow(membership)

    # -- sending snapshots ---------------------------------------------------------------------------------------------

    def _send_snapshot(self, node_id: str, term: int, index: int) -> None:
        if self._nursery is not None:
            self._nursery.start_soon(self.sender.send, node_id, term, index)

    async def send_first_snapshot(self, channel: Channel, node_id: str, index: int) -> None:
        """Send a snapshot to a new member, first taking one if there is none at ``index`` or later.

        If the disk has no room for a snapshot, the state is sent from memory. Raises a trio resource error if the
        channel is closed or broken.
        """
        driver = self.driver
        await driver.barriers.wait_applied(index, driver.deadline())
        serialize = None
        try:
            await driver.snapshots.take(index)
        except StorageFullError:
            serialize = driver.snapshots.serialize
        await self.sender.send_over(channel, driver.node.raft.term, index, node_id, serialize)

    async def send_reference(self, channel: Channel, node_id: str, index: int, *, replays: bool = False) -> None:
        """Like :meth:`send_first_snapshot`, but for a worker that can read this peer's data directory."""
        driver = self.driver
        await driver.barriers.wait_applied(index, driver.deadline())
        try:
            metadata, chunks = await driver.snapshots.reference(index, replays=replays)
        except StorageFullError:
            metadata, chunks = await driver.snapshots.serialize()  # a worker also accepts the state itself
        await self.sender.send_reference(channel, SnapshotHeader(driver.node.raft.term, metadata), chunks, node_id)


def core_config(node_id: str, settings: Settings, applied: int) -> Config:
    """Return the Raft configuration for a peer whose replica has applied the log up to index ``applied``."""
    return Config(
        node_id=node_id,
        election_ticks=settings.election_ticks,
        pre_vote=True,
        check_quorum=True,
        read_lease=settings.lease_reads,
        message_bytes_max=settings.message_bytes_max,
        uncommitted_bytes_max=settings.uncommitted_bytes_max,
        piggyback_commit=True,
        lazy_learner=lambda record: Description.of(record).is_volatile,
        inflight_messages_max=settings.inflight_messages_max,
        inflight_bytes_max=settings.inflight_bytes_max,
        entry_bytes_max=entry_bytes_max(settings),
        applied=applied,
    )
