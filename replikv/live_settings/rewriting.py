"""Proposes the increments and temporary writes of settings, which follow other rules than those of ordinary keys.

The replicas know nothing about settings, so such a command is rewritten into one that carries its own condition:

- An increment becomes a put of the sum, provided that the key is unchanged. A missing key counts as the field's value.
- A write with a lease becomes a transaction that is rejected if it would replace a permanent value.
- A write with a TTL cannot be part of a transaction. It is checked here, and applied if the key is unchanged.

The caller gets the result that its own command would have had. Wherever it can be, an attempt whose condition fails is
rejected, so that ``Cluster.outcome`` does not report it as applied.
"""

import sys
import weakref
from collections.abc import Awaitable, Callable, Container, Sequence
from functools import partial
from typing import Final

import trio

from replikv.errors import EncodingError, SchemaError, UnavailableError
from replikv.live_settings import temporary
from replikv.live_settings.binding import Values
from replikv.live_settings.effective import EffectiveValues
from replikv.live_settings.increments import depends_on_other_keys, starting_value, starts_from_zero
from replikv.live_settings.secrecy import Secrecy
from replikv.live_settings.writes import as_transaction, increment_of, leased_keys, leased_puts
from replikv.machine import commands
from replikv.machine.commands import Operation
from replikv.machine.envelope import ResultStatus
from replikv.machine.keyspace import Keyspace
from replikv.machine.keyvalue import no_lease
from replikv.machine.leases import NO_SUCH_LEASE
from replikv.machine.record import Record, lease_of, mod_revision_of, value_of
from replikv.machine.txn import (
    Comparison,
    Put,
    RawTxn,
    Relation,
    Target,
    TxnExecutor,
    decode_transact_result,
    encode_transact,
    encode_transact_result,
)
from replikv.machine.values import decode_value, encode_value
from replikv.peer.replicator import Replicator
from replikv.process.loop_thread import in_trio

__all__ = ["Rewriter", "Send"]

type Send = Callable[[Sequence[Values], bytes, float | None], Awaitable[bytes]]
"""Validates the writes of each branch of a command, and proposes the command with a deadline."""

type _Attempt = Callable[[float | None], Awaitable[bytes | None]]
"""Takes a deadline, and returns the result, or None after a conflict."""

_OK: Final = bytes([ResultStatus.OK])
_ABORTED: Final = bytes([ResultStatus.NO_LEASE]) + no_lease(NO_SUCH_LEASE).encode()
_REVISION_END: Final = 1 + commands.NUMBER_RESULT.size
"""Every result starts with the status and the revision."""


