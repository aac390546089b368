"""The value codec, which converts plain data to CBOR (RFC 8949) and back, and is strict in both directions.

Only these exact types can be stored: None, bool, int, float, str, bytes, list, tuple (decoded as list), dict and
frozendict (both decoded as dict), set and frozenset (both decoded as set), datetime, date, Decimal and UUID. Instances
of subclasses, such as IntEnum, OrderedDict or a str subclass, are rejected, because they would be decoded as a
different type, and iterating or comparing them would run their own methods. The exception is the classes with which a
test replaces ``date`` and ``datetime``.

Values are validated *iteratively* before they are encoded. Tuples and frozensets keep their type when they are used as
dict keys or set elements. A frozendict is refused there, because exports and the gateway have no form for it.
"""

import decimal
import enum
import io
import uuid
from collections.abc import Callable
from typing import Any, Final

import cbor2

from replikv.errors import EncodingError, ValueTooLargeError
from replikv.introspection import dates

__all__ = ["DEPTH_MAX", "NON_STR_KEYS_MAX", "decode_value", "encode_value", "too_large"]

DEPTH_MAX: Final = 64
"""The maximum container nesting depth.

For comparison, JSON parsers allow between 20 (PHP's old default) and 512 levels. Deeper nesting indicates a bug or an
attack.
"""

NON_STR_KEYS_MAX: Final = 1024
"""The maximum number of non-str dict keys in one value, plus set elements that are neither str nor bytes.

Only str and bytes hashes are randomized per process. Other keys can be crafted to collide, and n colliding keys cost n²
comparisons on every replica. With 1,024 keys, the worst case is about 20 ms.
"""

DECIMAL_DIGITS_MAX: Final = 1000
"""The maximum number of digits in a Decimal, since decoding time is quadratic. IEEE 754 decimal128 has 34 digits."""

_KEY_BITS: Final = 512
"""The number of bits in a dict key or set element that count as one additional key towards ``NON_STR_KEYS_MAX``.

Long keys and elements are given extra weight because they are slow to compare.
"""

# cbor2 supports these two tags, but keeps the classes that it finds on first use, which may be a test's stand-ins.
_DATETIME_TAG: Final = 0
_DATE_TAG: Final = 1004

# Tags from the first-come, first-served range of the CBOR registry (RFC 8949, section 9.2): "rkv0" and "rkv1" in ASCII.
_NAIVE_DATETIME_TAG: Final = 0x726B7630
_DECIMAL_TEXT_TAG: Final = 0x726B7631

_SCALARS: Final = frozenset({type(None), bool, int, float, str, bytes})
_ATOMS: Final = _SCALARS | {dates.datetime, dates.date, decimal.Decimal, uuid.UUID}
_CONTAINERS: Final = frozenset({list, tuple, dict, frozendict, set, frozenset})

_BYTES_MIN: Final = {
    type(None): 1,
    bool: 1,
    float: 3,  # for nan and the infinities; all other floats take 9 bytes
    dates.datetime: 20,
    dates.date: 12,
    decimal.Decimal: 4,
    uuid.UUID: 17,
}
"""The minimum encoded size of each atomic type. For int, str and bytes, the size depends on the value."""

_DECODER_DEPTH_MAX: Final = 2 * DEPTH_MAX + 4
"""The decoder's depth limit.

It is twice ``DEPTH_MAX`` plus a margin, because a set or a Decimal takes two levels in CBOR (a tag and an array).
"""


def encode_value(value: object, bytes_max: int) -> bytes:
    """Encode a value as CBOR that :func:`decode_value` is guaranteed to be able to read.

    Raises:
        EncodingError: the value is not plain data.
        ValueTooLargeError: the value is larger than ``bytes_max`` bytes, or nested more deeply than ``DEPTH_MAX``.
    """
    kind = type(value)
    if kind is bytes or kind is str:
        if len(value) > bytes_max:  # type: ignore[arg-type]  # avoids isinstance on the hot path of every put
            raise too_large(bytes_max)
    elif kind is int:
        if value.bit_length() >> 3 > bytes_max:  # type: ignore[attr-defined]  # as above
            raise too_large(bytes_max)
    elif kind not in _SCALARS:
        return _encode_checked(value, bytes_max)
    try:
        data = cbor2.dumps(value)  # scalars always decode, so no round-trip check is needed
    except UnicodeEncodeError as exc:
        raise _lone_surrogate(exc) from exc
    if len(data) > bytes_max:
        raise too_large(bytes_max)
    return data


