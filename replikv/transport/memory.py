"""A transport between peers of one process, without sockets. Tests use it with trio's clocks, and inject faults."""

from __future__ import annotations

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
"""How many frames may be in transit in one direction of a channel. The buffers of two sockets hold about as many chunks
of a snapshot."""

REORDER_DELAY_S: Final = 0.01
"""The longest delay of a reordered frame if ``delay_s`` is 0."""


class MemoryNetwork:
    """Connects the MemoryTransports of a process, and injects faults by node id.

    Without faults, every frame arrives at once. Random faults come from one generator with this ``seed``. A partition
    behaves as in a real network: connections stay open but lose their frames, new connections fail, and channels break.
    """

    def __init__(self, seed: int = 0) -> None:
        self.random = random.Random(seed)  # noqa: S311 - a seed is the point
        self.loss = 0.0
        self.delay_s = (0.0, 0.0)
        self.duplication = 0.0
        self.reordering = 0.0
        self._listening: dict[str, MemoryTransport] = {}
        self._loop: trio.lowlevel.TrioToken | None = None
        """The event loop of the transports that listen."""
        self._channels: set[_Pipe] = set()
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
        """Set the random faults of all connections. A fault without an argument is switched off.

        ``loss``, ``duplication`` and ``reordering`` are probabilities: that a frame is lost, that it arrives twice, and
        that it is held back, so that later frames overtake it. ``delay_s`` is the shortest and the longest time that a
        frame takes. Raises ConfigurationError.
        """
        for name, probability in (("loss", loss), ("duplication", duplication), ("reordering", reordering)):
            if not 0.0 <= probability <= 1.0:
                raise ConfigurationError(f"{name} must be a probability from 0 to 1, not {probability!r}")
        if not 0.0 <= delay_s[0] <= delay_s[1] < math.inf:
            raise ConfigurationError(f"delay_s must be the shortest and the longest delay in seconds, not {delay_s!r}")
        self.loss, self.delay_s, self.duplication, self.reordering = loss, delay_s, duplication, reordering

    def partition(self, *groups: Iterable[str]) -> None:
        """Cut the connections between groups of nodes.

        A node in none of the groups still reaches all nodes, and a node in two groups reaches both. Earlier partitions
        stay.
        """
        self._partitions.append([frozenset(group) for group in groups])
        self._break_channels()

    @contextlib.contextmanager
    def partitioned(self, *groups: Iterable[str]) -> Iterator[None]:
        """As :meth:`partition`, but only during a block. Other partitions stay."""
        self.partition(*groups)
        added = self._partitions[-1]
        try:
            yield
        finally:
            self._partitions = [partition for partition in self._partitions if partition is not added]

    def isolate(self, node_id: str) -> None:
        """Cut the connections between a node and all others, in both directions."""
        self._isolated.add(node_id)
        self._break_channels()

    def cut(self, sender: str, receiver: str) -> None:
        """Drop all frames from one node to another. The opposite direction still works."""
        self._cuts.add((sender, receiver))
        self._break_channels()

    def heal(self) -> None:
        """End all partitions, isolations and cuts. The faults of ``set_faults`` stay."""
        self._partitions.clear()
        self._isolated.clear()
        self._cuts.clear()

    def reaches(self, sender: str, receiver: str) -> bool:
        """Whether frames from one node can reach another. Random faults are not considered."""
        if sender in self._isolated or receiver in self._isolated or (sender, receiver) in self._cuts:
            return False
        for groups in self._partitions:
            of_sender = [group for group in groups if sender in group]
            of_receiver = [group for group in groups if receiver in group]
            if of_sender and of_receiver and not any(group in of_receiver for group in of_sender):
                return False
        return True

    # -- what transports use -------------------------------------------------------------------------------------------

    def _listen(self, address: str, transport: MemoryTransport) -> None:
        if not self._listening:
            self._loop = trio.lowlevel.current_trio_token()
        self._check_loop()
        if address in self._listening:
            raise AddressError(
                errno.EADDRINUSE, f"cannot listen on {address!r}: another transport of this network uses it"
            )
        self._listening[address] = transport

    def _check_loop(self) -> None:
        """Raise WrongThreadError in another event loop. One loop must not wake tasks of another: both would crash."""
        if self._listening and self._loop is not trio.lowlevel.current_trio_token():
            raise WrongThreadError(
                "a MemoryNetwork connects peers of one event loop: run them in the same trio.run, or use TcpTransport"
                " between threads"
            )

    def _unlisten(self, address: str) -> None:
        transport = self._listening.pop(address)
        for pipe in [pipe for pipe in self._channels if transport in (pipe.near, pipe.far)]:
            pipe.break_ends()

    def _break_channels_from(self, node_id: str, target: MemoryTransport) -> None:
        """Break every channel that the node has opened to the transport."""
        for pipe in [pipe for pipe in self._channels if pipe.far is target]:
            if pipe.near is not None and pipe.near.node_id == node_id:
                pipe.break_ends()

    def _latency_s(self) -> float:
        """The delay of the next frame."""
        return self.random.uniform(*self.delay_s)

    async def _round_trip(self) -> None:
        """Wait as long as a frame and its answer take."""
        await trio.sleep(self._latency_s() + self._latency_s())

    def _connect(self, caller: MemoryTransport, node_id: str, address: str) -> MemoryTransport:
        """The transport at an address, if both sides admit each other. Raises PeerConnectionError."""
        if caller.stopped:
            raise PeerConnectionError("this transport has stopped")
        us = caller.receiver.hello()
        target = self._reach(us, address)
        declined = admit_expected(caller.receiver, node_id, address, target.receiver.hello())
        if declined is not None:
            target.receiver.turned_away(us, declined)
            raise DeclinedError(declined)
        reason = target.receiver.admit(us)
        if reason is not None:
            raise RefusedError(reason)
        target._admitted(us.node_id)
        return target

    def _reach(self, us: Hello, address: str) -> MemoryTransport:
        """The transport at an address, if frames pass in both directions. Raises PeerConnectionError."""
        self._check_loop()
        target = self._listening.get(address)
        if target is None:
            raise PeerConnectionError(f"no peer listens on {address!r}")
        if not self._both_ways(us.node_id, target.node_id):
            raise PeerConnectionError(f"{address!r} did not answer")
        return target

    def _both_ways(self, one: str, other: str) -> bool:
        return self.reaches(one, other) and self.reaches(other, one)

    def _transmit(self, session: _Session, frame: bytes) -> None:
        """Schedule the arrival of a frame, or drop or duplicate it."""
        if self.random.random() < self.loss or not self.reaches(session.sender, session.target.node_id):
            return
        session.frames += 1
        session.queued_bytes += len(frame) + FRAME_OVERHEAD_BYTES
        session.target._schedule(self._due(session), session, frame, len(frame) + FRAME_OVERHEAD_BYTES)
        if self.random.random() < self.duplication:
            session.target._schedule(self._due(session), session, frame, 0)

    def _due(self, session: _Session) -> float:
        due = trio.current_time() + self._latency_s()
        if self.random.random() < self.reordering:
            return due + self.random.uniform(0.0, self.delay_s[1] or REORDER_DELAY_S)
        session.in_order_due = max(session.in_order_due, due)
        return session.in_order_due

    def _break_channels(self) -> None:
        for pipe in list(self._channels):
            if not self._both_ways(*pipe.node_ids):
                pipe.break_ends()


