"""Translation of etcd transactions into map transactions.

Most parts of a transaction have a direct equivalent. The rest are evaluated on this replica: comparisons of values that
Python code stored as something other than text, and puts that keep the key's current value. The result of that
evaluation is valid only while the keys are unchanged, so extra comparisons called *guards* check this when the
transaction is applied. If a guard fails, the transaction is translated again.
"""

from __future__ import annotations

import itertools
import operator
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, Literal, TypeAlias

from replikv import (
    KEEP,
    Compare,
    Delete,
    DeleteRange,
    Entry,
    FutureRevisionError,
    Get,
    GetRange,
    LeaseExpiredError,
    Operation,
    Put,
    Txn,
    TxnResult,
)
from replikv.etcd import rpc
from replikv.etcd.backend import FIRST_REVISION_KEY, Backend
from replikv.etcd.grpc import GrpcError, Status
from replikv.etcd.keys import KeyRange, decode_key, decode_keys, decode_lease, encode_lease
from replikv.etcd.ranges import count_entries, pick_entries, read_entries
from replikv.etcd.sizes import check_size

__all__ = ["run_transaction"]

TEXT_END: Final = "\U0010ffff" * 2
"""A string that sorts after any realistic text.

In the map, ``value < TEXT_END`` is true only if the value is a str, so this comparison serves as a type check.
"""

BYTES_END: Final = b"\xff" * 16
"""The equivalent of ``TEXT_END`` for bytes."""

LOCAL_KEYS_MAX: Final = 1024
"""The maximum number of keys in a range that a transaction reads from the local replica.

The read blocks the event loop until it is complete.
"""

_OPERATORS: Final[dict[int, Operator]] = {
    rpc.CompareResult.EQUAL: "==",
    rpc.CompareResult.GREATER: ">",
    rpc.CompareResult.LESS: "<",
    rpc.CompareResult.NOT_EQUAL: "!=",
}
_HOLDS: Final[dict[Operator, Callable[[Any, Any], bool]]] = {
    "==": operator.eq,
    ">": operator.gt,
    "<": operator.lt,
    "!=": operator.ne,
}
_NEVER: Final = [Compare.version("", "<", 0)]
"""A comparison that is always false."""

Operator: TypeAlias = Literal["==", "!=", "<", ">"]

Respond: TypeAlias = Callable[[Iterator[Any], int], rpc.ResponseOp]
"""A callback that builds the response to one etcd operation.

It takes the results of the map operations that implement the etcd operation, and the transaction's revision.
"""


async def run_transaction(backend: Backend, request: rpc.TxnRequest) -> rpc.TxnResponse:
    """Run an etcd transaction. Raise GrpcError if it is invalid. Errors from ``store.txn`` propagate."""
    check_size(request)
    is_fresh = False
    while True:
        lowering = _Lowering(backend)
        try:
            txn, respond = lowering.transaction(request)
        except FutureRevisionError:
            if is_fresh:
                raise
            await backend.store.barrier()
            is_fresh = True
            continue
        try:
            if not lowering.guards:
                result = await backend.store.txn(txn.compares, txn.then, txn.otherwise)
            else:
                guarded = await backend.store.txn(lowering.guards, [txn])
                if not guarded:
                    continue  # retry, now that this replica has applied the conflicting changes
                result = guarded.results[0]
        except LeaseExpiredError:
            if any(key not in backend.store for key in lowering.required_keys):
                raise _key_not_found() from None
            raise
        response = respond(result)
        response.header.CopyFrom(backend.header(result.revision))
        return response