def decode_value(data: bytes) -> Any:
    """Decode a value from CBOR. Each call returns a new object, except for small immutable values.

    Raises EncodingError for bytes that :func:`encode_value` would not produce, such as unsupported tags, indefinite
    lengths, duplicate keys or trailing bytes.
    """
    size = len(data)
    first = data[0] if size else 0
    if _FIXED_SIZES[first] == size:
        return cbor2.loads(data)
    major = first >> 5
    if major == 2 or major == 3:  # slice byte and text strings directly, which is twice as fast as the decoder
        info = first & 31
        if info < 24:
            start, length = 1, info
        elif info == 24 and size > 1:
            start, length = 2, data[1]
        elif info == 25:
            start, length = 3, int.from_bytes(data[1:3], "big")
        elif info == 26:
            start, length = 5, int.from_bytes(data[1:5], "big")
        else:
            start, length = 9, -1
        if start + length == size:
            try:
                return data[start:] if major == 2 else data[start:].decode()
            except UnicodeDecodeError as exc:
                raise EncodingError(
                    f"invalid UTF-8 at byte {exc.start} of a str; it was not written by replikv"
                ) from exc
    source = io.BytesIO(data)
    try:
        value = cbor2.CBORDecoder(
            source,
            max_depth=_DECODER_DEPTH_MAX,
            allow_indefinite=False,
            allow_duplicate_keys=False,
            semantic_decoders=_TAGS,
            tag_hook=_reject_tag,
        ).decode()
    except Exception as exc:  # constructors such as datetime and Decimal may raise anything on invalid input
        raise EncodingError(f"these {size} bytes are not a value written by replikv: {_reason(exc)}") from exc
    if source.tell() != size:
        raise EncodingError(f"{size - source.tell()} bytes follow the value; it was not written by replikv")
    return value


def equal_values(left: bytes, right: bytes) -> bool:
    """Compare two encoded values with Python's ==: 1 == 1.0 == True, NaN != NaN, and sets and dicts are unordered."""
    if left == right and left[:1] < b"\x80":  # for an int, bytes or str, equal encodings imply equal values
        return True
    return bool(decode_value(left) == decode_value(right))


# -- encoding ----------------------------------------------------------------------------------------------------------


def _encode_checked(value: object, bytes_max: int) -> bytes:
    validator = _Validator(bytes_max)
    validator.check(value)
    try:
        data = cbor2.dumps(value, encoders=validator.encoders or None, default=_encode_date)
    except UnicodeEncodeError as exc:
        raise _lone_surrogate(exc) from exc
    except Exception as exc:  # a custom tzinfo may raise anything
        raise EncodingError(f"the value cannot be encoded: {_reason(exc)}") from exc
    if len(data) > bytes_max:
        raise too_large(bytes_max)
    try:
        decode_value(data)
    except EncodingError as exc:
        raise EncodingError(f"the value would not be readable once stored: {_reason(exc)}; store it as a str") from exc
    return data


class _Validator:
    """A single-pass, non-recursive validator for a value that is about to be encoded.

    ``size`` is a lower bound on the encoded size. Each item's first byte is counted with its container, before the item
    is visited. The walk therefore stops immediately on a grossly oversized value, including one with shared or circular
    references, and at most ``bytes_max`` items are ever pending.
    """

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.size = 0
        self.non_str_keys = 0
        self.encoders: dict[type, Callable[[cbor2.CBOREncoder, Any], Any]] = {}

    def check(self, value: object) -> None:
        self._grow(1)
        # Each item is (value, nesting depth, whether it is all or part of a dict key or set element).
        pending: list[tuple[Any, int, bool]] = [(value, 0, False)]
        while pending:  # the body is inlined, because calls would double the time for a table of small rows
            item, depth, hashed = pending.pop()
            kind = type(item)
            if kind not in _CONTAINERS:
                self._atom(item, kind, hashed)
                continue
            if depth == DEPTH_MAX:
                raise ValueTooLargeError(f"the value is nested deeper than {DEPTH_MAX} levels, or contains itself")
            depth += 1
            if kind is frozendict:
                if hashed:
                    raise EncodingError("a frozendict cannot be a dict key or a set element: use a tuple of its items")
                kind = dict
            size = self.size + len(item) * (2 if kind is dict else 1)
            if size > self.bytes_max:
                raise too_large(self.bytes_max)
            if kind is dict:
                for key in item:
                    if type(key) is str:
                        size += len(key)
                    else:
                        pending.append((key, depth, True))
                item = item.values()
            elif kind is set or kind is frozenset:
                hashed = True
            elif hashed:
                self._count_key(0)
            for child in item:
                kind = type(child)
                if kind is str or kind is bytes:
                    size += len(child)
                elif hashed or kind not in _SCALARS:
                    pending.append((child, depth, hashed))
                elif kind is int:
                    size += child.bit_length() >> 3
                elif kind is float:
                    size += _BYTES_MIN[float] - 1
                if size > self.bytes_max:
                    raise too_large(self.bytes_max)
            self.size = size

    def _atom(self, item: object, kind: type, hashed: bool) -> None:
        bits = 0
        if kind is int:
            bits = item.bit_length()  # type: ignore[attr-defined]  # narrowed by the check on kind
            self._grow(bits >> 3)
        elif kind is str or kind is bytes:
            self._grow(len(item))  # type: ignore[arg-type]  # as above
            bits = 8 * len(item)  # type: ignore[arg-type]  # as above
        elif kind not in _ATOMS and (kind := dates.standard_class(kind)) not in _ATOMS:
            raise EncodingError(_unsupported_type_message(kind))
        else:
            self._grow(_BYTES_MIN[kind] - 1)
            if isinstance(item, decimal.Decimal):
                bits = 4 * self._decimal(item)
            elif isinstance(item, dates.datetime) and _is_naive(item):
                self.encoders[type(item)] = _encode_date
        if hashed:
            self._count_key(bits)

    def _decimal(self, item: decimal.Decimal) -> int:
        if item.is_snan():
            raise EncodingError("Decimal('sNaN') cannot be stored because comparing it raises; use a quiet NaN")
        # Check the length of str() first, because as_tuple() takes a second for 10 million digits. The string is only
        # slightly longer than the number of digits.
        if len(str(item)) > DECIMAL_DIGITS_MAX + 40 or (digits := len(item.as_tuple().digits)) > DECIMAL_DIGITS_MAX:
            raise ValueTooLargeError(
                f"a Decimal of more than {DECIMAL_DIGITS_MAX} digits cannot be stored; store it as a str"
            )
        if _needs_text(item):
            self.encoders[decimal.Decimal] = _encode_decimal
        return digits

    def _grow(self, size: int) -> None:
        self.size += size
        if self.size > self.bytes_max:
            raise too_large(self.bytes_max)

    def _count_key(self, bits: int) -> None:
        self.non_str_keys += 1 + bits // _KEY_BITS
        if self.non_str_keys > NON_STR_KEYS_MAX:
            raise ValueTooLargeError(
                f"the value has more than {NON_STR_KEYS_MAX} non-str dict keys or set elements; use str keys or a list"
            )


