"""Watches for the blocking API."""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any, Generic, Self, TypeVar, cast

from replikv.blocking.calls import Caller
from replikv.bridge.blocks import Block
from replikv.bridge.changes import Changes, Inbox, next_changes
from replikv.errors import ReplikvError, SchemaError
from replikv.process.forks import ProcessLocal

__all__ = ["Watch"]

C_co = TypeVar("C_co", covariant=True)


class Watch(ProcessLocal, Generic[C_co]):
    """An iterator of changes, returned by ``store.watch(...)``.

    ::

        for change in store.watch("flags/"):
            ...

    The watch opens on the first iteration and closes when it is garbage collected. When used as a context manager, it
    opens and closes with the ``with`` block, and must not be used afterwards. Several threads may iterate over the same
    watch, and each change is delivered to exactly one of them.

    If ``timeout_s`` was given, ``next()`` raises TimeoutError when no change arrives in that time. No change is lost,
    and you can continue iterating.

    Otherwise, iteration only stops with an error: LaggedError if the watch's buffer overflowed, CompactedError if the
    changes it needs are no longer in the history, or ClusterClosedError. On a typed map, a value that does not match
    the class raises SchemaError unless ``on_error`` was given.
    """

    __slots__ = (
        "__weakref__",
        "_block",
        "_caller",
        "_changes",
        "_finalize",
        "_manager",
        "_on_error",
        "_opening",
        "_timeout_s",
        "_watch",
    )

    def __init__(
        self,
        caller: Caller,
        timeout_s: float | None,
        manager: Callable[[], AbstractAsyncContextManager[Changes]],
        on_error: Callable[[SchemaError], object] | None = None,
    ) -> None:
        self._block: Block | None = None
        # The finalizer that closes the watch. ``__del__`` is not used, because it would run even for a watch that is
        # already closed, and would swallow exceptions raised by signal handlers.
        self._finalize: Callable[[], object] = lambda: None
        self._caller = caller
        self._timeout_s = timeout_s
        caller.check()
        self._manager = manager
        self._on_error = on_error
        self._changes = Inbox()
        self._watch: Changes | None = None
        self._opening = threading.Lock()

    def __enter__(self) -> Self:
        self._caller.check()  # check before locking, because in a forked child the lock may be held forever
        with self._opening:
            if self._watch is None:
                self._finalize()  # clean up after an interrupted attempt
                self._block = Block(self._caller.peer_loop, self._manager, lambda: None)
                self._finalize = finalizer = weakref.finalize(self, self._block.leave)
                # At program exit, leave it to the peer loop to close the watch, which avoids raising an exception in a
                # daemon thread that is still waiting for changes.
                finalizer.atexit = False
                self._watch = self._caller.call(self._timeout_s, self._block.enter)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        block = self._block
        self._finalize()
        if block is not None and not block.peer_loop.ended and not block.peer_loop.exiting:
            with contextlib.suppress(ReplikvError):  # the watch closes regardless
                self._caller.call(None, block.wait_ended, stall_timeout_s=0.0)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> C_co:
        if self._watch is None or self._caller.peer_loop.forked:
            self.__enter__()
        while True:
            if not self._changes.items:
                cast("Block", self._block).peer_loop.check_running()  # a restarted cluster uses a different loop
            change = self._caller.next(self._timeout_s, self._changes, next_changes, self._watch)
            if not isinstance(change, SchemaError):
                return cast("C_co", change)
            if self._on_error is None:
                raise change
            self._on_error(change)

    def request_progress(self) -> None:
        """Request a progress notification: a change of kind "progress" with this replica's latest revision.

        The iterator yields the notification after all changes up to that revision, even without ``progress=True`` and
        even if nothing has changed since the last one. If the watch is still replaying history, the notification
        arrives once it has caught up. Requests made before it arrives are merged into one.

        This opens the watch if it is not open yet. Any thread may call it while another thread is iterating. Raises
        ClusterClosedError if the cluster is not open.
        """
        self._caller.check()
        self.__enter__()
        self._caller.peer_loop.call_sync(
            cast("Any", self._watch).request_progress, self._caller.settings.request_timeout_s
        )
