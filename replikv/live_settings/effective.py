"""Decides which of the stored values take effect, if the settings class rejects some of them."""

import contextlib
import sys
from collections.abc import Container, Iterator
from typing import Any, Final

from replikv.errors import EncodingError, SchemaError
from replikv.live_settings.binding import Binding, Refusal, Values
from replikv.live_settings.objects import same
from replikv.live_settings.stored import Stored, StoredValues
from replikv.live_settings.templates import Version
from replikv.machine.keyspace import Keyspace
from replikv.machine.record import Record, is_live, mod_revision_of, unpack_record, value_of
from replikv.machine.reserved_keys import LAST_VALID_PREFIX
from replikv.machine.values import encode_value

__all__ = ["EffectiveValues"]

VERSIONS_MAX: Final = 32
"""The number of recent versions of a key that are searched for its last valid value."""

REFUSALS_MAX: Final = 8
"""How many rejected combinations a replay remembers. Each keeps its decoded values in memory."""


class EffectiveValues:
    """The values that are in effect for a binding, according to one replica.

    Normally these are the stored values. If the settings class rejects them, the retained changes are replayed in
    order, and each change that the class accepts takes effect. A process that starts later therefore arrives at the
    same values as the processes that saw the changes happen.
    """

    def __init__(self, binding: Binding) -> None:
        self.binding = binding
        self._stored: dict[str, Stored | None] = dict.fromkeys(binding.paths)
        self._used: StoredValues = {}
        # The record of each key at the previous read. The changes up to that one have been replayed already.
        self._records: dict[str, Record | None] = {}
        # The revision of each key's latest put or deletion at the previous call of ``undo_assignments``.
        self._written_at: dict[str, int] | None = None
        # The result of ``_copies_of_deleted`` at the previous read.
        self._copies: StoredValues = {}
        # During a read, the changes that the class has rejected on top of the values now in effect.
        self._refusals: dict[tuple[tuple[str, Stored | None], ...], Refusal] = {}
        self.made = binding.first
        """The version of the settings object that holds the effective values."""
        self.refused: dict[str, str] = {}
        """The keys whose latest write or deletion did not take effect, each mapped to the reason."""

    def resume_from(self, other: EffectiveValues) -> None:
        """Start from the values that are in effect on another replica, so that they are not validated again."""
        self._used, self.made = other._used, other.made
        self._stored, self._records = other._stored, other._records

    def undo_assignments(self, keyspace: Keyspace, bound: Container[int]) -> None:
        """Make the writes since the previous call override the application's assignments. Call this before a read.

        A write is recognized by its revision, because its value may be the same, and a snapshot lists no changes.
        """
        earlier = self._written_at
        self._written_at = now = {
            key: mod_revision_of(one) for key in self.binding.paths for one in keyspace.versions(key, 1)
        }
        if earlier is None:  # a deletion from before the start is not a new write
            earlier = {key: revision for key, revision in now.items() if keyspace.get(key) is None}
        written = [key for key, revision in now.items() if revision != earlier.get(key)]
        written += [key for key in earlier.keys() - now.keys() if self._stored[key]]  # its deletion has been compacted
        unchanged = {key for key in written if (one := self._used.get(key)) and one.data == keyspace.get_value(key)}
        self.made = self.binding.without_assignments(self.made, written, unchanged, bound)

    def read(self, keyspace: Keyspace) -> None:
        """Load the replica's values, skipping any that are invalid."""
        earlier, before = self._records, self._stored
        self._records = {key: keyspace.get(key) for key in self.binding.paths}
        self._stored = before | {key: _value_in(one) for key, one in self._records.items() if one != earlier.get(key)}
        self._copies = {}
        if self._apply(self._stored) is not None:
            self._copies = self._copies_of_deleted(keyspace)
            wanted: StoredValues = {}
            for changes, is_new in self._history(keyspace, earlier, before):
                # The oldest change comes first, whether or not this process saw the key's earlier changes.
                kept = {key: one for key, one in wanted.items() if key not in changes or changes is self._stored}
                wanted = {**kept, **changes}
                if is_new:
                    self._apply_valid(wanted)
                    self._apply_valid(changes)
                    for key, value in self._differences(wanted).items():
                        self._apply({key: value})
        refusals = {key: self._apply({key: value}) for key, value in self._differences(self._stored).items()}
        self._refusals.clear()
        self.refused = {key: self.binding.explain(one) for key, one in refusals.items() if one is not None}
        self.binding.collected.set_rejected({key: one for key in self.refused if (one := self._stored[key])})

    def last_change(self, keyspace: Keyspace) -> int:
        """Return the revision of the latest retained put or deletion of any live field, or 0."""
        return max((mod_revision_of(one) for key in self.binding.paths for one in keyspace.versions(key, 1)), default=0)

    def has_other_copies(self, keyspace: Keyspace) -> bool:
        """Return whether the copy of a deleted key has changed in a way that calls for another read."""
        return bool(self.refused) and self._copies != self._copies_of_deleted(keyspace)

    def _copies_of_deleted(self, keyspace: Keyspace) -> StoredValues:
        return self._current_copies(keyspace, [key for key in self.binding.paths if key not in keyspace])

    def _current_copies(self, keyspace: Keyspace, keys: list[str]) -> StoredValues:
        """Return the last valid values that some process still had in effect after the latest change to any field."""
        changed = self.last_change(keyspace)
        copies = {key: keyspace.get(LAST_VALID_PREFIX + key) for key in keys}
        return {key: _value_in(copy) for key, copy in copies.items() if copy and mod_revision_of(copy) >= changed}

    def stored(self, key: str) -> Stored | None:
        """Return the key's value in the replicated map, or None if there is none."""
        return self._stored[key]

    def used(self, key: str) -> Stored | None:
        """Return the value in effect for the key, or None if the field is not using a value from the replicated map."""
        return self._used.get(key)

    def check(self, writes: Values) -> None:
        """Raise SchemaError unless these changes would take effect, and as their author meant them."""
        changes = {key: None if data is None else Stored(data) for key, data in writes.items()}
        plain = {key: one.plain for key, one in changes.items() if one is not None}
        for key, value in plain.items():
            self.binding.check_known(key, value)
        if isinstance(made := self.made_with(changes), Refusal):
            raise self.binding.error_for(made)
        for key, value in plain.items():
            if changes[key] != self._used.get(key) and (reason := self.binding.misreading(key, value, made, self.made)):
                field = ".".join(self.binding.paths[key])
                raise SchemaError(f"{key}: {reason}", key, field, self.binding.masked(key, value))

    def made_with(self, changes: StoredValues) -> Version | Refusal:
        """Return the version that these changes would lead to, without applying them."""
        # Previously rejected values may be valid after these changes.
        if self.refused.keys() - changes.keys():
            made = self.binding.make(self._stored, changes, self.made)
            if isinstance(made, Version):
                return made
        return self.binding.make(self._used, changes, self.made)

    def text_of(self, key: str, value: Any) -> str | None:
        """Return a text that the class would convert to this list or dict for a field, or None if none is known."""
        one, stored = self.binding.fields[key], self._used.get(key)
        joined = [separator.join(map(str, value)) for separator in ",; \n|:"]
        for text in [stored and stored.plain, one.field.default, *joined]:
            with contextlib.suppress(EncodingError):
                if isinstance(text, str):
                    made = self.binding.make(self._used, {key: Stored(encode_value(text, sys.maxsize))}, self.made)
                    if isinstance(made, Version) and same(self.binding.value_at(one.path, made.settings), value):
                        return text
        return None

    def _differences(self, values: StoredValues) -> dict[str, Stored | None]:
        return {key: one for key, one in values.items() if one is not (used := self._used.get(key)) and one != used}

    def _apply(self, values: StoredValues) -> Refusal | None:
        """Apply all the values together, or apply none and return the reason."""
        if differences := self._differences(values):
            attempt = tuple(differences.items())
            made = self._refusals.get(attempt) or self.binding.make(self._used, differences, self.made)
            if isinstance(made, Refusal):
                self._refusals[attempt] = made
                if len(self._refusals) > REFUSALS_MAX:
                    del self._refusals[next(iter(self._refusals))]
                return made
            self.made, self._used = made, {**self._used, **differences}
            self._refusals.clear()
        return None

    def _apply_valid(self, values: StoredValues) -> None:
        """Apply the values together, leaving out those that the class reports as invalid."""
        differences = self._differences(values)
        while (refusal := self._apply(differences)) is not None and refusal.path:
            del differences[refusal.keys[0]]

    def _history(
        self, keyspace: Keyspace, earlier: dict[str, Record | None], before: StoredValues
    ) -> Iterator[tuple[StoredValues, bool]]:
        """Yield the changes that are newer than the values now in effect, by revision, and then the stored values.

        Each comes with whether it is new since the previous read, which saw the records in ``earlier`` and the values
        in ``before``. If a key's history does not go back far enough, the saved copy of its last valid value is used.
        """
        revisions: dict[int, dict[str, Stored | None]] = {}
        new = {0}
        for key in self.binding.paths:
            is_replayed = False
            for record in keyspace.versions(key, VERSIONS_MAX):
                was_read = record == earlier.get(key)
                is_latest = record == self._records[key]
                value = before[key] if was_read else self._stored[key] if is_latest else _value_in(record)
                if key in self._used and value == self._used[key]:
                    break
                if not is_replayed:
                    revisions.setdefault(mod_revision_of(record), {})[key] = value
                    new.update(() if was_read else [mod_revision_of(record)])
                    is_replayed = was_read
            else:
                if (copy := keyspace.get_value(LAST_VALID_PREFIX + key)) is not None:
                    revisions.setdefault(0, {})[key] = Stored(copy)
        if not earlier and all(_is_retained(keyspace, *copy) for copy in revisions.get(0, {}).items()):
            revisions.pop(0, None)  # replayed before its time, a copy could make an old value of another key valid
        for revision in sorted(revisions):
            yield revisions.pop(revision), revision in new
        if copies := {**({} if earlier else self._corrections(keyspace)), **self._copies}:
            yield copies, True
        yield self._stored, True

    def _corrections(self, keyspace: Keyspace) -> StoredValues:
        """Return the copies that override the result of a first replay.

        An incomplete history may have let a rejected change through, or lack the value that made a copy valid. However,
        a copy may come from a stricter class, so it does not override a last valid value that the replay found, a
        complete history, or a result that the other copies confirm.
        """
        copies = self._current_copies(keyspace, list(self._stored))
        is_confirmed = all(key in copies and copies[key] == self.used(key) for key in self._differences(self._stored))
        is_complete = not self._copies and all(_is_retained(keyspace, *one) for one in self._stored.items() if one[1])
        if is_confirmed or is_complete:
            return {}
        return {key: copy for key, copy in copies.items() if self.used(key) in (None, self._stored[key])}


def _is_retained(keyspace: Keyspace, key: str, value: Stored | None) -> bool:
    """Return whether a key's history goes back to its creation, and includes the value."""
    records = list(keyspace.versions(key, VERSIONS_MAX))
    if value not in map(_value_in, records):
        return False
    _, created, modified, _, _ = unpack_record(records[-1])
    return created == modified


def _value_in(record: Record | None) -> Stored | None:
    return Stored(value_of(record)) if record is not None and is_live(record) else None
