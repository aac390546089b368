"""A blocking client for the control socket."""

import contextlib
import getpass
import json
import os
import socket
import time
from collections.abc import Generator
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

import replikv.errors
from replikv.control.protocol import RELEASE_PROBE, VERSION, probe_refusal
from replikv.errors import ConfigurationError, ReplikvError, UnavailableError, with_cli_message
from replikv.process.sigpipe import NO_SIGNAL
from replikv.storage.socket_files import open_connection
from replikv.storage.volumes import free_bytes, is_out_of_inodes

__all__ = ["ControlClient", "HeldError", "NoPeerError", "open_connection", "socket_of"]

ANSWER_TIMEOUT_S: Final = 30.0
"""The timeout for a response. A healthy peer responds within ``Settings.request_timeout_s``."""

SOCKET_SPACE_BYTES: Final = 512 * 1024
"""The free space below which XFS may refuse to create a file."""

GREETING_TIMEOUT_S: Final = 10.0
"""The timeout for the peer's first line, which it sends immediately after accepting a connection."""


class NoPeerError(UnavailableError):
    """No peer is listening, or the peer closed the connection or is not responding.

    A write that was in progress may still have been applied.
    """


class HeldError(ReplikvError):
    """The lock or leadership is held by someone else, and the caller chose not to wait."""


class ControlClient:
    """A connection to the peer running in a data directory.

    ::

        with ControlClient(Path("state/a/control.sock")) as peer:
            peer.call("put", key="flags/dark-mode", value=True)
            for change in peer.items("watch", prefix="flags/"):
                ...

    Calls block, and raise replikv's usual exceptions. NoPeerError, an UnavailableError, means that no peer is
    listening, or that :meth:`call` got no response within ``answer_s`` (30 seconds by default). Connecting to a peer
    of a release before 0.7.0 raises ConfigurationError. After ``deadline``, a value of ``time.monotonic()``, waiting
    for any response raises NoPeerError, even in :meth:`items`.
    """

    def __init__(self, path: Path, *, answer_s: float = ANSWER_TIMEOUT_S, deadline: float | None = None) -> None:
        self.path = path
        self._answer_s = answer_s
        self._deadline = deadline
        self._id = 0
        self.attribute()
        timeout_s = min(answer_s, GREETING_TIMEOUT_S)
        try:
            self._socket = open_connection(path, timeout_s)
        except TimeoutError as exc:
            raise _not_responding(timeout_s) from exc
        except OSError as exc:
            raise _unreachable(path, exc) from exc
        self._file = self._socket.makefile("rb")
        try:
            self._check_peer()
        except BaseException:
            self._file.close()
            self._socket.close()
            raise

    def _check_peer(self) -> None:
        greeting = self._receive()
        if greeting.get("replikv-control") != VERSION:
            raise ConfigurationError(
                f"the peer at {self.path} uses protocol version {greeting.get('replikv-control')}, but this command"
                f" uses version {VERSION}; use the same replikv release as the peer"
            )
        if "release" not in greeting:
            with contextlib.suppress(ConnectionError):  # the peer closed the connection; its response explains why
                self._send(RELEASE_PROBE)
            while "item" in (answer := self._receive()):
                pass
            if reason := probe_refusal(self.path, answer):
                raise ConfigurationError(reason)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with contextlib.suppress(OSError):  # the peer has already closed the connection
            self._socket.shutdown(socket.SHUT_RDWR)  # otherwise a thread blocked in a read would block close()
        self._file.close()
        self._socket.close()

    def fileno(self) -> int:
        """Return the connection's file descriptor."""
        return self._socket.fileno()

    def attribute(self, author: str | None = None, via: str = "cli", comment: str | None = None) -> None:
        """Set what the history of settings records about later calls. The default author is ``user@host``."""
        self._origin = {"author": author or _os_user(), "via": via, "comment": comment}

    def call(self, name: str, /, **arguments: Any) -> Any:
        """Make a call and return its result. Errors from the peer are re-raised as ``replikv`` exceptions."""
        items = self.items(name, **arguments)
        self._socket.settimeout(self._answer_s)
        while True:
            try:
                next(items)
            except StopIteration as stop:
                return stop.value

    def items(self, name: str, /, **arguments: Any) -> Generator[Any, None, Any]:
        """Make a streaming call, and return a generator that yields its items and returns its result.

        The call may run indefinitely. Close the generator or the client to cancel it.
        """
        self._socket.settimeout(None)
        self._id += 1
        request = {"id": self._id, "call": name, "arguments": arguments} | self._origin
        with contextlib.suppress(ConnectionError):  # the peer closed the connection; its response explains why
            self._send(request)
        return self._answers(self._id)

    def end(self) -> None:
        """Cancel the most recent ``items`` call. This method is thread-safe.

        The generator finishes once the peer has completed the cancellation.
        """
        with contextlib.suppress(OSError):  # if the peer has stopped, the call is already over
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
                    continue  # a late response to a cancelled call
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
        if self._deadline is not None:
            if (left_s := self._deadline - time.monotonic()) <= 0:
                raise NoPeerError("the peer did not respond before the deadline")
            self._socket.settimeout(min(left_s, self._socket.gettimeout() or left_s))
        try:
            line = self._file.readline()
        except TimeoutError as exc:
            raise _not_responding(self._socket.gettimeout()) from exc
        except ConnectionError, ValueError:  # ValueError if another thread closed the client between two reads
            line = b""
        if not line:
            raise NoPeerError("the peer closed the connection; it has stopped or is shutting down")
        answer: dict[str, Any] = json.loads(line)
        return answer


