"""The state of a peer, and the checks that it is called in the right state, thread and process."""

import enum
from collections.abc import Callable, Sequence

import trio

from replikv.errors import ClusterClosedError, UnavailableError, WrongThreadError
from replikv.process.forked import forked_error
from replikv.process.loop_thread import LoopThread

__all__ = ["Access", "PeerState"]


class ClosedInOtherThreadError(ClusterClosedError, WrongThreadError):
    """The peer has stopped, and ran in a different thread from the caller. Programs catch either class."""


class PeerState(enum.Enum):
    """The states of a peer, in order. A peer may skip states, but never returns to an earlier one."""

    STARTING = enum.auto()
    WAITING = enum.auto()
    """A worker that has yet to join. It serves reads from a copy of its host's replica, and may have no runtime."""
    OPEN = enum.auto()
    STOPPED = enum.auto()
    FORKED = enum.auto()
    """A forked child's view of a peer that keeps running in the parent."""


class Access:
    """Guards the calls into one peer. Every method except :meth:`enter` works from any thread."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self.state = PeerState.STARTING
        self.is_open = False
        """Whether the state is ``OPEN``. This is not a property, because every read and write tests it."""
        self.settled = trio.Event()
        """Set once the peer has opened or stopped."""
        self.thread: LoopThread | None = None
        """The thread that runs the peer, or None before it starts."""
        self.failure: BaseException | None = None
        """The exception that stopped the peer, or None while it runs and after a normal shutdown."""

    @property
    def forked(self) -> bool:
        """Whether this process was forked from the process that runs the peer."""
        return self.thread is not None and self.thread.forked

    @property
    def is_waiting(self) -> bool:
        """Whether the state is ``WAITING``."""
        return self.state is PeerState.WAITING

    def enter(self, state: PeerState) -> None:
        """Advance to a state, unless the peer is already past it or has stopped."""
        if self.state.value < min(state.value, PeerState.STOPPED.value):
            self.state, self.is_open = state, state is PeerState.OPEN
            if state in (PeerState.OPEN, PeerState.STOPPED):  # a forked child must not wake its parent's tasks
                self.settled.set()

    def check_open(self) -> None:
        """Raise ClusterClosedError unless the peer serves reads, which a waiting worker does too."""
        # One read of the state decides, because the peer's thread may open the peer between two reads.
        if not self.is_open and self.state not in (PeerState.WAITING, PeerState.OPEN):
            raise self.closed_error()

    def check_thread(self) -> None:
        """Raise WrongThreadError unless the caller is running in the peer's event loop."""
        if self.thread is not None:
            # A restarted cluster may run in another thread.
            if not self.is_open and self.state is PeerState.STOPPED and not self.thread.is_current:
                raise ClosedInOtherThreadError(str(self.closed_error()))
            self.thread.check()

    def check_same_thread(self) -> None:
        """Raise WrongThreadError unless the caller is running in the peer's thread, in any event loop."""
        if self.thread is not None:
            self.thread.check_same_thread()

    def check(self) -> None:
        """Raise :meth:`refusal` unless the peer is open, and then do the same as :meth:`check_thread`."""
        if not self.is_open or self.thread is None:
            raise self.refusal()
        self.thread.check()

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call a function in the peer's thread.

        The call is immediate if that is the current thread. Otherwise it is scheduled on the peer's event loop.
        """
        if self.thread is not None:
            self.thread.call_soon(function)

    def call[T](self, function: Callable[[], T], timeout_s: float) -> T:
        """Call a function in the peer's thread and return its result. Raises UnavailableError on timeout."""
        return function() if self.thread is None else self.thread.call(function, timeout_s)

    def record_failure(self, failure: BaseException) -> None:
        """Remember why the peer stopped, so that later calls can report it. The first failure wins."""
        if self.failure is None:
            self.failure = failure

    def refusal(self, findings: Sequence[str] = ()) -> UnavailableError | ClusterClosedError:
        """Return the error for a call that needs the other members, on a peer that is not open."""
        if not self.is_waiting:
            return self.closed_error()
        reasons = "; ".join([f"{self._node_id} has had no majority since it started", *findings])
        return UnavailableError(f"{reasons}; nothing was changed, so it is safe to try again")

    def closed_error(self) -> ClusterClosedError:
        """Return the error that explains why the peer cannot be used."""
        if self.forked:
            return forked_error()
        if self.failure is not None:
            return ClusterClosedError(
                f"the cluster is not open on {self._node_id}: the peer failed with {type(self.failure).__name__}:"
                f" {self.failure}"
            )
        return ClusterClosedError(
            f"the cluster is not open on {self._node_id}; it can only be used inside its 'with' block or until it is"
            " shut down, and leases, held locks and watches do not survive a restart"
        )