class _Session:
    """One connection from a link to the transport of its peer. It lasts from admission until either side closes it."""

    __slots__ = ("ended", "frames", "in_order_due", "open", "queued_bytes", "sender", "target")

    def __init__(self, sender: str, target: MemoryTransport) -> None:
        self.sender = sender
        self.target = target
        self.open = True
        """Frames that arrive after the session was closed are dropped."""
        self.ended = trio.Event()
        """Set when the target closes the session."""
        self.in_order_due = 0.0
        """The latest arrival so far. Frames that are not reordered arrive no earlier than this."""
        self.frames = 0
        """How many frames are in transit. Lost and duplicated frames do not count."""
        self.queued_bytes = 0
        """The cost of the frames in transit."""

    def hang_up(self) -> None:
        """Close the session on the side of the target."""
        self.open = False
        self.ended.set()


class _Delivery(NamedTuple):
    """A frame in transit. Sorted by its time of arrival, then in the order of sending."""

    due: float
    number: int
    session: _Session
    frame: bytes
    cost: int


class MemoryTransport(LinkedTransport):
    """Connects peers of one process. Every string is a valid address, except the empty one.

    Give all peers of a cluster the same ``network``. Without one, the transport reaches no other peer.
    """

    def __init__(self, network: MemoryNetwork | None = None) -> None:
        super().__init__()
        self.network = MemoryNetwork() if network is None else network
        self.node_id = ""
        """The node id of the peer. Set by ``run``."""
        self._receiver: Receiver | None = None
        self._settings = Settings()
        self._arriving: list[_Delivery] = []
        """A heap of frames in transit to us. ``outbox_bytes_max`` bounds it for each link."""
        self._numbers = itertools.count()
        self._arrival = trio.Event()
        self._incoming: set[_Session] = set()
        """The open sessions from other peers to us."""
        self._non_member_calls = 0
        """How many calls are being served, or will be soon."""
        self.stopped = False
        """Whether ``run`` has ended."""

    def __copy__(self) -> MemoryTransport:
        """Another transport in the same network."""
        return MemoryTransport(self.network)

    @property
    def receiver(self) -> Receiver:
        """The receiver that ``run`` got."""
        assert self._receiver is not None
        return self._receiver

    async def run(
        self,
        receiver: Receiver,
        *,
        listen: str,
        settings: Settings,
        task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """As :meth:`Transport.run`. At the end, the other peers see their connections closed.

        An exception of the receiver ends it, in an exception group.
        """
        self.check_address(listen)
        self._receiver, self._settings = receiver, settings
        self.node_id = receiver.hello().node_id
        self.network._listen(listen, self)
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                try:
                    self._start_links()
                    task_status.started(listen)
                    await self._deliver()
                finally:
                    self.network._unlisten(listen)  # while the nursery can still take a caller's task
        finally:
            self._nursery = None
            self.stopped = True
            for session in self._incoming:
                session.hang_up()

    async def open_channel(self, node_id: str) -> Channel:
        """As :meth:`Transport.open_channel`. A partition or the end of either transport breaks the channel."""
        address = self._addresses.get(node_id)
        if self._nursery is None or address is None:
            raise OSError(
                errno.EHOSTUNREACH, f"no channel to {node_id}: its address is unknown, or this transport does not run"
            )
        await self.network._round_trip()
        try:
            target = self.network._connect(self, node_id, address)
        except PeerConnectionError as exc:
            raise OSError(errno.ECONNREFUSED, f"no channel to {node_id}: {exc}") from exc
        near_end, far_end = _Pipe(self.network, (self.node_id, target.node_id), self, target, self._settings).ends
        target._serve_channel(self.node_id, far_end)
        return near_end

    async def call(self, address: str, hello: Hello, settings: Settings) -> Channel:
        """As :meth:`Transport.call`. A partition breaks the channel, and so does the end of the other transport.

        For partitions, the node id in the hello counts as that of the caller.
        """
        self.check_address(address)
        with trio.move_on_after(settings.connect_timeout_s):
            await self.network._round_trip()
            try:
                target = self.network._reach(hello, address)
                reason = admit_non_member(target._non_member_calls)
                if reason is not None:
                    raise RefusedError(reason)
            except PeerConnectionError as exc:
                raise OSError(errno.ECONNREFUSED, f"no call to {address!r}: {exc}") from exc
            near_end, far_end = _Pipe(self.network, (hello.node_id, target.node_id), None, target, settings).ends
            near_end.hello = target.receiver.hello()
            target._serve_non_member(hello, far_end)
            return near_end
        raise OSError(
            errno.ETIMEDOUT, f"no call to {address!r}: it did not answer within {settings.connect_timeout_s} s"
        )

    # -- links ---------------------------------------------------------------------------------------------------------

    def check_address(self, address: str) -> None:
        """As :meth:`Transport.check_address`."""
        if not address:
            raise ConfigurationError("the address of a MemoryTransport must not be empty")

    def _make_link(self, node_id: str) -> Link:
        return _MemoryLink(self, node_id, self._settings)

    def _hang_up(self, node_id: str) -> None:
        for session in self._incoming:
            if session.sender == node_id:
                session.hang_up()
        self.network._break_channels_from(node_id, self)

    # -- arriving ------------------------------------------------------------------------------------------------------

    def _schedule(self, due: float, session: _Session, frame: bytes, cost: int) -> None:
        heapq.heappush(self._arriving, _Delivery(due, next(self._numbers), session, frame, cost))
        self._arrival.set()

    async def _deliver(self) -> None:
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
        if session.open and self.network.reaches(session.sender, self.node_id):
            self._count_received(session.sender, 1)
            self.receiver.receive(session.sender, delivery.frame)

    # -- channels ------------------------------------------------------------------------------------------------------

    def _serve_channel(self, node_id: str, channel: Channel) -> None:
        assert self._nursery is not None
        serve = functools.partial(self.receiver.serve_channel, node_id, channel)
        self._nursery.start_soon(_serve_and_close, serve, channel)

    def _serve_non_member(self, hello: Hello, channel: Channel) -> None:
        assert self._nursery is not None
        self._non_member_calls += 1  # now, not when the task starts: others may call before that

        async def serve() -> None:
            try:
                await self.receiver.serve_stranger(hello, channel)
            finally:
                self._non_member_calls -= 1

        self._nursery.start_soon(_serve_and_close, serve, channel)


class _MemoryLink(Link):
    """Sends our frames over a session. There is no queue: each frame is in transit at once."""

    def __init__(self, near: MemoryTransport, node_id: str, settings: Settings) -> None:
        super().__init__(node_id, near.receiver, settings, near.network.random)
        self._near = near
        self._session: _Session | None = None

    @property
    def queued_bytes(self) -> int:
        """The cost of the frames in transit."""
        return 0 if self._session is None else self._session.queued_bytes

    def _enqueue(self, frame: bytes) -> bool:
        session = self._session
        assert session is not None
        queued = session.queued_bytes
        if queued and queued + len(frame) + FRAME_OVERHEAD_BYTES > self._settings.outbox_bytes_max:
            return False
        if len(frame) > session.target._settings.frame_bytes_max:
            session.hang_up()  # as over TCP
        else:
            self._near.network._transmit(session, frame)
        return True

    def _discard(self) -> int:
        if self._session is None:
            return 0
        session, self._session = self._session, None
        session.open = False
        return session.frames

    async def _connect_and_hold(self, address: str) -> None:
        await self._near.network._round_trip()
        target = self._near.network._connect(self._near, self.node_id, address)
        for previous in target._incoming:
            if previous.sender == self._near.node_id:
                previous.hang_up()  # as over TCP: an earlier process of this node left it open
        session = self._session = _Session(self._near.node_id, target)
        target._incoming.add(session)
        try:
            self._up()
            await session.ended.wait()
        finally:
            target._incoming.discard(session)
        raise PeerConnectionError("the other side has closed the connection")


# -- channels ----------------------------------------------------------------------------------------------------------


@trio.lowlevel.enable_ki_protection
async def _serve_and_close(serve: Callable[[], Awaitable[None]], channel: Channel) -> None:
    """Run ``serve`` until it returns or the channel breaks, then close the channel."""
    try:
        await serve()
    except (trio.BrokenResourceError, trio.ClosedResourceError, trio.EndOfChannel):
        pass
    finally:
        await channel.aclose()


class _Pipe:
    """Both directions of a channel."""

    def __init__(
        self,
        network: MemoryNetwork,
        node_ids: tuple[str, str],
        near: MemoryTransport | None,
        far: MemoryTransport,
        near_settings: Settings,
    ) -> None:
        self.node_ids = node_ids
        """The node ids of the two sides, for partitions."""
        self.near = near
        """The transport that opened the channel. The channel breaks when it ends. None for a call, which belongs to no
        transport."""
        self.far = far
        """The transport that serves the channel. The channel breaks when it ends."""
        self.network = network
        self.broken = False
        there_in, there_out = trio.open_memory_channel[bytes](CHANNEL_FRAMES_MAX)
        back_in, back_out = trio.open_memory_channel[bytes](CHANNEL_FRAMES_MAX)
        self.ends = (
            _MemoryChannel(self, there_in, back_out, near_settings.frame_bytes_max),
            _MemoryChannel(self, back_in, there_out, far._settings.frame_bytes_max),
        )
        network._channels.add(self)

    def break_ends(self) -> None:
        """Break both ends. Calls that wait on them raise."""
        self.broken = True
        for end in self.ends:
            end.release()

    def forget(self) -> None:
        """Remove the channel from the network, because it is closed."""
        self.network._channels.discard(self)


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
        """An incoming frame that is larger breaks the channel, as over TCP."""
        self._closed = False

    async def send(self, frame: bytes) -> None:
        """Send one frame. Waits while the other side is slow."""
        self._check()
        await trio.sleep(self._pipe.network._latency_s())
        try:
            await self._outgoing.send(frame)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as exc:
            self._check()
            raise trio.BrokenResourceError("the other side has closed the channel") from exc

    async def receive(self) -> bytes:
        """The next frame."""
        self._check()
        try:
            frame = await self._incoming.receive()
        except (trio.EndOfChannel, trio.ClosedResourceError):
            self._check()
            raise
        if len(frame) > self._frame_bytes_max:
            self._pipe.break_ends()
            self._check()
        return frame

    async def aclose(self) -> None:
        """Close the channel. The other side still receives the frames that were sent."""
        self._closed = True
        self.release()

    def release(self) -> None:
        """Close both directions of this end."""
        self._outgoing.close()
        self._incoming.close()
        self._pipe.forget()

    def _check(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("this channel was closed by this side")
        if self._pipe.broken:
            raise trio.BrokenResourceError("the connection of the channel was lost")