def _os_user() -> str:
    try:
        user = getpass.getuser()
    except ImportError, KeyError, OSError:  # a container may run with a user ID that has no name
        user = str(getattr(os, "getuid", lambda: "unknown")())
    if (invoker := os.environ.get("SUDO_USER")) and invoker != user:  # only the peer's user can use the socket
        user = f"{invoker} as {user}"
    return f"{user:.99}@{socket.gethostname():.100}"


def _error(name: str, message: str, for_cli: str | None) -> Exception:
    kind = getattr(replikv.errors, name, None)
    if kind is None:
        return {"KeyError": KeyError, "WouldBlock": HeldError}.get(name, ReplikvError)(message)
    error: ReplikvError = kind.__new__(kind, message)  # skip __init__, whose extra arguments the CLI does not need
    error.args = (message,)
    return with_cli_message(error, for_cli)


def socket_of(data_dir: Path) -> Path:
    """Return the control socket path for a data directory. A control socket's own path is returned unchanged."""
    with contextlib.suppress(OSError):  # the directory belongs to another user; connect() will report that
        if data_dir.is_socket() or data_dir.is_file():
            return data_dir
    return data_dir / "control.sock"


def _not_responding(timeout_s: float | None) -> NoPeerError:
    return NoPeerError(
        f"the peer has not responded for {timeout_s:g} s: its process is paused, or its event loop is blocked"
    )


def _unreachable(path: Path, reason: Exception) -> ReplikvError:
    if isinstance(reason, PermissionError):
        return ConfigurationError(f"cannot use {path}: only root and the user who runs the peer can connect to it")
    detail = getattr(reason, "strerror", None) or reason
    if is_out_of_inodes(path.parent):
        problem, remedy = "has no inodes left", "delete some files"
    elif (free := free_bytes(path.parent)) is not None and free < SOCKET_SPACE_BYTES:
        problem, remedy = "is full", "free some space"
    else:
        return NoPeerError(f"no peer is listening at {path} ({detail}); start it, or specify a running peer's data_dir")
    return NoPeerError(
        f"no peer is listening at {path} ({detail}), and that disk {problem}, which can keep a running peer from"
        f" creating the socket; {remedy}, and start the peer if it is not running"
    )
