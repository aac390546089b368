"""Batches, which store the records of many keys in one snapshot chunk, column by column.

A batch is encoded and decoded by built-in functions that process whole lists, so no Python code runs per key. See
``docs/format.md`` for the layout.
"""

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

    A run that does not produce a batch produces an empty chunk, so that the caller can let other tasks run.
    """
    names: list[bytes] = []
    records: list[Record] = []
    for run_keys, run_records in runs:
        names += map(str.encode, run_keys)
        records += run_records
        if len(names) < BATCH_KEYS:
            yield b""
        while len(names) >= BATCH_KEYS:
            yield _pop_batch(names, records)
    while names:
        yield _pop_batch(names, records)


def _pop_batch(names: list[bytes], records: list[Record]) -> bytes:
    """Encode as many of the leading keys as fit in a batch, and remove them from the lists."""
    count = min(len(names), BATCH_KEYS)
    parts = [*names[:count], *records[:count]]
    sizes = list(map(len, parts))
    if sum(sizes) > CHUNK_BYTES:  # end the batch with the key that fills it
        totals = list(itertools.accumulate(map(operator.add, sizes[:count], sizes[count:], strict=True)))
        count = bisect.bisect_left(totals, CHUNK_BYTES) + 1
        parts = [*names[:count], *records[:count]]
        sizes = list(map(len, parts))
    del names[:count], records[:count]
    return b"".join([_COUNT.pack(count), struct.pack(f">{len(sizes)}I", *sizes), *parts])


def unpack_batch(chunk: bytes) -> Records:
    """Decode a batch. Raises InternalError, struct.error or UnicodeDecodeError if it is malformed."""
    (count,) = _COUNT.unpack_from(chunk)
    sizes = struct.unpack_from(f">{2 * count}I", chunk, _COUNT.size)
    data = io.BytesIO(chunk)
    if not count or data.seek(_COUNT.size + 4 * len(sizes)) + sum(sizes) != len(chunk):
        raise InternalError("a batch of records in the snapshot is not as long as its chunk")
    keys = list(map(bytes.decode, map(data.read, sizes[:count])))
    return keys, cast("list[Record]", list(map(data.read, sizes[count:])))
