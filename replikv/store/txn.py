"""Transactions as in etcd: comparisons, operations if all of them hold, and operations if not."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterable
from typing import Any, Final, Literal, TypeAlias

from replikv.errors import ConfigurationError, DuplicateKeyError, EncodingError, LeaseExpiredError, ValueTooLargeError
from replikv.machine import txn as machine_txn
from replikv.machine.commands import encode_key
from replikv.machine.keyspace import Keyspace
from replikv.machine.ranges import KeyRange
from replikv.machine.record import lease_of
from replikv.machine.txn import DEPTH_MAX, Comparison, RawKeyValue, RawTxn, Relation, Target, TransactResult
from replikv.machine.values import decode_value, encode_value
from replikv.settings import Settings
from replikv.store.arguments import check_count, check_key, range_of
from replikv.store.entry import ABSENT, Absent, Entry
from replikv.store.leases import KEEP, HeldLease, Keep, lease_id

__all__ = [
    "Compare",
    "Delete",
    "DeleteRange",
    "Get",
    "GetRange",
    "Lowering",
    "Operation",
    "Operator",
    "Put",
    "Txn",
    "TxnResult",
    "convert_result",
    "nothing_to_keep",
]

Operator: TypeAlias = Literal["==", "!=", "<", ">"]

_RELATIONS: Final[dict[str, Relation]] = {
    "==": Relation.EQUAL,
    "!=": Relation.NOT_EQUAL,
    "<": Relation.LESS,
    ">": Relation.GREATER,
}


# -- comparisons -------------------------------------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True, slots=True)
class Compare:
    """A comparison of one key; or, with None for the key, of every key of a range.

    Use the class methods: ``Compare.version("lock", "==", 0)``, ``Compare.value(None, "!=", "busy",
    prefix="workers/")``. The property of the key is on the left: ``Compare.version("key", ">", 3)`` holds from the
    fourth version on. All comparisons of a transaction are of the state before it.

    A missing key has version, revisions and lease 0, and the value ``ABSENT``. A comparison of a range holds if it
    holds for each key. A range without keys is compared as a missing key, as in etcd: ``Compare.version(None, "==", 0,
    prefix="locks/")`` holds if there are no keys.
    """

    target: Target
    key: str | None
    operator: Operator
    operand: Any
    prefix: str | None = None
    start: str | None = None
    stop: str | None = None

    def __post_init__(self) -> None:
        if self.operator not in _RELATIONS:
            raise ConfigurationError(f"a comparison is one of {', '.join(_RELATIONS)}, not {self.operator!r:.100}")
        if (self.key is None) == (self.prefix is None and self.start is None and self.stop is None):
            raise ConfigurationError("compare either one key, or with None for it a range: prefix=, start=, stop=")
        if self.target != Target.VALUE:
            check_count("what is compared", self.operand, 0)
            if self.operand >= 2**64:
                raise ConfigurationError(f"nothing counts up to {self.operand}: versions and revisions are below 2**64")
        elif self.operand is ABSENT and self.operator in ("<", ">"):
            raise ConfigurationError("no value is less or greater than ABSENT: compare with == or !=")

    @classmethod
    def value(
        cls,
        key: str | None,
        operator: Operator,
        value: Any | Absent,
        *,
        prefix: str | None = None,
        start: str | None = None,
        stop: str | None = None,
    ) -> Compare:
        """The value, by Python's equality and order: ``1 == 1.0 == True``. A value that contains a nan equals nothing.

        ``ABSENT`` stands for no value, and equals only itself. Where Python has no order, as between a str and an int,
        ``<`` and ``>`` do not hold. They do not hold for a missing key either.
        """
        return cls(Target.VALUE, key, operator, value, prefix, start, stop)

    @classmethod
    def version(
        cls,
        key: str | None,
        operator: Operator,
        version: int,
        *,
        prefix: str | None = None,
        start: str | None = None,
        stop: str | None = None,
    ) -> Compare:
        """How often the key was put since it was last absent; 0 if it is absent."""
        return cls(Target.VERSION, key, operator, version, prefix, start, stop)

    @classmethod
    def create_revision(
        cls,
        key: str | None,
        operator: Operator,
        revision: int,
        *,
        prefix: str | None = None,
        start: str | None = None,
        stop: str | None = None,
    ) -> Compare:
        """The revision that made the key; 0 if it is absent."""
        return cls(Target.CREATE_REVISION, key, operator, revision, prefix, start, stop)

    @classmethod
    def mod_revision(
        cls,
        key: str | None,
        operator: Operator,
        revision: int,
        *,
        prefix: str | None = None,
        start: str | None = None,
        stop: str | None = None,
    ) -> Compare:
        """The revision that last changed the key; 0 if it is absent. A range does not include deleted keys."""
        return cls(Target.MOD_REVISION, key, operator, revision, prefix, start, stop)

    @classmethod
    def lease(
        cls,
        key: str | None,
        operator: Operator,
        lease: HeldLease | int | None,
        *,
        prefix: str | None = None,
        start: str | None = None,
        stop: str | None = None,
    ) -> Compare:
        """The lease that the key is attached to, or its id; None for a key without a lease, or an absent one."""
        number = lease.id if isinstance(lease, HeldLease) else 0 if lease == 0 else lease_id(lease)
        return cls(Target.LEASE, key, operator, number, prefix, start, stop)


# -- operations --------------------------------------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True, slots=True)
class Put:
    """Set a key. Its result is the revision. ``lease`` is as in ``store.put``."""

    key: str
    value: Any
    lease: HeldLease | int | Keep | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Delete:
    """Remove a key. Its result is whether it was there."""

    key: str


@dataclasses.dataclass(frozen=True, slots=True)
class DeleteRange:
    """Remove the keys of a range (all keys by default). Its result is how many there were."""

    prefix: str = ""
    start: str | None = None
    stop: str | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Get:
    """Read a key. Its result is an Entry, or None."""

    key: str


@dataclasses.dataclass(frozen=True, slots=True)
class GetRange:
    """Read the first ``limit`` keys of a range. Its result is a list of Entry, in key order."""

    prefix: str = ""
    start: str | None = None
    stop: str | None = None
    limit: int | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Txn:
    """A transaction within a transaction. Its result is a TxnResult."""

    compares: Iterable[Compare]
    then: Iterable[Operation]
    otherwise: Iterable[Operation] = ()


Operation: TypeAlias = Put | Delete | DeleteRange | Get | GetRange | Txn
"""The operations of a transaction."""


@dataclasses.dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of a transaction. True if its comparisons held."""

    succeeded: bool
    """Whether all comparisons held, so that ``then`` was done, and not ``otherwise``."""
    revision: int
    """The revision of the transaction if it changed something, else the newest at that moment."""
    results: tuple[Any, ...]
    """One for each operation that was done: Put: int, Delete: bool, DeleteRange: int, Get: Entry or None, GetRange:
    list of Entry, Txn: TxnResult."""

    def __bool__(self) -> bool:
        return self.succeeded


