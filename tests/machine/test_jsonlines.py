"""JSON Lines export and import of the map: values round-trip, and errors include the line number."""

# ruff: noqa: DTZ001  # naive datetimes are what is tested

import datetime
import decimal
import io
import json
import math
import uuid
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from replikv.errors import EncodingError, ValueTooLargeError
from replikv.machine.json_values import from_json, to_json
from replikv.machine.jsonlines import ExportReader, export_lines
from replikv.machine.keyspace import Keyspace
from replikv.machine.values import decode_value, encode_value

MIB = 1 << 20
D = decimal.Decimal

atoms = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.integers(min_value=2**64 - 1, max_value=2**200)
    | st.floats()
    | st.sampled_from([math.inf, -math.inf, math.nan, -0.0])
    | st.text(max_size=8)
    | st.sampled_from(["$bytes", "$dict", "$", "schema-version"])
    | st.binary(max_size=8)
    | st.datetimes()
    | st.datetimes(timezones=st.just(datetime.UTC) | st.just(datetime.timezone(datetime.timedelta(minutes=-90))))
    | st.dates()
    | st.decimals().filter(lambda value: not value.is_snan())
    | st.uuids()
)
hashables = st.recursive(atoms, lambda inner: st.tuples(inner, inner) | st.frozensets(inner, max_size=3), max_leaves=4)
plain = st.recursive(
    atoms | st.sets(hashables, max_size=3),
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(hashables, inner, max_size=4)
        | st.dictionaries(st.sampled_from(["$set", "a", "b"]), inner, max_size=2)
    ),
    max_leaves=12,
)


def same(left: Any, right: Any) -> bool:
    """Whether both are equal, with the same types at every level. NaN equals NaN."""
    if type(left) is not type(right):
        return False
    if type(left) in {list, tuple}:
        return len(left) == len(right) and all(map(same, left, right, strict=False))
    if type(left) is dict:
        return len(left) == len(right) and all(map(same, left.items(), right.items(), strict=False))
    if type(left) in {set, frozenset}:
        rest = list(right)
        for element in left:
            found = next((place for place, other in enumerate(rest) if same(element, other)), None)
            if found is None:
                return False
            del rest[found]
        return not rest
    if left != left:  # NaN is what differs from itself
        return bool(right != right)
    return bool(left == right) and (type(left) is int or str(left) == str(right))


@pytest.mark.portable
@settings(max_examples=300)
@given(plain)
def test_every_storable_value_round_trips(value: Any) -> None:
    """An import gives every value with its type."""
    stored = decode_value(encode_value(value, MIB))
    text = json.dumps(to_json(stored), allow_nan=False)
    again = decode_value(encode_value(from_json(json.loads(text)), MIB))
    assert same(stored, again), (stored, text, again)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (None, None),
        ([1, 1.0, "x", True], [1, 1.0, "x", True]),
        ({"a": {"b": []}}, {"a": {"b": []}}),
        (b"\x00\x01", {"$bytes": "AAE="}),
        (datetime.datetime(2024, 2, 29, 12), {"$datetime": "2024-02-29T12:00:00"}),
        (datetime.datetime(2024, 2, 29, 12, tzinfo=datetime.UTC), {"$datetime": "2024-02-29T12:00:00+00:00"}),
        (datetime.date(2024, 2, 29), {"$date": "2024-02-29"}),
        (D("1.10"), {"$decimal": "1.10"}),
        (uuid.UUID(int=5), {"$uuid": "00000000-0000-0000-0000-000000000005"}),
        ({7}, {"$set": [7]}),
        ({(1, 2): 3}, {"$dict": [[{"$tuple": [1, 2]}, 3]]}),
        ({1: "one"}, {"$dict": [[1, "one"]]}),
        ({"$bytes": 5}, {"$dict": [["$bytes", 5]]}),
        ({"$bytes": 5, "b": 1}, {"$bytes": 5, "b": 1}),
        (math.inf, {"$float": "inf"}),
        (2**64 - 1, 2**64 - 1),
        (-(2**64), {"$int": "-0x10000000000000000"}),
        pytest.param(1 << 20000, {"$int": hex(1 << 20000)}, id="large"),
    ],
)
def test_the_json_forms_of_values_are_fixed(value: Any, expected: Any) -> None:
    """The forms of values are a released format, which other programs read."""
    assert expected == to_json(value)
    assert same(value, from_json(expected))


def exported(items: dict[str, Any]) -> list[bytes]:
    keyspace = Keyspace()
    for key, value in items.items():
        keyspace.put(key, encode_value(value, MIB))
    return [line.encode() for line in export_lines(keyspace, {"cluster": "c"})]


def read(lines: list[bytes], limit: int = MIB) -> dict[str, Any]:
    found = ExportReader(lines, key_bytes_max=100, value_bytes_max=limit)
    return {key: decode_value(data) for key, data in found.items()}


