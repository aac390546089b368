"""Keeps a cluster running for as long as any ``with`` block or ``start()`` call is using it."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import AsyncGenerator, Callable, Iterator
from typing import Final

import trio

from replikv.bridge.loop import PeerLoop
from replikv.bridge.supervision import Supervision
from replikv.cluster.blocks import block_error
from replikv.cluster.cluster import Cluster
from replikv.errors import AddressError, ClusterClosedError, DataDirInUseError

__all__ = ["SharedRun", "shut_down_all"]


class _Run:
    """A single run of a peer, from startup to shutdown. It also serves as the ``task_status`` for that startup."""

    def __init__(self, peer_loop: PeerLoop) -> None:
        self.peer_loop = peer_loop
        self.scope = trio.CancelScope()
        self.bodies: set[trio.CancelScope] = set()
        self.has_opened = False
        self.failure: BaseException | None = None
        # The first event is set when the cluster opens or stops, and the second only when it stops.
        self.opened_or_ended = trio.Event()
        self.ended = trio.Event()

    def started(self, _: None = None) -> None:
        self.has_opened = True
        self.opened_or_ended.set()


_runs: Final = trio.lowlevel.RunVar[tuple[_Run, ...]]("the runs of all clusters", default=())


class SharedRun:
    """Starts a cluster when its first user arrives, and stops it when its last user leaves.

    The methods run in the peer loop. ``remedy`` is a line of Python code that shuts down every cluster in the process.
    Error messages suggest it to the user.
    """

    def __init__(self, cluster: Cluster, remedy: str) -> None:
        self._cluster = cluster
        self._remedy = remedy
        self._run: _Run | None = None
        self.is_inherited = False
        """Whether a forked child restarts the cluster."""
        self.unfenced_runs: list[object] = []
        """The ``run_now`` calls that found no cluster. If their function starts it, that must not start the jobs."""

    @contextlib.contextmanager
    def unfenced(self) -> Iterator[None]:
        """Record an entry in ``unfenced_runs`` for the duration of a ``with`` block. Thread-safe."""
        self.unfenced_runs.append(None)
        try:
            yield
        finally:
            self.unfenced_runs.pop()

    def forget_parent(self) -> object:
        """Discard the parent's run in a forked child, and return it."""
        run, self._run = self._run, None
        self._cluster._background_tasks.is_forked = True
        return run

    @property
    def has_failed(self) -> bool:
        """Whether the cluster was open and its peer has since failed. Thread-safe."""
        return (run := self._run) is not None and run.has_opened and run.failure is not None

    @property
    def has_ended(self) -> bool:
        """Whether the cluster was started and has since stopped. Thread-safe."""
        return self._run is not None and self._run.ended.is_set()

    @contextlib.asynccontextmanager
    async def use(self, peer_loop: PeerLoop) -> AsyncGenerator[trio.Event]:
        """Keep the cluster open inside the context, and yield an event that is set when the peer stops."""
        await trio.lowlevel.checkpoint_if_cancelled()
        while (run := self._current_run(peer_loop)) is not None and run.scope.cancel_called:
            await run.ended.wait()
        if run is None and self._run is None and self._cluster._running:  # already started by replikv.testing
            yield self._cluster._ended
            return
        if run is None:
            run = self._run = _Run(peer_loop)
            peer_loop.nursery.start_soon(self._run_peer, run)
        body = trio.CancelScope()
        run.bodies.add(body)
        error: BaseException | None = None
        try:
            await run.opened_or_ended.wait()
            if not run.has_opened or run.failure is not None:
                raise ClusterClosedError("the cluster was shut down before it finished starting")
            with body:
                yield run.ended
        except BaseException as exc:  # re-raised below, unless it was caused by the peer's failure
            error = exc
        run.bodies.remove(body)
        self._cluster._note_exit()
        if not run.bodies and not (self._cluster._is_isolated and run.has_opened):  # the test stops an isolated cluster
            run.scope.cancel()
            with trio.CancelScope(shield=True):
                await run.ended.wait()
        if run.failure is not None:
            raise block_error(run.failure, error)
        if error is not None:
            raise error

    @contextlib.asynccontextmanager
    async def _borrow(self, _: PeerLoop) -> AsyncGenerator[trio.Event]:
        self._cluster._open_peer()  # raises if the cluster has stopped
        yield self._cluster._ended

    def entry(self) -> Callable[[PeerLoop], contextlib.AbstractAsyncContextManager[trio.Event]]:
        """Return :meth:`use`, or a substitute if the caller is a job. Call this in the application's task or thread."""
        return self._borrow if self._cluster._background_tasks.is_called_by_job else self.use

    def connection(
        self, peer_loop: PeerLoop, timeout_s: float
    ) -> Callable[[], contextlib.AbstractAsyncContextManager[None]]:
        """Prepare :meth:`Cluster.connect`. Call this in the application's task or thread."""
        enter = self.entry()
        return lambda: self._cluster._connect(lambda: enter(peer_loop), timeout_s)

    async def run(self, peer_loop: PeerLoop, started: Callable[[], object]) -> None:
        """Keep the cluster open until it is shut down."""
        async with self.use(peer_loop) as ended:
            started()
            await ended.wait()

    async def shutdown(self, peer_loop: PeerLoop) -> None:
        """Stop the peer even if it still has users, and wait until it has stopped."""
        if (run := self._current_run(peer_loop)) is None:
            if self._cluster._running:
                await self._cluster.shutdown()
            return
        run.scope.cancel()
        await run.ended.wait()

    def _current_run(self, peer_loop: PeerLoop) -> _Run | None:
        run = self._run
        return run if run is not None and run.peer_loop is peer_loop and not run.ended.is_set() else None

    async def _run_peer(self, run: _Run) -> None:
        run.peer_loop.retain(run)  # callers may stop waiting before the peer has shut down
        _runs.set((*_runs.get(), run))
        cluster, supervising = self._cluster, trio.CancelScope()
        run.peer_loop.before_exit[run] = cluster._background_tasks
        try:
            supervision = Supervision(cluster, is_inherited=self.is_inherited)
            run.peer_loop.nursery.start_soon(self._supervise, run, supervision, supervising)
            with (
                run.scope,
                run.peer_loop.switch_tuner.for_cluster(cluster._settings.shorten_switch_interval, cluster._bindings),
            ):
                await cluster.run(task_status=run)
        except trio.Cancelled:  # the process is exiting
            raise
        except BaseException as exc:
            run.failure = self._with_remedy(exc)
            for body in run.bodies:
                body.cancel()
        finally:
            supervising.cancel()
            del run.peer_loop.before_exit[run]
            _runs.set(tuple(other for other in _runs.get() if other is not run))
            run.peer_loop.release(run)
            run.opened_or_ended.set()
            run.ended.set()

    @staticmethod
    async def _supervise(run: _Run, supervision: Supervision, scope: trio.CancelScope) -> None:
        def stop(failure: Exception | None) -> None:
            run.failure = failure
            run.scope.cancel()

        with scope:
            await supervision.run(lambda: run.has_opened, stop)

    def _with_remedy(self, error: BaseException) -> BaseException:
        """Return the startup error, with advice added if another cluster in this process may have caused it.

        The advice explains how to shut down the other cluster, which may be using the same address or data directory.
        """
        if len(_runs.get()) > 1:
            remedy = (
                "; another Cluster is running in this process: if you no longer have a reference to it, for example"
                f" after re-running a notebook cell, stop it with `{self._remedy}`"
            )
            if isinstance(error, AddressError) and error.errno == errno.EADDRINUSE:
                return AddressError(error.errno, f"{error.strerror}{remedy}")
            if isinstance(error, DataDirInUseError):
                return DataDirInUseError(f"{error}{remedy}")
        return error


async def shut_down_all() -> None:
    """Shut down the peers of all clusters in this loop, newest first."""
    for run in reversed(_runs.get()):
        run.scope.cancel()
        await run.ended.wait()
