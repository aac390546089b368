"""Strict conversion between objects of a known type and plain data, in both directions.

A *shape* converts one type. It checks the exact type of the plain data before building an object. A union whose members
have the same stored type is rejected when its shape is built (see ``schema.py``).
"""

import abc
import datetime
import enum
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from replikv.errors import EncodingError, ValueTooLargeError
from replikv.introspection import dates
from replikv.introspection.texts import from_text, to_text
from replikv.machine.values import decode_value, encode_value
from replikv.masking import error_text, without_passwords
from replikv.store.arguments import short_repr

__all__ = [
    "AnyShape",
    "AtomShape",
    "ContainerShape",
    "DictShape",
    "EnumShape",
    "FieldShape",
    "FloatShape",
    "ListShape",
    "LiteralShape",
    "MismatchError",
    "RecordShape",
    "SetShape",
    "Shape",
    "TextShape",
    "TupleShape",
    "UnionShape",
    "VariadicShape",
    "ZonedShape",
    "as_read",
    "check_recurs",
    "describe",
]

_SORT_BYTES_MAX: Final = 2**31
"""The size limit when encoding set elements for sorting. It is huge because ``value_bytes_max`` already applies."""


class MismatchError(Exception):
    """A value does not match its type.

    ``field`` is the path to the value. Each enclosing object prepends to it as the error propagates.
    """

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem
        self.field = ""

    @classmethod
    def of(cls, expected: str, found: object) -> MismatchError:
        """Return the error for a value that does not have the expected type."""
        return cls(f"expected {expected}, found {describe(found)}")

    def inside(self, step: str) -> MismatchError:
        """Prepend a step such as ``".name"`` or ``"[3]"`` to ``field``, and return this error."""
        self.field = step + self.field
        return self


def describe(found: object) -> str:
    """Describe a value for an error message, giving its type and a short representation."""
    kind = type(found).__qualname__
    if found is None or found is True or found is False:
        return repr(found)
    if type(found) in {int, float, str, bytes}:
        return f"{kind} {short_repr(without_passwords(found) if type(found) is str else found)}"
    if type(found) in {list, tuple, dict, frozendict, set, frozenset}:
        return f"{kind} of {len(found)}"  # type: ignore[arg-type]  # a container
    return kind


def as_read(plain: Any, value_bytes_max: int) -> Any:
    """Return plain data as the map would return it: with lists for tuples, UTC offsets for time zones, and so on."""
    try:
        return decode_value(encode_value(plain, value_bytes_max))
    except EncodingError as exc:
        check_recurs(exc, plain, value_bytes_max)
        return plain  # the map raises the same error when it is asked to store the data


def check_recurs(error: EncodingError, plain: Any, value_bytes_max: int) -> None:
    """Raise MismatchError if the data is not the cause of an error, which may wrap a signal handler's exception."""
    if error.__cause__ is None:
        return
    try:
        encode_value(plain, value_bytes_max)
    except EncodingError:
        return
    raise MismatchError(f"its conversion was interrupted: {error}") from error


class Shape(abc.ABC):
    """Converts one type to and from plain data. ``kinds`` is the set of exact types that the plain data can have."""

    kinds: frozenset[type]
    description: str
    """The type's name in error messages."""
    hashed = False
    """Whether the stored form can be used as a dict key or set element."""
    as_is: frozenset[type] = frozenset()
    """The types that need neither conversion nor further checks. Containers skip the calls for such items."""

    def encode(self, value: Any) -> Any:
        """Convert an object to plain data. Raise MismatchError if it does not match the type."""
        if not self._accepts(value) and not self._accepts(value := dates.standard_value(value)):
            raise MismatchError.of(self.description, value)
        return self._to_plain(value)

    def decode(self, plain: Any) -> Any:
        """Convert plain data to an object. Raise MismatchError if it does not match the type."""
        if type(plain) not in self.kinds and type(plain := dates.standard_value(plain)) not in self.kinds:
            raise MismatchError.of(self.description, plain)
        return self._from_plain(plain)

    def member(self, _plain: Any) -> Shape:
        """Return the member of a union that decodes some valid data. Any other shape returns itself."""
        return self

    def part(self, _at: Any) -> Shape:
        """Return the shape of a container's item, given its key or position in the stored form."""
        return self

    @abc.abstractmethod
    def _accepts(self, value: Any) -> bool:
        """Return whether the object has this type, without checking its items or fields."""

    def _to_plain(self, value: Any) -> Any:
        return value

    def _from_plain(self, plain: Any) -> Any:
        return plain


