"""Operates watches, subscriptions and typed maps on behalf of an application that runs in another thread."""

from typing import Any

import trio

from replikv.store.change import Change
from replikv.store.store import Store
from replikv.store.typed.typed import StoreCall, TypedChange, TypedStore, TypedWatch
from replikv.store.watches.hub import WatchHub
from replikv.store.watches.watch import Watch


def close_watch(watch: Watch[Any]) -> None:
    """Close a watch without checking the caller, who must be in the peer's event loop. Idempotent."""
    watch._close()


def narrowed[T](watch: TypedWatch[T], change: Change) -> TypedChange[T]:
    """Convert a change's values to the watch's class, or raise SchemaError. Thread-safe."""
    return watch._narrow(change)


def calling_through[T](typed: TypedStore[T], call: StoreCall) -> TypedStore[T]:
    """Return a view whose methods run in the application's own thread, and reach the peer through ``call``.

    Converting a value runs the application's validators, which may be slow or need their caller's context. A method
    that converts values therefore awaits nothing but ``_call``, and is in ``CONVERTING`` in tools/generate_apis.py.
    """
    return TypedStore(typed._store, typed._schema, call)


def underlying_store(store: Store | TypedStore[Any]) -> Store:
    """Return the scope that a typed map wraps. A plain store is returned unchanged."""
    return store._store if isinstance(store, TypedStore) else store


def hung_callbacks(store: Store) -> list[str]:
    """Return a message for each subscription in the store's run whose callback has hung. Thread-safe."""
    return [notice for each in store._hub.subscriptions.copy() if (notice := each._notice())]


async def report_failure(hub: WatchHub, failure: Exception) -> None:
    """Pass the exception that stopped the peer to the ``on_error`` callback of each of its subscriptions."""
    async with trio.open_nursery() as nursery:
        for subscription in hub.subscriptions.copy():
            nursery.start_soon(subscription._report_failure, failure)
