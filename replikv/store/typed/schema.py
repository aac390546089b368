"""The schema of a typed map: the stored form of its class, its version, and the upgrades from older versions.

The stored form is a dict of the fields plus a ``"schema-version"`` entry. That name is not a valid identifier, so it
cannot collide with a field. Untyped readers can also read this form.
"""

import copy
import dataclasses
import datetime
import decimal
import enum
import inspect
import sys
import types
import typing
import uuid
from collections.abc import Callable, Mapping
from typing import Any, Final

from replikv.errors import ConfigurationError, SchemaError, ValueTooLargeError
from replikv.introspection import dates
from replikv.introspection.annotations import hints_of, members_of, recursive_alias_in, resolved, signature_of
from replikv.introspection.fields import is_secret_class
from replikv.introspection.texts import NO_SECRETS, is_ip_pair, is_stored_as_text
from replikv.masking import HIDDEN, error_text
from replikv.store.equality import same_values
from replikv.store.typed.models import ModelCodec, model_codec_of
from replikv.store.typed.shapes import (
    AnyShape,
    AtomShape,
    ContainerShape,
    DictShape,
    EnumShape,
    FieldShape,
    FloatShape,
    ListShape,
    LiteralShape,
    MismatchError,
    RecordShape,
    SetShape,
    Shape,
    TextShape,
    TupleShape,
    UnionShape,
    VariadicShape,
    ZonedShape,
    as_read,
    describe,
)

__all__ = ["VERSION_ENTRY", "Schema", "Upgrade"]


type Upgrade = Callable[[dict[str, Any]], dict[str, Any]]
"""A function that converts the fields of one schema version to those of the next, as plain data."""

VERSION_ENTRY: Final = "schema-version"

_ATOMS: Final[frozenset[object]] = frozenset(
    {
        *(type(None), bool, int, str, bytes),
        *(dates.datetime, dates.date, decimal.Decimal, uuid.UUID),
    }
)
_STORABLE: Final = (
    "None, bool, int, float, str, bytes, datetime, date, Decimal, UUID, enums and Literals of those, time, timedelta,"
    " Path, ZoneInfo, IP addresses, pydantic's URLs, lists, tuples, sets, dicts and Optionals of such types, Any,"
    " dataclasses and attrs classes"
)


