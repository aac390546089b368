"""Transactions: steps to take if all comparisons hold, and steps to take otherwise, at one revision.

The rules are those of etcd (server/etcdserver/txn), and the same on every replica:

1. All comparisons, those of nested transactions included, are of the state before the transaction. So the branches are
   chosen before the first step.
2. Steps are taken in order. A read sees the earlier writes of the same transaction.
3. A key is put at most once, and not deleted as well, whichever branches are taken. This is checked without the state.
4. A missing key has version, revisions and lease 0, and no value. "No value" differs from every value, and is neither
   less nor greater than one. A comparison of a range holds if it holds for each key of the range. For a range without
   keys, it holds if it holds for a missing key.
5. Comparisons, steps and the keys of ranges count as operations of the command, whose number is limited. The bytes of
   the values that are read, and the depth of nesting, are limited, too.

The first half of this module has the parts of a transaction and their bytes: a fixed big-endian layout
(``docs/format.md``), in which values stay as they were encoded. The second half applies them to the keyspace.
"""

from __future__ import annotations

import bisect
import decimal
import enum
import heapq
import struct
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final, NamedTuple, TypeAlias, cast

from sortedcontainers import SortedList

from replikv.machine.commands import CommandRejectedError, Operation
from replikv.machine.envelope import ResultStatus
from replikv.machine.keyspace import Keyspace, KeyWrite
from replikv.machine.ranges import KeyRange
from replikv.machine.record import Record, is_live, lease_of, pack_record, unpack_record, value_of
from replikv.machine.values import decode_value

__all__ = [
    "DEPTH_MAX",
    "READ_BYTES_MAX",
    "UNLIMITED",
    "Comparison",
    "Delete",
    "Get",
    "Put",
    "RawKeyValue",
    "RawTxn",
    "Relation",
    "Step",
    "StepKind",
    "Target",
    "TransactResult",
    "TxnExecutor",
    "decode_transact",
    "decode_transact_result",
    "encode_transact",
    "written_twice",
]

DEPTH_MAX: Final = 16
"""The depth of nested transactions, the outermost one included."""

UNLIMITED: Final = 0xFFFFFFFF
"""As the limit of a GET."""

_HEADER: Final = struct.Struct(">III")
"""A choice: numbers of comparisons, of steps to take if they hold, and of steps to take if not; then all of them."""
_COMPARISON: Final = struct.Struct(">BB")
"""Target, relation; then the keys; then the operand."""
_NUMBER: Final = struct.Struct(">Q")
"""The operand of all targets but VALUE."""
_SIZE: Final = struct.Struct(">I")
"""The operand of VALUE: bytes of the value, 0 for none; value."""
_KEYS: Final = struct.Struct(">BII")
"""One key or a range: form, bytes of the key or of the start, bytes of the stop; these."""
_ONE_KEY, _CLOSED_RANGE, _OPEN_RANGE = 0, 1, 2
_PUT: Final = struct.Struct(">QII")
"""Behind its kind: lease, bytes of the key, bytes of the value; key, value."""
_TXN_RESULT: Final = struct.Struct(">BI")
"""Of a choice: 1 if the comparisons held, number of steps taken; then the result of each, which begins with its kind:
PUT nothing, DELETE and GET a number and then so many records, CHOICE the result of a choice."""
_KEY_VALUE: Final = struct.Struct(">IIQQQQ")
"""Bytes of the key, bytes of the value, create_revision, mod_revision, version, lease; key, value."""


class Target(enum.IntEnum):
    """The property of a key that is compared."""

    VALUE = 1
    VERSION = 2
    CREATE_REVISION = 3
    MOD_REVISION = 4
    LEASE = 5
    UNCHANGED = 6
    """No key of the range was put or deleted after the revision that is the operand. The relation is EQUAL."""


class Relation(enum.IntEnum):
    """The property of the key is on the left, the operand on the right."""

    EQUAL = 1
    NOT_EQUAL = 2
    LESS = 3
    GREATER = 4


