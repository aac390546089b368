"""Codecs for msgspec Structs and pydantic models, which do their own conversion to and from plain data.

Each library is imported only when one of its classes is used. Both are less strict than a typed map: by default,
pydantic converts ``"5"`` to an int, and both ignore unknown fields. A decoded object is therefore converted back to
plain data, and the result must equal the stored value. Values get the same round-trip check before they are stored.
"""

from __future__ import annotations

import abc
import datetime
import decimal
import enum
import importlib
import types
import uuid
from typing import Any, Final

from replikv.errors import ConfigurationError
from replikv.store.typed.shapes import MismatchError, describe

__all__ = ["ModelCodec", "model_codec_of"]


_MSGSPEC_TYPES: Final = (bytes, datetime.datetime, datetime.date, decimal.Decimal, uuid.UUID)
"""The types that msgspec should store unchanged instead of converting them to str."""

_SEQUENCES: Final = frozenset({list, tuple})


class ModelCodec(abc.ABC):
    """The codec for one model class from a third-party library."""

    def __init__(self, model_class: Any, library: types.ModuleType, ignore_unknown: bool) -> None:
        self._class = model_class
        self._library = library
        self._ignore_unknown = ignore_unknown
        self.description: str = model_class.__qualname__

    @abc.abstractmethod
    def dump(self, value: Any) -> Any:
        """Convert a model instance to builtin types."""

    @abc.abstractmethod
    def load(self, plain: Any) -> Any:
        """Build a model instance from the output of :meth:`dump`. The library's exceptions propagate."""

    def encode(self, value: Any) -> dict[str, Any]:
        """See :meth:`Shape.encode`."""
        if type(value) is not self._class:
            raise MismatchError.of(self.description, value)
        try:
            plain = _plain(self.dump(value))
        except Exception as exc:
            raise MismatchError(f"{self.description} cannot be converted to plain data: {_reason(exc)}") from exc
        if type(plain) is not dict:
            raise MismatchError(f"{self.description} converts to {describe(plain)}, not to a dict of its fields")
        self.decode(plain)
        return plain

    def decode(self, plain: Any) -> Any:
        """See :meth:`Shape.decode`."""
        try:
            value = self.load(plain)
        except Exception as exc:
            raise MismatchError(f"{self.description} rejected the value: {_reason(exc)}") from exc
        self._compare(plain, _plain(self.dump(value)))
        return value

    def _compare(self, stored: Any, dumped: Any) -> None:
        """Raise MismatchError if the round trip changed the stored data, other than by filling in defaults."""
        if type(stored) is dict and type(dumped) is dict:
            for key, value in stored.items():
                if key in dumped:
                    self._step(value, dumped[key], f".{key}" if isinstance(key, str) else f"[{key!r}]")
                elif not self._ignore_unknown:
                    raise MismatchError(f"{self.description} has no such field").inside(f".{key}")
        elif type(stored) in _SEQUENCES and type(dumped) in _SEQUENCES and len(stored) == len(dumped):
            for place, (value, again) in enumerate(zip(stored, dumped, strict=True)):
                self._step(value, again, f"[{place}]")
        elif not _same(stored, dumped):
            raise MismatchError.of(describe(dumped), stored)

    def _step(self, stored: Any, dumped: Any, step: str) -> None:
        try:
            self._compare(stored, dumped)
        except MismatchError as exc:
            raise exc.inside(step) from None


class _Struct(ModelCodec):
    """The codec for a ``msgspec.Struct``."""

    def dump(self, value: Any) -> Any:
        # Sets become sorted lists, so that equal sets have the same encoding.
        return self._library.to_builtins(value, builtin_types=_MSGSPEC_TYPES, order="deterministic")

    def load(self, plain: Any) -> Any:
        return self._library.convert(plain, self._class, builtin_types=_MSGSPEC_TYPES)


class _Model(ModelCodec):
    """The codec for a pydantic 2 ``BaseModel``."""

    def dump(self, value: Any) -> Any:
        return value.model_dump(by_alias=True)

    def load(self, plain: Any) -> Any:
        return self._class.model_validate(plain)


def model_codec_of(model_class: type, ignore_unknown: bool) -> ModelCodec | None:
    """Return the codec for a msgspec or pydantic class, or None for any other class.

    Raises ConfigurationError if the library is missing or its version is not supported.
    """
    bases = {(base.__module__.partition(".")[0], base.__name__) for base in model_class.__mro__}
    if ("msgspec", "Struct") in bases:
        return _Struct(model_class, _library("msgspec", model_class), ignore_unknown)
    if ("pydantic", "BaseModel") in bases:
        library = _library("pydantic", model_class)
        if not hasattr(model_class, "model_validate"):
            raise ConfigurationError(
                f"{model_class.__qualname__} is a pydantic 1 model: a typed map requires pydantic 2"
            )
        return _Model(model_class, library, ignore_unknown)
    return None


def _library(name: str, model_class: type) -> types.ModuleType:
    try:
        return importlib.import_module(name)
    except ImportError as exc:
        raise ConfigurationError(
            f"a typed map of {model_class.__qualname__} needs {name}, which cannot be imported: install replikv[{name}]"
        ) from exc


def _plain(value: Any) -> Any:
    """Replace enum members with their values, recursively."""
    if isinstance(value, enum.Enum):
        return value.value
    if type(value) is dict:
        return {_plain(key): _plain(item) for key, item in value.items()}
    if type(value) in {list, tuple, set, frozenset}:
        return type(value)(_plain(item) for item in value)
    return value


def _same(stored: object, dumped: object) -> bool:
    """Return whether two values are equal and of the same type. An int may match a float, and NaN matches NaN."""
    if type(stored) is not type(dumped) and not (type(stored) is int and type(dumped) is float):
        return False
    return stored == dumped or (stored != stored and dumped != dumped)  # only NaN differs from itself


def _reason(exc: Exception) -> str:
    """Return the library's error message as a single line."""
    return f"{type(exc).__qualname__}: {' '.join(str(exc).split())[:_REASON_MAX]}"


_REASON_MAX: Final = 300
