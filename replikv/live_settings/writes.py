"""Extracts the writes from a map command so that they can be validated, and their revision from its result.

All writes are submitted as commands, so no write can bypass validation.
"""

import sys
from collections.abc import Callable, Collection, Iterator

from replikv.live_settings.binding import Values
from replikv.machine import commands, txn
from replikv.machine.commands import Operation
from replikv.machine.keyspace import Keyspace
from replikv.machine.ranges import KeyRange
from replikv.machine.values import decode_value, encode_value

__all__ = [
    "as_transaction",
    "branches_of",
    "increment_of",
    "leased_keys",
    "leased_puts",
    "revision_made_by",
    "writes_of",
]


def revision_made_by(payload: bytes, result: bytes) -> int | None:
    """Return the revision that a command created, or None if it changed nothing."""
    operation, body = commands.without_ttl(payload)[0], result[1:]
    if result[0]:
        return None
    if operation == Operation.TRANSACT:
        revision, outcome = txn.decode_transact_result(body)
        return revision if _has_written(outcome) else None
    if operation in (Operation.DELETE_PREFIX, Operation.REVOKE):
        step = commands.decode_delete_prefix_result(body)
        return step.revision if step.deleted else None
    if operation in (Operation.PUT, Operation.UPDATE, Operation.INCREMENT):
        return int.from_bytes(body[: commands.NUMBER_RESULT.size])
    if operation in (Operation.DELETE, Operation.POP, Operation.COMPARE_AND_SET, Operation.REPLACE):
        revision, is_done = commands.OUTCOME_RESULT.unpack_from(body)
        return revision if is_done else None
    if operation == Operation.SETDEFAULT:
        revision, existed = commands.OUTCOME_RESULT.unpack_from(body)
        return None if existed else revision
    return None


def _has_written(outcome: txn.TransactResult) -> bool:
    return any(
        _has_written(each) if isinstance(each, txn.TransactResult) else each is None or (type(each) is int and each > 0)
        for each in outcome.results
    )


def writes_of(payload: bytes, keyspace: Keyspace, fields_in: Callable[[KeyRange], list[str]]) -> Iterator[Values]:
    """Yield the writes that a command would make, separately for each of its branches.

    For a range deletion, only the keys that ``fields_in`` returns are included.
    """
    payload = commands.without_ttl(payload)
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
    elif operation in (Operation.DELETE, Operation.POP):
        yield {payload[commands.KEYED.size :].decode(): None}
    elif operation == Operation.UPDATE:
        yield dict(_items(payload))
    elif operation == Operation.TRANSACT:
        yield from branches_of(txn.decode_transact(payload, 0, sys.maxsize)[0], {}, fields_in)


def leased_keys(payload: bytes, writes: Values) -> Collection[str] | None:
    """Return the keys that get a lease from a command that makes these writes, or None if the command does not say."""
    if commands.without_ttl(payload)[0] == Operation.INCREMENT:
        return None
    if payload[0] == Operation.TRANSACT:
        return {put.key for put in leased_puts(txn.decode_transact(payload, 0, sys.maxsize)[0])}
    # In every other command that writes a key, the lease is where it is in a PUT.
    return writes if payload[0] == Operation.WITH_TTL or commands.KEYED.unpack_from(payload)[2] else ()


def leased_puts(choice: txn.RawTxn) -> Iterator[txn.Put]:
    """Yield the puts with a lease from every branch of a transaction."""
    for step in (*choice.then, *choice.otherwise):
        if isinstance(step, txn.RawTxn):
            yield from leased_puts(step)
        elif isinstance(step, txn.Put) and step.lease:
            yield step


def increment_of(payload: bytes) -> tuple[str, int, int] | None:
    """Return the key, the amount and the TTL in milliseconds of an increment, or None for any other command."""
    if (inner := commands.without_ttl(payload))[0] != Operation.INCREMENT:
        return None
    end = commands.KEYED.size + commands.KEYED.unpack_from(inner)[1]
    ttl_ms = 0 if inner is payload else commands.WITH_TTL.unpack_from(payload)[1]
    return inner[commands.KEYED.size : end].decode(), decode_value(inner[end:]), ttl_ms


def as_transaction(payload: bytes, writes: Values) -> txn.RawTxn:
    """Return the equivalent of a TRANSACT, or of a PUT, UPDATE, REPLACE or COMPARE_AND_SET that puts these values."""
    if payload[0] == Operation.TRANSACT:
        return txn.decode_transact(payload, 0, sys.maxsize)[0]
    lease = commands.KEYED.unpack_from(payload)[2]
    puts = [txn.Put(key, data, lease) for key, data in writes.items() if data is not None]
    compares = []
    if payload[0] == Operation.REPLACE:
        revision = commands.REPLACE.unpack_from(payload)[3]
        compares.append(txn.Comparison(txn.Target.MOD_REVISION, puts[0].key, txn.Relation.EQUAL, revision))
    elif payload[0] == Operation.COMPARE_AND_SET:
        _, key_bytes, _, expected_bytes, _ = commands.COMPARE.unpack_from(payload)
        expected = payload[commands.COMPARE.size + key_bytes :][:expected_bytes] or None
        compares.append(txn.Comparison(txn.Target.VALUE, puts[0].key, txn.Relation.EQUAL, expected))
    return txn.RawTxn(compares, puts, ())


def _items(payload: bytes) -> Iterator[tuple[str, bytes]]:
    position = commands.UPDATE.size
    while position < len(payload):
        key_bytes, value_bytes = commands.ITEM.unpack_from(payload, position)
        start = position + commands.ITEM.size
        position = start + key_bytes + value_bytes
        yield payload[start : start + key_bytes].decode(), payload[start + key_bytes : position]


def branches_of(choice: txn.RawTxn, outer: Values, fields_in: Callable[[KeyRange], list[str]]) -> Iterator[Values]:
    """Yield the writes of each branch of a transaction, on top of those of the ``outer`` transactions."""
    for steps in (choice.then, choice.otherwise):
        writes = dict(outer)
        for step in steps:
            if isinstance(step, txn.Put):
                writes[step.key] = step.value
            elif isinstance(step, txn.Delete):
                keys = [step.keys] if isinstance(step.keys, str) else fields_in(step.keys)
                writes |= dict.fromkeys(keys)
        nested = [step for step in steps if isinstance(step, txn.RawTxn)]
        for each in nested:
            yield from branches_of(each, writes, fields_in)
        if not nested:
            yield writes
