"""Recognizes settings from the map alone, for a client that cannot ask the processes that have bound them."""

import itertools
from collections.abc import Collection, Iterator
from typing import Any

from replikv.control.client import ControlClient
from replikv.errors import SchemaError
from replikv.live_settings.declarations import prefixes_of
from replikv.live_settings.history import setting_of
from replikv.live_settings.temporary import refusal_message
from replikv.machine.reserved_keys import DECLARATIONS_PREFIX, HISTORY_PREFIX, RESERVED_PREFIX

__all__ = ["check_may_expire", "known_settings"]


def known_settings(peer: ControlClient, keys: Collection[str]) -> list[str]:
    """Return the keys that a class would validate, according to the peer's replica.

    Those are the keys under a declared prefix, and those with a history, which is the only trace that 0.7.0 leaves.
    """
    if not (keys := [key for key in keys if RESERVED_PREFIX not in key]):
        return []
    common, last = min(keys), max(keys)
    while not last.startswith(common):
        common = common[:-1]
    ranges: list[dict[str, str]] = [{"prefix": DECLARATIONS_PREFIX + common}]
    ranges += ({"start": (name := DECLARATIONS_PREFIX + each), "stop": name + "\0"} for each in prefixes_of(common))
    declared = {name.removeprefix(DECLARATIONS_PREFIX) for each in ranges for name in _keys(peer, **each)}
    recorded = set(map(setting_of, _keys(peer, prefix=HISTORY_PREFIX + common)))
    return [key for key in keys if key in recorded or not declared.isdisjoint(prefixes_of(key))]


def check_may_expire(peer: ControlClient, permanent: Collection[str]) -> None:
    """Raise SchemaError if one of these keys, which have permanent values and are to get a TTL, is a known setting."""
    if settings := known_settings(peer, permanent):
        raise SchemaError(refusal_message(key := min(settings)), key, "", None)


def _keys(peer: ControlClient, **selection: Any) -> Iterator[str]:
    pages = peer.items("list", values=False, local=True, **selection)
    return (entry["key"] for entry in itertools.chain.from_iterable(pages))
