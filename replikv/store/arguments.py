"""Argument validation, and the errors for commands that the state machine rejected."""

import reprlib
from collections.abc import Iterable, Mapping
from typing import Any, Final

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

__all__ = [
    "RAISE",
    "check_count",
    "check_key",
    "check_mapping",
    "check_text",
    "range_of",
    "refusal",
    "short_repr",
    "unwrap",
]

RAISE = sentinel("RAISE")
"""The sentinel default for ``pop``, meaning that a missing key raises KeyError."""


def check_key(key: str) -> str:
    """Return the key as a plain str, converting str enum members and other str subclasses.

    Raises EncodingError for any other type.
    """
    if not isinstance(key, str):
        raise EncodingError(f"keys must be str, not {type(key).__qualname__}: {short_repr(key)}")
    return str.__str__(key)


def check_text(name: str, text: str) -> str:
    """Like :func:`check_key`, but for a prefix or range bound. These are never stored, so any str is valid."""
    if not isinstance(text, str):
        raise EncodingError(f"{name} must be a str, not {type(text).__qualname__}: {short_repr(text)}")
    return str.__str__(text)


def check_mapping(items: Mapping[str, Any] | Iterable[tuple[str, Any]]) -> Mapping[str, Any]:
    """Return the argument of ``update`` as a mapping. Raise EncodingError if it is neither a mapping nor pairs."""
    if isinstance(items, Mapping):
        return items
    try:
        return dict(items)
    except (TypeError, ValueError) as exc:
        if type(exc) not in (TypeError, ValueError):  # raised by the caller's iterator
            raise
        raise EncodingError(f"update takes a mapping or pairs, like dict(), not {short_repr(items)}: {exc}") from exc


def short_repr(value: object) -> str:
    """Return a short repr of an invalid argument for an error message. Runs in constant time and never raises."""
    try:
        return reprlib.repr(value[:40] if isinstance(value, bytes | bytearray) else value)[:100]
    except ValueError:  # an int with thousands of digits
        return f"a huge {type(value).__qualname__}"


def check_count(name: str, count: int, least: int) -> int:
    """Validate and return a count or revision. Raise ConfigurationError unless it is an int of at least ``least``."""
    if type(count) is not int or count < least:
        raise ConfigurationError(f"{name} must be an int of at least {least}, not {count!r}")
    return count


def range_of(scope: str, prefix: str | None, start: str | None, stop: str | None) -> KeyRange:
    """Convert a key range from relative keys to full keys by prepending ``scope``.

    Raises EncodingError if ``prefix``, ``start`` or ``stop`` is not a str.
    """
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

_QUOTA_MESSAGES: Final = {
    "the map has ": "the map has {:,} keys, and {:,} more would exceed the limit of {:,}; delete some keys, or raise"
    " Settings.keys_max on every peer",
    "the map takes ": "the map uses {:,} bytes, and {:,} more would exceed the limit of {:,}; delete some keys, or"
    " raise Settings.state_bytes_max on every peer",
    "(leases_max)": "the cluster has reached its limit of {:,} leases; attach several keys to one lease, or raise"
    " Settings.leases_max on every peer",
    "keys have a TTL": "the cluster has reached its limit of {:,} keys with a TTL; use a shorter ttl_s or fewer"
    " distinct keys, or raise Settings.leases_max on every peer",
    "changes in one command": "the update changes more than {} keys; split it, or raise"
    " Settings.operations_per_command_max on every peer",
    "or comes across": "the transaction has more than {} operations, counting comparisons and each key in its ranges;"
    " split it, or raise Settings.operations_per_command_max on every peer",
    "the ranges of the transaction": "the transaction's ranges contain too many keys: counting each key, it has more"
    " than {} operations; use smaller ranges, or raise Settings.operations_per_command_max on every peer",
    "the transaction reads": "the transaction reads more than {:,} bytes; read fewer keys, or read them outside the"
    " transaction",
}
"""Maps a phrase in a stored result to the message for the application, which takes the same numbers in the same order.

Replicas hash the stored text, so it never changes. The etcd gateway recognizes a full map by the prefix "the map ".
"""


def refusal(result: bytes) -> ReplikvError:
    """Return the exception to raise for a command that the state machine rejected.

    Whether a command is rejected depends on the state it is applied to, so this cannot be checked before proposing it.
    """
    error, stored = _ERRORS.get(result[0], EncodingError), result[1:].decode(errors="replace")
    if issubclass(error, QuotaExceededError):
        for phrase, message in _QUOTA_MESSAGES.items():
            if phrase in stored:
                return error(message.format(*(int(word) for word in stored.split() if word.isdecimal())))
    return error(stored)


def unwrap(result: bytes) -> bytes:
    """Return a command's result without its status, or raise its :func:`refusal`."""
    if result[0]:
        raise refusal(result)
    return result[1:]
