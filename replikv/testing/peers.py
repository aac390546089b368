"""The peers of a cluster in one event loop, with faults: for the tests of an application.

::

    async def test_another_process_takes_over():
        async with Peers(3) as peers:
            leader = await peers.leader()
            async with peers.kill(leader):
                await peers.others(leader)[0].store.put("key", "value")

With pytest, the fixture ``replikv_cluster`` gives such peers to a test.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import string
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from random import Random, SystemRandom
from types import TracebackType
from typing import Final, Self

import trio

from replikv.cluster.cluster import Cluster
from replikv.cluster.config import ClusterConfig
from replikv.cluster.startup import Startup
from replikv.errors import ClusterClosedError
from replikv.machine.base import StateMachine
from replikv.peer.config import PeerConfig
from replikv.peer.peer import Peer
from replikv.peer.persister import Persister
from replikv.peer.supervisor import Supervisor, own_identity
from replikv.peer.system import System
from replikv.process.exception_groups import is_cancellation, sole_error
from replikv.raft.stable import Write
from replikv.settings import Settings
from replikv.storage.base import Storage
from replikv.storage.disk import DiskStorage
from replikv.testing.simulated_disk import SimulatedDisk
from replikv.transport.memory import MemoryNetwork, MemoryTransport

__all__ = ["Peers"]

PEERS_MAX: Final = len(string.ascii_lowercase)
SEEDS: Final = 1_000_000
"""Seeds are drawn below this number, so that they are easy to type."""
SEGMENT_BYTES: Final = 64 * 1024
"""A log segment is filled with zeros before it is used. A short one saves time."""


class Peers(Mapping[str, Cluster]):
    """The peers of one cluster, by node id: ``"a"``, ``"b"``, ``"c"`` and so on.

    Each peer is a :class:`~replikv.Cluster` with a disk in memory. All of them run in the event loop of the caller, and
    are connected by ``network``. They use no thread, no file and no socket, so trio's mock clock works with them. The
    block begins when the peers follow a leader. At its end, all peers and their tasks are killed.

    Args:
        count: how many peers there are.
        seed: determines the election timeouts, the random faults of ``network``, ``random``, and the order in which
            trio runs tasks. By default a new one is drawn.
        settings: the settings of all peers.
        machine: makes the StateMachine of a peer. It is called at each start of a peer.
    """

    def __init__(
        self,
        count: int = 3,
        *,
        seed: int | None = None,
        settings: Settings | None = None,
        machine: Callable[[], StateMachine] | None = None,
    ) -> None:
        if not 1 <= count <= PEERS_MAX:
            raise ValueError(f"count must be between 1 and {PEERS_MAX}, not {count}")
        self.seed = SystemRandom().randrange(SEEDS) if seed is None else seed
        """The same seed repeats a run, if the test makes its own random choices with ``random``."""
        self.random = Random(f"test {self.seed}")  # noqa: S311  # a function of the seed
        """A random generator for the test."""
        self.network = MemoryNetwork(self.seed)
        """The network between the peers, for further faults."""
        self._settings = settings or Settings()
        self._machine = machine
        self._hosts = {node_id: _Host(node_id, self.seed) for node_id in string.ascii_lowercase[:count]}
        self._manager: contextlib.AbstractAsyncContextManager[trio.Nursery] | None = None
        # All peers and their tasks run here. None outside the block.
        self._nursery: trio.Nursery | None = None

    # -- the peers -----------------------------------------------------------------------------------------------------

    def __getitem__(self, node_id: str) -> Cluster:
        """The peer since its last start. If it was killed, using it raises ClusterClosedError."""
        return self._hosts[node_id].current_process()

    def __iter__(self) -> Iterator[str]:
        return iter(self._hosts)

    def __len__(self) -> int:
        return len(self._hosts)

    def others(self, *node_ids: str) -> list[Cluster]:
        """The running peers except these."""
        return [self[node_id] for node_id in self._running() if node_id not in node_ids]

    def _running(self) -> list[str]:
        return [node_id for node_id, host in self._hosts.items() if host.is_running]

    async def leader(self) -> str:
        """Wait until a majority of the peers follows a leader that it can reach, and return the leader's node id."""
        while True:
            running = self._running()
            followed = {node_id: self[node_id].status().leader for node_id in running}
            for leader in running:
                followers = [node_id for node_id in running if followed[node_id] == leader]
                reached = [node_id for node_id in followers if self._are_connected(leader, node_id)]
                if self[leader].is_leader and 2 * len(reached) > len(self):
                    await trio.lowlevel.checkpoint()
                    return leader
            await trio.sleep(self._settings.heartbeat_interval_s)

    def _are_connected(self, one: str, other: str) -> bool:
        return self.network.reaches(one, other) and self.network.reaches(other, one)

    def start_soon(self, node_id: str, function: Callable[..., Awaitable[object]], *args: object) -> None:
        """Run ``function(cluster, *args)`` as the application in the process of a peer: a kill ends it, too.

        An exception of the function is raised by the block of the peers, unless the peer was killed before.
        """
        process = self._hosts[node_id].current_process()
        if self._nursery is None or not process.is_open:
            raise ClusterClosedError(f"{node_id} is not running: start it again first")
        self._nursery.start_soon(process.run_task, function, args)

    # -- faults --------------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def partition(self, *groups: Collection[str]) -> Iterator[None]:
        """Cut the connections between groups of peers during a block.

        ``partition("a")`` isolates a from all others, and ``partition("ab", "cd")`` separates these two groups. Peers
        that are not named form another group.
        """
        named = frozenset(itertools.chain(*groups))
        if unknown := named - self.keys():
            raise ValueError(f"there are no peers {sorted(unknown)}: the peers are {', '.join(self)}")
        with self.network.partitioned(*groups, self.keys() - named):
            yield

    @contextlib.asynccontextmanager
    async def kill(self, *node_ids: str) -> AsyncIterator[None]:
        """End peers as ``kill -9`` does, and start them again at the end of the block, unless :meth:`start` has.

        A killed peer sends nothing more: it neither hands leadership over nor revokes leases. Its disk is kept. The
        tasks of :meth:`start_soon` are cancelled, and not started again. Their clean-up runs, but cannot reach the
        cluster.
        """
        for node_id in node_ids:
            with self.partition(node_id):
                await self._hosts[node_id].current_process().kill()
        try:
            yield
        finally:
            await self._start_all(node_ids)

    @contextlib.asynccontextmanager
    async def stop(self, *node_ids: str) -> AsyncIterator[None]:
        """Stop peers in good order, one after the other, and start them again at the end of the block, as :meth:`kill`.

        The tasks of :meth:`start_soon` are cancelled first, and can still use the cluster in their clean-up.
        """
        for node_id in node_ids:
            await self._hosts[node_id].current_process().stop()
        try:
            yield
        finally:
            await self._start_all(node_ids)

    @contextlib.contextmanager
    def slow_disk(self, node_id: str, write_s: float) -> Iterator[None]:
        """Let each write to the disk of a peer take so many seconds during a block; ``math.inf`` lets it hang."""
        host = self._hosts[node_id]
        before = host.write_s
        host.set_write_s(write_s)
        try:
            yield
        finally:
            host.set_write_s(before)

    # -- start and end -------------------------------------------------------------------------------------------------

    async def start(self, node_id: str) -> Cluster:
        """Start a peer that was killed or shut down, with the data on its disk. Does nothing if it is running."""
        assert self._nursery is not None, "use the peers inside their 'async with' block"
        host = self._hosts[node_id]
        if not host.is_running:
            config = ClusterConfig(
                node_id=node_id,
                members={member: member for member in self},
                transport=MemoryTransport(self.network),
                machine=None if self._machine is None else self._machine(),
                settings=self._settings,
            )
            host.process = _Process(host, config)
            await self._nursery.start(host.process.run)
        return self[node_id]

    async def _start_all(self, node_ids: Iterable[str]) -> None:
        """Start peers at the same time: a peer that starts asks the others."""
        try:
            async with trio.open_nursery() as nursery:
                for node_id in node_ids:
                    nursery.start_soon(self.start, node_id)
        except BaseExceptionGroup as group:
            raise sole_error(group) from None

    @trio.lowlevel.enable_ki_protection
    async def __aenter__(self) -> Self:
        _seed_scheduler(self.seed)
        self._manager = trio.open_nursery()
        self._nursery = await self._manager.__aenter__()
        try:
            await self._start_all(self)
            for cluster in self.values():
                await cluster.wait_leader()
        except BaseException as exc:
            await self.__aexit__(type(exc), exc, exc.__traceback__)
            raise
        return self

    @trio.lowlevel.enable_ki_protection
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        assert self._nursery is not None
        assert self._manager is not None
        for host in self._hosts.values():
            if host.process is not None:
                host.process.killed = True
        self._nursery.cancel_scope.cancel()
        try:
            if isinstance(error, trio.Cancelled):
                return bool(await self._manager.__aexit__(kind, error, traceback))
            await self._manager.__aexit__(None, None, None)  # it would wrap other errors in a group
        except BaseExceptionGroup as group:
            raise sole_error(group) from (None if error is None or is_cancellation(error) else error)
        return False


