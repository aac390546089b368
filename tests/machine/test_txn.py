"""Transactions: their comparisons, effects, results and rejections."""

import decimal
import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replikv.machine import commands
from replikv.machine.cluster_settings import Limits, ReplicatedSettings, Versions
from replikv.machine.envelope import ResultStatus
from replikv.machine.keyvalue import KeyValueMachine
from replikv.machine.ranges import KeyRange
from replikv.machine.record import lease_of, value_of
from replikv.machine.txn import (
    DEPTH_MAX,
    READ_BYTES_MAX,
    Comparison,
    Delete,
    Get,
    Put,
    RawKeyValue,
    RawTxn,
    Relation,
    Step,
    Target,
    TransactResult,
    decode_transact,
    decode_transact_result,
    encode_transact,
    written_twice,
)
from replikv.machine.values import decode_value, encode_value

LEASE = 1


def cbor(value: object) -> bytes:
    return encode_value(value, 1 << 23)


def machine(contents: Mapping[str, object] | None = None, **limits: int) -> KeyValueMachine:
    """A map in which each key was put at its own revision, in order."""
    kv = KeyValueMachine(ReplicatedSettings(Versions(1, 0), Limits(**limits)))
    kv.leases.grant(10_000)
    for key, value in (contents or {}).items():
        kv.apply(0, commands.encode_put(key.encode(), cbor(value)))
    return kv


def run(kv: KeyValueMachine, choice: RawTxn) -> tuple[int, TransactResult]:
    return decode_transact_result(kv.apply(0, encode_transact(choice)))


def do(kv: KeyValueMachine, *steps: Step) -> list[Any]:
    return run(kv, RawTxn([], steps, []))[1].results


def holds(kv: KeyValueMachine, *compares: Comparison) -> bool:
    return run(kv, RawTxn(compares, [], []))[1].succeeded


def refusal(kv: KeyValueMachine, command: bytes | RawTxn, status: ResultStatus = ResultStatus.FAILED) -> str:
    """The reason why a transaction is rejected. It changes nothing."""
    before = list(kv.snapshot())
    result = kv.execute(command if isinstance(command, bytes) else encode_transact(command), 0)
    assert status == result[0]
    assert before == list(kv.snapshot())
    return result[1:].decode()


def contents(kv: KeyValueMachine) -> dict[str, Any]:
    return {key: decode_value(value_of(record)) for key, record in kv.keyspace.scan()}


# -- comparisons -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("held", "relation", "operand", "expected"),
    [
        (1, "==", 1.0, True),
        (True, "==", 1, True),
        ({"a": 1, "b": 2}, "==", {"b": 2, "a": 1}, True),
        (float("nan"), "==", float("nan"), False),
        (float("nan"), "!=", float("nan"), True),
        (1, "!=", 2, True),
        (1, "<", 2, True),
        (2, "<", 2, False),
        ("b", ">", "a", True),
        ([1, 2], "<", [1, 3], True),
        ([1, 2], "<", [1, "x"], False),
        ("a", "<", 1, False),
        ("a", ">", 1, False),
        (None, "<", None, False),
        ({1}, "<", {1, 2}, True),
        (decimal.Decimal("1.5"), ">", 1.25, True),
        (decimal.Decimal("nan"), "<", decimal.Decimal(1), False),
        (decimal.Decimal("nan"), ">", decimal.Decimal(1), False),
    ],
)
def test_values_compare_as_in_python(held: object, relation: str, operand: object, expected: bool) -> None:
    """Values are decoded first, and the application's decimal context has no effect. If Python cannot order two values,
    both ``<`` and ``>`` are false.
    """
    names = {"==": Relation.EQUAL, "!=": Relation.NOT_EQUAL, "<": Relation.LESS, ">": Relation.GREATER}
    kv = machine({"key": held})
    comparison = Comparison(Target.VALUE, "key", names[relation], cbor(operand))
    assert expected == holds(kv, comparison)
    with decimal.localcontext(decimal.Context(traps=[decimal.FloatOperation, decimal.InvalidOperation])):
        assert expected == holds(kv, comparison)


