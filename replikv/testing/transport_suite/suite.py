"""Tests for connections between peers: frame delivery, admission and reconnection."""

# ruff: noqa: SIM300, ARG001, ARG005 - assertions read expected == actual; callbacks have unused parameters

import functools

import trio

from replikv.errors import ConfigurationError
from replikv.testing.transport_suite.channels import ChannelSuite
from replikv.testing.transport_suite.fixture import RecordingReceiver, RunningTransport, in_trio, raises

__all__ = ["TransportSuite"]


class TransportSuite(ChannelSuite):
    """Tests that a transport meets the ``Transport`` contract.

    Subclass it in your own test module::

        class TestMyTransport(TransportSuite):
            def make_transport(self, node_id):
                return MyTransport(...)

    Each test creates new transports. If they need a shared network, create it in ``setup_method``.
    """

    # -- frames --------------------------------------------------------------------------------------------------------

    @in_trio
    async def test_frames_arrive_whole_and_in_order(self) -> None:
        """Frames of every size up to the limit arrive unchanged, with the sender's id."""
        async with self.running("a", "b") as (a, b):
            await a.connect(b)
            sizes = [0, 1, 3, 4, 5, 1000, 65_536, 200_000, self.settings.frame_bytes_max, 2]
            sent = [bytes([number]) * size for number, size in enumerate(sizes)]
            assert all(a.transport.send("b", frame) for frame in sent)
            await b.receiver.wait_frames(len(sent))
            assert [("a", frame) for frame in sent] == b.receiver.frames

    @in_trio
    async def test_both_directions_and_several_peers(self) -> None:
        """Each of three peers receives the frames sent by the other two, and none of its own."""
        async with self.running("a", "b", "c") as peers:
            for peer in peers:
                await peer.connect(*(other for other in peers if other is not peer))
            for peer in peers:
                for other in peers:
                    peer.transport.send(other.receiver.node_id, f"{peer.receiver.node_id}>".encode())
            for peer in peers:
                await peer.receiver.wait_frames(2)
                others = {other.receiver.node_id for other in peers if other is not peer}
                assert {(other, f"{other}>".encode()) for other in others} == set(peer.receiver.frames)

    @in_trio
    async def test_receive_is_never_called_within_send(self) -> None:
        """``receive`` is never re-entered, even if the receiver calls ``send`` from inside it."""
        async with self.running("a", "b") as (a, b):
            depth = deepest = 0

            def answer_through(peer: RunningTransport, node_id: str, frame: bytes) -> None:
                nonlocal depth, deepest
                depth += 1
                deepest = max(deepest, depth)
                if len(frame) < 20:
                    peer.transport.send(node_id, frame + b".")
                depth -= 1

            a.receiver.on_frame = functools.partial(answer_through, a)
            b.receiver.on_frame = functools.partial(answer_through, b)
            await a.connect(b)
            await b.connect(a)
            a.transport.send("b", b"")
            assert [] == b.receiver.frames
            await a.receiver.wait_until(lambda: any(len(frame) >= 19 for _, frame in a.receiver.frames))
            assert 1 == deepest

    @in_trio
    async def test_send_to_nobody_is_a_drop(self) -> None:
        """Frames for an unknown or unconnected peer are dropped, and ``send`` returns False."""
        async with self.running("a") as (a,):
            assert not a.transport.send("b", b"frame")
            a.transport.set_peer("b", a.address)  # peer "a" dials itself, which fails because it is not "b"
            assert not a.transport.send("b", b"frame")
            with trio.move_on_after(0.2):
                await a.receiver.wait_event("connected", "b")
            assert not a.transport.send("b", b"frame")

    @in_trio
    async def test_outbox_is_bounded(self) -> None:
        """The outbox accepts a burst up to its byte limit. Accepted frames are delivered, which frees up space."""
        async with self.running("a", "b") as (a, b):
            await a.connect(b)
            frame = bytes(100_000)
            burst = 500  # far more than the outbox and the kernel's socket buffers hold together
            taken = sum(a.transport.send("b", frame) for _ in range(burst))
            statistics = a.transport.statistics()["b"]
            assert 0 < taken < burst
            assert statistics["queued_bytes"] <= self.settings.outbox_bytes_max
            assert burst - taken == statistics["dropped_frames"]
            await b.receiver.wait_frames(taken)
            while a.transport.statistics()["b"]["queued_bytes"]:
                await trio.lowlevel.checkpoint()
            assert a.transport.send("b", frame)

    @in_trio
    async def test_empty_frames_are_bounded_too(self) -> None:
        """Empty frames also count towards the outbox limit."""
        async with self.running("a", "b") as (a, b):
            await a.connect(b)
            for _ in range(500):  # fills the kernel's socket buffers, which can hold millions of empty frames
                a.transport.send("b", bytes(100_000))
            assert any(not a.transport.send("b", b"") for _ in range(self.settings.outbox_bytes_max))

    @in_trio
    async def test_statistics(self) -> None:
        """``statistics`` returns five counters for each peer that has an address."""
        async with self.running("a", "b") as (a, b):
            await a.connect(b)
            await b.connect(a)
            a.transport.send("b", b"frame")
            await b.receiver.wait_frames(1)
            names = {"connected", "queued_bytes", "sent_frames", "dropped_frames", "received_frames"}
            assert {"b": names} == {peer: set(counters) for peer, counters in a.transport.statistics().items()}
            assert (1, 1) == (
                a.transport.statistics()["b"]["sent_frames"],
                b.transport.statistics()["a"]["received_frames"],
            )

    # -- admission -----------------------------------------------------------------------------------------------------

    @in_trio
    async def test_each_side_hears_the_others_hello(self) -> None:
        """The dialer and the responder each call ``admit`` with the other's complete hello."""
        async with self.running("a", "b") as (a, b):
            await a.connect(b)
            assert [b.receiver.hello()] == a.receiver.hellos
            assert [a.receiver.hello()] == b.receiver.hellos

    @in_trio
    async def test_responder_refuses(self) -> None:
        """A rejected dialer receives the responder's reason, and connects once the responder admits it."""
        async with self.running("a", "b") as (a, b):
            b.receiver.admit_with = lambda hello: f"{hello.node_id} has lost its disk"
            a.transport.set_peer("b", b.address)
            await a.receiver.wait_event("refused", "b", times=2)
            assert {("refused", "b", "a has lost its disk")} == set(a.receiver.events)
            assert not a.transport.send("b", b"frame")
            b.receiver.admit_with = lambda hello: None
            await a.receiver.wait_event("connected", "b")

    @in_trio
    async def test_dialer_refuses(self) -> None:
        """If the dialing peer rejects the responding peer, it reports the reason to that peer and retries later."""
        async with self.running("a", "b") as (a, b):
            a.receiver.admit_with = lambda hello: f"{hello.node_id} is of another cluster"
            a.transport.set_peer("b", b.address)
            await a.receiver.wait_until(lambda: len(a.receiver.hellos) >= 2)
            await b.receiver.wait_event("turned away", times=2)
            assert [] == a.receiver.events
            assert {("turned away", "a", "b is of another cluster")} == set(b.receiver.events)
            assert not a.transport.send("b", b"frame")
            a.receiver.admit_with = lambda hello: None
            await a.receiver.wait_event("connected", "b")

    @in_trio
    async def test_another_peer_at_the_address(self) -> None:
        """No connection is established if the responder's node id differs from the one that was dialed."""
        async with self.running("a", "b") as (a, b):
            a.transport.set_peer("c", b.address)
            with trio.move_on_after(0.2):
                await a.receiver.wait_event("connected", "c")
            assert [] == a.receiver.events
            assert not a.transport.send("c", b"frame")

    # -- connections and restarts --------------------------------------------------------------------------------------

    @in_trio
    async def test_peers_set_before_run_are_dialed(self) -> None:
        """An address that is set before ``run`` starts is dialed just like one that is set later."""
        async with self.running("b") as (b,), trio.open_nursery() as nursery:
            transport, receiver = self.make_transport("a"), RecordingReceiver("a")
            transport.set_peer("b", b.address)

            async def run(task_status: trio.TaskStatus[str]) -> None:
                listen = self.listen_address("a")
                await transport.run(receiver, listen=listen, settings=self.settings, task_status=task_status)

            await nursery.start(run)
            await receiver.wait_event("connected", "b")
            nursery.cancel_scope.cancel()

    @in_trio
    async def test_reconnects_to_a_restarted_peer(self) -> None:
        """The receiver is notified when a peer stops, and again when that peer restarts at the same address."""
        async with trio.open_nursery() as nursery:
            a = await self.start(nursery, RecordingReceiver("a"))
            b = await self.start(nursery, RecordingReceiver("b"))
            await a.connect(b)
            await b.stop()
            await a.receiver.wait_event("disconnected", "b")
            assert not a.transport.send("b", b"lost")
            again = await self.start(nursery, RecordingReceiver("b"), listen=b.address)
            await a.receiver.wait_event("connected", "b", times=2)
            assert a.transport.send("b", b"found")
            assert [b"found"] == await again.receiver.wait_frames(1)
            assert ["connected", "disconnected", "connected"] == [event[0] for event in a.receiver.events]
            nursery.cancel_scope.cancel()

    @in_trio
    async def test_a_forgotten_peer(self) -> None:
        """``set_peer(None)`` closes the connection, and setting an address again reopens it."""
        async with self.running("a", "b") as (a, b):
            await a.connect(b)
            a.transport.set_peer("b", None)
            assert not a.transport.send("b", b"dropped")
            assert {} == a.transport.statistics()
            await a.receiver.wait_event("disconnected", "b")
            a.transport.set_peer("b", b.address)
            await a.receiver.wait_event("connected", "b", times=2)
            a.transport.send("b", b"arrives")
            assert [b"arrives"] == await b.receiver.wait_frames(1)

    @in_trio
    async def test_the_same_address_again_changes_nothing(self) -> None:
        """Setting the same address keeps the connection open, whereas setting a different address closes it."""
        async with self.running("a", "b") as (a, b):
            await a.connect(b)
            a.transport.set_peer("b", b.address)
            a.transport.send("b", b"frame")
            await b.receiver.wait_frames(1)
            assert [("connected", "b")] == a.receiver.events
            await b.stop()
            async with self.running("b") as (moved,):
                a.transport.set_peer("b", moved.address)
                await a.receiver.wait_event("connected", "b", times=2)

    @in_trio
    async def test_a_cancelled_run_leaves_nothing(self) -> None:
        """After ``run`` returns, its address is free and connected peers see a disconnect."""
        async with trio.open_nursery() as nursery:
            a = await self.start(nursery, RecordingReceiver("a"))
            b = await self.start(nursery, RecordingReceiver("b"))
            await a.connect(b)
            await b.connect(a)
            await a.stop()
            await b.receiver.wait_event("disconnected", "a")
            await self.start(nursery, RecordingReceiver("a"), listen=a.address)
            nursery.cancel_scope.cancel()

    @in_trio
    async def test_an_address_that_is_taken(self) -> None:
        """Listening on an address that is already in use raises OSError."""
        async with self.running("a") as (a,):
            with raises(OSError):
                await self.make_transport("b").run(RecordingReceiver("b"), listen=a.address, settings=self.settings)

    @in_trio
    async def test_an_address_that_is_none(self) -> None:
        """An invalid address raises ConfigurationError, both for listening and for dialing."""
        transport = self.make_transport("a")
        with raises(ConfigurationError):
            await transport.run(RecordingReceiver("a"), listen="", settings=self.settings)
        with raises(ConfigurationError):
            transport.set_peer("b", "")

    @in_trio
    async def test_a_receiver_that_raises(self) -> None:
        """An unexpected exception in the receiver propagates out of ``run``."""

        class PlantedError(Exception):
            pass

        def fail(node_id: str, frame: bytes) -> None:
            raise PlantedError

        async with self.running("a") as (a,):
            with raises(PlantedError):
                async with self.running("b") as (b,):
                    b.receiver.on_frame = fail
                    await a.connect(b)
                    a.transport.send("b", b"frame")
                    await trio.sleep_forever()

    @in_trio
    async def test_a_forgotten_peer_notices(self) -> None:
        """``set_peer(None)`` also closes the peer's inbound connection. The peer redials and must be admitted again."""
        async with self.running("a", "b", "c") as (a, b, c):
            await a.connect(b)
            await c.connect(b)
            b.receiver.admit_with = lambda hello: "removed" if hello.node_id == "a" else None
            b.transport.set_peer("a", None)
            a.transport.send("b", b"too late")
            await a.receiver.wait_event("refused", "b", "removed")
            assert ["connected", "disconnected", "refused"] == [event[0] for event in a.receiver.events][:3]
            c.transport.send("b", b"frame")
            assert [b"frame"] == await b.receiver.wait_frames(1)
            assert [("connected", "b")] == c.receiver.events
            b.receiver.admit_with = lambda hello: None
            await a.receiver.wait_event("connected", "b", times=2)
            a.transport.send("b", b"again")
            assert [b"frame", b"again"] == await b.receiver.wait_frames(2)

    @in_trio
    async def test_forgetting_a_peer_that_is_heard(self) -> None:
        """Calling ``set_peer(None)`` from ``receive`` closes only the connection that delivered the frame."""
        async with self.running("a", "b") as (a, b):
            b.receiver.on_frame = lambda node_id, frame: b.transport.set_peer(node_id, None)
            await a.connect(b)
            for times in (2, 3):
                a.transport.send("b", b"frame")
                await a.receiver.wait_event("connected", "b", times=times)
            assert [b"frame", b"frame"] == await b.receiver.wait_frames(2)
