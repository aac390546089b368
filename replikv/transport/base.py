"""The interface of transports. A transport moves opaque frames between peers.

Each frame arrives at most once, and in order as long as the connection lasts. Raft needs no more, because it repeats
messages that were lost. A transport never blocks its caller. A slow peer never delays the frames for another peer. The
queue for each peer is bounded in bytes.
"""

from __future__ import annotations

import abc
import dataclasses
from collections.abc import Mapping, Sequence
from typing import Protocol

import trio

from replikv.settings import Settings

__all__ = ["PROTOCOL_MAX", "PROTOCOL_MIN", "Channel", "Hello", "Receiver", "Transport"]

PROTOCOL_MIN = 1
PROTOCOL_MAX = 1
"""The versions of the peer protocol that this release speaks; two peers use the highest that both speak."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """The description of itself that each side of a connection sends first."""

    cluster_id: str
    node_id: str
    incarnation: str
    bound_index: int = 0
    """The log index at which the membership recorded this incarnation for the node id. Until the sender knows of that
    record: the index of the membership by which it is a member."""
    address: str = ""
    """The address where other peers dial the sender."""
    protocol_min: int = PROTOCOL_MIN
    protocol_max: int = PROTOCOL_MAX
    attributes: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """For data of later versions. A receiver ignores those that it does not know."""


class Channel(abc.ABC):
    """A separate connection to one peer, for long transfers such as snapshots.

    Frames arrive complete, once and in order. If that fails, both sides get ``trio.BrokenResourceError``. ``send``
    waits while the other side is slow. After a cancelled ``send`` or ``receive``, only ``aclose`` may be called.
    """

    hello: Hello | None = None
    """The hello of the other side, if it answered a :meth:`Transport.call`; otherwise None."""

    @abc.abstractmethod
    async def send(self, frame: bytes) -> None:
        """Send one frame. Raises trio.BrokenResourceError, trio.ClosedResourceError."""

    @abc.abstractmethod
    async def receive(self) -> bytes:
        """The next frame. Raises trio.EndOfChannel after the other side has closed, and trio.BrokenResourceError."""

    @abc.abstractmethod
    async def aclose(self) -> None:
        """Close the channel at once. Never raises."""


class Receiver(Protocol):
    """The callbacks of a transport, which the peer implements. Those that are not async must return at once."""

    def hello(self) -> Hello:
        """The current hello of this peer. The transport calls this for each connection."""
        ...

    def admit(self, hello: Hello) -> str | None:
        """Decide on a connection: None accepts the other side, a sentence rejects it and says why."""
        ...

    def receive(self, node_id: str, frame: bytes) -> None:
        """Receive a frame from an admitted peer."""
        ...

    def connected(self, node_id: str) -> None:
        """The connection that carries our frames to this peer is open."""
        ...

    def disconnected(self, node_id: str) -> None:
        """The connection that carries our frames to this peer is closed. Frames in transit may be lost."""
        ...

    def unreachable(self, node_id: str) -> None:
        """A dial has found no peer at the address. If that peer leads, an election begins without the timeout.

        A transport need not report this. One that does should dial at once when a connection was closed.
        """
        ...

    def refused(self, node_id: str, reason: str) -> None:
        """A peer that we dialed rejected our hello.

        ``reason`` is the sentence of that peer. But if one side failed to authenticate to the other, it is our own
        sentence, which begins with "not authenticated". The transport goes on dialing, with long pauses.
        """
        ...

    def turned_away(self, hello: Hello, reason: str) -> None:
        """A peer that dialed us rejected our hello. With a secret or TLS, only authenticated peers cause this call."""
        ...

    async def serve_channel(self, node_id: str, channel: Channel) -> None:
        """Serve a channel that a member opened. It is closed when this returns or raises trio's resource errors."""
        ...

    async def serve_stranger(self, hello: Hello, channel: Channel) -> None:
        """Serve a channel that a process opened with :meth:`Transport.call`. The process may not be a member.

        Its hello was authenticated, but ``admit`` was not called. The channel is closed when this returns or raises
        trio's resource errors. This must end even if the other side sends nothing, because the number of strangers that
        are served at the same time is limited.
        """
        ...


class Transport(abc.ABC):
    """Moves frames between this peer and others. Each instance serves one peer, and runs once."""

    @abc.abstractmethod
    async def run(
        self,
        receiver: Receiver,
        *,
        listen: str,
        settings: Settings,
        task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Listen, dial and deliver until cancelled. Calls ``task_status.started(address)`` once it listens.

        ``listen`` is the address to bind. ``started`` gets the bound address, with the actual port if it was 0.

        Raises ConfigurationError if the address is invalid, and AddressError if it cannot be bound.
        """

    @abc.abstractmethod
    def set_peer(self, node_id: str, address: str | None) -> None:
        """Keep a connection to the peer at this address from now on. None drops the connection and all queued frames.

        None also closes all connections and channels that the peer has opened to us, so that it notices. If it dials
        again, ``admit`` is called again. Channels of :meth:`call` stay open, because they do not belong to a member.
        """

    def dial_rarely(self, node_id: str, rarely: bool) -> None:  # noqa: B027  # optional: only saves work
        """Whether the pauses between failed dials of this peer may grow long: it dials this one when it returns."""

    def is_connected(self, node_id: str) -> bool:
        """Whether the connection that carries our frames to the peer is open. By default from :meth:`statistics`."""
        return bool(self.statistics().get(node_id, {}).get("connected"))

    def check_address(self, address: str) -> None:  # noqa: B027  # optional: any string may be an address
        """Raise ConfigurationError if the address is invalid. By default, every string is valid."""

    @abc.abstractmethod
    def send(self, node_id: str, frame: bytes) -> bool:
        """Queue a frame. False if it was dropped: the peer is unknown or not connected, or its queue is full."""

    @abc.abstractmethod
    async def open_channel(self, node_id: str) -> Channel:
        """Open a channel to a peer. Raises OSError if it is unreachable or rejects us, and AuthenticationError."""

    @abc.abstractmethod
    async def call(self, address: str, hello: Hello, settings: Settings) -> Channel:
        """Open a channel to the process at an address, without being a member. A process that joins uses this.

        This also works before and after ``run``. The caller must close the channel. The other side runs
        :meth:`Receiver.serve_stranger`. Neither side calls ``admit``, so the hello may have another cluster id, none,
        or a node id that is taken.

        Raises ConfigurationError if the address is invalid, and OSError if no process answers there in time or if it
        rejects the call. Its subclass AuthenticationError means that one side failed to authenticate.
        """

    async def resolve(self, address: str) -> Sequence[str]:
        """All addresses that the host name of this one resolves to, one for each peer. By default, only itself.

        Empty if the name cannot be resolved now.
        """
        return [address]

    def doctor(self) -> list[str]:
        """Problems of the transport itself, as sentences for :meth:`Cluster.doctor`. By default none."""
        return []

    def objections(self) -> Mapping[str, str]:
        """The peers that we dial, but reject when they answer: node id -> reason. By default none."""
        return {}

    @abc.abstractmethod
    def statistics(self) -> Mapping[str, Mapping[str, int]]:
        """Counters for each peer.

        They are ``connected`` (0 or 1), ``queued_bytes``, ``sent_frames``, ``dropped_frames`` and ``received_frames``.
        """
