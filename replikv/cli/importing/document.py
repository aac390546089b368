"""The parsed form of an imported file: its keys and values, and their locations in the file."""

import dataclasses
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

from replikv.errors import EncodingError
from replikv.machine.commands import encode_key
from replikv.machine.values import encode_value
from replikv.store.typed.schema import VERSION_ENTRY

__all__ = [
    "DEPTH_MAX",
    "SEPARATOR",
    "Document",
    "DocumentEntry",
    "DocumentItems",
    "IsOneValue",
    "StaysWhole",
    "at_line",
    "flattened",
    "is_versioned",
    "unparsable",
]

SEPARATOR: Final = "/"
"""The separator that joins the names of nested objects into a key."""


DEPTH_MAX: Final = 1000
"""The maximum nesting depth, the same as libyaml's. A YAML mapping that contains itself hits this limit."""

type IsOneValue = Callable[[str, Iterable[str]], bool]
"""Given a mapping's key and the names of its entries, returns whether it is the value of one setting."""

type StaysWhole = Callable[[str, Iterable[str], bool], bool]
"""Given a mapping's key, the names of its entries and :func:`is_versioned`, returns whether flattening stops there."""


class DocumentEntry(NamedTuple):
    """A key and its value."""

    key: str
    value: Any
    location: Any
    """The entry's location in the file, to be passed to ``Document.line_of``."""


@dataclasses.dataclass
class Document:
    """The parsed contents of a file."""

    entries: Iterable[DocumentEntry]
    line_of: Callable[[Any], int | None]
    """A function that converts an entry's location to a line number, for error messages. It may scan the file."""
    revision: int = 0
    leased: int = 0
    """The number of leased keys, which are omitted from ``entries``."""
    notes: list[str] = dataclasses.field(default_factory=list)
    """Warnings about the file to show to the user."""
    literals: Callable[[], Iterable[DocumentEntry]] = tuple
    """A function that reads the entries again, with the text of each literal that loses information when parsed."""
    has_mapping: bool = False
    """Whether the file spells out its top-level mapping, which tells ``{}`` from a blank file."""
    is_partial: bool = False
    """Whether the file says that keys are missing from it."""


class DocumentItems:
    """A document's validated entries, in the form that ``replikv.offline.restore.import_items`` expects.

    ``prefix`` is prepended to each key after validation, so errors and ``key_bytes_max`` refer to the key in the file.
    """

    def __init__(self, document: Document, prefix: str, *, key_bytes_max: int, value_bytes_max: int) -> None:
        self._document = document
        self._prefix = prefix
        self._key_bytes_max = key_bytes_max
        self._value_bytes_max = value_bytes_max
        self.revision = document.revision
        self.leased = document.leased
        self.has_mapping = document.has_mapping
        self.is_partial = document.is_partial

    def items(self) -> Iterator[tuple[str, bytes]]:
        """Yield each key with its encoded value. Raise EncodingError, with the line number, for an invalid entry."""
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
            yield self._prefix + key, data

    def literals(self) -> dict[str, Any]:
        """Return the values again, with the file's text in place of literals such as 1.10. Call ``items`` first."""
        return {self._prefix + key: value for key, value, _ in self._document.literals()}


def at_line(line: int | None, what: str) -> str:
    """Prefix an error message with its line number, if known."""
    return what if line is None else f"line {line}: {what}"


_HINTS: Final = (
    (re.compile(r"\s*```"), "delete the lines with ```"),
    (re.compile(r".*[\u00a0\u2007\u202f]"), "replace the no-break space with a regular space"),
    (re.compile(r".*[\u201c-\u201f]"), 'replace the typographic quotes with "'),
)
"""Hints for common mistakes that are hard to see and that the parser's error message does not explain."""


def unparsable(language: str, text: str, line: int | None, reason: object) -> EncodingError:
    """Build the error to raise for a file that could not be parsed."""
    # The YAML parser often reports an error one line late, at the start of the next line.
    near = text.split("\n", line)[max(line - 2, 0) : line] if line else []
    hint = next((f"; {hint}" for pattern, hint in _HINTS if any(map(pattern.match, near))), "")
    return EncodingError(at_line(line, f"invalid {language}: {reason}{hint}"))


def is_versioned(value: Any) -> bool:
    """Return whether a value has the form in which a typed map stores its records."""
    return type(value) is dict and type(value.get(VERSION_ENTRY)) is int


def flattened(tree: dict[str, Any], *, stays_whole: StaysWhole) -> Iterator[DocumentEntry]:
    """Yield the entries of nested dicts. Each entry's location is the tuple of dict keys that leads to it.

    Those dict keys are joined to form the entry's key. A dict is kept whole if it is empty or ``stays_whole``.
    """
    # A stack that holds each dict's path and its remaining items.
    pending: list[tuple[tuple[str, ...], Iterator[tuple[str, Any]]]] = [((), iter(tree.items()))]
    while pending:
        path, items = pending[-1]
        for name, value in items:
            here = (*path, name)
            if type(value) is dict and value and not stays_whole(SEPARATOR.join(here), value, is_versioned(value)):
                if len(here) > DEPTH_MAX:
                    raise EncodingError("the data is nested too deeply")
                pending.append((here, iter(value.items())))
                break
            yield DocumentEntry(SEPARATOR.join(here), value, here)
        else:
            pending.pop()