class Schema[T]:
    """Describes how a typed map stores instances of its class, at one schema version."""

    def __init__(
        self,
        record_class: type[T],
        version: int,
        upgrade: Mapping[int, Upgrade],
        ignore_unknown: bool,
        value_bytes_max: int = sys.maxsize,
    ) -> None:
        """Raise ConfigurationError if an argument is invalid or the class cannot be stored."""
        if type(version) is not int or version < 1:
            raise ConfigurationError(f"version must be an int of at least 1, not {version!r}")
        _check_upgrades(version, upgrade)
        self.record_class = record_class
        self.version = version
        self.ignore_unknown = ignore_unknown
        self._upgrade = dict(upgrade)
        self._value_bytes_max = value_bytes_max
        self._codec, self._has_any = _codec_of(record_class, ignore_unknown, value_bytes_max)
        self.shape = self._codec if isinstance(self._codec, Shape) else None
        """The class's shape, or None if its own library converts it."""

    def encode(self, key: str, value: T, *, is_written: bool = True) -> dict[str, Any]:
        """Return a value's stored form. Raise SchemaError, or ValueTooLargeError if the value is far too large.

        Every write goes through this method, which reads the result back to prove that it is readable. Pass
        ``is_written=False`` for a value that is only compared.
        """
        try:
            plain = self._codec.encode(value)
            if is_written and isinstance(self._codec, Shape):  # a ModelCodec has already read it back
                # Copy the data first, because the caller could change an ``Any`` field before the peer encodes it.
                plain = as_read(plain, self._value_bytes_max) if self._has_any else plain
                self._codec.decode(as_read(plain, self._value_bytes_max))
            if VERSION_ENTRY in plain:
                raise MismatchError(f"a field cannot be stored as {VERSION_ENTRY!r}: rename it")
        except MismatchError as exc:
            raise self._error(f"{key!r} cannot be stored", key, exc, value) from exc.__cause__
        except ValueTooLargeError as exc:
            raise ValueTooLargeError(f"a value for {key!r:.100} cannot be stored: {exc}") from exc
        except RecursionError as exc:
            message = f"{key!r} cannot be stored: the {self._codec.description} contains itself or is nested too deeply"
            raise SchemaError(message, key, "", value) from exc
        return {VERSION_ENTRY: self.version, **plain}

    def decode(self, key: str, plain: Any) -> T:
        """Return the value for a stored form. Raise SchemaError if the data does not match the class."""
        try:
            fields = self._upgraded(plain)
            value: T = self._codec.decode(fields)
        except MismatchError as exc:
            raise self._error(f"the value of {key!r} is not a valid {self._codec.description}", key, exc, plain) from (
                exc.__cause__
            )
        return value

    def matches(self, key: str, stored: Any, plain: dict[str, Any]) -> bool:
        """Return whether stored data holds the value that was encoded as ``plain``. May raise SchemaError."""
        value = self.decode(key, stored)
        if same_values(self.encode(key, value, is_written=False), plain):
            return True
        return isinstance(self._codec, ModelCodec) and self._codec.has_fields(value, self._upgraded(plain))

    def _upgraded(self, plain: Any) -> dict[str, Any]:
        """Return the stored fields, upgraded to this schema version."""
        if type(plain) is not dict:
            raise MismatchError.of("a dict of its fields", plain)
        fields = dict(plain)
        version = fields.pop(VERSION_ENTRY, 0)
        if type(version) is not int or version < 0 or (version == 0 and VERSION_ENTRY in plain):
            raise MismatchError.of("an int of at least 1", version).inside(f".{VERSION_ENTRY}")
        if version > self.version:
            raise MismatchError(
                f"it has schema version {version}, but this process supports only up to {self.version}: a newer release"
                " wrote it; upgrade this process"
            )
        if version == self.version:
            return fields
        fields = copy.deepcopy(fields)  # upgrades may mutate their input, but error messages must show the original
        for step in range(version, self.version):
            upgrade = self._upgrade.get(step)
            if upgrade is None:
                was = f"schema version {step}" if step else f"no {VERSION_ENTRY!r}, so no typed map wrote it"
                raise MismatchError(f"it has {was}; pass upgrade={{{step}: ...}} to convert it to version {step + 1}")
            try:
                fields = upgrade(fields)
            except Exception as exc:
                reason = f"{type(exc).__qualname__}: {error_text(str(exc))}"
                raise MismatchError(f"the upgrade from version {step} failed: {reason}") from exc
            if type(fields) is not dict:
                raise MismatchError(f"the upgrade from version {step} must return a dict, not {describe(fields)}")
        return fields

    def _error(self, what: str, key: str, mismatch: MismatchError, value: object) -> SchemaError:
        field = mismatch.field.removeprefix(".")
        where = f"{self._codec.description}.{field}: " if field else ""
        has_secrets = isinstance(self._codec, ModelCodec) and self._codec.has_secrets
        error = SchemaError(f"{what}: {where}{mismatch.problem}", key, field, HIDDEN if has_secrets else value)
        error.value = value  # repr() shows only the constructor's arguments
        return error


def _check_upgrades(version: int, upgrade: Mapping[int, Upgrade]) -> None:
    if not isinstance(upgrade, Mapping):
        raise ConfigurationError(f"upgrade must be a dict that maps versions to functions, not {upgrade!r}")
    for step, function in upgrade.items():
        if type(step) is not int or not 0 <= step < version:
            raise ConfigurationError(f"upgrade has the key {step!r}: each key must be a version below {version}")
        if not callable(function):
            raise ConfigurationError(f"upgrade[{step}] must be callable, not {function!r}")
        if step + 1 not in {*upgrade, version}:
            raise ConfigurationError(f"upgrade has {step} but not {step + 1}, so it cannot reach version {version}")


