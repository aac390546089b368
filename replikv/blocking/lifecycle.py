"""How a cluster begins and ends in a program on threads."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
import threading
import weakref
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import ThreadPoolExecutor
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Never, Self, TypeVar, cast

import replikv
from replikv.blocking.base import SharedBlock
from replikv.blocking.calls import Caller, ThreadBlock
from replikv.blocking.store import Store
from replikv.blocking.waiting import ClusterLostEvent
from replikv.bridge.runs import SharedRun, shut_down_all
from replikv.errors import ClusterClosedError, ConfigurationError, ReplikvError
from replikv.process.logs import get_logger
from replikv.store.leadership import LeadershipRound

if TYPE_CHECKING:
    from replikv.blocking.cluster import Cluster, Leadership
    from replikv.blocking.recipes import Lock

__all__ = ["ClusterBase"]

T = TypeVar("T")

AFTER_FORK_S: Final = 0.2
"""How long a forked child is left alone: it may be about to close all its files, or to run another program."""

_lazy_clusters: Final[weakref.WeakSet[ClusterBase]] = weakref.WeakSet()
"""The clusters of ``from_env``, which start at their first use in each process."""

_inherited: Final[list[object]] = []
"""In a forked child: what runs in the parent. Its finalizers must not run here."""


class _ClusterBlock(ThreadBlock[object]):
    """One block or start of a cluster. It may be left more than once: ``close`` ends all of them."""

    def __init__(self, peer: ClusterBase, timeout_s: float | None) -> None:
        caller, run = peer._caller, peer._run
        super().__init__(caller, timeout_s, lambda: run.use(caller.peer_loop), lambda *_: peer, lost=peer.lost)
        self._once = threading.Lock()
        if run.has_ended:
            peer.lost.clear()

    def __enter__(self) -> object:
        self._caller.open(self)
        try:
            self._caller.starting.now = True
            peer = super().__enter__()
        finally:
            self._caller.starting.now = False
        self._caller.lazy_start = None
        return peer

    def abandon(self) -> None:
        try:
            super().abandon()
        finally:
            self._caller.close(self)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        if self._caller.peer_loop.exiting or not self._once.acquire(blocking=False):
            return False
        try:
            return super().__exit__(kind, error, traceback)
        finally:
            self._caller.close(self)


class ClusterBase(SharedBlock[replikv.Cluster, Any]):
    """The base of ``Cluster``: the peer runs in a thread of its own."""

    __slots__ = ("_lost", "_run", "_starts")

    def __init__(self, wrapped: replikv.Cluster, caller: Caller | None = None) -> None:
        super().__init__(caller or Caller(wrapped._settings), wrapped)
        run = self._run = SharedRun(wrapped, "Cluster.shutdown_all()")
        self._lost = ClusterLostEvent(lambda: run.has_ended)
        self._starts: list[_ClusterBlock] = []

    @classmethod
    def _from_trio(cls, wrapped: replikv.Cluster, caller: Caller | None = None) -> Self:
        """The face of a cluster that exists: the constructor would make a new one."""
        wrapper = cls.__new__(cls)
        ClusterBase.__init__(wrapper, wrapped, caller)
        return wrapper

    @classmethod
    def _from_env(cls, wrapped: replikv.Cluster) -> Self:
        wrapper = cls._from_trio(wrapped)
        wrapper._caller.lazy_start = wrapper.start
        _lazy_clusters.add(wrapper)
        return wrapper

    def _continue_in_child(self) -> None:
        """This process is a forked child, and becomes a worker of its own."""
        if not self._wrapped._running and not (self._caller.is_child and self._caller.lazy_start):
            return
        _inherited.append((vars(self._wrapped).copy(), self._run, self._starts, self._blocks))
        self._wrapped._reset()
        self._caller.forget_parent()
        ClusterBase.__init__(self, self._wrapped, self._caller)
        self._caller.lazy_start = self.start
        if self._wrapped._bindings:  # a read of a setting is no use that could be noticed
            timer = threading.Timer(AFTER_FORK_S, self._start_in_background)
            timer.daemon = True
            timer.start()

    def _start_in_background(self) -> None:
        try:
            self._caller.ensure_started()
        except ReplikvError as exc:
            get_logger("cluster").error("the peer has failed", reason=str(exc))

    def _for_read(self) -> replikv.Cluster:
        if self._caller.is_child:  # the application has started the cluster, in the parent
            self._caller.ensure_started()
        return super()._for_read()

    @property
    def store(self) -> Store:
        """The replicated map. Raises ClusterClosedError before the block begins."""
        self._caller.ensure_started()
        return Store(self._caller, self._wrapped.store)

    @property
    def lost(self) -> threading.Event:
        """Set when the peer has failed, for example by its disk.

        A program that waits for something else would run on without the cluster. The end of the block, or
        :meth:`close`, raises the peer's error. After a clean end, ``wait()`` returns in all threads but daemons.
        """
        return self._lost

    def lock(self, name: str, *, ttl_s: float = 10.0, owner: Any = None, timeout_s: float | None = None) -> Lock:
        """The lock with this name, for ``with``: the same as ``Lock(cluster.store, name)`` of the recipes."""
        from replikv.blocking.recipes import Lock  # noqa: PLC0415  # the recipes import this class

        self._caller.ensure_started(timeout_s)
        return Lock(self.store, name, ttl_s=ttl_s, owner=owner, timeout_s=timeout_s)

    def lead(self, name: str, function: Callable[[Leadership], T] | Callable[[], T], *, ttl_s: float = 10.0) -> T:
        """Run a function whenever this process holds the leadership with this name, also again after each loss.

        A thread cannot be cancelled: the function takes the Leadership, and returns when its ``lost`` is set.
        """
        if inspect.iscoroutinefunction(function):
            raise ConfigurationError(f"on threads, lead needs a plain function, not {function!r:.100}")
        while True:
            with (
                LeadershipRound(name, function) as term,
                cast("Cluster", self).leading(name, ttl_s=ttl_s) as leadership,
                term.running(leadership) as call,
            ):
                return call()

    @contextlib.asynccontextmanager
    async def lifespan(self, app: object = None) -> AsyncGenerator[None]:  # noqa: ARG002
        """Run the cluster as long as an ASGI application on asyncio: ``FastAPI(lifespan=cluster.lifespan)``.

        If the peer fails, the server gets SIGTERM: it would serve on without the cluster.
        """
        use = self._enter()
        try:
            await asyncio.to_thread(use.__enter__)
        except BaseException:
            use.abandon()
            raise
        try:
            self._wrapped._stops_server = True
            yield
        finally:
            await asyncio.to_thread(use.__exit__, None, None, None)

    if not TYPE_CHECKING:  # type checkers report an ``async with`` themselves

        async def __aenter__(self) -> Never:
            raise TypeError(
                "a Cluster of replikv.blocking needs a plain 'with': in a program on asyncio, import everything from"
                " replikv.aio, and in one on trio, from replikv"
            )

        async def __aexit__(self, *_: object) -> None: ...

    else:

        def __enter__(self) -> Self:
            return self

    def _enter(self) -> _ClusterBlock:
        return _ClusterBlock(self, None)

    def _exit_unentered(self) -> bool:
        self.close()  # ``ExitStack.push`` after ``start``
        return False

    def start(self, *, timeout_s: float | None = None) -> None:
        """Open the cluster without a block, for frameworks that call one function at the start and another at the end.

        Returns when a ``with`` block would begin, or raises TimeoutError after ``timeout_s``. A second call does
        nothing. End the cluster by :meth:`close`. If the peer fails before, every operation raises ClusterClosedError,
        and ``close`` raises the peer's error.
        """
        if self in _lazy_clusters and asyncio._get_running_loop() is not None:
            with ThreadPoolExecutor(1) as pool:  # an ASGI server imports the application in its loop, before it serves
                pool.submit(self.start, timeout_s=timeout_s).result()
            return
        if self._run.has_ended:
            with contextlib.suppress(ReplikvError):  # of the last run
                self._leave([])
        if self._starts and not self._caller.forked:
            return
        use = _ClusterBlock(self, timeout_s)
        try:
            use.__enter__()
            self._starts.append(use)
            if self in _lazy_clusters:
                self._wrapped._stops_server = True
        except BaseException:
            use.abandon()
            raise

    def close(self) -> None:
        """End the peer, and return when it has ended: all acknowledged writes are on disk.

        A second call does nothing, and neither does a call before the start. The bodies of ``with`` blocks run on
        without the cluster.
        """
        self._caller.lazy_start = None
        self._leave([*self._blocks])

    def _leave(self, blocks: list[ThreadBlock[Any]]) -> None:
        """End these blocks, and all starts."""
        if blocks or self._starts:
            self._caller.check_thread()
        starts, self._starts = self._starts, []
        with contextlib.ExitStack() as stack:
            for use in (*starts, *blocks):
                stack.callback(use.__exit__, None, None, None)

    def shutdown(self) -> None:
        """As :meth:`close`. Also ends :meth:`run`, or a start, which another thread has called."""
        self.close()
        if self._caller.has_opened and not self._caller.peer_loop.exiting and not self._run.has_ended:
            with contextlib.suppress(ClusterClosedError):
                self._call(None, self._run.shutdown, self._caller.peer_loop)

    @staticmethod
    def shutdown_all() -> None:
        """End all peers that this process runs for threads or asyncio, also those that no name refers to any more."""
        caller = Caller()
        caller.open()
        with contextlib.closing(caller):
            caller.call(None, shut_down_all)

    def run(self) -> None:
        """Run the peer in this thread until another one calls :meth:`shutdown`. Raises the error that made it fail."""
        user = threading.current_thread()
        try:
            self._caller.lazy_start = None
            self._caller.open(user)
            self._caller.call(None, self._run.run, (self._caller.peer_loop, lambda: None))
        finally:
            self._caller.close(user)


def _after_fork_in_child() -> None:
    for peer in list(_lazy_clusters):
        peer._continue_in_child()


if hasattr(
    os, "register_at_fork"
):  # after the function of process/forks.py, so that a new thread has no blocked signals
    os.register_at_fork(after_in_child=_after_fork_in_child)
