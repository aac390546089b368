"""Starting and stopping a cluster in an asyncio program."""

import asyncio
import contextlib
import functools
import os
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Never, Self, cast

import replikv
from replikv.aio.base import Wrapper
from replikv.aio.calls import AsyncioBlock, Caller, Mailbox, check_asyncio
from replikv.aio.connection import Connection
from replikv.aio.store import Store
from replikv.bridge.entries import OpenBlocks
from replikv.bridge.lifespans import exit_if_lifespan_abandoned, waiting_for_start
from replikv.bridge.runs import SharedRun, shut_down_all
from replikv.bridge.wrappers import BaseCaller
from replikv.cluster.callbacks import Invoker
from replikv.cluster.instances import created_from_env, instances
from replikv.cluster.lifecycle import User
from replikv.cluster.lowlevel import lifecycle_of
from replikv.cluster.states import Use
from replikv.errors import ClusterClosedError
from replikv.process.loop_thread import asyncio_task
from replikv.store.leadership import LeadershipRound

if TYPE_CHECKING:
    from replikv import blocking
    from replikv.aio.cluster import Cluster, Leadership
    from replikv.aio.recipes import Lock

__all__ = ["ClusterBase"]


_pairing: Final[dict[int, threading.Lock]] = {}
"""One mutex per process, because another thread may be holding the parent's during a fork."""