_TARGETS: Final = {int(target): target for target in Target}  # a look-up, where Target() is a call
_RELATIONS: Final = {int(relation): relation for relation in Relation}


class StepKind(enum.IntEnum):
    """The first byte of a step, and of its result."""

    PUT = 1
    DELETE = 2
    GET = 3
    TXN = 4


class Comparison(NamedTuple):
    """Compares a property of one key, or of each key of a range, with the operand."""

    target: Target
    keys: str | KeyRange
    relation: Relation
    operand: bytes | int | None
    """An encoded value or None for the absence of one if the target is VALUE, else a number."""


class Put(NamedTuple):
    """Set a key."""

    key: str
    value: bytes
    lease: int


class Delete(NamedTuple):
    """Remove a key, or all keys of a range."""

    keys: str | KeyRange


class Get(NamedTuple):
    """Read a key, or the first ``limit`` keys of a range."""

    keys: str | KeyRange
    limit: int = UNLIMITED


class RawTxn(NamedTuple):
    """Takes the steps of ``then`` if all comparisons hold, else those of ``otherwise``. It can be a step itself."""

    compares: Sequence[Comparison]
    then: Sequence[Step]
    otherwise: Sequence[Step]


Step: TypeAlias = Put | Delete | Get | RawTxn


class RawKeyValue(NamedTuple):
    """A record that a GET answers with."""

    key: str
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


class TransactResult(NamedTuple):
    """Of a choice: whether its comparisons held, and the result of each step that was taken.

    Put: None. Delete: the number of keys that were there. Get: a list of RawKeyValue. RawTxn: its TransactResult.
    """

    succeeded: bool
    results: list[int | list[RawKeyValue] | TransactResult | None]


# -- encoding ----------------------------------------------------------------------------------------------------------


def encode_transact(txn: RawTxn) -> bytes:
    """TRANSACT: the payload. The caller checks ``DEPTH_MAX``."""
    parts = [bytes([Operation.TRANSACT])]
    _encode_txn(txn, parts)
    return b"".join(parts)


def _encode_txn(txn: RawTxn, parts: list[bytes]) -> None:
    parts.append(_HEADER.pack(len(txn.compares), len(txn.then), len(txn.otherwise)))
    for target, keys, relation, operand in txn.compares:
        parts.append(_COMPARISON.pack(target, relation))
        _encode_keys(keys, parts)
        if isinstance(operand, int):
            parts.append(_NUMBER.pack(operand))
        else:
            value = operand or b""
            parts += (_SIZE.pack(len(value)), value)
    for step in (*txn.then, *txn.otherwise):
        match step:
            case Put(name, value, lease):
                key = name.encode()
                parts += (bytes([StepKind.PUT]), _PUT.pack(lease, len(key), len(value)), key, value)
            case Delete(keys):
                parts.append(bytes([StepKind.DELETE]))
                _encode_keys(keys, parts)
            case Get(keys, limit):
                parts.append(bytes([StepKind.GET]))
                _encode_keys(keys, parts)
                parts.append(_SIZE.pack(limit))
            case RawTxn():
                parts.append(bytes([StepKind.TXN]))
                _encode_txn(step, parts)


def _encode_keys(keys: str | KeyRange, parts: list[bytes]) -> None:
    if isinstance(keys, str):
        key = keys.encode()
        parts += (_KEYS.pack(_ONE_KEY, len(key), 0), key)
        return
    # The end of a prefix may be a lone surrogate: no character, but a place in the order.
    start = keys.start.encode(errors="surrogatepass")
    stop = b"" if keys.stop is None else keys.stop.encode(errors="surrogatepass")
    form = _OPEN_RANGE if keys.stop is None else _CLOSED_RANGE
    parts += (_KEYS.pack(form, len(start), len(stop)), start, stop)


# -- decoding ----------------------------------------------------------------------------------------------------------


