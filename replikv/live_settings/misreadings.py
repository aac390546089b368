"""Detects values that a class accepts, but not in the sense that their author is likely to have meant.

These checks apply to new writes only, so a value that is already stored stays in effect. The messages never quote the
value, because it may be a secret. The CLI and the dashboard refuse:

- A time without a zone for a field that has one, or the reverse. The field's initial value decides, or its current
  value if the initial one is None.
- A number for a date or time, such as ``20310305``, unless it is a present-day Unix time.
- ``1.000`` for an integer.
- A JSON list for text that a validator splits.

For a program's own writes, only such a list, an eight-digit date, text that drops a zone and the placeholder of a
masked secret are refused.
"""

import datetime
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from replikv.introspection import dates
from replikv.introspection.conversion import structured
from replikv.introspection.fields import ATOMS, TIME_FORMS, is_secret_class, library_of
from replikv.masking import HIDDEN

__all__ = ["misreadings"]

_NUMBER: Final = re.compile(r"[+-]?(\d+)(\.\d*)?")
_GROUPED: Final = re.compile(r"[+-]?\d{1,3}\.000")
_ZONE: Final = re.compile(r"[\d ](Z|[+-]\d\d(:?\d\d)*)$", re.IGNORECASE)

_EPOCH: Final = dates.datetime(1970, 1, 1, tzinfo=datetime.UTC)

UNIX_TIME_DIGITS: Final = (9, 10, 13)
"""The lengths of a present-day Unix time, in seconds or milliseconds."""


def misreadings(typed: Any, value: Any, before: Any, *, by_person: bool) -> Iterator[str]:
    """Yield the expected form for each part of ``typed`` that a class has misread as part of ``value``.

    ``before`` is a value of the same field that the application is known to work with. A program says what it means,
    so unless ``by_person`` is true, only the misreadings that no program could intend are reported.
    """
    parsed = structured(typed)
    if isinstance(value, dates.date | datetime.time):
        yield from _of_time(typed, value, before, by_person=by_person)
    elif typed == HIDDEN and is_secret_class(type(value)):  # as from ``model_dump(mode="json")``
        yield "the value contains the placeholder for a hidden secret: put the real value"
    elif type(value) is int and by_person and isinstance(typed, str) and _GROUPED.fullmatch(typed.strip()):
        yield "expected a whole number without separators, such as 1000"
    elif isinstance(parsed, list) and isinstance(value, list | tuple | set | frozenset):
        if parsed is not typed and _has_json_syntax(value) and not _has_json_syntax(parsed):
            yield "expected plain text, such as a,b, which the class splits itself, and not a JSON list"
        elif isinstance(value, list | tuple) and len(value) == len(parsed):
            sample = next(iter(before), None) if isinstance(before, list | tuple) else None
            for item, converted in zip(parsed, value, strict=True):
                if not _is_taken_as_is(item, converted):
                    yield from misreadings(item, converted, sample, by_person=by_person)
    elif isinstance(parsed, dict):
        for name, item in parsed.items():
            if not _is_taken_as_is(item, converted := _member(value, name)):
                yield from misreadings(item, converted, _member(before, name), by_person=by_person)


def _is_taken_as_is(typed: Any, value: Any) -> bool:
    """Return whether a value is an unconverted atom, or a row of them."""
    if type(typed) is type(value) is dict:
        return ATOMS.issuperset(map(type, value.values())) and typed == value
    return type(typed) is type(value) and type(value) in ATOMS


def _member(value: Any, name: Any) -> Any:
    if type(value) is dict or isinstance(value, Mapping):
        return value.get(name)
    return getattr(value, str(name), None) if library_of(type(value)) else None


def _has_json_syntax(items: Any) -> bool:
    return any(isinstance(item, str) and ('"' in item or "[" in item) for item in items)


def _seconds(value: Any) -> float:
    """Return the whole seconds between a value and the Unix epoch, or midnight for a time."""
    if isinstance(value, datetime.time):
        value = dates.datetime.combine(_EPOCH, value)
    elif not isinstance(value, dates.datetime):
        value = dates.datetime.combine(value, datetime.time())
    return float(abs(value.replace(tzinfo=value.tzinfo or datetime.UTC) - _EPOCH).total_seconds() // 1)


def _of_time(typed: Any, value: Any, before: Any, *, by_person: bool) -> Iterator[str]:
    kind = next(kind for kind in TIME_FORMS if isinstance(value, kind))
    form, text = TIME_FORMS[kind], str(typed).strip()
    number = _NUMBER.fullmatch(text)
    if number and _seconds(value) in (seconds := abs(float(text)) // 1, seconds // 1000):
        digits = len(number[1])
        if digits == len("YYYYMMDD") or (by_person and seconds and digits not in UNIX_TIME_DIGITS):
            yield f"expected {form}; a plain number would count seconds"
    if kind is dates.date or not isinstance(before, kind):
        return
    has_zone, needs_zone = value.tzinfo is not None, before.tzinfo is not None  # type: ignore[attr-defined]
    was_typed_with_zone = bool(number or (_ZONE.search(text) and (":" in text or "T" in text)))
    if needs_zone and not has_zone and (number or not was_typed_with_zone):  # otherwise a validator removed it
        if by_person or isinstance(typed, str):
            yield f"expected {form}Z or the same with an offset such as +01:00, because this setting has a time zone"
    elif has_zone and not needs_zone and was_typed_with_zone and by_person:
        yield f"expected {form}, because this setting has no time zone"
