"""The part of a watch that the asyncio and blocking APIs share."""

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import trio

from replikv.bridge.changes import Inbox, take_change
from replikv.bridge.wrappers import BaseCaller, BaseWrapper
from replikv.errors import SchemaError
from replikv.store.change import Change
from replikv.store.lowlevel.watches import close_watch, narrowed
from replikv.store.typed.typed import TypedChange, TypedWatch
from replikv.store.watches.watch import Watch, closed_error

__all__ = ["BaseWatch"]


class BaseWatch[CallerT: BaseCaller, C: Change](BaseWrapper[CallerT, Watch[C]]):
    """A wrapper around a trio watch, whose changes cross to the application in batches."""

    __slots__ = ("_changes", "_finalize", "_is_closed", "_is_open", "_on_error", "_peer_loop")

    def __init__(
        self, caller: CallerT, watch: Watch[C], on_error: Callable[[SchemaError], object] | None = None
    ) -> None:
        super().__init__(caller, watch)
        self._on_error = on_error
        self._changes = Inbox()
        self._is_open = self._is_closed = False
        self._peer_loop = caller.peer_loop  # a restarted cluster uses a different loop
        self._finalize: weakref.finalize[..., object] | None = None

    def _prepare(self) -> None:
        """Check the caller, and make sure that the watch is closed when it is garbage collected."""
        self._caller.check()
        if self._finalize is None:
            # ``__del__`` would run even for a closed watch, and swallow exceptions raised by signal handlers.
            self._finalize = weakref.finalize(self, self._peer_loop.call_soon, partial(close_watch, self._wrapped))
            # At program exit, closing the watch would raise an exception in a daemon thread that is waiting for it.
            self._finalize.atexit = False

    def _check_readable(self) -> None:
        if self._is_closed:
            raise closed_error()
        if not self._changes.items:
            self._peer_loop.check_running()

    def _narrow(self, change: Change) -> C:
        """Convert a change that the peer's thread could not. Raise SchemaError if its value is invalid here too."""
        if not isinstance(self._wrapped, TypedWatch) or isinstance(change, TypedChange):
            return cast("C", change)
        try:
            return cast("C", narrowed(self._wrapped, change))
        except KeyboardInterrupt, SystemExit:  # a signal that interrupts a slow validator must not lose the change
            self._changes.items.appendleft(change)
            raise

    def _accept(self, change: Change) -> C | None:
        """Like ``_narrow``, but if there is an ``on_error`` callback, pass it the SchemaError and return None."""
        try:
            return self._narrow(change)
        except SchemaError as exc:
            if self._on_error is None:
                raise
            self._on_error(exc)
            return None

    def close(self) -> None:
        """Close the watch, so that iterating over it raises ClosedResourceError. Idempotent and thread-safe."""
        self._is_closed = True
        self._peer_loop.call_soon(partial(close_watch, self._wrapped))
        self._changes.items.clear()
        if self._finalize is not None:
            self._finalize.detach()

    def take_nowait(self) -> C:
        """Return the next buffered change, or raise WouldBlock if the buffer is empty.

        Use this to batch changes while iterating. Only iteration refills the buffer from the history or reports errors,
        except that an invalid value in a typed map raises SchemaError.
        """

        def take() -> Any:
            try:
                return self._changes.items.popleft()
            except IndexError:
                pass
            if self._changes.is_filling:  # another reader comes first
                raise trio.WouldBlock
            return take_change(self._wrapped)

        return self._narrow(self._call_sync(take))

    def request_progress(self) -> None:
        """Request a progress notification: a change of kind "progress" with this replica's latest revision.

        The iterator yields the notification after all changes up to that revision, even without ``progress=True`` and
        even if nothing has changed since the last one. If the watch is still replaying history, the notification
        arrives once it has caught up. Requests made before it arrives are merged into one.

        You can call this while the watch is being iterated over. Raises ClosedResourceError if the watch is
        closed. If the cluster is closed, this call or the next iteration raises ClusterClosedError.
        """
        self._call_sync(self._wrapped.request_progress)
