"""Runs peers for several worker processes that share one host and one configuration.

Servers such as gunicorn start, replace and stop workers at will. During a reload, new workers start before the old ones
exit, and the number of workers can shrink at any time. No single worker can therefore own the host's disk and vote.
Instead, each host has two kinds of peers:

-   The *host's peer* uses the configured node id, address and data directory, and is usually a voter. Whichever worker
    holds the lock on slot 0 runs it alongside its own peer. When that process exits for any reason, the operating
    system releases the lock and another worker takes over the same data directory, unless the peer was removed from
    the cluster (``removal.py``). If a write outlasts the shutdown, the directory and the slot are released after it.
-   Each worker also has its own peer, an in-memory learner. Its *slot* number, counting from 1, determines its node id
    and port. A slot belongs to the process that holds its lock, so no two processes share one. A new worker takes the
    first free slot, which is usually that of the worker it replaces, and revokes any leases that a killed predecessor
    left behind (``storage/lease_notes.py``).

A learner that never comes back would stay a member forever, so the worker that runs the host's peer removes the members
whose slots are free. It holds the slot's lock while doing so, to keep a new worker from taking the slot. A
paused or partitioned worker still holds its lock, and so is never removed this way.

A starting worker reads the map from the newest snapshot in the data directory, and receives only the later commands
from the host's peer (``peer/snapshots/references.py``). If there are many of those, or the cluster has a state machine,
the host's peer first writes a new snapshot, which all starting workers share. A worker fetches the map over a
connection only if it cannot read that file, or if the host's peer cannot reach the leader, is stalled, or has not
started within three times ``connect_timeout_s``.

Each process holds the keys and values once. Workers store no snapshots, and the worker that runs the host's peer shares
its keys and values with that peer. A state machine, however, is duplicated with ``copy.deepcopy``.
"""

import contextlib
import fnmatch
import itertools
import os
from collections.abc import AsyncGenerator, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from replikv.cluster.config import ClusterConfig, host_and_port
from replikv.cluster.startup import Startup
from replikv.cluster.variants import for_learner
from replikv.cluster.workers.removal import RemovalNote
from replikv.cluster.workers.sockets import remove_host_socket
from replikv.errors import ClusterClosedError, ConfigurationError, RemovedError, ReplikvError
from replikv.peer.membership.readiness import STARTING_TIMEOUTS, HostPeer
from replikv.peer.peer import Peer
from replikv.peer.system import SYSTEM
from replikv.process.exception_groups import leaves, sole_error
from replikv.process.logs import get_logger
from replikv.process.servers.frameworks import is_command
from replikv.process.servers.masters import master_id
from replikv.process.threads import run_in_thread
from replikv.raft.membership import ChangeKind, MemberChange
from replikv.storage.exclusion import peer_answers, try_exclusive_lock
from replikv.storage.filesystem import File
from replikv.storage.lease_notes import LeaseNotes
from replikv.transport.addresses import Address, parse_address
from replikv.transport.protection import UnprotectedError
from replikv.transport.tls_files import TlsFileError

if TYPE_CHECKING:
    from replikv.cluster.lifecycle import Lifecycle

__all__ = ["WorkerSlots", "acquire_slot", "all_slots_free", "is_taken_over", "open_lock"]

TAKEOVER_S: Final = 0.05
"""How often a worker that is disconnected from the host's peer tries to take over running that peer."""

VACANT_S: Final = 10.0
"""How often to scan for worker slots that no process holds.

If a slot is free in two consecutive scans, the member that used it is removed from the cluster. This happens before
``doctor()`` would report the member as missing. A worker that takes the slot later joins like any new worker.
"""

UPGRADE_S: Final = 0.25
"""How often to check whether workers that have exited are blocking the upgrade of a state machine."""

MARK_BYTES: Final = 80
"""The size of the mark in the lock file of a slot. It is fixed, so that a new mark covers the old one."""

SPARE_PORTS: Final = 200
"""The number of fallback ports for one member's workers.

Workers normally use the ports just above the member's own port. They use the fallback ports if another member on the
same host has a port in that range.
"""


