"""Writes with ``ttl_s``, which give a key a lease of its own.

From command version 5, such a write is one command. While a member lacks that version, an ordinary lease is granted
with the write, and revoked if the write does not use it. Those commands share one deadline.
"""

import contextlib
from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from replikv.errors import EncodingError, OutcomeUnknownError, ReplikvError, UnavailableError
from replikv.machine import commands
from replikv.machine.envelope import CommandKind, ResultStatus
from replikv.machine.keyvalue import no_operation
from replikv.machine.leases import NO_SUCH_LEASE
from replikv.machine.record import lease_of, mod_revision_of, value_of
from replikv.machine.txn import Comparison, Put, RawTxn, Relation, Target, encode_transact
from replikv.machine.values import decode_value, encode_value
from replikv.peer.requests.detached import DetachedProposal
from replikv.store.arguments import unwrap
from replikv.store.contention import Turn
from replikv.store.grants import choose_lease_id, granted, not_granted, propose_behind
from replikv.store.link import Run

__all__ = ["increment_with_ttl", "write_with_ttl"]

_NOT_ENABLED: Final = bytes([ResultStatus.FAILED]) + no_operation(commands.Operation.WITH_TTL).encode()


async def write_with_ttl(run: Run, ttl_ms: int, encode: Callable[[int], bytes]) -> bytes:
    """Propose the command that ``encode(lease)`` returns, and return its result without the status."""
    deadline = _deadline(run)
    if (result := await _in_one_command(run, ttl_ms, encode(0))) is not None:
        return result
    while True:
        _check_deadline(run, deadline)
        result = await _with_new_lease(run, ttl_ms, encode, deadline)
        if result[0] != ResultStatus.NO_LEASE:  # otherwise, the lease expired before the write arrived
            return unwrap(result)


async def increment_with_ttl(run: Run, ttl_ms: int, key: bytes, by: bytes) -> int:
    """Add an encoded int to a key, which gets the TTL if it is new. Return the sum."""
    deadline = _deadline(run)
    if (result := await _in_one_command(run, ttl_ms, commands.encode_increment(key, by))) is not None:
        return int(decode_value(commands.decode_increment_result(result).value))
    # INCREMENT cannot attach a lease, so this takes a conditional write. Waiting for the turn can take longer than the
    # TTL, so no lease is granted before that.
    name = key.decode()
    total: int | None = None
    with Turn(run.retry_queues) as turn:
        await turn.take([name], deadline)
        while total is None:
            _check_deadline(run, deadline)
            began = trio.current_time()
            total = await _try_increment(run, ttl_ms, name, by, deadline)
    # A follower wins only if the key stays unchanged for two of the leader's rounds, so a caller that came straight
    # back would starve it. A round that took longer than a heartbeat interval was probably held up by an election.
    round_s = min(trio.current_time() - began, run.replicator.settings.heartbeat_interval_s)
    await trio.sleep_until(min(trio.current_time() + 2 * round_s, deadline))
    return total


async def _try_increment(run: Run, ttl_ms: int, key: str, by: bytes, deadline: float) -> int | None:
    """Add to this replica's value and return the sum. If that value is stale, change nothing and return None."""
    replicator = run.replicator
    total: int = decode_value(by)
    if (record := replicator.replica.keyspace.get(key)) is None:
        result = await _with_new_lease(run, ttl_ms, partial(_encode_if_unchanged, key, 0, by), deadline)
    elif type(old := decode_value(value_of(record))) is int:
        total += old
        value = encode_value(total, replicator.settings.value_bytes_max)
        payload = _encode_if_unchanged(key, mod_revision_of(record), value, lease_of(record))
        result = await run.propose(CommandKind.MAP, payload, deadline)
    else:
        with trio.move_on_at(deadline):
            await replicator.barrier()
            if record == replicator.replica.keyspace.get(key):
                raise EncodingError(
                    f"the value of {key!r:.100} is a {type(old).__name__}, not an int: nothing was added"
                )
        return None
    if result[0] == ResultStatus.NO_LEASE:
        return None
    unwrap(result)
    return total


def _encode_if_unchanged(key: str, revision: int, value: bytes, lease: int) -> bytes:
    """Encode a put that is rejected with NO_LEASE unless the key was last modified at ``revision``.

    A command whose comparison merely fails counts as applied, so ``Cluster.outcome`` would confirm a lost increment.
    """
    unchanged = Comparison(Target.MOD_REVISION, key, Relation.EQUAL, revision)
    return encode_transact(RawTxn([unchanged], [Put(key, value, lease)], [Put(key, value, NO_SUCH_LEASE)]))


async def _in_one_command(run: Run, ttl_ms: int, payload: bytes) -> bytes | None:
    """Return the result of a write with a key lease, or None if nothing changed because those are not enabled."""
    if not run.replicator.request_key_leases():
        return None
    result = await run.propose(CommandKind.MAP, commands.encode_with_ttl(ttl_ms, payload))
    return None if result == _NOT_ENABLED else unwrap(result)


async def _with_new_lease(run: Run, ttl_ms: int, encode: Callable[[int], bytes], deadline: float) -> bytes:
    """Grant a lease, propose ``encode(lease)``, and return the result with its status."""
    propose = partial(run.propose, deadline=deadline)
    if lease := choose_lease_id(run.replicator):
        grant = run.replicator.propose_detached(CommandKind.MAP, commands.encode_grant_chosen(lease, ttl_ms))
        try:
            result = await propose_behind(
                propose, [partial(_granted_by, deadline, lease, grant)], payload := encode(lease)
            )
        finally:
            grant.withdraw()
    else:
        try:
            lease = commands.decode_grant_result(unwrap(await propose(CommandKind.MAP, commands.encode_grant(ttl_ms))))
        except OutcomeUnknownError as exc:
            raise not_granted() from exc
        result = await propose(CommandKind.MAP, payload := encode(lease))
    # This replica has applied the write, so a lease without a key is unused.
    may_be_unused = result[0] or payload[0] != commands.Operation.PUT
    if may_be_unused and not run.replicator.replica.keyspace.attachments.count(lease):
        with contextlib.suppress(ReplikvError):
            await propose(CommandKind.MAP, commands.encode_revoke(lease))
    return result


async def _granted_by(deadline: float, lease: int, grant: DetachedProposal) -> None:
    with trio.move_on_at(deadline):
        return await granted(lease, grant)
    raise not_granted()


def _deadline(run: Run) -> float:
    run.replicator.check_thread()
    return trio.current_time() + run.replicator.settings.request_budget_s


def _check_deadline(run: Run, deadline: float) -> None:
    run.replicator.check_open()
    if trio.current_time() >= deadline:
        raise UnavailableError(
            f"not applied within {run.replicator.settings.request_timeout_s} s: the cluster is slow or unavailable, or"
            " the key is heavily contended; nothing was changed, so it is safe to try again. Writes with ttl_s are"
            " faster once every member has connected and runs replikv 0.4.0 or later"
        )
