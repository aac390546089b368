"""Support code for the transport tests: runs transports and records what they receive."""

# ruff: noqa: ARG002, ARG005 - overridden methods and callbacks have unused parameters

import contextlib
import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, Final

import trio

from replikv.settings import Settings
from replikv.transport.base import Channel, Hello, Transport

__all__ = ["RecordingReceiver", "RunningTransport", "TransportFixture", "echo", "in_trio", "raises"]

DEADLINE_S: Final = 60.0
"""The timeout for each test. Tests normally take milliseconds, so this only catches hangs."""


class RecordingReceiver:
    """A Receiver that records the calls made to it.

    Tests can customize its behavior by replacing ``admit_with``, ``serve`` (for channels) and ``serve_call``.
    """

    def __init__(self, node_id: str, cluster_id: str = "test-cluster") -> None:
        self.node_id = node_id
        self.cluster_id = cluster_id
        self.frames: list[tuple[str, bytes]] = []
        self.events: list[tuple[str, ...]] = []
        """The recorded events, as tuples.

        Examples are ``("connected", node_id)``, ``("disconnected", node_id)`` and ``("refused", node_id, reason)``.
        """
        self.hellos: list[Hello] = []
        self.admit_with: Callable[[Hello], str | None] = lambda hello: None
        self.on_frame: Callable[[str, bytes], None] = lambda node_id, frame: None
        self.serve: Callable[[str, Channel], Awaitable[None]] = echo
        self.strangers: list[Hello] = []
        """The hello messages received from processes that connected with ``Transport.call``."""
        self.serve_call: Callable[[Hello, Channel], Awaitable[None]] = echo
        self._changed = trio.Event()

    def hello(self) -> Hello:
        """Return this receiver's hello. It includes attributes so that tests can verify that they are transmitted."""
        return Hello(
            cluster_id=self.cluster_id,
            node_id=self.node_id,
            incarnation=f"incarnation of {self.node_id}",
            bound_index=7,
            address=f"address of {self.node_id}",
            attributes={"colour": "green"},
        )

    def admit(self, hello: Hello) -> str | None:
        """Record the hello and return the result of ``admit_with``."""
        self.hellos.append(hello)
        self._notify()
        return self.admit_with(hello)

    def receive(self, node_id: str, frame: bytes) -> None:
        """Record the frame."""
        self.frames.append((node_id, frame))
        self._notify()
        self.on_frame(node_id, frame)

    def connected(self, node_id: str) -> None:
        """Record the event."""
        self._event("connected", node_id)

    def unreachable(self, node_id: str) -> None:
        """See :class:`Receiver`. Transports are not required to call this method."""

    def disconnected(self, node_id: str) -> None:
        """Record the event."""
        self._event("disconnected", node_id)

    def refused(self, node_id: str, reason: str) -> None:
        """Record the event."""
        self._event("refused", node_id, reason)

    def turned_away(self, hello: Hello, reason: str) -> None:
        """Record the event."""
        self._event("turned away", hello.node_id, reason)

    async def serve_channel(self, node_id: str, channel: Channel) -> None:
        """Call ``serve``."""
        await self.serve(node_id, channel)

    async def serve_stranger(self, hello: Hello, channel: Channel) -> None:
        """Record the caller's hello, and call ``serve_call``."""
        self.strangers.append(hello)
        self._notify()
        await self.serve_call(hello, channel)

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until the condition is true, rechecking it after each recorded call."""
        while not condition():
            self._changed = trio.Event()
            await self._changed.wait()

    async def wait_event(self, *event: str, times: int = 1) -> None:
        """Wait until a matching event has been recorded at least ``times`` times.

        A recorded event matches if its leading fields equal ``event``.
        """
        await self.wait_until(lambda: sum(seen[: len(event)] == event for seen in self.events) >= times)

    async def wait_frames(self, count: int) -> list[bytes]:
        """Wait until at least ``count`` frames have arrived, and return all frames received so far."""
        await self.wait_until(lambda: len(self.frames) >= count)
        return [frame for _, frame in self.frames]

    def _event(self, *event: str) -> None:
        self.events.append(event)
        self._notify()

    def _notify(self) -> None:
        self._changed.set()


async def echo(_who: str | Hello, channel: Channel) -> None:
    """Echo every received frame until the remote end closes the channel."""
    while True:
        await channel.send(await channel.receive())


class RunningTransport:
    """A running transport, its receiver, and its address."""

    def __init__(
        self, transport: Transport, receiver: RecordingReceiver, scope: trio.CancelScope, address: str
    ) -> None:
        self.transport = transport
        self.receiver = receiver
        self.address = address
        self.scope = scope
        self.ended = trio.Event()

    async def stop(self) -> None:
        """Cancel ``run``, and wait until it has returned."""
        self.scope.cancel()
        await self.ended.wait()

    async def connect(self, *others: RunningTransport) -> None:
        """Dial the other transports, and wait until each connection is up."""
        for other in others:
            self.transport.set_peer(other.receiver.node_id, other.address)
        for other in others:
            await self.receiver.wait_event("connected", other.receiver.node_id)


def in_trio[S: TransportFixture](test: Callable[[S], Awaitable[None]]) -> Callable[[S], None]:
    """Wrap an async test as a synchronous one, so that the suite does not need a pytest plugin."""

    @functools.wraps(test)
    def run(suite: S) -> None:
        async def within_deadline() -> None:
            with trio.fail_after(DEADLINE_S):
                await test(suite)

        suite.run_loop(within_deadline)

    return run


class TransportFixture:
    """A base class that runs transports for tests. Subclasses override ``make_transport`` to select the transport."""

    settings = Settings(
        value_bytes_max=8 * 1024,
        key_bytes_max=1024,
        command_bytes_max=16 * 1024,
        entry_bytes_max=32 * 1024,
        message_bytes_max=16 * 1024,
        snapshot_chunk_bytes=16 * 1024,
        frame_bytes_max=256 * 1024,
        outbox_bytes_max=1024 * 1024,
        connect_timeout_s=2.0,
        reconnect_delay_s=0.005,
        reconnect_delay_max_s=0.02,
    )
    """The settings for the transports under test. The limits are low enough for tests to reach, and delays are
    short."""

    def make_transport(self, node_id: str) -> Transport:
        """Return a new transport that can reach the other transports in the same test."""
        raise NotImplementedError("subclasses must override make_transport")

    def run_loop(self, test: Callable[[], Awaitable[None]]) -> None:
        """Run one test in a fresh event loop."""
        trio.run(test)

    def listen_address(self, node_id: str) -> str:
        """Return the address to listen on. Other transports dial the address that ``run`` reports."""
        return "127.0.0.1:0"

    @contextlib.asynccontextmanager
    async def running(self, *node_ids: str) -> AsyncIterator[list[RunningTransport]]:
        """Run one transport per node id. The transports do not know each other's addresses yet."""
        async with trio.open_nursery() as nursery:
            yield [await self.start(nursery, RecordingReceiver(node_id)) for node_id in node_ids]
            nursery.cancel_scope.cancel()

    async def start(
        self, nursery: trio.Nursery, receiver: RecordingReceiver, listen: str | None = None
    ) -> RunningTransport:
        """Start an additional transport."""
        transport = self.make_transport(receiver.node_id)
        listen = self.listen_address(receiver.node_id) if listen is None else listen
        running = RunningTransport(transport, receiver, trio.CancelScope(), "")

        async def run(task_status: trio.TaskStatus[str]) -> None:
            try:
                with running.scope:
                    await transport.run(receiver, listen=listen, settings=self.settings, task_status=task_status)
            finally:
                running.ended.set()

        running.address = await nursery.start(run)
        return running


@contextlib.contextmanager
def raises(kind: type[BaseException] | tuple[type[BaseException], ...], text: str = "") -> Iterator[None]:
    """A replacement for ``pytest.raises`` that does not require pytest.

    It also unwraps exception groups that contain a single exception.
    """
    try:
        yield
    except BaseException as exc:
        matching: Any = exc
        while isinstance(matching, BaseExceptionGroup) and len(matching.exceptions) == 1:
            matching = matching.exceptions[0]
        if not isinstance(matching, kind):
            raise
        assert text in str(matching), f"{text!r} is not in {matching!r}"
    else:
        raise AssertionError(f"{kind} was not raised")
