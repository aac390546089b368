"""Watches for the blocking API."""

import contextlib
from collections.abc import Callable
from types import TracebackType
from typing import Self

import replikv
from replikv.blocking.calls import Caller
from replikv.bridge.changes import next_changes
from replikv.bridge.watches import BaseWatch
from replikv.errors import ReplikvError, SchemaError
from replikv.store.change import Change

__all__ = ["Watch"]


class Watch[C: Change](BaseWatch[Caller, C]):
    """An iterator of changes, returned by ``store.watch(...)``.

    ::

        for change in store.watch("flags/"):
            ...

    The watch opens on the first iteration and closes when it is garbage collected. When used as a context manager, it
    opens and closes with the ``with`` block. Several threads may iterate over the same watch, and each change is
    delivered to exactly one of them.

    If ``timeout_s`` was given, ``next()`` raises TimeoutError when no change arrives in that time. No change is lost,
    and you can continue iterating.

    Otherwise, iteration only stops with an error: LaggedError or CompactedError if the reader fell too far behind,
    ClusterClosedError, or ClosedResourceError once the watch is closed. On a typed map, a value that does not
    match the class raises SchemaError unless ``on_error`` was given.
    """

    __slots__ = ("_timeout_s",)

    def __init__(
        self,
        caller: Caller,
        timeout_s: float | None,
        watch: replikv.Watch[C],
        on_error: Callable[[SchemaError], object] | None = None,
    ) -> None:
        super().__init__(caller, watch, on_error)
        self._timeout_s = timeout_s
        try:
            caller.check()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        self._prepare()
        if not self._is_open:
            self._caller.call(self._timeout_s, self._wrapped.__aenter__)
            self._is_open = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()
        if not self._peer_loop.ended and not self._peer_loop.exiting:
            with contextlib.suppress(ReplikvError):  # the watch closes regardless
                self._caller.call(None, self._wrapped.__aexit__, stall_timeout_s=0.0)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> C:
        if not self._is_open or self._peer_loop.forked:
            self.__enter__()
        while True:
            self._check_readable()
            change = self._accept(self._caller.next(self._timeout_s, self._changes, next_changes, self._wrapped))
            if change is not None:
                return change

    def request_progress(self) -> None:
        """Open the watch if necessary, and request a change of kind "progress" with this replica's latest revision.

        The iterator yields it after all changes up to that revision, even without ``progress=True``. Requests made
        before it arrives are merged into one. Any thread may call this while another thread is iterating.
        """
        self.__enter__()
        super().request_progress()