# -- conversion for the state machine ----------------------------------------------------------------------------------

_NO_LEASE: Final = 2**64 - 1
"""Never granted. A put with ``KEEP`` to a missing key names this lease, so that every replica rejects it."""


class Lowering:
    """Checks a transaction and converts it for the command: full keys, encoded values.

    Raises:
        EncodingError, ValueTooLargeError: a key, a value, or the whole cannot be stored.
        DuplicateKeyError: it writes a key twice.
        ConfigurationError: it makes no sense.
    """

    def __init__(self, scope: str, settings: Settings, keyspace: Keyspace) -> None:
        self._scope = scope
        self._settings = settings
        self._keyspace = keyspace
        self._depth = 0
        self.kept: list[Comparison] = []
        """Comparisons of the leases of puts with ``KEEP``, as this replica knows them. If there are any, the
        transaction is nested in another one, which has these comparisons. If they fail, it must be converted again."""
        self.missing: list[str] = []
        """Missing keys of puts with ``KEEP``."""
        self._operations = 0
        self._value_bytes = 0

    def lower(self, txn: Txn) -> tuple[RawTxn, Txn]:
        """The converted transaction; and the given one with its parts in tuples, for :func:`convert_result`."""
        choice, kept = self._choice(txn, 1)
        if (key := machine_txn.written_twice(choice)) is not None:
            key = key[len(self._scope) :]
            raise DuplicateKeyError(
                f"the transaction puts the key {key!r:.100} twice, or deletes it as well: all its changes are of one"
                " revision, so leave one",
                key,
            )
        if self.kept:
            self._count(len(self.kept) + 1)
            if self._depth == DEPTH_MAX:
                raise _too_deep()
            choice = RawTxn(self.kept, [choice], ())
        return choice, kept

    def key(self, key: str) -> str:
        """A key of the whole map."""
        key = self._scope + check_key(key)
        encode_key(key, self._settings.key_bytes_max)
        return key

    def value(self, key: str | None, value: Any) -> bytes:
        """A value of a key, or the operand for a range (``key`` is None), encoded."""
        try:
            return encode_value(value, self._settings.value_bytes_max)
        except EncodingError as exc:
            raise type(exc)(
                f"a value for {'a range' if key is None else repr(key)[:100]} cannot be stored: {exc}"
            ) from exc

    def put(self, key: str, value: Any, lease: HeldLease | int | Keep | None) -> machine_txn.Put:
        """A put, converted."""
        name = self.key(key)
        return machine_txn.Put(name, self.value(key, value), self._keep(name) if lease is KEEP else lease_id(lease))

    def _keep(self, name: str) -> int:
        record = self._keyspace.get(name)
        if record is None:
            self.missing.append(name[len(self._scope) :])
            self.kept.append(Comparison(Target.VERSION, name, Relation.EQUAL, 0))
            return _NO_LEASE
        lease = lease_of(record)
        self.kept.append(Comparison(Target.LEASE, name, Relation.EQUAL, lease))
        if not lease:  # a missing key has lease 0, too
            self.kept.append(Comparison(Target.VERSION, name, Relation.GREATER, 0))
        return lease

    def _choice(self, txn: Txn, depth: int) -> tuple[RawTxn, Txn]:
        if depth > DEPTH_MAX:
            raise _too_deep()
        self._depth = max(self._depth, depth)
        compares = self._all_of("compares", txn.compares, Compare)
        then = self._all_of("then", txn.then, Operation)
        otherwise = self._all_of("otherwise", txn.otherwise, Operation)
        lowered: list[list[machine_txn.Step]] = []
        kept: list[list[Operation]] = []
        for operations in (then, otherwise):
            lowered.append([])
            kept.append([])
            for operation in operations:
                if isinstance(operation, Txn):
                    step, operation = self._choice(operation, depth + 1)  # noqa: PLW2901  # the same, in tuples
                    lowered[-1].append(step)
                else:
                    lowered[-1].append(self._step(operation))
                kept[-1].append(operation)
        choice = RawTxn([self._comparison(compare) for compare in compares], lowered[0], lowered[1])
        return choice, Txn(compares, tuple(kept[0]), tuple(kept[1]))

    def _comparison(self, compare: Compare) -> Comparison:
        if compare.key is not None:
            keys: str | KeyRange = self.key(compare.key)
        else:
            keys = range_of(self._scope, compare.prefix, compare.start, compare.stop)
        operand = compare.operand
        if compare.target == Target.VALUE:
            operand = None if operand is ABSENT else self.value(compare.key, operand)
            self._count_value(operand or b"")
        return Comparison(compare.target, keys, _RELATIONS[compare.operator], operand)

    def _step(self, operation: Put | Delete | DeleteRange | Get | GetRange) -> machine_txn.Step:
        if isinstance(operation, Put):
            put = self.put(operation.key, operation.value, operation.lease)
            self._count_value(put.value)
            return put
        if isinstance(operation, Delete):
            return machine_txn.Delete(self.key(operation.key))
        if isinstance(operation, Get):
            return machine_txn.Get(self.key(operation.key))
        keys = range_of(self._scope, operation.prefix, operation.start, operation.stop)
        if isinstance(operation, DeleteRange):
            return machine_txn.Delete(keys)
        if operation.limit is None:
            return machine_txn.Get(keys)
        limit = check_count("limit", operation.limit, 0)
        return machine_txn.Get(keys, min(limit, machine_txn.UNLIMITED))

    def _all_of(self, name: str, items: Iterable[Any], kind: Any) -> tuple[Any, ...]:
        """The comparisons or operations, as a tuple. Stops at the limit, since the iterable may be endless."""
        wanted = "comparisons (Compare.value, ...)" if kind is Compare else "operations (Put, Get, Txn, ...)"
        if isinstance(items, kind) or not isinstance(items, Iterable):
            raise ConfigurationError(f"{name} takes a list of {wanted}, not {type(items).__qualname__}")
        limit = self._settings.operations_per_command_max
        found = tuple(itertools.islice(items, limit - self._operations + 1))
        self._count(len(found))
        for item in found:
            if not isinstance(item, kind):
                raise ConfigurationError(f"{name} takes a list of {wanted}, and has a {type(item).__qualname__} in it")
        return found

    def _count(self, operations: int) -> None:
        self._operations += operations
        limit = self._settings.operations_per_command_max
        if self._operations > limit:
            raise ValueTooLargeError(
                f"a transaction of more than {limit} comparisons and operations: split it, or raise"
                " operations_per_command_max"
            )

    def _count_value(self, value: bytes) -> None:
        self._value_bytes += len(value)
        limit = self._settings.command_bytes_max
        if self._value_bytes > limit:
            raise ValueTooLargeError(
                f"the transaction takes more than {limit} bytes: split it, or raise command_bytes_max"
            )


