"""Converts a setting's value, such as an enum member, a URL or a nested model, to a form that the map can store.

The forms are those that a class already accepts from the CLI or a file. A form says nothing about its original type,
and a union or a validator could read it as something else. Each write is therefore read back through the class, and
refused unless the field would hold the value that was written. That rules out:

- A nested object that a deeper key would override. Write to the deeper keys, or delete them.
- An ambiguous type, such as a ``Path`` for a field of type ``Any`` or ``str | Path``.
- A value that the class cannot build from plain data, such as an enum member whose value is a tuple. In a dataclass or
  an attrs class, that includes a ``NamedTuple``, a compiled pattern and a combination of flags.
"""

import collections
import contextlib
import datetime
import decimal
import enum
import functools
import re
import uuid
from collections.abc import Collection, Iterator, Mapping
from collections.abc import Set as AbstractSet
from typing import Any, Final, Literal, NamedTuple

from replikv.errors import EncodingError, SchemaError, ValueTooLargeError
from replikv.introspection import dates
from replikv.introspection.fields import ATOMS, MISSING, fields_of, is_secret_class, library_of
from replikv.introspection.texts import is_stored_as_text, to_text
from replikv.live_settings.binding import Binding, Refusal, Values
from replikv.live_settings.effective import EffectiveValues
from replikv.live_settings.objects import lacks
from replikv.live_settings.stored import Stored, StoredValues
from replikv.live_settings.templates import Version
from replikv.machine.values import DEPTH_MAX, encode_value, too_large
from replikv.masking import HIDDEN

__all__ = ["Converted", "check_round_trip", "converted", "stored_equivalent"]

_PLAIN: Final = ATOMS | {dates.datetime, dates.date, decimal.Decimal, uuid.UUID}
_SEQUENCES: Final = (list, tuple, collections.deque)
_CONTAINERS: Final = (*_SEQUENCES, Mapping)


class Converted(bytes):
    """The encoded form of a value that is not plain data. Pass it to :func:`check_round_trip` before writing it."""

    original: Any


def converted(bindings: list[EffectiveValues], key: str, value: Any, bytes_max: int) -> Converted:
    """Encode a value for a key that is a live field of each of the bindings, or raise EncodingError."""
    classes = [each.binding for each in bindings]
    usual = _Converter(classes, bytes_max, as_library=False)
    data = usual.encode(key, value)
    if usual.has_alternative and not _is_equal(value, read := _read_alone(bindings[0], key, data)):
        with contextlib.suppress(EncodingError):
            other = _Converter(classes, bytes_max, as_library=True).encode(key, value)
            other_read = _read_alone(bindings[0], key, other)
            if _is_equal(value, other_read) or (read is MISSING and other_read is not MISSING):
                return other
    return data


def stored_equivalent(effective: EffectiveValues, key: str, data: bytes) -> bytes:
    """Return the key's stored value if it is another spelling of ``data``, as "PT1M" is of 60, or else ``data``."""
    if (stored := effective.stored(key)) is None or stored.data == data:
        return data
    wanted, found = _read_alone(effective, key, data), _read_alone(effective, key, stored.data)
    return stored.data if _is_equal(wanted, found, is_strict=True) else data


def check_round_trip(effective: EffectiveValues, writes: Values) -> None:
    """Raise SchemaError unless these writes would give each field the original of its converted value."""
    binding = effective.binding
    if not (originals := {key: data for key, data in writes.items() if isinstance(data, Converted)}):
        return
    changes = {key: None if data is None else Stored(data) for key, data in writes.items()}
    unconverted = {key: Stored(data, data.original) for key, data in originals.items()}
    if isinstance(made := effective.made_with(changes), Refusal):
        if not isinstance(effective.made_with(changes | unconverted), Refusal):
            made = made._replace(reason=f"{made.reason} (the class must accept the value as plain data)")
        raise binding.error_for(made)
    for key, data in originals.items():
        path, plain = binding.paths[key], Stored(data).plain
        read = binding.value_at(path, made.settings)
        if deeper := _overriding_keys(effective, changes, key, plain, made):
            reason = f"{', '.join(deeper)} would take precedence over this value: write to deeper keys, or delete them"
        elif _is_equal(data.original, read) or _is_equal(
            # A validator may normalize the value. That is fine if it makes the same of the original.
            _read_with(effective, changes | {key: unconverted[key]}, key),
            read,
            is_strict=True,
        ):
            continue
        else:
            reason = (
                f"this {type(data.original).__name__} is stored as plain data, which {binding.name} would read as a"
                " different value: annotate the field with the exact type, or write plain data that the class accepts"
            )
        raise SchemaError(f"{key}: {reason}", key, ".".join(path), binding.masked(key, plain))


