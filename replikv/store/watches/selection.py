"""Selects the keys and the kinds of change that a watch reports."""

from collections.abc import Iterable, Set
from dataclasses import dataclass
from typing import Final

from replikv.errors import ConfigurationError
from replikv.machine.ranges import KeyRange
from replikv.machine.record import Record, is_live, lease_of
from replikv.machine.reserved_keys import RESERVED_PREFIX, hides_reserved
from replikv.store.arguments import check_text
from replikv.store.change import Kind

__all__ = ["Selection", "check_kinds", "kind_of", "select"]

_KINDS: Final = frozenset({"put", "delete", "expire"})


@dataclass(frozen=True, slots=True)
class Selection:
    """The keys and the kinds of change that a watch selects. Keys are full keys, including the scope."""

    key: str | None
    """The key, if the watch selects a single key; otherwise None."""
    prefix: str | None
    """The prefix, if the watch selects by prefix alone; otherwise None."""
    keys: KeyRange
    """The selected keys as a range. This is always set, whether the watch selects a key, a prefix or a range."""
    kinds: Set[str] | None = None
    """The selected kinds of change, or None for all kinds."""
    internal: bool = False
    """Whether to include internal keys that the range does not name. The chaos tests need the complete history."""

    def __contains__(self, key: str) -> bool:
        return key in self.keys and (
            not key.startswith(RESERVED_PREFIX) or self.internal or not hides_reserved(self.keys)
        )

    def matches_kind(self, record: Record) -> bool:
        """Return whether the change that produced this record is of a selected kind."""
        return self.kinds is None or kind_of(record) in self.kinds

    def __str__(self) -> str:
        if self.key is not None:
            return f"the key {self.key!r}"
        if self.prefix is not None:
            return f"the prefix {self.prefix!r}"
        return f"the keys starting at {self.keys.start!r}" + (
            "" if self.keys.stop is None else f" and below {self.keys.stop!r}"
        )


def select(
    scope: str, prefix: str, key: str | None, start: str | None, stop: str | None, kinds: Iterable[Kind] | None
) -> Selection:
    """Build a selection from a watch's arguments. Raise EncodingError or ConfigurationError if they are invalid."""
    wanted = check_kinds(kinds)
    if key is not None:
        if prefix or start is not None or stop is not None:
            raise ConfigurationError(f"key={key!r} selects a single key: omit prefix, start and stop")
        key = scope + check_text("key", key)
        return Selection(key, None, KeyRange(key, key + "\0"), wanted)  # no string sorts between these bounds
    prefix = scope + check_text("prefix", prefix)
    if start is None and stop is None:
        return Selection(None, prefix, KeyRange(prefix=prefix), wanted)
    first = "" if start is None else scope + check_text("start", start)
    end = None if stop is None else scope + check_text("stop", stop)
    return Selection(None, None, KeyRange(first, end, prefix), wanted)


def check_kinds(kinds: Iterable[str] | None) -> frozenset[str] | None:
    """Return ``kinds`` as a frozenset, or None. Raise ConfigurationError unless it is a collection of change kinds."""
    if kinds is None:
        return None
    try:
        found = frozenset(() if isinstance(kinds, str) else kinds)
    except TypeError:  # not iterable, or not hashable
        found = frozenset()
    if not found or not found <= _KINDS:
        raise ConfigurationError(
            f'kinds must be a non-empty set of "put", "delete" and "expire", like {{"put"}}, not {kinds!r};'
            " for progress notifications, pass progress=True"
        )
    return found


def kind_of(record: Record) -> Kind:
    """Return the kind of change that produced this record. This reads only the header, so it takes constant time."""
    return "put" if is_live(record) else "expire" if lease_of(record) else "delete"
