"""Value equality for ``compare_and_set``: Python's equality, except that NaN equals NaN.

Replicas use Python's equality, under which a value containing NaN does not equal itself. That cannot change, because
all replikv releases must compare values identically. Such values are compared here instead, before the command is
proposed.
"""

import decimal
import math
from typing import Any, Final

from replikv.machine.values import equal_values

__all__ = ["equals_itself", "same_values"]

_DECIMAL_NAN: Final = decimal.Decimal("NaN")


def equals_itself(data: bytes) -> bool:
    """Return whether an encoded value compares equal to itself on a replica. This is true unless it contains NaN."""
    if b"\xf9\x7e\x00" not in data and b"NaN" not in data:  # every encoded float or Decimal NaN contains one of these
        return True
    return equal_values(data, data)


def same_values(left: Any, right: Any) -> bool:
    """Return whether two decoded values are equal, treating NaN as equal to NaN at any depth."""
    return [_with_one_nan(left)] == [_with_one_nan(right)]


def _with_one_nan(value: Any) -> Any:
    """Replace every NaN with the same object, because containers compare their items by identity first."""
    kind = type(value)
    if kind is float:
        return math.nan if math.isnan(value) else value
    if kind is decimal.Decimal:
        return _DECIMAL_NAN if value.is_nan() else value
    if kind is list or kind is tuple:
        return kind(map(_with_one_nan, value))
    if kind is dict or kind is frozendict:
        made: Any = {_with_one_nan(key): _with_one_nan(item) for key, item in value.items()}
    elif kind is set or kind is frozenset:
        made = kind(map(_with_one_nan, value))
    else:
        return value
    return made if len(made) == len(value) else value  # several NaN keys would merge into one, so keep the original
