"""Translation of etcd transactions into map transactions.

Most parts of a transaction have a direct equivalent. The rest are evaluated on this replica: comparisons of values that
Python code stored as something other than text, and puts that keep the key's current value. The result of that
evaluation is valid only while the keys are unchanged, so extra comparisons called *guards* check this when the
transaction is applied. If a guard fails, the transaction is translated again.

Range operations and ``prev_kv`` are not replicated. They are read from this replica afterwards (see ``txn_reads.py``).
"""

import contextlib
import operator
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any, Final, Literal

import trio

from replikv import (
    KEEP,
    CompactedError,
    Compare,
    Delete,
    DeleteRange,
    Entry,
    FutureRevisionError,
    LeaseExpiredError,
    Operation,
    Put,
    QuotaExceededError,
    ReplikvError,
    Txn,
    TxnResult,
)
from replikv.etcd import rpc
from replikv.etcd.backend import FIRST_REVISION_KEY, Backend, is_map_full
from replikv.etcd.grpc import GrpcError, Status
from replikv.etcd.keys import KeyRange, decode_key, decode_keys, decode_lease, encode_lease
from replikv.etcd.limits import Account
from replikv.etcd.ranges import encode_range, encode_records, entries_of, is_key_ordered, read_records
from replikv.etcd.sizes import check_size
from replikv.etcd.txn_reads import TxnView
from replikv.machine.keyspace import Keyspace
from replikv.machine.record import RECORD_HEADER, Record

__all__ = ["run_transaction"]

TEXT_END: Final = "\U0010ffff" * 2
"""A string that sorts after any realistic text.

In the map, ``value < TEXT_END`` is true only if the value is a str, so this comparison serves as a type check.
"""

BYTES_END: Final = b"\xff" * 16
"""The equivalent of ``TEXT_END`` for bytes."""

LOCAL_KEYS_MAX: Final = 1024
"""The maximum number of keys in a range that a comparison reads from the local replica.

The read blocks the event loop until it is complete.
"""

READ_BYTES_MAX: Final = 64 * 1024 * 1024
"""The maximum total size of the records that the range operations of one transaction read.

Without a limit, a small request could ask for thousands of copies of the whole map.
"""

INLINE_COPY_BYTES: Final = 2048
"""The size up to which keys are copied into a response without yielding to other tasks."""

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

type Operator = Literal["==", "!=", "<", ">"]

type Respond = Callable[[Iterator[Any], TxnView, rpc.ResponseOp], Awaitable[None]]
"""A callback that fills in the response to one etcd operation.

It takes the results of the map operations that implement the etcd operation, and the map as that operation saw it.
"""


class _ReadLimitError(ReplikvError):
    """A transaction's range operations read more than ``READ_BYTES_MAX``."""


async def run_transaction(backend: Backend, request: rpc.TxnRequest, account: Account) -> rpc.TxnResponse:
    """Run an etcd transaction. Raise GrpcError if it is invalid. Errors from ``store.txn`` propagate."""
    check_size(request)
    is_fresh = compares_values_locally = False
    while True:
        lowering = _Lowering(backend, account, compares_values_locally=compares_values_locally)
        with contextlib.closing(lowering):
            try:
                if (response := await lowering.run(request)) is not None:
                    return response
            except FutureRevisionError:
                if is_fresh:
                    raise
                await backend.store.barrier()
                is_fresh = True
            except QuotaExceededError as exc:
                if is_map_full(exc) or not lowering.has_value_compares:
                    raise
                compares_values_locally = True  # the values may exceed what a replicated command can read