def decode_transact(data: bytes, offset: int, operations_max: int) -> tuple[RawTxn, int]:
    """The transaction in the payload at ``offset``, to its end, and how many operations it has.

    Raises RefusedError, struct.error, IndexError and UnicodeDecodeError for bytes that :func:`encode_transact` does not
    write, and for a transaction that breaks rule 3 or 5.
    """
    reader = _Reader(data, offset + 1, operations_max)
    txn = reader.txn(1)
    if reader.position != len(data):
        raise CommandRejectedError("the transaction is not as long as its parts say")
    if (key := written_twice(txn)) is not None:
        raise CommandRejectedError(f"the transaction puts the key '{key[:100]}' twice, or deletes it as well")
    return txn, reader.operations


class _Reader:
    """Reads a payload from a position on."""

    def __init__(self, data: bytes, position: int, operations_max: int) -> None:
        self.data = data
        self.position = position
        self.operations = 0
        self._operations_max = operations_max

    def txn(self, depth: int) -> RawTxn:
        if depth > DEPTH_MAX:
            raise CommandRejectedError(f"more than {DEPTH_MAX} transactions within each other")
        compares, then, otherwise = self._unpack(_HEADER)
        self.operations += compares + then + otherwise
        if self.operations > self._operations_max:
            raise _too_many(self._operations_max)
        return RawTxn(
            [self._comparison() for _ in range(compares)],
            [self._step(depth) for _ in range(then)],
            [self._step(depth) for _ in range(otherwise)],
        )

    def _comparison(self) -> Comparison:
        target, relation = self._unpack(_COMPARISON)
        target, relation = _TARGETS.get(target), _RELATIONS.get(relation)
        if target is None or relation is None or (target == Target.UNCHANGED and relation != Relation.EQUAL):
            raise CommandRejectedError("a comparison that no version of replikv makes")
        keys = self._keys()
        if target != Target.VALUE:
            return Comparison(target, keys, relation, self._unpack(_NUMBER)[0])
        (size,) = self._unpack(_SIZE)
        return Comparison(target, keys, relation, self._read_bytes(size) or None)

    def _step(self, depth: int) -> Step:
        kind = self.data[self.position]
        self.position += 1
        if kind == StepKind.PUT:
            lease, key_size, value_size = self._unpack(_PUT)
            key, value = self._read_bytes(key_size).decode(), self._read_bytes(value_size)
            if not value:
                raise CommandRejectedError("the transaction puts a key without a value")
            return Put(key, value, lease)
        if kind == StepKind.DELETE:
            return Delete(self._keys())
        if kind == StepKind.GET:
            return Get(self._keys(), self._unpack(_SIZE)[0])
        if kind == StepKind.TXN:
            return self.txn(depth + 1)
        raise CommandRejectedError("a step of a transaction that no version of replikv makes")

    def _keys(self) -> str | KeyRange:
        form, size, stop_size = self._unpack(_KEYS)
        if form == _ONE_KEY and not stop_size:
            return self._read_bytes(size).decode()
        if form > _OPEN_RANGE or (stop_size and form != _CLOSED_RANGE):
            raise CommandRejectedError("keys in a form that no version of replikv writes")
        start = self._read_bytes(size).decode(errors="surrogatepass")
        stop = self._read_bytes(stop_size).decode(errors="surrogatepass")
        return KeyRange(start, stop if form == _CLOSED_RANGE else None)

    def _unpack(self, layout: struct.Struct) -> tuple[Any, ...]:
        fields = layout.unpack_from(self.data, self.position)
        self.position += layout.size
        return fields

    def _read_bytes(self, size: int) -> bytes:
        end = self.position + size
        if end > len(self.data):
            raise CommandRejectedError("the transaction ends before its parts do")
        part = self.data[self.position : end]
        self.position = end
        return part


