"""The TCP proxy, on real sockets, so that the behaviour of the kernel is included."""

import contextlib
import errno
import time
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
import trio
from support.systems import LINUX

from replikv import Cluster, ConfigurationError, Settings
from replikv.testing import proxy as proxy_module
from replikv.testing.proxy import Faults, RoutedTransport, TcpProxy, reserve_port

SOON_S = 20.0
"""Limit for events that must occur, on a busy machine."""
NEVER_S = 0.05
"""Time to wait for events that must not occur."""

resets = pytest.mark.not_in_wine("Wine ignores SO_LINGER, so it sends FIN instead of RST")


class Target:
    """A server that records all bytes and sends them back."""

    def __init__(self) -> None:
        self.told = bytearray()
        self.ends: list[str] = []
        self.reading = trio.Event()
        self.news = trio.Event()
        self.reading.set()

    async def serve(self, stream: trio.SocketStream) -> None:
        try:
            await self.reading.wait()
            while data := await stream.receive_some(65536):
                self.told += data
                self._tell()
                await stream.send_all(data)
            self.ends.append("end")
            await stream.send_eof()
        except trio.BrokenResourceError:
            self.ends.append("reset")
        self._tell()

    def _tell(self) -> None:
        news, self.news = self.news, trio.Event()
        news.set()

    async def wait(self, condition: Callable[[], bool]) -> None:
        with trio.fail_after(SOON_S):
            while not condition():
                await self.news.wait()


@contextlib.asynccontextmanager
async def proxied() -> AsyncIterator[tuple[TcpProxy, Target]]:
    target = Target()
    async with trio.open_nursery() as nursery:
        listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
        nursery.start_soon(trio.serve_listeners, target.serve, listeners)
        proxy = TcpProxy(f"127.0.0.1:{listeners[0].socket.getsockname()[1]}")
        assert proxy.address == await nursery.start(proxy.run)
        yield proxy, target
        nursery.cancel_scope.cancel()


async def dial(proxy: TcpProxy) -> trio.SocketStream:
    host, _, port = proxy.address.rpartition(":")
    return await trio.open_tcp_stream(host, int(port))


async def receive(stream: trio.SocketStream, count: int) -> bytes:
    data = bytearray()
    with trio.fail_after(SOON_S):
        while len(data) < count:
            part = bytes(await stream.receive_some(min(count - len(data), 65536)))
            if not part:
                break
            data += part
    return bytes(data)


async def says_nothing(stream: trio.SocketStream) -> bool:
    with trio.move_on_after(NEVER_S):
        await stream.receive_some(1)
        return False
    return True


async def refused(attempt: Callable[[], Awaitable[object]]) -> bool:
    try:
        await attempt()
    except OSError as exc:
        group = exc.__cause__
        assert isinstance(group, BaseExceptionGroup | OSError)
        causes = group.exceptions if isinstance(group, BaseExceptionGroup) else [group]
        return all(isinstance(cause, OSError) and cause.errno == errno.ECONNREFUSED for cause in causes)
    return False


async def test_bytes_and_end_of_stream_are_forwarded() -> None:
    """Bytes and the end of the stream arrive unchanged and in order, in both directions."""
    data = bytes(range(256)) * 4096
    async with proxied() as (proxy, target), await dial(proxy) as stream, trio.open_nursery() as nursery:
        nursery.start_soon(stream.send_all, data)
        assert data == await receive(stream, len(data))
        await stream.send_eof()
        await target.wait(lambda: target.ends == ["end"])
        assert b"" == await receive(stream, 1)
        assert data == target.told
        passed = proxy.statistics()
        assert (len(data), len(data), 0) == (
            passed["forward_bytes"],
            passed["backward_bytes"],
            passed["dropped_bytes"],
        )


async def test_a_delay_applies_to_each_direction() -> None:
    """When the delay is lifted, the bytes in transit arrive immediately."""
    async with proxied() as (proxy, target), await dial(proxy) as stream:
        proxy.forward = Faults(delay_s=0.05)
        proxy.backward = Faults(delay_s=0.07)
        began = time.perf_counter()
        await stream.send_all(b"a")
        assert b"a" == await receive(stream, 1)
        assert time.perf_counter() - began >= 0.12
        proxy.forward = Faults(delay_s=1000)
        await stream.send_all(b"b")
        assert await says_nothing(stream)
        assert b"a" == target.told
        proxy.heal()
        assert b"b" == await receive(stream, 1)


async def test_the_bandwidth_limit_is_shared_by_all_connections() -> None:
    """When the limit is lifted, the queued bytes are delivered."""
    async with proxied() as (proxy, _), await dial(proxy) as one, await dial(proxy) as other:
        proxy.forward = Faults(bytes_per_s=100_000)
        began = time.perf_counter()
        await one.send_all(bytes(5_000))
        await other.send_all(bytes(5_000))
        await receive(one, 5_000)
        await receive(other, 5_000)
        assert time.perf_counter() - began >= 0.1
        proxy.forward = Faults(bytes_per_s=0.001)
        await one.send_all(b"slow")
        assert await says_nothing(one)
        proxy.heal()
        assert b"slow" == await receive(one, 4)