def _is_naive(value: dates.datetime) -> bool:
    try:
        return value.utcoffset() is None
    except Exception as exc:  # a custom tzinfo may raise anything
        raise EncodingError(f"a datetime's tzinfo raised an exception: {_reason(exc)}") from exc


def _needs_text(value: decimal.Decimal) -> bool:
    """Return whether the value is infinite, NaN or negative zero, which tag 4 (mantissa and exponent) cannot encode."""
    return not value.is_finite() or (value.is_zero() and value.is_signed())


def _encode_date(encoder: cbor2.CBOREncoder, value: dates.date) -> None:
    """Encode a naive datetime, or a date or datetime whose class cbor2 does not recognize."""
    if not isinstance(value, dates.datetime):
        encoder.encode_semantic(_DATE_TAG, value.isoformat())
    elif _is_naive(value):
        encoder.encode_semantic(_NAIVE_DATETIME_TAG, value.isoformat())
    else:
        encoder.encode_semantic(_DATETIME_TAG, value.isoformat().replace("+00:00", "Z"))


def _encode_decimal(encoder: cbor2.CBOREncoder, value: decimal.Decimal) -> None:
    if _needs_text(value):
        encoder.encode_semantic(_DECIMAL_TEXT_TAG, str(value))
    else:
        encoder.encode_decimal(value)


# -- decoding ----------------------------------------------------------------------------------------------------------


_INTEGER_SIZES: Final = bytes([1] * 24 + [2, 3, 5, 9] + [0] * 4)
_FIXED_SIZES: Final = (2 * _INTEGER_SIZES).ljust(0xF4, b"\0") + bytes([1, 1, 1, 0, 0, 0, 0, 9, 0, 0, 0, 0])
"""Maps the first byte of an encoded value to the value's total size, or to 0 if the value is not a fixed-size scalar.

The fixed-size scalars are integers of up to eight bytes, False, True, None and doubles. They have no tags, containers
or trailing bytes, so they can safely be decoded with the decoder's default settings, which is three times faster.
"""


def _reject(_value: object, _immutable: bool) -> object:
    raise ValueError("unsupported CBOR tag")


def _reject_tag(tag: cbor2.CBORTag, _immutable: bool) -> object:
    raise ValueError(f"unsupported CBOR tag {tag.tag}")


_parse_datetime: Final = dates.datetime.fromisoformat
_parse_date: Final = dates.date.fromisoformat


def _decode_datetime(text: str, _immutable: bool) -> dates.datetime:
    if (value := _parse_datetime(text)).tzinfo is None:
        raise ValueError("a datetime with this tag must have an offset")
    return value