def written_twice(txn: RawTxn) -> str | None:
    """A key that the transaction may put twice, or put and delete (rule 3); None if there is none."""
    for steps in (txn.then, txn.otherwise):
        found = _WriteSet().add_all(steps)
        if found is not None:
            return found
    return None


class _WriteSet:
    """The keys that a sequence of steps may write."""

    def __init__(self) -> None:
        self.puts: set[str] = set()
        self.deletes: set[str] = set()
        self.ranges: list[KeyRange] = []

    def add_all(self, steps: Sequence[Step]) -> str | None:
        """Add steps. Returns a key that two of them write, if there is one. O(n log n), except for nested choices."""
        own_puts: list[str] = []
        own_ranges: list[KeyRange] = []
        for step in steps:
            if isinstance(step, Put):
                if step.key in self.puts or step.key in self.deletes:
                    return step.key
                self.puts.add(step.key)
                own_puts.append(step.key)
            elif isinstance(step, RawTxn):
                if (found := self._add_txn(step)) is not None:
                    return found
            elif isinstance(step, Delete):
                if not isinstance(step.keys, str):
                    own_ranges.append(step.keys)
                elif step.keys in self.puts:
                    return step.keys
                else:
                    self.deletes.add(step.keys)
        found = _key_in_ranges(self.ranges, own_puts)
        self.ranges += own_ranges
        return found if found is not None else _key_in_ranges(own_ranges, self.puts)

    def _add_txn(self, txn: RawTxn) -> str | None:
        both = _WriteSet()  # of both branches: only one of them is taken, together with the steps around the choice
        for branch in (txn.then, txn.otherwise):
            one = _WriteSet()
            if (found := one.add_all(branch)) is not None:
                return found
            both._join(one)
        common = self.puts & both.puts | self.puts & both.deletes | self.deletes & both.puts
        found = min(common) if common else _key_in_ranges(self.ranges, both.puts)
        if found is None:
            found = _key_in_ranges(both.ranges, self.puts)
        self._join(both)
        return found

    def _join(self, other: _WriteSet) -> None:
        self.puts |= other.puts
        self.deletes |= other.deletes
        self.ranges += other.ranges


def _key_in_ranges(ranges: Sequence[KeyRange], puts: Collection[str]) -> str | None:
    """A key that is in one of the ranges."""
    if ranges and puts:
        ordered = sorted(puts)
        for keys in ranges:
            index = bisect.bisect_left(ordered, keys.start)
            if index < len(ordered) and ordered[index] in keys:
                return ordered[index]
    return None


def _too_many(limit: int) -> CommandRejectedError:
    """For a transaction of more operations than the limit."""
    return CommandRejectedError(
        f"the transaction has, or comes across, more than {limit} comparisons, steps and keys of ranges"
        " (operations_per_command_max): make it smaller",
        ResultStatus.OVER_LIMIT,
    )


# -- results -----------------------------------------------------------------------------------------------------------


def decode_transact_result(data: bytes) -> tuple[int, TransactResult]:
    """The revision, and the result of the outermost choice."""
    result, _ = _decode_result(data, _NUMBER.size)
    return _NUMBER.unpack_from(data)[0], result


def _decode_result(data: bytes, position: int) -> tuple[TransactResult, int]:
    succeeded, count = _TXN_RESULT.unpack_from(data, position)
    position += _TXN_RESULT.size
    results: list[int | list[RawKeyValue] | TransactResult | None] = []
    for _ in range(count):
        kind = data[position]
        position += 1
        if kind == StepKind.PUT:
            results.append(None)
        elif kind == StepKind.TXN:
            nested, position = _decode_result(data, position)
            results.append(nested)
        else:
            (number,) = _SIZE.unpack_from(data, position)
            position += _SIZE.size
            if kind == StepKind.DELETE:
                results.append(number)
                continue
            found: list[RawKeyValue] = []
            for _ in range(number):
                key_size, value_size, *numbers = _KEY_VALUE.unpack_from(data, position)
                middle = position + _KEY_VALUE.size + key_size
                key = data[position + _KEY_VALUE.size : middle].decode()
                position = middle + value_size
                found.append(RawKeyValue(key, data[middle:position], *numbers))
            results.append(found)
    return TransactResult(bool(succeeded), results), position


