"""Keys and ids of leases: bytes and signed numbers for etcd, str and positive numbers for replikv.

A key that is UTF-8 is its text. The order of code points is that of their UTF-8, so ranges are the same on both sides.

Any other key is *escaped*, as a str that has the same place in that order. It begins with the text before the first
wrong byte. Then come the greatest character that is below the remaining bytes, ``ESCAPE``, which sorts behind all real
text, a ``AFTER_MARKER``, and the remaining bytes as Latin-1. Where that character would be ``MAX_CODE_POINT``, it is
left out, and the mark is ``TOP_MARKER``. A key that contains ``ESCAPE`` itself is escaped in this way, too.
"""

from __future__ import annotations

import bisect
import dataclasses
from typing import Final

from replikv.etcd.grpc import GrpcError, Status

__all__ = [
    "GATEWAYS_PREFIX",
    "RESERVED_END",
    "RESERVED_PREFIX",
    "KeyRange",
    "decode_key",
    "decode_keys",
    "decode_lease",
    "encode_key",
    "encode_lease",
]

RESERVED_PREFIX: Final = "_replikv/"
"""What the keys of replikv itself begin with, such as those of ``cluster.leading``. Clients do not see them."""

RESERVED_END: Final = "_replikv0"
"""The first key behind them: "0" follows "/"."""

GATEWAYS_PREFIX: Final = RESERVED_PREFIX + "gateways/"
"""What the keys begin with that hold the URLs of gateways, while a member does not read announcements."""

MAX_CODE_POINT: Final = "\U0010ffff"
"""The greatest code point, which Unicode never assigns."""

ESCAPE: Final = MAX_CODE_POINT * 4
TOP_MARKER: Final = "0"
AFTER_MARKER: Final = "1"

SURROGATES: Final = range(0xD800, 0xE000)
"""Code points that no text has: they stand for halves of others in UTF-16."""


@dataclasses.dataclass(frozen=True, slots=True)
class KeyRange:
    """One key, or those from ``start`` on and below ``stop``."""

    start: str
    stop: str | None
    """None: there is no end."""
    is_single: bool
    """Whether it is one key, and not a range that may have others."""

    def __contains__(self, key: str) -> bool:
        return self.start <= key and (self.stop is None or key < self.stop)


def decode_key(key: bytes) -> str:
    """One key. Raises GrpcError."""
    if not key:
        raise GrpcError(Status.INVALID_ARGUMENT, "etcdserver: key is not provided")
    try:
        text = key.decode()
    except UnicodeDecodeError as exc:
        return _escape(key, key[: exc.start].decode())
    return _escape(key, text) if ESCAPE in text else text


def _escape(key: bytes, text: str) -> str:
    """The key in the map for bytes that begin with this text."""
    text = text.partition(ESCAPE)[0]
    rest = key[len(text.encode()) :]
    if rest > MAX_CODE_POINT.encode():
        text = text.rstrip(MAX_CODE_POINT)
        return text + ESCAPE + TOP_MARKER + key[len(text.encode()) :].decode("latin-1")
    below = (
        bisect.bisect(range(ord(MAX_CODE_POINT)), rest, key=lambda point: chr(point).encode("utf-8", "surrogatepass"))
        - 1
    )
    return (
        text
        + chr(SURROGATES.start - 1 if below in SURROGATES else below)
        + ESCAPE
        + AFTER_MARKER
        + rest.decode("latin-1")
    )


def encode_key(key: str) -> bytes:
    """The reverse of :func:`decode_key`."""
    if ESCAPE not in key:
        return key.encode()
    text, _, rest = key.partition(ESCAPE)
    data = (text[:-1] if rest[:1] == AFTER_MARKER else text).encode() + rest[1:].encode("latin-1", "replace")
    return data if data and decode_key(data) == key else key.encode()  # Python may have put any str


def decode_keys(key: bytes, range_end: bytes) -> KeyRange:
    """What the two fields of a request name: a key, or a range. A null byte as the end stands for none."""
    start = decode_key(key)
    if not range_end:
        return KeyRange(start, start + "\0", is_single=True)  # no str is between the two
    return KeyRange(start, None if range_end == b"\0" else max(start, decode_key(range_end)), is_single=False)


def decode_lease(lease: int) -> int:
    """The id in the map: the same 64 bits. 0 stands for no lease."""
    return lease % (1 << 64)


def encode_lease(lease: int | None) -> int:
    """The reverse of :func:`decode_lease`."""
    return 0 if lease is None else lease - (1 << 64) if lease >> 63 else lease
