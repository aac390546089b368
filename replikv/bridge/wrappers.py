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

__all__ = ["BaseCaller", "BaseFace"]

C = TypeVar("C", bound="BaseCaller")
Own = TypeVar("Own")
P = ParamSpec("P")
T = TypeVar("T")


class BaseCaller:
    """The way from the application to the peers' loop, for one cluster."""

    def __init__(self, settings: Settings | None = None) -> None:
        self.settings = settings or Settings()
        self.peers: PeerLoop
        self.stall_detector = StallDetector()
        """That of ``peers``; before that, one that is never late."""
        self.has_opened = False
        """Whether ``peers`` is set."""

    @property
    def forked(self) -> bool:
        """Whether the cluster runs in the parent of this process."""
        return self.has_opened and self.peers.forked

    def check(self) -> object:
        """Raise an error unless the caller may wait for the peers' loop."""
        raise NotImplementedError


class BaseFace(ProcessLocal, Generic[C, Own]):
    """An object that stands for one of trio's, which lives in the peers' loop."""

    __slots__ = ("__weakref__", "_caller", "_own")

    def __init__(self, caller: C, own: Own) -> None:
        self._caller = caller
        self._own = own
        """The object of trio."""

    def _fresh(self) -> Own:
        """The object of trio, for a plain read. If the peers' thread waits for a turn, it gets one first."""
        if monotonic() > self._caller.stall_detector.due + LATE_S:
            self._caller.peers.give_turn()
        return self._own

    def _call_sync(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a plain function that must run in the peers' loop, and wait for it."""
        caller = self._caller
        caller.check()
        return caller.peers.call_sync(lambda: function(*args, **kwargs), caller.settings.request_timeout_s)
