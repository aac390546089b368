"""The field types that are not plain data, and that a typed map stores as text.

The text is the one that live settings accept, except for a timedelta. That is an ISO 8601 duration instead of a number
of seconds, because msgspec stores it that way, and because a float cannot represent every timedelta.
"""

import datetime
import ipaddress
import pathlib
import re
import zoneinfo
from typing import Any, Final

from replikv.introspection.conversion import parse_text

__all__ = ["NO_SECRETS", "from_text", "is_ip_pair", "is_stored_as_text", "to_text"]

NO_SECRETS: Final = (
    "a typed map does not store secrets, because the CLI and the dashboard would show them: use live settings, which"
    " hide them, or declare the field as str or bytes"
)

_IPV4: Final = (ipaddress.IPv4Address, ipaddress.IPv4Network)
_IPV6: Final = (ipaddress.IPv6Address, ipaddress.IPv6Network)
_TYPES: Final = (datetime.time, datetime.timedelta, pathlib.PurePath, zoneinfo.ZoneInfo, *_IPV4, *_IPV6)

_DURATION: Final = re.compile(r"(-?)P(?=.)(?:(\d+)D)?(?:T(\d+)(?:\.(\d{1,6}))?S)?")


def is_stored_as_text(kind: object) -> bool:
    """Return whether the instances of a class are stored as text."""
    if not isinstance(kind, type):
        return False
    if hasattr(kind, "unicode_string"):  # pydantic's URL classes have no public base class in common
        return any(base.__module__.startswith("pydantic") for base in kind.__mro__)
    return issubclass(kind, _TYPES)


def is_ip_pair(classes: list[type]) -> bool:
    """Return whether these are one IPv4 class and one IPv6 class. No text is valid for both."""
    return len(classes) == 2 and all(any(issubclass(kind, family) for kind in classes) for family in (_IPV4, _IPV6))


def to_text(value: Any) -> str:
    """Return the text for a value, or raise ValueError if the text would lose a part of it."""
    if isinstance(value, datetime.timedelta):
        size = abs(value)
        seconds = f"{size.seconds}.{size.microseconds:06}".rstrip("0").removesuffix(".")
        parts = (f"{size.days}D" if size.days else "") + (f"T{seconds}S" if seconds != "0" else "")
        return f"{'-' if value.days < 0 else ''}P{parts or '0D'}"
    if isinstance(value, datetime.time) and value.tzinfo is not None and value.utcoffset() is None:
        raise ValueError(f"a time in {value.tzinfo} has no fixed UTC offset: store the zone in another field")
    return str(value)


def from_text(kind: Any, text: object) -> Any:
    """Reverse :func:`to_text`, or raise ValueError. The error does not quote the text, which may contain a password."""
    if type(text) is not str:
        raise ValueError(f"expected {kind.__name__} as a str, found {type(text).__name__}")
    try:
        return _duration(text) if kind is datetime.timedelta else parse_text(kind, text)
    except Exception:  # each constructor has its own exceptions
        raise ValueError(f"the text is not a valid {kind.__name__}") from None


def _duration(text: str) -> datetime.timedelta:
    if (match := _DURATION.fullmatch(text)) is None:
        raise ValueError
    sign, days, seconds, fraction = match.groups("0")
    size = datetime.timedelta(int(days), int(seconds), int(fraction.ljust(6, "0")))
    return -size if sign else size
