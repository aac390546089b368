"""``TcpProxy.intercept``, which records and alters the bytes of each connection."""

import pytest
import trio

from replikv.testing.proxy import TcpProxy
from replikv.transport.addresses import parse_address


async def echo(stream):
    async for data in stream:
        await stream.send_all(data)


@pytest.fixture
async def proxy(nursery):
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    await nursery.start(trio.serve_listeners, echo, [listener])
    proxy = TcpProxy(f"127.0.0.1:{listener.socket.getsockname()[1]}")
    await nursery.start(proxy.run)
    return proxy


async def dial(proxy):
    return await trio.open_tcp_stream(*parse_address(proxy.address))


async def exchange(stream, data):
    await stream.send_all(data)
    return await stream.receive_some()


async def test_each_new_connection_gets_its_own_filter_for_each_direction(proxy):
    recordings = []

    def intercept():
        recordings.append(answers := bytearray())
        return bytes.upper, lambda data: answers.extend(data) or data

    async with await dial(proxy) as earlier:
        assert b"a" == await exchange(earlier, b"a")
        proxy.intercept = intercept
        for data in (b"b", b"c"):
            async with await dial(proxy) as stream:
                assert data.upper() == await exchange(stream, data)
        assert b"d" == await exchange(earlier, b"d")
    assert [b"B", b"C"] == recordings


async def test_an_empty_result_drops_the_chunk_and_none_ends_the_stream(proxy):
    dropped = trio.Event()

    def edit(data):
        dropped.set()
        return {b"a": b"", b"b": b"b", b"c": None}[data]

    proxy.intercept = lambda: (edit, bytes)
    async with await dial(proxy) as stream:
        await stream.send_all(b"a")
        await dropped.wait()
        assert [b"b", b""] == [await exchange(stream, b"b"), await exchange(stream, b"c")]