class AnyShape(Shape):
    """Any plain data. The map itself checks whether it can be stored."""

    kinds = frozenset()
    description = "plain data"

    def _accepts(self, _value: Any) -> bool:
        return True

    def decode(self, plain: Any) -> Any:
        """Implement :meth:`Shape.decode` by returning the data unchanged."""
        return plain


class AtomShape(Shape):
    """A type that is stored unchanged. Subclasses are rejected, because they would be read back as a different type."""

    hashed = True

    def __init__(self, kind: type) -> None:
        self.kinds = self.as_is = frozenset({kind})
        self.description = "None" if kind is type(None) else kind.__qualname__

    def _accepts(self, value: Any) -> bool:
        return type(value) in self.kinds


class ZonedShape(Shape):
    """A datetime in a given time zone. Only its UTC offset is stored, and the zone is restored on reading."""

    kinds = frozenset({dates.datetime})
    hashed = True

    def __init__(self, zone: datetime.tzinfo) -> None:
        self._zone = zone
        self.description = f"datetime with a time zone, for {zone}"

    def _accepts(self, value: Any) -> bool:
        return type(value) in self.kinds and value.tzinfo is not None

    def _from_plain(self, plain: Any) -> Any:
        if plain.tzinfo is None:
            raise MismatchError.of(self.description, plain)
        try:
            return plain.astimezone(self._zone)
        except OverflowError as exc:  # outside the range that datetime supports
            raise MismatchError(f"{plain} cannot be expressed in {self._zone}") from exc


class TextShape(Shape):
    """A type that is stored as text, such as a path or a duration, or a union of types that share no valid text."""

    kinds = frozenset({str})
    hashed = True

    def __init__(self, *classes: type) -> None:
        self.classes = classes
        self.description = " or ".join(kind.__qualname__ for kind in classes)

    def _accepts(self, value: Any) -> bool:
        return isinstance(value, self.classes)  # a Path is always an instance of a subclass

    def _to_plain(self, value: Any) -> Any:
        try:
            text = to_text(value)
        except ValueError as exc:
            raise MismatchError(str(exc)) from None
        if self._from_plain(text) != value:
            raise MismatchError(f"this {describe(value)} would be read back as a different {self.description}")
        return text

    def _from_plain(self, plain: Any) -> Any:
        for kind in self.classes:
            try:
                return from_text(kind, plain)
            except ValueError:
                continue
        raise MismatchError(f"the text is not a valid {self.description}")


class FloatShape(Shape):
    """A float. An int is also accepted (PEP 484) if a float can represent it exactly."""

    kinds = frozenset({float, int})
    as_is = frozenset({float})
    description = "float"
    hashed = True

    def _accepts(self, value: Any) -> bool:
        return type(value) in self.kinds

    def _to_plain(self, value: Any) -> Any:
        try:
            number = float(value)
        except OverflowError:
            number = float("inf")
        if type(value) is int and number != value:
            raise MismatchError(f"expected float, found an int that a float cannot represent: {short_repr(value)}")
        return number

    def _from_plain(self, plain: Any) -> Any:
        return self._to_plain(plain)


class EnumShape(Shape):
    """An enum member, stored as its value."""

    hashed = True

    def __init__(self, enum_class: type[enum.Enum], kinds: frozenset[type]) -> None:
        self._class = enum_class
        self.kinds = kinds
        self.description = f"a value of {enum_class.__qualname__}"

    def _accepts(self, value: Any) -> bool:
        return isinstance(value, self._class)

    def _to_plain(self, value: Any) -> Any:
        return value.value

    def _from_plain(self, plain: Any) -> Any:
        try:
            return self._class(plain)
        except ValueError as exc:
            raise MismatchError.of(self.description, plain) from exc


class LiteralShape(Shape):
    """One of a fixed set of literal values. Types must match exactly, so 1 does not match True."""

    hashed = True

    def __init__(self, values: Sequence[Any]) -> None:
        self._values = frozenset((type(value), value) for value in values)
        self.kinds = frozenset(type(value) for value in values)
        self.description = " or ".join(map(repr, values))

    def _accepts(self, value: Any) -> bool:
        return type(value) in self.kinds and (type(value), value) in self._values

    def _from_plain(self, plain: Any) -> Any:
        return self.encode(plain)


