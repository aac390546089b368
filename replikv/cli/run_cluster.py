"""Creates the peer of ``replikv run`` from its arguments, the environment and the data directory, in that order."""

import argparse
import contextlib
from pathlib import Path
from typing import Any, Final

from replikv.cli.run_members import read_members
from replikv.cluster.cluster import Cluster
from replikv.cluster.environment import VARIABLES, variable, with_zone_from_env
from replikv.cluster.workers.local import is_local
from replikv.errors import ConfigurationError, StorageError
from replikv.project.directory import parse_path
from replikv.settings import Settings
from replikv.storage.base import Identity
from replikv.storage.filesystem import OsFileSystem
from replikv.storage.meta import META_NAME, read_meta

__all__ = ["FIRST_NODE_ID", "create_cluster"]

FIRST_NODE_ID: Final = "a"
"""The default node id in a single-member cluster."""

_ADDRESSES: Final = ("address", "listen", "members", "join")


def create_cluster(options: argparse.Namespace, settings: Settings) -> Cluster:
    """Return the peer that the command describes. Raises ConfigurationError."""
    arguments = {
        "node_id": options.node_id,
        "members": read_members(options.members) if options.members else None,
        "address": options.address,
        "listen": options.listen,
        "join": False if options.no_join else options.join or None,
        "data_dir": options.data_dir,
        "backup": options.backup,
        "settings": with_zone_from_env(settings),
        "no_auth": options.no_auth,
    }
    named = parse_path(text) if (text := variable("DATA_DIR")) else None
    data_dir: Path | None = options.data_dir or named
    is_member = data_dir is None or (named is not None and named.resolve() == data_dir.resolve())
    if not is_member and variable("BACKUP") and options.backup is None:
        raise ConfigurationError(
            "REPLIKV_BACKUP applies only to the peer in REPLIKV_DATA_DIR, because a peer in another directory could"
            " take the location over; pass --backup LOCATION if this peer should use it, or unset the variable"
        )
    identity = None
    if data_dir is not None:
        with contextlib.suppress(OSError, StorageError):  # reported when the peer opens the directory
            identity = read_meta(OsFileSystem(), data_dir)
    is_single_host = is_member if data_dir is None or identity is None else is_local(data_dir, identity)
    if is_single_host and not is_member and not any(arguments[name] for name in _ADDRESSES):
        _check_no_other_member(data_dir)
    if is_single_host and not _is_set(arguments, *_ADDRESSES):
        if data_dir is not None and identity is None and not _is_set(arguments, "node_id"):
            arguments["node_id"] = FIRST_NODE_ID
        return Cluster.from_env(**arguments)  # like the application's processes, with which it shares the secret
    return _from_env(arguments, identity) if is_member else _from_arguments(arguments)


def _check_no_other_member(data_dir: Path | None) -> None:
    """Raise ConfigurationError if variables would make ``from_env()`` misread a single-host cluster's directory."""
    if names := [f"REPLIKV_{name}" for name in VARIABLES if name not in ("DATA_DIR", "BACKUP") and variable(name)]:
        raise ConfigurationError(
            f"{data_dir} belongs to a single-host cluster, but the environment describes another member; unset"
            f" {', '.join(names)} for this command"
        )


def _is_set(arguments: dict[str, Any], *names: str) -> bool:
    return any(arguments[name] or variable(name.upper().removesuffix("_ID")) for name in names)


def _from_env(arguments: dict[str, Any], identity: Identity | None) -> Cluster:
    """Create the member that the variables describe. Unlike an application's, it may leave its identity to the disk."""
    if identity is None:
        if not _is_set(arguments, "node_id", "members", "join") and not variable("ADDRESS"):
            arguments["node_id"] = FIRST_NODE_ID
    else:
        if not _is_set(arguments, "node_id"):
            arguments["node_id"] = identity.node_id
        if not _is_set(arguments, "address", "members"):
            arguments["address"] = identity.address or None
    return Cluster.from_env(**arguments, workers=False)


def _from_arguments(arguments: dict[str, Any]) -> Cluster:
    """Create a peer that is separate from the member that the variables describe."""
    if arguments["join"] is None:
        arguments["join"] = bool(arguments["members"])
    is_alone = not arguments["members"] and not arguments["join"]
    if arguments["node_id"] is None and is_alone and not (arguments["data_dir"] / META_NAME).exists():
        arguments["node_id"] = FIRST_NODE_ID
    return Cluster(**arguments)
