"""Certificate expiry warnings. Peers reject connections that present an expired certificate."""

import ssl
import time
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

__all__ = ["Validity", "expiry_warning"]

DAY_S: Final = 86_400.0

EXPIRY_WARNING_S: Final = 30 * DAY_S
"""How long before a certificate expires to start warning. Let's Encrypt clients renew at the same point."""

EXPIRY_WARNING_FRACTION: Final = 1 / 6
"""Warn about expiry only when at most this fraction of a certificate's validity period remains. Certificates managed by
cert-manager never trigger a warning, because they are renewed when a third of the period remains."""


class Validity(NamedTuple):
    """The validity period of a certificate, in seconds since the epoch."""

    begin: float
    end: float

    @classmethod
    def of(cls, certificate: Mapping[str, Any]) -> Validity | None:
        """Return the validity period of a ``getpeercert()`` result, or None if there is no certificate."""
        if "notBefore" not in certificate or "notAfter" not in certificate:
            return None
        begin, end = certificate["notBefore"], certificate["notAfter"]
        return cls(ssl.cert_time_to_seconds(begin), ssl.cert_time_to_seconds(end))


def expiry_warning(owner: str, validity: Validity, now: float) -> str | None:
    """Return a warning if the certificate has expired or expires soon, and None otherwise."""
    left_s = validity.end - now
    if left_s > min(EXPIRY_WARNING_S, EXPIRY_WARNING_FRACTION * (validity.end - validity.begin)):
        return None
    until = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(validity.end))
    if left_s <= 0:
        return f"the certificate of {owner} has expired ({until}), so other peers reject it: renew it"
    left = f"{left_s / DAY_S:.0f} days" if left_s >= 2 * DAY_S else f"{left_s / 3600:.1f} hours"
    return f"the certificate of {owner} expires in {left} ({until}): renew it before then"
