"""Extracts the writes from a map command so that they can be validated.

All writes are submitted as commands, so no write can bypass validation.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator

from replikv.machine import commands, txn
from replikv.machine.commands import Operation
from replikv.machine.keyspace import Keyspace
from replikv.machine.values import decode_value, encode_value
from replikv.store.bound.binding import Values

__all__ = ["writes_of"]


def writes_of(payload: bytes, keyspace: Keyspace, fields: Collection[str]) -> Iterator[Values]:
    """Yield the writes that a command would make, separately for each of its branches.

    For a range deletion, only the keys in ``fields`` are included.
    """
    operation = payload[0]
    if operation in (Operation.PUT, Operation.SETDEFAULT, Operation.REPLACE, Operation.INCREMENT):
        header = commands.REPLACE if operation == Operation.REPLACE else commands.KEYED
        end = header.size + header.unpack_from(payload)[1]
        key, data = payload[header.size : end].decode(), payload[end:]
        if operation == Operation.INCREMENT and (stored := keyspace.get_value(key)) is not None:
            if type(number := decode_value(stored)) is not int:
                return  # the replicas will reject the command
            data = encode_value(number + decode_value(data), sys.maxsize)
        yield {key: data}
    elif operation == Operation.COMPARE_AND_SET:
        _, key_bytes, _, expected_bytes, _ = commands.COMPARE.unpack_from(payload)
        end = commands.COMPARE.size + key_bytes
        yield {payload[commands.COMPARE.size : end].decode(): payload[end + expected_bytes :] or None}
    elif operation == Operation.UPDATE:
        yield dict(_items(payload))
    elif operation == Operation.TRANSACT:
        yield from _branches(txn.decode_transact(payload, 0, sys.maxsize)[0], {}, fields)


def _items(payload: bytes) -> Iterator[tuple[str, bytes]]:
    position = commands.UPDATE.size
    while position < len(payload):
        key_bytes, value_bytes = commands.ITEM.unpack_from(payload, position)
        start = position + commands.ITEM.size
        position = start + key_bytes + value_bytes
        yield payload[start : start + key_bytes].decode(), payload[start + key_bytes : position]


def _branches(choice: txn.RawTxn, outer: Values, fields: Collection[str]) -> Iterator[Values]:
    for steps in (choice.then, choice.otherwise):
        writes = dict(outer)
        for step in steps:
            if isinstance(step, txn.Put):
                writes[step.key] = step.value
            elif isinstance(step, txn.Delete):
                keys = [step.keys] if isinstance(step.keys, str) else [key for key in fields if key in step.keys]
                writes |= dict.fromkeys(keys)
        nested = [step for step in steps if isinstance(step, txn.RawTxn)]
        for each in nested:
            yield from _branches(each, writes, fields)
        if not nested:
            yield writes