class Rewriter:
    """Rewrites the commands of one run of the cluster."""

    def __init__(
        self,
        replicator: Replicator,
        fields: Container[str],
        with_field: Callable[[str], list[EffectiveValues]],
        secrecy: Callable[[str], Secrecy],
        send: Send,
    ) -> None:
        self._replicator = replicator
        self._fields = fields
        self._with_field = with_field
        self._secrecy = secrecy
        self._send = send
        # Of the attempts that a process makes on one key at once, only one could succeed, so they take turns.
        self._turns: weakref.WeakValueDictionary[str, trio.Semaphore] = weakref.WeakValueDictionary()

    @property
    def _keyspace(self) -> Keyspace:
        return self._replicator.replica.keyspace

    def propose(self, payload: bytes, branches: Sequence[Values], deadline: float | None) -> Awaitable[bytes]:
        """Propose a command that makes these writes, rewritten if necessary."""
        if increment := increment_of(payload):
            key = increment[0]
            if key in self._fields and (found := self._with_field(key)) and not starts_from_zero(found[0], key):
                attempt = partial(self._increment, found[0], *increment)
                return self._repeat(key, attempt, deadline, catch_up=_stored_int(self._keyspace.get(key)) is None)
        elif settings := self._given_a_lease(payload, branches):
            if payload[0] == Operation.WITH_TTL:
                attempt = partial(self._write_with_ttl, payload, branches[0])
                return self._repeat(settings[0], attempt, deadline, catch_up=True)
            return self._repeat(None, partial(self._write_with_lease, payload, branches, settings), deadline)
        return self._send(branches, payload, deadline)

    def _given_a_lease(self, payload: bytes, branches: Sequence[Values]) -> list[str]:
        """Return the settings whose value a command may replace with a temporary one."""
        written = {key: None for writes in branches for key in writes if key in self._fields and writes[key]}
        if not written or commands.without_ttl(payload)[0] == Operation.SETDEFAULT:
            return []
        leased = () if temporary.may_replace_permanent.get() else leased_keys(payload, written) or ()
        return [key for key in written if key in leased]

    async def _repeat(
        self, key: str | None, attempt: _Attempt, deadline: float | None, *, catch_up: bool = False
    ) -> bytes:
        """Make attempts until one has no conflict. ``catch_up`` says that a stale replica could mislead the first."""
        settings, began = self._replicator.settings, trio.current_time()
        limit = deadline or began + settings.request_budget_s
        turn, has_turn = None if key is None else self._turns.setdefault(key, trio.Semaphore(1)), False
        try:
            with trio.move_on_at(limit):
                if catch_up:
                    await self._replicator.barrier()
                if turn is not None:
                    await turn.acquire()
                    has_turn = True
            while (now := trio.current_time()) < limit:
                # Only a command with the default deadline gets its history record in the same round.
                is_prompt = now - began < settings.heartbeat_interval_s
                if (result := await attempt(deadline if is_prompt else limit)) is not None:
                    return result
        finally:
            if turn is not None and has_turn and in_trio():  # otherwise, a forked child is finalizing this task
                turn.release()
        raise UnavailableError(
            f"not applied: for {settings.request_timeout_s:g} s, the cluster did not respond or other writes kept"
            " changing the same setting; nothing was changed, so it is safe to try again"
        )

    async def _increment(
        self, effective: EffectiveValues, key: str, by: int, ttl_ms: int, deadline: float | None
    ) -> bytes | None:
        self._with_field(key)  # brings the effective values up to date
        record = self._keyspace.get(key)
        if (start := starting_value(effective, key) if record is None else _stored_int(record)) is None:
            raise EncodingError(f"the value of {key!r:.100} is not an int, so nothing was added; put an int first")
        total = encode_value(start + by, sys.maxsize)
        if record is None and ttl_ms:
            result = await self._replace(key, total, None, ttl_ms, deadline)
        else:
            unchanged = [Comparison(Target.MOD_REVISION, key, Relation.EQUAL, mod_revision_of(record) if record else 0)]
            if record is None and depends_on_other_keys(binding := effective.binding, key):
                unchanged.append(Comparison(Target.UNCHANGED, binding.range, Relation.EQUAL, self._keyspace.revision))
            txn = RawTxn(unchanged, [Put(key, total, lease_of(record) if record else 0)], [temporary.abort_step(key)])
            result = await self._send([{key: total}], encode_transact(txn), deadline)
        if result is None or result[0] == ResultStatus.NO_LEASE:  # a conflict, or the key is about to expire
            return None
        return result if result[0] else result[:_REVISION_END] + total

    async def _write_with_ttl(self, payload: bytes, writes: Values, deadline: float | None) -> bytes | None:
        keyspace, txn = self._keyspace, as_transaction(commands.without_ttl(payload), writes)
        ((key, value, _),) = (step for step in txn.then if isinstance(step, Put))
        if not TxnExecutor(keyspace, 0, sys.maxsize, 0).run(RawTxn(txn.compares, (), ()))[0]:
            return _OK + commands.OUTCOME_RESULT.pack(keyspace.revision, False)
        if error := self._refusal([key]):
            raise error
        result = await self._replace(key, value, keyspace.get(key), commands.WITH_TTL.unpack_from(payload)[1], deadline)
        return result if result is None or result[0] or txn.compares else result[:_REVISION_END]

    async def _replace(
        self, key: str, value: bytes, record: Record | None, ttl_ms: int, deadline: float | None
    ) -> bytes | None:
        """Put a value with a TTL, unless the key no longer has this record."""
        replace = commands.encode_replace(key.encode(), value, mod_revision_of(record) if record else 0)
        result = await self._send([{key: value}], commands.encode_with_ttl(ttl_ms, replace), deadline)
        return result if result[0] or commands.decode_outcome_result(result[1:]).done else None

    async def _write_with_lease(
        self, payload: bytes, branches: Sequence[Values], settings: list[str], deadline: float | None
    ) -> bytes | None:
        txn = as_transaction(payload, branches[0])
        result = await self._send(branches, encode_transact(temporary.guarded(txn, set(settings))), deadline)
        if result == _ABORTED:
            if error := self._refusal(settings):
                raise error
            # Either the permanent value has gone since, or the transaction has a missing key's ``lease=KEEP``.
            return result if any(put.lease == NO_SUCH_LEASE for put in leased_puts(txn)) else None
        if result[0]:
            return result
        revision, outcome = decode_transact_result(result[1:])
        if payload[0] == Operation.TRANSACT:
            return _OK + encode_transact_result(revision, temporary.without_guards(txn, outcome))
        return result[:_REVISION_END] + (bytes([outcome.succeeded]) if txn.compares else b"")

    def _refusal(self, keys: list[str]) -> SchemaError | None:
        """Return the error for the first of these settings that has a permanent value."""
        for key in keys:
            if (record := self._keyspace.get(key)) is not None and not lease_of(record):
                field = next((".".join(each.binding.paths[key]) for each in self._with_field(key)), "")
                return temporary.permanent_value_error(record, self._secrecy(key), field)
        return None


def _stored_int(record: Record | None) -> int | None:
    return value if record is not None and type(value := decode_value(value_of(record))) is int else None
