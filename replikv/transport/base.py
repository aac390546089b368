"""The transport interface. A transport carries opaque frames between peers.

Each frame is delivered at most once, and in order for the lifetime of a connection. This is enough for Raft, which
retransmits lost messages. A transport never blocks its caller, and a slow peer never delays frames for other peers.
Each peer's queue has a size limit in bytes. An empty frame is valid, and is delivered like any other.
"""

import abc
import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

import trio

from replikv.settings import Settings

__all__ = ["PROTOCOL_MAX", "PROTOCOL_MIN", "Channel", "Hello", "Receiver", "Transport"]

PROTOCOL_MIN = 1
PROTOCOL_MAX = 2
"""The range of peer protocol versions that this release supports. Two peers use the highest version they share."""

ORIGIN = "origin"
"""The attribute of a :class:`Hello` that holds the cluster's origin. It is empty until the peer learns it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """The identity that each side sends at the start of a connection."""

    cluster_id: str
    node_id: str
    incarnation: str
    bound_index: int = 0
    """The index of the log entry that recorded the sender's incarnation in the cluster membership. If the sender has
    not seen that entry yet, this is instead the log index of the configuration that made the sender a member."""
    address: str = ""
    """The address at which other peers can dial the sender."""
    protocol_min: int = PROTOCOL_MIN
    protocol_max: int = PROTOCOL_MAX
    attributes: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """The sender's description of itself. Pass on every attribute unchanged."""


class Channel(abc.ABC):
    """A dedicated connection to one peer, for long transfers such as snapshots.

    Frames are delivered intact, exactly once and in order. If that is not possible, both sides raise
    ``trio.BrokenResourceError``. ``send`` applies backpressure when the remote peer is slow. After ``send`` or
    ``receive`` is cancelled, only ``aclose`` may be called.
    """

    hello: Hello | None = None
    """The remote peer's hello if the channel was opened with :meth:`Transport.call`, and None otherwise."""

    @abc.abstractmethod
    async def send(self, frame: bytes) -> None:
        """Send one frame. Raises trio.BrokenResourceError or trio.ClosedResourceError."""

    @abc.abstractmethod
    async def receive(self) -> bytes:
        """Return the next frame.

        Raises trio.EndOfChannel once the remote peer has closed the channel, and trio.BrokenResourceError if the
        channel breaks.
        """

    @abc.abstractmethod
    async def aclose(self) -> None:
        """Close the channel immediately. Never raises."""


class Receiver(Protocol):
    """The callbacks that a peer provides to its transport. The synchronous callbacks must not block."""

    def hello(self) -> Hello:
        """Return this peer's current hello. The transport calls this for every connection."""
        ...

    def admit(self, hello: Hello) -> str | None:
        """Decide whether to accept a connection. Return None to accept it, or a reason to reject it.

        The start of the reason encodes its cause, so pass it on without adding anything in front.
        """
        ...

    def receive(self, node_id: str, frame: bytes) -> None:
        """Handle a frame from an admitted peer."""
        ...

    def connected(self, node_id: str) -> None:
        """Handle the opening of the outbound connection to a peer."""
        ...

    def disconnected(self, node_id: str) -> None:
        """Handle the closing of the outbound connection to a peer. Frames in transit may have been lost."""
        ...

    def unreachable(self, node_id: str) -> None:
        """Handle a connection attempt that found nothing listening at the peer's address.

        If that peer is the leader, an election starts immediately.

        Transports are not required to call this method. Those that do should redial as soon as a connection closes.
        """
        ...

    def refused(self, node_id: str, reason: str) -> None:
        """Handle a refusal from a peer that we dialed.

        ``reason`` is the remote peer's message. If either side failed to authenticate, it is instead a local message
        that starts with "not authenticated". The transport keeps redialing with a long backoff.
        """
        ...

    def turned_away(self, hello: Hello, reason: str) -> None:
        """Handle a refusal from a peer that dialed us and then rejected our hello.

        With a secret or TLS, this is called only for authenticated peers.
        """
        ...

    async def serve_channel(self, node_id: str, channel: Channel) -> None:
        """Serve a channel opened by a member. It is closed when this method returns or raises a trio resource error."""
        ...

    async def serve_stranger(self, hello: Hello, channel: Channel) -> None:
        """Serve a channel opened with :meth:`Transport.call` by a process that is not necessarily a member.

        The caller's hello has been authenticated, but ``admit`` has not been called. The channel is closed when this
        method returns or raises a trio resource error. The method must return even if the caller sends nothing, because
        only a limited number of such calls are served concurrently.
        """
        ...


