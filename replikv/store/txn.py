"""etcd-style transactions: a list of comparisons, operations to run if they all hold, and operations to run if not."""

import itertools
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, Literal

from replikv.errors import ConfigurationError, DuplicateKeyError, LeaseExpiredError, ValueTooLargeError
from replikv.machine import txn as machine_txn
from replikv.machine.commands import encode_key
from replikv.machine.keyspace import Keyspace
from replikv.machine.leases import NO_SUCH_LEASE
from replikv.machine.ranges import KeyRange
from replikv.machine.record import lease_of
from replikv.machine.txn import DEPTH_MAX, Comparison, RawKeyValue, RawTxn, Relation, Target, TransactResult
from replikv.machine.values import decode_value
from replikv.store.arguments import check_count, check_key, range_of
from replikv.store.encoding import Encoder
from replikv.store.entry import ABSENT, Entry
from replikv.store.leases import KEEP, HeldLease, lease_id
from replikv.store.link import Link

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

type Operator = Literal["==", "!=", "<", ">"]

_RELATIONS: Final[dict[str, Relation]] = {
    "==": Relation.EQUAL,
    "!=": Relation.NOT_EQUAL,
    "<": Relation.LESS,
    ">": Relation.GREATER,
}


# -- comparisons -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Compare:
    """A comparison on one key or, if the key is None, on every key in a range.

    Use the class methods: ``Compare.version("lock", "==", 0)`` or ``Compare.value(None, "!=", "busy",
    prefix="workers/")``. The key's property is the left operand, so ``Compare.version("key", ">", 3)`` holds from the
    fourth version onwards. All comparisons are evaluated against the state before the transaction. The operators are
    ``==``, ``!=``, ``<`` and ``>``.

    For a missing key, the version, revisions and lease are 0, and the value is ``ABSENT``. A range comparison holds if
    it holds for every key in the range. As in etcd, an empty range is compared like a missing key, so
    ``Compare.version(None, "==", 0, prefix="locks/")`` holds if there are no keys under that prefix.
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
            raise ConfigurationError(f"the operator must be one of {', '.join(_RELATIONS)}, not {self.operator!r:.100}")
        if (self.key is None) == (self.prefix is None and self.start is None and self.stop is None):
            raise ConfigurationError("compare either one key or a range (key=None with prefix=, start= or stop=)")
        if self.target != Target.VALUE:
            check_count("the operand", self.operand, 0)
            if self.operand >= 2**64:
                raise ConfigurationError(f"{self.operand} is too large: versions and revisions are below 2**64")
        elif self.operand is ABSENT and self.operator in ("<", ">"):
            raise ConfigurationError("ABSENT cannot be ordered: compare with == or !=")

    @classmethod
    def value(
        cls,
        key: str | None,
        operator: Operator,
        value: Any | ABSENT,
        *,
        prefix: str | None = None,
        start: str | None = None,
        stop: str | None = None,
    ) -> Compare:
        """Compare the key's value, using Python's equality and ordering (so ``1 == 1.0 == True``).

        A value that contains NaN equals nothing. ``ABSENT`` represents a missing key and equals only itself. ``<`` and
        ``>`` are false for a missing key, and for values that Python cannot order, such as a str and an int.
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
        """Compare the key's version: the number of puts since it was created, or 0 if it does not exist."""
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
        """Compare the revision at which the key was created, which is 0 if it does not exist."""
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
        """Compare the revision of the key's last change, which is 0 if the key does not exist.

        A range comparison ignores keys that have been deleted.
        """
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
        """Compare the key's lease with a lease or lease id. None matches a missing key or a key without a lease."""
        number = lease.id if isinstance(lease, HeldLease) else 0 if lease == 0 else lease_id(lease)
        return cls(Target.LEASE, key, operator, number, prefix, start, stop)


# -- operations --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Put:
    """An operation that sets a key. Its result is the write's revision. ``lease`` works as in ``store.put``."""

    key: str
    value: Any
    lease: HeldLease | int | KEEP | None = None


@dataclass(frozen=True, slots=True)
class Delete:
    """An operation that deletes a key. Its result is whether the key existed."""

    key: str


@dataclass(frozen=True, slots=True)
class DeleteRange:
    """An operation that deletes the keys in a range (all keys by default). Its result is the number deleted."""

    prefix: str = ""
    start: str | None = None
    stop: str | None = None


@dataclass(frozen=True, slots=True)
class Get:
    """An operation that reads a key. Its result is an Entry, or None if the key does not exist."""

    key: str


@dataclass(frozen=True, slots=True)
class GetRange:
    """An operation that reads up to ``limit`` keys of a range. Its result is a list of Entry objects in key order."""

    prefix: str = ""
    start: str | None = None
    stop: str | None = None
    limit: int | None = None


@dataclass(frozen=True, slots=True)
class Txn:
    """A nested transaction. Its result is a TxnResult."""

    compares: Iterable[Compare]
    then: Iterable[Operation]
    otherwise: Iterable[Operation] = ()


Operation = Put | Delete | DeleteRange | Get | GetRange | Txn
"""Any operation that a transaction can contain."""


@dataclass(frozen=True, slots=True)
class TxnResult:
    """The result of a transaction. It is truthy if all the comparisons held."""

    succeeded: bool
    """Whether all the comparisons held, in which case ``then`` ran instead of ``otherwise``."""
    revision: int
    """The transaction's revision if it changed anything, or otherwise the latest revision at the time it ran."""
    results: tuple[Any, ...]
    """One result for each operation that ran: an int for Put and DeleteRange, a bool for Delete, an Entry or None for
    Get, a list of Entry objects for GetRange, and a TxnResult for Txn."""

    def __bool__(self) -> bool:
        return self.succeeded


