"""Peers of several worker processes on one machine that have the same arguments.

Servers such as gunicorn start, replace and end workers as they like. During a reload, new workers start before the old
ones end, and fewer workers may be wanted at any time. So no worker may own the disk and the vote of its machine. Each
machine has two kinds of peers:

-   One peer has the arguments as they are given: the node id, the address, the directory, and usually a vote. Any
    worker can run it beside its own peer. The one with the lock of place 0 does. When that process ends, however it
    ends, the system releases the lock, and another worker continues with the peer's directory.
-   Each worker has a peer of its own, a learner in memory. Its place has a number from 1, which gives its node id and
    its port. A place belongs to the process that holds its lock, so no two processes have the same place. A new worker
    takes the first free place, which usually is that of the worker that it replaces. It revokes the leases that a
    killed worker has held there (``storage/lease_notes.py``).

A learner that does not come back would stay a member for ever. So the worker that runs the peer of the machine removes
the members whose places are free. It holds the lock of the place meanwhile, so that no new worker takes it.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import itertools
from collections.abc import AsyncGenerator, Awaitable, Callable
from pathlib import Path
from typing import Final

import trio

from replikv.cluster.config import ClusterConfig
from replikv.cluster.startup import Startup
from replikv.errors import ClusterClosedError, ConfigurationError, ReplikvError
from replikv.machine.base import StateMachine
from replikv.peer.membership.readiness import HostPeer
from replikv.peer.peer import Peer
from replikv.peer.system import SYSTEM
from replikv.process.exception_groups import sole_error
from replikv.process.threads import run_in_thread
from replikv.raft.membership import ChangeKind, MemberChange
from replikv.storage.filesystem import File
from replikv.storage.lease_notes import LeaseNotes
from replikv.transport.addresses import Address, parse_address
from replikv.transport.base import Transport

__all__ = [
    "HostedPeer",
    "WorkerSlots",
    "acquire_slot",
    "all_slots_free",
    "copy_machine",
    "copy_transport",
    "is_taken_over",
    "open_lock",
]

TAKEOVER_S: Final = 0.05
"""How often a worker tries whether the peer of the machine needs a process, while it has no connection to that peer."""

VACANT_S: Final = 10.0
"""How often free places are looked for. A place that is free twice in a row loses its member, before ``doctor()`` would
report it as missing. A worker that returns later joins again, as every new worker does."""

SPARE_PORTS: Final = 200
"""Ports for the workers of each member whose next ports belong to another member on the same host."""


@dataclasses.dataclass(frozen=True, slots=True)
class HostedPeer:
    """How a worker runs and observes the host's peer."""

    run: Callable[[], Awaitable[None]]
    """Run the host's peer in this process until cancelled."""
    open_peer: Callable[[], Peer]
    """Return the host's peer. Raises ClusterClosedError unless it is running in this process."""
    wait_disconnected: Callable[[str], Awaitable[None]]
    """Wait until the worker's own peer has no connection to the given node."""


