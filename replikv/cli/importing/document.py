"""What the reader of a format returns: keys and values, and where they are in the file."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

from replikv.errors import EncodingError
from replikv.machine.commands import encode_key
from replikv.machine.values import encode_value

__all__ = ["DEPTH_MAX", "SEPARATOR", "Document", "DocumentEntry", "DocumentItems", "at_line", "flattened", "unparsable"]

SEPARATOR: Final = "/"
"""Between the names of nested objects in a key."""


DEPTH_MAX: Final = 1000
"""Nested names in a key. libyaml has the same limit. A mapping of YAML that contains itself reaches it."""


class DocumentEntry(NamedTuple):
    """A key and its value."""

    key: str
    value: Any
    location: Any
    """What ``Document.line_of`` takes."""


@dataclasses.dataclass
class Document:
    """The content of a file."""

    entries: Iterable[DocumentEntry]
    line_of: Callable[[Any], int | None]
    """The line of a place, for messages. It may search the file."""
    revision: int = 0
    leased: int = 0
    """Keys with a lease. They are not among the entries."""
    notes: list[str] = dataclasses.field(default_factory=list)
    """What the user should know about the file."""


class DocumentItems:
    """The checked entries of a document, in the form that ``replikv.offline.restore.import_items`` takes."""

    def __init__(self, document: Document, *, key_bytes_max: int, value_bytes_max: int) -> None:
        self._document = document
        self._key_bytes_max = key_bytes_max
        self._value_bytes_max = value_bytes_max
        self.revision = document.revision
        self.leased = document.leased

    def items(self) -> Iterator[tuple[str, bytes]]:
        """The keys, and their encoded values. Raises EncodingError with the line."""
        seen: set[str] = set()
        for key, value, location in self._document.entries:
            try:
                encode_key(key, self._key_bytes_max)
                if key in seen:
                    raise EncodingError("it occurs twice")
                data = encode_value(value, self._value_bytes_max)
            except EncodingError as exc:
                raise type(exc)(at_line(self._document.line_of(location), f"the key {key!r:.100}: {exc}")) from exc
            seen.add(key)
            yield key, data


def at_line(line: int | None, what: str) -> str:
    """The text of an error, with the line if it is known."""
    return what if line is None else f"line {line}: {what}"


_HINTS: Final = (
    (re.compile(r"\s*```"), "delete the lines with ```"),
    (re.compile(r".*[\u00a0\u2007\u202f]"), "there is a no-break space: write a normal one"),
    (re.compile(r".*[\u201c-\u201f]"), 'there are typographic quotes: write " instead'),
)
"""What people do not see in a line, and parsers do not name."""


def unparsable(language: str, text: str, line: int | None, reason: object) -> EncodingError:
    """The error for a text that its parser rejects."""
    # YAML often notices at the beginning of a line what is wrong in the one before.
    near = text.split("\n", line)[max(line - 2, 0) : line] if line else []
    hint = next((f"; {hint}" for pattern, hint in _HINTS if any(map(pattern.match, near))), "")
    return EncodingError(at_line(line, f"no {language}: {reason}{hint}"))


def flattened(tree: dict[str, Any], *, flatten: bool) -> Iterator[DocumentEntry]:
    """The entries of nested dicts. The place of an entry is the tuple of the names that lead to it.

    With ``flatten``, the names are joined to keys, and only an empty dict is a value. Without it, the names of the
    outermost dict are the keys.
    """
    # The names that lead to a dict, and what is left of it.
    pending: list[tuple[tuple[str, ...], Iterator[tuple[str, Any]]]] = [((), iter(tree.items()))]
    while pending:
        path, items = pending[-1]
        for name, value in items:
            here = (*path, name)
            if flatten and type(value) is dict and value:
                if len(here) > DEPTH_MAX:
                    raise EncodingError("the data is too deep")
                pending.append((here, iter(value.items())))
                break
            yield DocumentEntry(SEPARATOR.join(here), value, here)
        else:
            pending.pop()
