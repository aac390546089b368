"""Lets ``Cluster.connect`` reach a cluster without using this host's data directory.

That is necessary in a one-off container, which has no data, and next to a server that does not share its directory
with workers. The command runs a *guest*: an in-memory learner with a random name, which removes itself when it is done.
"""

import contextlib
import secrets
import socket
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from replikv.cluster.config import ClusterConfig, host_and_port
from replikv.cluster.variants import for_learner
from replikv.errors import RemovedError, ReplikvError
from replikv.peer.peer import Peer
from replikv.process.exception_groups import sole_error
from replikv.raft.membership import ChangeKind, MemberChange
from replikv.transport.addresses import Address
from replikv.transport.tcp import TcpTransport

__all__ = ["guest_config", "run_guest"]

EPHEMERAL_PORTS: Final = range(49152, 65536)


def guest_config(config: ClusterConfig) -> ClusterConfig | None:
    """Return the configuration for a guest of this cluster, or None if the cluster has no address. Blocks."""
    address = config.own_address
    if not address:
        return None
    listen, suffix = config.listen or address, f".guest-{secrets.token_hex(3)}"
    dialed, bound = host_and_port(address, config.transport), host_and_port(listen, config.transport, listening=True)
    is_tcp = isinstance(config.transport, TcpTransport | None)
    port = _free_port(bound.host) if bound and is_tcp else secrets.choice(EPHEMERAL_PORTS)
    return for_learner(
        config,
        node_id=f"{config.node_id or 'host':.40}{suffix}",
        address=str(Address(dialed.host, port)) if dialed else address + suffix,
        listen=str(Address(bound.host, port)) if bound else listen + suffix,
        join=(address, *config.other_addresses),
    )


def _free_port(host: str) -> int:
    """Return a free port. If the address is not this host's, the peer reports that, but only if a member answers."""
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        probe.bind((host, 0))
        return int(probe.getsockname()[1])
    return secrets.choice(EPHEMERAL_PORTS)


async def run_guest(run: Callable[[], Awaitable[None]], open_peer: Callable[[], Peer | None]) -> None:
    """Run a guest until cancelled, and remove it from the cluster before it stops.

    If that fails, the leader removes it after ``Settings.memory_member_remove_after_s``.
    """
    running, is_leaving = trio.CancelScope(shield=True), False

    @trio.lowlevel.enable_ki_protection
    async def run_peer() -> None:
        try:
            with running:
                await run()
        except RemovedError:
            if not is_leaving:
                raise

    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_peer)
            try:
                await trio.sleep_forever()
            finally:
                is_leaving = True
                try:
                    if (peer := open_peer()) is not None:
                        await _leave(peer)
                finally:
                    running.cancel()
    except BaseExceptionGroup as group:
        raise sole_error(group) from None


async def _leave(peer: Peer) -> None:
    deadline = trio.current_time() + peer.settings.election_timeout_s
    with contextlib.suppress(ReplikvError), trio.CancelScope(deadline=deadline, shield=True):
        await peer.change_membership([MemberChange(ChangeKind.REMOVE, peer.node_id)], forced=False)
