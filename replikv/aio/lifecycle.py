"""How a cluster begins and ends in a program on asyncio."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Never, Self, TypeVar, cast

import replikv
from replikv.aio.base import Wrapper
from replikv.aio.calls import AsyncioBlock, Caller, Mailbox, check_asyncio
from replikv.aio.store import Store
from replikv.bridge.entries import OpenBlocks
from replikv.bridge.runs import SharedRun, shut_down_all
from replikv.errors import ClusterClosedError
from replikv.process.logs import get_logger
from replikv.process.loop_thread import asyncio_task
from replikv.store.leadership import LeadershipRound

if TYPE_CHECKING:
    from replikv.aio.cluster import Cluster, Leadership
    from replikv.aio.recipes import Lock

__all__ = ["ClusterBase"]

T = TypeVar("T")


class ClusterBase(Wrapper[replikv.Cluster]):
    """The base of ``Cluster``: the peer runs in a thread of its own."""

    __slots__ = ("_awaited_task", "_blocks", "_peer_task", "_run")

    def __init__(self, wrapped: replikv.Cluster, caller: Caller | None = None) -> None:
        super().__init__(caller or Caller(wrapped._settings), wrapped)
        self._run = SharedRun(wrapped, "await Cluster.shutdown_all()")
        self._blocks: OpenBlocks[AsyncioBlock[object]] = OpenBlocks()
        # The task that runs the peer, after ``start``.
        self._peer_task: asyncio.Task[None] | None = None
        # The last one whose end ``run`` has reported, or will: the next call starts anew.
        self._awaited_task: asyncio.Task[None] | None = None

    @classmethod
    def _from_trio(cls, wrapped: replikv.Cluster, caller: Caller | None = None) -> Self:
        """The face of a cluster that exists: the constructor would make a new one."""
        wrapper = cls.__new__(cls)
        ClusterBase.__init__(wrapper, wrapped, caller)
        return wrapper

    @classmethod
    def _from_env(cls, wrapped: replikv.Cluster) -> Self:
        return cls._from_trio(wrapped)

    @property
    def store(self) -> Store:
        """The replicated map. Raises ClusterClosedError before the block begins."""
        return Store(self._caller, self._wrapped.store)

    def lock(self, name: str, *, ttl_s: float = 10.0, owner: Any = None) -> Lock:
        """The lock with this name, for ``async with``: the same as ``Lock(cluster.store, name)`` of the recipes."""
        from replikv.aio.recipes import Lock  # noqa: PLC0415  # the recipes import this class

        return Lock(self.store, name, ttl_s=ttl_s, owner=owner)

    async def lead(
        self,
        name: str,
        function: Callable[[Leadership], Awaitable[T]] | Callable[[], Awaitable[T]],
        *,
        ttl_s: float = 10.0,
    ) -> T:
        """Run a function whenever this process holds the leadership with this name, also again after each loss."""
        while True:
            with LeadershipRound(name, function) as term:
                async with cast("Cluster", self).leading(name, ttl_s=ttl_s) as leadership:
                    with term.running(leadership) as call:
                        return await call()

    @contextlib.asynccontextmanager
    async def lifespan(self, app: object = None) -> AsyncGenerator[None]:  # noqa: ARG002
        """Run the cluster as long as an ASGI application: ``FastAPI(lifespan=cluster.lifespan)``.

        If the peer fails, the server gets SIGTERM: it would serve on without the cluster.
        """
        async with self:
            self._wrapped._stops_server = True
            yield

    if not TYPE_CHECKING:  # type checkers report a plain ``with`` themselves

        def __enter__(self) -> Never:
            raise TypeError(
                "a Cluster of replikv.aio needs 'async with': in a program on threads, import everything from"
                " replikv.blocking"
            )

        def __exit__(self, *_: object) -> None: ...

    async def __aenter__(self) -> Self:
        mailbox = self._caller.open()
        block: AsyncioBlock[object] = AsyncioBlock(self._caller, lambda: self._run.use(mailbox.peer_loop))
        try:
            await block.__aenter__()
        except BaseException:
            self._caller.close(mailbox)
            raise
        self._blocks.add(block, asyncio_task())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        block = self._blocks.find(asyncio_task())
        self._blocks.remove(block)
        if block is None:
            return False
        if block.mailbox.users == 1:
            for inner in block.mailbox.blocks - {block}:
                inner.drop_if_entered_by(asyncio_task())
        try:
            return await block.__aexit__(kind, error, traceback)
        finally:
            self._caller.close(block.mailbox)

    async def start(self) -> None:
        """Open the cluster without a block, for frameworks that call one function at the start and another at the end.

        Returns when an ``async with`` block would begin. End the cluster by :meth:`shutdown`. If the peer fails before,
        this is logged, every operation raises ClusterClosedError, and ``run`` and ``shutdown`` raise the peer's error.
        A second call does nothing.
        """
        if self._is_started:
            return
        started = asyncio.Event()
        task = asyncio.create_task(self._run_peer(started), name="replikv peer")
        try:
            await started.wait()
        except asyncio.CancelledError:
            task.cancel()
            await asyncio.wait([task])
            raise
        if task.done():
            task.result()  # raises why the peer has not started
        task.add_done_callback(_log_failure)
        self._peer_task = task

    @property
    def _is_started(self) -> bool:
        """Whether the peer runs because of a call of :meth:`start` in this loop."""
        loop, task = check_asyncio(), self._peer_task
        running = not self._run.has_ended and not self._caller.forked
        return running and task is not None and not task.done() and task.get_loop() is loop

    async def _run_peer(self, started: asyncio.Event) -> None:
        """Run the peer. The event is set when it can be used, or has ended."""
        with contextlib.ExitStack() as stack:
            stack.callback(started.set)
            mailbox = self._caller.open()
            stack.callback(self._caller.close, mailbox)
            await mailbox.call(self._run.run, (mailbox.peer_loop, lambda: mailbox.deliver(started.set)))

    async def run(self) -> None:
        """Run the peer until :meth:`shutdown` is called or this is cancelled, and raise the error that made it fail.

        For a task of its own. ``await cluster.start()`` before it, to use the cluster as soon as the peer runs::

            await cluster.start()
            async with asyncio.TaskGroup() as group:
                group.create_task(cluster.run())
                ...
        """
        if self._peer_task is None or self._peer_task.cancelled() or self._peer_task is self._awaited_task:
            await self.start()
        if (task := self._peer_task) is not None:
            self._awaited_task = task
            await task

    async def shutdown(self) -> None:
        """End the peer, and return when it has ended: all acknowledged writes are on disk.

        A second call does nothing, and neither does a call before the start. Inside an ``async with`` block, the body
        runs on without the cluster. Raises the error that has made the peer fail after :meth:`start`.
        """
        if self._caller.forked or not self._caller.has_opened:
            return
        peer_loop, loop = self._caller.peer_loop, check_asyncio()
        with contextlib.suppress(ClusterClosedError):
            stall_timeout_s = self._caller.settings.request_timeout_s
            await Mailbox(loop, peer_loop).call(self._run.shutdown, (peer_loop,), stall_timeout_s=stall_timeout_s)
        if (task := self._peer_task) is not None and task.get_loop() is loop:
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()
        self._peer_task = None

    @staticmethod
    async def shutdown_all() -> None:
        """End all peers that this process runs for asyncio or threads, also those that no name refers to any more."""
        caller = Caller()
        mailbox = caller.open()
        try:
            await mailbox.call(shut_down_all)
        finally:
            caller.close(mailbox)


def _log_failure(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        get_logger("cluster").error("the peer has failed", reason=str(error))
