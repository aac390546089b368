"""Transactions, which run one list of steps if all comparisons hold and another list otherwise, at a single revision.

The rules follow etcd (server/etcdserver/txn), and are the same on every replica:

1. All comparisons, including those in nested transactions, are evaluated against the state before the transaction. All
   branches are therefore chosen before the first step runs.
2. Steps run in order. A read sees earlier writes from the same transaction.
3. Whichever branches are taken, a key may be put at most once, and may not be both put and deleted. This is checked
   statically.
4. A missing key has no value, and its version, revisions and lease are 0. "No value" is unequal to every value, and is
   neither less nor greater than any value. A comparison on a range holds if it holds for every key in the range. An
   empty range is compared as if it were a missing key.
5. Comparisons, steps and keys within ranges all count towards the per-command operation limit. The total size of the
   values read and the nesting depth are also limited.

The first half of this module defines the parts of a transaction and their encoding, a fixed big-endian layout
(``docs/format.md``) that embeds already encoded values as they are. The second half applies them to the keyspace.

A put with ``lease=KEEP`` needs no support here. The store sends a transaction that specifies the key's lease as seen in
the local replica, and retries if that lease has changed.
"""

import bisect
import decimal
import enum
import heapq
import struct
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final, NamedTuple, cast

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
    "encode_transact_result",
    "written_twice",
]

DEPTH_MAX: Final = 16
"""The maximum nesting depth of transactions, including the outermost one."""

UNLIMITED: Final = 0xFFFFFFFF
"""The ``limit`` of a GET that returns all matching keys."""

_HEADER: Final = struct.Struct(">III")
"""A transaction's layout: the number of comparisons, success steps and failure steps, followed by those items."""
_COMPARISON: Final = struct.Struct(">BB")
"""A comparison's layout: target and relation, followed by the keys and the operand."""
_NUMBER: Final = struct.Struct(">Q")
"""The operand layout for every target except VALUE."""
_SIZE: Final = struct.Struct(">I")
"""The operand layout for VALUE: the value's length (0 for no value), followed by the value."""
_KEYS: Final = struct.Struct(">BII")
"""The layout of a key or key range: a byte that says which form it takes, the length of the key (or of the range's
start), and the length of the range's stop. The strings themselves follow."""
_ONE_KEY, _CLOSED_RANGE, _OPEN_RANGE = 0, 1, 2
_PUT: Final = struct.Struct(">QII")
"""A PUT step's layout after its kind byte: lease, key length and value length, followed by the key and value."""
_TXN_RESULT: Final = struct.Struct(">BI")
"""A transaction result's layout: 1 if the comparisons held, and the number of steps run, followed by each step's
result. A step's result starts with its kind. PUT adds nothing, DELETE adds a count, GET adds a count and that many
records, and TXN adds a nested transaction result."""
_KEY_VALUE: Final = struct.Struct(">IIQQQQ")
"""A record's layout: key length, value length, create_revision, mod_revision, version, lease, key and value."""


class Target(enum.IntEnum):
    """The property of a key that is compared."""

    VALUE = 1
    VERSION = 2
    CREATE_REVISION = 3
    MOD_REVISION = 4
    LEASE = 5
    UNCHANGED = 6
    """True if no key in the range was put or deleted after the revision given as the operand. The relation must be
    EQUAL."""


class Relation(enum.IntEnum):
    """A comparison operator, with the key's property on the left and the operand on the right."""

    EQUAL = 1
    NOT_EQUAL = 2
    LESS = 3
    GREATER = 4


_TARGETS: Final = {int(target): target for target in Target}  # a dict lookup is faster than calling Target()
_RELATIONS: Final = {int(relation): relation for relation in Relation}


class StepKind(enum.IntEnum):
    """The type code in the first byte of a step, and of the step's result."""

    PUT = 1
    DELETE = 2
    GET = 3
    TXN = 4


class Comparison(NamedTuple):
    """A comparison between an operand and a property of one key, or of every key in a range."""

    target: Target
    keys: str | KeyRange
    relation: Relation
    operand: bytes | int | None
    """For the VALUE target, an encoded value or None for a missing key. For all other targets, a number."""


class Put(NamedTuple):
    """A step that sets a key."""

    key: str
    value: bytes
    lease: int


class Delete(NamedTuple):
    """A step that removes a key, or all keys in a range."""

    keys: str | KeyRange


