"""Finds the stored values that a settings class rejects or ignores.

A running process and ``replikv check`` both get their findings from here, so their verdicts cannot differ.
"""

from __future__ import annotations

import contextlib
import difflib
import itertools
from collections.abc import Iterator, Sequence
from typing import Any, Final, Literal, NamedTuple

from replikv.machine.reserved_keys import RESERVED_PREFIX
from replikv.machine.values import decode_value
from replikv.store.bound.binding import Refusal
from replikv.store.bound.conversion import structured
from replikv.store.bound.effective import EffectiveValues
from replikv.store.bound.fields import MISSING
from replikv.store.bound.index import BindingIndex
from replikv.store.bound.objects import same
from replikv.store.bound.stored import Stored
from replikv.store.bound.unknown_entries import UnknownEntry, unknown_entries

__all__ = ["Finding", "unknown_key", "value_findings"]

ENTRIES_MAX: Final = 10
"""How many distinct unknown names are examined in a value. Each may take a validation of the whole value."""

_PROBE: Final = "replikv probe"


class Finding(NamedTuple):
    """A stored value, or a part of one, that is not in effect."""

    kind: Literal["rejected", "computed", "unknown entry", "dropped entry"]
    """A write with an unknown entry is refused. A dropped entry is unknown too, but its class's library allows that."""
    key: str
    reason: str
    """A message that starts with the key, and contains none of the class's secrets."""


def value_findings(effective: EffectiveValues) -> Iterator[Finding]:
    """Yield the findings for the keys of a binding's live fields."""
    binding = effective.binding
    for key, reason in effective.refused.items():
        yield Finding("rejected", key, reason)
    for key in binding.overwritten(effective.made):
        yield Finding("computed", key, f"{key}: {binding.name} computes this field, so the stored value has no effect")
    for key in binding.paths:
        if value := effective.used(key):
            if unknown := value.result_of(binding.unknown_in, key):
                yield Finding("unknown entry", key, f"{key}: {unknown[0]}")
            else:
                for reason in value.result_of(_dropped_entries, effective, key):
                    yield Finding("dropped entry", key, f"{key}: {reason}")


def unknown_key(index: BindingIndex, key: str) -> str | None:
    """Return an error message if the key is under a bound prefix but matches no live field, or None."""
    if key in index.fields or RESERVED_PREFIX in key or not (bindings := index.above(key)):
        return None
    binding = max(bindings, key=lambda each: len(each.prefix))
    if binding.spellings.get(key.lower(), key) in binding.fields.keys() - binding.paths.keys():
        return f"{key}: this field of {binding.name} is not live; to change it at run time, add it to bind's fields"
    names = [each.removeprefix(binding.prefix) for each in binding.paths]
    name = binding.spellings.get(key.lower(), key).removeprefix(binding.prefix)
    nearest = difflib.get_close_matches(name[:100], names, n=1, cutoff=0)
    hint = f"; the closest match is {binding.prefix}{nearest[0]}" if nearest else ""
    return f"{key:.200}: {binding.name} has no such field{hint}"


def _dropped_entries(effective: EffectiveValues, key: str, value: Any) -> list[str]:
    """Return a reason for each entry in the value in effect that the class does not read."""
    with contextlib.suppress(RecursionError):
        entries = _suspects(effective, key, value)
        every = range(len(entries))
        if entries and _are_read(effective, key, every):
            entries = [entries[at] for at in every if len(entries) > 1 and not _are_read(effective, key, [at])]
        return list(dict.fromkeys(_reason(entry, is_hidden=effective.binding.is_hidden(key)) for entry in entries))
    return []


def _suspects(effective: EffectiveValues, key: str, value: Any) -> list[UnknownEntry]:
    entries = unknown_entries(effective.binding.fields[key].types, value)
    return list(itertools.islice((entry for entry in entries if not entry.is_extra), ENTRIES_MAX))


def _are_read(effective: EffectiveValues, key: str, positions: Sequence[int]) -> bool:
    """Return whether the class reads any of these suspects, as an alias or a validator that renames a field does.

    It does if other values in those entries are rejected, or give another result.
    """
    binding, used = effective.binding, effective.used(key)
    assert used is not None

    def probed() -> Any:
        value = structured(decode_value(used.data))
        entries = _suspects(effective, key, value)
        for at in positions:
            entries[at].row[entries[at].name] = _PROBE
        made = effective.made_with({key: Stored(used.data, value)})
        return MISSING if isinstance(made, Refusal) else binding.value_at(binding.paths[key], made.settings)

    if (result := probed()) is MISSING:
        return True
    if same(result, binding.value_at(binding.paths[key], effective.made.settings)):
        return False
    # A default such as a new ID differs in every result, and then the comparison shows nothing.
    return same(result, probed()) or _PROBE in repr(result)


def _reason(entry: UnknownEntry, *, is_hidden: bool) -> str:
    subject = "the items have" if entry.is_in_item else "the value's class has"
    if is_hidden:
        return f"{subject} no field for one of the stored entries"
    return f"{subject} no field {'.'.join((*entry.path, str(entry.name)))!r:.100}"
