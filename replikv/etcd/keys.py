"""Keys and ids of leases: bytes and signed numbers for etcd, str and positive numbers for replikv.

A key that is UTF-8 is its text. The order of code points is that of their UTF-8, so ranges are the same on both sides.

Any other key is *escaped*, as a str that has the same place in that order. It begins with the text before the first
wrong byte. Then come the greatest character that is below the remaining bytes, ``ESCAPE``, which sorts behind all real
text, a ``BEHIND``, and the remaining bytes as Latin-1. Where that character would be ``LAST``, it is left out, and the
mark is ``TOP``. A key that contains ``ESCAPE`` itself is escaped in this way, too.
"""

from __future__ import annotations

import bisect
import dataclasses
from typing import Final

from replikv.etcd.grpc import GrpcError, Status

__all__ = [
    "AFTER_RESERVED",
    "GATEWAYS",
    "RESERVED",
    "Keys",
    "decode_key",
    "decode_keys",
    "decode_lease",
    "encode_key",
    "encode_lease",
]

RESERVED: Final = "_replikv/"
"""What the keys of replikv itself begin with, such as those of ``cluster.leading``. Clients do not see them."""

AFTER_RESERVED: Final = "_replikv0"
"""The first key behind them: "0" follows "/"."""

GATEWAYS: Final = RESERVED + "gateways/"
"""What the keys begin with that hold the URLs of gateways, while a member does not read announcements."""

LAST: Final = "\U0010ffff"
"""The greatest code point, which Unicode never assigns."""

ESCAPE: Final = LAST * 4
TOP: Final = "0"
BEHIND: Final = "1"

SURROGATES: Final = range(0xD800, 0xE000)
"""Code points that no text has: they stand for halves of others in UTF-16."""


@dataclasses.dataclass(frozen=True, slots=True)
class Keys:
    """One key, or those from ``start`` on and below ``stop``."""

    start: str
    stop: str | None
    """None: there is no end."""
    one: bool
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
    if rest > LAST.encode():
        text = text.rstrip(LAST)
        return text + ESCAPE + TOP + key[len(text.encode()) :].decode("latin-1")
    below = bisect.bisect(range(ord(LAST)), rest, key=lambda point: chr(point).encode("utf-8", "surrogatepass")) - 1
    return text + chr(SURROGATES.start - 1 if below in SURROGATES else below) + ESCAPE + BEHIND + rest.decode("latin-1")


def encode_key(key: str) -> bytes:
    """The reverse of :func:`decode_key`."""
    if ESCAPE not in key:
        return key.encode()
    text, _, rest = key.partition(ESCAPE)
    data = (text[:-1] if rest[:1] == BEHIND else text).encode() + rest[1:].encode("latin-1", "replace")
    return data if data and decode_key(data) == key else key.encode()  # Python may have put any str


def decode_keys(key: bytes, range_end: bytes) -> Keys:
    """What the two fields of a request name: a key, or a range. A null byte as the end stands for none."""
    start = decode_key(key)
    if not range_end:
        return Keys(start, start + "\0", one=True)  # no str is between the two
    return Keys(start, None if range_end == b"\0" else max(start, decode_key(range_end)), one=False)


def decode_lease(lease: int) -> int:
    """The id in the map: the same 64 bits. 0 stands for no lease."""
    return lease % (1 << 64)


def encode_lease(lease: int | None) -> int:
    """The reverse of :func:`decode_lease`."""
    return 0 if lease is None else lease - (1 << 64) if lease >> 63 else lease
