"""Keeps a ``from_env()`` cluster from starting empty, or apart from its other hosts, because a variable is missing.

The checks run when the peer starts, before it writes anything. Importing the application is therefore never refused,
and workers that start together on a new directory all get the same answer.
"""

import ipaddress
import os
from pathlib import Path

from replikv.cluster.config import ClusterConfig, host_and_port
from replikv.errors import ConfigurationError
from replikv.process.logs import get_logger
from replikv.process.sessions import is_pod_process, is_systemd_service
from replikv.storage.meta import META_NAME
from replikv.transport.memory import MemoryTransport

__all__ = ["check_start"]


def check_start(config: ClusterConfig, data_dir: Path | None) -> None:
    """Raise ConfigurationError if starting this peer would probably lose data or split a cluster. Blocks."""
    is_new, blank = not _is_used(data_dir), _blank_variable(config)
    if blank and is_new:
        raise ConfigurationError(blank)
    # This applies to a used directory too, because that may have been copied into the image.
    if not (config.address or config.members or config.allows_single_host) and is_pod_process():
        raise ConfigurationError(
            "this Kubernetes pod has no address, so each replica would run a separate cluster with its own settings and"
            " locks; set REPLIKV_MEMBERS, or REPLIKV_ADDRESS and REPLIKV_JOIN, as in docs/kubernetes.md or, if there is"
            " only ever one pod, set REPLIKV_SINGLE_HOST=true and keep REPLIKV_DATA_DIR on a persistent volume"
        )
    if blank:
        get_logger("startup").warning("blank variable ignored", reason=blank)
    if is_new and config.backup is None:
        _check_durability(config, data_dir)


def _is_used(data_dir: Path | None) -> bool:
    """Return whether a peer has opened the directory. If it is unreadable, opening it reports that."""
    if data_dir is None:
        return False
    try:
        return not {META_NAME, "wal"}.isdisjoint(os.listdir(data_dir))  # a rejoining peer has no identity
    except OSError as exc:
        return isinstance(exc, PermissionError) and os.path.exists(data_dir)


def _blank_variable(config: ClusterConfig) -> str:
    """Describe a variable that a template has probably left blank, if the default takes its place."""
    for name in config.blank_variables:
        if name == "REPLIKV_DATA_DIR":
            return (
                f"{name} is set but blank, which selects the default directory; set it to a directory that outlives"
                " your releases, or unset it"
            )
        if not (config.members or config.join or config.allows_single_host):
            return (
                f"{name} is set but blank, so this host forms a cluster of its own; give the variable a value or, if"
                " one host is intended, unset it or set REPLIKV_SINGLE_HOST=true"
            )
    return ""


def _check_durability(config: ClusterConfig, data_dir: Path | None) -> None:
    """Check a peer that has neither data nor a backup location."""
    if config.is_ephemeral:
        if config.expect is not None and not config.allows_no_backup:
            raise ConfigurationError(
                "this cluster's members are ephemeral and it has no backup location, so all its data would be lost"
                " when the last pod stops; set REPLIKV_BACKUP to a bucket or a shared directory or, to accept that"
                " loss, set REPLIKV_WITHOUT_BACKUP=true (backup=False)"
            )
    elif config.has_default_dir and (config.may_bootstrap or config.expect) and (sign := _sign_of_deployment(config)):
        raise ConfigurationError(
            f"{sign}, and would create a cluster in the default directory {data_dir}, which the next deploy may leave"
            " behind; set REPLIKV_DATA_DIR to a directory that outlives your releases, and move this host's directory"
            " there from an earlier release's .replikv, if it has one"
        )


def _sign_of_deployment(config: ClusterConfig) -> str:
    """Say why this is not a developer's cluster, or return an empty string."""
    if not isinstance(config.transport, MemoryTransport):
        for address in filter(None, (config.own_address, *(config.members or {}).values())):
            if (parsed := host_and_port(address, config.transport)) and not _is_loopback(parsed.host):
                return f"this peer is configured with the address {address}"
    return "this process is part of a systemd service" if is_systemd_service() else ""


def _is_loopback(host: str) -> bool:
    """Decide without a lookup, because Debian resolves a real host's own name to loopback."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower().rstrip(".").rpartition(".")[2] == "localhost"