def _codec_of(record_class: type, ignore_unknown: bool, value_bytes_max: int) -> tuple[Shape | ModelCodec, bool]:
    """Return a class's codec, and whether it includes an :class:`AnyShape`, which does not copy what it encodes."""
    if not inspect.isclass(record_class):
        raise ConfigurationError(f"a typed map needs a class, not {record_class!r}")
    model = model_codec_of(record_class, ignore_unknown, value_bytes_max)
    if model is not None:
        return model, False
    if not _is_record(record_class):
        raise ConfigurationError(
            f"{record_class.__qualname__} is not a dataclass, attrs class, msgspec Struct or pydantic model: a typed"
            " map needs a class with fields"
        )
    shapes = _Shapes(ignore_unknown, value_bytes_max)
    return shapes.shape_of(record_class, record_class.__qualname__), shapes.has_any


def _is_record(annotation: object) -> bool:
    return inspect.isclass(annotation) and (
        dataclasses.is_dataclass(annotation) or "__attrs_attrs__" in vars(annotation)
    )


class _Shapes:
    """Builds shapes from type annotations. Each class gets a single shape, even if it is recursive."""

    def __init__(self, ignore_unknown: bool, value_bytes_max: int) -> None:
        self._ignore_unknown = ignore_unknown
        self._value_bytes_max = value_bytes_max
        self._records: dict[type, RecordShape] = {}
        self.has_any = False

    def shape_of(self, annotation: Any, where: str) -> Shape:
        """Return the shape for an annotation, or raise a ConfigurationError that names the location ``where``."""
        return self._shape(*resolved(annotation), where)

    def _shape(self, annotation: Any, notes: list[object], where: str) -> Shape:
        if isinstance(annotation, str | typing.ForwardRef):
            raise ConfigurationError(
                f"{where}: the annotation cannot be read; define its types at module level, and import them outside of"
                " TYPE_CHECKING"
            )
        if zones := [note for note in notes if isinstance(note, datetime.tzinfo)]:
            if annotation not in ZonedShape.kinds or len(zones) > 1:
                raise ConfigurationError(f"{where}: annotate a datetime with one time zone: Annotated[datetime, zone]")
            return ZonedShape(zones[0])
        if annotation is Any or annotation is object:
            self.has_any = True
            return AnyShape()
        if annotation is float:
            return FloatShape()
        if annotation is None:
            annotation = type(None)
        if isinstance(annotation, type) and annotation in _ATOMS:
            return AtomShape(annotation)
        origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
        if origin is typing.Literal:
            return _literal(arguments, where)
        if origin is types.UnionType:
            return self._union(annotation, where)
        kind = origin or annotation
        if kind in {list, set, frozenset, dict, frozendict, tuple}:
            shape = self._container(kind, arguments, where)
            if isinstance(shape, ContainerShape):
                shape.items_max = self._value_bytes_max
            return shape
        if _is_record(annotation):
            return self._record(annotation)
        return _scalar(annotation, where)

    def _container(self, kind: Any, arguments: tuple[Any, ...], where: str) -> Shape:
        if kind is tuple and arguments and arguments[-1:] != (Ellipsis,):
            return TupleShape([self.shape_of(argument, where) for argument in arguments])
        items = [self.shape_of(argument, where) for argument in arguments if argument is not Ellipsis]
        if kind is dict or kind is frozendict:
            key, value = items or [self.shape_of(Any, where)] * 2
            if not (key.hashed or isinstance(key, AnyShape)):
                raise ConfigurationError(f"{where}: a {key.description} cannot be a key in a stored dict")
            return DictShape(key, value, kind)
        item = items[0] if items else self.shape_of(Any, where)
        if kind is list:
            return ListShape(item)
        if kind is tuple:
            return VariadicShape(item)
        if isinstance(item, AnyShape):
            raise ConfigurationError(f"{where}: specify the item type, as in {kind.__name__}[str]")
        return SetShape(item, kind)

    def _union(self, union: Any, where: str) -> Shape:
        members = members_of(union)  # aliases may repeat a member
        shapes = [self._shape(*member, where) for at, member in enumerate(members) if member not in members[:at]]
        if any(isinstance(shape, AnyShape) for shape in shapes):
            return AnyShape()
        if is_ip_pair(texts := [kind for shape in shapes if isinstance(shape, TextShape) for kind in shape.classes]):
            shapes = [TextShape(*texts), *(shape for shape in shapes if not isinstance(shape, TextShape))]
        # If both int and float are allowed, a stored int is read as an int.
        shapes.sort(key=lambda shape: isinstance(shape, FloatShape))
        by_kind: dict[type, Shape] = {}
        for shape in shapes:
            for kind in shape.kinds:
                other = by_kind.setdefault(kind, shape)
                if other is not shape and not isinstance(shape, FloatShape):
                    raise ConfigurationError(
                        f"{where}: {other.description} and {shape.description} are both stored as"
                        f" {kind.__name__}, so a stored value could be either: use one of them"
                    )
        return UnionShape(shapes, by_kind)

    def _record(self, record_class: type) -> RecordShape:
        shape = self._records.get(record_class)
        if shape is None:
            shape = self._records[record_class] = RecordShape(record_class, ignore_unknown=self._ignore_unknown)
            name = record_class.__qualname__
            for field, (argument, annotation, required) in _fields_of(record_class).items():
                if alias := recursive_alias_in(annotation):
                    raise ConfigurationError(
                        f"{name}.{field}: the alias {alias} refers to itself, so it cannot be stored: use Any for"
                        " nested plain data, or a class that has a field of its own type"
                    )
                field_shape = self.shape_of(annotation, f"{name}.{field}")
                shape.fields[field] = FieldShape(field, argument, field_shape, required)
        return shape


