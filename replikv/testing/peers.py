"""Runs all peers of a cluster in one event loop, with fault injection, for testing applications.

::

    async def test_another_process_takes_over():
        async with Peers(3) as peers:
            leader = await peers.leader()
            async with peers.kill(leader):
                await peers.others(leader)[0].store.put("key", "value")

With pytest, use the ``replikv_cluster`` fixture to get these peers.
"""

import contextlib
import itertools
import math
import string
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from random import Random, SystemRandom
from types import TracebackType
from typing import Final, Self

import trio

from replikv.cluster.base import ClusterBase
from replikv.cluster.cluster import Cluster, new_host
from replikv.cluster.config import ClusterConfig
from replikv.cluster.instances import created, instances
from replikv.cluster.runner import Runner
from replikv.cluster.startup import Startup
from replikv.errors import ClusterClosedError
from replikv.machine.base import StateMachine
from replikv.peer.config import Hooks, PeerConfig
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
"""The upper bound for random seeds, which keeps them easy to type."""
SEGMENT_BYTES: Final = 64 * 1024
"""Log segments are zero-filled before use, so small segments make tests faster."""


class Peers(Mapping[str, Cluster]):
    """The peers of a test cluster, as a mapping keyed by node id (``"a"``, ``"b"``, ``"c"`` and so on).

    Each peer is a :class:`~replikv.Cluster` with an in-memory disk. All peers run in the caller's event loop and are
    connected by ``network``. They use no threads, files or sockets, so they work with trio's mock clock. Entering the
    ``async with`` block waits until the peers have a leader. On exit, all peers and their tasks are killed.

    Args:
        count: the number of peers.
        seed: determines the election timeouts, the random faults in ``network``, the values from ``random``, and the
            order in which trio runs tasks. Chosen at random by default.
        settings: the settings for all peers.
        machine: a factory for each peer's StateMachine. It is called every time a peer starts.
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
        """The seed. Reusing it reproduces a run, as long as the test uses ``self.random`` for its random choices."""
        self.random = Random(f"test {self.seed}")  # noqa: S311  # must be reproducible from the seed
        """A seeded random number generator for the test to use."""
        self.network = MemoryNetwork(self.seed)
        """The network between the peers. Use it to inject other kinds of faults."""
        self._settings = settings or Settings()
        self._machine = machine
        self._hosts = {node_id: _Host(node_id, self.seed) for node_id in string.ascii_lowercase[:count]}
        self._manager: contextlib.AbstractAsyncContextManager[trio.Nursery] | None = None
        # The nursery for all peers and their tasks. None outside the ``async with`` block.
        self._nursery: trio.Nursery | None = None

    # -- the peers -----------------------------------------------------------------------------------------------------

    def __getitem__(self, node_id: str) -> Cluster:
        """Return the peer's most recently started instance. If it was killed, using it raises ClusterClosedError."""
        return self._hosts[node_id].current_process()

    def __iter__(self) -> Iterator[str]:
        return iter(self._hosts)

    def __len__(self) -> int:
        return len(self._hosts)

    def others(self, *node_ids: str) -> list[Cluster]:
        """Return all running peers except the given ones."""
        return [self[node_id] for node_id in self._running() if node_id not in node_ids]

    def _running(self) -> list[str]:
        return [node_id for node_id, host in self._hosts.items() if host.is_running]

    async def leader(self) -> str:
        """Wait until a majority of the peers follow a leader that they can reach, and return the leader's node id."""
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
        """Run ``function(cluster, *args)`` as an application task on a peer. Killing the peer cancels the task.

        An exception from the function propagates out of the ``async with Peers(...)`` block, unless the peer had
        already been killed.
        """
        process = self._hosts[node_id].current_process()
        if self._nursery is None or not process.is_open:
            raise ClusterClosedError(f"{node_id} is not running; restart it first")
        self._nursery.start_soon(process.run_task, function, args)

    # -- faults --------------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def partition(self, *groups: Collection[str]) -> Iterator[None]:
        """Partition the network into groups of peers for the duration of the ``with`` block.

        ``partition("a")`` isolates peer a from all others, and ``partition("ab", "cd")`` separates those two groups.
        Any peers that are not listed form one additional group.
        """
        named = frozenset(itertools.chain(*groups))
        if unknown := named - self.keys():
            raise ValueError(f"unknown peers {sorted(unknown)}; the peers are {', '.join(self)}")
        with self.network.partitioned(*groups, self.keys() - named):
            yield

    @contextlib.asynccontextmanager
    async def kill(self, *node_ids: str) -> AsyncIterator[None]:
        """Kill peers as if by ``kill -9``, and restart them when the ``async with`` block exits.

        Peers that were already restarted with :meth:`start` are left running.

        A killed peer sends no further messages, so it neither transfers leadership nor revokes its leases. Its disk is
        preserved. Tasks started with :meth:`start_soon` are cancelled and are not restarted. Their cleanup code runs,
        but cannot reach the cluster.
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
        """Shut peers down gracefully, one at a time, and restart them on exit, as :meth:`kill` does.

        Tasks started with :meth:`start_soon` are cancelled first, so their cleanup code can still use the cluster.
        """
        for node_id in node_ids:
            await self._hosts[node_id].current_process().stop()
        try:
            yield
        finally:
            await self._start_all(node_ids)

    @contextlib.contextmanager
    def slow_disk(self, node_id: str, write_s: float) -> Iterator[None]:
        """Make each of a peer's disk writes take ``write_s`` seconds within the ``with`` block.

        Pass ``math.inf`` to make writes hang.
        """
        host = self._hosts[node_id]
        before = host.write_s
        host.set_write_s(write_s)
        try:
            yield
        finally:
            host.set_write_s(before)

    # -- startup and shutdown ------------------------------------------------------------------------------------------

    async def start(self, node_id: str) -> Cluster:
        """Restart a killed or stopped peer from the data on its disk. Does nothing if the peer is already running."""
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
        """Start the peers concurrently, because each one queries the others during startup."""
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
    ) -> bool | None:  # a plain bool would tell type checkers that exceptions may be suppressed
        assert self._nursery is not None
        assert self._manager is not None
        for host in self._hosts.values():
            if host.process is not None:
                host.process.killed = True
        self._nursery.cancel_scope.cancel()
        try:
            if isinstance(error, trio.Cancelled):
                return bool(await self._manager.__aexit__(kind, error, traceback))
            # Do not pass other errors to the nursery, which would wrap them in an exception group.
            await self._manager.__aexit__(None, None, None)
        except BaseExceptionGroup as group:
            raise sole_error(group) from (None if error is None or is_cancellation(error) else error)
        return False


class _Host:
    """A peer's simulated host, which holds the state that outlives the peer's process."""

    def __init__(self, node_id: str, seed: int) -> None:
        self.node_id = node_id
        self.random = Random(f"peer {node_id} of {seed}")  # noqa: S311  # must be reproducible
        self.disk = SimulatedDisk(Random(self.random.getrandbits(64)))  # noqa: S311  # likewise
        self.leases: dict[int, None] = {}
        """The IDs of the leases that the process holds through context managers.

        A real peer records these IDs in the ``leases`` file of its data directory."""
        self.process: _Process | None = None
        """The most recently started process."""
        self.write_s = 0.0
        """How long a write to the disk takes."""
        self.write_s_changed = trio.Event()

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.is_open

    def current_process(self) -> _Process:
        if self.process is None:
            raise RuntimeError("the peers have not started yet; use them inside their 'async with' block")
        return self.process

    def set_write_s(self, write_s: float) -> None:
        self.write_s = write_s
        self.write_s_changed.set()
        self.write_s_changed = trio.Event()


class _Process(Cluster):
    """A simulated process that runs a peer and can be killed."""

    def __init__(self, host: _Host, config: ClusterConfig) -> None:
        own = ClusterConfig(node_id=host.node_id, machine=config.machine, settings=config.settings)
        ClusterBase.__init__(self, partial(Runner, own, self, new_host, startup=_Startup(host, config)))
        created(self)
        instances.discard(self)  # not one of the application's clusters
        self.host = host
        self.killed = False
        # Maps each application task's cancel scope to an event that is set when the task finishes.
        self._tasks: dict[trio.CancelScope, trio.Event] = {}

    @property
    def is_open(self) -> bool:
        return self._runner.peer is not None

    async def kill(self) -> None:
        """Kill the process and wait for it to stop, without waiting for application tasks to finish their cleanup."""
        self.killed = True
        for scope in self._tasks:
            scope.cancel()
        await self.shutdown()
        self.host.disk.kill()

    async def stop(self) -> None:
        """Cancel the application's tasks, wait for them, then shut down the peer."""
        tasks = dict(self._tasks)
        for scope in tasks:
            scope.cancel()
        for ended in tasks.values():
            await ended.wait()
        await self.shutdown()

    async def run_task(self, function: Callable[..., Awaitable[object]], arguments: tuple[object, ...]) -> None:
        """Run an application task in this process. Exceptions raised after the process is killed are ignored."""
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
    """Opens the host's simulated disk instead of a real data directory."""

    def __init__(self, host: _Host, config: ClusterConfig) -> None:
        super().__init__(config)
        self._host = host

    async def open_storage(self, **_: bool) -> Storage:
        """Open the storage, initializing it if necessary."""
        storage = _Storage(self._host)
        if storage.identity is None:
            self._initialize(storage)
        return storage

    def make_peer(self, storage: Storage, hooks: Hooks, **_: bool) -> Peer:
        """Create a peer that uses this storage."""
        assert isinstance(storage, _Storage)
        assert self._transport is not None
        listen, addresses = own_identity(storage).listen, self._config.other_addresses
        config = PeerConfig(settings=self._config.settings, listen=listen, hooks=hooks, addresses=addresses)
        system = System(
            random=lambda: Random(self._host.random.getrandbits(64)),  # noqa: S311  # must be reproducible
            persister=_Persister,
        )
        return _Peer(_Supervisor(storage, self._transport, config, machine=self._config.machine, system=system))


