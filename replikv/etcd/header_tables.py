"""Caches for HPACK header compression, since most calls have the same headers as the previous call.

If a header block uses only one byte per header, it consists solely of references to the connection's header table. Such
a block does not modify the table, so it can be cached until some other block changes the table.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import hpack  # deptry: ignore[DEP003]  # a dependency of h2

__all__ = ["Decoder", "Encoder"]

BLOCKS_MAX: Final = 16
"""The maximum number of cached header blocks. A client typically calls only a few methods."""

HEADERS_MAX: Final = 32
"""The maximum number of headers in a cached request, which keeps the cache small."""


class Encoder(hpack.Encoder):
    """An HPACK encoder that caches the encoding of repeated headers."""

    def __init__(self) -> None:
        super().__init__()
        self._blocks: dict[tuple[Any, ...], bytes] = {}

    def encode(self, headers: Iterable[Any], huffman: bool = True) -> bytes:
        """Encode name-value pairs as a header block."""
        headers = tuple(headers)
        block = self._blocks.get(headers)
        if block is None or getattr(getattr(self, "header_table", None), "resized", True):
            block = super().encode(headers, huffman)
            if len(block) == len(headers) and len(self._blocks) < BLOCKS_MAX:
                self._blocks[headers] = block
            else:
                self._blocks.clear()
        return block


class Decoder(hpack.Decoder):
    """An HPACK decoder that caches the decoding of repeated header blocks."""

    def __init__(self, max_header_list_size: int) -> None:
        super().__init__(max_header_list_size)
        self._headers: dict[tuple[bytes, bool], list[Any]] = {}

    def decode(self, data: bytes, raw: bool = False) -> list[Any]:
        """Decode a header block into name-value pairs."""
        block = bytes(data), raw
        headers = self._headers.get(block)
        if headers is None:
            headers = list(super().decode(data, raw))
            if len(data) == len(headers) <= HEADERS_MAX and len(self._headers) < BLOCKS_MAX:
                self._headers[block] = headers
            else:
                self._headers.clear()
        return headers.copy()
