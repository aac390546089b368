"""Reads the arguments of ``Cluster.from_env()`` from environment variables."""

import contextlib
import dataclasses
import difflib
import hashlib
import os
import re
import socket
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from replikv.cluster.config import check_node_id, host_and_port
from replikv.errors import ConfigurationError
from replikv.process.logs import get_logger
from replikv.process.variables import parse_boolean
from replikv.project.directory import LOCAL_NODE_DIR, STATE_DIR, holds_data, parse_path, state_dir
from replikv.project.sandbox import current_sandbox, read_variable
from replikv.settings import ZONE_BYTES_MAX, Settings
from replikv.storage.locations import BackupLocation
from replikv.transport.base import Transport

__all__ = [
    "arguments_from_env",
    "blank_variables",
    "boolean_variable",
    "can_create",
    "has_data_dir",
    "is_sandboxed",
    "jobs_variable",
    "variable",
    "with_zone_from_env",
]

PREFIX: Final = "REPLIKV_"

current_sandbox()  # under unittest, open it now, so that it also covers the processes that tests start


def variable(name: str) -> str:
    """Return the text of the variable with this name after ``REPLIKV_``, or an empty string if it is unset or blank."""
    return (read_variable(PREFIX + name) or "").strip()


def boolean_variable(name: str) -> bool | None:
    """Like :func:`variable`, but return true, false or None. Raises ConfigurationError."""
    try:
        return _boolean(text) if (text := variable(name)) else None
    except ConfigurationError as exc:
        raise ConfigurationError(f"{PREFIX}{name}: {exc}") from None


def blank_variables(**given: object) -> tuple[str, ...]:
    """Return the variables for these arguments that are set but list nothing, unless the argument overrides them."""
    return tuple(
        PREFIX + name
        for name, (argument, _) in VARIABLES.items()
        if argument in given and given[argument] is None
        if (text := read_variable(PREFIX + name)) is not None and not text.replace(",", " ").strip()
    )


def _node_id(text: str) -> str:
    check_node_id(text)
    return text


def _unbracketed(text: str) -> str:
    """Strip brackets from an IPv4 address, so that a manifest can use ``[$(POD_IP)]:7001`` for both IP versions."""
    return re.sub(r"^\[([0-9]+(?:\.[0-9]+){3})\]:", r"\1:", text)


def _address(text: str, transport: Transport | None, *, listening: bool = False) -> str:
    text = _unbracketed(text)
    host_and_port(text, transport, listening=listening)
    return text


def _members(text: str, transport: Transport | None) -> dict[str, str]:
    members: dict[str, str] = {}
    for member in text.replace(",", " ").split():
        name, equals, address = member.partition("=")
        if not equals:
            raise ConfigurationError(f"{member!r} has no node id; use the form a=10.0.0.1:7001,b=10.0.0.2:7001")
        if name in members:
            raise ConfigurationError(f"{name!r} is listed twice")
        members[_node_id(name)] = _address(address, transport)
    return members


def _boolean(text: str) -> bool:
    if (truth := parse_boolean(text)) is None:
        raise ConfigurationError(f"{text!r} is neither true nor false")
    return truth


def _join(text: str, transport: Transport | None) -> list[str] | bool:
    if (truth := parse_boolean(text)) is not None:
        return truth
    return [_address(address, transport) for address in text.replace(",", " ").split()]


def _expect(text: str) -> int:
    if not text.isdecimal():
        raise ConfigurationError(f"{text!r} is not a valid number of processes")
    return int(text)


def has_data_dir(given: object) -> bool:
    """Return whether a data directory was set, by argument or by environment variable."""
    return given is not None or bool(variable("DATA_DIR"))


def can_create(directory: Path) -> bool:
    """Return whether this process can write to the directory, creating it if necessary."""
    return os.access(next(path for path in (directory, *directory.parents) if os.path.exists(path)), os.W_OK)


def _directory(text: str) -> Path:
    path = parse_path(text)
    if os.path.isfile(path):
        raise ConfigurationError(f"{text!r} is a file, not a directory")
    if text.startswith(("'", '"')) and path == Path(text):
        reason = (
            f"the quotes in {PREFIX}DATA_DIR are part of the path, so the data is in {path.absolute()}; stop the peer,"
            " move the data to the directory that you meant, and remove the quotes"
        )
        get_logger("startup").warning("data directory has quotes in its name", reason=reason)
    return path


def _backup(text: str) -> BackupLocation:
    if text.lower() in ("false", "0", "no", "none", "off") and not holds_data(Path(text)):
        raise ConfigurationError(
            f"{text!r} would be the name of a directory; to run without backups, unset this variable and set"
            f" {PREFIX}WITHOUT_BACKUP=true"
        )
    return BackupLocation(text)


VARIABLES: Final[Mapping[str, tuple[str, Callable[..., object]]]] = {
    "NODE": ("node_id", _node_id),
    "MEMBERS": ("members", _members),
    "JOIN": ("join", _join),
    "EXPECT": ("expect", _expect),
    "LEARNER": ("learner", _boolean),
    "ADDRESS": ("address", _address),
    "LISTEN": ("listen", partial(_address, listening=True)),
    "DATA_DIR": ("data_dir", _directory),
    "EPHEMERAL": ("ephemeral", _boolean),
    "BACKUP": ("backup", _backup),
}
"""Maps each environment variable (without the ``REPLIKV_`` prefix) to the Cluster argument that it sets and the
function that parses it. REPLIKV_SECRET, REPLIKV_NO_AUTH, REPLIKV_JOBS and the TLS variables are not listed, because
they apply to every Cluster. Nor is REPLIKV_ZONE, which sets a field of ``settings``, nor are REPLIKV_SINGLE_HOST
and REPLIKV_WITHOUT_BACKUP, which only permit what ``safeguards.py`` would refuse."""