class _Lowering:
    """Translates one etcd transaction into a map transaction."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._store = backend.store
        self.guards: list[Compare] = []
        self.required_keys: list[str] = []
        """Keys that must already exist, because the transaction puts them with ``ignore_value`` or ``ignore_lease``."""

    def transaction(self, request: rpc.TxnRequest) -> tuple[Txn, Callable[[TxnResult], rpc.TxnResponse]]:
        """Return the map transaction, and a function that converts its result to the etcd response."""
        compares = [compare for one in request.compare for compare in self._compare(one)]
        then = [self._operation(one) for one in request.success]
        otherwise = [self._operation(one) for one in request.failure]

        def respond(result: TxnResult) -> rpc.TxnResponse:
            results = iter(result.results)
            done = then if result.succeeded else otherwise
            return rpc.TxnResponse(
                header=rpc.ResponseHeader(),
                succeeded=result.succeeded,
                responses=[one(results, result.revision) for _, one in done],
            )

        return Txn(compares, _steps(then), _steps(otherwise)), respond

    # -- comparisons ---------------------------------------------------------------------------------------------------

    def _compare(self, compare: rpc.Compare) -> list[Compare]:
        """Translate an etcd comparison into map comparisons that are all true if the original is true."""
        keys = decode_keys(compare.key, compare.range_end)
        try:
            operator = _OPERATORS[compare.result]
            target = rpc.CompareTarget(compare.target)
        except (KeyError, ValueError):
            raise GrpcError(Status.INVALID_ARGUMENT, "replikv: unknown comparison operator or target") from None
        holds = _HOLDS[operator]
        if target == rpc.CompareTarget.VALUE:
            operand = compare.value
            if keys.is_single and not self._backend.hides(keys.start):
                return self._compare_value(keys.start, operator, operand)
            read = self._backend.values.read
            return self._compare_locally(keys, lambda entry: holds(read(entry), operand), False)
        make, attribute, number = {
            rpc.CompareTarget.VERSION: (Compare.version, "version", compare.version),
            rpc.CompareTarget.CREATE: (Compare.create_revision, "create_revision", compare.create_revision),
            rpc.CompareTarget.MOD: (Compare.mod_revision, "mod_revision", compare.mod_revision),
            rpc.CompareTarget.LEASE: (Compare.lease, "lease", compare.lease),
        }[target]
        is_signed = target == rpc.CompareTarget.LEASE and operator in ("<", ">")  # the map has no negative ids
        if number < 0 or is_signed or self._backend.visible_ranges(keys) != [keys]:
            return self._compare_locally(
                keys, lambda entry: holds(encode_lease(getattr(entry, attribute)), number), holds(0, number)
            )
        if keys.is_single:
            return [make(keys.start, operator, number)]
        return [make(None, operator, number, start=keys.start, stop=keys.stop)]

    def _compare_value(self, key: str, operator: Operator, operand: bytes) -> list[Compare]:
        if key not in self._store:
            self.guards.append(Compare.version(key, "==", 0))
            return _NEVER  # as in etcd, even != is false for a missing key
        entry = self._store.entry(key)
        if not self._backend.values.is_json(key):
            # When both operands are str or both are bytes, the map compares them the same way etcd does. The extra
            # comparison in ``guards`` checks that the value still has the same type when the transaction is applied.
            if type(entry.value) is str and entry.value < TEXT_END and (text := _text(operand)) is not None:
                self.guards.append(Compare.value(key, "<", TEXT_END))
                return [Compare.value(key, operator, text)]
            if type(entry.value) is bytes and entry.value < BYTES_END:
                self.guards.append(Compare.value(key, "<", BYTES_END))
                return [Compare.value(key, operator, operand)]
        self.guards.append(Compare.mod_revision(key, "==", entry.mod_revision))
        return [] if _HOLDS[operator](self._backend.values.read(entry), operand) else _NEVER

    def _compare_locally(
        self, keys: KeyRange, holds: Callable[[Entry], bool], holds_without_keys: bool
    ) -> list[Compare]:
        """Evaluate a comparison against the local replica. It is true only if it holds for every key in the range."""
        revision = self._store.revision
        parts = self._backend.visible_ranges(keys)
        entries = self._read(keys, rpc.RangeRequest())
        for entry in entries:
            if not holds(entry):
                self.guards.append(Compare.mod_revision(entry.key, "==", entry.mod_revision))
                return _NEVER
        if not entries:
            self.guards += [Compare.version(None, "==", 0, start=part.start, stop=part.stop) for part in parts]
            return [] if holds_without_keys else _NEVER
        self.guards.append(Compare.mod_revision(entries[0].key, "==", entries[0].mod_revision))
        self.guards += [
            Compare.mod_revision(None, "<", revision + 1, start=part.start, stop=part.stop) for part in parts
        ]
        return []

    def _read(self, keys: KeyRange, request: rpc.RangeRequest) -> list[Entry]:
        entries = list(itertools.islice(read_entries(self._backend, keys, request), LOCAL_KEYS_MAX + 1))
        if len(entries) > LOCAL_KEYS_MAX:
            raise GrpcError(
                Status.INVALID_ARGUMENT, f"replikv: a transaction can read at most {LOCAL_KEYS_MAX} keys from a range"
            )
        return entries

    # -- operations ----------------------------------------------------------------------------------------------------

    def _operation(self, operation: rpc.RequestOp) -> tuple[Sequence[Operation], Respond]:
        """Return the map operations that implement an etcd operation, and a function that builds its response."""
        if operation.HasField("request_range"):
            return self._range(operation.request_range)
        if operation.HasField("request_put"):
            return self._put(operation.request_put)
        if operation.HasField("request_delete_range"):
            return self._delete_range(operation.request_delete_range)
        if operation.HasField("request_txn"):
            txn, respond = self.transaction(operation.request_txn)
            return [txn], lambda results, _: rpc.ResponseOp(response_txn=respond(next(results)))
        raise _key_not_found()  # etcd returns this error for an empty operation

    def _range(self, request: rpc.RangeRequest) -> tuple[Sequence[Operation], Respond]:
        keys = decode_keys(request.key, request.range_end)
        past: list[Entry] = []
        count = 0
        steps: list[Operation] = []
        if request.revision > 0:  # past revisions are immutable, so they can be read locally
            past = self._read(keys, request)
            count = count_entries(self._backend, keys, request)
        else:
            steps = [_get(part) for part in self._backend.visible_ranges(keys)]

        def respond(results: Iterator[Any], revision: int) -> rpc.ResponseOp:
            entries = [entry for _ in steps for entry in _entries(next(results))] or past
            response = rpc.RangeResponse(header=rpc.ResponseHeader(revision=revision), count=count or len(entries))
            picked, more = pick_entries(self._backend, request, entries, response.count)
            if not request.count_only:
                kvs = [self._backend.key_value(entry, keys_only=request.keys_only) for entry in picked]
                response.MergeFrom(rpc.RangeResponse(kvs=kvs, more=more))
            return rpc.ResponseOp(response_range=response)

        return steps, respond

    def _put(self, request: rpc.PutRequest) -> tuple[Sequence[Operation], Respond]:
        key = decode_key(request.key)
        self._backend.check_writable(key)
        if request.ignore_value and request.value:
            raise GrpcError(Status.INVALID_ARGUMENT, "etcdserver: value is provided")
        if request.ignore_lease and request.lease:
            raise GrpcError(Status.INVALID_ARGUMENT, "etcdserver: lease is provided")
        put = Put(key, request.value, KEEP if request.ignore_lease else decode_lease(request.lease) or None)
        if request.ignore_value or request.ignore_lease:
            self.required_keys.append(key)
        if not request.ignore_value:
            puts = self._backend.values.puts(put)
        elif key in self._store:
            entry = self._store.entry(key)
            self.guards.append(Compare.mod_revision(key, "==", entry.mod_revision))
            puts = self._backend.values.puts_keeping_value(entry, put)
        else:
            self.guards.append(Compare.version(key, "==", 0))
            puts = [Put(key, None, KEEP)]  # the key is missing, so this put fails if its branch runs
        steps: list[Operation] = [Get(key), *puts] if request.prev_kv else [*puts]
        if FIRST_REVISION_KEY in self._store:
            steps.append(Delete(FIRST_REVISION_KEY))

        def respond(results: Iterator[Any], revision: int) -> rpc.ResponseOp:
            previous, *_ = [next(results) for _ in steps]
            response = rpc.PutResponse(header=rpc.ResponseHeader(revision=revision))
            if request.prev_kv and previous is not None:
                response.prev_kv.CopyFrom(self._backend.key_value(previous))
            return rpc.ResponseOp(response_put=response)

        return steps, respond

    def _delete_range(self, request: rpc.DeleteRangeRequest) -> tuple[Sequence[Operation], Respond]:
        self._backend.check_writes()
        parts = self._backend.visible_ranges(decode_keys(request.key, request.range_end))
        steps: list[Operation] = []
        for part in parts:
            if request.prev_kv:
                steps.append(_get(part))
            steps.append(Delete(part.start) if part.is_single else DeleteRange(start=part.start, stop=part.stop))

        def respond(results: Iterator[Any], revision: int) -> rpc.ResponseOp:
            previous: list[Entry] = []
            deleted = 0
            for _ in parts:
                if request.prev_kv:
                    previous += _entries(next(results))
                deleted += int(next(results))
            response = rpc.DeleteRangeResponse(
                header=rpc.ResponseHeader(revision=revision),
                deleted=deleted,
                prev_kvs=[self._backend.key_value(entry) for entry in previous],
            )
            return rpc.ResponseOp(response_delete_range=response)

        return steps, respond


def _steps(operations: Sequence[tuple[Sequence[Operation], Respond]]) -> list[Operation]:
    return [step for steps, _ in operations for step in steps]


def _get(keys: KeyRange) -> Operation:
    return Get(keys.start) if keys.is_single else GetRange(start=keys.start, stop=keys.stop)


def _entries(result: Entry | list[Entry] | None) -> list[Entry]:
    """Convert the result of ``Get`` or ``GetRange`` to a list of entries."""
    return result if isinstance(result, list) else [] if result is None else [result]


def _key_not_found() -> GrpcError:
    return GrpcError(Status.INVALID_ARGUMENT, "etcdserver: key not found")


def _text(data: bytes) -> str | None:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return None
