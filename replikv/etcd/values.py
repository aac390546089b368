"""Conversion of values between etcd (bytes) and replikv (plain Python data).

A value written by an etcd client is stored as a str if it is valid UTF-8, and as bytes otherwise. It is never parsed,
so ``"1"`` stays a str. Values of other types written by Python code are returned to clients as JSON.

Under the prefixes that the application configures, clients read and write all values as JSON. The same data can be
formatted in several ways, but a client must read back exactly the bytes it wrote. If the client's text differs from the
output of :func:`to_json`, the transaction that stores the value therefore also stores the original text under a hidden
key. That text applies only to the value with the same revision. Once the value is changed or deleted, including by
Python code, the text is *stale* and a gateway eventually deletes it. An import can give a stale text the same revision
as a newer value, so a text is also checked against the value before it is used.
"""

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
from replikv.machine.reserved_keys import RESERVED_PREFIX

__all__ = ["ValueCodec", "to_json"]

JSON_TEXT_PREFIX: Final = RESERVED_PREFIX + "json/"
"""The prefix of the hidden keys that store JSON values exactly as clients formatted them.

The text for the key ``k`` is stored at ``JSON_TEXT_PREFIX + k``.
"""

STALE_DELETE_BATCH: Final = 100
"""The number of hidden keys to delete per transaction when cleaning up JSON text that is no longer needed."""

PREVIEW_BYTES: Final = 100
"""The number of bytes of a key to include in the error message."""


class ValueCodec:
    """Converts values for one gateway. Prefixes and keys are relative to the gateway's store."""

    def __init__(self, store: Store, json_prefixes: tuple[str, ...] = ()) -> None:
        self._store = store
        self._json_prefixes = json_prefixes
        self.has_json = bool(json_prefixes)

    def is_json(self, key: str) -> bool:
        """Return whether clients read and write this key's values as JSON."""
        return key.startswith(self._json_prefixes)  # False if there are no prefixes

    def read(self, entry: Entry) -> bytes:
        """Return the entry's value as the bytes that a client receives."""
        if self.is_json(entry.key):
            text = self._text_of(entry)
            return (to_json(entry.value) if text is None else text).encode()
        if type(entry.value) is str:
            return entry.value.encode()
        if type(entry.value) is bytes:
            return entry.value
        return to_json(entry.value).encode()

    def puts(self, put: Put) -> list[Put]:
        """Translate a client's put into map puts.

        Raise GrpcError if the key is configured to hold JSON and the value is not valid JSON.
        """
        if self.is_json(put.key):
            value, text = _parse(put.key, put.value)
            return _with_text(dataclasses.replace(put, value=value), text)
        try:
            return [Put(put.key, put.value.decode(), put.lease)]
        except UnicodeDecodeError:
            return [put]

    def puts_keeping_value(self, entry: Entry, put: Put) -> list[Put]:
        """Translate a put with ``ignore_value`` set into map puts that rewrite the key's current value."""
        text = self._text_of(entry) if self.is_json(entry.key) else None
        return _with_text(dataclasses.replace(put, value=entry.value), text)

    # -- original JSON texts -------------------------------------------------------------------------------------------

    def _text_of(self, entry: Entry) -> str | None:
        """Return the JSON exactly as the client wrote it, or None if :func:`to_json` produces the same text."""
        text = self._text_with_revision_of(entry)
        try:
            # Unlike ==, repr distinguishes 1, 1.0 and True.
            return text if text is not None and repr(json.loads(text)) == repr(entry.value) else None
        except ValueError, RecursionError:  # the text was edited in an export
            return None

    def _text_with_revision_of(self, entry: Entry) -> str | None:
        store, name = self._store, JSON_TEXT_PREFIX + entry.key
        if name in store and (found := store.entry(name)).mod_revision == entry.mod_revision:
            return str(found.value)
        if entry.key in store and store.entry(entry.key).mod_revision == entry.mod_revision:
            return None
        try:  # this is a historical entry, so look for its original JSON text in the history too
            past = list(store.entries(start=name, stop=name + "\0", revision=entry.mod_revision))
        except CompactedError:
            return None
        return str(past[0].value) if past and past[0].mod_revision == entry.mod_revision else None

    async def delete_stale_texts(self) -> None:
        """Delete the saved original JSON text of every value that has since been changed or deleted."""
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
            await store.txn(unchanged, [Delete(text.key) for text in batch])  # if this conflicts, a later call retries


def _with_text(put: Put, text: str | None) -> list[Put]:
    return [put] if text is None else [put, Put(JSON_TEXT_PREFIX + put.key, text)]


# -- JSON --------------------------------------------------------------------------------------------------------------


def to_json(value: Any) -> str:
    """Serialize plain data as compact JSON. Types that JSON lacks become strings, as in protobuf's JSON mapping."""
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
        return sorted((_plain(item) for item in value), key=to_json)  # sorted so that all peers produce the same text
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    if isinstance(value, datetime.date):  # includes datetime
        return value.isoformat()
    assert isinstance(value, decimal.Decimal | uuid.UUID)
    return str(value)


def _parse(key: str, data: bytes) -> tuple[Any, str | None]:
    """Parse JSON, and return the value and the original text. Raise GrpcError if the JSON is invalid.

    The text is None if it matches the output of :func:`to_json`.
    """
    try:
        text = data.decode()
        value = json.loads(text, parse_constant=_reject_constant)
        return value, None if to_json(value) == text else text
    except ValueError, RecursionError:
        raise GrpcError(
            Status.INVALID_ARGUMENT,
            f"replikv: the value of {key[:PREVIEW_BYTES]!r} must be valid JSON",  # the value may be a secret
        ) from None


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not valid JSON")