class Transport(abc.ABC):
    """Carries frames between this peer and others. Each instance serves one peer and can be run only once.

    A transport supports three kinds of connection:

    - A *link* carries Raft messages in one direction, from :meth:`send` to ``receiver.receive``. :meth:`set_peer` opens
      it, and the transport keeps redialing until the address is set to None.
    - A *channel* carries long transfers such as snapshots, in both directions. :meth:`open_channel` opens it, and
      ``receiver.serve_channel`` serves it.
    - A *call* is a channel from a process that need not be a member. :meth:`call` opens it, and
      ``receiver.serve_stranger`` serves it.

    Each connection starts with a handshake:

    1. Both sides send a fresh ``receiver.hello()``, including all of its fields and attributes.
    2. The dialer checks the node ID and calls ``admit``. If that returns a reason for rejection, pass the reason to
       ``turned_away`` on the other side.
    3. The other side calls ``admit``. If that returns a reason, pass it unchanged to the dialer's ``refused``.
    4. For a link, the dialer calls ``connected``, and later ``disconnected``.

    A call performs only the first step. Set ``Channel.hello`` to the reply, because peers use it to discover their
    cluster.

    Methods that are not abstract are optional. So is calling ``receiver.unreachable`` when nothing is listening at an
    address, which lets failover skip the election timeout. Unless an address is ``host:port``, workers and
    ``connect()`` derive theirs by appending a suffix such as ``.1``.
    """

    @abc.abstractmethod
    async def run(
        self,
        receiver: Receiver,
        *,
        listen: str,
        settings: Settings,
        task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Listen, dial and deliver frames until cancelled. Calls ``task_status.started(address)`` once listening.

        ``listen`` is the address to bind. ``started`` receives the bound address, with the actual port if port 0 was
        requested.

        When this method exits, it releases the address and closes all connections, including the channels that it was
        serving and those from :meth:`open_channel`. A pending ``receive`` on either end raises trio.BrokenResourceError
        or trio.EndOfChannel. Only channels that this transport opened with :meth:`call` stay open.

        Raises ConfigurationError if the address is invalid, and AddressError if it cannot be bound.
        """

    @abc.abstractmethod
    def set_peer(self, node_id: str, address: str | None) -> None:
        """Maintain a connection to the peer at this address. Pass None to drop the connection and all queued frames.

        Passing None also closes all inbound connections and channels from the peer, so that it notices. If it redials,
        ``admit`` is called again. Channels opened with :meth:`call` stay open, because they do not belong to a member.

        Raises ConfigurationError if the address is invalid, which an empty string always is.
        """

    def dial_rarely(self, node_id: str, rarely: bool) -> None:  # noqa: B027  # optional: only saves work
        """Allow or disallow a long reconnect backoff for a peer.

        A long backoff is appropriate when the peer is offline and will connect to us as soon as it is back.
        """

    def is_connected(self, node_id: str) -> bool:
        """Return whether the outbound connection to the peer is open. The default uses :meth:`statistics`."""
        return bool(self.statistics().get(node_id, {}).get("connected"))

    def check_address(self, address: str) -> None:  # noqa: B027  # optional: any string may be an address
        """Raise ConfigurationError if the address is invalid. By default, every string is valid."""

    @abc.abstractmethod
    def send(self, node_id: str, frame: bytes) -> bool:
        """Queue a frame. Return False if it was dropped because the peer is unknown, disconnected or backlogged.

        A peer is backlogged if the frame would take its queue above ``settings.outbox_bytes_max``. Empty frames must
        fill the queue too, so count at least one byte for each frame.
        """

    @abc.abstractmethod
    async def open_channel(self, node_id: str) -> Channel:
        """Open a channel to a peer. Raises OSError if the peer is unreachable or rejects us, or AuthenticationError."""

    @abc.abstractmethod
    async def call(self, address: str, hello: Hello, settings: Settings) -> Channel:
        """Open a channel to the process at ``address`` without being a member, as a joining process does.

        This also works before and after ``run``. The caller must close the channel. The remote process runs
        :meth:`Receiver.serve_stranger`. Neither side calls ``admit``, so the hello may have a different or empty
        cluster id, or a node id that is already taken.

        Raises ConfigurationError if the address is invalid, and OSError if no process responds in time or the call is
        rejected. If nothing is listening, the error message must contain ``address``. The OSError subclass
        AuthenticationError means that one side failed to authenticate.
        """

    async def resolve(self, address: str) -> Sequence[str]:
        """Resolve the host name in ``address``, and return one address for each peer that the name points to.

        The default implementation returns ``address`` unchanged.

        The result is empty if the name cannot currently be resolved.
        """
        return [address]

    def doctor(self) -> list[str]:
        """Return the transport's own findings for :meth:`Cluster.doctor`. The default returns none."""
        return []

    def objections(self) -> Mapping[str, str]:
        """Return a mapping from node id to rejection reason for the peers that we dialed but then rejected.

        The default implementation returns an empty mapping.
        """
        return {}

    @abc.abstractmethod
    def statistics(self) -> Mapping[str, Mapping[str, int]]:
        """Return the counters for each peer.

        They are ``connected`` (0 or 1), ``queued_bytes``, ``sent_frames``, ``dropped_frames`` and ``received_frames``.
        """