class UnionShape(Shape):
    """A union in which each member is stored as a different plain-data type."""

    def __init__(self, shapes: Sequence[Shape], by_kind: Mapping[type, Shape]) -> None:
        self._shapes = shapes
        self._by_kind = by_kind
        self.kinds = frozenset(by_kind)
        self.as_is = frozenset(kind for shape in shapes for kind in shape.as_is)
        self.description = " or ".join(shape.description for shape in shapes)
        self.hashed = all(shape.hashed for shape in shapes)

    def member(self, plain: Any) -> Shape:
        """Implement :meth:`Shape.member`."""
        return self._by_kind[type(plain)]

    def _accepts(self, value: Any) -> bool:
        return any(shape._accepts(value) for shape in self._shapes)

    def _to_plain(self, value: Any) -> Any:
        return next(shape for shape in self._shapes if shape._accepts(value)).encode(value)

    def _from_plain(self, plain: Any) -> Any:
        return self._by_kind[type(plain)].decode(plain)


class ContainerShape(Shape):
    """A variable-length container. Each item takes at least one byte when encoded."""

    items_max = sys.maxsize

    def encode(self, value: Any) -> Any:
        """Extend :meth:`Shape.encode` to raise ValueTooLargeError up front if there are too many items."""
        if self._accepts(value) and len(value) > self.items_max:
            raise ValueTooLargeError(
                f"a {self.description} of {len(value)} items takes more than {self.items_max} bytes: split it over"
                " several keys, or raise value_bytes_max"
            )
        return super().encode(value)


class ListShape(ContainerShape):
    """A list whose items all have the same type."""

    kinds = frozenset({list})

    def __init__(self, item: Shape) -> None:
        self._item = item
        self.description = "list"

    def part(self, _at: Any) -> Shape:
        """Implement :meth:`Shape.part`."""
        return self._item

    def _accepts(self, value: Any) -> bool:
        return type(value) is list

    def _to_plain(self, value: Any) -> Any:
        return self._each(value, self._item.encode)

    def _from_plain(self, plain: Any) -> Any:
        return self._each(plain, self._item.decode)

    def _each(self, items: Sequence[Any], convert: Callable[[Any], Any]) -> list[Any]:
        as_is = self._item.as_is
        return [item if type(item) in as_is else _inside(convert, item, "[{}]", at) for at, item in enumerate(items)]


class VariadicShape(ListShape):
    """A ``tuple[T, ...]``, which is stored as a list, like all tuples."""

    kinds = frozenset({list, tuple})

    def __init__(self, item: Shape) -> None:
        super().__init__(item)
        self.description = "tuple"
        self.hashed = item.hashed

    def _accepts(self, value: Any) -> bool:
        return type(value) is tuple

    def _to_plain(self, value: Any) -> Any:
        return tuple(super()._to_plain(value))

    def _from_plain(self, plain: Any) -> Any:
        return tuple(super()._from_plain(plain))


class TupleShape(Shape):
    """A fixed-length tuple with a separate type for each item."""

    kinds = frozenset({list, tuple})

    def __init__(self, items: Sequence[Shape]) -> None:
        self._items = items
        self.description = f"tuple of {len(items)}"
        self.hashed = all(item.hashed for item in items)

    def part(self, at: Any) -> Shape:
        """Implement :meth:`Shape.part`."""
        shape: Shape = self._items[at]
        return shape

    def _accepts(self, value: Any) -> bool:
        return type(value) is tuple

    def _to_plain(self, value: Any) -> Any:
        self._check_length(value)
        pairs = zip(self._items, value, strict=True)
        return tuple(_inside(shape.encode, item, "[{}]", place) for place, (shape, item) in enumerate(pairs))

    def _from_plain(self, plain: Any) -> Any:
        self._check_length(plain)
        pairs = zip(self._items, plain, strict=True)
        return tuple(_inside(shape.decode, item, "[{}]", place) for place, (shape, item) in enumerate(pairs))

    def _check_length(self, value: Any) -> None:
        if len(value) != len(self._items):
            raise MismatchError.of(self.description, value)