class ClusterBase(Wrapper[replikv.Cluster]):
    """The base class of ``Cluster``. The peer runs in a background thread."""

    __slots__ = ("_awaited_task", "_blocking", "_blocks", "_lifecycle", "_peer_task", "_run")

    def __init__(self, wrapped: replikv.Cluster, caller: Caller | None = None) -> None:
        self._lifecycle = lifecycle_of(wrapped)
        super().__init__(caller or Caller(self._lifecycle.settings), wrapped)
        self._run = SharedRun(self._lifecycle, "await Cluster.shutdown_all()", interrupts_body=True)
        self._blocking: blocking.Cluster | None = None
        self._caller.serve(self._lifecycle.closed_error)
        if caller is None:
            self._lifecycle.wrap_for("asyncio")
            instances.add(self)
        self._blocks: OpenBlocks[AsyncioBlock[object]] = OpenBlocks()
        # The task that runs the peer after ``start``.
        self._peer_task: asyncio.Task[None] | None = None
        # The value of ``_peer_task`` that ``run`` most recently awaited. If ``_peer_task`` has not changed since, the
        # next call to ``run`` calls ``start`` again.
        self._awaited_task: asyncio.Task[None] | None = None

    @classmethod
    def _from_trio(cls, wrapped: replikv.Cluster, caller: Caller | None = None) -> Self:
        """Wrap an existing cluster, bypassing the constructor, which would create a new one."""
        wrapper = cls.__new__(cls)
        ClusterBase.__init__(wrapper, wrapped, caller)
        return wrapper

    @classmethod
    def _from_env(cls, wrapped: replikv.Cluster) -> Self:
        wrapper = cls._from_trio(wrapped)
        created_from_env(wrapper)
        return wrapper

    def _pair_with(self, other: blocking.Cluster, caller: BaseCaller) -> None:
        with _pairing.setdefault(os.getpid(), threading.Lock()):
            if self._blocking is None and other._aio is None:  # another thread may have been faster
                self._caller.pair_with(caller)
                self._lifecycle.runner.link.start_with(other._start_on_first_use)
                self._blocking, other._aio = other, cast("Cluster", self)

    def _for_read(self) -> replikv.Cluster:
        if self._blocking is not None:
            self._blocking._for_read()
        return super()._for_read()

    def _invoker(self) -> Invoker:
        """Return the means of calling one ``on_change`` callback."""
        caller, thread_invoker = self._caller, functools.cache(lambda: self.blocking._invoker())  # noqa: PLW0108

        def invoke(function: Callable[[], object]) -> Awaitable[None]:
            if not caller.has_users:  # only ``cluster.blocking`` has the cluster open, so there is no loop to use
                return thread_invoker()(function)
            return caller.relay(lambda _: function())(None)

        return invoke

    @property
    def blocking(self) -> "blocking.Cluster":  # noqa: UP037
        """The same cluster with the ``replikv.blocking`` API, for plain ``def`` endpoints and other threads.

        Both objects use one peer, so the other is usable whenever this cluster is running.
        """
        if self._blocking is None:
            from replikv.blocking import calls, cluster  # noqa: PLC0415  # avoids a circular import

            caller = calls.Caller(self._lifecycle.settings)
            self._pair_with(cluster.Cluster._from_trio(self._wrapped, caller), caller)
        return cast("blocking.Cluster", self._blocking)

    def connect(self, *, timeout_s: float = 10.0, required: bool = True) -> Connection[Self]:
        """Use the existing cluster from a command or a script, for settings, the map and locks.

        ::

            async with cluster.connect():
                print(settings.discount)

        Outside an event loop, a plain ``with`` works too, and :attr:`blocking` gives access to the map and locks.

        Unlike starting the cluster, this never creates a cluster and never runs jobs. If the server is down, it uses
        this host's data, and logs a warning if there is no quorum to confirm that the data is current. If there is no
        cluster at all, it raises ClusterClosedError. The exception is a test run, in which it starts the cluster in the
        run's temporary directory.

        If this host has no data, or the server runs without ``workers``, this process joins through the configured
        addresses as an in-memory learner, which the members must be able to reach on an ephemeral port. On a host
        without data, a cluster whose members are all unreachable counts as no cluster.

        If the cluster is already running in this process, the block shares it and changes nothing. Otherwise, exiting
        the block disconnects, so first join any threads that use the cluster. ``replikv members`` can list this process
        as unreachable for another 20 seconds.

        Args:
            timeout_s: How long to wait for a cluster that exists, in seconds. If the cluster is shutting down in this
                process, the timeout starts once it has stopped.
            required: Pass False to run the block even if there is no cluster, as in a Docker build. Bound settings then
                keep their defaults, and using the map or a lock raises ClusterClosedError.

        Raises:
            ClusterClosedError: There is no cluster, and ``required`` is true.
            UnavailableError: The cluster exists, but this process could not join it within ``timeout_s``.
            AuthenticationError: A member rejected this process's secret or certificate, and none accepted it.
            DataDirInUseError: Another process is using ``data_dir``, without ``workers`` or an address to join at.
        """
        return Connection(
            self,
            lambda: self.blocking.connect(timeout_s=timeout_s, required=required),
            lambda: self._connect(timeout_s, required=required),
        )

    @contextlib.asynccontextmanager
    async def _connect(self, timeout_s: float, *, required: bool) -> AsyncGenerator[None]:
        check_asyncio()
        self._for_read()  # in a forked worker, the cluster has to outlast the block
        with self._lifecycle.connecting(timeout_s, required=required):
            mailbox = self._caller.open()
            try:
                connection = self._run.connection(mailbox.peer_loop, required=required)
                async with AsyncioBlock(self._caller, connection, stall_timeout_s=timeout_s):
                    yield
            finally:
                self._caller.close(mailbox)

    @property
    def store(self) -> Store:
        """The replicated map. It is available at any time, but using it requires a running cluster."""
        if self._blocking is not None:
            self._blocking._start_on_access()
        return Store(self._caller, self._wrapped.store)

    def lock(self, name: str, *, ttl_s: float = 10.0, owner: Any = None) -> "Lock":  # noqa: UP037
        """Return the distributed lock with this name, for use with ``async with``.

        This is shorthand for ``replikv.aio.recipes.Lock(cluster.store, name)``. The lock is fair and provides fencing
        tokens. If it is lost, the task that holds it is cancelled and the ``async with`` block raises
        LeaseExpiredError. You can create the lock before the cluster starts, and share it between tasks.

        Args:
            name: the name of the lock, which must be the same in every process and must not contain a slash.
            ttl_s: how long the cluster waits before releasing the lock of a holder that has died. A shorter TTL gives
                faster failover, but makes it more likely that a brief network failure loses the lock.
            owner: plain data that describes the holder to other processes; see ``Lock.owners``.
        """
        from replikv.aio.recipes import Lock  # noqa: PLC0415  # avoids a circular import

        return Lock(self.store, name, ttl_s=ttl_s, owner=owner)

    async def lead[T](
        self,
        name: str,
        function: Callable[["Leadership"], Awaitable[T]] | Callable[[], Awaitable[T]],  # noqa: UP037
        *,
        ttl_s: float = 10.0,
    ) -> T:
        """Run an async function whenever this process holds the named leadership, restarting it on re-election.

        Only one process leads at a time, independently of the Raft leader. This call waits for the leadership without a
        timeout. If the leadership is lost, the function is cancelled, as in :meth:`leading`, and is called again once
        this process is re-elected. The call finishes only when the function returns or raises on its own: the process
        then resigns, and the function's result or exception is passed on. An exception is also logged.

        Args:
            name: the name of the leadership, which all candidates share.
            function: the async function to run. If it requires an argument, it receives the ``Leadership``.
            ttl_s: how long the leadership outlasts a process that has died.

        Raises:
            ConfigurationError: an argument is invalid.
            ClusterClosedError: the cluster is not open.
        """
        while True:
            with LeadershipRound(name, function, self._wrapped.job_host.redact) as term:
                async with cast("Cluster", self).leading(name, ttl_s=ttl_s) as leadership:
                    with term.running(leadership) as call:
                        return await call()

    @contextlib.asynccontextmanager
    async def lifespan(self, app: object = None) -> AsyncGenerator[None]:  # noqa: ARG002
        """Run the cluster for the lifetime of an ASGI application: ``FastAPI(lifespan=cluster.lifespan)``.

        If your application is mounted inside another, give the lifespan to the outer one.

        If the peer fails, the server is sent SIGTERM, because it would otherwise keep serving without the cluster.
        Startup errors are the same as for :meth:`start`.

        Args:
            app: the application, which the framework passes in. It is ignored.
        """
        with self._lifecycle.using(User(Use.LIFESPAN)):
            async with self:
                yield

    if not TYPE_CHECKING:  # type checkers already reject a plain ``with``

        def __enter__(self) -> Never:
            raise TypeError(
                "a replikv.aio Cluster needs 'async with': in a threaded program, import everything from"
                " replikv.blocking"
            )

        def __exit__(self, *_: object) -> None: ...

    async def __aenter__(self) -> Self:
        mailbox, enter = self._caller.open(), self._run.entry(Use.BLOCK)
        block: AsyncioBlock[object] = AsyncioBlock(self._caller, lambda: enter(mailbox.peer_loop))
        try:
            with waiting_for_start():
                await block.__aenter__()
        except BaseException:
            self._caller.close(mailbox)
            raise
        self._blocks.add(block, asyncio_task())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:  # a plain bool would tell type checkers that exceptions may be suppressed
        exit_if_lifespan_abandoned()
        self._lifecycle.jobs.note_exit(error)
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
        """Start the cluster without ``async with``, for frameworks that have separate startup and shutdown hooks.

        Returns at the point where an ``async with`` block would be entered. Calling it again while the cluster is
        running does nothing, and cancelling it aborts the startup. Stop the cluster with :meth:`shutdown`.

        If the peer cannot start, this raises one of the errors listed under :meth:`run`. If the peer fails later, the
        failure is logged, every operation raises ClusterClosedError, and :meth:`run` and :meth:`shutdown` raise the
        peer's error.
        """
        if self._is_started or self._lifecycle.jobs.is_calling:
            return
        started = asyncio.Event()
        task = asyncio.create_task(self._run_peer(started), name="replikv peer")
        try:
            with waiting_for_start():
                await started.wait()
        except asyncio.CancelledError:
            task.cancel()
            await asyncio.wait([task])
            raise
        if task.done():
            task.result()  # raises the error that prevented the peer from starting
        task.add_done_callback(lambda _: task.cancelled() or task.exception())  # or asyncio would log it again
        self._peer_task = task

    @property
    def _is_started(self) -> bool:
        """Whether the peer is running because :meth:`start` was called in this loop."""
        loop, task = check_asyncio(), self._peer_task
        running = not self._lifecycle.has_ended and not self._caller.forked
        return running and task is not None and not task.done() and task.get_loop() is loop

    async def _run_peer(self, started: asyncio.Event) -> None:
        """Run the peer, and set ``started`` once it is usable or has stopped."""
        with contextlib.ExitStack() as stack:
            stack.callback(started.set)
            mailbox = self._caller.open()
            stack.callback(self._caller.close, mailbox)
            await mailbox.call(self._run.run, (mailbox.peer_loop, lambda: mailbox.deliver(started.set)))

    async def run(self) -> None:
        """Run the peer until :meth:`shutdown` is called or this call is cancelled.

        Run this in its own task. It starts the cluster if necessary, but call :meth:`start` first if you need to know
        when the cluster is usable::

            await cluster.start()
            async with asyncio.TaskGroup() as group:
                group.create_task(cluster.run())
                ...

        Whether it is stopped by :meth:`shutdown` or by cancellation, the peer shuts down gracefully. This can delay a
        cancellation by up to ``settings.shutdown_timeout_s``, plus the grace period of any job that is running.

        If the peer fails, this raises its error: StorageError, CorruptionError, DataDirInUseError, WrongClusterError,
        RemovedError, UpgradeRequiredError, or InternalError if the replica has diverged. It raises ConfigurationError
        if the cluster's arguments contradict the data on disk.
        """
        if self._peer_task is None or self._peer_task.cancelled() or self._peer_task is self._awaited_task:
            await self.start()
        if (task := self._peer_task) is not None:
            self._awaited_task = task
            try:
                await asyncio.wait([task])
            except asyncio.CancelledError:
                self._lifecycle.jobs.note_cancellation()
                task.cancel()
                await task
                raise
            task.result()

    async def shutdown(self) -> None:
        """Shut down the peer gracefully and wait until it has stopped, with all acknowledged writes on disk.

        Calling it again, or before the cluster has started, does nothing. If this call is cancelled, the peer still
        shuts down. The body of an enclosing ``async with cluster`` block keeps running without the cluster, unless it
        holds a lease, so you need to exit the block yourself.

        If the peer was started with :meth:`start` and has failed, this raises the peer's error. If the peer's thread is
        stalled, it raises UnavailableError or OutcomeUnknownError after ``settings.request_timeout_s``.
        """
        exit_if_lifespan_abandoned()
        self._lifecycle.jobs.note_exit()
        if self._caller.forked or not self._caller.has_opened:
            return
        peer_loop, loop = self._caller.peer_loop, check_asyncio()
        with contextlib.suppress(ClusterClosedError):
            stall_timeout_s = self._caller.settings.request_timeout_s
            await Mailbox(loop, peer_loop).call(self._lifecycle.shutdown, stall_timeout_s=stall_timeout_s)
        if (task := self._peer_task) is not None and task.get_loop() is loop:
            await asyncio.wait([task])
            if not task.cancelled():
                task.result()
        self._peer_task = None

    @staticmethod
    async def shutdown_all() -> None:
        """Shut down every peer that this process runs through ``replikv.aio`` or ``replikv.blocking``.

        This includes clusters that you no longer have a reference to, for example after re-running a notebook cell. The
        peers are stopped newest first, and the call returns when all of them have stopped.
        """
        caller = Caller()
        mailbox = caller.open()
        try:
            await mailbox.call(shut_down_all)
        finally:
            caller.close(mailbox)