class _Host:
    """The machine of a peer: what is left when its process ends."""

    def __init__(self, node_id: str, seed: int) -> None:
        self.node_id = node_id
        self.random = Random(f"peer {node_id} of {seed}")  # noqa: S311  # a function of the seed
        self.disk = SimulatedDisk(Random(self.random.getrandbits(64)))  # noqa: S311  # likewise
        self.leases: dict[int, None] = {}
        """The leases that blocks of the process hold, as the file ``leases`` of a data directory has them."""
        self.process: _Process | None = None
        """The newest process."""
        self.write_s = 0.0
        """How long a write to the disk takes."""
        self.write_s_changed = trio.Event()

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.is_open

    def current_process(self) -> _Process:
        if self.process is None:
            raise RuntimeError("the peers have not started yet: use them inside their 'async with' block")
        return self.process

    def set_write_s(self, write_s: float) -> None:
        self.write_s = write_s
        self.write_s_changed.set()
        self.write_s_changed = trio.Event()


class _Process(Cluster):
    """One process of a peer. It can be killed."""

    def __init__(self, host: _Host, config: ClusterConfig) -> None:
        super().__init__(host.node_id, machine=config.machine, settings=config.settings)
        self.host = host
        self.killed = False
        self._startup = _Startup(host, config)
        # The tasks of the application, each with the event of its end.
        self._tasks: dict[trio.CancelScope, trio.Event] = {}

    @property
    def is_open(self) -> bool:
        return self._peer is not None

    async def kill(self) -> None:
        """End the process, and return when it has ended. Tasks that clean up are not waited for."""
        self.killed = True
        for scope in self._tasks:
            scope.cancel()
        await self.shutdown()
        self.host.disk.kill()

    async def stop(self) -> None:
        """End the tasks of the application, then the peer."""
        tasks = dict(self._tasks)
        for scope in tasks:
            scope.cancel()
        for ended in tasks.values():
            await ended.wait()
        await self.shutdown()

    async def run_task(self, function: Callable[..., Awaitable[object]], arguments: tuple[object, ...]) -> None:
        """Run a task of the application in this process. Errors after a kill have no effect."""
        scope = trio.CancelScope()
        ended = self._tasks[scope] = trio.Event()
        try:
            with scope:
                await function(self, *arguments)
        except Exception:
            if not self.killed:
                raise
        finally:
            del self._tasks[scope]
            ended.set()


