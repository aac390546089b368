"""The server for a running peer's control socket.

Only the user who runs the peer can connect (see ``listener.py``). Per-client limits keep a slow or broken client from
affecting the peer.

Each worker serves a socket too, which is how a host's metrics are collected.
"""

import contextlib
import json
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import trio

from replikv.control.claims import Caller
from replikv.control.listener import Handshakes, listen
from replikv.control.operations import Operations, call
from replikv.control.protocol import LINE_BYTES_MAX, VERSION
from replikv.errors import ConfigurationError, ReplikvError, cli_message
from replikv.live_settings.attribution import Attribution, attributed
from replikv.process.forks import register_at_fork
from replikv.process.logs import get_logger
from replikv.process.threads import run_in_thread
from replikv.storage.filesystem import FULL_ERRNOS
from replikv.transport.connection import close_inherited
from replikv.transport.sending import NoSigpipeStream
from replikv.version import __version__

if TYPE_CHECKING:
    from replikv.cluster.cluster import Cluster

__all__ = ["serve_control"]

CLIENTS_MAX: Final = 64

CALLS_MAX: Final = 32
"""The maximum number of concurrent calls per client. Further calls wait."""

ACCEPT_RETRY_S: Final = 1.0
"""The delay before retrying after ``accept()`` fails."""

SEND_TIMEOUT_S: Final = 10.0
"""How long a client may take to read a response before its connection is closed."""

LARGE_LINE_BYTES: Final = 64 * 1024
"""Lines longer than this are parsed in a thread, because they would block the event loop for over a millisecond."""

RECEIVE_BYTES: Final = 64 * 1024

DISCONNECT_ERRORS: Final = (trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError)
"""The errors that indicate that a client has disconnected or stopped reading."""


