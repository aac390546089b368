"""Runs control operations on a cluster in this process, which needs no control socket."""

import contextlib
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

from replikv.control.client import ANSWER_TIMEOUT_S, NoPeerError
from replikv.control.operations import Operations, call, served_lifecycle
from replikv.errors import ClusterClosedError, ReplikvError
from replikv.live_settings.attribution import Attribution, attributed
from replikv.process.logs import get_logger

if TYPE_CHECKING:
    from replikv.cluster.cluster import Cluster

__all__ = ["LocalClient", "discard"]


class LocalClient:
    """The in-process counterpart of ``ControlClient``, for calls that do not stream.

    Calls block, so they must be made from a thread other than the peer's. ``answer_s`` is the response timeout.
    """

    def __init__(self, cluster: Cluster, *, answer_s: float = ANSWER_TIMEOUT_S) -> None:
        self._cluster = cluster
        self._lifecycle = served_lifecycle(cluster)
        self._answer_s = answer_s
        self._attribution = Attribution(None, "process")

    def attribute(self, author: str | None, via: str, comment: str | None = None) -> None:
        """Attribute the writes of all later calls. Raise ConfigurationError if an argument is too long."""
        self._attribution = Attribution(author, via, comment)

    def call(self, name: str, /, **arguments: Any) -> Any:
        """Run a call in the peer's event loop and return its result.

        Raise NoPeerError if the cluster is not running, or does not respond in time.
        """
        outcome: Future[Any] = Future()
        try:
            peer, thread = self._lifecycle.open_peer(), self._lifecycle.thread
            assert thread is not None
            thread.call_soon(partial(_start, peer.start_soon, partial(self._run, name, arguments, outcome), outcome))
            with contextlib.suppress(TimeoutError):
                outcome.exception(self._answer_s)
            if outcome.cancel() or not outcome.done():  # cancelling keeps a blocked loop from starting the call later
                raise NoPeerError(f"the peer has not responded for {self._answer_s:g} s: its event loop is blocked")
            return outcome.result()
        except ClusterClosedError as exc:
            raise NoPeerError(str(exc)) from exc

    @trio.lowlevel.enable_ki_protection
    async def _run(self, name: str, arguments: dict[str, Any], outcome: Future[Any]) -> None:
        """Run a call as one of the peer's tasks. An exception must not escape, because it would stop the peer."""
        try:
            with trio.move_on_after(self._answer_s), attributed(self._attribution):
                outcome.set_result(await call(Operations(self._cluster, discard), name, arguments))
        except ReplikvError as exc:
            outcome.set_exception(exc)
        except Exception as exc:
            get_logger("control").exception("a call has failed", exc_info=exc, call=name)
            outcome.set_exception(ReplikvError(str(exc)))
        finally:
            if not outcome.done():
                outcome.set_exception(NoPeerError("the peer stopped or timed out; a write may still take effect"))


def _start(start_soon: Callable[..., None], task: Callable[[], object], outcome: Future[Any]) -> None:
    if outcome.set_running_or_notify_cancel():
        try:
            start_soon(task, "control call")
        except (ReplikvError, RuntimeError) as exc:  # the peer is stopping
            outcome.set_exception(NoPeerError(str(exc)))


async def discard(_item: object) -> None:
    """Drop a streamed item, for a caller of ``Operations`` that needs only results."""
    await trio.lowlevel.checkpoint()
