"""Conversion of a large nested response to JSON in time slices.

A transaction's response cannot be split into ``EncodedChunks``, because its keys are not at the top level.
"""

import json
from collections.abc import Iterable, Iterator
from typing import Any, Final

from google.protobuf.json_format import MessageToDict

from replikv.etcd.limits import Account

__all__ = ["nested_to_json"]

KEYS_PER_SLICE: Final = 100
BYTES_PER_SLICE: Final = 128 * 1024
"""The number of keys, or bytes of keys and values, to convert before yielding. Either takes about a millisecond."""

KEY_TEXT_BYTES: Final = 80
"""An estimate of the field names and punctuation in the JSON text of one key."""


async def nested_to_json(message: Any, account: Account) -> list[bytes]:
    """Convert a message to pieces of compact JSON, which are added to the account's draft."""
    pieces, time_slice = [b"{"], account.client.time_slice
    for field, value in message.ListFields():
        pieces.append(f'{"," if len(pieces) > 1 else ""}"{field.json_name}":'.encode())
        if field.message_type is None:
            await account.grow_draft(len(value) * 4 // 3 if isinstance(value, bytes) else 0)
            async with time_slice:
                pieces.append(_dump(MessageToDict(type(message)(**{field.name: value}))[field.json_name]))
        elif hasattr(value, "ListFields"):
            pieces += await nested_to_json(value, account)
        else:
            pieces.append(b"[")
            if field.message_type.name == "KeyValue":
                for batch, size in _batches(value):
                    await account.grow_draft(size * 4 // 3 + KEY_TEXT_BYTES * len(batch))
                    async with time_slice:
                        pieces += _dump([MessageToDict(kv) for kv in batch])[1:-1], b","
            else:
                for item in value:
                    pieces += *await nested_to_json(item, account), b","
            pieces[-1] = b"]"  # ListFields omits empty lists, so this replaces a comma
    return [*pieces, b"}"]


def _batches(kvs: Iterable[Any]) -> Iterator[tuple[list[Any], int]]:
    batch, size = [], 0
    for kv in kvs:
        batch.append(kv)
        size += kv.ByteSize()
        if len(batch) == KEYS_PER_SLICE or size >= BYTES_PER_SLICE:
            yield batch, size
            batch, size = [], 0
    if batch:
        yield batch, size


def _dump(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()
