"""Finds the stored values that a settings class rejects or ignores.

A running process and ``replikv check`` both get their findings from here, so their verdicts cannot differ.
"""

import contextlib
import difflib
import itertools
from collections.abc import Iterator
from typing import Any, Final, Literal, NamedTuple

from replikv.introspection.annotations import extra_items_of
from replikv.introspection.conversion import convert, may_be_structured, structured
from replikv.introspection.fields import MISSING, InvalidValueError
from replikv.live_settings.binding import Refusal
from replikv.live_settings.effective import EffectiveValues
from replikv.live_settings.index import BindingIndex
from replikv.live_settings.objects import FIELDS_SET, attributes_of, copied, same
from replikv.live_settings.stored import Stored
from replikv.live_settings.unknown_entries import UnknownEntry
from replikv.machine.reserved_keys import RESERVED_PREFIX
from replikv.machine.values import decode_value

__all__ = ["Finding", "unknown_key", "value_findings"]

ENTRIES_MAX: Final = 32
"""How many distinct unknown names are examined in a value."""

SAMPLES_MAX: Final = 4
"""How many rows, each with a different set of entries, are tried for one name."""

SMALL_BYTES_MAX: Final = 32 * 1024
"""The size up to which a whole value is validated again for each of its unknown names, if necessary."""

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
        if (value := effective.used(key)) and value.result_of(may_be_structured):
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
    binding, used = effective.binding, effective.used(key)
    assert used is not None
    # This runs the application's code on values that nobody has stored, and a notice is not worth the peer's failure.
    with contextlib.suppress(Exception):
        entries = (entry for entry in binding.fields[key].unknown_entries(value) if not entry.is_extra)
        dropped = list(itertools.filterfalse(_is_read, itertools.islice(entries, ENTRIES_MAX)))
        if dropped and _are_read_above(effective, key, dropped):
            is_worth_it = len(dropped) > 1 and len(used.data) <= SMALL_BYTES_MAX
            dropped = [entry for entry in dropped if is_worth_it and not _are_read_above(effective, key, [entry])]
        return list(dict.fromkeys(_reason(entry, is_hidden=binding.is_hidden(key)) for entry in dropped))
    return []


def _are_read_above(effective: EffectiveValues, key: str, entries: list[UnknownEntry]) -> bool:
    """Like :func:`_is_read`, but for the validators of the enclosing fields, so this validates the whole value."""
    binding, used = effective.binding, effective.used(key)
    assert used is not None
    places = {(entry.path, entry.name) for entry in entries}

    def result(*, is_removed: bool) -> Any:
        value = structured(decode_value(used.data))
        for entry in list(binding.fields[key].unknown_entries(value)):
            if (entry.path, entry.name) in places:
                for row in entry.rows if is_removed else entry.rows[:1]:
                    row.pop(entry.name, None)  # several members of a union may yield the same row
                    row.update({} if is_removed else {entry.name: _PROBE})
        made = effective.made_with({key: Stored(used.data, value)})
        return MISSING if isinstance(made, Refusal) else binding.value_at(binding.paths[key], made.settings)

    current = binding.value_at(binding.paths[key], effective.made.settings)
    if (probed := result(is_removed=False)) is MISSING:
        return True
    if same(probed, current):
        return not same(result(is_removed=True), current)
    # If a default such as a new ID differs in every result, the comparison shows nothing.
    return same(probed, result(is_removed=False)) or _PROBE in repr(probed)


def _is_read(entry: UnknownEntry) -> bool:
    """Return whether a class reads an entry that it does not declare, as a validator that renames a field does.

    It does if a row gives another result without the entry, or with another value in it.
    """
    if extra_items_of(entry.kind) is not None:  # msgspec has dropped it, although ``convert`` would keep it
        return False

    def fields(row: dict[Any, Any]) -> dict[str, Any] | None:
        try:
            made = convert(entry.kind, copied(row))
        except InvalidValueError, SystemExit:  # a validator may call sys.exit for a value that it rejects
            return None
        return made if isinstance(made, dict) else attributes_of(made)

    for row in itertools.islice({frozenset(row): row for row in entry.rows}.values(), SAMPLES_MAX):
        if (result := fields(row)) is None or (again := fields(row)) is None:
            continue
        stable = [name for name in result.keys() - {FIELDS_SET} if same(result[name], again.get(name))]
        for other in {name: item for name, item in row.items() if name != entry.name}, row | {entry.name: _PROBE}:
            if (changed := fields(other)) is None or not all(same(result[n], changed.get(n)) for n in stable):
                return True
    return False


def _reason(entry: UnknownEntry, *, is_hidden: bool) -> str:
    subject = "the items have" if entry.is_in_item else "the value's class has"
    if is_hidden:
        return f"{subject} no field for one of the stored entries"
    return f"{subject} no field {'.'.join((*entry.path, str(entry.name)))!r:.100}"
