"""Parses peer addresses of the form ``host:port``, where an IPv6 host is enclosed in brackets."""

import ipaddress
import re
from typing import Final, NamedTuple

from replikv.errors import ConfigurationError

__all__ = ["Address", "is_ip_address", "parse_address"]

PORT_MAX: Final = 65535
EXPECTED: Final = "expected host:port, such as 10.0.0.1:7001, db1.example.org:7001 or [2001:db8::1]:7001"

ANY_HOST: Final = frozenset({"0.0.0.0", "::"})  # noqa: S104  # rejected as an address to dial


class Address(NamedTuple):
    """An address to dial or listen on, consisting of a host name or IP address and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"


def parse_address(text: str, *, listening: bool = False) -> Address:
    """Parse an address into its host and port. ``listening`` allows port 0, which selects any free port.

    Host names are not resolved here, because they may point to a different host later. Raises ConfigurationError.
    """
    if "://" in text:  # a URL is never quoted, because it may contain a password
        rest = re.split("[/?#]", text.partition("://")[2].rpartition("@")[2])[0]
        advice = f"write only {rest!r}" if re.fullmatch(r"[\w.:%\[\]-]+:\d+", rest) else EXPECTED
        raise ConfigurationError(f"the address is a URL, but peers do not use HTTP; {advice}")
    if "@" in text:
        raise ConfigurationError(f"the address has a user or password, which is not allowed in a host name: {EXPECTED}")
    host, colon, port_text = text.rpartition(":")
    if not colon or not host:
        raise ConfigurationError(f"address {text!r} lacks a host or a port: {EXPECTED}")
    if text.startswith("[") and text.endswith("]"):
        raise ConfigurationError(f"address {text!r} lacks a port: {EXPECTED}")
    if not (port_text.isascii() and port_text.isdigit()):
        raise ConfigurationError(f"address {text!r} has the port {port_text!r}, which is not a number: {EXPECTED}")
    port = int(port_text) if len(port_text) <= len(str(PORT_MAX)) else PORT_MAX + 1
    if not (0 if listening else 1) <= port <= PORT_MAX:
        raise ConfigurationError(
            f"address {text!r} has a port out of range: {'0 (any free one)' if listening else 1} to {PORT_MAX}"
        )
    bracketed = host.startswith("[") and host.endswith("]")
    address = Address(_ipv6(text, host[1:-1]) if bracketed else _name(text, host), port)
    if not listening and address.host in ANY_HOST:
        raise ConfigurationError(
            f"address {text!r} is a wildcard for all interfaces, so other peers cannot dial it: set address= to an"
            f" address at which they can reach this peer, and listen={text!r}"
        )
    return address


def _ipv6(text: str, host: str) -> str:
    try:
        return str(ipaddress.IPv6Address(host))
    except ValueError as exc:
        raise ConfigurationError(f"address {text!r} needs an IPv6 address in its brackets ({exc}): {EXPECTED}") from exc


def is_ip_address(host: str) -> bool:
    """Return whether the host is an IP address rather than a name, which could resolve differently later."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _name(text: str, host: str) -> str:
    if ":" in host:
        is_ipv6 = is_ip_address(host) or is_ip_address(text.strip("[]"))
        what = "an IPv6 address without brackets" if is_ipv6 else "more than one colon"
        raise ConfigurationError(f"address {text!r} has {what}: {EXPECTED}")
    if not host.isprintable() or any(character in " /[]?#" for character in host):
        raise ConfigurationError(
            f"address {text!r} contains characters that are not allowed in a host name: {EXPECTED}"
        )
    try:
        host.encode("idna")  # getaddrinfo does this too, but would raise UnicodeError only when dialing
    except UnicodeError as exc:
        raise ConfigurationError(
            f"address {text!r} has a host name that is invalid in DNS ({exc}): {EXPECTED}"
        ) from exc
    return host