class SetShape(ContainerShape):
    """A set or frozenset. It is stored as a set, or as a list if the stored form of its elements is unhashable.

    The list is sorted by the encoded bytes of its elements, so that equal sets have the same encoding.
    """

    def __init__(self, element: Shape, kind: type) -> None:
        self._element = element
        self._kind = kind
        self.kinds = frozenset({set, frozenset}) if element.hashed else frozenset({list})
        self.description = kind.__qualname__
        self.hashed = element.hashed and kind is frozenset

    def part(self, _at: Any) -> Shape:
        """Implement :meth:`Shape.part`."""
        return self._element

    def _accepts(self, value: Any) -> bool:
        return type(value) is self._kind

    def _to_plain(self, value: Any) -> Any:
        plain = [_inside(self._element.encode, element, "[{}]", "an element") for element in value]
        if self._element.hashed:
            return self._kind(plain)
        return sorted(plain, key=lambda element: encode_value(element, _SORT_BYTES_MAX))

    def _from_plain(self, plain: Any) -> Any:
        elements = [_inside(self._element.decode, element, "[{}]", "an element") for element in plain]
        try:
            found = self._kind(elements)
        except TypeError as exc:
            raise MismatchError(f"a {self.description} cannot have these elements: {exc}") from exc
        if len(found) != len(elements):
            raise MismatchError(f"expected a {self.description}, found duplicate elements")
        return found


class DictShape(ContainerShape):
    """A dict or frozendict with one key type and one value type. Both are stored as a dict."""

    def __init__(self, key: Shape, value: Shape, kind: type) -> None:
        self._key = key
        self._value = value
        self._kind = kind
        self.kinds = frozenset({dict, kind})  # an upgrade may supply the field's own type
        self.description = kind.__qualname__

    def part(self, _at: Any) -> Shape:
        """Implement :meth:`Shape.part`."""
        return self._value

    def _accepts(self, value: Any) -> bool:
        return type(value) is self._kind

    def _to_plain(self, value: Any) -> Any:
        return self._each(value, self._key.encode, self._value.encode)

    def _from_plain(self, plain: Any) -> Any:
        made = self._each(plain, self._key.decode, self._value.decode)
        return made if self._kind is dict else self._kind(made)

    def _each(self, value: Any, of_key: Callable[[Any], Any], of_value: Callable[[Any], Any]) -> dict[Any, Any]:
        made = {}
        for key, item in value.items():
            name = key if type(key) in self._key.as_is else _inside(of_key, key, "[{!r}]", key)
            made[name] = item if type(item) in self._value.as_is else _inside(of_value, item, "[{!r}]", key)
        return made


class FieldShape(NamedTuple):
    """One field of a dataclass or attrs class."""

    name: str
    argument: str
    """The field's parameter name in ``__init__``."""
    shape: Shape
    required: bool
    """Whether the field has no default value."""


class RecordShape(Shape):
    """A dataclass or attrs class, stored as a dict of its fields."""

    kinds = frozenset({dict})

    def __init__(self, record_class: type, *, ignore_unknown: bool) -> None:
        self._class = record_class
        self._ignore_unknown = ignore_unknown
        self.description = record_class.__qualname__
        self.fields: dict[str, FieldShape] = {}
        """The fields by name. They are filled in after construction, because a class may be recursive."""

    def part(self, at: Any) -> Shape:
        """Implement :meth:`Shape.part`."""
        return self.fields[at].shape

    def _accepts(self, value: Any) -> bool:
        return type(value) is self._class

    def _to_plain(self, value: Any) -> Any:
        plain = {}
        for name, field in self.fields.items():
            item, shape = getattr(value, name, _NOTHING), field.shape
            plain[name] = item if type(item) in shape.as_is else _inside(shape.encode, item, ".{}", name)
        return plain

    def _from_plain(self, plain: Any) -> Any:
        arguments: dict[str, Any] = {}
        for name, field in self.fields.items():
            if name in plain:
                if type(item := plain[name]) not in field.shape.as_is:
                    item = _inside(field.shape.decode, item, ".{}", name)
                arguments[field.argument] = item
            elif field.required:
                raise MismatchError.of(field.shape.description, _NOTHING).inside(f".{name}")
        if not self._ignore_unknown and len(arguments) < len(plain):
            unknown = next(name for name in plain if name not in self.fields)
            raise MismatchError(f"{self.description} has no such field").inside(f".{unknown}")
        try:
            return self._class(**arguments)
        except Exception as exc:  # validators and __post_init__ may raise anything
            reason = f"{type(exc).__qualname__}: {error_text(str(exc))}"
            raise MismatchError(f"{self.description} rejected the value: {reason}") from exc


class _Nothing:
    """The placeholder that error messages show for a missing field."""


_Nothing.__qualname__ = "nothing"
_NOTHING: Final = _Nothing()


def _inside(call: Callable[[Any], Any], value: Any, step: str, name: object) -> Any:
    """Return ``call(value)``, prepending ``step.format(name)`` to the path of any MismatchError."""
    try:
        return call(value)
    except MismatchError as exc:
        raise exc.inside(step.format(name)) from exc.__cause__
