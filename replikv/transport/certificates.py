"""The validity period of a certificate, and the warning before it ends."""

import datetime
from collections.abc import Iterator
from typing import Final, NamedTuple

__all__ = ["Validity", "expiry_warning", "format_time"]

DAY_S: Final = 86_400.0

EXPIRY_WARNING_S: Final = 30 * DAY_S
"""How long before a certificate expires to start warning. Let's Encrypt clients renew at the same point."""

EXPIRY_WARNING_FRACTION: Final = 1 / 6
"""Warn about expiry only when at most this fraction of a certificate's validity period remains. Certificates managed by
cert-manager never trigger a warning, because they are renewed when a third of the period remains."""

SEQUENCE: Final = 0x30
UTC_TIME: Final = 0x17
"""DER tags (X.690). A UTCTime has a two-digit year, which stands for one of 1950 to 2049 (RFC 5280, 4.1.2.5)."""


class Validity(NamedTuple):
    """The validity period of a certificate, in seconds since the epoch."""

    begin: float
    end: float

    @classmethod
    def of(cls, der: bytes) -> Validity | None:
        """Return the validity period of a DER certificate, or None if it is not encoded as RFC 5280 requires.

        The ``ssl`` module decodes only certificates that it has verified, which excludes those that have expired.
        """
        try:
            (_, certificate), *_ = _elements(der)
            (_, signed), *_ = _elements(certificate)
            _algorithm, _issuer, period, *_ = (content for tag, content in _elements(signed) if tag == SEQUENCE)
            begin, end = (_seconds(tag, content.decode()) for tag, content in _elements(period))
        except ValueError:
            return None
        return cls(begin, end)


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and the content of each element. Raises ValueError."""
    while der:
        tag, size = der[:2]
        start = 2
        if size & 0x80:  # the other bits count the bytes of the real size
            start += size & 0x7F
            size = int.from_bytes(der[2:start])
        yield tag, der[start : start + size]
        der = der[start + size :]


def _seconds(tag: int, text: str) -> float:
    if tag == UTC_TIME:
        text = ("20" if text < "50" else "19") + text
    return datetime.datetime.fromisoformat(f"{text[:8]}T{text[8:]}").timestamp()


def format_time(seconds: float) -> str:
    """Return the start or end of a validity period as messages show it."""
    return (
        f"{datetime.datetime.fromtimestamp(0, datetime.UTC) + datetime.timedelta(seconds=seconds):%Y-%m-%d %H:%M} UTC"
    )


def expiry_warning(owner: str, validity: Validity, now: float) -> str | None:
    """Return a warning if the certificate has expired or expires soon, and None otherwise."""
    left_s = validity.end - now
    if left_s > min(EXPIRY_WARNING_S, EXPIRY_WARNING_FRACTION * (validity.end - validity.begin)):
        return None
    until = format_time(validity.end)
    if left_s <= 0:
        return f"the certificate of {owner} has expired ({until}), so new connections fail: renew it"
    left = f"{left_s / DAY_S:.0f} days" if left_s >= 2 * DAY_S else f"{left_s / 3600:.1f} hours"
    return f"the certificate of {owner} expires in {left} ({until}): renew it before then"
