"""Batches, which store the records of many keys in one snapshot chunk, column by column.

A batch is encoded and decoded by built-in functions that process whole lists, so no Python code runs per key. See
``docs/format.md`` for the layout.
"""

from __future__ import annotations

import bisect
import io
import itertools
import operator
import struct
from collections.abc import Iterable, Iterator
from typing import Final, cast

from replikv.errors import InternalError
from replikv.machine.chunks import CHUNK_BYTES
from replikv.machine.record import Record, Records

__all__ = ["BATCH_KEYS", "pack_batches", "unpack_batch"]

BATCH_KEYS: Final = 256
"""The maximum number of keys per batch. Restoring a full batch takes about half a millisecond."""

_COUNT: Final = struct.Struct(">H")


def pack_batches(runs: Iterable[Records]) -> Iterator[bytes]:
    """Encode keys and records as batches. The batches do not depend on how the input is divided into runs.

    A run that does not complete a batch produces an empty chunk, so that the caller can let other tasks run.
    """
    names: list[bytes] = []
    records: list[Record] = []
    for run_keys, run_records in runs:
        names += map(str.encode, run_keys)
        records += run_records
        count = _full_batch(names, records)
        if not count:
            yield b""
        while count:
            yield _pack(names[:count], records[:count])
            del names[:count], records[:count]
            count = _full_batch(names, records)
    if names:
        yield _pack(names, records)


def _full_batch(names: list[bytes], records: list[Record]) -> int:
    """Return how many of the leading keys fill a batch, or 0 if there are not enough of them."""
    sizes = list(itertools.accumulate(map(operator.add, map(len, names), map(len, records))))
    count = min(bisect.bisect_left(sizes, CHUNK_BYTES) + 1, BATCH_KEYS)
    return count if count <= len(names) else 0


def _pack(names: list[bytes], records: list[Record]) -> bytes:
    parts = [*names, *records]
    return b"".join([_COUNT.pack(len(names)), struct.pack(f">{len(parts)}I", *map(len, parts)), *parts])


def unpack_batch(chunk: bytes) -> Records:
    """Decode a batch. Raises InternalError, struct.error or UnicodeDecodeError if it is malformed."""
    (count,) = _COUNT.unpack_from(chunk)
    sizes = struct.unpack_from(f">{2 * count}I", chunk, _COUNT.size)
    data = io.BytesIO(chunk)
    if not count or data.seek(_COUNT.size + 4 * len(sizes)) + sum(sizes) != len(chunk):
        raise InternalError("a batch of records in the snapshot is not as long as its chunk")
    keys = list(map(bytes.decode, map(data.read, sizes[:count])))
    return keys, cast("list[Record]", list(map(data.read, sizes[count:])))
