"""Keeps an import from splitting the records of a typed map into a key for each field.

The peer does not know which prefixes have a typed map, so a record is recognized by its integer ``schema-version``.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Collection

from replikv.cli.importing.bound_fields import parents_of
from replikv.cli.importing.document import SEPARATOR, is_versioned
from replikv.cli.importing.running import entries_of
from replikv.control.client import ControlClient
from replikv.errors import EncodingError
from replikv.store.typed.schema import VERSION_ENTRY

__all__ = ["StoredRecords"]


class StoredRecords:
    """The typed maps' records under a prefix of a running cluster."""

    def __init__(self, peer: ControlClient, prefix: str) -> None:
        self._peer, self._prefix = peer, prefix

    @functools.cached_property
    def _keys(self) -> set[str]:
        pages = self._peer.items("list", prefix=self._prefix, values=False)
        return {entry["key"] for entry in itertools.chain.from_iterable(pages)}

    def is_record(self, key: str) -> bool:
        """Return whether a file's versioned mapping is a record, rather than a section that is stored flattened."""
        return key in self._keys or key + SEPARATOR + VERSION_ENTRY not in self._keys

    def check_not_split(self, new: Collection[str], in_file: Collection[str]) -> None:
        """Raise EncodingError if a new key is a field of a stored record, whose mapping in the file has no version."""
        fields: dict[str, set[str]] = {}
        for key in new:
            for parent in parents_of(key):
                if len(parent) > len(self._prefix) and parent not in in_file:
                    fields.setdefault(parent, set()).add(key[len(parent) + 1 :].partition(SEPARATOR)[0])
        for entry in entries_of(self._peer, fields):
            key, record = entry["key"], entry["value"]
            if is_versioned(record) and not fields[key].isdisjoint(record):
                raise EncodingError(
                    f"{key} is a record of a typed map, which the import would split into a key for each field; give"
                    f" each record in the file its {VERSION_ENTRY!r} (this one has {record[VERSION_ENTRY]}), or add"
                    " --no-flatten to store the mappings as they are"
                )