@pytest.mark.parametrize(
    ("target", "number"),
    [(Target.VERSION, 2), (Target.CREATE_REVISION, 1), (Target.MOD_REVISION, 3), (Target.LEASE, LEASE)],
)
def test_revisions_versions_and_lease_ids_compare_numerically(target: Target, number: int) -> None:
    kv = machine({"key": 1, "other": 2})
    kv.apply(0, commands.encode_put(b"key", cbor(3), LEASE))
    for relation, expected in (
        (Relation.EQUAL, [False, True, False]),
        (Relation.NOT_EQUAL, [True, False, True]),
        (Relation.LESS, [False, False, True]),
        (Relation.GREATER, [True, False, False]),
    ):
        found = [holds(kv, Comparison(target, "key", relation, number + each)) for each in (-1, 0, 1)]
        assert expected == found


def test_a_missing_key_compares_as_absent() -> None:
    """Its revisions, version and lease are 0. Its value equals only ABSENT, and has no order."""
    kv = machine({"key": None})
    for target in (Target.VERSION, Target.CREATE_REVISION, Target.MOD_REVISION, Target.LEASE):
        assert holds(kv, Comparison(target, "gone", Relation.EQUAL, 0))
        assert not holds(kv, Comparison(target, "gone", Relation.GREATER, 0))
    for key, relation, operand, expected in (
        ("gone", Relation.EQUAL, None, True),
        ("gone", Relation.NOT_EQUAL, None, False),
        ("gone", Relation.EQUAL, cbor(None), False),
        ("gone", Relation.NOT_EQUAL, cbor(None), True),
        ("gone", Relation.LESS, cbor(5), False),
        ("gone", Relation.GREATER, cbor(5), False),
        ("key", Relation.EQUAL, None, False),
        ("key", Relation.NOT_EQUAL, None, True),
        ("key", Relation.EQUAL, cbor(None), True),
    ):
        assert expected == holds(kv, Comparison(Target.VALUE, key, relation, operand)), (key, relation, operand)


@pytest.mark.parametrize(
    ("keys", "relation", "operand", "expected"),
    [
        (KeyRange(prefix="a"), Relation.LESS, 3, True),
        (KeyRange(prefix="a"), Relation.LESS, 2, False),
        (KeyRange(), Relation.GREATER, 0, True),
        (KeyRange(start="a2"), Relation.GREATER, 1, True),
        (KeyRange(stop="a2"), Relation.EQUAL, 1, True),
        (KeyRange(prefix="zz"), Relation.EQUAL, 0, True),
        (KeyRange(prefix="zz"), Relation.GREATER, 0, False),
        (KeyRange(start="b", stop="a"), Relation.EQUAL, 0, True),
    ],
)
def test_a_range_comparison_holds_if_it_holds_for_every_key(
    keys: KeyRange, relation: Relation, operand: int, expected: bool
) -> None:
    """A range without keys is compared as one missing key, as in etcd."""
    kv = machine({"a1": 1, "a2": 2, "b": 3})
    assert expected == holds(kv, Comparison(Target.CREATE_REVISION, keys, relation, operand))


def test_an_unchanged_comparison_fails_after_a_put_or_delete_in_its_range() -> None:
    """It also fails if its revision has been compacted."""
    kv = machine({"a": 1, "b": 2, "c": 3})
    kv.apply(0, commands.encode_delete(b"b"))

    def unchanged(keys: str | KeyRange, revision: int) -> bool:
        return holds(kv, Comparison(Target.UNCHANGED, keys, Relation.EQUAL, revision))

    assert unchanged(KeyRange(), 4)
    assert not unchanged(KeyRange(), 3)
    assert not unchanged(KeyRange("b", "c"), 3)
    assert unchanged(KeyRange("c", None), 3)
    assert unchanged(KeyRange("", "b"), 1)
    assert not unchanged("b", 3)
    assert unchanged("a", 1)
    assert not unchanged("a", 0)
    kv.keyspace.compact(3)
    assert not unchanged("a", 2)
    assert unchanged("a", 3)


def test_all_comparisons_must_hold() -> None:
    """If any is false, the ``otherwise`` branch runs."""
    kv = machine({"a": 1})
    true, false = (Comparison(Target.VALUE, "a", Relation.EQUAL, cbor(each)) for each in (1, 2))
    for compares, expected in (([], True), ([true], True), ([true, false], False), ([false, true], False)):
        _, result = run(kv, RawTxn(compares, [Get("a")], [Get("b"), Get("b")]))
        assert (expected, 1 if expected else 2) == (result.succeeded, len(result.results))


