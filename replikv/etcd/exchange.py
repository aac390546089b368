"""The interface that HTTP/1.1 and HTTP/2 requests have in common, so that one handler serves both."""

from collections.abc import Sequence
from typing import Protocol

from replikv.etcd.limits import Account

__all__ = ["ChunkReader", "Exchange"]


class Exchange(Protocol):
    """A request and its response, over either HTTP version."""

    headers: dict[str, str]
    """The request headers, with lowercase names, including ``:method`` and ``:path``."""
    account: Account

    async def receive_some(self) -> bytes:
        """Return the next chunk of the request body, or empty bytes at the end.

        The chunk is held in the account until the caller releases it. Raises NoRoomError if the body does not fit.
        """

    def send_headers(self, headers: Sequence[tuple[str, str]]) -> None:
        """Start the response. The first header must be ``:status``."""

    async def send(self, *chunks: bytes) -> None:
        """Send a part of the response, blocking while the client is not reading. The caller accounts for the data."""

    def end(self) -> None:
        """Complete the response."""


class ChunkReader:
    """Reads a sequence of chunks as one stream of bytes.

    Joining the chunks up front would double the memory that a slow client holds, and could block the event loop.
    """

    def __init__(self, chunks: Sequence[bytes]) -> None:
        self.bytes_left = sum(map(len, chunks))
        self._chunks = iter(chunks)
        self._current = memoryview(b"")

    def read(self, size: int) -> bytes:
        """Return the next ``size`` bytes, or all that are left."""
        size = min(size, self.bytes_left)
        self.bytes_left -= size
        parts: list[bytes | memoryview] = []
        chunk: bytes | memoryview = self._current
        while len(chunk) < size:
            parts.append(chunk)
            size -= len(chunk)
            chunk = next(self._chunks)
        last = memoryview(chunk)
        self._current = last[size:]
        return b"".join([*parts, last[:size]])