def _too_deep() -> ValueTooLargeError:
    return ValueTooLargeError(f"more than {DEPTH_MAX} transactions within each other: make them flat")


def nothing_to_keep(keys: Iterable[str]) -> LeaseExpiredError:
    """For a put that is to keep the lease of a key that is not there."""
    names = ", ".join(map(repr, itertools.islice(keys, 3)))
    return LeaseExpiredError(f"there is no lease to keep: {names:.300} is not there (any more); nothing was changed")


def convert_result(txn: Txn, result: TransactResult, revision: int, scope: str) -> TxnResult:
    """The reverse of :meth:`Lowering.lower`: the result of the state machine, as the caller gets it."""
    done = txn.then if result.succeeded else txn.otherwise
    length = len(scope)
    results: list[Any] = []
    for operation, answer in zip(done, result.results, strict=True):
        if isinstance(answer, TransactResult):
            assert isinstance(operation, Txn)
            results.append(convert_result(operation, answer, revision, scope))
        elif isinstance(answer, list):
            entries = [_entry(found, length) for found in answer]
            results.append(entries if isinstance(operation, GetRange) else entries[0] if entries else None)
        elif isinstance(operation, Delete):
            results.append(bool(answer))
        else:
            results.append(revision if answer is None else answer)
    return TxnResult(result.succeeded, revision, tuple(results))


def _entry(found: RawKeyValue, scope_length: int) -> Entry:
    return Entry(
        found.key[scope_length:],
        decode_value(found.value),
        found.create_revision,
        found.mod_revision,
        found.version,
        found.lease or None,
    )
