"""Derives the configuration of every peer that a cluster runs besides, or instead of, the one that it describes.

Each variant names only the fields that it changes, so a new field of ClusterConfig carries over to all of them. If the
field describes one particular member rather than the cluster or the application, add it to ``_MEMBER_DEFAULTS``.
"""

import copy
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from replikv.cluster.config import ClusterConfig
from replikv.cluster.machines import copy_machine
from replikv.errors import ConfigurationError
from replikv.transport.base import Transport
from replikv.transport.tcp import TcpTransport, adapt_to_single_host

__all__ = ["for_host", "for_isolation", "for_learner", "for_sandbox", "for_single_host"]

_MEMBER_DEFAULTS: Final[dict[str, Any]] = {
    "members": None,
    "address": None,
    "listen": None,
    "join": (),
    "expect": None,
    "learner": False,
    "data_dir": None,
    "ephemeral": None,
    "backup": None,
    "workers": False,
    "single_host": False,
    "has_default_name": False,
    "has_default_dir": False,
}
"""The defaults of the fields that place a member in its cluster and locate its data. No other peer may inherit them."""


def for_single_host(config: ClusterConfig, node_id: str, address: str, secret: str) -> ClusterConfig:
    """Fill in the arguments that a single-host cluster omits. A custom transport keeps its own secret."""
    if config.secret is None and config.transport is None:
        config = replace(config, secret=secret, has_generated_secret=True)
    address = config.address or address
    listen = config.listen or address  # overrides a listen address that an earlier configuration has stored
    node_id = config.node_id or node_id
    return replace(config, node_id=node_id, address=address, listen=listen, no_auth=None)


def for_host(config: ClusterConfig, data_dir: Path | None) -> ClusterConfig:
    """Return the configuration of the peer that a host's workers share. It has its own transport and state machine."""
    transport = _copy_transport(config)
    machine = copy_machine(config.machine)
    # The worker has already applied everything that these three flags stand for.
    explicit = replace(config, workers=False, from_env=False, single_host=False)
    return replace(explicit, data_dir=data_dir, transport=transport, machine=machine)


def for_learner(
    config: ClusterConfig, node_id: str, address: str, listen: str | None, join: Iterable[str]
) -> ClusterConfig:
    """Return the configuration of an in-memory learner in the same cluster: a worker's own peer, or a guest."""
    return _for_other_member(
        config,
        node_id=node_id,
        address=address,
        listen=listen,
        join=tuple(dict.fromkeys(join)),
        learner=True,
        host_id=config.node_id or "",
        transport=_copy_transport(config),
    )


def for_sandbox(config: ClusterConfig) -> ClusterConfig:
    """Return the configuration of a single-host cluster with the same data, which reaches no other host or backup."""
    single_host = config.single_host or config.workers
    return _for_other_member(config, data_dir=config.data_dir, single_host=single_host, transport=None, secret=None)


def for_isolation(config: ClusterConfig) -> ClusterConfig:
    """Return the configuration of a lone in-memory peer."""
    return _for_other_member(config, node_id=config.node_id or "test", transport=None, secret=None)


def _for_other_member(config: ClusterConfig, **changes: Any) -> ClusterConfig:
    return replace(config, **_MEMBER_DEFAULTS | changes)


def _copy_transport(config: ClusterConfig) -> Transport | None:
    """Return a new transport with the same configuration. Raises ConfigurationError."""
    if (transport := config.transport) is not None and not hasattr(transport, "__copy__"):
        raise ConfigurationError(
            f"workers=True needs a second transport for the host's peer; give {type(transport).__name__} a"
            " __copy__ method that returns a new transport with the same configuration"
        )
    twin = copy.copy(transport)
    if config.single_host and isinstance(twin, TcpTransport):
        adapt_to_single_host(twin)
    return twin
