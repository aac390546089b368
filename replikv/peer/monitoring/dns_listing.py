"""Detects an ephemeral member that the DNS name in its ``join=`` does not list.

Bootstrap with ``expect=`` and quorum recovery both conclude that a pod is gone if DNS does not list it. If the listed
pods are replaced, the new ones therefore start a second cluster next to an unlisted member. This applies to learners as
well, since they take over the votes of the pods that leave.

Each member checks only itself, and publishes the result as an announcement, so that every peer can report it.
"""

import contextlib
from collections.abc import Callable
from typing import Final

import trio

from replikv.errors import ClusterClosedError
from replikv.peer.bootstrap.discovery import call_all
from replikv.peer.bootstrap.expect import dns_staleness_max_s
from replikv.peer.membership.announcements import Announcements, announced_with
from replikv.peer.runtime import Runtime
from replikv.transport.addresses import is_ip_address
from replikv.transport.base import Hello, Transport

__all__ = ["ListingCheck", "unlisted_members"]

UNLISTED: Final = "unlisted"
"""The announcement of a member that is missing from DNS."""

MISSES_MIN: Final = 2
"""How many lookups in a row must miss this peer. They are as far apart as a DNS response can be stale, so a cache
cannot explain both misses."""


def unlisted_members(runtime: Runtime) -> list[str]:
    """Return the members that are missing from DNS, except for those that are shutting down."""
    return [node_id for node_id in announced_with(runtime, UNLISTED) if runtime.admission.is_promotable(node_id)]


class ListingCheck:
    """Checks that ``name``, the only address in ``join=``, leads to this peer."""

    def __init__(
        self, transport: Transport, name: str, runtime: Callable[[], Runtime], hello: Callable[[], Hello]
    ) -> None:
        self._transport = transport
        self._name = name
        self._runtime = runtime
        self._hello = hello

    @trio.lowlevel.enable_ki_protection
    async def run(self, announcements: Announcements) -> None:
        """Look up the name at intervals until cancelled, and keep the announcement up to date."""
        if is_ip_address(self._name.rpartition(":")[0].strip("[]")):
            return
        misses = 0
        with contextlib.suppress(ClusterClosedError), contextlib.ExitStack() as announced:
            while True:
                is_listed = await self._is_listed()
                if is_listed:
                    misses = 0
                    announced.close()
                elif is_listed is not None:
                    misses += 1
                    if misses == MISSES_MIN:
                        announced.enter_context(announcements.announcing(UNLISTED))
                await trio.sleep(dns_staleness_max_s(self._runtime().settings))

    async def _is_listed(self) -> bool | None:
        """Return whether the name leads to this peer or does not have to, or None if that cannot be determined now."""
        runtime = self._runtime()
        own, admission = runtime.identity.node_id, runtime.admission
        # A permanent learner never votes, and a cluster with durable members is not expected to bootstrap again.
        if not admission.is_promotable(own) or admission.known_durable_members():
            return True
        if runtime.identity.address in await self._transport.resolve(self._name):
            return True
        # This peer may be listed under another address, as with a host name or NAT, so ask who is at each one. If the
        # name is a member's own address, it is not a list at all.
        hellos, silent = await call_all(self._transport, runtime.settings, [self._name], self._hello)
        if any(hello.node_id == own or hello.address == self._name for hello in hellos):
            return True
        return None if silent else False
