"""Writes with ``ttl_s``, which give a key a lease of its own.

From command version 5, such a write is one command. While a member lacks that version, an ordinary lease is granted
before the write, and revoked if the write does not use it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from replikv.errors import EncodingError, OutcomeUnknownError, ReplikvError, UnavailableError
from replikv.machine import commands
from replikv.machine.envelope import CommandKind, ResultStatus
from replikv.machine.keyvalue import no_operation
from replikv.machine.values import decode_value
from replikv.store.arguments import unwrap
from replikv.store.grants import choose_lease_id, granted, not_granted, propose_behind
from replikv.store.leases import KEEP
from replikv.store.link import Run
from replikv.store.transact import Transaction, run_transaction

__all__ = ["increment_with_ttl", "write_with_ttl"]

_NOT_ENABLED: Final = bytes([ResultStatus.FAILED]) + no_operation(commands.Operation.WITH_TTL).encode()


async def write_with_ttl(run: Run, ttl_ms: int, encode: Callable[[int], bytes]) -> bytes:
    """Propose the command that ``encode(lease)`` returns, and return its result without the status."""
    unleased = encode(0)
    if (result := await _in_one_command(run, ttl_ms, unleased)) is not None:
        return result
    if lease := choose_lease_id(run.replicator):
        grant = run.replicator.propose_detached(CommandKind.MAP, commands.encode_grant_chosen(lease, ttl_ms))
        try:
            result = await propose_behind(run.propose, [partial(granted, lease, grant)], encode(lease))
        finally:
            grant.withdraw()
    else:
        lease = await _grant(run, ttl_ms)
        result = await run.propose(CommandKind.MAP, encode(lease))
    if result[0] or unleased[0] != commands.Operation.PUT:
        await _revoke_if_empty(run, lease)
    return unwrap(result)


async def increment_with_ttl(run: Run, ttl_ms: int, key: bytes, by: bytes) -> int:
    """Add an encoded int to a key, which gets the TTL if it is new. Return the sum."""
    if (result := await _in_one_command(run, ttl_ms, commands.encode_increment(key, by))) is not None:
        total: int = decode_value(commands.decode_increment_result(result).value)
        return total
    lease = await _grant(run, ttl_ms)  # INCREMENT cannot attach a lease, so this takes a transaction
    try:
        total = await run_transaction(run, "", _add, (key.decode(), decode_value(by), lease))
    except (OutcomeUnknownError, UnavailableError):
        raise  # a revocation would delay the error, and could delete the counter early
    except ReplikvError:
        await _revoke_if_empty(run, lease)
        raise
    await _revoke_if_empty(run, lease)
    return total


def _add(tx: Transaction, key: str, by: int, lease: int) -> int:
    old: Any = tx.get(key, 0)
    if type(old) is not int:
        raise EncodingError(f"the value of {key!r:.100} is a {type(old).__name__}, not an int: nothing was added")
    tx.put(key, old + by, lease=KEEP if key in tx else lease)
    return old + by


async def _in_one_command(run: Run, ttl_ms: int, payload: bytes) -> bytes | None:
    """Return the result of a write with a key lease, or None if nothing changed because those are not enabled."""
    if not run.replicator.request_key_leases():
        return None
    result = await run.propose(CommandKind.MAP, commands.encode_with_ttl(ttl_ms, payload))
    return None if result == _NOT_ENABLED else unwrap(result)


async def _grant(run: Run, ttl_ms: int) -> int:
    try:
        return commands.decode_grant_result(unwrap(await run.propose(CommandKind.MAP, commands.encode_grant(ttl_ms))))
    except OutcomeUnknownError as exc:
        raise not_granted() from exc


async def _revoke_if_empty(run: Run, lease: int) -> None:
    """Revoke a lease that has no keys. This replica must have applied the write that could have used it."""
    if not run.replicator.replica.keyspace.attachments.count(lease):
        with contextlib.suppress(ReplikvError):
            await run.propose(CommandKind.MAP, commands.encode_revoke(lease))
