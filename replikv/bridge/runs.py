"""Runs a cluster's lifecycle in the peer loop, on behalf of the asyncio and threads APIs."""

import contextlib
import errno
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import AbstractAsyncContextManager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from replikv.bridge.loop import PeerLoop
from replikv.bridge.supervision import Supervision
from replikv.cluster.lifecycle import Lifecycle
from replikv.cluster.states import Use
from replikv.errors import AddressError, DataDirInUseError
from replikv.store.lowlevel.watches import report_failure
from replikv.store.watches.hub import WatchHub

__all__ = ["Entry", "SharedRun", "in_failure_report", "shut_down_all"]

type Entry = Callable[[PeerLoop], AbstractAsyncContextManager[trio.Event]]
"""Returns a context manager that keeps the cluster open, and yields an event that is set when the peer stops."""


@dataclass(slots=True)
class _Report:
    """How the application is told if one run of the peer fails."""

    is_logged: bool = False
    delivered: trio.Event | None = None
    """None until the failure, and set once every subscription's ``on_error`` has returned."""


_running: Final = trio.lowlevel.RunVar[dict[Lifecycle, _Report]]("the running clusters", default={})

in_failure_report: Final = ContextVar("in_failure_report", default=False)
"""Whether this thread is passing a peer's failure to a subscription's ``on_error``."""


class SharedRun:
    """Prepares calls to :meth:`Lifecycle.share`.

    ``remedy`` is a line of Python code that shuts down every cluster in the process. Error messages suggest it.
    ``interrupts_body`` says whether the peer's failure cancels a ``with`` block. If not, the failure is logged.
    """

    def __init__(self, lifecycle: Lifecycle, remedy: str, *, interrupts_body: bool) -> None:
        self._lifecycle = lifecycle
        self._remedy = remedy
        self._interrupts_body = interrupts_body

    def entry(self, use: Use) -> Entry:
        """Prepare to add a user, unless the caller is a job. Call this in the application's task or thread."""
        share = partial(self._share, use, logs_failure=not self._interrupts_body)
        return (lambda _: self._lifecycle.borrow()) if self._lifecycle.jobs.is_calling else share

    def connection(self, peer_loop: PeerLoop, *, required: bool) -> Callable[[], AbstractAsyncContextManager[None]]:
        """Prepare :meth:`Lifecycle.connect`. Call this in the application's task or thread."""
        return partial(self._lifecycle.connect, partial(self.entry(Use.CONNECTION), peer_loop), required=required)

    async def run(self, peer_loop: PeerLoop, started: Callable[[], object]) -> None:
        """Keep the cluster open until it is shut down."""
        async with self._share(Use.BLOCK, peer_loop, logs_failure=True) as ended:
            started()
            await ended.wait()

    @contextlib.asynccontextmanager
    async def _share(self, use: Use, peer_loop: PeerLoop, *, logs_failure: bool) -> AsyncGenerator[trio.Event]:
        lifecycle, report = self._lifecycle, _Report()
        try:
            async with lifecycle.share(use, peer_loop.nursery, partial(self._in_peer_loop, peer_loop)) as ended:
                report = _running.get().get(lifecycle, report)
                report.is_logged |= logs_failure
                yield ended
        finally:
            # The program may exit as soon as it has the error. The wait is limited, as ``on_error`` may call ``close``.
            if report.delivered is not None:
                with trio.CancelScope(relative_deadline=lifecycle.settings.shutdown_timeout_s, shield=True):
                    await report.delivered.wait()

    @contextlib.contextmanager
    def _in_peer_loop(self, peer_loop: PeerLoop) -> Iterator[None]:
        """Surround one run of the peer."""
        lifecycle, supervision = self._lifecycle, Supervision(self._lifecycle)
        peer_loop.retain(lifecycle)  # callers may stop waiting before the peer has shut down
        peer_loop.before_exit.add(lifecycle)
        _running.set(_running.get() | {lifecycle: (report := _Report())})
        try:
            peer_loop.nursery.start_soon(supervision.run)
            bindings = lifecycle.registrations.bindings
            with peer_loop.switch_tuner.for_cluster(lifecycle.settings.shorten_switch_interval, bindings):
                yield
        except Exception as exc:
            # The lifecycle logs the failure itself if it has to stop a server.
            if report.is_logged and not lifecycle.has_server:
                lifecycle.log_failure(exc)
            if (hub := lifecycle.runner.hub) is not None:
                report.delivered = trio.Event()
                peer_loop.nursery.start_soon(_tell_subscriptions, hub, exc, report.delivered)
            if not isinstance(exc, AddressError | DataDirInUseError) or (error := self._with_remedy(exc)) is None:
                raise
            raise error from None
        finally:
            if report.delivered is None and lifecycle.runner.hub is not None:
                lifecycle.runner.hub.subscriptions.clear()
            supervision.close()
            _running.set({other: each for other, each in _running.get().items() if other is not lifecycle})
            peer_loop.before_exit.remove(lifecycle)
            peer_loop.release(lifecycle)

    def _with_remedy(self, error: AddressError | DataDirInUseError) -> Exception | None:
        """If another cluster in this process may have the address or directory, add advice on how to shut it down."""
        remedy = (
            "; another Cluster is running in this process: if you no longer have a reference to it, for example"
            f" after re-running a notebook cell, stop it with `{self._remedy}`"
        )
        if len(_running.get()) == 1:
            return None
        if isinstance(error, DataDirInUseError):
            return DataDirInUseError(f"{error}{remedy}")
        return AddressError(error.errno, f"{error.strerror}{remedy}") if error.errno == errno.EADDRINUSE else None


async def _tell_subscriptions(hub: WatchHub, failure: Exception, delivered: trio.Event) -> None:
    in_failure_report.set(True)
    await report_failure(hub, failure)
    hub.subscriptions.clear()
    delivered.set()


async def shut_down_all() -> None:
    """Shut down the peers of all clusters in this loop, newest first."""
    for lifecycle in reversed(_running.get()):
        await lifecycle.shutdown()
