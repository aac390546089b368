"""Decides which of the stored values take effect, if the settings class rejects some of them."""

from __future__ import annotations

import contextlib
import sys
from typing import Any, Final

from replikv.errors import EncodingError, SchemaError
from replikv.machine.keyspace import Keyspace
from replikv.machine.record import unpack_record
from replikv.machine.values import decode_value, encode_value
from replikv.store.bound.binding import Binding, Values
from replikv.store.bound.objects import same
from replikv.store.bound.templates import Version

__all__ = ["LAST_VALID_PREFIX", "EffectiveValues"]

LAST_VALID_PREFIX: Final = "_replikv/last-right/"
"""The key prefix for saved copies. While a key holds an invalid value, a copy of its last valid value is kept under
this prefix (see ``copies.py``)."""

VERSIONS_MAX: Final = 32
"""The number of recent versions of a key that are searched for its last valid value."""


class EffectiveValues:
    """The values that are in effect for a binding, according to one replica.

    Normally these are the stored values. If the settings class rejects them, the retained changes are replayed in
    order, and each change that the class accepts takes effect. A process that starts later therefore arrives at the
    same values as the processes that saw the changes happen.
    """

    def __init__(self, binding: Binding) -> None:
        self.binding = binding
        self._stored: Values = {}
        self._used: Values = {}
        self.made = binding.first
        """The version of the settings object that holds the effective values."""
        self.refused: dict[str, str] = {}
        """The keys whose latest write or deletion did not take effect, each mapped to the reason."""

    def resume_from(self, other: EffectiveValues) -> None:
        """Start from the values that are in effect on another replica, so that they are not validated again."""
        self._used, self.made = other._used, other.made

    def read(self, keyspace: Keyspace) -> None:
        """Load the replica's values, skipping any that are invalid."""
        self._stored = {key: keyspace.get_value(key) for key in self.binding.paths}
        if self._apply(self._stored) is not None:
            wanted: Values = {}
            for changes in [*self._history(keyspace), self._stored]:
                wanted = {**wanted, **changes}
                self._apply_valid(wanted)
                self._apply_valid(changes)
                for key, data in wanted.items():
                    self._apply({key: data})
        errors = {key: self._apply({key: data}) for key, data in self._differences(self._stored).items()}
        self.refused = {key: str(error) for key, error in errors.items() if error is not None}

    def used(self, key: str) -> bytes | None:
        """Return the value in effect for the key, or None if the field is not using a value from the replicated map."""
        return self._used.get(key)

    def check(self, changes: Values) -> None:
        """Raise SchemaError unless these changes would take effect, and as their author meant them."""
        plain = {key: decode_value(data) for key, data in changes.items() if data is not None}
        for key, value in plain.items():
            if (error := self.binding.unknown_in(key, value)) is not None:
                raise error
        made = self._made_with(changes)
        for key, value in plain.items():
            if changes[key] != self._used.get(key) and (reason := self.binding.misreading(key, value, made, self.made)):
                field = ".".join(self.binding.paths[key])
                raise SchemaError(f"{key}: {reason}", key, field, self.binding.masked(key, value))

    def _made_with(self, changes: Values) -> Version:
        if self.refused:
            with contextlib.suppress(SchemaError):  # previously rejected values may be valid after these changes
                return self.binding.make(self._stored, changes, self.made)
        return self.binding.make(self._used, changes, self.made)

    def text_of(self, key: str, value: Any) -> str | None:
        """Return a text that the class would convert to this list or dict for a field, or None if none is known."""
        one, stored = self.binding.fields[key], self._used.get(key)
        joined = [separator.join(map(str, value)) for separator in ",; \n|:"]
        for text in [stored and decode_value(stored), one.field.default, *joined]:
            with contextlib.suppress(SchemaError, EncodingError):
                if isinstance(text, str):
                    made = self.binding.make(self._used, {key: encode_value(text, sys.maxsize)}, self.made)
                    if same(self.binding.value_at(one.path, made.settings), value):
                        return text
        return None

    def _differences(self, values: Values) -> dict[str, bytes | None]:
        return {key: data for key, data in values.items() if data != self._used.get(key)}

    def _apply(self, values: Values) -> SchemaError | None:
        """Apply all the values together, or apply none and return the validation error."""
        if differences := self._differences(values):
            try:
                self.made = self.binding.make(self._used, differences, self.made)
            except SchemaError as exc:
                return exc
            self._used = {**self._used, **differences}
        return None

    def _apply_valid(self, values: Values) -> None:
        """Apply the values together, leaving out those that the class reports as invalid."""
        differences = self._differences(values)
        while (error := self._apply(differences)) is not None and error.field:
            del differences[error.key]

    def _history(self, keyspace: Keyspace) -> list[Values]:
        """Return the changes in the key history that are newer than the values now in effect, grouped by revision.

        If a key's history does not go back far enough, the saved copy of its last valid value is used as well.
        """
        revisions: dict[int, dict[str, bytes | None]] = {}
        for key in self.binding.paths:
            for record in keyspace.versions(key, VERSIONS_MAX):
                data, _, revision, _, _ = unpack_record(record)
                if key in self._used and data == self._used[key]:
                    break
                revisions.setdefault(revision, {})[key] = data
            else:
                if (copy := keyspace.get_value(LAST_VALID_PREFIX + key)) is not None:
                    revisions.setdefault(0, {})[key] = copy
        return [revisions[revision] for revision in sorted(revisions)]
