"""The transport of a single-host cluster, whose processes may be in containers that share only the data directory.

Each container has its own loopback interface, so every peer also listens on a Unix socket in that directory. The socket
is named after the peer's port. Addresses and the handshake are therefore the same as over TCP, which remains the
fallback for systems without socket files.
"""

import contextlib
import socket
from pathlib import Path
from typing import Final

import trio

from replikv.control.listener import listen_unix
from replikv.process.threads import run_in_thread
from replikv.settings import Settings
from replikv.storage.exclusion import peer_answers
from replikv.storage.filesystem import FULL_ERRNOS
from replikv.storage.socket_files import HOST, short_path, unix_socket
from replikv.transport.addresses import Address
from replikv.transport.base import Receiver
from replikv.transport.dialing import Dialer
from replikv.transport.tcp import TcpTransport

__all__ = ["SocketFileDialer", "SocketFileTransport", "peer_socket", "remove_host_socket", "remove_peer_sockets"]

FULL_DISK_RETRY_S: Final = 1.0
"""How often to try to create the socket file while the disk is full."""


def peer_socket(data_dir: Path, port: int) -> Path:
    """Return the socket of the peer with this port. Its name must not start with a digit, which marks a worker slot."""
    return data_dir / "workers" / f"peer-{port}.sock"


def remove_host_socket(data_dir: Path, port: int, control_socket: str) -> None:
    """Remove the socket of the host's peer before a takeover, unless that peer still answers. Blocks."""
    with contextlib.suppress(OSError):
        if (path := peer_socket(data_dir, port)).exists() and not peer_answers(data_dir, control_socket):
            path.unlink()


def remove_peer_sockets(data_dir: Path) -> None:
    """Remove all sockets that killed processes left behind. None may be in use. Blocks."""
    for path in (data_dir / "workers").glob("peer-*.sock"):
        with contextlib.suppress(OSError):
            path.unlink()


class SocketFileDialer(Dialer):
    """A dialer that tries a loopback port's socket file before the port itself."""

    def __init__(self, data_dir: Path) -> None:
        super().__init__()
        self._data_dir = data_dir

    async def connect(self, host: str, port: int) -> trio.SocketStream:
        """Implement :meth:`Dialer.connect`."""
        if host == HOST:
            with contextlib.suppress(OSError), contextlib.ExitStack() as undo:
                connection = undo.enter_context(trio.socket.from_stdlib_socket(unix_socket()))
                with short_path(peer_socket(self._data_dir, port)) as address:
                    await connection.connect(address)
                undo.pop_all()
                return trio.SocketStream(connection)
        return await super().connect(host, port)


class SocketFileTransport(TcpTransport):
    """A transport with the secret and TLS contexts of ``tcp`` that also uses socket files in the data directory.

    A port belongs to a worker slot, and the transport runs only while its process holds that slot's lock. No other
    process can therefore be using the file that it replaces at startup and removes at shutdown.
    """

    def __init__(self, data_dir: Path, tcp: TcpTransport) -> None:
        super().__init__()
        self._share_credentials(tcp)
        self._data_dir = data_dir
        self._dialer = SocketFileDialer(data_dir)
        self._path: Path | None = None
        self._is_disk_full = False

    def __copy__(self) -> SocketFileTransport:
        """Return a new transport with the same arguments."""
        return SocketFileTransport(self._data_dir, self)

    async def run(
        self,
        receiver: Receiver,
        *,
        listen: str,
        settings: Settings,
        task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Implement :meth:`Transport.run`."""
        try:
            await super().run(receiver, listen=listen, settings=settings, task_status=task_status)
        finally:
            if self._path is not None:
                with contextlib.suppress(OSError):
                    self._path.unlink()

    async def _listen(self, address: Address) -> list[trio.SocketListener]:
        self._listeners = await super()._listen(address)
        self._path = peer_socket(self._data_dir, address.port)
        with trio.CancelScope(shield=True):  # the caller closes the listeners only once it has received them
            await self._add_socket_file()
        return self._listeners

    async def _add_socket_file(self) -> trio.SocketListener | None:
        try:
            bound = await run_in_thread(listen_unix, self._path, socket.SOMAXCONN)
        except OSError as exc:
            self._is_disk_full = exc.errno in FULL_ERRNOS
            self._log.info("no socket file", path=str(self._path), reason=exc.strerror or str(exc))
            return None
        self._is_disk_full = False
        self._listeners.append(listener := trio.SocketListener(trio.socket.from_stdlib_socket(bound)))
        return listener

    def _start_accepting(self, nursery: trio.Nursery) -> None:
        super()._start_accepting(nursery)
        nursery.start_soon(self._retry_while_full)

    @trio.lowlevel.enable_ki_protection
    async def _retry_while_full(self) -> None:
        while self._is_disk_full:
            await trio.sleep(FULL_DISK_RETRY_S)
            if listener := await self._add_socket_file():
                await self._accept_from(listener)
