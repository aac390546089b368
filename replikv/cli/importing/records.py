"""Keeps an import from splitting the records of a typed map into a key for each field.

The peer does not know which prefixes have a typed map, so a record is recognized by its integer ``schema-version``.
"""

import bisect
import functools
import itertools
from collections.abc import Collection, Iterator
from typing import Final

from replikv.cli.importing.bound_fields import parents_of
from replikv.cli.importing.document import SEPARATOR, is_versioned
from replikv.cli.importing.listing import entries_of
from replikv.cli.importing.side_effects import examples
from replikv.control.client import ControlClient
from replikv.errors import EncodingError
from replikv.store.typed.schema import VERSION_ENTRY

__all__ = ["StoredRecords"]

GETS_MAX: Final = 200
"""How many keys are read one at a time, rather than as a range."""


class StoredRecords:
    """The typed maps' records under a prefix of a running cluster, or of a new one if there is no peer."""

    def __init__(self, peer: ControlClient | None, prefix: str, *, is_pruning: bool = False) -> None:
        self._peer, self._prefix, self._is_pruning = peer, prefix, is_pruning
        self._verdicts: dict[str, bool] = {}
        self._doubtful: set[str] = set()

    @functools.cached_property
    def _keys(self) -> list[str]:
        """The stored keys under the prefix, in order."""
        pages = self._peer.items("list", prefix=self._prefix, values=False) if self._peer else ()
        return sorted(entry["key"] for entry in itertools.chain.from_iterable(pages))

    def is_record(self, key: str) -> bool:
        """Return whether a file's versioned mapping is a record, rather than an ordinary section with that entry.

        A plain import flattens ordinary sections, so it keeps a mapping whole only next to a stored record.
        """
        at, below = (bisect.bisect_left(self._keys, each) for each in (key, key + SEPARATOR))
        if self._keys[at : at + 1] == [key] and self._holds_record(key):
            return True
        if any(each.startswith(key + SEPARATOR) for each in self._keys[below : below + 1]):
            return False
        parent = key.rpartition(SEPARATOR)[0]
        neighbours = [each for each in self._keys[max(at - 1, 0) : at + 2] if each.rpartition(SEPARATOR)[0] == parent]
        if any(map(self._holds_record, neighbours)):
            return True
        self._doubtful.add(key)
        return self._is_pruning

    def _holds_record(self, key: str) -> bool:
        if key not in self._verdicts:
            entry = self._peer.call("get", key=key) if self._peer else None
            self._verdicts[key] = entry is not None and is_versioned(entry["value"])
        return self._verdicts[key]

    def notes(self) -> Iterator[str]:
        """Yield a note if the file has mappings that may be either records or ordinary sections."""
        if self._doubtful and self._is_pruning:
            yield (
                f"{examples(self._doubtful)}: each is stored as one key, because its {VERSION_ENTRY!r} suggests a"
                " typed map's record; to give each entry its own key, delete that key, and import once without --prune"
            )
        elif self._doubtful:
            yield (
                f"{examples(self._doubtful)}: each entry gets its own key; if these are records of a typed map, delete"
                " those keys, and import with --no-flatten"
            )

    def check_not_split(self, new: Collection[str], in_file: Collection[str]) -> None:
        """Raise EncodingError if a new key is a field of a stored record, whose mapping in the file has no version."""
        assert self._peer is not None
        fields: dict[str, set[str]] = {}
        for key in new:
            for parent in parents_of(key):
                if len(parent) > len(self._prefix) and parent not in in_file:
                    fields.setdefault(parent, set()).add(key[len(parent) + 1 :].partition(SEPARATOR)[0])
        # A range from one parent to another may span most of the map.
        few = (self._peer.call("get", key=key) for key in fields)
        for entry in filter(None, few) if len(fields) <= GETS_MAX else entries_of(self._peer, fields):
            key, record = entry["key"], entry["value"]
            if is_versioned(record) and not fields[key].isdisjoint(record):
                raise EncodingError(
                    f"{key} is a record of a typed map, which the import would split into a key for each field; give"
                    f" each record in the file its {VERSION_ENTRY!r} (this one has {record[VERSION_ENTRY]}), or add"
                    " --no-flatten to store the mappings as they are"
                )
