"""Runs a cluster's lifecycle in the peer loop, on behalf of the asyncio and threads APIs."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Final, TypeAlias

import trio

from replikv.bridge.loop import PeerLoop
from replikv.bridge.supervision import Supervision
from replikv.cluster.lifecycle import Lifecycle
from replikv.cluster.states import Use
from replikv.errors import AddressError, DataDirInUseError

__all__ = ["Entry", "SharedRun", "shut_down_all"]

Entry: TypeAlias = Callable[[PeerLoop], AbstractAsyncContextManager[trio.Event]]
"""Returns a context manager that keeps the cluster open, and yields an event that is set when the peer stops."""

_running: Final = trio.lowlevel.RunVar[tuple[Lifecycle, ...]]("the running clusters", default=())


class SharedRun:
    """Prepares calls to :meth:`Lifecycle.share`.

    ``remedy`` is a line of Python code that shuts down every cluster in the process. Error messages suggest it.
    """

    def __init__(self, lifecycle: Lifecycle, remedy: str) -> None:
        self._lifecycle = lifecycle
        self._remedy = remedy

    def entry(self, use: Use) -> Entry:
        """Prepare to add a user, unless the caller is a job. Call this in the application's task or thread."""
        return (lambda _: self._lifecycle.borrow()) if self._lifecycle.jobs.is_calling else partial(self._share, use)

    def connection(self, peer_loop: PeerLoop) -> Callable[[], AbstractAsyncContextManager[None]]:
        """Prepare :meth:`Lifecycle.connect`. Call this in the application's task or thread."""
        return partial(self._lifecycle.connect, partial(self.entry(Use.CONNECTION), peer_loop))

    async def run(self, peer_loop: PeerLoop, started: Callable[[], object]) -> None:
        """Keep the cluster open until it is shut down."""
        async with self._share(Use.BLOCK, peer_loop) as ended:
            started()
            await ended.wait()

    def _share(self, use: Use, peer_loop: PeerLoop) -> AbstractAsyncContextManager[trio.Event]:
        return self._lifecycle.share(use, peer_loop.nursery, partial(self._in_peer_loop, peer_loop))

    @contextlib.contextmanager
    def _in_peer_loop(self, peer_loop: PeerLoop) -> Iterator[None]:
        """Surround one run of the peer."""
        lifecycle, supervision = self._lifecycle, Supervision(self._lifecycle)
        peer_loop.retain(lifecycle)  # callers may stop waiting before the peer has shut down
        peer_loop.before_exit.add(lifecycle)
        _running.set((*_running.get(), lifecycle))
        try:
            peer_loop.nursery.start_soon(supervision.run)
            bindings = lifecycle.registrations.bindings
            with peer_loop.switch_tuner.for_cluster(lifecycle.settings.shorten_switch_interval, bindings):
                yield
        except (AddressError, DataDirInUseError) as exc:
            if (error := self._with_remedy(exc)) is None:
                raise
            raise error from None
        finally:
            supervision.close()
            _running.set(tuple(other for other in _running.get() if other is not lifecycle))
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


async def shut_down_all() -> None:
    """Shut down the peers of all clusters in this loop, newest first."""
    for lifecycle in reversed(_running.get()):
        await lifecycle.shutdown()
