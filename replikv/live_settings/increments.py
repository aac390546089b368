"""The value that an increment of an unset setting starts from, which is the one that the field has."""

import sys
from typing import Any

from replikv.errors import SchemaError
from replikv.live_settings.assignments import unassigned_value
from replikv.live_settings.binding import Binding
from replikv.live_settings.effective import EffectiveValues
from replikv.live_settings.stored import Stored
from replikv.live_settings.templates import Version
from replikv.machine.values import encode_value

__all__ = ["depends_on_other_keys", "starting_value", "starts_from_zero"]


def depends_on_other_keys(binding: Binding, key: str) -> bool:
    """Return whether an unset field may get its value from a parent's key, or be computed from other fields."""
    return len(path := binding.paths[key]) > 1 or binding.is_derived(path)


def starts_from_zero(effective: EffectiveValues, key: str) -> bool:
    """Return whether an unset field is 0, as the replicas assume of a missing key."""
    binding = effective.binding
    initial = binding.fields[key].initial
    return type(initial) is int and not initial and not depends_on_other_keys(binding, key) and not effective.refused


def starting_value(effective: EffectiveValues, key: str) -> int:
    """Return the value of a field whose key is missing. Raise SchemaError if no stored int stands for that value."""
    binding, path = effective.binding, effective.binding.paths[key]
    value = unassigned_value(effective.made.settings, effective.made.expected, path)
    for length in range(1, len(path)):
        if binding.value_at(path[:length], effective.made.settings) is None:  # the write creates this object
            value = _value_with(effective, key, {binding.key_of(path[:length]): {}}, None)
            break
    if type(value) is not int and not (type(value) is float and value.is_integer()):
        reason = f"its value is {'None' if value is None else f'a {type(value).__name__}'}, not an int"
    elif _value_with(effective, key, {key: int(value)}, value) != value:
        reason = f"{binding.name} converts the numbers that are stored for it"
    else:
        return int(value)
    raise SchemaError(f"{key}: this setting is not set, and {reason}; put a value first", key, ".".join(path), None)


def _value_with(effective: EffectiveValues, key: str, changes: dict[str, Any], if_invalid: Any) -> Any:
    binding = effective.binding
    stored = {each: Stored(encode_value(one, sys.maxsize)) for each, one in changes.items() if each in binding.paths}
    made = effective.made_with(stored)
    return (
        unassigned_value(made.settings, made.expected, binding.paths[key]) if isinstance(made, Version) else if_invalid
    )