class Get(NamedTuple):
    """A step that reads a key, or the first ``limit`` keys in a range."""

    keys: str | KeyRange
    limit: int = UNLIMITED


class RawTxn(NamedTuple):
    """A transaction that runs ``then`` if all comparisons hold, and ``otherwise`` if not. It can be used as a step."""

    compares: Sequence[Comparison]
    then: Sequence[Step]
    otherwise: Sequence[Step]


type Step = Put | Delete | Get | RawTxn


class RawKeyValue(NamedTuple):
    """A record returned by a GET."""

    key: str
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int


class TransactResult(NamedTuple):
    """The result of a transaction: whether its comparisons held, and the result of each step that ran.

    A Put produces None, a Delete the number of keys deleted, a Get a list of RawKeyValue, and a nested RawTxn its own
    TransactResult.
    """

    succeeded: bool
    results: list[int | list[RawKeyValue] | TransactResult | None]


# -- encoding ----------------------------------------------------------------------------------------------------------


def encode_transact(txn: RawTxn) -> bytes:
    """Encode a TRANSACT payload. The caller is responsible for checking ``DEPTH_MAX``."""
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
    # A prefix's upper bound may contain a lone surrogate, which is not a valid character but still sorts correctly.
    start = keys.start.encode(errors="surrogatepass")
    stop = b"" if keys.stop is None else keys.stop.encode(errors="surrogatepass")
    form = _OPEN_RANGE if keys.stop is None else _CLOSED_RANGE
    parts += (_KEYS.pack(form, len(start), len(stop)), start, stop)


# -- decoding ----------------------------------------------------------------------------------------------------------


def decode_transact(data: bytes, offset: int, operations_max: int) -> tuple[RawTxn, int]:
    """Decode the transaction in ``data[offset:]``, and return it together with its number of operations.

    Raises CommandRejectedError, struct.error, IndexError or UnicodeDecodeError if the bytes are not valid
    :func:`encode_transact` output, or if the transaction breaks rule 3 or 5 in the module docstring.
    """
    reader = _Reader(data, offset + 1, operations_max)
    txn = reader.txn(1)
    if reader.position != len(data):
        raise CommandRejectedError("the transaction is not as long as its parts say")
    if (key := written_twice(txn)) is not None:
        raise CommandRejectedError(f"the transaction puts the key '{key[:100]}' twice, or deletes it as well")
    return txn, reader.operations


class _Reader:
    """A cursor for parsing a transaction payload."""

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
    """Return a key that the transaction may put twice, or both put and delete (rule 3), or None if there is none."""
    for steps in (txn.then, txn.otherwise):
        if len({step[0] for step in steps if type(step[0]) is str}) == len(steps):
            continue  # each step has a single key of its own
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
        """Add the steps, and return a key with conflicting writes, if any. O(n log n), excluding nested steps."""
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
        # Only one branch runs, so the two branches cannot conflict with each other, only with the surrounding steps.
        both = _WriteSet()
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
    """Return a key from ``puts`` that lies in one of the ranges, or None."""
    if ranges and puts:
        ordered = sorted(puts)
        for keys in ranges:
            index = bisect.bisect_left(ordered, keys.start)
            if index < len(ordered) and ordered[index] in keys:
                return ordered[index]
    return None


def _too_many(limit: int) -> CommandRejectedError:
    """Return the error for a transaction that exceeds the operation limit."""
    return CommandRejectedError(
        f"the transaction has, or comes across, more than {limit} comparisons, steps and keys of ranges"
        " (operations_per_command_max): make it smaller",
        ResultStatus.OVER_LIMIT,
    )


# -- results -----------------------------------------------------------------------------------------------------------


def decode_transact_result(data: bytes) -> tuple[int, TransactResult]:
    """Decode a TRANSACT result into the revision and the outermost transaction's result."""
    result, _ = _decode_result(data, _NUMBER.size)
    return _NUMBER.unpack_from(data)[0], result


def encode_transact_result(revision: int, result: TransactResult) -> bytes:
    """Reverse :func:`decode_transact_result`."""
    return b"".join((_NUMBER.pack(revision), *_encode_result(result)))


