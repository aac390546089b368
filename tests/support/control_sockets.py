"""Stand-ins for a peer's control socket. They use an address file and loopback TCP, which work on every system."""

import contextlib
import json
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from replikv.control.client import open_connection
from replikv.storage.socket_files import HOST, LoopbackAddress, random_field

CONNECT_TIMEOUT_S = 60.0

Message = dict[str, Any]


def write_address_file(path: Path, listener: socket.socket) -> LoopbackAddress:
    """Direct clients of the control socket at ``path`` to a bound TCP socket."""
    address = LoopbackAddress(listener.getsockname()[1], random_field())
    path.write_bytes(address.encode(path))
    return address


@contextlib.contextmanager
def control_proxy(
    path: Path,
    peer_socket: Path,
    on_request: Callable[[Message], object],
    on_answer: Callable[[Message, Message], object] = lambda _request, _answer: None,
) -> Iterator[str]:
    """Relay calls from ``path`` to a peer, letting callbacks modify each request and answer. Yield the path."""

    class Relay(socketserver.StreamRequestHandler):
        def authenticate(self) -> None:
            self.wfile.write(address.challenge(self.rfile.readline().strip(), random_field()))
            self.rfile.readline()

        def handle(self) -> None:
            with open_connection(peer_socket, CONNECT_TIMEOUT_S) as peer, peer.makefile("rb") as answers:
                self.authenticate()
                self.wfile.write(answers.readline())
                for request in map(json.loads, self.rfile):
                    on_request(request)
                    peer.sendall(json.dumps(request).encode() + b"\n")
                    answer = json.loads(answers.readline())
                    on_answer(request, answer)
                    self.wfile.write(json.dumps(answer).encode() + b"\n")

    with socketserver.ThreadingTCPServer((HOST, 0), Relay) as server:
        address = write_address_file(path, server.socket)
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield str(path)
        finally:
            server.shutdown()
            path.unlink()