class _Startup(Startup):
    """Opens the disk of the host instead of a directory."""

    def __init__(self, host: _Host, config: ClusterConfig) -> None:
        super().__init__(config)
        self._host = host

    async def open_storage(self) -> Storage:
        """The storage; initialized."""
        storage = _Storage(self._host)
        if storage.identity is None:
            self._initialize(storage)
        return storage

    def make_peer(self, storage: Storage) -> Peer:
        """The peer with this storage."""
        assert isinstance(storage, _Storage)
        assert self._transport is not None
        config = PeerConfig(
            settings=self._config.settings, listen=own_identity(storage).listen, addresses=self._config.other_addresses
        )
        system = System(
            random=lambda: Random(self._host.random.getrandbits(64)),  # noqa: S311  # a function of the seed
            persister=_Persister,
        )
        return _Peer(_Supervisor(storage, self._transport, config, machine=self._config.machine, system=system))


class _Storage(DiskStorage):
    """The files on the disk in memory. Calls run in the event loop, because a mock clock does not wait for threads."""

    blocking = False

    def __init__(self, host: _Host) -> None:
        self.host = host
        super().__init__("/data", segment_bytes=SEGMENT_BYTES, filesystem=host.disk, prepare_ahead=False)


class _Supervisor(Supervisor):
    """Skips the graceful shutdown if the process was killed."""

    storage: _Storage

    async def _shut_down(self) -> None:
        host = self.storage.host
        if host.current_process().killed:
            self.lease_holders.abort()
            await self.lease_holders.cancel_all(-math.inf)
            return
        await super()._shut_down()
        host.leases.clear()


