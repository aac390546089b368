"""Recognizes endpoints, which are stored as ``services/SERVICE/ADDRESS`` keys in a registry's store."""

import re
from typing import Any, Final

from replikv.store.entry import Entry
from replikv.store.lowlevel.records import may_be_ttl
from replikv.store.store import Store

__all__ = ["is_endpoint"]

_NETWORK_ADDRESS: Final = re.compile(r"[\w+.:-]+:/\S+|[\w-]+(\.[\w-]+){2,}|(?!\d+:)[\w.:%\[\]-]+:\d+(/\S*)?")
"""Matches a URL, an IPv4 address, a qualified host name or ``HOST:PORT``, but not a time of day."""

_ADDRESS_FIELDS: Final = frozenset({"addr", "address", "endpoint", "host", "hostname", "ip", "port", "uri", "url"})
_ADDRESS_FIELD_IN_JSON: Final = re.compile(rf'"({"|".join(sorted(_ADDRESS_FIELDS))})"\s*:', re.IGNORECASE)

_SEARCHED_MAX: Final = 4096
"""How much of a text is searched for an address field. Every lookup repeats the search, in the event loop."""


def is_endpoint(store: Store, entry: Entry) -> bool:
    """Return whether a key under ``services/`` is an endpoint, as opposed to the application's own data.

    A registration has a lease and a dict, which an etcd client may store as text. etcd clients can also register
    without a lease, and are then recognized by a port or URL in the key, by empty metadata, or by the ``Addr`` field of
    etcd's gRPC resolver. A key written with ``ttl_s`` needs the same evidence, or a network address in its name or
    value, because a program can register by rewriting such a key.
    """
    address, value = entry.key.split("/", 2)[2:], entry.value
    if not address:
        return False
    is_leased = entry.lease is not None and isinstance(value, dict | str | bytes)
    return (
        (is_leased and (not may_be_ttl(store, entry.lease or 0) or _has_address(address[0]) or _has_address(value)))
        or re.search(r":\d+(/|$)|://", address[0]) is not None
        or (isinstance(value, dict) and (not value or "Addr" in value))
        or (isinstance(value, str) and '"Addr"' in value)
    )


def _has_address(value: dict[Any, Any] | str | bytes) -> bool:
    if isinstance(value, dict):
        return any(isinstance(field, str) and field.lower() in _ADDRESS_FIELDS for field in value)
    text = value[:_SEARCHED_MAX].decode(errors="replace") if isinstance(value, bytes) else value[:_SEARCHED_MAX]
    return bool(_NETWORK_ADDRESS.fullmatch(text[:512]) or _ADDRESS_FIELD_IN_JSON.search(text))