# -- conversion for the state machine ----------------------------------------------------------------------------------


class Lowering:
    """Validates a transaction and prepares it for the state machine by prefixing its keys and encoding its values.

    Raises:
        EncodingError, ValueTooLargeError: a key, a value or the transaction as a whole cannot be stored.
        DuplicateKeyError: the transaction writes a key twice.
        ConfigurationError: the transaction is malformed.
    """

    def __init__(self, scope: str, link: Link, keyspace: Keyspace) -> None:
        self._scope = scope
        self._settings = link.settings
        self.encoder = Encoder(link, scope)
        self._keyspace = keyspace
        self._depth = 0
        self.kept: list[Comparison] = []
        """The comparisons added for puts with ``lease=KEEP``. Each checks that a key's lease has not changed.

        The expected lease is read from this replica. If this list is not empty, the caller's transaction is nested in
        an outer transaction that makes these comparisons. If one of them fails, the transaction must be converted and
        proposed again.
        """
        self.missing: list[str] = []
        """The keys that the transaction puts with ``lease=KEEP`` even though they do not exist on this replica."""
        self.leases: set[int] = set()
        """The leases that the transaction's puts refer to."""
        self._operations = 0
        self._value_bytes = 0

    def lower(self, txn: Txn) -> tuple[RawTxn, Txn]:
        """Convert the transaction to the state machine's representation. Return that and a copy of the original.

        The copy holds its comparisons and operations in tuples, and is later passed to :func:`convert_result`.
        """
        choice, kept = self._choice(txn, 1)
        if (key := machine_txn.written_twice(choice)) is not None:
            key = key[len(self._scope) :]
            raise DuplicateKeyError(
                f"the transaction puts the key {key!r:.100} twice, or both puts and deletes it: all its changes share"
                " one revision, so keep only one of these operations",
                key,
            )
        self.encoder.check(choice)
        if self.kept:
            self._count(len(self.kept) + 1)
            if self._depth == DEPTH_MAX:
                raise _too_deep()
            choice = RawTxn(self.kept, [choice], ())
        return choice, kept

    def key(self, key: str) -> str:
        """Validate a key and return it with the scope prepended."""
        key = self._scope + check_key(key)
        encode_key(key, self._settings.key_bytes_max)
        return key

    def put(self, key: str, value: Any, lease: HeldLease | int | KEEP | None) -> machine_txn.Put:
        """Convert a Put to the representation that the state machine uses."""
        name, data = self.key(key), self.encoder.value(key, value)
        return machine_txn.Put(name, data, self._keep(name) if lease is KEEP else lease_id(lease))

    def _keep(self, name: str) -> int:
        record = self._keyspace.get(name)
        if record is None:
            self.missing.append(name[len(self._scope) :])
            self.kept.append(Comparison(Target.VERSION, name, Relation.EQUAL, 0))
            return NO_SUCH_LEASE
        lease = lease_of(record)
        self.kept.append(Comparison(Target.LEASE, name, Relation.EQUAL, lease))
        if not lease:  # a missing key also has lease 0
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
                    step, operation = self._choice(operation, depth + 1)  # noqa: PLW2901  # a copy built from tuples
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
            operand = None if operand is ABSENT else self._operand(compare)
            self._count_value(operand or b"")
        return Comparison(compare.target, keys, _RELATIONS[compare.operator], operand)

    def _operand(self, compare: Compare) -> bytes:
        if compare.key is None or compare.operator not in ("==", "!="):  # stored forms do not sort as their values do
            return self.encoder.plain(compare.key, compare.operand)
        return self.encoder.value(compare.key, compare.operand, is_expected=True)

    def _step(self, operation: Put | Delete | DeleteRange | Get | GetRange) -> machine_txn.Step:
        if isinstance(operation, Put):
            put = self.put(operation.key, operation.value, operation.lease)
            self._count_value(put.value)
            self.leases.add(put.lease)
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
        """Collect comparisons or operations into a tuple, stopping at the limit in case the iterable is infinite."""
        wanted = "comparisons (Compare.value, ...)" if kind is Compare else "operations (Put, Get, Txn, ...)"
        if isinstance(items, kind) or not isinstance(items, Iterable):
            raise ConfigurationError(f"{name} takes a list of {wanted}, not {type(items).__qualname__}")
        limit = self._settings.operations_per_command_max
        found = tuple(itertools.islice(items, limit - self._operations + 1))
        self._count(len(found))
        for item in found:
            if not isinstance(item, kind):
                raise ConfigurationError(f"{name} takes a list of {wanted}, but contains a {type(item).__qualname__}")
        return found

    def _count(self, operations: int) -> None:
        self._operations += operations
        limit = self._settings.operations_per_command_max
        if self._operations > limit:
            raise ValueTooLargeError(
                f"the transaction has more than {limit} comparisons and operations: split it, or raise"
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
    return ValueTooLargeError(f"transactions are nested more than {DEPTH_MAX} deep: flatten them")


def nothing_to_keep(keys: Iterable[str]) -> LeaseExpiredError:
    """Return the error for a put with ``lease=KEEP`` whose key does not exist."""
    names = ", ".join(map(repr, itertools.islice(keys, 3)))
    return LeaseExpiredError(f"there is no lease to keep: {names:.300} does not exist; nothing was changed")


def convert_result(txn: Txn, result: TransactResult, revision: int, scope: str) -> TxnResult:
    """Convert the state machine's result to the caller's TxnResult, reversing :meth:`Lowering.lower`."""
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
