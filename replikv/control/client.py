"""A client of the control socket, for programs that wait for each answer."""

from __future__ import annotations

import contextlib
import json
import socket
from collections.abc import Generator
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

import replikv.errors
from replikv.control.protocol import VERSION, short_path
from replikv.errors import ConfigurationError, ReplikvError, UnavailableError, with_cli_message
from replikv.process.sigpipe import NO_SIGNAL

__all__ = ["ControlClient", "HeldError", "NoPeerError", "socket_of"]

ANSWER_TIMEOUT_S: Final = 30.0
"""How long an answer may take. The peer itself answers within ``Settings.request_timeout_s``."""

GREETING_TIMEOUT_S: Final = 10.0
"""How long the greeting may take. The peer sends it at once."""


class NoPeerError(UnavailableError):
    """No peer listens, or it has ended the connection, or it does not answer.

    A change that was under way then may have been applied.
    """


class HeldError(ReplikvError):
    """Somebody else holds what the call should not wait for."""


class ControlClient:
    """A connection to the peer that runs in a data directory.

    ::

        with ControlClient(Path("state/a/control.sock")) as peer:
            peer.call("put", key="flags/dark-mode", value=True)
            for change in peer.items("watch", prefix="flags/"):
                ...

    Raises NoPeerError if no peer listens. ``answer_s`` is how long an answer may take.
    """

    def __init__(self, path: Path, *, answer_s: float = ANSWER_TIMEOUT_S) -> None:
        self._answer_s = answer_s
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.settimeout(min(self._answer_s, GREETING_TIMEOUT_S))
        self._id = 0
        try:
            with short_path(path) as address:
                self._socket.connect(address)
            self._file = self._socket.makefile("rb")
            greeting = self._receive()
        except NoPeerError:
            self._socket.close()
            raise
        except OSError as exc:
            self._socket.close()
            raise _unreachable(path, exc) from exc
        if greeting.get("replikv-control") != VERSION:
            raise ConfigurationError(
                f"the peer at {path} speaks version {greeting.get('replikv-control')} of the protocol, and this command"
                f" version {VERSION}: use the replikv that runs the peer"
            )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with contextlib.suppress(OSError):  # the peer has ended the connection
            self._socket.shutdown(socket.SHUT_RDWR)  # a thread that reads would block close()
        self._file.close()
        self._socket.close()

    def fileno(self) -> int:
        """The file descriptor of the connection."""
        return self._socket.fileno()

    def call(self, name: str, /, **arguments: Any) -> Any:
        """Run a call, and return its result. Raises the error of the peer, as a class of ``replikv``."""
        items = self.items(name, **arguments)
        self._socket.settimeout(self._answer_s)
        while True:
            try:
                next(items)
            except StopIteration as stop:
                return stop.value

    def items(self, name: str, /, **arguments: Any) -> Generator[Any, None, Any]:
        """Run a call that has several items, and return its result as a generator does.

        It may last: close the generator or the client to end it.
        """
        self._socket.settimeout(None)
        self._id += 1
        request = {"id": self._id, "call": name, "arguments": arguments}
        with contextlib.suppress(ConnectionError):  # the peer has ended the connection: the answer says why
            self._send(request)
        return self._answers(self._id)

    def end(self) -> None:
        """End the last call of ``items``, from any thread. Its items end when the peer has ended the call."""
        with contextlib.suppress(OSError):  # the peer has ended: so has the call
            self._cancel(self._id)

    def _cancel(self, call_id: int) -> None:
        self._send({"id": call_id, "cancel": True})

    def _send(self, request: dict[str, Any]) -> None:
        self._socket.sendall(json.dumps(request, ensure_ascii=False).encode(errors="surrogatepass") + b"\n", NO_SIGNAL)

    def _answers(self, call_id: int) -> Generator[Any, None, Any]:
        ended = False
        try:
            while True:
                answer = self._receive()
                if answer.get("id") not in (call_id, None):
                    continue  # of a call that was cancelled
                if "item" in answer:
                    yield answer["item"]
                    continue
                ended = True
                if "error" in answer:
                    raise _error(answer["error"], answer["message"], answer.get("cli_message"))
                return answer["result"]
        finally:
            if not ended:
                with contextlib.suppress(OSError):
                    self._cancel(call_id)

    def _receive(self) -> dict[str, Any]:
        try:
            line = self._file.readline()
        except TimeoutError as exc:
            raise NoPeerError(
                f"the peer has not answered for {self._socket.gettimeout():g} s: its process is paused, or its event"
                " loop is blocked"
            ) from exc
        except ConnectionError:
            line = b""
        if not line:
            raise NoPeerError("the peer has ended the connection: it has stopped, or is about to")
        answer: dict[str, Any] = json.loads(line)
        return answer


def _error(name: str, message: str, for_cli: str | None) -> Exception:
    kind = getattr(replikv.errors, name, None)
    if kind is None:
        return {"KeyError": KeyError, "WouldBlock": HeldError}.get(name, ReplikvError)(message)
    error: ReplikvError = kind.__new__(kind, message)  # some classes take more arguments, which only programs need
    error.args = (message,)
    return with_cli_message(error, for_cli)


def socket_of(data_dir: Path) -> Path:
    """The socket of the peer that runs in a directory. A path that is a socket is returned as it is."""
    with contextlib.suppress(OSError):  # another user's directory: connecting says so
        if data_dir.is_socket():
            return data_dir
    return data_dir / "control.sock"


def _unreachable(path: Path, reason: Exception) -> ReplikvError:
    if isinstance(reason, PermissionError):
        return ConfigurationError(f"cannot use {path}: only the user who runs the peer can connect to it, and root")
    detail = getattr(reason, "strerror", None) or reason
    return NoPeerError(f"no peer listens at {path} ({detail}): start it, or name the data_dir of one that runs")