class _Peer(Peer):
    """Keeps its lease notes in the simulated host instead of a file."""

    def __init__(self, supervisor: _Supervisor) -> None:
        super().__init__(supervisor)
        self._host = supervisor.storage.host
        self._orphaned_leases = tuple(self._host.leases)

    async def hold_lease(self, lease: int) -> None:
        """As :meth:`Replicator.hold_lease`."""
        self._host.leases[lease] = None

    def lease_revoked(self, lease: int) -> None:
        """As :meth:`Replicator.lease_revoked`."""
        self._host.leases.pop(lease, None)

    @property
    def orphaned_leases(self) -> tuple[int, ...]:
        """The leases that the killed process has not revoked."""
        return self._orphaned_leases


class _Persister(Persister):
    """Writes in the event loop. Each write takes the time of its disk, by trio's clock."""

    _storage: _Storage

    def __init__(self, storage: _Storage, wake: Callable[[], None], shutdown_timeout_s: float) -> None:
        super().__init__(storage, wake, shutdown_timeout_s)
        self._writes: list[Write] = []
        self._more = trio.Event()

    def submit(self, write: Write) -> None:
        """Queue a write. A disk without delay completes it at once."""
        if not self.outstanding and (not self._storage.host.write_s or not write.must_sync):
            super().submit(write)
            return
        self.outstanding += 1
        self._writes.append(write)
        self._more.set()

    @trio.lowlevel.enable_ki_protection
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Write until cancelled. Then complete the writes in the queue, unless the process was killed."""
        task_status.started()
        try:
            while True:
                await self._more.wait()
                await self._wait_for_disk()
                self._write_all()
        except trio.Cancelled:
            if not self._storage.host.current_process().killed:
                self._write_all()
            raise

    async def _wait_for_disk(self) -> None:
        began, host = trio.current_time(), self._storage.host
        while trio.current_time() < began + host.write_s:
            with trio.move_on_at(began + host.write_s):
                await host.write_s_changed.wait()

    def _write_all(self) -> None:
        batch, self._writes, self._more = self._writes, [], trio.Event()
        if durable := [write for write in batch if write.must_sync]:
            self._storage.write(durable)
        self._complete(batch)


def _seed_scheduler(seed: int) -> None:
    """Let trio run its tasks in an order that depends on the seed. Otherwise a failure could not be repeated."""
    # Trio has no public names for this. Hypothesis uses the same ones.
    with contextlib.suppress(AttributeError):
        trio._core._run._r.seed(seed)
        trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING = True  # type: ignore[misc]
