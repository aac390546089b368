"""Reads many keys from a running cluster with few requests."""

import itertools
from collections.abc import Collection, Iterator
from typing import Any

from replikv.control.client import ControlClient
from replikv.machine.reserved_keys import RESERVED_PREFIX

__all__ = ["entries_of"]


def entries_of(peer: ControlClient, keys: Collection[str]) -> Iterator[dict[str, Any]]:
    """Yield the latest entry of each of these keys that exists."""
    # A range includes internal keys only if it starts among them.
    for _, group in itertools.groupby(sorted(keys), lambda key: key.startswith(RESERVED_PREFIX)):
        span = list(group)
        pages = peer.items("list", start=span[0], stop=span[-1] + "\0")
        yield from (entry for entry in itertools.chain.from_iterable(pages) if entry["key"] in keys)
