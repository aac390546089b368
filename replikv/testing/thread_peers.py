"""The peers of a cluster in a thread of their own, for the tests of programs on asyncio and on threads.

::

    with ThreadPeers(3) as peers:
        with peers.partition("a"):
            peers["b"].store.put("key", "value")

``peers.aio`` has the same peers for asyncio. Time is real here: a mock clock does not wait for other threads.
"""

from __future__ import annotations

import abc
import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial
from random import Random
from types import TracebackType
from typing import Final, Generic, Self, TypeVar

import replikv
from replikv import Settings, StateMachine, aio, blocking
from replikv.aio.calls import AsyncioBlock
from replikv.aio.calls import Caller as AsyncioCaller
from replikv.blocking.calls import Caller, ThreadBlock
from replikv.testing.peers import Peers

__all__ = ["AsyncioPeers", "ThreadPeers"]

QUICK: Final = Settings(heartbeat_interval_s=0.05, election_timeout_s=0.5)
"""Tests wait for elections in real time. A machine that is busy still keeps these times."""

ClusterT = TypeVar("ClusterT")
ContextT = TypeVar("ContextT")


class _WrappedPeers(Mapping[str, ClusterT], Generic[ClusterT, ContextT]):
    """The peers, by node id. All faults are blocks, with the arguments of :class:`~replikv.testing.peers.Peers`."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers

    @property
    def seed(self) -> int:
        """The seed of the election timeouts and of ``random``. In real time, it does not repeat a run exactly."""
        return self._peers.seed

    @property
    def random(self) -> Random:
        """A random generator for the test."""
        return self._peers.random

    def __getitem__(self, node_id: str) -> ClusterT:
        """The peer since its last start. If it was killed, using it raises ClusterClosedError."""
        return self._wrap_cluster(self._peers[node_id])

    def __iter__(self) -> Iterator[str]:
        return iter(self._peers)

    def __len__(self) -> int:
        return len(self._peers)

    def partition(self, *groups: Collection[str]) -> ContextT:
        """Cut the connections between groups of peers during a block."""
        return self._wrap_context(lambda: _as_async(self._peers.partition(*groups)))

    def slow_disk(self, node_id: str, write_s: float) -> ContextT:
        """Let each write to the disk of a peer take so many seconds during a block; ``math.inf`` lets it hang."""
        return self._wrap_context(lambda: _as_async(self._peers.slow_disk(node_id, write_s)))

    def kill(self, *node_ids: str) -> ContextT:
        """End peers as ``kill -9`` does, and start them again at the end of the block. Stop your own tasks yourself."""
        return self._wrap_context(partial(self._peers.kill, *node_ids))

    def stop(self, *node_ids: str) -> ContextT:
        """Stop peers in good order, and start them again at the end of the block. Stop your own tasks before."""
        return self._wrap_context(partial(self._peers.stop, *node_ids))

    @abc.abstractmethod
    def _wrap_cluster(self, cluster: replikv.Cluster) -> ClusterT:
        """The face of a peer."""

    @abc.abstractmethod
    def _wrap_context(self, manager: Callable[[], AbstractAsyncContextManager[None]]) -> ContextT:
        """The face of a block."""


class ThreadPeers(_WrappedPeers[blocking.Cluster, AbstractContextManager[None]]):
    """The peers as :class:`replikv.blocking.Cluster`. The arguments are those of Peers."""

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
        """The same peers for a program on asyncio."""

    def leader(self) -> str:
        """Wait until a majority of the peers follows one leader, and return its node id."""
        leader: str = self._caller.call(None, self._peers.leader)
        return leader

    def start(self, node_id: str) -> blocking.Cluster:
        """Start a peer that was killed or stopped, before the end of that block."""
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
    """The peers as :class:`replikv.aio.Cluster`. Every fault is an ``async with`` block."""

    def __init__(self, peers: Peers) -> None:
        super().__init__(peers)
        self._caller: AsyncioCaller | None = None

    def _open_caller(self) -> AsyncioCaller:
        """The way from the loop of the test. It begins with the first call, because a fixture has no loop."""
        if self._caller is None:
            caller = AsyncioCaller()
            caller.open()
            self._caller = caller
        return self._caller

    def close(self) -> None:
        """The peers have ended."""
        if self._caller is not None:
            self._caller.close(self._caller.callback_mailbox())

    async def leader(self) -> str:
        """Wait until a majority of the peers follows one leader, and return its node id."""
        leader: str = await self._open_caller().call(self._peers.leader)
        return leader

    async def start(self, node_id: str) -> aio.Cluster:
        """Start a peer that was killed or stopped, before the end of that block."""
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
