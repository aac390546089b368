"""Checks of arguments, and the errors for commands that all replicas rejected."""

from __future__ import annotations

import reprlib
from typing import Final

from replikv.errors import (
    ConfigurationError,
    EncodingError,
    LeaseExpiredError,
    QuotaExceededError,
    RangeTooLargeError,
    ReplikvError,
)
from replikv.machine.envelope import ResultStatus
from replikv.machine.ranges import KeyRange

__all__ = ["RAISE", "check_count", "check_key", "check_text", "range_of", "refusal", "short_repr"]

RAISE: Final = object()
"""The default of ``pop`` that means: raise KeyError."""


def check_key(key: str) -> str:
    """A key as it is stored: a plain str, also for a member of a str enum or another subclass of str.

    Raises EncodingError for any other type.
    """
    if not isinstance(key, str):
        raise EncodingError(f"keys are str, not {type(key).__qualname__}: {short_repr(key)}")
    return str.__str__(key)


def check_text(name: str, text: str) -> str:
    """A prefix or a bound of a range, as :func:`check_key`. Any str is valid, since it is not stored."""
    if not isinstance(text, str):
        raise EncodingError(f"{name} must be a str, not {type(text).__qualname__}: {short_repr(text)}")
    return str.__str__(text)


def short_repr(value: object) -> str:
    """A wrong argument, shortened for a message. Takes constant time, and never raises."""
    try:
        return reprlib.repr(value[:40] if isinstance(value, bytes | bytearray) else value)[:100]
    except ValueError:  # an int of thousands of digits
        return f"a huge {type(value).__qualname__}"


def check_count(name: str, count: int, least: int) -> int:
    """A number of things, or a revision. Raises ConfigurationError unless it is an int of at least ``least``."""
    if type(count) is not int or count < least:
        raise ConfigurationError(f"{name} must be an int of at least {least}, not {count!r}")
    return count


def range_of(scope: str, prefix: str | None, start: str | None, stop: str | None) -> KeyRange:
    """The range of a scope, in the keys of the whole map. Raises EncodingError."""
    return KeyRange(
        "" if start is None else scope + check_text("start", start),
        None if stop is None else scope + check_text("stop", stop),
        scope + check_text("prefix", prefix or ""),
    )


_ERRORS: dict[int, type[ReplikvError]] = {
    ResultStatus.NO_LEASE: LeaseExpiredError,
    ResultStatus.OVER_LIMIT: QuotaExceededError,
    ResultStatus.RANGE_TOO_LARGE: RangeTooLargeError,
}


def refusal(result: bytes) -> ReplikvError:
    """The error for a result that is not OK: it depends on the state, so it was not known before the command."""
    return _ERRORS.get(result[0], EncodingError)(result[1:].decode(errors="replace"))
