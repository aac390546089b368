"""Validates and encodes the parts of a write as the store does, and proposes commands that it has no method for."""

from typing import Any

from replikv.store.store import Store


def encoded_key(store: Store, key: str) -> bytes:
    """Return a key with the scope's prefix, as a command contains it. Raise the same errors as a put."""
    return store._key(key)


def encoded_value(store: Store, key: str, value: Any) -> bytes:
    """Return a value as a command contains it, converted if the key is a setting. Raise the same errors as a put."""
    return store._value(key, value)


def ttl_min_s(store: Store) -> float:
    """Return the shortest TTL that a lease can have."""
    return store._ttl_min_s()


def check_ttl(store: Store, ttl_s: float) -> None:
    """Raise ConfigurationError unless a lease can have this TTL."""
    store._ttl_ms(ttl_s)


def check_put(store: Store, key: str, value: Any, ttl_s: float) -> None:
    """Raise the errors of a put with a TTL that need no round trip."""
    store._replicator.check_open()
    store._ttl_ms(ttl_s)
    store._key(key)
    store._value(key, value)


def operations_max(store: Store) -> int:
    """Return the cluster-wide limit on changes per command, which may differ from this peer's settings."""
    return store._operations_max()


async def run_command(store: Store, payload: bytes) -> bytes:
    """Apply a command from ``machine/commands.py``, and return its result, or raise if it is rejected."""
    return await store._run(payload)
