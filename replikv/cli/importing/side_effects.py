"""Warnings about changes that are easy to overlook when a file is imported into a running cluster."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

from replikv.cli.importing.bound_fields import BoundFields
from replikv.cli.importing.running import Difference
from replikv.control.client import ControlClient
from replikv.machine.values import decode_value

__all__ = ["changed_lifetimes", "overridden_entries", "rewound_counters"]

EXAMPLES_MAX: Final = 5

_COUNTER: Final = re.compile(r"(?<![A-Za-z])counters/[^/]+\Z")


def rewound_counters(difference: Difference, items: Mapping[str, bytes]) -> Iterator[str]:
    """Yield a warning for each counter that moves toward zero.

    A counter is still imported, because it looks like any other integer that an operator may want back.
    """
    for key, now in difference.changed.items():
        if type(now) is int and _COUNTER.search(key):
            then = decode_value(items[key])
            if type(then) is int and abs(then) < abs(now) < 2**64:
                yield (
                    f"{key} goes back from {now} to {then}; if it hands out unique numbers, they will repeat unless"
                    f" you increment it by {now - then}"
                )


def changed_lifetimes(difference: Difference, ttls_ms: Mapping[str, int]) -> Iterator[str]:
    """Yield warnings about the existing keys that stop or start expiring."""
    if keys := difference.leased.intersection(difference.changed).difference(ttls_ms):
        yield f"these keys lose their TTL or lease, because they are permanent in the file: {_examples(keys)}"
    if keys := (difference.changed.keys() & ttls_ms.keys()) - difference.leased:
        yield f"these permanent keys will expire, because they have a TTL in the file: {_examples(keys)}"


def overridden_entries(
    peer: ControlClient, fields: BoundFields, difference: Difference, items: Mapping[str, bytes], *, is_flattened: bool
) -> Iterator[str]:
    """Yield a warning for each field's own key that takes precedence over a union's new value.

    In a flattened file, the user does not choose the keys, so those that are merely added to the value count too.
    """
    for key, value in fields.whole_unions(items):
        for own in sorted(each for each in fields.keys if each.startswith(f"{key}/")):
            if own in (difference.deleted or ()) or not peer.call("get", key=own):
                continue
            if own.removeprefix(f"{key}/") in value:
                yield f"{own} overrides that field in {key}; delete it to use the file's value"
            elif is_flattened and own not in items:
                yield f"{own} is still set, and may select another type for {key}; delete it unless you need it"


def _examples(keys: set[str]) -> str:
    more = f" and {len(keys) - EXAMPLES_MAX} more" if len(keys) > EXAMPLES_MAX else ""
    return ", ".join(sorted(keys)[:EXAMPLES_MAX]) + more