def _overriding_keys(
    effective: EffectiveValues, changes: StoredValues, key: str, plain: Any, made: Version
) -> list[str]:
    """Return the deeper keys that give a field a different value from the one in a nested object's new dict."""
    binding, entries, found = effective.binding, {key: plain}, []
    for each in _keys_below(binding, key):  # an object precedes its fields
        one, parent = binding.fields[each], entries.get(each.rpartition("/")[0])
        if type(parent) is dict:
            for name in parent.keys() & {one.path[-1], one.field.argument}:
                entries[each] = parent[name]
        if each in entries and changes.get(each, effective.used(each)):
            wanted = _read_with(effective, {**changes, each: None}, each)
            if not _is_equal(wanted, binding.value_at(one.path, made.settings), is_strict=True):
                found.append(each)
    return found


def _keys_below(binding: Binding, key: str) -> list[str]:
    return [each for each in binding.paths if each.startswith(f"{key}/")]


def _read_alone(effective: EffectiveValues, key: str, data: bytes) -> Any:
    """Return what a field would hold with this value and no deeper keys, or MISSING if the class rejects that."""
    return _read_with(effective, dict.fromkeys(_keys_below(effective.binding, key)) | {key: Stored(data)}, key)


def _read_with(effective: EffectiveValues, changes: StoredValues, key: str) -> Any:
    binding, made = effective.binding, effective.made_with(changes)
    return MISSING if isinstance(made, Refusal) else binding.value_at(binding.paths[key], made.settings)


