"""Codecs for msgspec Structs and pydantic models, which do their own conversion to and from plain data.

Each library is imported only when one of its classes is used. Both are less strict than a typed map: by default,
pydantic converts ``"5"`` to an int, and both ignore unknown fields. A decoded object is therefore converted back to
plain data, and the result must equal the stored value. Values get the same round-trip check before they are stored.

pydantic's computed fields are stored for untyped readers if the class can read them back. They are exempt from the
comparison, because they may depend on the time or on the process.
"""

import abc
import contextlib
import dataclasses
import decimal
import enum
import functools
import importlib
import types
import uuid
from collections import Counter
from collections.abc import Callable
from typing import Any, Final

from replikv.errors import ConfigurationError, EncodingError, ValueTooLargeError
from replikv.introspection import dates
from replikv.introspection.fields import fields_of, is_secret_class, library_of, types_in
from replikv.introspection.texts import NO_SECRETS, from_text, is_stored_as_text, to_text
from replikv.machine.values import decode_value, encode_value
from replikv.masking import error_text
from replikv.store.equality import same_values
from replikv.store.typed.shapes import MismatchError, as_read, check_recurs, describe

__all__ = ["ModelCodec", "model_codec_of"]


_MSGSPEC_TYPES: Final = (bytes, dates.datetime, dates.date, decimal.Decimal, uuid.UUID)
"""The types that msgspec should store unchanged instead of converting them to str."""

_ATOMS: Final = frozenset({types.NoneType, bool, int, float, str, *_MSGSPEC_TYPES})
_DICTS: Final = frozenset({dict, frozendict})
_SEQUENCES: Final = frozenset({list, tuple})
_SETS: Final = frozenset({set, frozenset})

_REASON_MAX: Final = 300


class ModelCodec(abc.ABC):
    """The codec for one model class from a third-party library."""

    def __init__(self, model_class: Any, library: types.ModuleType, ignore_unknown: bool, value_bytes_max: int) -> None:
        self._class = model_class
        self._library = library
        self._ignore_unknown = ignore_unknown
        self._value_bytes_max = value_bytes_max
        self.description: str = model_class.__qualname__

    @abc.abstractmethod
    def _dump(self, value: Any, converted: list[Any], *, computed: bool) -> Any:
        """Convert an instance to plain data, and add the objects that replikv turned into text to ``converted``."""

    @abc.abstractmethod
    def decode(self, plain: Any) -> Any:
        """See :meth:`Shape.decode`."""

    def encode(self, value: Any) -> dict[str, Any]:
        """See :meth:`Shape.encode`. The result is known to be readable."""
        return self._encode(value, computed=True)

    def has_fields(self, value: Any, plain: dict[str, Any]) -> bool:  # noqa: ARG002
        """Return whether computed fields are the only reason why an object does not encode to ``plain``."""
        return False

    @property
    def has_secrets(self) -> bool:
        """Whether the class has a secret field, which a serializer may reveal. Errors then quote no values."""
        return _has_secrets(self._class)

    def _encode(self, value: Any, *, computed: bool) -> dict[str, Any]:
        if type(value) is not self._class:
            raise MismatchError.of(self.description, value)
        plain, written = self._to_plain(value, computed=computed)
        if type(plain) is not dict:
            raise MismatchError(f"{self.description} converts to {self._describe(plain)}, not to a dict of its fields")
        stored = self._as_read(plain)
        try:
            again = self.decode(stored)
        except MismatchError as exc:
            exc.problem += (
                "; the class must accept its own serialized form, so if the value is valid, check the field's aliases,"
                " validators and serializers, and whether it is excluded"
            )
            raise
        if written and (lost := Counter(written) - Counter(self._to_plain(again, computed=computed)[1])):
            raise MismatchError(
                f"a {describe(next(iter(lost)))} is stored as text, and would be read back as a different value:"
                " annotate its field with that type, not with Any or a union that also accepts the text"
            )
        return plain

    def _as_read(self, plain: dict[str, Any]) -> Any:
        return as_read(plain, self._value_bytes_max)

    def _to_plain(self, value: Any, *, computed: bool) -> tuple[Any, list[Any]]:
        converted: list[Any] = []
        try:
            return self._dump(value, converted, computed=computed), converted
        except MismatchError:
            raise
        except Exception as exc:
            raise self._failure("cannot be converted to plain data", exc) from self._cause(exc)

    def _compare(self, stored: Any, dumped: Any, ignore_unknown: bool) -> None:
        """Raise MismatchError if the round trip changed the stored data, other than by filling in defaults."""
        if isinstance(dumped, enum.Enum):
            dumped = dumped.value
        if type(stored) in _DICTS and type(dumped) in _DICTS:
            if not stored.keys() <= dumped.keys():
                dumped = _with_plain_keys(dumped)
            for key, item in stored.items():
                if key in dumped:
                    self._step(item, dumped[key], key, ignore_unknown)
                elif not ignore_unknown:
                    raise MismatchError(f"{self.description} has no such field").inside(f".{key}")
        elif type(stored) in _SEQUENCES and type(dumped) in _SEQUENCES and len(stored) == len(dumped):
            for place, item in enumerate(stored):
                self._step(item, dumped[place], place, ignore_unknown)
        elif not _same(stored, dumped):
            if is_secret_class(type(dumped)):
                raise MismatchError(NO_SECRETS)
            expected, found = self._describe(dumped), self._describe(stored)
            raise MismatchError(f"expected {expected}, found {'a different ' if found == expected else ''}{found}")

    def _step(self, stored: Any, dumped: Any, key: object, ignore_unknown: bool) -> None:
        if stored is not dumped:
            try:
                self._compare(stored, dumped, ignore_unknown)
            except MismatchError as exc:
                raise exc.inside(_step_to(key)) from None

    def _describe(self, value: object) -> str:
        return type(value).__qualname__ if self.has_secrets else describe(value)

    def _failure(self, what: str, exc: Exception) -> MismatchError:
        reason = " ".join(error_text(self._reason(exc)).split())[:_REASON_MAX]
        return MismatchError(f"{self.description} {what}: {type(exc).__qualname__}: {reason}")

    def _reason(self, exc: Exception) -> str:
        return "the reason is hidden because it may contain a secret" if self.has_secrets else str(exc)

    def _cause(self, exc: Exception) -> Exception | None:
        return None if self.has_secrets else exc