class WorkerSlots:
    """The worker slots of one host. Raises ConfigurationError if the host's configuration is incomplete.

    ``new_host`` creates the lifecycle of the host's peer, and ``own_peer`` returns the worker's own peer, if it exists.
    A connection joins as a guest instead of waiting for a locked directory.
    """

    def __init__(
        self,
        config: ClusterConfig,
        data_dir: Path | None,
        new_host: Callable[[HostPeer], Lifecycle],
        own_peer: Callable[[], Peer | None],
        *,
        is_connection: bool,
    ) -> None:
        address = config.own_address
        if config.node_id is None or data_dir is None or not address:
            raise ConfigurationError(
                "workers=True needs a node_id, an address and a data_dir, which all workers on this host share"
            )
        host_and_port(address, config.transport)
        self._config = config
        self._own_peer = own_peer
        self._is_connection = is_connection
        self._log = get_logger("startup")
        self._node_id = config.node_id
        self._address = address
        self._directory = data_dir / "workers"
        self._host_peer = HostPeer(config.node_id, address, data_dir)
        self.host = new_host(self._host_peer)

    @contextlib.asynccontextmanager
    async def work(self, number: int) -> AsyncGenerator[Startup]:
        """Occupy a slot, and run the host's peer whenever no other process does.

        Yields the Startup for this worker's own peer. If the ``async with`` block is cancelled, the host's peer keeps
        running until the worker's peer has closed, because it may be the leader that the worker needs to shut down.
        If the host's peer fails, the block is cancelled and raises that exception.
        """
        machine = self._config.machine
        # The state machine version whose upgrade this process speeds up, or 0. A command speeds up none.
        version = 0 if machine is None or self._is_connection or is_command() else machine.version
        try:
            async with trio.open_nursery() as nursery:
                hosting, watching = trio.CancelScope(shield=True), trio.CancelScope()
                nursery.start_soon(self._host, version, hosting)
                nursery.start_soon(self._stop_hosting_when_cancelled, hosting, watching)
                try:
                    notes = await run_in_thread(SYSTEM.get().lease_notes, self._directory / str(number), "")
                    yield self._startup(number, notes)
                finally:
                    hosting.cancel()
                    watching.cancel()
        except BaseExceptionGroup as group:
            shared = group.subgroup((TlsFileError, UnprotectedError))  # both peers may have met the same problem
            raise (leaves(shared)[0] if shared else sole_error(group)) from None

    def _startup(self, number: int, notes: LeaseNotes) -> Startup:
        """Create the Startup for the peer in the given slot."""
        host = self._config
        config = for_learner(
            host,
            node_id=f"{self._node_id}.{number}",
            address=self._slot_address(self._address, number),
            listen=None if host.listen is None else self._slot_address(host.listen, number),
            join=[self._address, *(host.members or {}).values(), *host.join],
        )
        return Startup(config, lease_notes=notes, host=self._host_peer)

    def _slot_address(self, address: str, number: int) -> str:
        """Derive a slot's address from the host's. An address without a port gets the same suffix as the node id."""
        parsed = host_and_port(address, self._config.transport, listening=True)
        return str(Address(parsed.host, parsed.port + self._shift(number))) if parsed else f"{address}.{number}"

    def _shift(self, number: int) -> int:
        """Return the number to add to the port of the host's peer to get a worker slot's port.

        This is the slot number, unless the workers' ports would collide with another member's port on this host.
        """
        addresses = (self._address, *(self._config.members or {}).values())
        parsed = [host_and_port(address, self._config.transport) for address in addresses]
        if parsed[0] is None:
            return number
        host, own = parsed[0]
        ports = sorted({each.port for each in parsed if each and each.host == host})
        if not any(own < port <= own + number for port in ports):
            return number
        return ports[-1] + SPARE_PORTS * (ports.index(own) + 1) + number - own

    # -- the host's peer -----------------------------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def _host(self, version: int, hosting: trio.CancelScope) -> None:
        with hosting:
            slot, removal = await run_in_thread(self._open_host_slot)
            try:
                while not slot.try_lock():
                    await trio.sleep(TAKEOVER_S)
                    if (peer := self._own_peer()) is not None:
                        await peer.wait_disconnected(self._node_id)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._remove_vacant)
                    if version:
                        nursery.start_soon(self._unblock_upgrade, version)
                    await self._run_unless_removed(removal)
            finally:
                self._release(slot)

    def _release(self, slot: File) -> None:
        """Close slot 0, possibly in another thread, once the stopped peer no longer writes to the data directory."""
        runtime = None if (peer := self.host.runner.stopped_peer) is None else peer.supervisor.current
        if runtime is not None and runtime.driver.persister.abandoned:
            runtime.driver.persister.storage_unused.add_done_callback(lambda _: slot.close())
        else:
            slot.close()

    @property
    def _is_host_needed(self) -> bool:
        """Whether the worker's own peer is open, and may therefore need the host's peer to shut down."""
        return (peer := self._own_peer()) is not None and peer.access.is_open

    @trio.lowlevel.enable_ki_protection
    async def _stop_hosting_when_cancelled(self, hosting: trio.CancelScope, watching: trio.CancelScope) -> None:
        """Stop the host's peer even if the worker is stuck in a disk call, so that it gives up leadership in time."""
        with watching:
            try:
                await trio.sleep_forever()
            finally:
                watching.shield = True
                while not hosting.cancel_called:
                    await trio.sleep(TAKEOVER_S)
                    if not self._is_host_needed:
                        hosting.cancel()

    def _open_host_slot(self) -> tuple[File, RemovalNote]:
        return open_lock(self._directory / "0"), RemovalNote(self._directory.parent)

    async def _run_unless_removed(self, removal: RemovalNote) -> None:
        """Run the host's peer. Raises RemovedError if it is removed, or was removed while another worker ran it."""
        await self._wait_for_directory()
        await run_in_thread(removal.check, self._node_id)
        if self._config.single_host and self._config.address:
            port, control_socket = parse_address(self._config.address).port, self._config.settings.control_socket
            await run_in_thread(remove_host_socket, self._directory.parent, port, control_socket)
        try:
            await self.host.run(trio.TASK_STATUS_IGNORED)
        except RemovedError:
            # Without both members= and join=, a peer that was removed while its host was down fails too. The operator
            # has restarted that host, so the next worker may rejoin.
            if self._host_peer.was_member or (self._config.members and self._config.join):
                with trio.CancelScope(shield=True):
                    await run_in_thread(removal.write)
            raise

    async def _wait_for_directory(self) -> None:
        """Wait until the previous holder of slot 0 has unlocked the data directory.

        The slot can be free first, because a dying process loses its locks one by one. The directory may also
        belong to some other program, so a worker that is still starting gives up after a while, or if it finds the
        host's peer running. Opening it then raises DataDirInUseError.
        """
        settings, began = self._config.settings, trio.current_time()
        limit_s = 0.0 if self._is_connection else STARTING_TIMEOUTS * settings.connect_timeout_s
        had_peer = self._host_peer.was_member
        while await run_in_thread(_is_locked_without_peer, self._directory.parent, settings.control_socket):
            if self._host_peer.was_member and not had_peer:
                return
            waited_s = trio.current_time() - began
            is_serving = (peer := self._own_peer()) is not None and (peer.access.is_open or peer.access.is_waiting)
            if waited_s >= limit_s and not (self._host_peer.was_member or is_serving):
                return
            if waited_s >= settings.shutdown_timeout_s:
                reason = "another process still has the data directory locked; check for a hung or very slow disk"
                self._log.warning("waiting for the disk", data_dir=str(self._directory.parent), reason=reason)
            await trio.sleep(TAKEOVER_S)

    async def _remove_vacant(self) -> None:
        """Periodically remove from the cluster any workers whose slots have stayed unoccupied."""
        vacant: set[int] = set()
        while True:
            await trio.sleep(VACANT_S)
            vacant = {number for number in self._members() if await self._probe(number, remove=number in vacant)}

    async def _unblock_upgrade(self, version: int) -> None:
        """Until the state machine's version is active, remove the workers that block it as soon as they have exited.

        An upgrade is permanent, so this covers only the workers of this process's own server, which has been reloaded.
        Another server may be about to replace its worker with one that runs the old code.
        """
        while True:
            await trio.sleep(UPGRADE_S)
            with contextlib.suppress(ClusterClosedError):  # not open yet
                peer = self.host.open_peer()
                if peer.replica.cluster_settings.versions.machine >= version:
                    return
                blocking = peer.supervisor.driver.settings_keeper.blocking_members()
                for number in self._members():
                    is_blocking = f"{self._node_id}.{number}" in blocking and peer.supervisor.caught_up
                    if is_blocking and await run_in_thread(_has_own_mark, self._directory / str(number)):
                        await self._probe(number, remove=True)

    async def _probe(self, number: int, *, remove: bool) -> bool:
        """Return whether a slot is unoccupied. If it is, optionally try to remove its member."""
        with contextlib.closing(await run_in_thread(open_lock, self._directory / str(number))) as slot:
            if (is_vacant := slot.try_lock()) and remove:
                with contextlib.suppress(ReplikvError):  # retried in the next scan
                    removal = MemberChange(ChangeKind.REMOVE, f"{self._node_id}.{number}")
                    await self.host.open_peer().change_membership([removal], forced=False)
            return is_vacant

    def _members(self) -> list[int]:
        """Return the slot numbers of this host's workers that are cluster members."""
        try:
            members = self.host.open_peer().status().members
        except ClusterClosedError:  # not open yet
            return []
        found = [node_id.rpartition(".") for node_id, member in members.items() if member.role == "learner"]
        return [int(number) for machine, _, number in found if machine == self._node_id and number.isdecimal()]


