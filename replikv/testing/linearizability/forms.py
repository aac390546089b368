"""Hashable representations of JSON values, one for each of the model's two notions of equality."""

import json
from collections.abc import Hashable
from typing import Any, Final

from replikv.store.entry import ABSENT

__all__ = ["loose_form", "strict_form"]

_SCALARS: Final = frozenset({str, int, float, bool, type(None)})


def strict_form(value: Any) -> Hashable:
    """Return a hashable form that compares equal only for identical JSON values.

    1, 1.0 and true are all distinct, and a tuple is treated as a list.

    Raises ValueError if the value is not valid JSON. This includes NaN, which does not even equal itself.
    """
    kind: Any = type(value)
    if kind in _SCALARS and value == value:  # false for NaN
        return (kind, value)
    if value is ABSENT:
        form: Hashable = value
        return form
    try:
        return (list, json.dumps(value, sort_keys=True, allow_nan=False))
    except (TypeError, ValueError) as exc:
        raise ValueError(f"{value!r:.100} is not a JSON value: {exc}") from exc


def loose_form(value: Any) -> Hashable:
    """Return a hashable form that follows Python equality (1 == 1.0 == True), including inside lists and dicts."""
    if isinstance(value, list | tuple):
        return (list, tuple(loose_form(item) for item in value))
    if isinstance(value, dict | frozendict):
        return (dict, frozenset((key, loose_form(item)) for key, item in value.items()))
    form: Hashable = value
    return form