@resets
async def test_dropped_bytes_cause_no_error() -> None:
    """Under ``drop``, connections stay open and see no data, error or EOF. Healing resets them."""
    async with proxied() as (proxy, target), await dial(proxy) as stream:
        await stream.send_all(b"a")
        assert b"a" == await receive(stream, 1)
        proxy.forward = proxy.backward = Faults(drop=True)
        await stream.send_all(b"lost")
        assert await says_nothing(stream)
        async with await dial(proxy) as late:
            await late.send_all(b"lost, too")
            assert await says_nothing(late)
            assert (b"a", []) == (bytes(target.told), target.ends)
            proxy.heal()
            for cut in (stream, late):
                with pytest.raises(trio.BrokenResourceError):
                    await receive(cut, 1)
        await target.wait(lambda: target.ends == ["reset"])
        assert len(b"lostlost, too") == proxy.statistics()["dropped_bytes"]
        async with await dial(proxy) as again:
            await again.send_all(b"b")
            assert b"b" == await receive(again, 1)


@resets
async def test_the_end_of_a_stream_is_dropped() -> None:
    """If one side closes during ``drop``, the other finds out only when the fault is healed."""
    async with proxied() as (proxy, target):
        async with await dial(proxy) as stream:
            await stream.send_all(b"a")
            assert b"a" == await receive(stream, 1)
            proxy.forward = Faults(drop=True)
        with trio.move_on_after(NEVER_S):
            await target.wait(lambda: target.ends != [])
        assert [] == target.ends
        proxy.heal()
        await target.wait(lambda: target.ends == ["reset"])


async def test_a_drop_can_affect_one_direction() -> None:
    """The other direction of the same connection still works."""
    async with proxied() as (proxy, target), await dial(proxy) as stream:
        await stream.send_all(b"a")
        assert b"a" == await receive(stream, 1)
        proxy.backward = Faults(drop=True)
        await stream.send_all(b"b")
        await target.wait(lambda: target.told == b"ab")
        assert await says_nothing(stream)


async def test_a_connection_without_lost_bytes_continues() -> None:
    """A connection without traffic during ``drop`` is not reset."""
    async with proxied() as (proxy, _), await dial(proxy) as stream:
        await stream.send_all(b"a")
        assert b"a" == await receive(stream, 1)
        proxy.forward = Faults(drop=True)
        proxy.heal()
        await stream.send_all(b"b")
        assert b"b" == await receive(stream, 1)


@pytest.mark.portable
async def test_a_stall_loses_nothing() -> None:
    """During a stall the sender blocks, and memory is bounded. Afterwards all bytes arrive."""
    data = bytes(range(256)) * 4 * 1024
    async with proxied() as (proxy, target), await dial(proxy) as stream, trio.open_nursery() as nursery:
        proxy.forward = Faults(stall=True)
        sent: list[bool] = []

        async def send() -> None:
            for _ in range(24):  # far more than the buffers of the proxy and two kernels hold
                await stream.send_all(data)  # in pieces, because Windows buffers a single send of any size
            sent.append(True)

        nursery.start_soon(send)
        assert await says_nothing(stream)
        await trio.sleep(NEVER_S)
        assert (b"", []) == (bytes(target.told), sent)
        proxy.heal()
        for _ in range(24):
            assert data == await receive(stream, len(data))
        assert [True] == sent


@resets
async def test_a_reset_reaches_both_sides() -> None:
    """Both sides get RST, not the end of the stream, and can connect again at once."""
    async with proxied() as (proxy, target), await dial(proxy) as stream:
        await stream.send_all(b"a")
        assert b"a" == await receive(stream, 1)
        assert 1 == proxy.reset()
        with pytest.raises(trio.BrokenResourceError):
            await receive(stream, 1)
        await target.wait(lambda: target.ends == ["reset"])
        async with await dial(proxy) as again:
            await again.send_all(b"b")
            assert b"b" == await receive(again, 1)


async def test_refusing_affects_new_connections_and_keeps_the_port() -> None:
    """The kernel refuses new connections, open ones continue, and the port stays the same."""
    async with proxied() as (proxy, _), await dial(proxy) as stream:
        await stream.send_all(b"a")
        assert b"a" == await receive(stream, 1)
        for _ in range(3):
            proxy.welcome = "refuse"
            assert await refused(lambda: dial(proxy))
            await stream.send_all(b"b")
            assert b"b" == await receive(stream, 1)
            proxy.welcome = "serve"
            async with await dial(proxy) as again:
                await again.send_all(b"c")
                assert b"c" == await receive(again, 1)