# -- steps -------------------------------------------------------------------------------------------------------------


def test_all_changes_share_one_revision() -> None:
    """The records match those that single commands would write. A transaction that changes nothing creates no
    revision.
    """
    kv = machine({"a": 1, "b": 2})
    revision, result = run(kv, RawTxn([], [Put("a", cbor(3), LEASE), Delete("b"), Put("c", cbor(4), 0)], []))
    assert (3, [None, 1, None]) == (revision, result.results)
    assert {"a": 3, "c": 4} == contents(kv)
    assert [RawKeyValue("a", cbor(3), 1, 3, 2, LEASE)] == do(kv, Get("a"))[0]
    assert [RawKeyValue("c", cbor(4), 3, 3, 1, 0)] == do(kv, Get("c"))[0]
    changes = list(kv.keyspace.changes_since(2))
    assert [(3, ["a", "b", "c"])] == [(revision, [key for key, _, _ in made]) for revision, made in changes]
    assert 3 == run(kv, RawTxn([], [Delete("b"), Get("a"), Delete(KeyRange(prefix="zz"))], []))[0]
    assert (LEASE, 3) == (lease_of(kv.keyspace.get("a") or b""), kv.keyspace.revision)  # type: ignore[arg-type]


def test_reads_see_what_was_written_before_them() -> None:
    """They return the new revision. Deletes and ranges also include earlier writes, in key order."""
    kv = machine({"a": 1, "b": 2, "d": 4})
    everything = Get(KeyRange())
    results = do(
        kv, everything, Put("a", cbor(9), 0), Delete("b"), Put("c", cbor(3), 0), everything, Get("b"), Get("c"),
        Get(KeyRange(start="b"), 1), Delete(KeyRange(start="d")), Delete("d"), Get(KeyRange(), 0), everything,
    )  # fmt: skip
    assert ["a", "b", "d"] == [found.key for found in results[0]]
    a, c, d = (
        RawKeyValue("a", cbor(9), 1, 4, 2, 0),
        RawKeyValue("c", cbor(3), 4, 4, 1, 0),
        RawKeyValue("d", cbor(4), 3, 3, 1, 0),
    )
    assert [[a, c, d], [], [c], [c], 1, 0, [], [a, c]] == results[4:]
    assert {"a": 9, "c": 3} == contents(kv)


def test_nested_comparisons_see_the_state_before_the_outer_transaction() -> None:
    """This matches etcd. Nested reads do see the outer transaction's writes."""
    kv = machine({"a": 1})
    inner = RawTxn([Comparison(Target.VALUE, "a", Relation.EQUAL, cbor(1))], [Get("a")], [Put("no", cbor(1), 0)])
    _, written, nested = (None, *do(kv, Put("a", cbor(2), 0), inner))
    assert written is None
    assert TransactResult(True, [[RawKeyValue("a", cbor(2), 1, 2, 2, 0)]]) == nested
    assert {"a": 2} == contents(kv)


PUT, OTHER = Put("k", cbor(1), 0), Put("k", cbor(2), 0)


@pytest.mark.parametrize(
    ("steps", "key"),
    [
        ([PUT, OTHER], "k"),
        ([PUT, Delete("k")], "k"),
        ([Delete("k"), PUT], "k"),
        ([PUT, Delete(KeyRange(prefix=""))], "k"),
        ([Delete(KeyRange("k", "l")), PUT], "k"),
        ([PUT, RawTxn([], [OTHER], [])], "k"),
        ([PUT, RawTxn([], [], [RawTxn([], [Delete("k")], [])])], "k"),
        ([RawTxn([], [Delete(KeyRange("a", "z"))], []), PUT], "k"),
        ([Delete("k"), RawTxn([], [PUT], [])], "k"),
        ([PUT, RawTxn([], [Delete(KeyRange("a", "z"))], [])], "k"),
        ([Delete(KeyRange("a", "z")), RawTxn([], [], [PUT])], "k"),
        ([RawTxn([], [PUT], []), RawTxn([], [], [Delete("k")])], "k"),
        ([RawTxn([], [Delete("k")], []), RawTxn([], [RawTxn([], [PUT], [])], [])], "k"),
        ([RawTxn([], [], [Delete(KeyRange("k", "l"))]), RawTxn([], [PUT], [])], "k"),
        ([RawTxn([], [PUT], []), RawTxn([], [], [Delete(KeyRange("k", "l"))])], "k"),
        ([RawTxn([], [PUT, OTHER], [])], "k"),
        ([RawTxn([], [PUT], [OTHER])], None),
        ([RawTxn([], [PUT], [Delete(KeyRange())])], None),
        ([PUT, Delete("l"), Delete(KeyRange("l", None)), Delete("l")], None),
        ([Delete("k"), Delete("k")], None),
        ([PUT, Get("k"), Get("k"), Delete(KeyRange(stop="k"))], None),
    ],
)
def test_a_transaction_that_could_write_a_key_twice_is_rejected(steps: Sequence[Step], key: str | None) -> None:
    """No branch may put a key twice, or put and delete it, because all changes have one revision."""
    for choice in (RawTxn([], steps, []), RawTxn([], [], steps)):
        assert key == written_twice(choice)
        if key is not None:
            assert "puts the key 'k' twice" in refusal(machine({"k": 0}), choice)
        else:
            run(machine({"k": 0}), choice)


