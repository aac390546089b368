"""The headers of most calls are those of the call before, so their compression (HPACK) is remembered.

A block with one byte for each header has only references into the table of the connection. It does not change the
table, and means the same until another kind of block does.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

import hpack  # deptry: ignore[DEP003]  # a part of h2

__all__ = ["Decoder", "Encoder"]

BLOCKS_MAX: Final = 16
"""Those that are remembered: a client calls few methods."""


class Encoder(hpack.Encoder):
    """Encodes repeated headers once."""

    def __init__(self) -> None:
        super().__init__()
        self._blocks: dict[tuple[Any, ...], bytes] = {}

    def encode(self, headers: Iterable[Any], huffman: bool = True) -> bytes:
        """The block of these pairs."""
        headers = tuple(headers)
        block = self._blocks.get(headers)
        if block is None or self.header_table.resized:
            block = super().encode(headers, huffman)
            if len(block) == len(headers) and len(self._blocks) < BLOCKS_MAX:
                self._blocks[headers] = block
            else:
                self._blocks.clear()
        return block


class Decoder(hpack.Decoder):
    """Decodes a repeated block once."""

    def __init__(self, max_header_list_size: int) -> None:
        super().__init__(max_header_list_size)
        self._headers: dict[tuple[bytes, bool], list[Any]] = {}

    def decode(self, data: bytes, raw: bool = False) -> list[Any]:
        """The pairs of this block."""
        block = bytes(data), raw
        headers = self._headers.get(block)
        if headers is None:
            headers = list(super().decode(data, raw))
            if len(data) == len(headers) and len(self._headers) < BLOCKS_MAX:
                self._headers[block] = headers
            else:
                self._headers.clear()
        return headers.copy()