def with_zone_from_env(settings: Settings) -> Settings:
    """Return the settings with their zone taken from REPLIKV_ZONE, unless they already have one.

    The variable often holds the name of a Kubernetes node, which can be longer than a zone. Such a name is truncated
    and ends in a hash, so that different nodes remain different zones.
    """
    name = os.fsencode(variable("ZONE"))
    if settings.zone or not name:
        return settings
    zone = name.decode(errors="ignore")
    if len(name) > ZONE_BYTES_MAX or zone.encode() != name:
        suffix = "-" + hashlib.sha256(name).hexdigest()[:16]
        zone = name[: ZONE_BYTES_MAX - len(suffix)].decode(errors="ignore") + suffix
    return dataclasses.replace(settings, zone=zone)


@contextlib.contextmanager
def arguments_from_env(transport: Transport | None, **given: Any) -> Iterator[dict[str, Any]]:
    """Yield the arguments for a Cluster. Explicit values override environment variables, which override defaults.

    Raises ConfigurationError. If the ``with`` block raises a ConfigurationError, the environment variables that were
    used are appended to its message.
    """
    _check_spelling(given)
    jobs_variable()  # report an invalid value now, rather than at startup
    arguments, origins = dict(given), []
    for name, (argument, read) in VARIABLES.items():
        if arguments[argument] is None and (text := variable(name)):
            has_addresses = name in ("MEMBERS", "JOIN", "ADDRESS", "LISTEN")
            try:
                arguments[argument] = read(text, transport) if has_addresses else read(text)
            except ConfigurationError as exc:
                has_login = has_addresses and "@" in text
                form = "host:port" if transport is None else f"valid for {type(transport).__name__}"
                reason = f"an address must be {form}, without a user name or a password" if has_login else exc
                raise ConfigurationError(f"{PREFIX}{name}: {reason}") from None
            origins.append(f"{argument} is {PREFIX}{name}")
    _add_defaults(arguments)
    if isinstance(settings := given["settings"], Settings | None):  # Cluster rejects any other type
        arguments["settings"] = with_zone_from_env(settings or Settings())
    try:
        yield arguments
    except ConfigurationError as exc:
        if not origins:
            raise
        raise ConfigurationError(f"{exc} ({', '.join(origins)})") from None


def is_sandboxed(data_dir: Path | None) -> bool:
    """Return whether this is the temporary directory that replaces the project's data during a test run."""
    sandbox = current_sandbox()
    return sandbox is not None and data_dir is not None and data_dir.is_relative_to(sandbox.directory)


def jobs_variable() -> bool | None:
    """Return the value of REPLIKV_JOBS, or None if it is not set. Raises ConfigurationError."""
    return boolean_variable("JOBS")


def _default_state_dir() -> Path:
    """Return the project's ``.replikv``. Warn if it is new, although a parent directory has one."""
    state, sandbox = state_dir(), current_sandbox()
    if not os.path.exists(state) and not is_sandboxed(state):
        above = next((p / STATE_DIR for p in state.parents if os.path.isdir(p / STATE_DIR)), None)
        if above is not None and not (sandbox and sandbox.covers(above.parent)):
            get_logger("startup").warning(
                "data directory of another project ignored",
                reason=f"{above} belongs to another user or lies outside this project, so this process uses a separate"
                f" cluster in {state}; set {PREFIX}DATA_DIR to choose",
            )
    return state


def _add_defaults(arguments: dict[str, Any]) -> None:
    members = arguments["members"]
    if arguments["join"] is None:
        arguments["join"] = bool(members)
    arguments["learner"] = bool(arguments["learner"])
    name = LOCAL_NODE_DIR
    if members or any(arguments[argument] for argument in ("join", "address", "listen")):
        name = arguments["node_id"] = arguments["node_id"] or socket.gethostname()
        if arguments["address"] is None and name not in (members or ()):
            names = f" ({', '.join(members)})" if members else ""
            raise ConfigurationError(
                f"the node {name!r} has no address; set {PREFIX}ADDRESS to one that other hosts can reach, or"
                f" {PREFIX}NODE to one of the names in {PREFIX}MEMBERS{names}"
            )
    if arguments["data_dir"] is None:
        arguments["data_dir"] = _default_state_dir() / quote(name, safe="")


def _check_spelling(given: Mapping[str, Any]) -> None:
    """Raise ConfigurationError if the name of a ``REPLIKV_`` environment variable looks misspelled.

    Ignoring the typo could make each host form its own cluster, or run without a secret.
    """
    known = {name: argument for name, (argument, _) in VARIABLES.items()} | {"SECRET": "secret", "JOBS": "", "ZONE": ""}
    for found in os.environ:
        name = found.removeprefix(PREFIX)
        if name != found and name not in known:
            # LEARNER is too close to names that applications use, such as REPLIKV_LEADER.
            for meant in difflib.get_close_matches(name, known.keys() - {"LEARNER"}, n=1, cutoff=0.7):
                if read_variable(PREFIX + meant) is None and given.get(known[meant]) is None:
                    raise ConfigurationError(f"{found} is not a replikv variable; did you mean {PREFIX}{meant}?")
