"""Opening, using and closing a channel is cancelled at each checkpoint. Nothing stays open on either side."""

import os
from collections.abc import Awaitable, Callable

import pytest
import trio
from certificates import contexts
from support.steps import CancelAtStep
from support.systems import WINDOWS
from support.tiers import slow

from replikv.testing.transport_suite.fixture import RunningTransport, TransportFixture
from replikv.transport.base import Channel, Transport
from replikv.transport.memory import MemoryNetwork, MemoryTransport
from replikv.transport.tcp import TcpTransport

SETTLED_S = 60.0
"""The time limit, on a busy machine, for the other side to notice."""


class Memory(TransportFixture):
    def __init__(self) -> None:
        self._network = MemoryNetwork()

    def make_transport(self, node_id: str) -> Transport:
        return MemoryTransport(self._network)

    def listen_address(self, node_id: str) -> str:
        return f"memory-{node_id}"


class Tcp(TransportFixture):
    def make_transport(self, node_id: str) -> Transport:
        return TcpTransport()


class TcpWithSecret(TransportFixture):
    def make_transport(self, node_id: str) -> Transport:
        return TcpTransport(secret=b"a secret for this test only")


class TcpWithTls(TransportFixture):
    def make_transport(self, node_id: str) -> Transport:
        return TcpTransport(tls=contexts(node_id))


def held() -> tuple[int, int]:
    """The number of tasks and of file descriptors of this process.

    Windows cannot list descriptors, so only a ResourceWarning reveals a leaked socket there.
    """
    return trio.lowlevel.current_statistics().tasks_living, 0 if WINDOWS else len(os.listdir("/dev/fd"))


async def until_held(baseline: tuple[int, int]) -> None:
    """Wait until the numbers are back to these."""
    with trio.move_on_after(SETTLED_S):
        while any(now > before for now, before in zip(held(), baseline, strict=True)):  # noqa: ASYNC110  # nothing to wait on
            await trio.sleep(0.001)
        return
    raise AssertionError(f"tasks and descriptors: {baseline} before, {held()} now")


async def open_channel(a: RunningTransport, b: RunningTransport) -> Channel:
    return await a.transport.open_channel("b")


async def call(a: RunningTransport, b: RunningTransport) -> Channel:
    return await a.transport.call(b.address, a.receiver.hello(), Tcp.settings)


async def exchange(channel: Channel) -> None:
    """Send a frame that is larger than a packet, and receive it back."""
    await channel.send(bytes(200_000))
    assert bytes(200_000) == await channel.receive()


@pytest.mark.parametrize("kind", [Memory, slow(Tcp), slow(TcpWithSecret), slow(TcpWithTls)])
@pytest.mark.parametrize("opening", [open_channel, call])
async def test_a_channel_call_can_be_cancelled_at_any_checkpoint(
    kind: type[TransportFixture], opening: Callable[[RunningTransport, RunningTransport], Awaitable[Channel]]
) -> None:
    """No task or file descriptor leaks on either side, and the next call works."""
    async with kind().running("a", "b") as (a, b):
        await a.connect(b)
        await trio.sleep(0.05)  # the connections of the start end meanwhile
        baseline = held()
        step = 0
        while True:
            cancelling = CancelAtStep(step, own=True)
            with cancelling.counting():
                channel = await opening(a, b)
                try:
                    await exchange(channel)
                finally:
                    await channel.aclose()
            await until_held(baseline)
            if cancelling.too_late:
                break
            step += 1
        assert cancelling.ended
        assert step > 3