class _Storage(DiskStorage):
    """Storage on the in-memory disk. Calls run in the event loop, because a mock clock does not wait for threads."""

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
    """A peer that records its leases on the simulated host instead of in a file."""

    def __init__(self, supervisor: _Supervisor) -> None:
        super().__init__(supervisor)
        self._host = supervisor.storage.host
        self._orphaned_leases = tuple(self._host.leases)

    async def hold_lease(self, lease: int) -> None:
        """Implement :meth:`Replicator.hold_lease`."""
        self._host.leases[lease] = None

    def lease_revoked(self, lease: int) -> None:
        """Implement :meth:`Replicator.lease_revoked`."""
        self._host.leases.pop(lease, None)

    @property
    def orphaned_leases(self) -> tuple[int, ...]:
        """The leases that the killed process did not revoke."""
        return self._orphaned_leases


class _Persister(Persister):
    """A persister that writes in the event loop and simulates disk latency using trio's clock."""

    _storage: _Storage

    def __init__(self, storage: _Storage, wake: Callable[[], None], shutdown_timeout_s: float) -> None:
        super().__init__(storage, wake, shutdown_timeout_s)
        self._writes: list[Write] = []
        self._more = trio.Event()

    def submit(self, write: Write) -> None:
        """Queue a write. If the disk has no latency, the write completes immediately."""
        if not self.outstanding and (not self._storage.host.write_s or not write.must_sync):
            super().submit(write)
            return
        self.outstanding += 1
        self._writes.append(write)
        self._more.set()

    @trio.lowlevel.enable_ki_protection
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Process writes until cancelled, then flush the queued writes unless the process was killed."""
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
    """Seed trio's scheduler so that tasks run in a deterministic order and failures are reproducible."""
    # Trio has no public API for this. Hypothesis relies on the same private names.
    with contextlib.suppress(AttributeError):
        trio._core._run._r.seed(seed)
        trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING = True  # type: ignore[misc]
