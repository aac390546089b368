"""Detects a peer that other hosts cannot reach because its own hostname resolves to a loopback address.

Debian and Ubuntu map the hostname to 127.0.1.1 in ``/etc/hosts``. A peer that binds this name starts without an error.
"""

import ipaddress
from collections.abc import Callable
from typing import Final

import trio

from replikv.errors import ConfigurationError
from replikv.peer.config import PeerConfig
from replikv.peer.runtime import Runtime
from replikv.process.logs import get_logger
from replikv.transport.addresses import is_ip_address, parse_address
from replikv.transport.binding import is_exposed
from replikv.transport.dialing import Dialer

__all__ = ["LoopbackCheck"]

CHECK_INTERVAL_S: Final = 3.0
"""The interval between checks. Processes that start together need about this long to connect."""


class LoopbackCheck:
    """Compares a TCP peer's listen address with the other members' addresses.

    Listening on loopback is fine if all members do so, or if the others reach this peer anyway, as through a proxy.
    """

    def __init__(self, config: PeerConfig, runtime: Callable[[], Runtime]) -> None:
        self._config = config
        self._runtime = runtime
        self._dialer = Dialer()
        self.findings: list[str] = []

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Keep :attr:`findings` up to date. Return once it is certain that the peer does not have this problem."""
        identity = self._runtime().identity
        name, port = parse_address(self._config.listen, listening=True)
        if self._config.listen != identity.address or is_ip_address(name) or name == "localhost":
            return  # the operator chose the interface
        bound = await self._resolve(identity.address)
        if not bound or is_exposed(bound):
            return
        while True:
            await trio.sleep(CHECK_INTERVAL_S)
            runtime = self._runtime()
            members = {member.address: node_id for node_id, member in runtime.admission.membership.members.items()}
            others = {*members, *self._config.addresses} - {identity.address}
            resolved = {address: await self._resolve(address) for address in sorted(others)}
            remote = {address: hosts for address, hosts in resolved.items() if is_exposed(hosts)}
            if any(members.get(address) in runtime.driver.voter_manager.last_contact for address in remote):
                self.findings = []
                return
            if remote and not self.findings:
                is_ipv4 = all(ipaddress.ip_address(host).version == 4 for hosts in remote.values() for host in hosts)
                listen = f"0.0.0.0:{port}" if is_ipv4 else f"[::]:{port}"
                reason = (
                    f"other hosts cannot reach {identity.node_id}: on its own host, the name {name!r} resolves to the"
                    f" loopback address {bound[0]} (see /etc/hosts), so it listens only there; set"
                    f" REPLIKV_LISTEN={listen} (or listen=) and restart it"
                )
                self.findings = [reason]
                get_logger("peer", node=identity.node_id).warning("listening on loopback only", reason=reason)

    async def _resolve(self, address: str) -> list[str]:
        """Return the IP addresses that an address resolves to, which are none if the lookup fails."""
        try:
            with trio.fail_after(self._config.settings.connect_timeout_s):
                return [str(found[4][0]) for found in await self._dialer.look_up(*parse_address(address))]
        except OSError, ConfigurationError, trio.TooSlowError:
            return []
