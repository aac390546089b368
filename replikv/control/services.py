"""Listing and draining the endpoints of the service registry."""

from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from replikv.services.drains import PREFIX, EndpointKeys
from replikv.services.endpoints import is_endpoint
from replikv.store.entry import Entry
from replikv.store.store import Store

__all__ = ["drain_service", "list_services"]

SLICE_KEYS: Final = 100
"""How many keys to examine before yielding to other tasks."""


async def list_services(
    root: Store, scope: str, send: Callable[[object], Awaitable[None]], shown: Callable[[Entry], Any]
) -> None:
    """Implement the ``services`` call. ``shown`` returns an entry's value as the client may see it."""
    store = root.scoped(scope)
    endpoints, drains = store.entries("services/"), root.scoped(PREFIX + scope).entries("services/")
    for count, entry in enumerate(endpoints, 1):
        if is_endpoint(store, entry):
            await send(_names(entry) | {"metadata": shown(entry)})
        elif count % SLICE_KEYS == 0:
            await trio.lowlevel.checkpoint()
    for entry in drains:
        await send(_names(entry) | {"drained": True, "lease": entry.lease})


def _names(entry: Entry) -> dict[str, Any]:
    service, _, address = entry.key.removeprefix("services/").partition("/")
    return {"service": service, "address": address}


async def drain_service(keys: EndpointKeys, ttl_s: float | None) -> dict[str, bool]:
    """Implement the ``drain_service`` call."""
    result = await keys.drain(ttl_s)
    return result._asdict() | {"relisted": False}  # the CLI of 0.7.0 requires this field