def test_an_export_has_a_header_and_one_line_per_key() -> None:
    """There is a header, and a line for each key in order, with its revisions."""
    lines = exported({"b": 1, "a": "ü", "line\nfeed\u2028": [b"x"]})
    assert {
        "format": "replikv-export",
        "format-version": 1,
        "revision": 3,
        "keys": 3,
        "leased-keys-left-out": 0,
        "cluster": "c",
    } == json.loads(lines[0])
    assert {"key": "a", "value": "ü", "create_revision": 2, "mod_revision": 2, "version": 1} == json.loads(lines[1])
    assert all(line.endswith(b"\n") and line.count(b"\n") == 1 for line in lines)
    assert {"b": 1, "a": "ü", "line\nfeed\u2028": [b"x"]} == read(lines)
    assert 3 == ExportReader(lines, key_bytes_max=100, value_bytes_max=100).revision


def test_lines_that_were_written_by_hand_are_accepted() -> None:
    """A minimal header, empty lines, unknown fields and a missing last line feed are accepted."""
    header = b'{"format": "replikv-export", "format-version": 1}\n'
    assert {"a": 1, "": None} == read(
        [b"\n", header, b"\r\n", b'{"key": "a", "value": 1, "x": 2}\n', b'{"key":"","value":null}']
    )


HEADER = b'{"format": "replikv-export", "format-version": 1}\n'
GOOD = b'{"key": "a", "value": 1}\n'


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (b"{", "invalid JSON: Expecting property name"),
        (b"\xff", "byte 1 is not valid UTF-8; save the file as UTF-8"),
        (b"{", r"put each object on its own line"),
        (GOOD.replace(b"\n", b"\r") * 2, "put each object on its own line"),
        (b'{"key": "b", "value": {"$date": "29/02/2024"}}', 'use the form {"[$]date": "2024-02-29"}'),
        (b"[]", "each line must be a JSON object"),
        (b'{"key": "b"}', 'must have both "key" and "value"'),
        (b'{"value": 1}', 'must have both "key" and "value"'),
        (GOOD, "the key 'a' occurs twice"),
        (b'{"key": 1, "value": 1}', "keys must be str, not int"),
        (b'{"key": "\\ud800", "value": 1}', "lone surrogate"),
        (b'{"key": "b", "value": "\\ud800"}', "lone surrogate"),
        (b'{"key": "b", "value": NaN}', r"NaN is not valid JSON; write {\"\$float\": ...}"),
        (b'{"key": "b", "value": 1e999}', "1e999 is too large for a float"),
        (b'{"key": "b", "value": {"a": 1, "a": 2}}', "a key occurs twice in one object"),
        (b'{"key": "b", "value": {"$byte": ""}}', r"unknown tag '\$byte'"),
        (b'{"key": "b", "value": {"$bytes": "A"}}', r"\"A\" is not a valid '\$bytes'"),
        (b'{"key": "b", "value": {"$bytes": "A A="}}', r"is not a valid '\$bytes'"),
        (b'{"key": "b", "value": {"$bytes": 5}}', r"is not a valid '\$bytes'"),
        (b'{"key": "b", "value": {"$datetime": "yesterday"}}', r"is not a valid '\$datetime'"),
        (b'{"key": "b", "value": {"$date": "2024-02-30"}}', r"is not a valid '\$date'"),
        (b'{"key": "b", "value": {"$decimal": "one"}}', r"is not a valid '\$decimal'"),
        (b'{"key": "b", "value": {"$decimal": [0, [1], 0]}}', "expected a string"),
        (b'{"key": "b", "value": {"$decimal": "sNaN"}}', "sNaN"),
        (b'{"key": "b", "value": {"$uuid": 5}}', "expected a string"),
        (b'{"key": "b", "value": {"$set": "ab"}}', "expected a list"),
        (b'{"key": "b", "value": {"$set": [1, 1.0]}}', "a set must not contain duplicate elements"),
        (b'{"key": "b", "value": {"$set": [[]]}}', r"is not a valid '\$set'"),
        (b'{"key": "b", "value": {"$dict": [[1, 1], [true, 2]]}}', "a dict must not contain duplicate keys"),
        (b'{"key": "b", "value": {"$dict": [[1]]}}', r"is not a valid '\$dict'"),
        (b'{"key": "b", "value": {"$dict": {"a": 1}}}', r"is not a valid '\$dict'"),
        (b'{"key": "b", "value": {"$float": "1.5"}}', 'must be "nan", "inf" or "-inf"'),
        (b'{"key": "b", "value": {"$float": []}}', r"is not a valid '\$float'"),
        (b'{"key": "b", "value": {"$int": "x"}}', r"is not a valid '\$int'"),
        (b'{"key": "b", "value": {"$int": "ff"}}', r"is not a valid '\$int'"),
        (b'{"key": "b", "value": {"$int": "' + b"1" * 5000 + b'"}}', "more than 4000 digits must be hexadecimal"),
        (b'{"key": "b", "value": ' + b"[" * 70 + b"]" * 70 + b"}", "deeper than 64 levels"),
        (b'{"key": "b", "value": ' + b"[" * 99999 + b"]" * 99999 + b"}", "nested too deeply"),
        (b'{"key": "b", "value": ' + b"1" * 5000 + b"}", "invalid JSON: Exceeds the limit"),
    ],
)
def test_an_invalid_line_is_reported_with_its_number(line: bytes, reason: str) -> None:
    with pytest.raises(EncodingError, match=f"(?s)^line 4: .*{reason}"):
        read([HEADER, b"\n", GOOD, line])


