"""Connects to the sockets in a data directory.

Where a private Unix socket cannot be created, the control socket is a loopback TCP port instead, and the peer puts an
*address file* at the socket's path. The file holds the port and a random token, and only its owner can read it. Any
local program can connect to the port, and any program can take the port over once the peer has died, so each side
proves that it knows the token before anything else is sent::

    client:  CLIENT_NONCE
    peer:    PEER_NONCE PEER_PROOF
    client:  CLIENT_PROOF

Each field has 64 hexadecimal digits. The token itself is never sent.
"""

import contextlib
import hmac
import json
import os
import secrets
import socket
import stat
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal

from replikv.process.sigpipe import NO_SIGNAL

__all__ = [
    "CHALLENGE_BYTES",
    "FIELD_BYTES",
    "HOST",
    "LoopbackAddress",
    "open_connection",
    "random_field",
    "retry_while_in_use",
    "short_path",
    "unix_socket",
]


HOST: Final = "127.0.0.1"

FORMAT: Final = 1

FILE_BYTES_MAX: Final = 64 * 1024

FIELD_BYTES: Final = 65
"""The size of a nonce or a proof, including the space or newline that follows it."""

CHALLENGE_BYTES: Final = 2 * FIELD_BYTES
"""The size of the peer's line."""

PATH_BYTES_MAX: Final = 107
"""The maximum length of a Unix socket path. Linux allows 108 bytes including the trailing null, and macOS 104."""


def random_field() -> bytes:
    """Return a new nonce or token."""
    return secrets.token_hex(32).encode()


def retry_while_in_use[T](operation: Callable[[], T]) -> T:
    """Briefly retry a file operation. On Windows, renaming a file and reading it exclude each other."""
    for _ in range(10):
        with contextlib.suppress(PermissionError):
            return operation()
        time.sleep(0.02)
    return operation()


@dataclass(frozen=True, slots=True)
class LoopbackAddress:
    """The contents of an address file."""

    port: int
    token: bytes = field(repr=False)

    def encode(self, path: Path) -> bytes:
        """Return the address file that belongs at ``path``."""
        fields = {"replikv-control-address": FORMAT, "port": self.port, "token": self.token.decode(), "path": str(path)}
        return json.dumps(fields).encode() + b"\n"

    @classmethod
    def read(cls, path: Path) -> LoopbackAddress | None:
        """Read the address file at ``path``. Return None if there is a Unix socket instead. Raises OSError."""
        if not stat.S_ISREG(path.stat().st_mode):
            return None
        file = retry_while_in_use(lambda: path.open("rb")) if sys.platform == "win32" else path.open("rb")
        with file, contextlib.suppress(ValueError, RecursionError):
            match json.loads(file.read(FILE_BYTES_MAX)):
                case {"replikv-control-address": 1, "port": int(port), "token": str(token), "path": str(original)}:
                    # A copy of a running peer's directory must not lead to that peer.
                    if os.path.exists(original) and not path.samefile(original):
                        raise OSError(f"the file is a copy of {original}")
                    if 0 < port < 1 << 16:
                        return cls(port, token.encode())
        raise OSError(f"the file is neither a socket nor an address file in format {FORMAT}")

    def proof(self, role: Literal[b"client", b"peer"], client_nonce: bytes, peer_nonce: bytes) -> bytes:
        """Return the proof that one side of a connection knows the token."""
        return hmac.digest(self.token, b" ".join([role, client_nonce, peer_nonce]), "sha256").hex().encode()

    def challenge(self, client_nonce: bytes, peer_nonce: bytes) -> bytes:
        """Return the peer's line."""
        return b"%s %s\n" % (peer_nonce, self.proof(b"peer", client_nonce, peer_nonce))

    def answer(self, client_nonce: bytes, challenge: bytes) -> bytes:
        """Return the client's last line. Raise OSError unless the peer's line proves that it knows the token."""
        nonce = challenge[: FIELD_BYTES - 1]
        if not hmac.compare_digest(challenge, self.challenge(client_nonce, nonce)):
            raise OSError(f"the program on port {self.port} is not the peer that wrote this file")
        return self.proof(b"client", client_nonce, nonce) + b"\n"


def unix_socket() -> socket.socket:
    """Return a new Unix socket. Raises OSError, always on Windows, where Python does not support them."""
    if (family := getattr(socket, "AF_UNIX", None)) is None:
        raise OSError("Python has no Unix sockets on this system")
    return socket.socket(family)


@contextlib.contextmanager
def short_path(path: Path) -> Iterator[str]:
    """Yield a path to the socket that fits the system's length limit, even if the directory's path is long.

    Raise OSError if no such path is available.
    """
    if len(os.fsencode(path)) <= PATH_BYTES_MAX - 4:
        yield str(path)
        return
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        yield f"/proc/self/fd/{directory}/{path.name}"
    finally:
        os.close(directory)


def open_connection(path: Path, timeout_s: float) -> socket.socket:
    """Connect to the Unix socket at ``path``, or to the peer that wrote an address file there. Raises OSError."""
    loopback = LoopbackAddress.read(path)
    connection = unix_socket() if loopback is None else socket.socket()
    try:
        connection.settimeout(timeout_s)
        if loopback is None:
            with short_path(path) as address:
                connection.connect(address)
        else:
            _connect_loopback(connection, loopback, time.monotonic() + timeout_s)
    except BaseException:
        connection.close()
        raise
    return connection


def _connect_loopback(connection: socket.socket, address: LoopbackAddress, deadline: float) -> None:
    try:
        connection.connect((HOST, address.port))
    except TimeoutError:  # Windows retries for two seconds before it reports that nothing is listening
        raise ConnectionRefusedError("Connection refused") from None
    nonce, challenge = random_field(), b""
    connection.sendall(nonce + b"\n", NO_SIGNAL)
    while len(challenge) < CHALLENGE_BYTES and (received := connection.recv(CHALLENGE_BYTES - len(challenge))):
        challenge += received
        if len(challenge) < CHALLENGE_BYTES and time.monotonic() > deadline:
            raise TimeoutError("timed out")
    connection.sendall(address.answer(nonce, challenge), NO_SIGNAL)
