"""Base classes shared by the asyncio and blocking wrappers."""

from collections.abc import Callable
from time import monotonic

from replikv.bridge.loop import PeerLoop
from replikv.bridge.switching import LATE_S
from replikv.errors import ClusterClosedError
from replikv.process.forks import ProcessLocal
from replikv.process.stalls import StallDetector
from replikv.settings import Settings

__all__ = ["BaseCaller", "BaseWrapper"]


class BaseCaller:
    """The channel through which the application calls into the peer loop for one cluster."""

    def __init__(self, settings: Settings | None = None) -> None:
        self.settings = settings or Settings()
        self.peer_loop: PeerLoop
        self.stall_detector = StallDetector()
        """The stall detector of ``peer_loop``. Until the cluster opens, a placeholder that never reports a stall."""
        self.has_opened = False
        """Whether ``peer_loop`` has been set."""
        self.on_use: Callable[[float | None], None] = lambda _: None
        """Starts the cluster if it starts on first use, which only the threads API can do. Takes a timeout."""
        self.closed_error: Callable[[], ClusterClosedError] = ClusterClosedError
        """Explains why the cluster has not been opened."""
        self.twin: BaseCaller | None = None
        """The caller through which the other API uses the same cluster, if the application has asked for that API."""

    def serve(
        self, closed_error: Callable[[], ClusterClosedError], on_use: Callable[[float | None], None] = lambda _: None
    ) -> None:
        """Start serving a cluster. A caller that a test's peers share exists before any of them."""
        self.closed_error, self.on_use = closed_error, on_use

    def pair_with(self, twin: BaseCaller) -> None:
        """Share the peer loop with the caller for the other API, whichever of the two opens it."""
        self.twin, twin.twin = twin, self
        if opened := next((caller for caller in (self, twin) if caller.has_opened), None):
            self._use_loop(opened.peer_loop)

    def _use_loop(self, peer_loop: PeerLoop) -> None:
        for caller in (self, self.twin or self):
            caller.peer_loop, caller.stall_detector, caller.has_opened = peer_loop, peer_loop.stall_detector, True

    @property
    def has_users(self) -> bool:
        """Whether the application currently has the cluster open through this API."""
        raise NotImplementedError

    def forget_parent(self) -> None:
        """Discard the parent's state in a forked child that will start the cluster itself."""
        raise NotImplementedError

    @property
    def forked(self) -> bool:
        """Whether this process is a forked child and the cluster runs in its parent."""
        return self.has_opened and self.peer_loop.forked

    def check(self) -> object:
        """Raise an error if the caller is not allowed to wait for the peer loop."""
        raise NotImplementedError


class BaseWrapper[C: BaseCaller, WrappedT](ProcessLocal):
    """A wrapper around a trio object that lives in the peer loop."""

    __slots__ = ("__weakref__", "_caller", "_wrapped")

    def __init__(self, caller: C, wrapped: WrappedT) -> None:
        self._caller = caller
        self._wrapped = wrapped
        """The wrapped trio object."""

    def _for_read(self) -> WrappedT:
        """Return the trio object for a local read, first yielding the GIL if the peer thread is being starved."""
        if monotonic() > self._caller.stall_detector.due + LATE_S:
            self._caller.peer_loop.yield_gil()
        return self._wrapped

    def _call_sync[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a synchronous function in the peer loop and wait for its result."""
        caller = self._caller
        caller.check()
        return caller.peer_loop.call_sync(lambda: function(*args, **kwargs), caller.settings.request_timeout_s)