@pytest.mark.parametrize(
    ("header", "reason"),
    [
        (b"", "line 1: missing header"),
        (
            GOOD,
            'line 1: missing header; add this as the first line: {"format": "replikv-export", "format-version": 1}$',
        ),
        (b'{"format": "replikv-export", "format-version": 3}', r"line 1: unsupported format version 3 \(expected 2\)"),
        (b'{"format": "replikv-export"}', "format version None"),
        (
            b'{"format": "replikv-export", "format-version": "1"}',
            "version '1' [(]expected 1[)]; use \"format-version\": 1",
        ),
        (b'{"format": "replikv-export", "format-version": 1, "keys": "2"}', "\"keys\" must be a number, not '2'"),
        (b'{"format": "replikv-export", "format-version": 1, "revision": -1}', '"revision" must be a number, not -1'),
    ],
)
def test_an_invalid_header_is_refused(header: bytes, reason: str) -> None:
    """A file that is not an export, or that has a later version, is rejected."""
    with pytest.raises(EncodingError, match=reason):
        read([header])


@pytest.mark.parametrize(
    ("text", "value"),
    [("10", 10), ("-10", -10), ("0x10", 16), ("-0X1f", -31), ("010", 10), (hex(2**70), 2**70), (str(2**70), 2**70)],
)
def test_tagged_integers_may_be_decimal_or_hexadecimal(text: str, value: int) -> None:
    """An export writes large ints in hexadecimal, but a handwritten file may use decimal."""
    assert value == from_json({"$int": text})


def test_keys_with_a_lease_are_left_out() -> None:
    """The header counts them separately, so an import does not expect them."""
    keyspace = Keyspace()
    keyspace.put("a", encode_value(1, MIB))
    keyspace.put("b", encode_value(2, MIB), 7)
    keyspace.put("c", encode_value(3, MIB), 8)
    lines = [line.encode() for line in export_lines(keyspace, {})]
    header = json.loads(lines[0])
    assert (1, 2) == (header["keys"], header["leased-keys-left-out"])
    assert {"a": 1} == read(lines)


def test_leased_keys_in_an_older_export_are_counted_and_skipped() -> None:
    found = ExportReader(
        [
            b'{"format": "replikv-export", "format-version": 1, "revision": 3, "keys": 3}\n',
            b'{"key": "a", "value": 1, "create_revision": 1, "mod_revision": 1, "version": 1}\n',
            b'{"key": "b", "value": 2, "create_revision": 2, "mod_revision": 2, "version": 1, "lease": 7}\n',
            b'{"key": "c", "value": 3, "create_revision": 3, "mod_revision": 3, "version": 1, "lease": 8}\n',
        ],
        key_bytes_max=100,
        value_bytes_max=100,
    )
    assert ["a"] == [key for key, _ in found.items()]
    assert 2 == found.leased


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_a_byte_order_mark_and_crlf_are_accepted(encoding: str, end: str) -> None:
    """The final line ending is optional."""
    items = {"a": "ü\u010a\u0a0a€", "b": [1, "\u2028"], "c": "\N{GRINNING FACE}"}
    text = b"".join(exported(items)).decode().replace("\n", end)
    for whole in (text, text.removesuffix(end)):
        assert items == read(list(io.BytesIO(whole.encode(encoding))))


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_utf_16_and_utf_32_are_rejected_without_naming_a_command_line_option(encoding: str) -> None:
    """The caller may be a program, through ``import_map``."""
    with pytest.raises(EncodingError, match=r"^line 1: .*; save the file as UTF-8$"):
        read(list(io.BytesIO(HEADER.decode().encode(encoding))))


def test_an_unknown_encoding_is_reported_with_advice() -> None:
    with pytest.raises(EncodingError, match=r"^line 2: byte 30 is not valid UTF-8; save the file as UTF-8$"):
        read([HEADER, '{"key": "ab", "value": "wxyz ü"}\n'.encode("cp1252")])


def test_lines_that_are_missing_are_detected() -> None:
    """The header has the number of keys, so a truncated file is found."""
    lines = exported({"a": 1, "b": 2})
    with pytest.raises(EncodingError, match="line 2: the input ends after 1 keys, but the header says 2"):
        read(lines[:2])


def test_a_value_that_is_too_large_is_refused() -> None:
    """The limits are those of the new cluster."""
    with pytest.raises(ValueTooLargeError, match="line 2: the value is larger than 10 bytes"):
        read(exported({"a": "." * 20}), limit=10)
