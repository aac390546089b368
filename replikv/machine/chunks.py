"""Helpers that pack items into snapshot chunks, limiting both the size and the item count of each chunk.

The resulting chunks depend only on the items.
"""

from collections.abc import Iterable, Iterator
from typing import Final

__all__ = ["CHUNK_BYTES", "CHUNK_ITEMS", "pack_chunks", "split_chunks"]

CHUNK_BYTES: Final = 64 * 1024
"""The size at which a chunk is considered full. Snapshots are written, sent and restored one chunk at a time."""

CHUNK_ITEMS: Final = 128
"""The maximum number of items per chunk. At 2 to 4 µs per item, a chunk takes well under 1 ms to build or read."""


def pack_chunks(items: Iterable[bytes]) -> Iterator[bytes]:
    """Concatenate items into chunks. The same items always produce the same chunks.

    An empty item produces an empty chunk, which gives the caller a chance to let other tasks run.
    """
    parts: list[bytes] = []
    size = 0
    for item in items:
        if not item:
            yield item
            continue
        parts.append(item)
        size += len(item)
        if size >= CHUNK_BYTES or len(parts) == CHUNK_ITEMS:
            yield b"".join(parts)
            parts.clear()
            size = 0
    if parts:
        yield b"".join(parts)


def split_chunks(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Split each chunk into pieces of at most ``CHUNK_BYTES``, ignoring item boundaries. Empty chunks are dropped."""
    for chunk in chunks:
        for start in range(0, len(chunk), CHUNK_BYTES):
            yield chunk[start : start + CHUNK_BYTES]
