"""The control socket protocol: JSON lines over a stream socket, as described in ``docs/format.md``.

The peer first sends a line with the protocol version and its release. Each request is a line with an ``id``, the name
of a ``call`` and its ``arguments``. Each response carries its request's ``id`` and one of the following:

- ``item``: one result of a streaming call; more responses follow.
- ``result``: the call completed.
- ``error``: the call failed. This is the exception's class name, and ``message`` is its text.

A line with an ``id`` and ``"cancel": true`` cancels a long-running call, such as a watch or a held lock.
"""

from pathlib import Path
from typing import Any, Final

from replikv.storage.socket_files import short_path, unix_socket

__all__ = [
    "LEASES_MAX",
    "LINE_BYTES_MAX",
    "RELEASE_PROBE",
    "VERSION",
    "control_path",
    "probe_refusal",
    "short_path",
    "startup_path",
    "unix_socket",
    "worker_sockets",
]

VERSION: Final = 1

LINE_BYTES_MAX: Final = 8 * 1024 * 1024
"""The maximum line length. A 1 MiB value can take up to 6 MiB as JSON."""

LEASES_MAX: Final = 1000
"""The maximum number of IDs in one ``leases`` call."""

RELEASE_PROBE: Final = {"id": 0, "call": "services", "arguments": {"prefix": "no such scope/"}}
"""The first request to a peer whose greeting names no ``release``, which is true of 0.7.0 and all earlier ones.

Of those, only 0.7.0 is supported, and only it knows this call. The others would fail in ways that a client cannot
detect, for example by not masking a secret.
"""


def probe_refusal(path: Path, answer: dict[str, Any]) -> str | None:
    """Return why a peer that gave this answer to ``RELEASE_PROBE`` cannot be used, or None if it can."""
    if answer.get("error") != "ConfigurationError":
        return None
    if answer["id"] is None:  # the peer refused the whole connection
        return str(answer["message"])
    return (
        f"the peer at {path} runs a release of replikv before 0.7.0, which this one does not support; use the same"
        " release as that peer, or upgrade the peer"
    )


def control_path(data_dir: Path | None, setting: str) -> Path | None:
    """Resolve ``Settings.control_socket`` to a path. Return None if the peer has no control socket."""
    if not setting:
        return None
    path = Path(setting) if data_dir is None else data_dir.absolute() / setting
    return path if path.is_absolute() else None


def worker_sockets(data_dir: Path) -> list[Path]:
    """Return the control sockets of a directory's workers, including any that a killed worker left behind."""
    return sorted((data_dir / "workers").glob("[1-9]*/control.sock"))


def startup_path(path: Path) -> Path:
    """Return the socket that stands in for the control socket at ``path`` during a slow start, to explain the delay.

    It has its own name because programs wait for the control socket to find out that the cluster is open.
    """
    return path.with_name(path.name + ".tmp")
