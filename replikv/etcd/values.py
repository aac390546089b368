"""Values: bytes for etcd, plain data for replikv.

What etcd's clients put is a str in the map if it is UTF-8, and bytes otherwise. It is never parsed: ``"1"`` stays a
str. What Python has put as something else is read as JSON.

Under the prefixes that the application names, all values are JSON for clients. The same data can be written in several
ways, and a client reads what it has written, byte for byte. So where its text is not the one that :func:`to_json`
makes, the transaction that puts the value also puts the text, under a hidden key. The text belongs to the value of the
same revision. When the value is changed or deleted, also by Python, the text is *stale*: a gateway deletes it later.
"""

from __future__ import annotations

import base64
import dataclasses
import datetime
import decimal
import json
import math
import uuid
from typing import Any, Final, NoReturn

import trio

from replikv import CompactedError, Compare, Delete, Entry, Put, Store
from replikv.etcd.grpc import GrpcError, Status
from replikv.etcd.keys import RESERVED_PREFIX

__all__ = ["ValueCodec", "to_json"]

JSON_TEXT_PREFIX: Final = RESERVED_PREFIX + "json/"
"""What the keys of texts begin with; the key of the value follows."""

STALE_DELETE_BATCH: Final = 100
"""Stale texts that are deleted by one transaction."""

PREVIEW_BYTES: Final = 100
"""Of a rejected value, in a message."""


class ValueCodec:
    """The values of one gateway. Prefixes and keys are those of the store."""

    def __init__(self, store: Store, json_prefixes: tuple[str, ...] = ()) -> None:
        self._store = store
        self._json_prefixes = json_prefixes
        self.has_json = bool(json_prefixes)

    def is_json(self, key: str) -> bool:
        """Whether the values of this key are JSON for clients."""
        return key.startswith(self._json_prefixes)  # without prefixes: False

    def read(self, entry: Entry) -> bytes:
        """The value as a client reads it."""
        if self.is_json(entry.key):
            text = self._text_of(entry)
            return (to_json(entry.value) if text is None else text).encode()
        if type(entry.value) is str:
            return entry.value.encode()
        if type(entry.value) is bytes:
            return entry.value
        return to_json(entry.value).encode()

    def puts(self, put: Put) -> list[Put]:
        """What a client's put of bytes is in the map. Raises GrpcError if it must be JSON, and is not."""
        if self.is_json(put.key):
            value, text = _parse(put.key, put.value)
            return _with_text(dataclasses.replace(put, value=value), text)
        try:
            return [Put(put.key, put.value.decode(), put.lease)]
        except UnicodeDecodeError:
            return [put]

    def puts_keeping_value(self, entry: Entry, put: Put) -> list[Put]:
        """What a put is that keeps the value of its key."""
        text = self._text_of(entry) if self.is_json(entry.key) else None
        return _with_text(dataclasses.replace(put, value=entry.value), text)

    # -- texts ---------------------------------------------------------------------------------------------------------

    def _text_of(self, entry: Entry) -> str | None:
        """The text that a client has written, unless it is that of :func:`to_json`."""
        store, name = self._store, JSON_TEXT_PREFIX + entry.key
        if name in store and (found := store.entry(name)).mod_revision == entry.mod_revision:
            return str(found.value)
        if entry.key in store and store.entry(entry.key).mod_revision == entry.mod_revision:
            return None
        try:  # the entry is past, and so may be its text
            past = list(store.entries(start=name, stop=name + "\0", revision=entry.mod_revision))
        except CompactedError:
            return None
        return str(past[0].value) if past and past[0].mod_revision == entry.mod_revision else None

    async def delete_stale_texts(self) -> None:
        """Delete the texts whose values have changed since, or are gone."""
        store = self._store
        stale = []
        for text in store.entries(JSON_TEXT_PREFIX):
            key = text.key.removeprefix(JSON_TEXT_PREFIX)
            if key not in store or store.entry(key).mod_revision != text.mod_revision:
                stale.append(text)
            await trio.lowlevel.checkpoint()
        for start in range(0, len(stale), STALE_DELETE_BATCH):
            batch = stale[start : start + STALE_DELETE_BATCH]
            unchanged = [Compare.mod_revision(text.key, "==", text.mod_revision) for text in batch]
            await store.txn(unchanged, [Delete(text.key) for text in batch])  # or later, if one is in use again


def _with_text(put: Put, text: str | None) -> list[Put]:
    return [put] if text is None else [put, Put(JSON_TEXT_PREFIX + put.key, text)]


# -- JSON --------------------------------------------------------------------------------------------------------------


def to_json(value: Any) -> str:
    """Plain data as JSON without spaces. Types that JSON lacks are strings, as in protocol buffers' JSON."""
    return json.dumps(_plain(value), ensure_ascii=False, separators=(",", ":"), allow_nan=False)


def _plain(value: Any) -> Any:
    if isinstance(value, bool | int | str | None):
        return value
    if isinstance(value, float):
        if math.isfinite(value):
            return value
        return "NaN" if math.isnan(value) else "Infinity" if value > 0 else "-Infinity"
    if isinstance(value, dict):
        return {key if isinstance(key, str) else to_json(key): _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    if isinstance(value, set | frozenset):
        return sorted((_plain(item) for item in value), key=to_json)  # the same on every peer
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, datetime.date):  # a datetime is one, too
        return value.isoformat()
    assert isinstance(value, decimal.Decimal | uuid.UUID)
    return str(value)


def _parse(key: str, data: bytes) -> tuple[Any, str | None]:
    """The value of a JSON text, and the text unless it is that of :func:`to_json`. Raises GrpcError."""
    try:
        text = data.decode()
        value = json.loads(text, parse_constant=_reject_constant)
        return value, None if to_json(value) == text else text
    except (ValueError, RecursionError):
        shown = data[:PREVIEW_BYTES].decode(errors="replace")
        raise GrpcError(
            Status.INVALID_ARGUMENT,
            f"replikv: the values of {key[:PREVIEW_BYTES]!r} are JSON for clients, and {shown!r} is not JSON",
        ) from None


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")