# -- applying one ------------------------------------------------------------------------------------------------------

READ_BYTES_MAX: Final = 2 * 1024 * 1024
"""Bytes of the records that a transaction reads, and of the values that it compares; a single one may be larger. The
result is kept in the session, and is in one chunk of a snapshot, which must fit a frame between peers."""

_ORDER: Final = decimal.Context(prec=28, traps=[])
"""The order of Decimals must not depend on the application's context: NaN has no order, and floats are no error."""

_FIELDS: Final = {Target.CREATE_REVISION: 1, Target.MOD_REVISION: 2, Target.VERSION: 3, Target.LEASE: 4}
"""Target -> its place in an unpacked record."""

_MISSING: Final = object()
"""The value of a missing key: equal to itself alone, and without an order."""


class _Branches(NamedTuple):
    """The steps that are taken, when the branches are chosen."""

    succeeded: bool
    steps: list[Put | Delete | Get | _Branches]


class TxnExecutor:
    """Runs one transaction. It only reads the keyspace; the caller commits :meth:`writes`."""

    def __init__(self, keyspace: Keyspace, operations: int, operations_max: int, version: int) -> None:
        self._keyspace = keyspace
        self._version = version
        """Of the commands that take effect."""
        self._operations = operations
        self._operations_max = operations_max
        self._values_read = self._bytes_read = 0
        self._revision = keyspace.revision + 1
        """The revision of all writes of this transaction."""
        self._written: dict[str, Record] = {}
        """Key -> its new record; a tombstone for a key that is deleted."""
        self._new: SortedList[str] = SortedList()
        """The written keys that the keyspace does not have."""

    def run(self, txn: RawTxn) -> bytes:
        """The result. Raises RefusedError, and EncodingError for operands that are no encoded values."""
        parts: list[bytes] = []
        self._execute(self._choose_branches(txn), parts)
        return b"".join(parts)

    def writes(self) -> list[KeyWrite]:
        """The writes to commit at the next revision. Each of them changes something."""
        return [
            (key, value_of(record) if is_live(record) else None, lease_of(record))
            for key, record in self._written.items()
        ]

    def _choose_branches(self, txn: RawTxn) -> _Branches:
        succeeded = all(self._holds(comparison) for comparison in txn.compares)
        steps = txn.then if succeeded else txn.otherwise
        return _Branches(
            succeeded, [self._choose_branches(step) if isinstance(step, RawTxn) else step for step in steps]
        )

    def _execute(self, branches: _Branches, parts: list[bytes]) -> None:
        parts.append(_TXN_RESULT.pack(branches.succeeded, len(branches.steps)))
        for step in branches.steps:
            if isinstance(step, Put):
                parts.append(bytes([StepKind.PUT]))
                self._put(step)
            elif isinstance(step, Delete):
                parts += (bytes([StepKind.DELETE]), _SIZE.pack(self._delete(step.keys)))
            elif isinstance(step, Get):
                found = [self._encode_record(key, record) for key, record in self._get(step)]
                parts += (bytes([StepKind.GET]), _SIZE.pack(len(found)), *found)
            else:
                parts.append(bytes([StepKind.TXN]))
                self._execute(step, parts)

    # -- comparisons, of the state before ------------------------------------------------------------------------------

    def _holds(self, comparison: Comparison) -> bool:
        target, keys, relation, operand = comparison
        if target == Target.UNCHANGED:
            wanted = KeyRange(keys, keys + "\0") if isinstance(keys, str) else keys
            return self._keyspace.unchanged_since(wanted, cast("int", operand))
        right: Any = operand
        if target == Target.VALUE:  # decoded once; raises for an operand that is no value, whatever the keys hold
            right = _MISSING if operand is None else decode_value(cast("bytes", operand))
        if isinstance(keys, str):
            return _compare(self._target_value(target, self._keyspace.get(keys)), relation, right)
        empty = True
        for key in self._keyspace.iterate_keys(keys):
            self._count_range_key()
            empty = False
            if not _compare(self._target_value(target, self._keyspace.get(key)), relation, right):
                return False
        return not empty or _compare(self._target_value(target, None), relation, right)

    def _target_value(self, target: Target, record: Record | None) -> Any:
        """The property of a record, or of a missing key, that is compared."""
        if target == Target.VALUE:
            if record is None:
                return _MISSING
            value = value_of(record)
            self._count_read(len(value))
            return decode_value(value)
        if record is None:
            return 0
        return unpack_record(record)[_FIELDS[target]]

    # -- steps ---------------------------------------------------------------------------------------------------------

    def _put(self, step: Put) -> None:
        key, value, lease = step
        old = self._keyspace.get(key)  # it is written once: see rule 3
        if old is None:
            self._new.add(key)
            created, version = self._revision, 1
        else:
            _, created, _, version, _ = unpack_record(old)
            version += 1
        self._written[key] = pack_record(value, created, self._revision, version, lease)

    def _delete(self, keys: str | KeyRange) -> int:
        present = [key for key, _ in self._visible_records(keys)]
        for key in present:
            self._written[key] = pack_record(None, 0, self._revision, 0, 0)
        return len(present)

    def _get(self, step: Get) -> Iterator[tuple[str, Record]]:
        left = step.limit
        if left:
            for key, record in self._visible_records(step.keys):
                yield key, record
                left -= 1
                if not left:
                    return

    def _visible_records(self, keys: str | KeyRange) -> Iterator[tuple[str, Record]]:
        """The keys and records as this transaction has left them, in order."""
        if isinstance(keys, str):
            record = self._written.get(keys) or self._keyspace.get(keys)
            if record is not None and is_live(record):
                yield keys, record
            return
        for key in heapq.merge(self._keyspace.iterate_keys(keys), keys.iterate(self._new)):
            self._count_range_key()
            record = self._written.get(key) or self._keyspace.get(key)
            assert record is not None  # the key is from one of the two
            if is_live(record):
                yield key, record

    def _encode_record(self, key: str, record: Record) -> bytes:
        value, created, modified, version, lease = unpack_record(record)
        assert value is not None  # live
        name = key.encode()
        data = _KEY_VALUE.pack(len(name), len(value), created, modified, version, lease) + name + value
        self._count_read(len(data))
        return data

    # -- rule 5 --------------------------------------------------------------------------------------------------------

    def _count_range_key(self) -> None:
        self._operations += 1
        if self._operations <= self._operations_max:
            return
        if self._version < 2:
            raise _too_many(self._operations_max)
        raise CommandRejectedError(
            f"the ranges of the transaction have too many keys: with its operations more than {self._operations_max}"
            " (operations_per_command_max), and all of them would be one step; take smaller ranges, or raise it",
            ResultStatus.RANGE_TOO_LARGE,
        )

    def _count_read(self, size: int) -> None:
        self._values_read += 1
        self._bytes_read += size
        if self._bytes_read > READ_BYTES_MAX and self._values_read > 1:
            raise CommandRejectedError(
                f"the transaction reads more than {READ_BYTES_MAX} bytes: read less at once, or outside of it",
                ResultStatus.OVER_LIMIT,
            )


def _compare(left: Any, relation: Relation, right: Any) -> bool:
    if relation == Relation.EQUAL:
        return bool(left == right)
    if relation == Relation.NOT_EQUAL:
        return bool(left != right)
    with decimal.localcontext(_ORDER):
        try:
            return bool(left < right if relation == Relation.LESS else left > right)
        except TypeError:  # the values have no order
            return False
