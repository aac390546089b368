"""Moves the counters of a running cluster to an export's values, while the application may be incrementing them.

Invariant: a counter only moves away from zero, and is set only at the revision at which that was checked. One
that changes too often for that is incremented by the difference instead.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from replikv.cli.importing.listing import entries_of
from replikv.control.client import ControlClient
from replikv.errors import ConfigurationError, ReplikvError
from replikv.machine.json_values import from_json, to_json

__all__ = ["advance_counters", "advances", "counter_label"]

CONFLICTS_MAX: Final = 3
"""How often to try to set a counter that the application keeps incrementing."""

_COUNTER: Final = re.compile(r"(.*)(?<![A-Za-z])counters/([^/]+)", re.DOTALL)
"""The key of a ``Counter``, with its scope and its name as groups."""


def counter_label(key: str) -> str | None:
    """Describe the ``Counter`` that would be stored under a key, if any."""
    if "counters/" not in key or (match := _COUNTER.fullmatch(key)) is None:
        return None
    scope, name = match.groups()
    return f"counter {name!r}" + (f" in scope {scope!r}" if scope else "")


def advances(current: Any, number: int) -> bool:
    """Return whether a counter can be set to this number without handing out any number again."""
    return type(current) is not int or 0 <= current < number or number < current <= 0


def advance_counters(peer: ControlClient, numbers: Mapping[str, int], batches: Iterable[Sequence[str]]) -> None:
    """Set each counter to its number, unless it has got there in the meantime. Raise ReplikvError."""
    for keys in batches:
        if _try_to_advance(peer, numbers, keys):
            continue
        if middle := len(keys) // 2:  # isolate the busy counters
            advance_counters(peer, numbers, (keys[:middle], keys[middle:]))
        elif not any(_try_to_advance(peer, numbers, keys) for _ in range(CONFLICTS_MAX)):
            _increment(peer, keys[0], numbers[keys[0]])


def _increment(peer: ControlClient, key: str, number: int) -> None:
    entry = peer.call("get", key=key)
    if type(current := from_json(entry["value"]) if entry else 0) is int and advances(current, number):
        try:
            peer.call("increment", key=key, by=to_json(number - current))
        except ConfigurationError as exc:  # the peer runs 0.7.0
            raise ReplikvError(f"{key!r} keeps changing, so stop the processes that increment it") from exc


def _try_to_advance(peer: ControlClient, numbers: Mapping[str, int], keys: Sequence[str]) -> bool:
    revisions = dict.fromkeys(keys, 0)
    for entry in entries_of(peer, set(keys)):
        if advances(from_json(entry["value"]), numbers[entry["key"]]):
            revisions[entry["key"]] = entry["mod_revision"]
        else:
            del revisions[entry["key"]]
    values = {key: to_json(numbers[key]) for key in revisions}
    return not values or peer.call("update", values=values, revisions=revisions) is not None