def open_lock(slot: Path) -> File:
    """Open a slot's lock file, creating it if needed."""
    files = SYSTEM.get().filesystem()
    files.make_directory(slot)
    return files.open(slot / "lock", create=True)


def _server_mark() -> bytes:
    """Return what a worker writes to its slot's lock file, to identify its server, if known. Blocks."""
    # Unrelated programs share the parent 1 under an init system, and the parent 0 in a container.
    server = master_id() or (parent if (parent := os.getppid()) > 1 else "")
    return f"{server:<{MARK_BYTES - 1}}\n".encode()


def _has_own_mark(slot: Path) -> bool:
    """Return whether a slot's last worker belonged to this process's server. Blocks."""
    with contextlib.suppress(OSError), contextlib.closing(open_lock(slot)) as lock:  # Windows cannot read a held lock
        return lock.pread(MARK_BYTES, 0) == (mark := _server_mark()) and not mark.isspace()
    return False


def _is_locked_without_peer(data_dir: Path, control_socket: str) -> bool:
    with contextlib.closing(open_lock(data_dir)) as lock:
        return not lock.try_lock() and not peer_answers(data_dir, control_socket)


def acquire_slot(data_dir: Path, held: contextlib.ExitStack, first: int = 1) -> int:
    """Lock the first free slot, counting from ``first``, and return its number. Closing ``held`` releases the lock.

    Raises DataDirInUseError if locks do not exclude. Taking the next slot instead would make every takeover unsafe.
    """
    for number in itertools.count(first):
        with contextlib.ExitStack() as attempt:
            slot = attempt.enter_context(contextlib.closing(open_lock(data_dir / "workers" / str(number))))
            if try_exclusive_lock(slot):
                with contextlib.suppress(OSError):  # without the mark, an upgrade merely takes longer
                    slot.pwrite(_server_mark(), 0)
                held.enter_context(attempt.pop_all())
                return number
    raise AssertionError


def all_slots_free(data_dir: Path) -> bool:
    """Return whether no worker process holds a slot. Raises DataDirInUseError if locks do not exclude."""
    files, directory = SYSTEM.get().filesystem(), data_dir / "workers"
    for name in fnmatch.filter(files.list_directory(directory) if files.exists(directory) else [], "[1-9]*"):
        with contextlib.closing(open_lock(directory / name)) as slot:
            if not try_exclusive_lock(slot):
                return False
    return True


async def is_taken_over(data_dir: Path) -> bool:
    """Return whether another worker is now running the host's peer, which this process has stopped running."""
    await trio.sleep(4 * TAKEOVER_S)
    with (
        contextlib.suppress(OSError),
        contextlib.closing(await run_in_thread(open_lock, data_dir / "workers" / "0")) as lock,
    ):
        # After a write that outlasted the shutdown, it may be this process that holds slot 0.
        return not lock.try_lock() and not await run_in_thread(all_slots_free, data_dir)
    return False