class _Lowering:
    """One attempt to run an etcd transaction as a map transaction. Close it to release the history that it pins."""

    def __init__(self, backend: Backend, account: Account, *, compares_values_locally: bool) -> None:
        self.has_value_compares = False
        """Whether the map transaction compares values."""
        self._backend = backend
        self._account = account
        self._store = backend.store
        self._compares_values_locally = compares_values_locally
        self._guards: list[Compare] = []
        self._required_keys: list[str] = []
        """Keys that must already exist, because the transaction puts them with ``ignore_value`` or ``ignore_lease``."""
        self._bytes_read = 0
        self._keyspace = backend.peer.replica.keyspace
        self._pins = [self._keyspace.pin()]
        """Keeps every revision that the transaction reads in memory, even if it is compacted in the meantime."""

    def close(self) -> None:
        """Release the pinned revisions."""
        for pin in self._pins:
            pin.release()

    async def run(self, request: rpc.TxnRequest) -> rpc.TxnResponse | None:
        """Return the response, or None if the attempt changed nothing and must be repeated."""
        txn, respond = self._transaction(request)
        try:
            if not self._guards:
                result = await self._store.txn(txn.compares, txn.then, txn.otherwise)
            elif guarded := await self._store.txn(self._guards, [txn]):
                result = guarded.results[0]
            else:
                return None  # this replica has applied the conflicting changes, so the next attempt sees them
        except LeaseExpiredError:
            if any(key not in self._store for key in self._required_keys):
                raise _key_not_found() from None
            raise
        has_written = _has_written(result)
        if has_written:
            self._account.written_revision = result.revision
        before = result.revision - has_written
        response = rpc.TxnResponse(header=self._backend.header(result.revision))
        # Clients take etcd's errors to mean that nothing was written, so these errors must say otherwise.
        outcome = f"was applied at revision {result.revision}" if has_written else "changed nothing"
        try:
            await respond(
                result, TxnView(self._keyspace_at(before, result.revision), self._backend.prefix, before), response
            )
        except CompactedError:
            if not has_written:
                return None
            raise GrpcError(
                Status.UNKNOWN,
                f"replikv: the transaction {outcome}, but that revision was compacted before this member could read it;"
                " read the keys again",
            ) from None
        except _ReadLimitError:
            raise GrpcError(
                Status.RESOURCE_EXHAUSTED,
                f"replikv: the transaction {outcome}, but its ranges read more than {READ_BYTES_MAX >> 20} MiB; read"
                f" them outside the transaction, at revision {result.revision}",
            ) from None
        return response

    def _keyspace_at(self, first: int, last: int) -> Keyspace:
        """Return the keyspace that has reached ``last``, with its history pinned from ``first`` on if it has any."""
        if self._keyspace.revision >= last:
            return self._keyspace
        keyspace = self._backend.peer.replica.keyspace  # the replica caught up by installing a snapshot
        self._pins.append(keyspace.pin(max(first, keyspace.floor)))
        return keyspace

    def _transaction(
        self, request: rpc.TxnRequest
    ) -> tuple[Txn, Callable[[TxnResult, TxnView, rpc.TxnResponse], Awaitable[None]]]:
        """Return the map transaction, and a function that converts its result to the etcd response."""
        compares = [compare for one in request.compare for compare in self._compare(one)]
        then = [self._operation(one) for one in request.success]
        otherwise = [self._operation(one) for one in request.failure]

        async def respond(result: TxnResult, view: TxnView, response: Any) -> None:
            response.header.SetInParent()
            response.succeeded = result.succeeded
            results = iter(result.results)
            for _, one in then if result.succeeded else otherwise:
                await one(results, view, response.responses.add())

        return Txn(compares, _steps(then), _steps(otherwise)), respond

    # -- comparisons ---------------------------------------------------------------------------------------------------

    def _compare(self, compare: rpc.Compare) -> list[Compare]:
        """Translate an etcd comparison into map comparisons that are all true if the original is true."""
        keys = decode_keys(compare.key, compare.range_end)
        try:
            operator = _OPERATORS[compare.result]
            target = rpc.CompareTarget(compare.target)
        except KeyError, ValueError:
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
            self._guards.append(Compare.version(key, "==", 0))
            return _NEVER  # as in etcd, even != is false for a missing key
        entry = self._store.entry(key)
        if not (self._compares_values_locally or self._backend.values.is_json(key)):
            # When both operands are str or both are bytes, the map compares them the same way etcd does. The extra
            # comparison in ``_guards`` checks that the value still has the same type when the transaction is applied.
            if type(entry.value) is str and entry.value < TEXT_END and (text := _text(operand)) is not None:
                self._guards.append(Compare.value(key, "<", TEXT_END))
                self.has_value_compares = True
                return [Compare.value(key, operator, text)]
            if type(entry.value) is bytes and entry.value < BYTES_END:
                self._guards.append(Compare.value(key, "<", BYTES_END))
                self.has_value_compares = True
                return [Compare.value(key, operator, operand)]
        self._guards.append(Compare.mod_revision(key, "==", entry.mod_revision))
        return [] if _HOLDS[operator](self._backend.values.read(entry), operand) else _NEVER

    def _compare_locally(
        self, keys: KeyRange, holds: Callable[[Entry], bool], holds_without_keys: bool
    ) -> list[Compare]:
        """Evaluate a comparison against the local replica. It is true only if it holds for every key in the range."""
        revision = self._store.revision
        parts = self._backend.visible_ranges(keys)
        entries = self._read(keys)
        for entry in entries:
            if not holds(entry):
                self._guards.append(Compare.mod_revision(entry.key, "==", entry.mod_revision))
                return _NEVER
        if not entries:
            self._guards += [Compare.version(None, "==", 0, start=part.start, stop=part.stop) for part in parts]
            return [] if holds_without_keys else _NEVER
        self._guards.append(Compare.mod_revision(entries[0].key, "==", entries[0].mod_revision))
        self._guards += [
            Compare.mod_revision(None, "<", revision + 1, start=part.start, stop=part.stop) for part in parts
        ]
        return []

    def _read(self, keys: KeyRange) -> list[Entry]:
        records = read_records(self._backend, keys, rpc.RangeRequest(limit=LOCAL_KEYS_MAX + 1))
        entries = list(entries_of(self._backend, records))
        if len(entries) > LOCAL_KEYS_MAX:
            raise GrpcError(
                Status.INVALID_ARGUMENT,
                f"replikv: a comparison can cover at most {LOCAL_KEYS_MAX} keys; compare a smaller range",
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
            txn, respond = self._transaction(operation.request_txn)
            return [txn], lambda results, view, response: respond(next(results), view, response.response_txn)
        raise _key_not_found()  # etcd returns this error for an empty operation

    def _range(self, request: rpc.RangeRequest) -> tuple[Sequence[Operation], Respond]:
        keys = decode_keys(request.key, request.range_end)
        backend, past = self._backend, None
        if request.revision > 0:
            backend.check_retained(request.revision)
            self._pins.append(self._keyspace.pin(request.revision))
            past = TxnView(self._keyspace, backend.prefix, request.revision)

        async def respond(_: Iterator[Any], view: TxnView, response: rpc.ResponseOp) -> None:
            source, found = past or view, response.response_range
            found.header.revision = view.revision
            records = self._metered(request, read_records(backend, keys, request, source.scan))
            if keys.is_single:
                single = list(records)
                count, records = len(single), iter(single)
            else:
                async with backend.time_slice:
                    count = sum(map(source.count, backend.visible_ranges(keys)))
            for chunk in await encode_range(backend, request, count, records, self._account):
                await self._prepare_copy(chunk)
                found.MergeFromString(chunk)

        return [], respond

    async def _prepare_copy(self, chunk: bytes) -> None:
        """Hold the memory for copying a chunk into the response, and yield to other tasks unless it is small."""
        await self._account.grow_draft(len(chunk))
        if len(chunk) > INLINE_COPY_BYTES:
            await trio.lowlevel.checkpoint()

    async def _read_previous(self, view: TxnView, keys: KeyRange, add: Callable[[rpc.KeyValue], None]) -> None:
        """Call ``add`` with each key in the range, as it is before the current operation changes it."""
        for chunk in await encode_records(self._backend, view.scan(keys), self._account):
            await self._prepare_copy(chunk)
            for previous in rpc.RangeResponse.FromString(chunk).kvs:
                add(previous)

    def _metered(
        self, request: rpc.RangeRequest, records: Iterator[tuple[str, Record]]
    ) -> Iterator[tuple[str, Record]]:
        """Pass the records through, counting them towards ``READ_BYTES_MAX``."""
        skips_values = request.keys_only and is_key_ordered(request)
        for key, record in records:
            self._bytes_read += len(key) + (RECORD_HEADER.size if skips_values else len(record))
            if self._bytes_read > READ_BYTES_MAX:
                raise _ReadLimitError("the transaction reads too much")
            yield key, record

    def _put(self, request: rpc.PutRequest) -> tuple[Sequence[Operation], Respond]:
        key = decode_key(request.key)
        self._backend.check_writable(key)
        self._backend.check_lease(request.lease)
        if request.ignore_value and request.value:
            raise GrpcError(Status.INVALID_ARGUMENT, "etcdserver: value is provided")
        if request.ignore_lease and request.lease:
            raise GrpcError(Status.INVALID_ARGUMENT, "etcdserver: lease is provided")
        put = Put(key, request.value, KEEP if request.ignore_lease else decode_lease(request.lease) or None)
        if request.ignore_value or request.ignore_lease:
            self._required_keys.append(key)
        if not request.ignore_value:
            puts = self._backend.values.puts(put)
        elif key in self._store:
            entry = self._store.entry(key)
            self._guards.append(Compare.mod_revision(key, "==", entry.mod_revision))
            puts = self._backend.values.puts_keeping_value(entry, put)
        else:
            self._guards.append(Compare.version(key, "==", 0))
            puts = [Put(key, None, KEEP)]  # the key is missing, so this put fails if its branch runs
        steps: list[Operation] = [*puts]
        if FIRST_REVISION_KEY in self._store:
            steps.append(Delete(FIRST_REVISION_KEY))

        async def respond(results: Iterator[Any], view: TxnView, response: rpc.ResponseOp) -> None:
            for _ in steps:
                next(results)
            keys = decode_keys(request.key, b"")
            if request.prev_kv:
                await self._read_previous(view, keys, response.response_put.prev_kv.CopyFrom)
            view.advance(keys)
            response.response_put.header.revision = view.revision

        return steps, respond

    def _delete_range(self, request: rpc.DeleteRangeRequest) -> tuple[Sequence[Operation], Respond]:
        backend = self._backend
        backend.check_writes()
        parts = backend.visible_ranges(decode_keys(request.key, request.range_end))
        steps = [
            Delete(part.start) if part.is_single else DeleteRange(start=part.start, stop=part.stop) for part in parts
        ]

        async def respond(results: Iterator[Any], view: TxnView, response: rpc.ResponseOp) -> None:
            done: Any = response.response_delete_range
            for part in parts:
                if deleted := int(next(results)):
                    if request.prev_kv:
                        await self._read_previous(view, part, done.prev_kvs.append)
                    done.deleted += deleted
                    view.advance(part)
            done.header.revision = view.revision

        return steps, respond


def _steps(operations: Sequence[tuple[Sequence[Operation], Respond]]) -> list[Operation]:
    return [step for steps, _ in operations for step in steps]


def _has_written(result: TxnResult) -> bool:
    """Return whether a transaction without reads changed a key. Only a delete that found nothing has a false result."""
    return any(_has_written(one) if isinstance(one, TxnResult) else one for one in result.results)


def _key_not_found() -> GrpcError:
    return GrpcError(Status.INVALID_ARGUMENT, "etcdserver: key not found")


def _text(data: bytes) -> str | None:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return None