class _Struct(ModelCodec):
    """The codec for a ``msgspec.Struct``."""

    def _dump(self, value: Any, converted: list[Any], *, computed: bool) -> Any:  # noqa: ARG002
        def as_text(item: object) -> object:
            if (text := _plain(item, converted)) is item:
                raise TypeError(f"Encoding objects of type {type(item).__name__} is unsupported")
            return text

        # Sets become sorted lists, so that equal sets have the same encoding.
        return self._library.to_builtins(value, builtin_types=_MSGSPEC_TYPES, order="deterministic", enc_hook=as_text)

    def decode(self, plain: Any) -> Any:
        try:
            value = self._library.convert(plain, self._class, builtin_types=_MSGSPEC_TYPES, dec_hook=_custom)
        except Exception as exc:
            raise self._failure("rejected the value", exc) from self._cause(exc)
        self._compare(plain, self._to_plain(value, computed=True)[0], self._ignore_unknown)
        return value


class _Model(ModelCodec):
    """The codec for a pydantic 2 ``BaseModel``."""

    def _dump(self, value: Any, converted: list[Any], *, computed: bool) -> Any:
        return _plain(value.model_dump(by_alias=True, **({} if computed else {"round_trip": True})), converted)

    def encode(self, value: Any) -> dict[str, Any]:
        try:
            return self._encode(value, computed=True)
        except MismatchError:  # as with a computed field and extra="forbid"
            if not _has_two_dumps(value):
                raise
        return self._encode(value, computed=False)

    def decode(self, plain: Any) -> Any:
        value, dumped = self._load(plain), None
        if _takes_computed_as_extra(self._class):
            _drop_computed_extras(value, set())
        try:
            dumped = value.model_dump(by_alias=True)
            self._compare(plain, dumped, self._ignore_unknown)
        except Exception as exc:  # a computed field may have changed, and may raise anything
            if not isinstance(exc, MismatchError) and not _has_two_dumps(value):
                raise self._failure("cannot be converted to plain data", exc) from self._cause(exc)
        else:
            return value
        fields, _ = self._to_plain(value, computed=False)
        # If a computed field raised, there is no telling computed fields from unknown ones.
        self._compare(_without_computed(plain, dumped, fields), fields, self._ignore_unknown or dumped is None)
        return value

    def has_fields(self, value: Any, plain: dict[str, Any]) -> bool:
        with contextlib.suppress(MismatchError):
            other = self.decode(self._as_read(plain))
            if same_values(self._to_plain(value, computed=False)[0], self._to_plain(other, computed=False)[0]):
                # A computed field may be how an excluded field is stored, so the objects must be equal too, unless
                # even two copies are unequal, as with NaN.
                return bool(other == value or other != self.decode(self._as_read(plain)))
        return False

    def _as_read(self, plain: dict[str, Any]) -> Any:
        try:
            return decode_value(encode_value(plain, self._value_bytes_max))
        except ValueTooLargeError:
            return plain
        except EncodingError as exc:
            check_recurs(exc, plain, self._value_bytes_max)
            # Strict mode is relaxed only for a stored form. Other data that the class rejects is a SchemaError.
            try:
                self._class.model_validate(plain)
            except Exception:
                raise MismatchError(self._reason(exc)) from self._cause(exc)
        return plain

    def _load(self, plain: Any) -> Any:
        try:
            try:
                return self._class.model_validate(plain)
            except self._library.ValidationError as exc:
                if not any(one["type"].endswith(("_type", "is_instance_of")) for one in exc.errors()):
                    raise
            # Strict mode rejects the stored form of tuples, enums and more. The comparison keeps validation strict.
            return self._class.model_validate(plain, strict=False)
        except Exception as exc:
            raise self._failure("rejected the value", exc) from self._cause(exc)

    def _reason(self, exc: Exception) -> str:
        if not isinstance(exc, self._library.ValidationError):
            return super()._reason(exc)
        # pydantic's own message quotes the input. So may a validator's, but an error's type never does.
        detail = "type" if self.has_secrets else "msg"
        return "; ".join(f"{'.'.join(map(str, one['loc']))}: {one[detail]}".removeprefix(": ") for one in exc.errors())