@resets
async def test_held_connections_are_accepted_but_not_forwarded() -> None:
    """With ``hold``, new connections are accepted but never answered or forwarded."""
    async with proxied() as (proxy, target):
        proxy.welcome = "hold"
        async with await dial(proxy) as stream:
            await stream.send_all(b"hello?")
            assert await says_nothing(stream)
            assert (b"", []) == (bytes(target.told), target.ends)
            proxy.heal()
            with pytest.raises(trio.BrokenResourceError):
                await receive(stream, 1)


@resets
async def test_an_unreachable_target_causes_a_reset() -> None:
    """The dialer can connect again once the proxy points at a reachable target."""
    async with proxied() as (proxy, _):
        target, nobody = proxy.target, reserve_port()
        with nobody:
            proxy.target = f"127.0.0.1:{nobody.getsockname()[1]}"
            if not LINUX:
                nobody.close()  # macOS ignores connections to a bound port instead of refusing them
            async with await dial(proxy) as stream:
                with pytest.raises(trio.BrokenResourceError):
                    await receive(stream, 1)
        proxy.target = target
        async with await dial(proxy) as again:
            await again.send_all(b"a")
            assert b"a" == await receive(again, 1)


@resets
async def test_connections_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """At the limit the oldest connection is reset, so that connections do not accumulate during a fault."""
    monkeypatch.setattr(proxy_module, "CONNECTIONS_MAX", 2)
    async with proxied() as (proxy, _):
        proxy.welcome = "hold"
        async with await dial(proxy) as oldest:
            await oldest.send_all(b"a")
            assert await says_nothing(oldest)
            async with await dial(proxy), await dial(proxy):
                with pytest.raises(trio.BrokenResourceError):
                    await receive(oldest, 1)
                assert 2 == proxy.statistics()["connections"]


@resets
async def test_a_stopped_proxy_resets_connections_and_frees_its_port() -> None:
    """This holds even while faults are active."""
    async with contextlib.AsyncExitStack() as stack:
        async with proxied() as (proxy, _):
            streams = [await stack.enter_async_context(await dial(proxy)) for _ in range(2)]
            for stream in streams:
                await stream.send_all(b"a")
                assert b"a" == await receive(stream, 1)
            proxy.forward = Faults(drop=True)
            proxy.backward = Faults(stall=True)
            await streams[0].send_all(b"b")
            proxy.welcome = "hold"
            streams.append(await stack.enter_async_context(await dial(proxy)))
        for stream in streams:
            with pytest.raises(trio.BrokenResourceError):
                await receive(stream, 1)
        assert await refused(lambda: dial(proxy))


@pytest.mark.parametrize(
    "wrong",
    [
        lambda: Faults(delay_s=-1),
        lambda: Faults(bytes_per_s=0),
        lambda: TcpProxy("nowhere"),
        lambda: setattr(TcpProxy("127.0.0.1:1", listen="127.0.0.1:1"), "welcome", "no"),
    ],
)
def test_invalid_values_are_rejected(wrong: Callable[[], object]) -> None:
    """An invalid value raises ConfigurationError."""
    with pytest.raises(ConfigurationError):
        wrong()


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("join", [False, True])
async def test_peers_connect_through_their_routed_proxies(join: bool) -> None:
    """Nothing listens on the members' advertised addresses, so each member dials the others through its own proxies.

    A fault in one proxy affects the cluster until it is healed.
    """
    settings = Settings(heartbeat_interval_s=0.02, election_timeout_s=0.2, connect_timeout_s=1.0)
    members = {name: f"{name}.invalid:1" for name in "ab"}
    async with trio.open_nursery() as nursery:
        with contextlib.ExitStack() as ports:
            listen = {name: f"127.0.0.1:{ports.enter_context(reserve_port()).getsockname()[1]}" for name in members}
            ways = {(one, other): TcpProxy(listen[other]) for one in members for other in members if one != other}
            for way in ways.values():
                await nursery.start(way.run)
            if not LINUX:
                ports.close()  # only Linux can listen on a port that is still reserved
            clusters = [
                Cluster(
                    name,
                    members=members,
                    **({"join": True} if join else {}),
                    listen=listen[name],
                    transport=RoutedTransport(
                        {members[other]: ways[name, other].address for other in members if other != name}
                    ),
                    settings=settings,
                )
                for name in members
            ]
            async with clusters[0], clusters[1]:
                with trio.fail_after(SOON_S):
                    await clusters[0].store.put("k", 1)
                ways["a", "b"].forward = Faults(drop=True)
                with trio.move_on_after(0.5):
                    await clusters[0].store.put("k", 2)
                    raise AssertionError("a majority of two is two")
                ways["a", "b"].heal()
                with trio.fail_after(SOON_S):
                    await clusters[0].store.put("k", 3)
                    assert 3 == await clusters[1].store.get("k")
        nursery.cancel_scope.cancel()
