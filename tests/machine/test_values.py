"""The value codec: which values round-trip, which are rejected, and the limits on the cost of encoding and decoding."""

# ruff: noqa: DTZ001, DTZ901  # naive datetimes are what is tested

import collections
import contextlib
import dataclasses
import datetime
import decimal
import enum
import math
import sys
import types
import uuid
import zoneinfo
from collections.abc import Callable
from pathlib import Path
from typing import Any

import cbor2
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replikv.errors import EncodingError, ValueTooLargeError
from replikv.machine.values import DEPTH_MAX, NON_STR_KEYS_MAX, decode_value, encode_value, equal_values

MIB = 1 << 20
D = decimal.Decimal
UTC = datetime.UTC
HASH_MODULUS = 2**61 - 1  # of CPython: its multiples all hash to 0


class Colour(enum.IntEnum):
    RED = 1


class Moment(datetime.datetime):
    """A subclass of datetime, as the pendulum library has one."""


class Name(str):
    __slots__ = ()


class Broken(datetime.tzinfo):
    def utcoffset(self, when: datetime.datetime | None) -> datetime.timedelta:
        raise RuntimeError("no idea")

    def dst(self, when: datetime.datetime | None) -> None:
        return None

    def tzname(self, when: datetime.datetime | None) -> None:
        return None


def nested(depth: int) -> list[Any]:
    value: list[Any] = []
    for _ in range(depth - 1):
        value = [value]
    return value


def as_stored(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: as_stored(inner) for key, inner in value.items()}
    if isinstance(value, (list, tuple)):
        return [as_stored(inner) for inner in value]
    return value


hashables = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False)
    | st.text(max_size=8)
    | st.binary(max_size=8)
    | st.datetimes()
    | st.dates()
    | st.decimals(allow_nan=False)
    | st.uuids(),
    lambda inner: st.tuples(inner, inner) | st.frozensets(inner, max_size=3),
    max_leaves=4,
)
plain = st.recursive(
    hashables.filter(lambda value: not isinstance(value, (tuple, frozenset)))
    | st.datetimes(timezones=st.just(UTC) | st.just(datetime.timezone(datetime.timedelta(minutes=-90))))
    | st.sets(hashables, max_size=3),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(hashables, inner, max_size=4),
    max_leaves=12,
)


@pytest.mark.portable
@settings(max_examples=150)
@given(plain)
def test_plain_data_round_trips(value: object) -> None:
    stored = decode_value(encode_value(value, MIB))

    assert as_stored(value) == stored
    assert stored == decode_value(encode_value(stored, MIB))