def model_codec_of(model_class: type, ignore_unknown: bool, value_bytes_max: int) -> ModelCodec | None:
    """Return the codec for a msgspec or pydantic class, or None for any other class.

    Raises ConfigurationError if the library is missing or its version is not supported.
    """
    bases = {(base.__module__.partition(".")[0], base.__name__) for base in model_class.__mro__}
    if ("msgspec", "Struct") in bases:
        return _Struct(model_class, _library("msgspec", model_class), ignore_unknown, value_bytes_max)
    if ("pydantic", "BaseModel") in bases:
        library = _library("pydantic", model_class)
        if not hasattr(model_class, "model_validate"):
            raise ConfigurationError(
                f"{model_class.__qualname__} is a pydantic 1 model: a typed map requires pydantic 2"
            )
        return _Model(model_class, library, ignore_unknown, value_bytes_max)
    return None


def _library(name: str, model_class: type) -> types.ModuleType:
    try:
        return importlib.import_module(name)
    except ImportError as exc:
        raise ConfigurationError(
            f"a typed map of {model_class.__qualname__} needs {name}, which cannot be imported: install replikv[{name}]"
        ) from exc


@functools.lru_cache(256)
def _has_secrets(model_class: Any) -> bool:
    return _may_contain(model_class, is_secret_class)


def _may_contain(model_class: Any, matches: Callable[[Any], object]) -> bool:
    """Return False only if no type in the class matches, at any depth.

    This never raises, because only the class's own library decides whether its annotations are valid.
    """
    try:
        return any(map(matches, types_in(model_class)))
    except Exception:  # evaluating or comparing annotations runs the application's code
        return True


# -- plain data --------------------------------------------------------------------------------------------------------


