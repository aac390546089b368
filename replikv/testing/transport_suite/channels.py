"""Tests for channels between peers, and for calls from non-member processes."""

# ruff: noqa: SIM300, ARG001, ARG005 - assertions read expected == actual; callbacks have unused parameters

import contextlib
import dataclasses
from typing import Final

import trio

from replikv.errors import ConfigurationError
from replikv.testing.transport_suite.fixture import TransportFixture, echo, in_trio, raises
from replikv.transport.base import Channel, Hello

__all__ = ["ChannelSuite"]

STRANGERS_MAX: Final = 1000
"""An upper bound on concurrent calls from non-members. Every transport must reject calls before reaching it."""

CALLER: Final = Hello(cluster_id="", node_id="newcomer", incarnation="incarnation of a newcomer", address="somewhere")
"""The hello of a joining process that does not know the cluster id yet."""


class ChannelSuite(TransportFixture):
    """Tests for ``open_channel`` and ``call``."""

    # -- channels ------------------------------------------------------------------------------------------------------

    @in_trio
    async def test_a_channel_carries_frames_both_ways(self) -> None:
        """Frames arrive unchanged and in order, and ``aclose`` closes the channel at the remote end too."""
        async with self.running("a", "b") as (a, b):
            ended = trio.Event()
            served: list[str] = []

            async def echo_until_end(node_id: str, channel: Channel) -> None:
                served.append(node_id)
                with contextlib.suppress(trio.EndOfChannel):
                    await echo(node_id, channel)
                ended.set()

            b.receiver.serve = echo_until_end
            a.transport.set_peer("b", b.address)
            channel = await a.transport.open_channel("b")
            for size in (0, 1, 70_000, self.settings.frame_bytes_max):
                await channel.send(bytes(size))
                assert size == len(await channel.receive())
            await channel.aclose()
            await ended.wait()
            assert ["a"] == served
            with raises(trio.ClosedResourceError):
                await channel.send(b"")

    @in_trio
    async def test_a_channel_ends_when_its_server_returns(self) -> None:
        """When the handler returns, the peer that opened the channel receives all sent frames, then EndOfChannel."""
        async with self.running("a", "b") as (a, b):

            async def say_two(node_id: str, channel: Channel) -> None:
                await channel.send(b"one")
                await channel.send(b"two")

            b.receiver.serve = say_two
            a.transport.set_peer("b", b.address)
            channel = await a.transport.open_channel("b")
            assert [b"one", b"two"] == [await channel.receive(), await channel.receive()]
            with raises(trio.EndOfChannel):
                await channel.receive()
            await channel.aclose()

    @in_trio
    async def test_a_channel_waits_for_a_slow_reader(self) -> None:
        """``send`` blocks while the remote end is not reading, but regular frames between the peers still arrive."""
        async with self.running("a", "b") as (a, b):

            async def never_read(node_id: str, channel: Channel) -> None:
                await trio.sleep_forever()

            b.receiver.serve = never_read
            await a.connect(b)
            channel = await a.transport.open_channel("b")
            stuck = trio.Event()

            async def fill() -> None:
                chunk = bytes(self.settings.frame_bytes_max)
                for _ in range(10_000):
                    with trio.move_on_after(0.2) as scope:
                        await channel.send(chunk)
                    if scope.cancelled_caught:
                        stuck.set()
                        return

            async with trio.open_nursery() as nursery:
                nursery.start_soon(fill)
                a.transport.send("b", b"frame")
                await b.receiver.wait_frames(1)
                await stuck.wait()
            await channel.aclose()

    @in_trio
    async def test_a_channel_to_nobody(self) -> None:
        """Opening a channel raises OSError if the peer is unknown, rejects the connection, or is not listening."""
        async with self.running("a", "b") as (a, b):
            with raises(OSError):
                await a.transport.open_channel("b")
            b.receiver.admit_with = lambda hello: "not today"
            a.transport.set_peer("b", b.address)
            with raises(OSError, "not today"):
                await a.transport.open_channel("b")
            await b.stop()
            with raises(OSError):
                await a.transport.open_channel("b")

    @in_trio
    async def test_a_channel_does_not_outlive_run(self) -> None:
        """A pending ``receive`` raises an error when either peer's transport stops."""
        for stopped in (0, 1):
            async with self.running("a", "b") as peers:
                a, b = peers
                a.transport.set_peer("b", b.address)
                channel = await a.transport.open_channel("b")
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(peers[stopped].stop)
                    with raises((trio.BrokenResourceError, trio.EndOfChannel)):
                        await channel.receive()
                await channel.aclose()

    @in_trio
    async def test_a_channel_closed_under_its_receiver(self) -> None:
        """``aclose`` makes a pending ``receive`` on the same end raise ClosedResourceError."""
        async with self.running("a", "b") as (a, b):
            a.transport.set_peer("b", b.address)
            channel = await a.transport.open_channel("b")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(channel.aclose)
                with raises(trio.ClosedResourceError):
                    await channel.receive()

    @in_trio
    async def test_a_channel_that_breaks_harms_nobody(self) -> None:
        """If a channel handler raises a trio resource error, the channel closes but the transport keeps running."""
        async with self.running("a", "b") as (a, b):

            async def give_up(node_id: str, channel: Channel) -> None:
                raise trio.BrokenResourceError

            b.receiver.serve = give_up
            await a.connect(b)
            channel = await a.transport.open_channel("b")
            with raises((trio.BrokenResourceError, trio.EndOfChannel)):
                await channel.receive()
            await channel.aclose()
            a.transport.send("b", b"frame")
            assert [b"frame"] == await b.receiver.wait_frames(1)

    @in_trio
    async def test_a_channel_of_a_forgotten_peer_breaks(self) -> None:
        """``set_peer(None)`` breaks the channels that the removed peer opened, at both ends.

        Other channels are unaffected.
        """
        async with self.running("a", "b", "c") as (a, b, c):
            broken: list[str] = []

            async def keep_what_breaks(node_id: str, channel: Channel) -> None:
                try:
                    await echo(node_id, channel)
                except trio.BrokenResourceError, trio.ClosedResourceError:
                    broken.append(node_id)
                    raise

            b.receiver.serve = keep_what_breaks
            channels: list[Channel] = []
            for opener, server in ((a, b), (c, b), (a, c), (b, c)):
                opener.transport.set_peer(server.receiver.node_id, server.address)
                channels.append(await opener.transport.open_channel(server.receiver.node_id))
                await channels[-1].send(b"frame")
                assert b"frame" == await channels[-1].receive()
            b.transport.set_peer("a", None)
            doomed, *spared = channels
            with raises((trio.BrokenResourceError, trio.EndOfChannel)):
                await doomed.receive()
            for channel in spared:
                await channel.send(b"frame")
                assert b"frame" == await channel.receive()
            assert ["a"] == broken
            for channel in channels:
                await channel.aclose()

    # -- calls ---------------------------------------------------------------------------------------------------------

    @in_trio
    async def test_a_call_without_run(self) -> None:
        """``call`` works even if ``run`` was never started. Frames flow both ways, and ``admit`` is not invoked."""
        async with self.running("b") as (b,):
            channel = await self.make_transport("a").call(b.address, CALLER, self.settings)
            for size in (0, 1, 70_000, self.settings.frame_bytes_max):
                await channel.send(bytes(size))
                assert size == len(await channel.receive())
            await channel.aclose()
            assert ([CALLER], [], []) == (b.receiver.strangers, b.receiver.hellos, b.receiver.events)
            with raises(trio.ClosedResourceError):
                await channel.send(b"")

    @in_trio
    async def test_who_may_call(self) -> None:
        """A connection opened with ``call`` bypasses the admission check.

        The caller may present any cluster id and any node id, even the node id of the peer that it is calling.
        """
        async with self.running("b") as (b,):
            b.receiver.admit_with = lambda hello: "no peer is admitted"
            callers = [
                CALLER,
                dataclasses.replace(CALLER, cluster_id="another"),
                dataclasses.replace(CALLER, cluster_id=b.receiver.cluster_id),
                dataclasses.replace(CALLER, cluster_id=b.receiver.cluster_id, node_id="b"),
            ]
            for caller in callers:
                channel = await self.make_transport("a").call(b.address, caller, self.settings)
                await channel.send(b"frame")
                assert b"frame" == await channel.receive()
                await channel.aclose()
            assert callers == b.receiver.strangers

    @in_trio
    async def test_a_call_beside_run(self) -> None:
        """A channel opened with ``call`` is independent of the regular connections between peers.

        It stays open when the caller's transport stops, and when the callee removes the caller with ``set_peer``.
        """
        async with self.running("a", "b") as (a, b):
            a.receiver.admit_with = lambda hello: "no peer is admitted"
            channel = await a.transport.call(b.address, a.receiver.hello(), self.settings)
            b.transport.set_peer("a", None)
            await channel.send(b"frame")
            assert b"frame" == await channel.receive()
            assert [] == a.receiver.hellos
            await a.stop()
            await channel.send(b"frame")
            assert b"frame" == await channel.receive()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(b.stop)
                with raises((trio.BrokenResourceError, trio.EndOfChannel)):
                    await channel.receive()
            await channel.aclose()

    @in_trio
    async def test_a_call_ends_when_its_server_is_done(self) -> None:
        """When the call handler returns, the caller receives every frame that was sent, and then EndOfChannel.

        A call that breaks does not affect later calls.
        """
        async with self.running("b") as (b,):
            transport = self.make_transport("a")

            async def say_one(hello: Hello, channel: Channel) -> None:
                await channel.send(b"one")

            async def give_up(hello: Hello, channel: Channel) -> None:
                raise trio.BrokenResourceError

            b.receiver.serve_call = give_up
            channel = await transport.call(b.address, CALLER, self.settings)
            with raises((trio.BrokenResourceError, trio.EndOfChannel)):
                await channel.receive()
            await channel.aclose()
            b.receiver.serve_call = say_one
            channel = await transport.call(b.address, CALLER, self.settings)
            assert b"one" == await channel.receive()
            with raises(trio.EndOfChannel):
                await channel.receive()
            await channel.aclose()

    @in_trio
    async def test_a_call_to_nobody(self) -> None:
        """Calling an address with no listener raises an OSError that mentions the address.

        Calling an invalid address raises ConfigurationError.
        """
        async with self.running("b") as (b,):
            await b.stop()
            transport = self.make_transport("a")
            with raises(OSError, b.address):
                await transport.call(b.address, CALLER, self.settings)
            with raises(ConfigurationError):
                await transport.call("", CALLER, self.settings)

    @in_trio
    async def test_strangers_are_bounded(self) -> None:
        """Calls beyond the concurrency limit are rejected with an error message.

        Peers can still connect, and closing a call frees a slot for another.
        """
        async with self.running("a", "b") as (a, b):
            caller = self.make_transport("c")
            channels: list[Channel] = []

            async def call() -> None:
                channels.append(await caller.call(b.address, CALLER, self.settings))

            with raises(OSError):
                for _ in range(STRANGERS_MAX):
                    await call()
            await a.connect(b)
            await b.receiver.wait_until(lambda: len(b.receiver.strangers) >= len(channels))
            served = len(channels)
            assert served == len(b.receiver.strangers)
            await channels.pop().aclose()
            while len(channels) < served:
                with contextlib.suppress(OSError):
                    await call()
            for channel in channels:
                await channel.aclose()
