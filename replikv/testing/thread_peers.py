"""Runs all peers of a cluster in a background thread, for testing asyncio and threaded programs.

::

    with ThreadPeers(3) as peers:
        with peers.partition("a"):
            peers["b"].store.put("key", "value")

``peers.aio`` exposes the same peers to asyncio code. These peers run in real time, because a mock clock does not wait
for other threads.
"""

import abc
import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial
from random import Random
from types import TracebackType
from typing import Final, Self

import replikv
from replikv import Settings, StateMachine, aio, blocking
from replikv.aio.calls import AsyncioBlock
from replikv.aio.calls import Caller as AsyncioCaller
from replikv.blocking.calls import Caller, ThreadBlock
from replikv.testing.peers import Peers

__all__ = ["AsyncioPeers", "ThreadPeers"]

QUICK: Final = Settings(heartbeat_interval_s=0.05, election_timeout_s=0.5)
"""Settings with short timeouts, because these tests wait for elections in real time. The timeouts are still long enough
for a busy host."""


class _WrappedPeers[ClusterT, ContextT](Mapping[str, ClusterT]):
    """The peers, keyed by node id.

    Each fault is a context manager that takes the same arguments as in :class:`~replikv.testing.peers.Peers`.
    """

    def __init__(self, peers: Peers) -> None:
        self._peers = peers

    @property
    def seed(self) -> int:
        """The seed for election timeouts and ``random``. Runs use real time, so they are not exactly reproducible."""
        return self._peers.seed

    @property
    def random(self) -> Random:
        """A seeded random number generator for the test to use."""
        return self._peers.random

    def __getitem__(self, node_id: str) -> ClusterT:
        """Return the peer's most recently started instance. If it was killed, using it raises ClusterClosedError."""
        return self._wrap_cluster(self._peers[node_id])

    def __iter__(self) -> Iterator[str]:
        return iter(self._peers)

    def __len__(self) -> int:
        return len(self._peers)

    def partition(self, *groups: Collection[str]) -> ContextT:
        """Return a context manager that partitions the network into these groups of peers."""
        return self._wrap_context(lambda: _as_async(self._peers.partition(*groups)))

    def slow_disk(self, node_id: str, write_s: float) -> ContextT:
        """Return a context manager that makes a peer's disk writes take ``write_s`` seconds (``math.inf`` to hang)."""
        return self._wrap_context(lambda: _as_async(self._peers.slow_disk(node_id, write_s)))

    def kill(self, *node_ids: str) -> ContextT:
        """Return a context manager that kills peers as if by ``kill -9`` and restarts them on exit.

        You are responsible for stopping your own tasks.
        """
        return self._wrap_context(partial(self._peers.kill, *node_ids))

    def stop(self, *node_ids: str) -> ContextT:
        """Return a context manager that shuts peers down gracefully and restarts them on exit.

        Stop your own tasks first.
        """
        return self._wrap_context(partial(self._peers.stop, *node_ids))

    @abc.abstractmethod
    def _wrap_cluster(self, cluster: replikv.Cluster) -> ClusterT:
        """Wrap a trio Cluster for the API (blocking or asyncio) that this class exposes."""

    @abc.abstractmethod
    def _wrap_context(self, manager: Callable[[], AbstractAsyncContextManager[None]]) -> ContextT:
        """Wrap a trio context manager for the API (blocking or asyncio) that this class exposes."""


class ThreadPeers(_WrappedPeers[blocking.Cluster, AbstractContextManager[None]]):
    """Test peers exposed as :class:`replikv.blocking.Cluster` objects. Takes the same arguments as Peers."""

    def __init__(
        self,
        count: int = 3,
        *,
        seed: int | None = None,
        settings: Settings = QUICK,
        machine: Callable[[], StateMachine] | None = None,
    ) -> None:
        super().__init__(Peers(count, seed=seed, settings=settings, machine=machine))
        self._caller = Caller(settings)
        self._entered: ThreadBlock[Peers] = ThreadBlock(self._caller, None, lambda: self._peers)
        self.aio: Final = AsyncioPeers(self._peers)
        """The same peers, for use from asyncio."""

    def leader(self) -> str:
        """Wait until a majority of the peers follow the same leader, and return its node id."""
        leader: str = self._caller.call(None, self._peers.leader)
        return leader

    def start(self, node_id: str) -> blocking.Cluster:
        """Restart a killed or stopped peer without waiting for the ``kill`` or ``stop`` context manager to exit."""
        self._caller.call(None, self._peers.start, (node_id,))
        return self[node_id]

    def __enter__(self) -> Self:
        self._caller.open()
        try:
            self._entered.__enter__()
        except BaseException:
            self._caller.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        try:
            return self._entered.__exit__(kind, error, traceback)
        finally:
            self.aio.close()
            self._caller.close()

    def _wrap_cluster(self, cluster: replikv.Cluster) -> blocking.Cluster:
        return blocking.Cluster._from_trio(cluster, self._caller)

    def _wrap_context(self, manager: Callable[[], AbstractAsyncContextManager[None]]) -> AbstractContextManager[None]:
        return ThreadBlock(self._caller, None, manager)


class AsyncioPeers(_WrappedPeers[aio.Cluster, AbstractAsyncContextManager[None]]):
    """Test peers exposed as :class:`replikv.aio.Cluster` objects. Each fault is an async context manager."""

    def __init__(self, peers: Peers) -> None:
        super().__init__(peers)
        self._caller: AsyncioCaller | None = None

    def _open_caller(self) -> AsyncioCaller:
        """Return the bridge that carries calls from the test's asyncio event loop to the peers' thread.

        The bridge is opened on first use, because no event loop is running yet when the fixture is set up.
        """
        if self._caller is None:
            caller = AsyncioCaller()
            caller.open()
            self._caller = caller
        return self._caller

    def close(self) -> None:
        """Close the bridge between the test's event loop and the peers' thread, once the peers have stopped."""
        if self._caller is not None:
            self._caller.close(self._caller.callback_mailbox())

    async def leader(self) -> str:
        """Wait until a majority of the peers follow the same leader, and return its node id."""
        leader: str = await self._open_caller().call(self._peers.leader)
        return leader

    async def start(self, node_id: str) -> aio.Cluster:
        """Restart a killed or stopped peer without waiting for the ``kill`` or ``stop`` context manager to exit."""
        await self._open_caller().call(self._peers.start, (node_id,))
        return self[node_id]

    def _wrap_cluster(self, cluster: replikv.Cluster) -> aio.Cluster:
        return aio.Cluster._from_trio(cluster, self._open_caller())

    def _wrap_context(
        self, manager: Callable[[], AbstractAsyncContextManager[None]]
    ) -> AbstractAsyncContextManager[None]:
        return AsyncioBlock(self._open_caller(), manager)


@contextlib.asynccontextmanager
async def _as_async(manager: AbstractContextManager[None]) -> AsyncIterator[None]:
    with manager:
        yield
