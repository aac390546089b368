"""The transport for simulated processes. Its links, reconnect backoff and handshake order match the TCP transport."""

import contextlib
import dataclasses
import errno
import functools
import json
from collections.abc import Sequence
from typing import Final

import trio

from replikv.errors import AddressError, ConfigurationError
from replikv.settings import Settings
from replikv.testing.simulator.base_process import BaseProcess
from replikv.testing.simulator.network import Endpoint, Network
from replikv.transport.base import Channel, Hello, Receiver
from replikv.transport.links import Link, LinkedTransport, admit_expected, admit_non_member
from replikv.transport.outbox import FRAME_OVERHEAD_BYTES
from replikv.transport.wire import DeclinedError, PeerConnectionError, RefusedError

__all__ = ["SimulatedTransport"]

_ENDED: Final = (trio.BrokenResourceError, trio.ClosedResourceError, trio.EndOfChannel)
_LINK, _CHANNEL, _CALL = b"L", b"C", b"S"
_FIELDS: Final = [field.name for field in dataclasses.fields(Hello)]


class SimulatedTransport(LinkedTransport):
    """A transport that connects ``process`` to the simulated network."""

    receiver: Receiver
    settings: Settings

    def __init__(self, network: Network, process: BaseProcess) -> None:
        super().__init__()
        self._network = network
        self._process = process
        # Maps each connection to (node id of the member that opened it, connection kind). The node id is empty for
        # channels that this peer opened.
        self._endpoints: dict[Endpoint, tuple[str, bytes]] = {}
        self._non_member_calls = 0
        self._events, self._next_events = trio.open_memory_channel[Endpoint | Exception](1 << 20)

    def __copy__(self) -> SimulatedTransport:
        return SimulatedTransport(self._network, self._process)

    async def run(
        self,
        receiver: Receiver,
        *,
        listen: str,
        settings: Settings,
        task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """See :meth:`Transport.run`."""
        self.check_address(listen)
        self.receiver, self.settings = receiver, settings
        if listen in self._network.listeners:
            raise AddressError(errno.EADDRINUSE, f"cannot listen on {listen}: it is in use")
        self._network.listeners[listen] = self._process, self._accept
        try:
            async with trio.open_nursery() as self._nursery:
                self._start_links()
                task_status.started(listen)
                async for event in self._next_events:
                    if isinstance(event, Exception):
                        raise event
                    self._nursery.start_soon(self._serve, event)
        finally:
            self._nursery = None
            del self._network.listeners[listen]
            for end in self._endpoints:
                end.close(trio.BrokenResourceError)

    def check_address(self, address: str) -> None:
        """See :meth:`Transport.check_address`."""
        if ":" not in address:
            raise ConfigurationError(f"an address must have the form host:port, not {address!r}")

    async def resolve(self, address: str) -> Sequence[str]:
        """See :meth:`Transport.resolve`."""
        await trio.lowlevel.checkpoint()
        if self._network.world.now < self._network.dns_down_until:
            return []
        return self._network.names[address]() if address in self._network.names else [address]

    async def open_channel(self, node_id: str) -> Channel:
        """See :meth:`Transport.open_channel`."""
        if self._nursery is None or node_id not in self._addresses:
            raise OSError(errno.EHOSTUNREACH, f"no channel to {node_id}: its address is unknown")
        try:
            end = await self.dial(_CHANNEL, self._addresses[node_id], node_id, self.settings)
        except PeerConnectionError as exc:
            raise OSError(errno.ECONNREFUSED, f"no channel to {node_id}: {exc}") from exc
        self._endpoints[end] = "", _CHANNEL
        return end

    async def call(self, address: str, hello: Hello, settings: Settings) -> Channel:
        """See :meth:`Transport.call`."""
        self.check_address(address)
        try:
            return await self.dial(_CALL, address, hello, settings)
        except PeerConnectionError as exc:
            raise OSError(errno.ECONNREFUSED, f"no call to {address}: {exc}") from exc

    async def dial(self, kind: bytes, address: str, who: str | Hello, settings: Settings) -> Endpoint:
        """Open a connection to ``address``.

        ``who`` is either the node id of the member to connect to, or the hello to send when calling as a non-member.

        Raises PeerConnectionError on failure.
        """
        with (
            trio.move_on_after(settings.connect_timeout_s),
            contextlib.suppress(*_ENDED),
            contextlib.ExitStack() as failed,
        ):
            if address in self._network.names:
                address = next(iter(await self.resolve(address)), "")
            if not address:
                raise PeerConnectionError("the name cannot be resolved")
            end = await self._network.connect(self._process, address)
            failed.callback(end.close)
            await end.send(kind + _encode(who if isinstance(who, Hello) else self.receiver.hello()))
            theirs = _decode(await end.receive())
            if isinstance(who, Hello):
                end.hello = theirs
            else:
                declined = admit_expected(self.receiver, who, address, theirs)
                await end.send((declined or "").encode())
                if declined:
                    raise DeclinedError(declined)
            if refusal := await end.receive():
                raise RefusedError(refusal.decode())
            failed.pop_all()
            return end
        raise PeerConnectionError(f"{address} did not answer")

    def _accept(self, end: Endpoint) -> None:
        if self._nursery is None:
            end.close()
        else:
            self._endpoints[end] = "", b""
            self._events.send_nowait(end)

    async def _serve(self, end: Endpoint) -> None:
        with contextlib.closing(end), contextlib.suppress(*_ENDED):
            with trio.move_on_after(self.settings.connect_timeout_s) as silence:
                first = await end.receive()
                kind, hello = first[:1], _decode(first[1:])
                await end.send(_encode(self.receiver.hello()))
                declined = b"" if kind == _CALL else await end.receive()
            if silence.cancelled_caught:
                pass
            elif declined:
                self.receiver.turned_away(hello, declined.decode())
            elif reason := admit_non_member(self._non_member_calls) if kind == _CALL else self.receiver.admit(hello):
                await end.send(reason.encode())
            else:
                await (
                    self._serve_stranger(hello, end) if kind == _CALL else self._serve_member(hello.node_id, kind, end)
                )
        del self._endpoints[end]

    async def _serve_stranger(self, hello: Hello, end: Endpoint) -> None:
        self._non_member_calls += 1
        try:
            await end.send(b"")
            await self.receiver.serve_stranger(hello, end)
        finally:
            self._non_member_calls -= 1

    async def _serve_member(self, node_id: str, kind: bytes, end: Endpoint) -> None:
        if kind == _LINK:
            self._hang_up(node_id, (_LINK,))  # the node's previous process may have left a link open
            self._admitted(node_id)
            end.on_frame = functools.partial(self._on_frame, node_id, end)
        self._endpoints[end] = node_id, kind
        await end.send(b"")
        await (end.receive() if kind == _LINK else self.receiver.serve_channel(node_id, end))

    def _on_frame(self, node_id: str, end: Endpoint, frame: bytes) -> None:
        if not end.open:
            return
        self._count_received(node_id, 1)
        try:
            self.receiver.receive(node_id, frame)
        except Exception as exc:  # re-raised by ``run``
            self._events.send_nowait(exc)

    def _hang_up(self, node_id: str, kinds: Sequence[bytes] = (_LINK, _CHANNEL)) -> None:
        for end, (who, kind) in self._endpoints.items():
            if who == node_id and kind in kinds:
                end.close(trio.BrokenResourceError)

    def _make_link(self, node_id: str) -> Link:
        return _SimulatedLink(self, node_id)


class _SimulatedLink(Link):
    """A simulated link, whose outbox drains as soon as simulated time advances."""

    def __init__(self, transport: SimulatedTransport, node_id: str) -> None:
        random = transport._network.random_of(f"dials from {transport._process.name} to {node_id}")
        super().__init__(node_id, transport.receiver, transport.settings, random)
        self._transport = transport
        self._world = transport._process.world
        self._queued = 0.0, 0

    @property
    def queued_bytes(self) -> int:
        return self._queued[1] if self._queued[0] == self._world.now else 0

    def _enqueue(self, frame: bytes) -> bool:
        queued = self.queued_bytes + len(frame) + FRAME_OVERHEAD_BYTES
        if queued > self._settings.outbox_bytes_max:
            return False
        self._queued = self._world.now, queued
        return self._end.send_unreliable(frame)

    def _discard(self) -> int:
        return 0

    async def _connect_and_hold(self, address: str) -> None:
        self._end: Endpoint = await self._transport.dial(_LINK, address, self.node_id, self._settings)
        with contextlib.closing(self._end), contextlib.suppress(*_ENDED):
            await trio.lowlevel.checkpoint_if_cancelled()  # the address may have changed
            self._up()
            await self._end.receive()


def _encode(hello: Hello) -> bytes:
    return json.dumps({name: getattr(hello, name) for name in _FIELDS}).encode()


def _decode(frame: bytes) -> Hello:
    return Hello(**json.loads(frame))
