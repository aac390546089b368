"""An in-process transport that uses no sockets. Tests use it with trio's clocks and to inject faults."""

import contextlib
import errno
import functools
import heapq
import itertools
import math
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Final, NamedTuple

import trio

from replikv.errors import AddressError, ConfigurationError, WrongThreadError
from replikv.settings import Settings
from replikv.transport.base import Channel, Hello, Receiver
from replikv.transport.links import Link, LinkedTransport, admit_expected, admit_non_member
from replikv.transport.outbox import FRAME_OVERHEAD_BYTES
from replikv.transport.wire import DeclinedError, PeerConnectionError, RefusedError

__all__ = ["MemoryNetwork", "MemoryTransport"]

CHANNEL_FRAMES_MAX: Final = 16
"""The maximum number of frames in transit in each direction of a channel. This is roughly how many snapshot chunks fit
in the buffers of a socket pair."""

REORDER_DELAY_S: Final = 0.01
"""The maximum delay of a reordered frame when ``delay_s`` is 0."""


class MemoryNetwork:
    """A simulated network that connects the MemoryTransports in a process and injects faults by node id.

    Without faults, every frame is delivered immediately. Random faults come from a single generator seeded with
    ``seed``. A partition behaves as it would in a real network: existing connections stay open but lose their frames,
    new connections fail, and channels break.
    """

    def __init__(self, seed: int = 0) -> None:
        self.random = random.Random(seed)  # noqa: S311 - a seed is the point
        self.loss = 0.0
        self.delay_s = (0.0, 0.0)
        self.duplication = 0.0
        self.reordering = 0.0
        self._fabric = _Fabric(self)
        self._partitions: list[list[frozenset[str]]] = []
        self._isolated: set[str] = set()
        self._cuts: set[tuple[str, str]] = set()

    # -- faults --------------------------------------------------------------------------------------------------------

    def set_faults(
        self,
        *,
        loss: float = 0.0,
        delay_s: tuple[float, float] = (0.0, 0.0),
        duplication: float = 0.0,
        reordering: float = 0.0,
    ) -> None:
        """Set the random faults for all connections. Any fault that is not specified is disabled.

        ``loss``, ``duplication`` and ``reordering`` are the probabilities that a frame is lost, delivered twice, or
        delayed so that later frames overtake it. ``delay_s`` is the minimum and maximum latency of a frame. Raises
        ConfigurationError.
        """
        for name, probability in (("loss", loss), ("duplication", duplication), ("reordering", reordering)):
            if not 0.0 <= probability <= 1.0:
                raise ConfigurationError(f"{name} must be a probability from 0 to 1, not {probability!r}")
        if not 0.0 <= delay_s[0] <= delay_s[1] < math.inf:
            raise ConfigurationError(f"delay_s must be the minimum and maximum delay in seconds, not {delay_s!r}")
        self.loss, self.delay_s, self.duplication, self.reordering = loss, delay_s, duplication, reordering

    def partition(self, *groups: Iterable[str]) -> None:
        """Partition the network into groups of nodes that cannot reach each other.

        A node that is in no group can still reach all nodes, and a node that is in two groups can reach both. Earlier
        partitions remain in effect.
        """
        self._partitions.append([frozenset(group) for group in groups])
        self._fabric.break_partitioned_channels()

    @contextlib.contextmanager
    def partitioned(self, *groups: Iterable[str]) -> Iterator[None]:
        """Apply :meth:`partition` for the duration of a ``with`` block. Other partitions are unaffected."""
        self.partition(*groups)
        added = self._partitions[-1]
        try:
            yield
        finally:
            self._partitions = [partition for partition in self._partitions if partition is not added]

    def isolate(self, node_id: str) -> None:
        """Partition a node from all other nodes, in both directions."""
        self._isolated.add(node_id)
        self._fabric.break_partitioned_channels()

    def cut(self, sender: str, receiver: str) -> None:
        """Drop all frames from one node to another. The opposite direction still works."""
        self._cuts.add((sender, receiver))
        self._fabric.break_partitioned_channels()

    def heal(self) -> None:
        """Remove all partitions, isolations and one-way cuts. Faults from ``set_faults`` remain in effect."""
        self._partitions.clear()
        self._isolated.clear()
        self._cuts.clear()

    def reaches(self, sender: str, receiver: str) -> bool:
        """Return whether frames from ``sender`` can reach ``receiver``, ignoring random faults."""
        if sender in self._isolated or receiver in self._isolated or (sender, receiver) in self._cuts:
            return False
        for groups in self._partitions:
            of_sender = [group for group in groups if sender in group]
            of_receiver = [group for group in groups if receiver in group]
            if of_sender and of_receiver and not any(group in of_receiver for group in of_sender):
                return False
        return True


