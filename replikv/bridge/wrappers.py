"""What the objects for asyncio and for threads have in common."""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Generic, ParamSpec, TypeVar

from replikv.bridge.loop import PeerLoop
from replikv.bridge.switching import LATE_S
from replikv.process.forks import ProcessLocal
from replikv.process.stalls import StallDetector
from replikv.settings import Settings

__all__ = ["BaseCaller", "BaseWrapper"]

C = TypeVar("C", bound="BaseCaller")
WrappedT = TypeVar("WrappedT")
P = ParamSpec("P")
T = TypeVar("T")


class BaseCaller:
    """The way from the application to the peers' loop, for one cluster."""

    def __init__(self, settings: Settings | None = None) -> None:
        self.settings = settings or Settings()
        self.peer_loop: PeerLoop
        self.stall_detector = StallDetector()
        """That of ``peer_loop``; before that, one that is never late."""
        self.has_opened = False
        """Whether ``peer_loop`` is set."""

    @property
    def forked(self) -> bool:
        """Whether the cluster runs in the parent of this process."""
        return self.has_opened and self.peer_loop.forked

    def check(self) -> object:
        """Raise an error unless the caller may wait for the peers' loop."""
        raise NotImplementedError


class BaseWrapper(ProcessLocal, Generic[C, WrappedT]):
    """An object that stands for one of trio's, which lives in the peers' loop."""

    __slots__ = ("__weakref__", "_caller", "_wrapped")

    def __init__(self, caller: C, wrapped: WrappedT) -> None:
        self._caller = caller
        self._wrapped = wrapped
        """The object of trio."""

    def _for_read(self) -> WrappedT:
        """The object of trio, for a plain read. If the peers' thread waits for a turn, it gets one first."""
        if monotonic() > self._caller.stall_detector.due + LATE_S:
            self._caller.peer_loop.yield_gil()
        return self._wrapped

    def _call_sync(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a plain function that must run in the peers' loop, and wait for it."""
        caller = self._caller
        caller.check()
        return caller.peer_loop.call_sync(lambda: function(*args, **kwargs), caller.settings.request_timeout_s)