def _decode_naive_datetime(text: str, _immutable: bool) -> dates.datetime:
    if (value := _parse_datetime(text)).tzinfo is not None:
        raise ValueError("a naive datetime must not have an offset")
    return value


def _decode_date(text: str, _immutable: bool) -> dates.date:
    return _parse_date(text)


def _decode_decimal_text(text: str, _immutable: bool) -> decimal.Decimal:
    value = decimal.Decimal(text)
    if not _needs_text(value) or value.is_snan() or len(text) > DECIMAL_DIGITS_MAX + 8:
        raise ValueError("this Decimal must be encoded with CBOR tag 4")
    return value


# Tags that cbor2 would otherwise decode into unsupported types: shared references (cycles), bigfloats and rationals
# (2**2**31), regular expressions, MIME messages, IP addresses and complex numbers.
_UNSUPPORTED_TAGS: Final = (1, 5, 25, 28, 29, 30, 35, 36, 52, 54, 100, 256, 260, 261, 43000, 55799)
_TAGS: Final[dict[int, Any]] = {
    **dict.fromkeys(_UNSUPPORTED_TAGS, _reject),
    _DATETIME_TAG: _decode_datetime,
    _DATE_TAG: _decode_date,
    _NAIVE_DATETIME_TAG: _decode_naive_datetime,
    _DECIMAL_TEXT_TAG: _decode_decimal_text,
}


# -- error messages ----------------------------------------------------------------------------------------------------


def too_large(bytes_max: int) -> ValueTooLargeError:
    """Return the error for a value that exceeds the size limit."""
    return ValueTooLargeError(
        f"the value is larger than {bytes_max} bytes; split it across several keys, or raise value_bytes_max"
    )


def _lone_surrogate(exc: UnicodeEncodeError) -> EncodingError:
    return EncodingError(
        f"a str with the lone surrogate {exc.object[exc.start]!r} cannot be encoded as UTF-8; store it as bytes"
    )


def _unsupported_type_message(kind: type) -> str:
    name = kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"
    base = next((plain for plain in kind.__mro__[1:] if plain in _ATOMS | _CONTAINERS), None)
    remedy = next((remedy for fits, remedy in _REMEDIES if fits(kind)), "")
    if base is not None:
        return (
            f"a value of type {name} would be read back as a plain {base.__name__}:"
            f" {remedy or f'convert it with {base.__name__}()'}"
        )
    if remedy:
        return f"a value of type {name} is not plain data: {remedy}"
    return (
        f"a value of type {name} is not plain data: None, bool, int, float, str, bytes, list, tuple, dict,"
        " set, datetime, date, Decimal and UUID can be stored"
    )


def _has_any_attribute(*names: str) -> Callable[[type], bool]:
    return lambda kind: any(hasattr(kind, name) for name in names)


_REMEDIES: Final[tuple[tuple[Callable[[type], bool], str], ...]] = (
    # Dataclasses, and attrs, msgspec and pydantic classes.
    (
        _has_any_attribute("__dataclass_fields__", "__attrs_attrs__", "__struct_fields__", "model_fields"),
        "use store.typed(prefix, class) to store instances of this class, with tx.typed() in a transaction",
    ),
    (lambda kind: issubclass(kind, enum.Enum), "store its .value"),
    (lambda kind: kind is bytearray or kind is memoryview, "convert it with bytes()"),
    (_has_any_attribute("to_pydatetime"), "convert it with .to_pydatetime()"),  # pandas.Timestamp
    (lambda kind: issubclass(kind, dates.datetime), "convert it with datetime.fromisoformat(value.isoformat())"),
    (_has_any_attribute("to_dict"), "convert it with .to_dict()"),  # pandas.DataFrame, pandas.Series
    (lambda kind: hasattr(kind, "tolist") and not hasattr(kind, "__iter__"), "convert it with .item()"),
    (_has_any_attribute("tolist"), "convert it with .tolist()"),  # numpy.ndarray, array.array, pandas.Index
    (_has_any_attribute("__fspath__"), "convert it with str()"),
    (_has_any_attribute("total_seconds"), "store its .total_seconds()"),
    (_has_any_attribute("_asdict"), "convert it with ._asdict() or list()"),  # named tuples
    (_has_any_attribute("__await__"), "await it and store the result"),
    (lambda kind: hasattr(kind, "keys") and hasattr(kind, "__getitem__"), "convert it with dict()"),
    (lambda kind: not issubclass(kind, str | bytes) and hasattr(kind, "__iter__"), "convert it with list()"),
)
"""Advice for commonly used unsupported types. Classes are recognized by their attributes, because their packages are
not imported here. The first matching entry is used."""


def _reason(exc: BaseException) -> str:
    cause = exc.__cause__
    return f"{exc} ({cause})" if isinstance(exc, cbor2.CBORError) and cause is not None else str(exc)