def _encode_result(result: TransactResult) -> Iterator[bytes]:
    yield _TXN_RESULT.pack(result.succeeded, len(result.results))
    for one in result.results:
        if one is None:
            yield bytes([StepKind.PUT])
        elif isinstance(one, TransactResult):
            yield from (bytes([StepKind.TXN]), *_encode_result(one))
        elif isinstance(one, int):
            yield bytes([StepKind.DELETE]) + _SIZE.pack(one)
        else:
            yield bytes([StepKind.GET]) + _SIZE.pack(len(one))
            for key, value, *numbers in one:
                yield _KEY_VALUE.pack(len(name := key.encode()), len(value), *numbers) + name + value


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


# -- execution ---------------------------------------------------------------------------------------------------------

READ_BYTES_MAX: Final = 2 * 1024 * 1024
"""The maximum total size of the records that a transaction reads and the values that it compares.

The limit does not apply if only one item is read. It exists because the transaction's result is cached in the session.
A cached result is written to a single snapshot chunk, and each chunk must fit in one frame.
"""

_ORDER: Final = decimal.Context(prec=28, traps=[])
"""A fixed context for comparing Decimals, so that results do not depend on the application's decimal context.

No traps are enabled, so NaN is simply unordered, and comparing with a float does not raise.
"""

_FIELDS: Final = {Target.CREATE_REVISION: 1, Target.MOD_REVISION: 2, Target.VERSION: 3, Target.LEASE: 4}
"""Maps each target to its index in an unpacked record."""

_MISSING = sentinel("_MISSING")
"""The value of a missing key. It is equal only to itself, and is unordered."""


class _Branches(NamedTuple):
    """The steps to run, after all branches have been chosen."""

    succeeded: bool
    steps: list[Put | Delete | Get | _Branches]


class TxnExecutor:
    """The executor for one transaction. It only reads the keyspace, leaving the caller to commit :meth:`writes`."""

    def __init__(self, keyspace: Keyspace, operations: int, operations_max: int, version: int) -> None:
        self._keyspace = keyspace
        self._version = version
        """The active command version."""
        self._operations = operations
        self._operations_max = operations_max
        self._values_read = self._bytes_read = 0
        self._revision = keyspace.revision + 1
        """The revision for all writes in this transaction."""
        self._written: dict[str, Record] = {}
        """Maps each written key to its new record, which is a tombstone if the key is deleted."""
        self._new: list[str] = []
        """The keys that this transaction creates, which are not yet in the keyspace, in order."""

    def run(self, txn: RawTxn) -> bytes:
        """Return the encoded result. Raises CommandRejectedError, or EncodingError for an undecodable operand."""
        parts: list[bytes] = []
        self._execute(self._choose_branches(txn), parts)
        return b"".join(parts)

    def writes(self) -> list[KeyWrite]:
        """Return the writes to commit at the next revision. None of them is a no-op."""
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

    # -- comparisons, against the state before the transaction ---------------------------------------------------------

    def _holds(self, comparison: Comparison) -> bool:
        target, keys, relation, operand = comparison
        if target == Target.UNCHANGED:
            wanted = KeyRange(keys, keys + "\0") if isinstance(keys, str) else keys
            return self._keyspace.unchanged_since(wanted, cast("int", operand))
        right: Any = operand
        if target == Target.VALUE:  # decode once, so that an invalid operand raises regardless of the stored values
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
        """Return the property of the record that ``target`` selects. ``record`` is None if the key does not exist."""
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
        old = self._keyspace.get(key)  # a transaction cannot put a key that it has already written (rule 3)
        if old is None:
            bisect.insort(self._new, key)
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
        """Yield the keys and records in order, including this transaction's writes so far."""
        if isinstance(keys, str):
            record = self._written.get(keys) or self._keyspace.get(keys)
            if record is not None and is_live(record):
                yield keys, record
            return
        stop = None if keys.stop is None else bisect.bisect_left(self._new, keys.stop)
        new = self._new[bisect.bisect_left(self._new, keys.start) : stop]
        for key in heapq.merge(self._keyspace.iterate_keys(keys), new):
            self._count_range_key()
            record = self._written.get(key) or self._keyspace.get(key)
            assert record is not None  # the key came from either the keyspace or this transaction's writes
            if is_live(record):
                yield key, record

    def _encode_record(self, key: str, record: Record) -> bytes:
        value, created, modified, version, lease = unpack_record(record)
        assert value is not None  # the record is live
        name = key.encode()
        data = _KEY_VALUE.pack(len(name), len(value), created, modified, version, lease) + name + value
        self._count_read(len(data))
        return data

    # -- limits (rule 5) -----------------------------------------------------------------------------------------------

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
        except TypeError:  # these values cannot be ordered
            return False