class WorkerSlots:
    """The worker slots of one host. Raises ConfigurationError if the host's configuration is incomplete."""

    def __init__(self, config: ClusterConfig) -> None:
        address = config.address or (config.members or {}).get(config.node_id or "", "")
        if config.node_id is None or config.data_dir is None or not address:
            raise ConfigurationError(
                "workers=True needs a node_id, an address and a data_dir, which all workers of this machine share"
            )
        parse_address(address)
        self._config = config
        self._node_id = config.node_id
        self._address = address
        self._directory = Path(config.data_dir).absolute() / "workers"

    @contextlib.asynccontextmanager
    async def work(self, number: int, hosted: HostedPeer) -> AsyncGenerator[Startup]:
        """Work at a place, and run the peer of the machine whenever no other process does.

        The value is for the peer of this worker. The peer of the machine runs until the block has ended, although the
        block is cancelled: it may be the leader that the other one needs for its last steps. If it fails, the block is
        cancelled, and raises its error.
        """
        try:
            async with trio.open_nursery() as nursery:
                hosting = trio.CancelScope(shield=True)
                nursery.start_soon(self._host, hosted, hosting)
                try:
                    notes = await run_in_thread(SYSTEM.get().lease_notes, self._directory / str(number), "")
                    yield self._startup(number, notes)
                finally:
                    hosting.cancel()
        except BaseExceptionGroup as group:
            raise sole_error(group) from None

    def _startup(self, number: int, notes: LeaseNotes) -> Startup:
        """The arguments of the worker with this place."""
        host, shift = self._config, self._shift(number)
        config = ClusterConfig(
            node_id=f"{self._node_id}.{number}",
            address=_shifted(self._address, shift),
            listen=None if host.listen is None else _shifted(host.listen, shift),
            join=tuple(dict.fromkeys([self._address, *(host.members or {}).values(), *host.join])),
            learner=True,
            transport=copy_transport(host.transport),
            machine=host.machine,
            settings=host.settings,
            secret=host.secret,
        )
        return Startup(config, lease_notes=notes, host=HostPeer(self._node_id, self._address))

    def _shift(self, number: int) -> int:
        """By how much the port of a place is higher than that of the machine: by its number, where there is room."""
        host, own = parse_address(self._address)
        ports = sorted(
            {own, *(port for at, port in map(parse_address, (self._config.members or {}).values()) if at == host)}
        )
        if not any(own < port <= own + number for port in ports):
            return number
        return ports[-1] + SPARE_PORTS * (ports.index(own) + 1) + number - own

    # -- the peer of the machine ---------------------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def _host(self, hosted: HostedPeer, hosting: trio.CancelScope) -> None:
        with hosting:
            slot = await run_in_thread(open_lock, self._directory / "0")
            try:
                while not slot.try_lock():
                    await trio.sleep(TAKEOVER_S)
                    await hosted.wait_disconnected(self._node_id)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._remove_vacant, hosted)
                    await hosted.run()
            finally:
                slot.close()

    async def _remove_vacant(self, hosted: HostedPeer) -> None:
        """Remove the members whose places stay free."""
        vacant: set[int] = set()
        while True:
            await trio.sleep(VACANT_S)
            still_vacant = set()
            for number in self._members(hosted):
                slot = await run_in_thread(open_lock, self._directory / str(number))
                try:
                    if not slot.try_lock():
                        continue
                    still_vacant.add(number)
                    if number in vacant:
                        with contextlib.suppress(ReplikvError):  # the next round tries again
                            removal = MemberChange(ChangeKind.REMOVE, f"{self._node_id}.{number}")
                            await hosted.open_peer().change_membership([removal], forced=False)
                finally:
                    slot.close()
            vacant = still_vacant

    def _members(self, hosted: HostedPeer) -> list[int]:
        """The numbers of the workers of this machine that are members."""
        try:
            members = hosted.open_peer().status().members
        except ClusterClosedError:  # not open yet
            return []
        found = [node_id.rpartition(".") for node_id, member in members.items() if member.role == "learner"]
        return [int(number) for machine, _, number in found if machine == self._node_id and number.isdecimal()]


def copy_transport(transport: Transport | None) -> Transport | None:
    """A second transport with the same configuration. Raises ConfigurationError."""
    if transport is not None and not hasattr(transport, "__copy__"):
        raise ConfigurationError(
            f"workers=True needs a second transport for the peer of this machine: give {type(transport).__name__} a"
            " method __copy__, which returns a new one with the same configuration"
        )
    return copy.copy(transport)


def copy_machine(machine: StateMachine | None) -> StateMachine | None:
    """A second machine in the same state. Raises ConfigurationError."""
    try:
        return copy.deepcopy(machine)
    except TypeError as exc:
        raise ConfigurationError(
            f"workers=True needs a second {type(machine).__name__} for the peer of this machine, and copy.deepcopy has"
            f" failed: {exc}; give the class a method __deepcopy__"
        ) from exc


def open_lock(slot: Path) -> File:
    """The lock file of a place."""
    files = SYSTEM.get().filesystem()
    files.make_directory(slot)
    return files.open(slot / "lock", create=True)


def acquire_slot(data_dir: Path, held: contextlib.ExitStack) -> int:
    """Lock the first free place, and return its number. ``held`` gets its lock."""
    for number in itertools.count(1):
        slot = open_lock(data_dir / "workers" / str(number))
        if slot.try_lock():
            held.callback(slot.close)
            return number
        slot.close()
    raise AssertionError


def all_slots_free(data_dir: Path) -> bool:
    """Whether no process has a place."""
    for path in (data_dir / "workers").glob("[1-9]*"):
        with contextlib.closing(open_lock(path)) as slot:
            if not slot.try_lock():
                return False
    return True


async def is_taken_over(data_dir: Path) -> bool:
    """Whether another worker continues with the host's peer, which this process has just stopped."""
    await trio.sleep(4 * TAKEOVER_S)
    with (
        contextlib.suppress(OSError),
        contextlib.closing(await run_in_thread(open_lock, data_dir / "workers" / "0")) as lock,
    ):
        return not lock.try_lock()
    return False


def _shifted(address: str, number: int) -> str:
    """The address with a port that is higher by this number."""
    host, port = parse_address(address, listening=True)
    return str(Address(host, port + number))
