"""Lossless conversion of map values to and from JSON.

Native JSON types are written as they are. Every other value is written as an object with a single key that starts with
a dollar sign, and so is any dict that could be mistaken for such an object:

==================================================  ====================================================================
``{"$bytes": "AAE="}``                              bytes, in base64
``{"$datetime": "2024-02-29T12:00:00+01:00"}``      ISO 8601, without an offset if the datetime is naive
``{"$date": "2024-02-29"}``                         ISO 8601
``{"$decimal": "1.10"}``, ``{"$uuid": "…"}``        as formatted by ``str()``
``{"$set": [1, 2]}``                                in any order
``{"$tuple": [1, 2]}``                              a dict key or set element; other tuples are stored as lists
``{"$dict": [[1, "one"]]}``                         a dict with non-str keys, or whose only key starts with ``$``
``{"$float": "nan"}``, ``"inf"``, ``"-inf"``        floats that JSON cannot represent
``{"$int": "0x1ffffffffffffffff"}``                 an int wider than 64 bits; parsed as decimal without ``0x``
==================================================  ====================================================================
"""

import base64
import decimal
import json
import math
import uuid
from collections.abc import Callable
from typing import Any, Final

from replikv.errors import EncodingError
from replikv.introspection import dates

__all__ = ["from_json", "to_json"]

_PLAIN_INT_BITS: Final = 64
"""The widest int that is written as a JSON number. Many programs cannot parse larger numbers, and even Python parses
only a few thousand digits."""

_DECIMAL_DIGITS_MAX: Final = 4000
"""The maximum number of digits in an int that is written in base 10.

This is below Python's own limit (4,300 by default), so that users get a more helpful error message than Python's.
"""


def to_json(value: Any) -> Any:
    """Convert plain data, as read from the map, into a form that ``json.dumps`` accepts."""
    kind = type(value)
    if kind is str or kind is bool or value is None:
        return value
    if kind is int:
        return value if value.bit_length() <= _PLAIN_INT_BITS else {"$int": hex(value)}
    if kind is float:
        return value if math.isfinite(value) else {"$float": repr(value)}
    if kind is list:
        return [to_json(item) for item in value]
    if kind is dict:
        if not all(type(key) is str for key in value) or _is_tagged(value):
            return {"$dict": [[to_json(key), to_json(item)] for key, item in value.items()]}
        return {key: to_json(item) for key, item in value.items()}
    name, write = _WRITERS[kind]
    return {name: write(value)}


def from_json(data: Any, *, hashed: bool = False) -> Any:
    """Reverse :func:`to_json`. Set ``hashed`` if the value is a dict key or a set element.

    Raises EncodingError if a tag is unknown or its content is invalid.
    """
    if type(data) is list:
        return [from_json(item) for item in data]
    if type(data) is not dict:
        return data
    if not _is_tagged(data):
        return {key: from_json(item) for key, item in data.items()}
    ((tag, content),) = data.items()
    read = _READERS.get(tag)
    if read is None:
        raise EncodingError(f'unknown tag {tag!r}; write an object with this key as {{"$dict": [[{tag!r}, ...]]}}')
    try:
        value = read(content)
    except EncodingError:
        raise
    except Exception as exc:  # constructors may raise anything
        written = json.dumps(content, ensure_ascii=False)[:100]
        raise EncodingError(f'{written} is not a valid {tag!r}; use the form {{"{tag}": {_EXAMPLES[tag]}}}') from exc
    return frozenset(value) if hashed and type(value) is set else value


def _is_tagged(value: dict[Any, Any]) -> bool:
    return len(value) == 1 and next(iter(value)).startswith("$")


def _items(content: Any) -> list[Any]:
    if type(content) is not list:
        raise EncodingError(f"expected a list, not {json.dumps(content)[:100]}")
    return [from_json(item, hashed=True) for item in content]


def _read_set(content: Any) -> set[Any]:
    items = _items(content)
    elements = set(items)
    if len(elements) < len(items):
        raise EncodingError("a set must not contain duplicate elements")
    return elements


def _read_dict(content: Any) -> dict[Any, Any]:
    pairs = [(from_json(key, hashed=True), from_json(item)) for key, item in content]
    value = dict(pairs)
    if len(value) < len(pairs):
        raise EncodingError("a dict must not contain duplicate keys")
    return value


def _read_float(content: Any) -> float:
    if content not in {"nan", "inf", "-inf"}:
        raise EncodingError('a "$float" must be "nan", "inf" or "-inf"')
    return float(content)


_WRITERS: Final[dict[type, tuple[str, Callable[[Any], Any]]]] = {
    bytes: ("$bytes", lambda value: base64.b64encode(value).decode()),
    dates.datetime: ("$datetime", dates.datetime.isoformat),
    dates.date: ("$date", dates.date.isoformat),
    decimal.Decimal: ("$decimal", str),
    uuid.UUID: ("$uuid", str),
    set: ("$set", lambda value: [to_json(item) for item in value]),
    frozenset: ("$set", lambda value: [to_json(item) for item in value]),
    tuple: ("$tuple", lambda value: [to_json(item) for item in value]),
}

_READERS: Final[dict[str, Callable[[Any], Any]]] = {
    "$bytes": lambda content: base64.b64decode(content, validate=True),
    "$datetime": dates.datetime.fromisoformat,
    "$date": dates.date.fromisoformat,
    "$decimal": lambda content: decimal.Decimal(_text(content)),
    "$uuid": lambda content: uuid.UUID(_text(content)),
    "$set": _read_set,
    "$tuple": lambda content: tuple(_items(content)),
    "$dict": _read_dict,
    "$float": _read_float,
    "$int": lambda content: _read_int(_text(content)),
}


_EXAMPLES: Final = {
    "$bytes": '"AAE="',
    "$datetime": '"2024-02-29T12:00:00+01:00"',
    "$date": '"2024-02-29"',
    "$decimal": '"1.10"',
    "$uuid": '"00000000-0000-0000-0000-000000000005"',
    "$set": "[1, 2]",
    "$tuple": "[1, 2]",
    "$dict": '[[1, "one"]]',
    "$float": '"nan"',
    "$int": '"10" or "0x1f"',
}
"""Maps each tag to an example of its content, for use in error messages."""


def _read_int(text: str) -> int:
    if text.strip().lstrip("+-")[:2].lower() == "0x":
        return int(text, 16)
    if len(text) > _DECIMAL_DIGITS_MAX:
        raise EncodingError(f"an int of more than {_DECIMAL_DIGITS_MAX} digits must be hexadecimal, such as 0x1f")
    return int(text)


def _text(content: Any) -> str:
    if type(content) is not str:
        raise EncodingError(f"expected a string, not {json.dumps(content)[:100]}")
    return content
