"""Deletes a whole map or scope, except for replikv's internal keys and the keys of live claims.

Invariant: keys are deleted by name, after they have been examined. A range deletion could also hit a lock that was
acquired in the meantime, and give it a second holder.
"""

import itertools
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from replikv.machine.ranges import KeyRange
from replikv.machine.reserved_keys import visible_parts
from replikv.machine.txn import Comparison, Delete, RawTxn, Relation, Target, decode_transact_result, encode_transact
from replikv.peer.replicator import Replicator
from replikv.store.claim_keys import survives_clear

__all__ = ["clear"]

CONFLICTS_MAX: Final = 3
"""How often a concurrent write restarts the deletion. After that, keys created during the call may survive it."""

OVERHEAD_BYTES: Final = 32
"""An upper bound on the encoded size of a step or a comparison, excluding its keys."""


async def clear(replicator: Replicator, run: Callable[[bytes], Awaitable[bytes]], prefix: str) -> int:
    """Delete the application's keys under a prefix in batches, and return how many were deleted."""
    await replicator.barrier()
    start: str | None = prefix
    deleted = conflicts = 0
    while start is not None:
        replica = replicator.replica
        parts = visible_parts(KeyRange(start, prefix=prefix))
        batch, rest = _next_batch(replicator, prefix, parts)
        if batch:
            is_only_batch = start == prefix and rest is None
            has_room = len(batch) + len(parts) <= replica.cluster_settings.limits.operations
            guarded = parts if is_only_batch and has_room and conflicts < CONFLICTS_MAX else ()
            guards = [Comparison(Target.UNCHANGED, keys, Relation.EQUAL, replica.keyspace.revision) for keys in guarded]
            _, result = decode_transact_result(await run(encode_transact(RawTxn(guards, batch, ()))))
            if not result.succeeded:
                conflicts += 1
                continue
            deleted += result.results.count(1)
        else:
            await trio.lowlevel.checkpoint()
        start = rest
    return deleted


def _next_batch(replicator: Replicator, prefix: str, parts: list[KeyRange]) -> tuple[list[Delete], str | None]:
    """Return the deletions that fit in one command, and the key to continue from, or None at the end."""
    replica = replicator.replica
    limit = replica.cluster_settings.limits.operations
    room = replicator.settings.command_bytes_max - 4 * (len(prefix.encode()) + OVERHEAD_BYTES)
    batch: list[Delete] = []
    for examined, key in enumerate(itertools.chain.from_iterable(map(replica.keyspace.iterate_keys, parts))):
        room -= len(key.encode()) + OVERHEAD_BYTES
        if len(batch) == limit or examined == 2 * limit or (batch and room < 0):
            return batch, key
        names_the_lock = prefix and "/" not in key[len(prefix) :]
        if names_the_lock or not survives_clear(replica, key):
            batch.append(Delete(key))
    return batch, None