class _Converter:
    """Converts one value.

    The usual form suits every kind of class: a duration is a number of seconds, and an object is a dict of its fields.
    With ``as_library``, it is that of a typed map, with ISO 8601 durations, pydantic's serializers and msgspec's tags.
    """

    def __init__(self, bindings: list[Binding], bytes_max: int, *, as_library: bool) -> None:
        self._bindings = bindings
        self._bytes_max = bytes_max
        self._size = 0
        self._nested_keys = {key for each in bindings for key, field in each.fields.items() if field.is_nested}
        self._as_library = as_library
        self.has_alternative = False
        """Whether ``as_library`` may make a difference to the value."""

    def encode(self, key: str, value: Any) -> Converted:
        data = Converted(encode_value(self._plain(key, value, DEPTH_MAX), self._bytes_max))
        data.original = value
        return data

    def _plain(self, key: str, value: Any, depth: int) -> Any:
        """Convert a part of the value. ``key`` is that of the innermost field that contains the part."""
        kind: type = type(value)
        if kind in _PLAIN:
            return self._counted(value)
        if not depth:
            raise ValueTooLargeError(f"the value is nested deeper than {DEPTH_MAX} levels, or contains itself")
        shape = _shape_of(kind)
        if shape == "object":
            if type(value := self._unpacked(key, value)) is not dict:
                return self._plain(key, value, depth)
            return self._plain_dict(key, value, depth - 1)
        depth -= 1
        if shape == "secret":
            self._check_is_secret(key)
            return self._plain(key, _revealed(value), depth)
        if isinstance(value, enum.Enum):
            return self._plain(key, value.value, depth)
        if shape == "root model":
            return self._plain(key, self._unpacked(key, value), depth)
        if kind is list:  # avoids the slow checks for abstract classes
            return tuple(self._plain_items(key, value, depth))
        if isinstance(value, Mapping):
            return self._plain_dict(key, value, depth)
        if isinstance(value, _SEQUENCES):
            return tuple(self._plain_items(key, value, depth))
        if isinstance(value, AbstractSet):
            return self._plain_set(key, value, depth)
        return self._counted(self._scalar(value))

    def _plain_items(self, key: str, value: Collection[Any], depth: int) -> list[Any]:
        self._grow(len(value))
        return [self._plain(key, item, depth) for item in list(value)]

    def _plain_set(self, key: str, value: AbstractSet[Any], depth: int) -> Any:
        self._grow(len(value))
        items = []
        for item in list(value):
            size = self._size
            items.append(self._plain(key, item, depth))
            if type(items[-1]) in _PLAIN:  # it may merge with another member, as a path does with its text
                self._size = size
        return _unordered(items)

    def _plain_dict(self, key: str, value: Mapping[Any, Any], depth: int) -> dict[Any, Any]:
        self._grow(2 * len(value))
        entries, size, is_nested = {}, 0, key in self._nested_keys
        for name, item in list(value.items()):
            if type(name) is str and not is_nested:  # inlined, because this is most of a table
                kind = type(item)
                size += len(name) + len(item) if kind is str or kind is bytes else len(name)
                entries[name] = item if kind in _PLAIN else self._plain(key, item, depth)
                continue
            plain_name, plain_item = self._plain(key, name, depth), self._plain(self._key_of(key, name), item, depth)
            try:
                entries[plain_name] = plain_item
            except TypeError:
                raise EncodingError("an object with fields cannot be a dict key: use a list of pairs") from None
        self._grow(size)
        return entries

    def _counted(self, atom: Any) -> Any:
        if type(atom) is str or type(atom) is bytes:
            self._grow(len(atom))
        return atom

    def _grow(self, size: int) -> None:
        """Add to a lower bound on the encoded size, in which each item's first byte counts with its container."""
        self._size += size
        if self._size > self._bytes_max:
            raise too_large(self._bytes_max)

    def _scalar(self, value: Any) -> Any:
        if isinstance(value, datetime.timedelta):
            self.has_alternative = True
            if not self._as_library:
                return value.total_seconds() if value.microseconds else value // datetime.timedelta(seconds=1)
        if is_stored_as_text(type(value)):
            try:
                return to_text(value)
            except ValueError as exc:
                raise EncodingError(str(exc)) from None
        if isinstance(value, re.Pattern):
            return value.pattern
        if isinstance(value, bytes | bytearray):
            return bytes(value)
        if isinstance(value, int | float):
            return int(value) if isinstance(value, int) else float(value)
        # Other classes are built from their text. An object without one is left for the encoder to refuse.
        return value if lacks(value, "__str__") and not isinstance(value, complex) else str.__str__(str(value))

    def _unpacked(self, key: str, value: Any) -> Any:
        """Return an object's fields under the names that its class takes."""
        layout = _layout_of(value.__class__)
        self.has_alternative |= layout.is_model or bool(layout.tag) or layout.is_array
        if layout.is_model and self._as_library:
            try:
                return value.model_dump(by_alias=True, round_trip=True, warnings=False)
            except TypeError, ValueError:
                raise EncodingError("the model cannot be serialized") from None
        if layout.is_root_model:
            return value.root
        for name in layout.hidden:
            self._check_is_secret(self._key_of(key, name))
        entries = dict(layout.tag if self._as_library else (layout.is_model and value.model_extra) or ())
        for name, argument in layout.arguments.items():
            if (item := getattr(value, name, MISSING)) is not MISSING:
                entries[argument] = item
        return list(entries.values()) if layout.is_array and self._as_library else entries

    def _key_of(self, key: str, name: object) -> str:
        """Return the key of the nested field with this name or alias. If there is none, return ``key``."""
        for binding in self._bindings:
            if (one := binding.fields.get(key)) is not None and one.is_nested:
                for each, field in fields_of(one.field.nested_class(one.initial)).items():
                    if name in (each, field.argument):
                        return f"{key}/{each}"
        return key

    def _check_is_secret(self, key: str) -> None:
        for binding in self._bindings:
            if not binding.hides(key):
                reason = (
                    f"the value contains a secret, but this field of {binding.name} is not one, so the CLI would show"
                    " it: declare the field as SecretStr or with repr=False, or unwrap the value yourself"
                )
                raise SchemaError(f"{key}: {reason}", key, ".".join(binding.paths.get(key, ())), HIDDEN)


def _unordered(items: list[Any]) -> Any:
    """Return a form that is equal for equal sets."""
    try:
        return frozenset(items)
    except TypeError:  # the elements have become dicts
        return sorted(items, key=repr)


