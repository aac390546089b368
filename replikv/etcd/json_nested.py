"""Conversion of a large nested response to JSON in time slices.

A transaction's response cannot be split into ``EncodedChunks``, because its keys are not at the top level.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from google.protobuf.json_format import MessageToDict

from replikv.etcd.time_slices import TimeSlice

__all__ = ["nested_to_text"]

KEYS_PER_SLICE: Final = 100
BYTES_PER_SLICE: Final = 128 * 1024
"""The number of keys, or bytes of keys and values, to convert before yielding. Either takes about a millisecond."""


async def nested_to_text(message: Any, time_slice: TimeSlice, hold: Callable[[int], None] = lambda _: None) -> str:
    """Convert a message to compact JSON, yielding to other tasks between its parts.

    ``hold`` is called with the size of each batch of converted keys, and may raise to abandon the conversion.
    """
    return "".join(await _pieces(message, time_slice, hold))


async def _pieces(message: Any, time_slice: TimeSlice, hold: Callable[[int], None]) -> list[str]:
    pieces = ["{"]
    for field, value in message.ListFields():
        pieces.append(f'{"," if len(pieces) > 1 else ""}"{field.json_name}":')
        if field.message_type is None:
            async with time_slice:
                pieces.append(_dump(MessageToDict(type(message)(**{field.name: value}))[field.json_name]))
        elif hasattr(value, "ListFields"):
            pieces += await _pieces(value, time_slice, hold)
        else:
            pieces.append("[")
            if field.message_type.name == "KeyValue":
                for batch in _batches(value):
                    async with time_slice:
                        pieces += _dump([MessageToDict(kv) for kv in batch])[1:-1], ","
                    hold(len(pieces[-2]))
            else:
                for item in value:
                    pieces += *await _pieces(item, time_slice, hold), ","
            pieces[-1] = "]"  # ListFields omits empty lists, so this replaces a comma
    return [*pieces, "}"]


def _batches(kvs: Iterable[Any]) -> Iterator[list[Any]]:
    batch, size = [], 0
    for kv in kvs:
        batch.append(kv)
        size += kv.ByteSize()
        if len(batch) == KEYS_PER_SLICE or size >= BYTES_PER_SLICE:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _dump(value: object) -> str:
    return json.dumps(value, separators=(",", ":"))