@pytest.mark.parametrize(
    "value",
    [
        None, True, False, 0, 23, 24, -1, 255, 65536, 2**64 - 1, -(2**64), 2**64, -(2**200),
        0.0, 1.5, math.inf, -math.inf, "", "x" * 23, "x" * 24, "x" * 256, "ü" * 70000, b"", b"\0" * 23, b"\0" * 24,
        b"\0" * 300, b"\0" * 70000,
        [], [1, [2, [3]]], {}, {"a": {"b": None}}, {2: 2, None: 3, True: 4, b"k": 5, (1, "x"): 6, frozenset({1}): 7},
        set(), {1, "a", b"b", None}, {frozenset({(1, frozenset({2}))})},
        datetime.datetime(2024, 2, 29, 12, 30, 15, 123456), datetime.datetime.min, datetime.datetime.max,
        datetime.datetime(2024, 1, 1, tzinfo=UTC),
        datetime.datetime(2024, 1, 1, tzinfo=datetime.timezone(datetime.timedelta(hours=-5, minutes=-30))),
        datetime.datetime(2024, 7, 1, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin")),
        {datetime.datetime(2024, 1, 1): [datetime.datetime(2025, 1, 1)]},
        datetime.date(2024, 2, 29), datetime.date.min,
        D("1.10"), D("-0"), D("0E+7"), D("1E+999999999999999999"), D("Infinity"), D("-Infinity"), D("1." + "1" * 60),
        [D("-0.00")], uuid.UUID(int=5),
    ],
    ids=lambda value: "a set of four" if value == {1, "a", b"b", None} else repr(value)[:40],
)  # fmt: skip
def test_values_keep_their_exact_types(value: object) -> None:
    """Values of the allowed types have the same type after decoding. Decimals keep their digits and sign."""
    found = decode_value(encode_value(value, MIB))

    assert value == found
    assert type(value) is type(found)
    assert str(value) == str(found) or isinstance(value, (set, dict, datetime.datetime))


@pytest.mark.parametrize(
    ("value", "expected"),
    [((1, (2, 3)), [1, [2, 3]]), (frozenset({1}), {1}), ({"a": (1,)}, {"a": [1]}), ([frozenset({2})], [{2}])],
)
def test_tuples_and_frozensets_decode_as_lists_and_sets(value: object, expected: object) -> None:
    """This does not apply where they must be hashable."""
    found = decode_value(encode_value(value, MIB))

    assert expected == found
    assert type(expected) is type(found)


def test_float_and_decimal_nan_round_trip() -> None:
    assert math.isnan(decode_value(encode_value(math.nan, MIB)))
    assert decode_value(encode_value(D("NaN"), MIB)).is_nan()


@pytest.mark.parametrize(
    "value",
    [
        Colour.RED, Name("x"), collections.OrderedDict(a=1), collections.defaultdict(int), collections.Counter("ab"),
        bytearray(b"x"), memoryview(b"x"), 1j, object(), len, ..., datetime.time(1), datetime.timedelta(1), range(3),
        D("sNaN"), "\ud800", ["\udfff"], {"\ud800": 1}, {Name("x"): 1}, [Colour.RED], {Colour.RED},
        datetime.datetime(2024, 1, 1, tzinfo=datetime.timezone(datetime.timedelta(microseconds=1))),
        datetime.datetime(2024, 1, 1, tzinfo=Broken()),
    ],
    ids=lambda value: type(value).__name__,
)  # fmt: skip
def test_unsupported_values_raise_encoding_error(value: object) -> None:
    """This includes subclasses of supported types, which would decode as a different type."""
    with pytest.raises(EncodingError) as caught:
        encode_value(value, MIB)
    assert not isinstance(caught.value, ValueTooLargeError)


def foreign(name: str, *members: str, base: type = object, module: str = "numpy") -> object:
    """An object of a class in another package."""
    kind = type(name, (base,), {member: lambda self: None for member in members} | {"__module__": module})
    return kind()


@dataclasses.dataclass
class Record:
    name: str = ""


@pytest.mark.parametrize(
    ("value", "words"),
    [
        (foreign("bool", "item", "tolist"), "type numpy.bool is not plain data: convert it with .item()"),
        (
            foreign("float64", "item", "tolist", base=float),
            "numpy.float64 would be read back as a plain float: .*item()",
        ),
        (
            foreign("ndarray", "item", "tolist", "__iter__"),
            "numpy.ndarray is not .*: convert it with .tolist()",
        ),
        (foreign("DataFrame", "to_dict", "__iter__", module="pandas"), "convert it with .to_dict()"),
        (foreign("Timestamp", "to_pydatetime", module="pandas"), "convert it with .to_pydatetime()"),
        (Moment(2026, 1, 1), r"would be read back as a plain datetime: convert it with datetime\.fromisoformat\("),
        (Path("x"), r"type pathlib\.[\w.]+ is not plain data: convert it with str()"),
        (Colour.RED, "Colour would be read back as a plain int: store its .value"),
        (enum.Enum("Plain", "A").A, "store its .value"),
        (bytearray(b"x"), "type bytearray is not plain data: convert it with bytes()"),
        (memoryview(b"x"), "convert it with bytes()"),
        ((number for number in range(3)), "type generator is not plain data: convert it with list()"),
        ({}.keys(), "convert it with list()"),
        (collections.deque(), "type collections.deque is not plain data: convert it with list()"),
        (collections.OrderedDict(), "would be read back as a plain dict: convert it with dict()"),
        (types.MappingProxyType({}), "convert it with dict()"),
        (collections.namedtuple("Point", "x")(1), "convert it with ._asdict() or list()"),
        (datetime.timedelta(1), "store its .total_seconds()"),
        (Record(), r"Record is not plain data: use store.typed\(prefix, class\)"),
        (object(), "type object is not plain data: None, bool, int"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_the_error_for_an_unsupported_type_suggests_a_conversion(value: object, words: str) -> None:
    """The error names the type with its module, because ``numpy.bool`` would otherwise read as ``bool``."""
    with pytest.raises(EncodingError, match=words.replace("()", r"\(\)")):
        encode_value({"within": [value]}, MIB)


@pytest.mark.parametrize(
    "value",
    ["x" * 101, b"x" * 101, "ü" * 60, 1 << 900, [0] * 101, ["x" * 60, "y" * 60], {"k" * 90: "v" * 20}, "x" * 99],
    ids=lambda value: repr(value)[:20],
)
def test_a_value_over_the_limit_is_refused(value: object) -> None:
    """The limit applies to the whole encoded value, including CBOR item headers."""
    with pytest.raises(ValueTooLargeError):
        encode_value(value, 100)


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda: [[]] * 10_000_000, id="lists"),
        pytest.param(lambda: [[[[]] * 1000] * 1000] * 1000, id="lists within lists"),
        pytest.param(lambda: ([0.5] * 10_000_000,), id="floats"),
        pytest.param(lambda: dict.fromkeys(range(1_000_000)), id="dict"),
        pytest.param(lambda: set(range(1_000_000)), id="set"),
        pytest.param(lambda: [datetime.date(2024, 2, 29)] * 10_000_000, id="dates"),
        pytest.param(lambda: [1 << 800_000_000], id="int"),
        pytest.param(lambda: "." * 100_000_000, id="str"),
        pytest.param(lambda: D((0, (1,) * 1_000_000, 0)), id="Decimal"),
    ],
)
def test_a_value_that_is_far_too_large_is_refused_at_once(make: Callable[[], object]) -> None:
    """The check takes at most as many steps as the limit has bytes."""
    value = make()  # not at import: the values take 500 MB together
    steps = 0

    def count(_frame: object, event: str, _argument: object) -> Any:
        nonlocal steps
        steps += event == "line"
        return count

    tracer = sys.gettrace()
    sys.settrace(count)
    try:
        with pytest.raises(ValueTooLargeError):
            encode_value(value, 1000)
    finally:
        sys.settrace(tracer)
    assert steps < 20_000


@pytest.mark.portable
@settings(max_examples=300)
@given(plain)
def test_no_value_that_fits_is_refused(value: object) -> None:
    """The size estimate that precedes encoding never exceeds the encoded size."""
    data = encode_value(value, MIB)
    assert data == encode_value(value, len(data))


def test_the_size_limit_is_inclusive() -> None:
    assert 100 == len(encode_value("x" * 98, 100))


def test_nesting_is_limited_to_64_levels() -> None:
    """Sets and dict keys count towards the depth, just as lists do."""
    deepest: object = frozenset()
    for _ in range(DEPTH_MAX - 1):
        deepest = frozenset({deepest})
    assert nested(DEPTH_MAX) == decode_value(encode_value(nested(DEPTH_MAX), MIB))
    assert deepest == decode_value(encode_value(deepest, MIB))
    for too_deep in (nested(DEPTH_MAX + 1), {"a": nested(DEPTH_MAX)}, {(deepest,): 1}):
        with pytest.raises(ValueTooLargeError, match="deeper than 64"):
            encode_value(too_deep, MIB)


def test_a_value_that_contains_itself_is_refused() -> None:
    """A cycle is rejected, and so is a small value whose encoding would be exponentially large."""
    cycle: list[Any] = []
    cycle.append({"again": cycle})
    shared: list[Any] = [0]
    for _ in range(60):
        shared = [shared, shared]
    with pytest.raises(EncodingError, match="contains itself"):
        encode_value(cycle, MIB)
    with pytest.raises(ValueTooLargeError):
        encode_value(shared, 10_000)


@pytest.mark.parametrize(
    "make",
    [
        lambda count: {index * HASH_MODULUS: 0 for index in range(count)},
        lambda count: {float(index) for index in range(count)},
        lambda count: [{index: 0} for index in range(count)],
        lambda count: {tuple(range(count - 1)): 0},
        lambda count: {b"%d" % index: 0 for index in range(count)},
    ],
)
def test_the_number_of_keys_open_to_hash_flooding_is_limited(make: Any) -> None:
    """A value may have at most 1,024 dict keys that are not str and set elements that are neither str nor bytes. Each
    item of a tuple counts.
    """
    fits = make(NON_STR_KEYS_MAX)

    assert fits == decode_value(encode_value(fits, MIB))
    with pytest.raises(ValueTooLargeError, match="use str keys"):
        encode_value(make(NON_STR_KEYS_MAX + 1), MIB)


def test_the_number_of_keys_with_randomized_hashes_is_not_limited() -> None:
    """This applies to str dict keys, and to str and bytes set elements."""
    value = [{str(index): 0 for index in range(5000)}, {b"%d" % index for index in range(5000)}]

    assert value == decode_value(encode_value(value, MIB))


def test_a_decimal_is_limited_to_1000_digits() -> None:
    """The cost of decoding is quadratic in the number of digits."""
    assert D("9" * 1000) == decode_value(encode_value(D("9" * 1000), MIB))
    with pytest.raises(ValueTooLargeError, match="a Decimal of more than 1000 digits"):
        encode_value(D("9" * 1001), MIB)


@pytest.mark.parametrize(
    "data",
    [
        b"", b"\xff", b"\x01\x01", b"\x81\x01\x00", b"\x43ab", b"\x43abcd", b"\x62\xff\xff",
        b"\x7f\x61a\xff", b"\x9f\xff",
        b"\xa2\x01\x01\x01\x02", b"\xd8\x1c\x81\xd8\x1d\x00", b"\xd8\x1d\x00", b"\xd8\x23\x61a", b"\xd8\x24\x61a",
        b"\xc5\x82\x1b\x00\x00\x00\x00\x7f\xff\xff\xff\x01", b"\xd9\x01\x04\x44abcd", b"\xd9\x12\x34\x01", b"\xc1\x00",
        b"\x9b\x7f\xff\xff\xff\xff\xff\xff\xff", b"\x5b\x7f\xff\xff\xff\xff\xff\xff\xff",
        b"\x5a\x7f\xff\xff\xff", b"\x58",
        b"\xf6\xf6", b"\x18", b"\x19\x01", b"\x81" * 1000 + b"\x00", cbor2.dumps(cbor2.CBORTag(0x726B7630, "x")),
        cbor2.dumps(cbor2.CBORTag(0x726B7630, "2024-01-01T00:00:00Z")), cbor2.dumps(cbor2.CBORTag(0x726B7631, "1.5")),
        cbor2.dumps(cbor2.CBORTag(0x726B7631, "sNaN")), cbor2.dumps(cbor2.CBORTag(0x726B7631, [1])),
    ],
    ids=lambda data: data[:12].hex(),
)  # fmt: skip
def test_bytes_that_the_encoder_never_writes_are_rejected(data: bytes) -> None:
    """Examples are unknown tags, indefinite lengths, duplicate keys and trailing bytes."""
    with pytest.raises(EncodingError):
        decode_value(data)


@settings(max_examples=200)
@given(st.binary(max_size=40))
def test_random_bytes_decode_or_raise_encoding_error(data: bytes) -> None:
    with contextlib.suppress(EncodingError):
        decode_value(data)


@pytest.mark.parametrize(
    ("left", "right", "expected"),
    [
        (1, 1, True), (1, 1.0, True), (True, 1, True), ("a", b"a", False), ("a", "a", True),
        (math.nan, math.nan, False),
        ([math.nan], [math.nan], False), ({"a": 1, "b": 2}, {"b": 2, "a": 1}, True), ({1, 2}, {2, 1}, True),
        ([1], (1,), True), (D("1.0"), D("1.00"), True), (D("0.5"), 0.5, True), (None, False, False), (0, False, True),
        (datetime.datetime(2024, 1, 1), datetime.datetime(2024, 1, 1, tzinfo=UTC), False),
    ],
)  # fmt: skip
def test_encoded_values_compare_as_in_python(left: object, right: object, expected: bool) -> None:
    """Encoded values are equal if the decoded ones are equal in Python."""
    assert expected == equal_values(encode_value(left, MIB), encode_value(right, MIB))


@given(st.dates() | st.datetimes(timezones=st.timezones() | st.just(UTC)))
def test_dates_have_the_standard_encoding_of_cbor2(value):
    """0.7.0 reads and writes them with cbor2's own code."""
    with contextlib.suppress(cbor2.CBORDecodeError):  # as for an offset of less than a minute
        expected = cbor2.loads(data := cbor2.dumps(value))
        assert (data, repr(expected)) == (encode_value(value, 100), repr(decode_value(data)))