@functools.lru_cache(256)
def _shape_of(kind: Any) -> Literal["secret", "root model", "object", "other"]:
    if hasattr(kind, "get_secret_value") or is_secret_class(kind):
        return "secret"
    if getattr(kind, "__pydantic_root_model__", False):
        return "root model"
    return "object" if library_of(kind) and not issubclass(kind, enum.Enum) else "other"


class _Layout(NamedTuple):
    """What all objects of a class have in common. Finding that out for each row would take most of a table's time."""

    arguments: dict[str, str]
    """Maps the name of each field to that of its parameter."""
    hidden: list[str]
    """The fields that the class omits from its ``repr``."""
    is_model: bool
    is_root_model: bool
    tag: dict[str, Any]
    is_array: bool


@functools.lru_cache(256)
def _layout_of(kind: Any) -> _Layout:
    is_root_model, config = _shape_of(kind) == "root model", getattr(kind, "__struct_config__", None)
    fields = {} if is_root_model else fields_of(kind)
    return _Layout(
        arguments={name: field.argument for name, field in fields.items()},
        hidden=[name for name, field in fields.items() if not field.shown],
        is_model=is_root_model or library_of(kind) == "pydantic",
        is_root_model=is_root_model,
        tag={} if config is None or config.tag_field is None else {config.tag_field: config.tag},
        is_array=config is not None and config.array_like,
    )


def _revealed(value: Any) -> Any:
    kind: type = type(value)
    if _shape_of(kind) != "secret":
        return value
    return value.get_secret_value() if hasattr(value, "get_secret_value") else str(value)  # as with Starlette's


def _is_equal(written: Any, read: Any, *, is_strict: bool = False) -> bool:
    """Return whether a field holds what was written.

    Unless ``is_strict`` is true, the class may convert the plain data outside of objects, as it does in any write.
    """
    if written is MISSING or read is MISSING:
        return False
    kind: type = type(written)
    if written is read or (kind in _PLAIN and (not is_strict or written == read)):
        return True
    shape = _shape_of(kind)
    if shape == "secret":
        return _is_equal(_revealed(written), _revealed(read), is_strict=True)
    if shape == "object":
        return type(read) is type(written) and _has_equal_fields(written, read)
    if isinstance(written, _CONTAINERS):
        return all(_is_equal(one, other, is_strict=is_strict) for one, other in _pairs(written, read))
    if type(written) is type(read) and (lacks(written, "__eq__") or isinstance(written, dates.datetime)):
        # In the hour that repeats when daylight saving time ends, datetimes in different zones are never equal.
        return bool(written == read) or str(written) == str(read)
    return bool(written == read or (written != written and read != read))  # only NaN differs from itself


def _has_equal_fields(written: Any, read: Any) -> bool:
    """Compare two objects of one class. Its ``__eq__`` will not do, because it may ignore some of the fields."""
    layout = _layout_of(written.__class__)
    if layout.is_model and (written.model_extra or read.model_extra):
        return _is_equal(_entries(written), _entries(read), is_strict=True)
    for name in layout.arguments:
        one, other = getattr(written, name, None), getattr(read, name, None)
        if not (type(one) in ATOMS and one == other) and not _is_equal(one, other, is_strict=True):
            return False
    return True


def _entries(value: Any) -> dict[str, Any]:
    extras = value.model_extra if library_of(type(value)) == "pydantic" else None
    return {name: getattr(value, name, None) for name in fields_of(value.__class__)} | (extras or {})


def _pairs(written: Any, read: Any) -> Iterator[tuple[Any, Any]]:
    """Pair each part of a container with the part that it has become, or with MISSING."""
    if isinstance(written, Mapping) and library_of(type(read)):
        entries = _entries(read)
        entries = {field.argument: entries[name] for name, field in fields_of(read.__class__).items()} | entries
        yield from ((item, entries[name]) for name, item in written.items() if name in entries)
    elif isinstance(written, Mapping) and isinstance(read, Mapping) and len(written) == len(read):
        if written.keys() == read.keys():
            yield from ((item, read[name]) for name, item in written.items())
        else:
            yield from zip(written.items(), read.items(), strict=True)
    elif isinstance(written, _SEQUENCES) and isinstance(read, _SEQUENCES) and len(written) == len(read):
        yield from zip(written, read, strict=True)
    else:
        yield written, MISSING
