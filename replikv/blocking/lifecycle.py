"""Starting and stopping a cluster in a threaded program."""

import asyncio
import contextlib
import inspect
import threading
from collections.abc import AsyncGenerator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Never, Self, cast

import replikv
from replikv.blocking.base import SharedBlock
from replikv.blocking.calls import Caller, ThreadBlock
from replikv.blocking.children import inherited_clusters, start_in_background
from replikv.blocking.invoking import ThreadInvoker
from replikv.blocking.store import Store
from replikv.blocking.waiting import ClusterLostEvent
from replikv.bridge.entries import OpenBlocks
from replikv.bridge.lifespans import exit_if_lifespan_abandoned, waiting_for_start
from replikv.bridge.runs import Entry, SharedRun, in_failure_report, shut_down_all
from replikv.bridge.supervision import ServerStoppingError
from replikv.cluster.callbacks import Invoker
from replikv.cluster.instances import created_from_env, instances
from replikv.cluster.lifecycle import Lifecycle, User
from replikv.cluster.lowlevel import lifecycle_of
from replikv.cluster.states import Use
from replikv.errors import ClusterClosedError, ConfigurationError, ReplikvError
from replikv.process.callers import running_loop
from replikv.process.expiring import STEP_S
from replikv.process.servers import Role, current_role, uwsgi
from replikv.store.leadership import LeadershipRound

if TYPE_CHECKING:
    from replikv import aio
    from replikv.blocking.cluster import Cluster, Leadership
    from replikv.blocking.recipes import Lock

__all__ = ["ClusterBase"]


_inherited: Final[list[object]] = []
"""Objects that a forked child inherited from its parent, kept alive so that their finalizers never run in the child."""

_starting: Final = threading.local()
"""Thread-local state, whose ``lifecycle`` attribute identifies the cluster that this thread is starting."""


@contextlib.contextmanager
def _exit_if_server_is_stopping() -> Iterator[None]:
    """Exit normally if a signal aborted the startup. Any error would make gunicorn stop all of its other workers."""
    try:
        yield
    except ServerStoppingError:
        if threading.current_thread() is not threading.main_thread():
            raise
        raise SystemExit(0) from None


class _ClusterBlock(ThreadBlock[object]):
    """Represents one ``with cluster`` block or one ``cluster.start()`` call.

    Exiting it is idempotent, because ``cluster.close()`` may already have exited it.
    """

    def __init__(
        self, caller: Caller, lifecycle: Lifecycle, enter: Entry, timeout_s: float | None, cluster: ClusterBase
    ) -> None:
        if timeout_s == 0:  # starting always takes time
            timeout_s = caller.settings.request_timeout_s
        super().__init__(caller, timeout_s, lambda: enter(caller.peer_loop), lambda *_: cluster, lost=cluster.lost)
        self._lifecycle = lifecycle
        self._once = threading.Lock()
        if lifecycle.has_ended:
            cluster.lost.clear()

    def __enter__(self) -> object:
        self._caller.open(self)
        try:
            _starting.lifecycle = self._lifecycle
            with _exit_if_server_is_stopping():
                cluster = super().__enter__()
        finally:
            _starting.lifecycle = None
        self._lifecycle.forbid_implicit_start()
        return cluster

    def enter_without_body(self) -> None:
        """Enter the block without keeping the caller's frame, which would keep the whole stack's locals alive."""
        self.__enter__()
        self._entry.end()

    def abandon(self) -> None:
        self._lifecycle.jobs.note_exit()
        try:
            super().abandon()
        finally:
            self._caller.close(self)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        if self._caller.peer_loop.exiting or not self._once.acquire(blocking=False):
            return False
        self._lifecycle.jobs.note_exit(error)
        try:
            return super().__exit__(kind, error, traceback)
        finally:
            self._caller.close(self)


