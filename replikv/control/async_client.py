"""A trio client for the control socket, with which a worker calls its host's peer."""

import contextlib
import json
from collections.abc import AsyncGenerator, Callable
from pathlib import Path
from typing import Any, Final

import trio

from replikv.control.protocol import RELEASE_PROBE, probe_refusal
from replikv.errors import ConfigurationError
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
        self._received = bytearray()

    async def check_peer(self, path: Path) -> None:
        """Read the greeting. Raises CallError if the peer cannot be used, or OSError if the connection is lost."""
        if "release" not in await self._receive():
            await self._send(RELEASE_PROBE)
            if reason := probe_refusal(path, await self._outcome(lambda _: None)):
                raise CallError(ConfigurationError.__name__, reason)

    async def call(self, name: str, arguments: dict[str, Any], on_item: Callable[[Any], None] = lambda _: None) -> Any:
        """Make a call and return its result. Raises CallError, or OSError if the connection is lost."""
        await self._send({"id": 1, "call": name, "arguments": arguments})
        if "error" in (answer := await self._outcome(on_item)):
            raise CallError(answer["error"], answer["message"])
        return answer.get("result")

    async def _send(self, request: dict[str, Any]) -> None:
        await self._socket.send(json.dumps(request).encode() + b"\n", NO_SIGNAL)

    async def _outcome(self, on_item: Callable[[Any], None]) -> dict[str, Any]:
        while "item" in (answer := await self._receive()):
            on_item(answer["item"])
        return answer

    async def _receive(self) -> dict[str, Any]:
        while (end := self._received.find(b"\n")) < 0:
            if not (data := await self._socket.recv(1 << 17)):
                raise ConnectionResetError("the peer closed the connection")
            self._received += data
        answer: dict[str, Any] = json.loads(self._received[:end])
        del self._received[: end + 1]
        return answer


@contextlib.asynccontextmanager
async def open_client(path: Path) -> AsyncGenerator[AsyncClient]:
    """Connect to the control socket at ``path``. Raises OSError, or CallError if the peer cannot be used."""
    loopback = await run_in_thread(LoopbackAddress.read, path)
    with trio.socket.from_stdlib_socket(unix_socket()) if loopback is None else trio.socket.socket() as socket:
        if loopback is None:
            with short_path(path) as address:
                await socket.connect(address)
        else:
            await _connect_loopback(socket, loopback)
        client = AsyncClient(socket)
        await client.check_peer(path)
        yield client


async def _connect_loopback(socket: trio.socket.SocketType, address: LoopbackAddress) -> None:
    nonce, challenge = random_field(), b""
    with trio.move_on_after(HANDSHAKE_TIMEOUT_S):
        await socket.connect((HOST, address.port))
        await socket.send(nonce + b"\n", NO_SIGNAL)
        while len(challenge) < CHALLENGE_BYTES and (received := await socket.recv(CHALLENGE_BYTES - len(challenge))):
            challenge += received
    await socket.send(address.answer(nonce, challenge), NO_SIGNAL)
