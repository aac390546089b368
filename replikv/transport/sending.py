"""Writes to trio sockets without triggering SIGPIPE. See ``replikv/process/sigpipe.py`` for the rationale."""

import errno
import socket

import trio

from replikv.process.sigpipe import NO_SIGNAL

__all__ = ["NoSigpipeStream"]


class _BorrowedSocket(socket.socket):
    """A standard socket on a descriptor that belongs to a trio socket, and that it must therefore never close."""

    __del__ = socket.socket.detach


class NoSigpipeStream(trio.abc.Stream):
    """A ``trio.SocketStream`` wrapper whose writes never trigger SIGPIPE. It raises the same exceptions."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self._stream = stream
        self.socket = stream.socket
        self._sending = False
        self._plain: _BorrowedSocket | None = None

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send all the bytes."""
        if self._sending:
            raise trio.BusyResourceError("another task is sending on this stream")
        self._sending = True
        try:
            sent = await self.socket.send(data, NO_SIGNAL)
            while sent < len(data):
                with memoryview(data)[sent:] as rest:
                    sent += await self.socket.send(rest, NO_SIGNAL)
        except OSError as exc:
            if self.socket.fileno() < 0:
                raise trio.ClosedResourceError("this socket was already closed") from None
            raise trio.BrokenResourceError(f"socket connection broken: {exc}") from exc
        finally:
            self._sending = False

    def send_nowait(self, data: bytes) -> int:
        """Write as many bytes as the kernel accepts without blocking, and return the number written. Raises OSError."""
        # Trio has no public way to send without a checkpoint, and ``os.write`` does not accept flags.
        if (descriptor := self.socket.fileno()) < 0:  # its former number may belong to another file by now
            raise OSError(errno.EBADF, "this socket was already closed")
        if self._plain is None:
            self._plain = _BorrowedSocket(fileno=descriptor)
            self._plain.setblocking(False)  # overrides socket.setdefaulttimeout
        return self._plain.send(data, NO_SIGNAL)

    async def wait_send_all_might_not_block(self) -> None:
        """Wait until the kernel accepts more bytes."""
        await self._stream.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return the next available bytes, or empty bytes at the end of the stream."""
        return await self._stream.receive_some(max_bytes)

    async def aclose(self) -> None:
        """Close the socket."""
        await self._stream.aclose()
