"""Creates the control socket, and ensures that only the user who runs the peer can use it.

A Unix socket has mode 0600. Its fallback, a loopback port, requires the handshake in ``storage/socket_files.py``.
"""

import contextlib
import hmac
import os
import re
import socket
import sys
from pathlib import Path
from typing import Final

import trio

from replikv.control.private_file import write_private_file
from replikv.process.logs import get_logger
from replikv.storage.filesystem import TEMPORARY_SUFFIX
from replikv.storage.ownership import give_to_parent_owner
from replikv.storage.socket_files import (
    FIELD_BYTES,
    HOST,
    LoopbackAddress,
    random_field,
    retry_while_in_use,
    short_path,
    unix_socket,
)
from replikv.transport.sending import NoSigpipeStream

__all__ = ["Handshakes", "listen", "listen_unix"]

HANDSHAKES_MAX: Final = 64
"""The maximum number of unfinished handshakes. The oldest is dropped, so idle connections cannot lock the owner out."""

HANDSHAKE_TIMEOUT_S: Final = 10.0


def listen(path: Path, backlog: int) -> tuple[socket.socket, LoopbackAddress | None]:
    """Return a listening socket, and its address unless it is a Unix socket. Raises OSError.

    This replaces whatever an earlier process left at ``path``; the data directory is locked, so no running process can
    be using it. The file is renamed into place once the socket is listening, so a client that finds it can connect.
    """
    temporary, address = path.with_name(path.name + TEMPORARY_SUFFIX), None
    with contextlib.ExitStack() as undo:
        undo.callback(temporary.unlink, missing_ok=True)
        try:
            listener = undo.enter_context(listen_unix(temporary, backlog))
        except OSError as exc:
            listener = undo.enter_context(socket.create_server((HOST, 0), backlog=backlog))
            address = LoopbackAddress(listener.getsockname()[1], random_field())
            temporary.unlink(missing_ok=True)
            write_private_file(temporary, address.encode(path))
            get_logger("control").info("control socket uses TCP", port=address.port, reason=exc.strerror or str(exc))
        retry_while_in_use(lambda: temporary.replace(path))  # a client or a virus scanner may be reading either file
        undo.pop_all()
    return listener, address


def listen_unix(path: Path, backlog: int) -> socket.socket:
    """Replace the file at ``path`` with a listening Unix socket that only its owner can use. Raises OSError."""
    path.unlink(missing_ok=True)
    listener = unix_socket()
    try:
        if sys.platform != "win32":
            os.fchmod(listener.fileno(), 0o600)  # on Linux, bind() then creates the file with this mode; macOS refuses
        with short_path(path) as address:
            listener.bind(address)
        path.chmod(0o600)
        give_to_parent_owner(path)
        listener.listen(backlog)
    except BaseException:
        listener.close()
        path.unlink(missing_ok=True)
        raise
    return listener


class Handshakes:
    """The peer's side of the handshakes on a loopback port."""

    def __init__(self, address: LoopbackAddress) -> None:
        self._address = address
        self._unfinished: list[trio.CancelScope] = []

    async def admit(self, stream: trio.SocketStream) -> bool:
        """Return whether the client has proved that it knows the token."""
        if len(self._unfinished) >= HANDSHAKES_MAX:
            self._unfinished.pop(0).cancel()
        with trio.move_on_after(HANDSHAKE_TIMEOUT_S) as scope, contextlib.suppress(trio.BrokenResourceError):
            self._unfinished.append(scope)
            try:
                client_nonce, nonce = await _receive_field(stream), random_field()
                await NoSigpipeStream(stream).send_all(self._address.challenge(client_nonce, nonce))
                expected = self._address.proof(b"client", client_nonce, nonce)
                return hmac.compare_digest(await _receive_field(stream), expected)
            finally:
                if scope in self._unfinished:
                    self._unfinished.remove(scope)
        return False


async def _receive_field(stream: trio.SocketStream) -> bytes:
    """Receive a nonce or a proof. Raise BrokenResourceError for anything else, such as a browser's HTTP request."""
    line = b""
    while len(line) < FIELD_BYTES and (received := await stream.receive_some(FIELD_BYTES - len(line))):
        line += received
    if not re.fullmatch(rb"[0-9a-f]{64}\n", line):
        raise trio.BrokenResourceError
    return line[:-1]