def _fields_of(record_class: type) -> dict[str, tuple[str, Any, bool]]:
    """Map each field name to its ``__init__`` parameter, its annotation, and whether it is required.

    Raises ConfigurationError if the class cannot be constructed from its annotated fields.
    """
    name = record_class.__qualname__
    hints, parameters = hints_of(record_class), dict(signature_of(record_class).parameters)
    if "__attrs_attrs__" in vars(record_class):
        attributes: Any = vars(record_class)["__attrs_attrs__"]
        arguments = {one.name: one.alias for one in attributes if one.init}
    else:
        arguments = {one.name: one.name for one in dataclasses.fields(record_class) if one.init}
    fields: dict[str, tuple[str, Any, bool]] = {}
    for field, argument in arguments.items():
        if field not in hints:
            raise ConfigurationError(f"{name}.{field} has no annotation: a typed map needs its type")
        parameter = parameters.pop(argument, None)
        if parameter is None or parameter.kind is parameter.POSITIONAL_ONLY:
            raise ConfigurationError(f"{name}() does not accept {argument}=: a typed map passes each field by name")
        fields[field] = (argument, hints[field], parameter.default is parameter.empty)
    for parameter in parameters.values():
        if parameter.default is parameter.empty and parameter.kind in _NAMED:
            raise ConfigurationError(
                f"{name}() requires {parameter.name}=, which is not a field: a typed map passes only the fields"
            )
    return fields


_NAMED: Final = (
    inspect.Parameter.POSITIONAL_ONLY,
    inspect.Parameter.POSITIONAL_OR_KEYWORD,
    inspect.Parameter.KEYWORD_ONLY,
)


def _scalar(annotation: Any, where: str) -> Shape:
    if inspect.isclass(annotation) and issubclass(annotation, enum.Enum):
        return _enum(annotation, where)
    if is_stored_as_text(annotation):
        return TextShape(annotation)
    if is_secret_class(annotation):
        raise ConfigurationError(f"{where}: {NO_SECRETS}")
    raise ConfigurationError(f"{where} is annotated as {annotation!r}, which cannot be stored: use {_STORABLE}")


def _enum(enum_class: type[enum.Enum], where: str) -> Shape:
    kinds = frozenset(type(member.value) for member in enum_class)
    if not kinds or not kinds <= _ATOMS | {float}:
        raise ConfigurationError(f"{where}: the values of {enum_class.__qualname__} cannot be stored: use str or int")
    return EnumShape(enum_class, kinds)


def _literal(values: tuple[Any, ...], where: str) -> Shape:
    if not {type(value) for value in values} <= _ATOMS:
        raise ConfigurationError(f"{where}: a stored Literal can contain only str, int, bool, bytes or None")
    return LiteralShape(values)
