"""Probes the addresses that a peer was configured with (``members=`` and ``join=``).

The addresses in the membership were valid when they were recorded. If several members move at the same time, they find
each other through their configured addresses instead. A peer without data finds a running cluster in the same way.
"""

import random
from collections.abc import Awaitable, Callable, Iterable

import trio

from replikv.errors import ConfigurationError
from replikv.settings import Settings
from replikv.transport.base import Hello, Transport
from replikv.transport.links import Backoff

__all__ = ["Discovery", "call_all"]


class Discovery:
    """Probes addresses on demand, and calls ``on_hello`` with the address and the hello of each peer that responds.

    ``wait_needed`` blocks until discovery is needed, and returns True if it did not have to wait.
    """

    def __init__(
        self,
        transport: Transport,
        settings: Settings,
        addresses: Iterable[str],
        *,
        hello: Callable[[], Hello],
        wait_needed: Callable[[], Awaitable[bool]],
        on_hello: Callable[[str, Hello], None],
        randomness: random.Random,
    ) -> None:
        self._transport = transport
        self._settings = settings
        self._addresses = tuple(addresses)
        self._hello = hello
        self._wait_needed = wait_needed
        self._on_hello = on_hello
        self._random = randomness

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            for address in self._addresses:
                nursery.start_soon(self._watch, address)

    async def probe(self, own_address: str) -> list[Hello] | None:
        """Probe every address once, even if discovery is not needed, and return the hellos that arrive in time.

        Return None if no name resolves, not even ``own_address``. DNS is not working yet in that case, so the lack of
        responses proves nothing about the other peers.
        """
        found: list[Hello] = []
        is_resolved = False

        @trio.lowlevel.enable_ki_protection
        async def probe(address: str) -> None:
            nonlocal is_resolved
            with trio.move_on_after(self._settings.connect_timeout_s):
                resolved = await self._transport.resolve(address)
                is_resolved = is_resolved or bool(resolved)
                if address != own_address:
                    for one in resolved:
                        nursery.start_soon(call, one)

        @trio.lowlevel.enable_ki_protection
        async def call(address: str) -> None:
            if (hello := await self._call(address)) is not None:
                found.append(hello)

        async with trio.open_nursery() as nursery:
            for address in (own_address, *self._addresses):
                nursery.start_soon(probe, address)
        return found if is_resolved else None

    @trio.lowlevel.enable_ki_protection
    async def _watch(self, address: str) -> None:
        backoff = Backoff(self._settings, self._random)
        while True:
            if not await self._wait_needed():
                backoff.reset()
            async with trio.open_nursery() as nursery:
                for resolved in await self._transport.resolve(address):
                    nursery.start_soon(self._call, resolved)
            await trio.sleep(backoff.next_delay_s())

    @trio.lowlevel.enable_ki_protection
    async def _call(self, address: str) -> Hello | None:
        try:
            channel = await self._transport.call(address, self._hello(), self._settings)
        except OSError, ConfigurationError:
            return None  # the transport's links already log unreachable members
        hello = channel.hello
        await channel.aclose()
        if hello is not None:
            self._on_hello(address, hello)
        return hello


async def call_all(
    transport: Transport, settings: Settings, addresses: Iterable[str], hello: Callable[[], Hello]
) -> tuple[list[Hello], list[str]]:
    """Resolve and probe the addresses. Return the hellos received, and a reason for each address that failed."""
    hellos: list[Hello] = []
    silent: list[str] = []

    @trio.lowlevel.enable_ki_protection
    async def call(address: str) -> None:
        try:
            channel = await transport.call(address, hello(), settings)
        except OSError, ConfigurationError:
            silent.append(f"{address} does not")
            return
        await channel.aclose()
        if channel.hello is None:
            silent.append(f"{address} cannot be identified")  # the transport does not expose the hello
        else:
            hellos.append(channel.hello)

    async with trio.open_nursery() as nursery:
        for address in sorted(addresses):
            if not (resolved := await transport.resolve(address)):
                silent.append(f"{address} cannot be resolved")
            for one in resolved:
                nursery.start_soon(call, one)
    return hellos, silent