class ClusterBase(SharedBlock[replikv.Cluster, Any]):
    """The base class of ``Cluster``. The peer runs in a background thread."""

    __slots__ = ("_aio", "_lifecycle", "_lost", "_run", "_starts")

    def __init__(self, wrapped: replikv.Cluster, caller: Caller | None = None) -> None:
        self._lifecycle = lifecycle_of(wrapped)
        super().__init__(caller or Caller(self._lifecycle.settings), wrapped)
        self._caller.serve(self._lifecycle.closed_error, self._start_on_first_use)
        self._run = SharedRun(self._lifecycle, "Cluster.shutdown_all()", interrupts_body=False)
        self._aio: aio.Cluster | None = None
        self._reset()
        if caller is None:
            self._lifecycle.wrap_for("threads")
            self._lifecycle.runner.link.start_with(self._start_on_first_use)
            instances.add(self)

    def _reset(self) -> None:
        lifecycle = self._lifecycle
        self._lost = ClusterLostEvent(lambda: lifecycle.has_ended, lambda: lifecycle.has_failed)
        self._blocks = OpenBlocks()
        self._starts: list[_ClusterBlock] = []

    @classmethod
    def _from_trio(cls, wrapped: replikv.Cluster, caller: Caller | None = None) -> Self:
        """Wrap an existing cluster, bypassing the constructor, which would create a new one."""
        wrapper = cls.__new__(cls)
        ClusterBase.__init__(wrapper, wrapped, caller)
        return wrapper

    @classmethod
    def _from_env(cls, wrapped: replikv.Cluster) -> Self:
        wrapper = cls._from_trio(wrapped)
        wrapper._lifecycle.allow_implicit_start()
        wrapper._pass_on_to_children()
        created_from_env(wrapper)
        return wrapper

    def _pass_on_to_children(self) -> None:
        self._lifecycle.pass_on_to_children()
        inherited_clusters.add(self)

    def _start_on_first_use(self, timeout_s: float | None = None) -> None:
        """Start the cluster if it starts on first use, and nothing else is responsible for that."""
        lifecycle = self._lifecycle
        if lifecycle.starts_on_first_use and getattr(_starting, "lifecycle", None) is not lifecycle:
            twin = self._caller.twin
            if lifecycle.needs_start(has_async_users=twin is not None and twin.has_users):
                self._start(lifecycle.use_for_start(is_first_use=True), timeout_s)

    def _start_on_access(self, timeout_s: float | None = None) -> None:
        """Treat obtaining the store as a first use, unless the cluster is lazy or cannot start in this process."""
        lifecycle = self._lifecycle
        if lifecycle.starts_on_first_use and not lifecycle.runner.config.lazy and not uwsgi.forks_without_hooks():
            self._start_on_first_use(timeout_s)

    def _continue_in_child(self) -> None:
        """Reset the cluster in a forked child, so that the child becomes a separate worker."""
        lifecycle = self._lifecycle
        if not lifecycle.is_wanted:
            return
        self._forget_parent()
        # Bound settings and callbacks need a running cluster, but nothing would start it for them. In a server's
        # worker, so do jobs and a state machine, unless the cluster cannot run beside the parent's.
        config = lifecycle.runner.config
        if lifecycle.registrations.bindings or lifecycle.registrations.callbacks:
            start_in_background(self._start_on_first_use, lifecycle.log_failure)
        elif lifecycle.jobs.has_jobs or (config.machine is not None and (config.workers or config.single_host)):
            start_in_background(
                lambda: self._start_on_first_use() if current_role() is Role.WORKER else None, lifecycle.log_failure
            )

    def _forget_parent(self) -> None:
        """Discard what a forked child has inherited of its parent's run, in both APIs."""
        caller = self._caller
        _inherited.append((self._lifecycle.continue_in_child(), self._starts, self._blocks))
        caller.forget_parent()
        if caller.twin is not None:
            caller.twin.forget_parent()
        self._reset()

    def _start_in_uwsgi_worker(self) -> None:
        """Perform the ``start()`` call that uWSGI's master had to postpone."""
        self._lifecycle.become_heir()
        try:
            self._start_on_first_use()
        except (ReplikvError, OSError) as exc:
            self._lifecycle.log_failure(exc)
            start_in_background(self._start_on_first_use, self._lifecycle.log_failure)

    def _for_read(self) -> replikv.Cluster:
        if self._lifecycle.starts_on_read:
            self._start_on_first_use()
        return super()._for_read()

    def _invoker(self) -> Invoker:
        """Return the means of calling one ``on_change`` callback."""
        return ThreadInvoker(self._caller)

    @property
    def aio(self) -> "aio.Cluster":  # noqa: UP037
        """The same cluster with the ``replikv.aio`` API, for the coroutines in this process.

        Both objects use one peer. While this cluster is running, the other can be used from any event loop.

        A subscription's callback runs in the loop where you subscribed, so call its ``cancel()`` before that loop
        closes. Under WSGI, each call of a coroutine view gets its own loop.
        """
        if self._aio is None:
            from replikv.aio import calls, cluster  # noqa: PLC0415  # avoids a circular import

            twin = cluster.Cluster._from_trio(self._wrapped, calls.Caller(self._lifecycle.settings))
            twin._pair_with(cast("Cluster", self), self._caller)
        return cast("aio.Cluster", self._aio)

    @contextlib.contextmanager
    def connect(self, *, timeout_s: float = 10.0, required: bool = True) -> Iterator[Self]:
        """Use the existing cluster from a command or a script, for settings, the map and locks.

        ::

            with cluster.connect():
                print(settings.discount)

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
        caller, lifecycle, user = self._caller, self._lifecycle, object()
        if lifecycle.is_heir:  # the parent started the cluster, so it has to outlast the block
            self._start_on_first_use()
        if lifecycle.has_ended:
            self._lost.clear()
        with lifecycle.connecting(timeout_s, required=required):
            try:
                caller.open(user)
                connection = self._run.connection(caller.peer_loop, required=required)
                with ThreadBlock(caller, None, connection, stall_timeout_s=timeout_s):
                    yield self
            finally:
                caller.close(user)

    @property
    def store(self) -> Store:
        """The replicated map. It is available at any time, but using it requires a running cluster.

        A cluster created by :meth:`from_env` starts when this property is first accessed or, with ``lazy=True``, when
        the map is first used.
        """
        self._start_on_access()
        return Store(self._caller, self._wrapped.store)

    @property
    def lost(self) -> threading.Event:
        """An event that is set when the peer fails, for example because of a disk error.

        Check or wait for this event if your program could otherwise keep running on old values. The failure is also
        logged, and passed to each subscription's ``on_error``. Exiting the ``with`` block or calling :meth:`close`
        raises it. After a clean shutdown, ``wait()`` without a timeout returns in all threads except daemon threads.
        """
        return self._lost

    def lock(self, name: str, *, ttl_s: float = 10.0, owner: Any = None, timeout_s: float | None = None) -> "Lock":  # noqa: UP037
        """Return the distributed lock with this name, for use in a ``with`` statement.

        This is shorthand for ``replikv.blocking.recipes.Lock(cluster.store, name)``. The lock is fair and provides
        fencing tokens. If it is lost, the ``lost`` event of the held lock is set, and the ``with`` block raises
        LeaseExpiredError on exit. You can create the lock before the cluster starts, and share it between threads.

        Args:
            name: the name of the lock, which must be the same in every process and must not contain a slash.
            ttl_s: how long the cluster waits before releasing the lock of a holder that has died. A shorter TTL gives
                faster failover, but makes it more likely that a brief network failure loses the lock.
            owner: plain data that describes the holder to other processes; see ``Lock.owners``.
            timeout_s: how long the ``with`` statement waits for the lock before raising TimeoutError. None means no
                limit, and 0 acquires the lock only if it is free. It also limits the startup of a cluster that starts
                on first use.
        """
        from replikv.blocking.recipes import Lock  # noqa: PLC0415  # avoids a circular import

        self._start_on_access(timeout_s)
        return Lock(self.store, name, ttl_s=ttl_s, owner=owner, timeout_s=timeout_s)

    def lead[T](
        self,
        name: str,
        function: Callable[["Leadership"], T] | Callable[[], T],  # noqa: UP037
        *,
        ttl_s: float = 10.0,
    ) -> T:
        """Run a function whenever this process holds the named leadership, restarting it on re-election.

        Only one process leads at a time, independently of the Raft leader. This call blocks without a timeout until
        this process is elected, and then runs the function in the calling thread. A thread cannot be interrupted, so
        the function should accept the ``Leadership`` and return when its ``lost`` event is set. It is called again once
        this process is re-elected.

        The call finishes only when the function returns or raises for a reason other than losing the leadership: the
        process then resigns, and the function's result or exception is passed on. An exception is also logged.

        Args:
            name: the name of the leadership, which all candidates share.
            function: the function to run. If it requires an argument, it receives the ``Leadership``.
            ttl_s: how long the leadership outlasts a process that has died.

        Raises:
            ConfigurationError: an argument is invalid, for example because ``function`` is a coroutine function.
            ClusterClosedError: the cluster is not open.
        """
        if inspect.iscoroutinefunction(function):
            raise ConfigurationError(f"in replikv.blocking, lead needs a plain function, not {function!r:.100}")
        while True:
            with (
                LeadershipRound(name, function, self._wrapped.job_host.redact) as term,
                cast("Cluster", self).leading(name, ttl_s=ttl_s) as leadership,
                term.running(leadership) as call,
            ):
                return call()

    @contextlib.asynccontextmanager
    async def lifespan(self, app: object = None) -> AsyncGenerator[None]:  # noqa: ARG002
        """Run the cluster for the lifetime of an ASGI application: ``FastAPI(lifespan=cluster.lifespan)``.

        If your application is mounted inside another, give the lifespan to the outer one.

        The server must run on asyncio, as uvicorn does. The cluster is started and stopped in a worker thread, so the
        event loop is not blocked. If the peer fails, the server is sent SIGTERM, because it would otherwise keep
        serving without the cluster. Startup errors are the same as for :meth:`start`.

        Args:
            app: the application, which the framework passes in. It is ignored.
        """
        with self._lifecycle.using(User(Use.LIFESPAN)):
            block = self._enter()
            try:
                with waiting_for_start():
                    await asyncio.to_thread(block.__enter__)
            except BaseException:
                block.abandon()
                raise
            try:
                yield
            finally:
                exit_if_lifespan_abandoned()
                await asyncio.to_thread(block.__exit__, None, None, None)

    if not TYPE_CHECKING:  # type checkers already reject ``async with``

        async def __aenter__(self) -> Never:
            raise TypeError(
                "a replikv.blocking Cluster needs a plain 'with': in an asyncio program, import everything from"
                " replikv.aio; in a trio program, import everything from replikv"
            )

        async def __aexit__(self, *_: object) -> None: ...

    else:

        def __enter__(self) -> Self:
            return self

    def _enter(self, use: Use = Use.BLOCK, timeout_s: float | None = None) -> _ClusterBlock:
        return _ClusterBlock(self._caller, self._lifecycle, self._run.entry(use), timeout_s, self)

    def _exit_unentered(self) -> bool:
        self.close()  # supports ``ExitStack.push`` after ``start``
        return False

    def start(self, *, timeout_s: float | None = None) -> None:
        """Start the cluster without a ``with`` block, for frameworks that have separate startup and shutdown hooks.

        Returns at the point where a ``with`` block would be entered. Calling it again while the cluster is running does
        nothing. Stop the cluster with :meth:`close`.

        If the peer cannot start, this raises one of the errors listed under :meth:`run`. If the peer fails later,
        :attr:`lost` is set, every operation raises ClusterClosedError, and :meth:`close` raises the peer's error.

        Args:
            timeout_s: how long to wait for the cluster to start. None means no limit.

        Raises:
            TimeoutError: the cluster did not start within ``timeout_s``.
            WrongThreadError: an event loop is running in the calling thread.
        """
        self._lifecycle.allow_jobs()
        if (use := self._lifecycle.use_for_start()) is Use.SERVICE:
            self._pass_on_to_children()
            if self._lifecycle.runs_in_parent:  # through ``replikv.aio``, which a child does not restart automatically
                self._forget_parent()
            if uwsgi.forks_without_hooks():
                self._lifecycle.postpone_start()
                uwsgi.call_after_fork(self._start_in_uwsgi_worker)
                return
        self._start(use, timeout_s)

    def _start(self, use: Use, timeout_s: float | None) -> None:
        lifecycle = self._lifecycle
        if lifecycle.jobs.is_calling:
            return
        if lifecycle.is_automatic and running_loop() is not None:
            # An ASGI server imports the application from inside its event loop, before it starts serving requests.
            blocks_callbacks = (twin := self._caller.twin) is not None and twin.has_users
            callbacks = (
                lifecycle.registrations.listeners.not_awaited() if blocks_callbacks else contextlib.nullcontext()
            )
            with ThreadPoolExecutor(1) as pool, _exit_if_server_is_stopping(), callbacks:
                starting = pool.submit(self._start, use, timeout_s)
                while not starting.done():
                    wait([starting], STEP_S)
                starting.result()
            return
        if lifecycle.has_ended:
            with contextlib.suppress(ReplikvError):  # an error from the previous run
                self._leave([])
        if self._starts and not self._caller.forked:
            return
        block = self._enter(use, timeout_s)
        try:
            block.enter_without_body()
            self._starts.append(block)
        except BaseException:
            block.abandon()
            raise

    def close(self) -> None:
        """Shut down the peer gracefully and wait until it has stopped, with all acknowledged writes on disk.

        Calling it again, or before the cluster has started, does nothing. The bodies of any open ``with cluster``
        blocks keep running without the cluster. To stop a peer that another thread is running with :meth:`run`, or
        that was started through ``replikv.aio``, use :meth:`shutdown`.

        If the peer has failed, this raises the peer's error. It raises WrongThreadError if an event loop is running in
        the calling thread.
        """
        self._lifecycle.forbid_implicit_start()
        self._lifecycle.jobs.note_exit()
        if not (in_failure_report.get() and self._lost.is_set()):  # or the program would exit without the error
            self._leave([*self._blocks])

    def _leave(self, blocks: list[ThreadBlock[Any]]) -> None:
        """Exit the given blocks, and undo every ``start()`` call."""
        if blocks or self._starts:
            self._caller.check_thread()
        starts, self._starts = self._starts, []
        with contextlib.ExitStack() as stack:
            for block in (*starts, *blocks):
                stack.callback(block.__exit__, None, None, None)

    def shutdown(self) -> None:
        """Shut down the peer gracefully, whichever thread started it, and wait until it has stopped.

        When this returns, all acknowledged writes are on disk. Unlike :meth:`close`, it also stops a :meth:`run` or
        :meth:`start` call that is in progress in another thread. Calling it again, or before the cluster has started,
        does nothing. The bodies of any open ``with cluster`` blocks keep running without the cluster.

        If the peer has failed, this raises the peer's error, as :meth:`close` does. It raises WrongThreadError if an
        event loop is running in the calling thread.
        """
        self.close()
        if self._caller.has_opened and not self._caller.peer_loop.exiting and not self._lifecycle.has_ended:
            with contextlib.suppress(ClusterClosedError):
                self._call(None, self._lifecycle.shutdown)

    @staticmethod
    def shutdown_all() -> None:
        """Shut down every peer that this process runs through ``replikv.blocking`` or ``replikv.aio``.

        This includes clusters that you no longer have a reference to, for example after re-running a notebook cell. The
        peers are stopped newest first, and the call returns when all of them have stopped.
        """
        caller = Caller()
        caller.open()
        with contextlib.closing(caller):
            caller.call(None, shut_down_all)

    def run(self) -> None:
        """Run the peer, blocking the calling thread until another thread calls :meth:`shutdown`.

        The peer shuts down gracefully before this returns, taking at most ``settings.shutdown_timeout_s``, plus the
        grace period of any job that is running.

        If the peer fails, this raises its error: StorageError, CorruptionError, DataDirInUseError, WrongClusterError,
        RemovedError, UpgradeRequiredError, or InternalError if the replica has diverged. It raises ConfigurationError
        if the cluster's arguments contradict the data on disk, and WrongThreadError if an event loop is running in the
        calling thread.
        """
        user = threading.current_thread()
        try:
            self._lifecycle.forbid_implicit_start()
            self._caller.open(user)
            self._caller.call(None, self._run.run, (self._caller.peer_loop, lambda: None))
        finally:
            self._caller.close(user)
