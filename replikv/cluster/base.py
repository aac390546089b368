"""Starting and stopping a cluster in a trio program."""

import contextlib
from collections.abc import AsyncGenerator
from types import TracebackType
from typing import TYPE_CHECKING, Never, Self

import trio

from replikv.cluster.lifecycle import Lifecycle, NewRunner, User
from replikv.cluster.states import Use
from replikv.process.forked import exit_child
from replikv.process.forks import ProcessLocal
from replikv.store.lowlevel.runs import linked_store

__all__ = ["ClusterBase"]


class ClusterBase(ProcessLocal):
    """The base class of ``Cluster``. The peer runs in the nursery of the task that starts it."""

    def __init__(self, new_runner: NewRunner) -> None:
        self._lifecycle = Lifecycle(new_runner)
        self._runner = self._lifecycle.runner
        self._store = linked_store(self._runner.link)
        # Each task's open ``async with`` blocks, innermost last.
        self._blocks: dict[trio.lowlevel.Task, list[contextlib.AsyncExitStack]] = {}

    def __repr__(self) -> str:
        peer = self._runner.created_peer or self._runner.stopped_peer
        return "<Cluster, not started>" if peer is None else f"<Cluster {peer.node_id}>"

    @trio.lowlevel.enable_ki_protection
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the peer until :meth:`shutdown` is called or the task is cancelled.

        Start it with ``await nursery.start(cluster.run)``, which returns at the point where an ``async with`` block
        would be entered. When stopped, the peer shuts down gracefully, shielded from cancellation for at most
        ``settings.shutdown_timeout_s``, after any job that is running has had its grace period.

        If the peer fails, this raises the cause: StorageError, CorruptionError, DataDirInUseError, WrongClusterError,
        RemovedError, UpgradeRequiredError, or InternalError if the replica has diverged. It raises ConfigurationError
        if the arguments conflict with the data on disk.
        """
        await self._lifecycle.run(task_status)

    @trio.lowlevel.enable_ki_protection
    async def shutdown(self) -> None:
        """Shut the peer down, and wait until all acknowledged writes are on disk and its tasks have finished.

        If you call this inside an ``async with`` block, exit the block yourself afterwards. Unless the block holds a
        lease, its body keeps running without the cluster. Repeated calls do nothing. If the cluster has never been
        started, the next attempt to start it raises ClusterClosedError. If this call is cancelled, the peer still shuts
        down. With ``workers``, only this worker stops, and any other keeps the host's peer running.

        From another thread, use ``trio.from_thread.run(cluster.shutdown)``. If trio did not start that thread, also
        pass ``trio_token=``.
        """
        self._lifecycle.jobs.note_exit()
        await self._lifecycle.shutdown(cancels_start=True)

    if not TYPE_CHECKING:  # hidden from type checkers, so that they flag a plain ``with``

        def __enter__(self) -> Never:
            raise TypeError(
                "replikv.Cluster needs 'async with'; in a threaded program, import everything from replikv.blocking"
            )

        def __exit__(self, *_: object) -> None: ...

    @trio.lowlevel.enable_ki_protection
    async def __aenter__(self) -> Self:
        block = await self._lifecycle.enter()
        self._blocks.setdefault(trio.lowlevel.current_task(), []).append(block)
        return self

    @trio.lowlevel.enable_ki_protection
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:  # a plain bool would tell type checkers that exceptions may be suppressed
        if self._lifecycle.runs_in_parent:
            exit_child(error)
        task = trio.lowlevel.current_task()
        if task not in self._blocks:
            raise RuntimeError("this task has not entered the cluster; with trio, the task that enters it must exit it")
        block = self._blocks[task].pop()
        if not self._blocks[task]:
            del self._blocks[task]
        self._lifecycle.jobs.note_exit(error)
        return await block.__aexit__(kind, error, traceback)

    @contextlib.asynccontextmanager
    async def lifespan(self, app: object = None) -> AsyncGenerator[None]:  # noqa: ARG002
        """Run the cluster for the lifetime of an ASGI application: ``FastAPI(lifespan=cluster.lifespan)``.

        If your application is mounted inside another, give the lifespan to the outer one.

        If the peer fails, the server is sent SIGTERM so that it does not keep serving requests without the cluster.
        """
        with self._lifecycle.using(User(Use.LIFESPAN)):
            async with self:
                yield

    @contextlib.asynccontextmanager
    async def connect(self, *, timeout_s: float = 10.0, required: bool = True) -> AsyncGenerator[Self]:
        """Use the existing cluster from a command or a script, for settings, the map and locks.

        ::

            async with cluster.connect():
                print(settings.discount)

        Unlike entering the cluster itself, this never creates a cluster and never runs jobs. If the server is down, it
        uses this host's data, and logs a warning if there is no quorum to confirm that the data is current. If there is
        no cluster at all, it raises ClusterClosedError. The exception is a test run, in which it starts the cluster in
        the run's temporary directory.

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
        with self._lifecycle.connecting(timeout_s, required=required):
            async with self._lifecycle.connect(lambda: self, required=required):
                yield self
