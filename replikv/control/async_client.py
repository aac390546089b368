"""A trio client for the control socket, with which a worker calls its host's peer."""

import contextlib
import json
from collections.abc import AsyncGenerator, Callable
from pathlib import Path
from typing import Any, Final

import trio

from replikv.process.sigpipe import NO_SIGNAL
from replikv.process.threads import run_in_thread
from replikv.storage.socket_files import CHALLENGE_BYTES, HOST, LoopbackAddress, random_field, short_path, unix_socket

__all__ = ["AsyncClient", "CallError", "open_client"]

HANDSHAKE_TIMEOUT_S: Final = 10.0
"""How long to wait for the program on a loopback port, which need not be a peer if the address file is stale."""


class CallError(Exception):
    """The peer responded with an error. ``kind`` is the name of its class."""

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(message)
        self.kind = kind


class AsyncClient:
    """A connection that makes one call at a time. It has no timeouts, and cannot be reused after a cancellation."""

    def __init__(self, socket: trio.socket.SocketType) -> None:
        self._socket = socket

    async def call(self, name: str, arguments: dict[str, Any], on_item: Callable[[Any], None] = lambda _: None) -> Any:
        """Make a call and return its result. Raises CallError, or OSError if the connection is lost."""
        request, received = {"id": 1, "call": name, "arguments": arguments}, b""
        await self._socket.send(json.dumps(request).encode() + b"\n", NO_SIGNAL)
        while data := await self._socket.recv(1 << 17):
            *lines, received = (received + data).split(b"\n")
            for answer in map(json.loads, lines):
                if "item" in answer:
                    on_item(answer["item"])
                elif "error" in answer:
                    raise CallError(answer["error"], answer["message"])
                elif "id" in answer:
                    return answer.get("result")
        raise ConnectionResetError("the peer closed the connection")


@contextlib.asynccontextmanager
async def open_client(path: Path) -> AsyncGenerator[AsyncClient]:
    """Connect to the control socket at ``path``. Raises OSError."""
    loopback = await run_in_thread(LoopbackAddress.read, path)
    with trio.socket.from_stdlib_socket(unix_socket()) if loopback is None else trio.socket.socket() as socket:
        if loopback is None:
            with short_path(path) as address:
                await socket.connect(address)
        else:
            await _connect_loopback(socket, loopback)
        yield AsyncClient(socket)


async def _connect_loopback(socket: trio.socket.SocketType, address: LoopbackAddress) -> None:
    nonce, challenge = random_field(), b""
    with trio.move_on_after(HANDSHAKE_TIMEOUT_S):
        await socket.connect((HOST, address.port))
        await socket.send(nonce + b"\n", NO_SIGNAL)
        while len(challenge) < CHALLENGE_BYTES and (received := await socket.recv(CHALLENGE_BYTES - len(challenge))):
            challenge += received
    await socket.send(address.answer(nonce, challenge), NO_SIGNAL)
