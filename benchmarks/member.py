"""Configuration for the three members of a system under test."""

import dataclasses
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from replikv.demo.ports import HOST, free_ports

__all__ = ["NAMES", "Member", "free_address_range", "free_addresses"]

NAMES: Final = ("a", "b", "c")


def free_addresses(names: Iterable[str]) -> dict[str, str]:
    """Return a loopback address with a free port for each name."""
    names = tuple(names)
    return {name: f"{HOST}:{port}" for name, port in zip(names, free_ports(len(names)), strict=True)}


def free_address_range(count: int) -> str:
    """Return a loopback address whose port is the first of ``count`` consecutive free ports."""
    for _ in range(100):
        ports = free_ports(count)
        if ports == list(range(ports[0], ports[0] + count)):
            return f"{HOST}:{ports[0]}"
    raise OSError(f"could not find {count} consecutive free ports on {HOST}")


@dataclasses.dataclass(frozen=True, slots=True)
class Member:
    """The configuration passed to a member's process."""

    name: str
    directory: Path
    """The path where the member may store its data. It does not exist yet."""
    addresses: Mapping[str, str]
    """Maps each member's name to the address where it listens for other members."""
    client_addresses: Mapping[str, str]
    """Maps each member's name to the address where it listens for clients, if the system runs as a server."""

    @classmethod
    def three(cls, directory: Path) -> list[Member]:
        """Return three members that use free loopback ports."""
        addresses, client_addresses = free_addresses(NAMES), free_addresses(NAMES)
        return [cls(name, directory / name, addresses, client_addresses) for name in NAMES]

    @property
    def address(self) -> str:
        """The address where this member listens for other members."""
        return self.addresses[self.name]

    @property
    def client_address(self) -> str:
        """The address where this member listens for clients."""
        return self.client_addresses[self.name]

    @property
    def others(self) -> list[str]:
        """The addresses of the other members."""
        return [address for name, address in self.addresses.items() if name != self.name]