@trio.lowlevel.enable_ki_protection
async def serve_control(
    cluster: Cluster, node_id: str, path: Path, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Serve clients until cancelled. ``task_status.started()`` is called once clients can connect.

    If the socket cannot be created, log a warning and let the peer run without it. On a full disk, keep trying.
    """
    log = get_logger("control")
    while True:
        try:
            listener, address = await run_in_thread(listen, path, CLIENTS_MAX)
            break
        except OSError as exc:
            log.warning("no control socket", path=str(path), reason=exc.strerror or str(exc))
            task_status.started()
            if exc.errno not in FULL_ERRNOS:
                return
        task_status = trio.TASK_STATUS_IGNORED
        await trio.sleep(ACCEPT_RETRY_S)
    accepting = trio.SocketListener(trio.socket.from_stdlib_socket(listener))
    sockets = _Sockets(accepting.socket)
    handshakes = None if address is None else Handshakes(address)
    clients: set[trio.SocketStream] = set()

    @trio.lowlevel.enable_ki_protection
    async def serve(stream: trio.SocketStream) -> None:
        sockets.open.add(stream.socket)
        try:
            if handshakes is None or await handshakes.admit(stream):
                clients.add(stream)
                await ClientConnection(cluster, node_id, stream).serve(refused=len(clients) > CLIENTS_MAX)
        finally:
            stream.socket.close()
            clients.discard(stream)
            sockets.open.remove(stream.socket)

    try:
        async with trio.open_nursery() as nursery:
            task_status.started()
            while True:
                try:
                    nursery.start_soon(serve, await accepting.accept())
                except OSError as exc:  # for example: too many open files
                    log.warning("no connection can be accepted", reason=exc.strerror or str(exc))
                    await trio.sleep(ACCEPT_RETRY_S)
    finally:
        accepting.socket.close()
        with contextlib.suppress(OSError):
            path.unlink()  # noqa: ASYNC240 - one system call


class _Sockets:
    """The server's open sockets.

    A forked child closes its inherited copies. Otherwise the child would keep the sockets open without serving them,
    and clients would hang.
    """

    def __init__(self, listening: trio.socket.SocketType) -> None:
        self.open = {listening}
        register_at_fork(self)

    def _after_fork_in_child(self) -> None:
        """Close the inherited sockets in a forked child."""
        for each in self.open:
            close_inherited(each)


class _LineReader:
    """A reader that splits a client's stream into lines."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self._stream = stream
        self._buffer = bytearray()

    async def next(self) -> bytes | None:
        """Return the next line, or None at EOF. Raise ConfigurationError if the line is too long."""
        buffer = self._buffer
        searched = 0
        while (end := buffer.find(b"\n", searched)) < 0:
            if len(buffer) > LINE_BYTES_MAX:
                raise ConfigurationError(f"the request is larger than {LINE_BYTES_MAX} bytes; split it")
            searched = len(buffer)
            received = await self._stream.receive_some(RECEIVE_BYTES)
            if not received:
                return None
            buffer += received
        line = bytes(buffer[:end])
        del buffer[: end + 1]
        return line


class ClientConnection:
    """A client connection that reads requests and runs each one in its own task."""

    def __init__(self, cluster: Cluster, node_id: str, stream: trio.SocketStream) -> None:
        self._cluster = cluster
        self._node_id = node_id
        self._stream = NoSigpipeStream(stream)
        self._requests = _LineReader(stream)
        self._sending = trio.Lock()
        self._call_limit = trio.Semaphore(CALLS_MAX)
        # Maps each call id to the call's cancel scope, and to what the call knows about its client.
        self._calls: dict[int, tuple[trio.CancelScope, Caller]] = {}

    async def serve(self, *, refused: bool) -> None:
        """Serve the client until it disconnects or violates the protocol."""
        async with self._stream, trio.open_nursery() as nursery:
            with contextlib.suppress(*DISCONNECT_ERRORS):
                try:
                    await self._send({"replikv-control": VERSION, "node": self._node_id, "release": __version__})
                    if refused:
                        raise ConfigurationError(f"this peer already has {CLIENTS_MAX} clients; disconnect one of them")
                    while (line := await self._requests.next()) is not None:
                        await self._start(line, nursery)
                except (ValueError, RecursionError) as exc:  # a ConfigurationError, or invalid JSON
                    reason = "the request is nested too deeply" if isinstance(exc, RecursionError) else str(exc)
                    await self._send({"id": None, "error": "ConfigurationError", "message": reason})
            self._record_disconnect()
            nursery.cancel_scope.cancel()

    def _record_disconnect(self) -> None:
        for _, caller in self._calls.values():
            caller.has_disconnected = True

    async def _start(self, line: bytes, nursery: trio.Nursery) -> None:
        request = json.loads(line) if len(line) < LARGE_LINE_BYTES else await run_in_thread(json.loads, line)
        call_id = request.get("id") if type(request) is dict else None
        if type(call_id) is not int:
            raise ConfigurationError('a request must be a JSON object with an integer "id"')
        if request.get("cancel"):
            if call_id in self._calls:
                scope, caller = self._calls[call_id]
                caller.has_cancelled = True
                scope.cancel()
            return
        if call_id in self._calls:
            raise ConfigurationError(f"call {call_id} is still running; give each call a unique id")
        await self._call_limit.acquire()
        self._calls[call_id] = trio.CancelScope(), Caller()
        nursery.start_soon(self._run, call_id, request, nursery.cancel_scope)

    @trio.lowlevel.enable_ki_protection
    async def _run(self, call_id: int, request: dict[str, Any], connection: trio.CancelScope) -> None:
        """Run a call and send its response. A client that does not read its responses is disconnected."""

        async def send(item: object) -> None:
            await self._send({"id": call_id, "item": item})

        answer: dict[str, Any] = {"result": None}
        scope, caller = self._calls[call_id]
        try:
            origin = Attribution(request.get("author"), request.get("via", "cli"), request.get("comment"))
            with scope, attributed(origin):
                operations = Operations(self._cluster, send, caller)
                answer["result"] = await call(operations, request.get("call"), request.get("arguments", {}))
        except DISCONNECT_ERRORS:
            connection.cancel()
        except (ReplikvError, KeyError, trio.WouldBlock) as exc:
            answer = {"error": type(exc).__name__, "message": str(exc)}
            if cli_message(exc) != str(exc):
                answer["cli_message"] = cli_message(exc)
        except Exception as exc:
            get_logger("control").exception("a call has failed", exc_info=exc, call=request.get("call"))
            answer = {"error": type(exc).__name__, "message": str(exc)}
        finally:
            del self._calls[call_id]
            self._call_limit.release()
        try:
            await self._send({"id": call_id} | answer)
        except DISCONNECT_ERRORS:
            connection.cancel()

    async def _send(self, answer: dict[str, Any]) -> None:
        data = json.dumps(answer, ensure_ascii=False).encode(errors="surrogatepass") + b"\n"
        async with self._sending:
            with trio.fail_after(SEND_TIMEOUT_S):
                try:
                    await self._stream.send_all(data)
                except trio.BrokenResourceError:
                    self._record_disconnect()
                    raise