# -- limits ------------------------------------------------------------------------------------------------------------


def test_operations_are_limited() -> None:
    """The limit counts the comparisons and steps of all branches, plus the keys in the ranges of the branch
    that runs.
    """
    compare = Comparison(Target.VERSION, "a", Relation.EQUAL, 1)
    numbered = {f"n{number}": number for number in range(6)}
    for choice, count in (
        (RawTxn([compare] * 3, [Get("a")] * 3, [Get("a")] * 4), 10),
        (RawTxn([], [RawTxn([compare], [], [Get("a")])], []), 3),
        (RawTxn([], [Get(KeyRange(prefix="n"))], []), 7),
        (RawTxn([], [Get(KeyRange(prefix="n"), 2)], []), 3),
        (RawTxn([], [Delete(KeyRange(prefix="n"))], []), 7),
        (RawTxn([Comparison(Target.VERSION, KeyRange(prefix="n"), Relation.EQUAL, 1)], [], []), 7),
        (RawTxn([Comparison(Target.VERSION, KeyRange(prefix="n"), Relation.EQUAL, 2)], [], []), 2),
        (RawTxn([], [Put("n", cbor(1), 0), Get(KeyRange(prefix="n"))], []), 9),
    ):
        run(machine(numbered, operations=count), choice)
        reason = refusal(machine(numbered, operations=count - 1), choice, ResultStatus.OVER_LIMIT)
        assert f"more than {count - 1} comparisons, steps and keys of ranges (operations_per_command_max)" in reason