class _Fabric:
    """Carries a network's connections, frames and channels, subject to the network's faults."""

    def __init__(self, network: MemoryNetwork) -> None:
        self._network = network
        self.listeners: dict[str, _Listener] = {}
        self._loop: trio.lowlevel.TrioToken | None = None
        """The event loop in which the listeners run."""
        self.channels: set[_Pipe] = set()

    def listen(self, address: str, listener: _Listener) -> None:
        if not self.listeners:
            self._loop = trio.lowlevel.current_trio_token()
        self._check_loop()
        if address in self.listeners:
            raise AddressError(
                errno.EADDRINUSE, f"cannot listen on {address!r}: another transport of this network uses it"
            )
        self.listeners[address] = listener

    def _check_loop(self) -> None:
        """Raise WrongThreadError if called from a different event loop, since waking its tasks would crash both."""
        if self.listeners and self._loop is not trio.lowlevel.current_trio_token():
            raise WrongThreadError(
                "a MemoryNetwork only connects peers in one event loop: run them in the same trio.run, or use"
                " TcpTransport between threads"
            )

    def unlisten(self, address: str) -> None:
        listener = self.listeners.pop(address)
        self.break_channels(lambda pipe: listener in (pipe.near, pipe.far))

    def break_partitioned_channels(self) -> None:
        self.break_channels(lambda pipe: not self._both_ways(*pipe.node_ids))

    def break_channels(self, is_affected: Callable[[_Pipe], bool]) -> None:
        for pipe in list(filter(is_affected, self.channels)):
            pipe.break_ends()

    def latency_s(self) -> float:
        """Return a random latency for the next frame."""
        return self._network.random.uniform(*self._network.delay_s)

    async def round_trip(self) -> None:
        """Sleep for one simulated network round trip."""
        await trio.sleep(self.latency_s() + self.latency_s())

    async def connect(self, caller: MemoryTransport, node_id: str, address: str) -> _Listener:
        """After a round trip, return the listener if both sides admit each other, or raise PeerConnectionError."""
        await self.round_trip()
        if caller.stopped:
            raise PeerConnectionError("this transport has stopped")
        us = caller.receiver.hello()
        target = self.reach(us, address)
        if (declined := admit_expected(caller.receiver, node_id, address, target.receiver.hello())) is not None:
            target.receiver.turned_away(us, declined)
            raise DeclinedError(declined)
        if (reason := target.receiver.admit(us)) is not None:
            raise RefusedError(reason)
        target.on_admitted(us.node_id)
        return target

    def reach(self, us: Hello, address: str) -> _Listener:
        """Return the listener at ``address`` if it is reachable in both directions, or raise PeerConnectionError."""
        self._check_loop()
        target = self.listeners.get(address)
        if target is None:
            raise PeerConnectionError(f"no peer listens on {address!r}")
        if not self._both_ways(us.node_id, target.node_id):
            raise PeerConnectionError(f"{address!r} did not answer")
        return target

    def _both_ways(self, one: str, other: str) -> bool:
        return self._network.reaches(one, other) and self._network.reaches(other, one)

    def transmit(self, session: _Session, frame: bytes) -> None:
        """Schedule a frame for delivery, possibly dropping or duplicating it."""
        network, target, cost = self._network, session.target, len(frame) + FRAME_OVERHEAD_BYTES
        if network.random.random() < network.loss or not network.reaches(session.sender, target.node_id):
            return
        session.frames += 1
        session.queued_bytes += cost
        target.schedule(self._due(session), session, frame, cost)
        if network.random.random() < network.duplication:
            target.schedule(self._due(session), session, frame, 0)

    def _due(self, session: _Session) -> float:
        due = trio.current_time() + self.latency_s()
        if self._network.random.random() < self._network.reordering:
            return due + self._network.random.uniform(0.0, self._network.delay_s[1] or REORDER_DELAY_S)
        session.in_order_due = max(session.in_order_due, due)
        return session.in_order_due