def _plain(value: Any, converted: list[Any]) -> Any:
    """Replace enum members with their values, and other objects with their text, adding those to ``converted``."""
    kind: Any = type(value)
    if kind in _ATOMS:
        return value
    if isinstance(value, enum.Enum):
        return value.value
    if kind in _DICTS:
        if _ATOMS.issuperset(map(type, [*value, *value.values()])):
            return dict(value)
        return {_plain(key, converted): _plain_item(key, item, converted) for key, item in value.items()}
    if kind in _SEQUENCES or kind in _SETS:
        return kind(_plain_item(place, item, converted) for place, item in enumerate(value))
    if is_stored_as_text(kind):
        converted.append(value)
        return to_text(value)
    if is_secret_class(kind):
        raise MismatchError(NO_SECRETS)
    return dates.standard_value(value)


def _plain_item(key: object, item: Any, converted: list[Any]) -> Any:
    try:
        return _plain(item, converted)
    except MismatchError as exc:
        raise exc.inside(_step_to(key)) from None


def _step_to(key: object) -> str:
    return f".{key}" if isinstance(key, str) else f"[{key!r}]"


def _with_plain_keys(dumped: dict[Any, Any]) -> dict[Any, Any]:
    return {_plain(key, []): item for key, item in dumped.items()}


def _custom(kind: Any, plain: object) -> Any:
    """Build a value of a type that msgspec does not know. msgspec checks the type of the result."""
    return from_text(kind, plain) if is_stored_as_text(kind) else plain


def _same(stored: Any, dumped: Any) -> bool:
    """Return whether ``stored`` is a stored form of ``dumped``. An int may match a float, and NaN matches NaN."""
    kind, other = dates.standard_class(type(stored)), dates.standard_class(dumped.__class__)
    if kind in _SETS and other in _SETS:
        return bool(stored == dumped) or same_values(stored, _plain(dumped, []))
    if kind is not other and not (kind is int and other is float):
        # Any spelling will do, because the normal form of a URL or a path depends on the version and the system.
        return kind is str and is_stored_as_text(other)
    if stored == dumped or (stored != stored and dumped != dumped):  # only NaN differs from itself
        return True
    # In the hour that repeats when daylight saving time ends, datetimes in different zones are never equal.
    return isinstance(stored, dates.datetime) and stored.isoformat() == dumped.isoformat()


# -- pydantic's computed fields ----------------------------------------------------------------------------------------


def _has_two_dumps(value: Any) -> bool:
    """Return whether it can help to dump the fields alone. If not, a retry would only hide a signal handler's error."""
    try:
        return bool(value.model_dump() != value.model_dump(round_trip=True))
    except Exception:
        return True


def _without_computed(stored: Any, dumped: Any, fields: Any) -> Any:
    """Return the stored data without the entries that are in the full dump, but not in that of the fields alone."""
    if {type(stored), type(dumped), type(fields)} <= _DICTS:
        dumped = _with_plain_keys(dumped)
        return {
            key: _without_computed(item, dumped.get(key), fields.get(key))
            for key, item in stored.items()
            if key in fields or key not in dumped
        }
    if {type(stored), type(dumped), type(fields)} <= _SEQUENCES and len(stored) == len(dumped) == len(fields):
        return list(map(_without_computed, stored, dumped, fields, strict=True))
    return stored


@functools.lru_cache(256)
def _takes_computed_as_extra(model_class: Any) -> bool:
    def matches(kind: Any) -> object:
        return (
            library_of(kind) == "pydantic" and kind.model_config.get("extra") == "allow" and kind.model_computed_fields
        )

    return _may_contain(model_class, matches)


def _drop_computed_extras(value: Any, seen: set[int]) -> None:
    """Remove the stored values of computed fields from each model that kept them as extra fields."""
    if id(value) in seen:  # an excluded field may refer to a parent
        return
    seen.add(id(value))
    if library_of(type(value)) == "pydantic" and value.model_extra:
        for name, field in type(value).model_computed_fields.items():
            value.model_extra.pop(field.alias or name, None)
            value.model_fields_set.discard(field.alias or name)
    if dataclasses.is_dataclass(type(value)):  # its annotations may be unreadable
        value = [getattr(value, field.name, None) for field in dataclasses.fields(value) if field.init]
    elif library_of(type(value)):
        value = [getattr(value, name, None) for name in fields_of(value.__class__)]
    if isinstance(value, dict | frozendict | list | tuple):
        for item in value.values() if isinstance(value, dict | frozendict) else value:
            _drop_computed_extras(item, seen)