def test_the_bytes_that_a_transaction_reads_are_limited() -> None:
    """Results and compared values may total at most 2 MiB, although a single value may be larger."""
    half = b"." * (READ_BYTES_MAX // 2)
    kv = machine({"a": half, "b": half, "large": 3 * half})
    same = Comparison(Target.VALUE, "a", Relation.EQUAL, cbor(half))
    assert [[RawKeyValue("large", cbor(3 * half), 3, 3, 1, 0)]] == do(kv, Get("large"))
    assert holds(kv, same)
    for choice in (
        RawTxn([], [Get("a"), Get("b")], []),
        RawTxn([], [Get(KeyRange(prefix=""))], []),
        RawTxn([same], [Get("a"), Put("c", cbor(1), 0)], []),
        RawTxn([same, same], [Put("c", cbor(1), 0)], []),
        RawTxn([], [Put("c", cbor(half), 0), Get("c"), RawTxn([], [Get("a")], [])], []),
    ):
        assert f"reads more than {READ_BYTES_MAX} bytes" in refusal(kv, choice, ResultStatus.OVER_LIMIT)


def test_nesting_is_limited() -> None:
    """The outermost transaction counts as one level."""
    choice = RawTxn([], [Get("a")], [])
    for _ in range(DEPTH_MAX - 1):
        choice = RawTxn([], [choice], [])
    run(machine(), choice)
    assert "more than 16 transactions within each other" in refusal(machine(), RawTxn([], [choice], []))


def test_a_put_over_a_limit_or_with_a_missing_lease_rejects_the_transaction() -> None:
    one, two = Put("a", cbor(1), 0), Put("b", cbor(2), 0)
    assert "keys_max" in refusal(machine(keys=1), RawTxn([], [one, two], []), ResultStatus.OVER_LIMIT)
    assert "state_bytes_max" in refusal(machine(state_bytes=400), RawTxn([], [one, two], []), ResultStatus.OVER_LIMIT)
    leased = Put("b", cbor(2), 99)
    assert "there is no lease 99" in refusal(machine(), RawTxn([], [one, leased], []), ResultStatus.NO_LEASE)
    kv = machine({"old": 0}, keys=1)
    run(kv, RawTxn([], [Delete("old"), one], []))
    assert {"a": 1} == contents(kv)


def test_transactions_are_rejected_before_the_upgrade() -> None:
    """The result is the same as on an older member that does not support them."""
    kv = KeyValueMachine()
    assert "no operation of the map has the number 14" in refusal(kv, RawTxn([], [PUT], []))


# -- bytes -------------------------------------------------------------------------------------------------------------

names = st.sampled_from(["", "a", "b", "ä/", "\U0010ffff", "k" * 300])
bounds = names | st.just("\ud800")
where = names | st.builds(KeyRange, bounds, st.none() | bounds)
u64 = st.integers(0, 2**64 - 1)
encoded = st.sampled_from([cbor(each) for each in (None, 1, "x", [1, {"a": b"b"}])])
comparisons = st.one_of(
    st.builds(Comparison, st.just(Target.VALUE), where, st.sampled_from(Relation), st.none() | encoded),
    st.builds(
        Comparison,
        st.sampled_from([Target.VERSION, Target.CREATE_REVISION, Target.MOD_REVISION, Target.LEASE]),
        where,
        st.sampled_from(Relation),
        u64,
    ),
    st.builds(Comparison, st.just(Target.UNCHANGED), where, st.just(Relation.EQUAL), u64),
)
plain_steps = st.one_of(
    st.builds(Put, names, encoded, st.sampled_from([0, 0, LEASE, 7])),
    st.builds(Delete, where),
    st.builds(Get, where, st.sampled_from([0, 1, 2**32 - 1])),
)


def choices_of(steps: st.SearchStrategy[Any]) -> st.SearchStrategy[RawTxn]:
    some = st.lists(steps, max_size=3)
    return st.builds(RawTxn, st.lists(comparisons, max_size=2), some, some)


choices = choices_of(plain_steps | choices_of(plain_steps | choices_of(plain_steps)))


@pytest.mark.portable
@settings(max_examples=150)
@given(choice=choices)
def test_transactions_round_trip_through_their_encoding(choice: RawTxn) -> None:
    """A successful result has one item for each step of the branch that ran."""
    data = b"...." + encode_transact(choice)
    if written_twice(choice) is None:
        assert choice == decode_transact(data, 4, 1024)[0]
    result = machine({"a": 1, "b": 2}).execute(data, 4)
    if result[0] == ResultStatus.OK:
        _, (succeeded, results) = decode_transact_result(result[1:])
        assert len(choice.then if succeeded else choice.otherwise) == len(results)


def ways(choice: RawTxn) -> Iterator[list[Any]]:
    """All possible branches, as lists of plain steps."""
    for branch in (choice.then, choice.otherwise):
        parts = [list(ways(step)) if isinstance(step, RawTxn) else [[step]] for step in branch]
        for combination in itertools.product(*parts):
            yield [step for part in combination for step in part]


def puts_twice(way: list[Any]) -> bool:
    puts = [step.key for step in way if isinstance(step, Put)]
    deletes = [step.keys for step in way if isinstance(step, Delete)]
    return len(puts) != len(set(puts)) or any(
        key == keys if isinstance(keys, str) else key in keys for key in puts for keys in deletes
    )


@pytest.mark.portable
@settings(max_examples=150)
@given(choice=choices)
def test_duplicate_writes_are_found_in_every_branch(choice: RawTxn) -> None:
    """``written_twice`` agrees with an exhaustive search of all combinations of branches."""
    assert any(map(puts_twice, ways(choice))) == (written_twice(choice) is not None)


@pytest.mark.portable
@settings(max_examples=150)
@given(choice=choices, data=st.data())
def test_a_malformed_transaction_changes_nothing(choice: RawTxn, data: st.DataObject) -> None:
    """Truncated or extended commands always fail. A corrupted command may still be valid, but changes nothing if it is
    rejected.
    """
    command = bytearray(encode_transact(choice))
    damage = data.draw(st.sampled_from(["cut", "prolong", "bytes"]))
    if damage == "cut":
        del command[data.draw(st.integers(1, len(command) - 1)) :]
    elif damage == "prolong":
        command += data.draw(st.binary(min_size=1, max_size=20))
    else:
        for _ in range(data.draw(st.integers(1, 3))):
            command[data.draw(st.integers(1, len(command) - 1))] = data.draw(st.sampled_from([0, 1, 2, 3, 4, 6, 255]))
    kv = machine({"a": "x", "b": 1})
    before = list(kv.snapshot())
    result = kv.execute(bytes(command), 0)
    assert result[0] == ResultStatus.OK or before == list(kv.snapshot())
    assert damage == "bytes" or ResultStatus.FAILED == result[0]


@pytest.mark.portable
@settings(max_examples=200)
@given(noise=st.binary(max_size=200))
def test_random_bytes_never_raise_and_change_nothing_if_rejected(noise: bytes) -> None:
    kv = machine({"a": 1})
    before = list(kv.snapshot())
    result = kv.execute(bytes([commands.Operation.TRANSACT]) + noise, 0)
    assert result[0] == ResultStatus.OK or before == list(kv.snapshot())


@pytest.mark.parametrize(
    ("choice", "old", "new", "reason"),
    [
        (RawTxn([], [PUT], []), b"\x01\x00\x00\x00\x00\x00\x00\x00\x00", b"\x09" + bytes(8), "a step"),
        (RawTxn([], [Get("k")], []), b"\x03\x00\x00\x00\x00\x01", b"\x03\x07\x00\x00\x00\x01", "keys in a form"),
        (RawTxn([], [Get("k")], []), b"k", b"\xff", "the key is not UTF-8"),
        (
            RawTxn([Comparison(Target.VALUE, "k", Relation.EQUAL, cbor(1))], [], []),
            b"\x01\x01\x00\x00",
            b"\x01\x09\x00\x00",
            "a comparison that no version",
        ),
        (
            RawTxn([Comparison(Target.UNCHANGED, "k", Relation.EQUAL, 1)], [], []),
            b"\x06\x01\x00\x00",
            b"\x06\x02\x00\x00",
            "a comparison that no version",
        ),
        (
            RawTxn([Comparison(Target.VALUE, "k", Relation.EQUAL, cbor(1))], [], []),
            b"k\x00\x00\x00\x01\x01",
            b"k\x00\x00\x00\x01\xff",
            "a value is not one",
        ),
    ],
)
def test_refusals_have_a_reason(choice: RawTxn, old: bytes, new: bytes, reason: str) -> None:
    """The text does not depend on other libraries: every replica returns the same bytes."""
    command = encode_transact(choice)
    assert 1 == command.count(old)
    assert reason in refusal(machine(), command.replace(old, new))


def test_the_binary_layout_matches_the_documented_format() -> None:
    """The layout in docs/format.md cannot change, because released versions have written it to disk."""
    choice = RawTxn(
        [
            Comparison(Target.VALUE, "k", Relation.NOT_EQUAL, cbor(1)),
            Comparison(Target.UNCHANGED, KeyRange("a", "b"), Relation.EQUAL, 5),
        ],
        [Put("k", cbor(2), 9), Delete(KeyRange("c")), RawTxn([], [], [])],
        [Get("k", 1)],
    )
    assert (
        "0e 00000002 00000003 00000001"
        " 01 02 00 00000001 00000000 6b 00000001 01"
        " 06 01 01 00000001 00000001 61 62 0000000000000005"
        " 01 0000000000000009 00000001 00000001 6b 02"
        " 02 02 00000001 00000000 63"
        " 04 00000000 00000000 00000000"
        " 03 00 00000001 00000000 6b 00000001"
    ).replace(" ", "") == encode_transact(choice).hex()
    kv = machine({"k": 3})
    result = kv.apply(
        0, encode_transact(RawTxn([], [Put("a", cbor(1), 0), Get("k"), Delete("x"), RawTxn([], [], [])], []))
    )
    assert (
        "0000000000000002 01 00000004"
        " 01"
        " 03 00000001 00000001 00000001 0000000000000001 0000000000000001 0000000000000001 0000000000000000 6b 03"
        " 02 00000000"
        " 04 01 00000000"
    ).replace(" ", "") == result.hex()
