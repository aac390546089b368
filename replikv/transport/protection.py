"""Decides whether a TCP peer may listen at an address, and reads the variables that tighten or relax its checks."""

import os
import ssl
from collections.abc import Iterable
from typing import Final

from replikv.errors import AuthenticationError, ConfigurationError
from replikv.process.variables import parse_boolean
from replikv.transport.addresses import Address, is_ip_address
from replikv.transport.binding import is_exposed
from replikv.transport.tls_files import CHECK_HOSTNAME_VARIABLE, NAMES_VARIABLE, TlsFiles, TlsVariables

__all__ = [
    "NO_AUTH_VARIABLE",
    "OPTIONAL_SECRET",
    "UnprotectedError",
    "check_hostname_variable",
    "refuse_if_exposed",
    "resolve_no_auth",
    "variable_requires_names",
]

NO_AUTH_VARIABLE: Final = "REPLIKV_NO_AUTH"

OPTIONAL_SECRET: Final = (
    f"has a secret, but still admits peers without it; once every host has the secret, unset {NO_AUTH_VARIABLE}"
    " (no_auth=) and restart the hosts one at a time"
)
"""What is reported, after its node id, about a peer whose cluster is halfway to requiring a secret."""


class UnprotectedError(ConfigurationError, AuthenticationError):
    """A peer without credentials was about to listen where other hosts can reach it."""


def resolve_no_auth(given: object) -> bool:
    """Return the ``no_auth`` argument, or the variable's value if the argument is None. Raises ConfigurationError."""
    if given is None:
        return bool(_flag(NO_AUTH_VARIABLE))
    if not isinstance(given, bool):  # the string "false" must not open a cluster
        raise ConfigurationError(f"no_auth must be True or False, not {given!r:.100}")
    return given


def refuse_if_exposed(address: Address, hosts: Iterable[str]) -> None:
    """Raise UnprotectedError unless ``hosts``, which the listen address resolves to, are all loopback addresses."""
    if exposed := [host for host in hosts if is_exposed([host])]:
        where = str(address) if is_ip_address(address.host) else f"{address} ({exposed[0]})"
        raise UnprotectedError(
            f"cannot listen on {where} without a secret or TLS, because anyone who can reach it could read and change"
            " all data. Set REPLIKV_SECRET (secret=) to the cluster's secret on every host; generate a new one with"
            ' python -c "import secrets; print(secrets.token_urlsafe(32))".'
            " If a service mesh authenticates the peers, or the other"
            f" hosts are already running without a secret, set {NO_AUTH_VARIABLE}=true (no_auth=True); see"
            " docs/security.md"
        )


def variable_requires_names(tls: object) -> bool:
    """Return whether REPLIKV_TLS_NAMES is true, wherever the certificates come from. Raises ConfigurationError."""
    if isinstance(tls, TlsVariables):
        return tls.names  # an invalid value raises only on loading
    return tls is not None and bool(_flag(NAMES_VARIABLE))


def check_hostname_variable(tls: TlsFiles | ssl.SSLContext | tuple[ssl.SSLContext, ssl.SSLContext]) -> None:
    """Raise ConfigurationError if REPLIKV_TLS_CHECK_HOSTNAME asks for a check that the ``tls`` argument skips."""
    if isinstance(tls, TlsVariables) or not _flag(CHECK_HOSTNAME_VARIABLE):
        return
    if isinstance(tls, TlsFiles):
        is_checked = tls._check_hostname
    else:
        is_checked = (tls if isinstance(tls, ssl.SSLContext) else tls[1]).check_hostname
    if not is_checked:
        raise ConfigurationError(
            f"{CHECK_HOSTNAME_VARIABLE} is true, but tls= has check_hostname=False; remove one of the two"
        )


def _flag(variable: str) -> bool | None:
    """Return the value of a boolean variable, or None if it is unset or blank. Raises ConfigurationError."""
    text = os.environ.get(variable, "").strip()
    if (truth := parse_boolean(text)) is None and text:
        raise ConfigurationError(f"{variable}: {text!r} is neither true nor false")
    return truth
