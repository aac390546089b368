"""Prepares large values for display in a thread, so that the peer keeps sending heartbeats and renewing leases."""

from collections.abc import Callable, Mapping
from typing import Any, Final

import trio

from replikv.introspection.fields import library_of
from replikv.live_settings.objects import attributes_of
from replikv.process.threads import run_in_thread

__all__ = ["is_large", "render"]


ITEMS_MAX: Final = 2000
"""The number of items that can be masked in a few milliseconds."""

ITEM_CHARACTERS: Final = 16
"""The length of text that counts as an item, since a text may contain JSON."""

_limiter: Final = trio.lowlevel.RunVar[trio.CapacityLimiter]("rendering")


def is_large(value: Any) -> bool:
    """Return whether a value has too many items to be rendered in the event loop."""
    pending, room = [value], ITEMS_MAX
    while pending and room >= 0:
        item = pending.pop()
        if library_of(type(item)) or hasattr(type(item), "__pydantic_root_model__"):
            item = attributes_of(item)
        if isinstance(item, str | bytes):
            room -= len(item) // ITEM_CHARACTERS
        elif isinstance(item, Mapping | list | tuple | set | frozenset) and (room := room - len(item)) >= 0:
            pending += item.values() if isinstance(item, Mapping) else item
    return room < 0


async def render[T](function: Callable[[], T], *, in_thread: bool) -> T:
    """Call a function that does not use the replica. There is one thread, since more would compete for the GIL."""
    if not in_thread:
        return function()
    _limiter.set(limiter := _limiter.get(trio.CapacityLimiter(1)))
    return await run_in_thread(function, limiter=limiter)