class _Session:
    """A simulated connection from a link to the remote peer's transport.

    It lasts from the moment it is admitted until either side closes it.
    """

    __slots__ = ("ended", "frames", "in_order_due", "open", "queued_bytes", "sender", "target")

    def __init__(self, sender: str, target: _Listener) -> None:
        self.sender = sender
        self.target = target
        self.open = True
        """Whether the session is open. Frames that arrive after it is closed are dropped."""
        self.ended = trio.Event()
        """Set when the receiving side closes the session."""
        self.in_order_due = 0.0
        """The latest delivery time scheduled so far. Only reordered frames can be delivered before this time."""
        self.frames = 0
        """The number of frames in transit, excluding lost frames and duplicates."""
        self.queued_bytes = 0
        """The total size of the frames in transit, including per-frame overhead."""

    def hang_up(self) -> None:
        """Close the session from the receiving side."""
        self.open = False
        self.ended.set()


class _Delivery(NamedTuple):
    """A frame in transit. Deliveries are ordered by arrival time, then by send order."""

    due: float
    number: int
    session: _Session
    frame: bytes
    cost: int


class MemoryTransport(LinkedTransport):
    """A transport that connects peers within one process. Any non-empty string is a valid address.

    Give all peers in a cluster the same ``network``. Without a network, the transport cannot reach any other peer.
    """

    def __init__(self, network: MemoryNetwork | None = None) -> None:
        super().__init__()
        self.network = MemoryNetwork() if network is None else network
        self.node_id = ""
        """The local peer's node id, which is set by ``run``."""
        self._settings = Settings()
        self._listener: _Listener | None = None
        self.stopped = False
        """Whether ``run`` has exited."""

    def __copy__(self) -> MemoryTransport:
        """Return a new transport on the same network."""
        return MemoryTransport(self.network)

    @property
    def _fabric(self) -> _Fabric:
        return self.network._fabric

    @property
    def receiver(self) -> Receiver:
        """The receiver that was passed to ``run``."""
        assert self._listener is not None
        return self._listener.receiver

    async def run(
        self,
        receiver: Receiver,
        *,
        listen: str,
        settings: Settings,
        task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Implement :meth:`Transport.run`. When it exits, the other peers see their connections close.

        An exception raised by the receiver stops the transport and propagates in an exception group.
        """
        self.check_address(listen)
        self.node_id, self._settings = receiver.hello().node_id, settings
        listener = self._listener = _Listener(self, receiver, settings, self._admitted, self._count_received)
        self._fabric.listen(listen, listener)
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                try:
                    self._start_links()
                    task_status.started(listen)
                    await listener.run(nursery)
                finally:
                    # Stop listening before the nursery closes, because incoming calls start tasks in the nursery.
                    self._fabric.unlisten(listen)
        finally:
            self._nursery = None
            self.stopped = True
            for session in listener.sessions:
                session.hang_up()

    async def open_channel(self, node_id: str) -> Channel:
        """Implement :meth:`Transport.open_channel`. The channel breaks on a partition or if either transport stops."""
        address = self._addresses.get(node_id)
        if self._nursery is None or address is None:
            raise OSError(
                errno.EHOSTUNREACH,
                f"cannot open a channel to {node_id}: its address is unknown, or this transport is not running",
            )
        try:
            target = await self._fabric.connect(self, node_id, address)
        except PeerConnectionError as exc:
            raise OSError(errno.ECONNREFUSED, f"cannot open a channel to {node_id}: {exc}") from exc
        near_end, far_end = _Pipe(self._fabric, self.node_id, self._listener, target, self._settings).ends
        target.serve_channel(self.node_id, far_end)
        return near_end

    async def call(self, address: str, hello: Hello, settings: Settings) -> Channel:
        """Implement :meth:`Transport.call`. The channel breaks on a partition or if the remote transport stops.

        Partitions apply to the caller according to the node id in its hello.
        """
        self.check_address(address)
        with trio.move_on_after(settings.connect_timeout_s):
            await self._fabric.round_trip()
            try:
                target = self._fabric.reach(hello, address)
                if (reason := admit_non_member(target.non_member_calls)) is not None:
                    raise RefusedError(reason)
            except PeerConnectionError as exc:
                raise OSError(errno.ECONNREFUSED, f"cannot connect to {address!r}: {exc}") from exc
            near_end, far_end = _Pipe(self._fabric, hello.node_id, None, target, settings).ends
            near_end.hello = target.receiver.hello()
            target.serve_non_member(hello, far_end)
            return near_end
        raise OSError(
            errno.ETIMEDOUT, f"cannot connect to {address!r}: it did not answer within {settings.connect_timeout_s} s"
        )

    # -- links ---------------------------------------------------------------------------------------------------------

    def check_address(self, address: str) -> None:
        """Implement :meth:`Transport.check_address`."""
        if not address:
            raise ConfigurationError("the address of a MemoryTransport must not be empty")

    def _make_link(self, node_id: str) -> Link:
        return _MemoryLink(self, self._fabric, node_id, self._settings)

    def _hang_up(self, node_id: str) -> None:
        if (listener := self._listener) is not None:
            listener.hang_up(node_id)
            self._fabric.break_channels(
                lambda pipe: pipe.far is listener and pipe.near is not None and pipe.near.node_id == node_id
            )


class _Listener:
    """The receiving side of a transport, which is all that other transports see of it."""

    def __init__(
        self,
        transport: MemoryTransport,
        receiver: Receiver,
        settings: Settings,
        on_admitted: Callable[[str], None],
        on_received: Callable[[str, int], None],
    ) -> None:
        self.node_id, self.receiver, self._network = transport.node_id, receiver, transport.network
        self.frame_bytes_max = settings.frame_bytes_max
        self.on_admitted, self._on_received = on_admitted, on_received
        self._arriving: list[_Delivery] = []
        """A heap of inbound frames in transit, limited to ``outbox_bytes_max`` per link."""
        self._numbers = itertools.count()
        self._arrival = trio.Event()
        self.sessions: set[_Session] = set()
        """The open inbound sessions from other peers."""
        self.non_member_calls = 0
        """The number of calls from non-members that are being served or are about to be served."""
        self._nursery: trio.Nursery | None = None

    def hang_up(self, node_id: str) -> None:
        for session in self.sessions:
            if session.sender == node_id:
                session.hang_up()

    def schedule(self, due: float, session: _Session, frame: bytes, cost: int) -> None:
        heapq.heappush(self._arriving, _Delivery(due, next(self._numbers), session, frame, cost))
        self._arrival.set()

    async def run(self, nursery: trio.Nursery) -> None:
        """Deliver frames as they arrive, and serve channels in ``nursery``."""
        self._nursery = nursery
        while True:
            now = trio.current_time()
            while self._arriving and self._arriving[0].due <= now:
                self._on_arrival(heapq.heappop(self._arriving))
            self._arrival = trio.Event()
            with trio.move_on_at(self._arriving[0].due if self._arriving else math.inf):
                await self._arrival.wait()

    def _on_arrival(self, delivery: _Delivery) -> None:
        session = delivery.session
        if delivery.cost:
            session.frames -= 1
            session.queued_bytes -= delivery.cost
        if session.open and self._network.reaches(session.sender, self.node_id):
            self._on_received(session.sender, 1)
            self.receiver.receive(session.sender, delivery.frame)

    def serve_channel(self, node_id: str, channel: Channel) -> None:
        assert self._nursery is not None
        serve = functools.partial(self.receiver.serve_channel, node_id, channel)
        self._nursery.start_soon(_serve_and_close, serve, channel)

    def serve_non_member(self, hello: Hello, channel: Channel) -> None:
        assert self._nursery is not None
        self.non_member_calls += 1  # count the call now, because more may arrive before its task starts

        async def serve() -> None:
            try:
                await self.receiver.serve_stranger(hello, channel)
            finally:
                self.non_member_calls -= 1

        self._nursery.start_soon(_serve_and_close, serve, channel)


class _MemoryLink(Link):
    """A link that sends frames over a session. It has no queue, so every frame is immediately in transit."""

    def __init__(self, near: MemoryTransport, fabric: _Fabric, node_id: str, settings: Settings) -> None:
        super().__init__(node_id, near.receiver, settings, near.network.random)
        self._near, self._fabric = near, fabric
        self._session: _Session | None = None

    @property
    def queued_bytes(self) -> int:
        """The total size of the frames in transit, including per-frame overhead."""
        return 0 if self._session is None else self._session.queued_bytes

    def _enqueue(self, frame: bytes) -> bool:
        session = self._session
        assert session is not None
        queued = session.queued_bytes
        if queued and queued + len(frame) + FRAME_OVERHEAD_BYTES > self._settings.outbox_bytes_max:
            return False
        if len(frame) > session.target.frame_bytes_max:
            session.hang_up()  # the same behaviour as over TCP
        else:
            self._fabric.transmit(session, frame)
        return True

    def _discard(self) -> int:
        if self._session is None:
            return 0
        session, self._session = self._session, None
        session.open = False
        return session.frames

    async def _connect_and_hold(self, address: str) -> None:
        target = await self._fabric.connect(self._near, self.node_id, address)
        target.hang_up(self._near.node_id)  # like the TCP transport, close any session from the node's previous process
        session = self._session = _Session(self._near.node_id, target)
        target.sessions.add(session)
        try:
            self._up()
            await session.ended.wait()
        finally:
            target.sessions.discard(session)
        raise PeerConnectionError("the remote peer closed the connection")


# -- channels ----------------------------------------------------------------------------------------------------------


@trio.lowlevel.enable_ki_protection
async def _serve_and_close(serve: Callable[[], Awaitable[None]], channel: Channel) -> None:
    """Run ``serve`` until it returns or the channel breaks, then close the channel."""
    try:
        await serve()
    except trio.BrokenResourceError, trio.ClosedResourceError, trio.EndOfChannel:
        pass
    finally:
        await channel.aclose()


class _Pipe:
    """The state shared by the two ends of a channel."""

    def __init__(
        self, fabric: _Fabric, caller_id: str, near: _Listener | None, far: _Listener, near_settings: Settings
    ) -> None:
        self.node_ids = caller_id, far.node_id
        """The node ids of the two ends, used to apply partitions."""
        self.near = near
        """The transport that opened the channel. The channel breaks when this transport stops. It is None for a channel
        opened with :meth:`Transport.call`, which is independent of the caller's transport."""
        self.far = far
        """The transport that serves the channel. The channel breaks when this transport stops."""
        self.fabric = fabric
        self.broken = False
        there_in, there_out = trio.open_memory_channel[bytes](CHANNEL_FRAMES_MAX)
        back_in, back_out = trio.open_memory_channel[bytes](CHANNEL_FRAMES_MAX)
        self.ends = (
            _MemoryChannel(self, there_in, back_out, near_settings.frame_bytes_max),
            _MemoryChannel(self, back_in, there_out, far.frame_bytes_max),
        )
        fabric.channels.add(self)

    def break_ends(self) -> None:
        """Break both ends of the channel, causing any pending calls on them to raise."""
        self.broken = True
        for end in self.ends:
            end.release()


class _MemoryChannel(Channel):
    """One end of a channel."""

    def __init__(
        self,
        pipe: _Pipe,
        outgoing: trio.MemorySendChannel[bytes],
        incoming: trio.MemoryReceiveChannel[bytes],
        frame_bytes_max: int,
    ) -> None:
        self._pipe = pipe
        self._outgoing = outgoing
        self._incoming = incoming
        self._frame_bytes_max = frame_bytes_max
        """The size limit for incoming frames. As over TCP, a larger frame breaks the channel."""
        self._closed = False

    async def send(self, frame: bytes) -> None:
        """Send one frame, waiting if the remote peer is slow."""
        self._check()
        await trio.sleep(self._pipe.fabric.latency_s())
        try:
            await self._outgoing.send(frame)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as exc:
            self._check()
            raise trio.BrokenResourceError("the remote peer closed the channel") from exc

    async def receive(self) -> bytes:
        """Return the next frame."""
        self._check()
        try:
            frame = await self._incoming.receive()
        except trio.EndOfChannel, trio.ClosedResourceError:
            self._check()
            raise
        if len(frame) > self._frame_bytes_max:
            self._pipe.break_ends()
            self._check()
        return frame

    async def aclose(self) -> None:
        """Close the channel. The remote peer still receives the frames that were already sent."""
        self._closed = True
        self.release()

    def release(self) -> None:
        """Close this end of the channel for both sending and receiving."""
        self._outgoing.close()
        self._incoming.close()
        self._pipe.fabric.channels.discard(self._pipe)

    def _check(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this channel was closed locally")
        if self._pipe.broken:
            raise trio.BrokenResourceError("the channel's connection was lost")
