"""Selection, sorting and limiting of the entries for a RangeRequest."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, TypeAlias

from replikv import Entry
from replikv.etcd.backend import Backend
from replikv.etcd.grpc import EncodedChunks
from replikv.etcd.keys import KeyRange, encode_key, encode_lease
from replikv.etcd.rpc import RangeRequest, RangeResponse, SortOrder, SortTarget
from replikv.machine.record import RECORD_HEADER, Record
from replikv.store.entry import entry_of

__all__ = ["Scan", "count_entries", "encode_range", "entries_of", "is_key_ordered", "read_records"]

Scan: TypeAlias = Callable[[KeyRange, bool], Iterator[tuple[str, Record]]]
"""A function that starts a scan of a range, in reverse if its second argument is true."""

_STRING_STARTS: Final = {
    major << 5 | info: RECORD_HEADER.size + 1 + (0 if info < 24 else 1 << info - 24)
    for major in (2, 3)
    for info in range(28)
}
"""The offset of a string value's content within a stored record, keyed by the first byte of its CBOR encoding.

This covers both byte strings and text strings (RFC 8949, section 3.1).
"""

_ORDERS: Final[dict[int, Callable[[Entry], Any]]] = {
    SortTarget.KEY: lambda entry: entry.key,
    SortTarget.VERSION: lambda entry: entry.version,
    SortTarget.CREATE: lambda entry: entry.create_revision,
    SortTarget.MOD: lambda entry: entry.mod_revision,
}


def count_entries(backend: Backend, keys: KeyRange, request: RangeRequest) -> int:
    """Return the number of keys in the range, ignoring the request's limit and filters."""
    backend.check_retained(request.revision)
    return sum(
        backend.store.count(start=part.start, stop=part.stop, revision=_revision_of(request))
        for part in backend.visible_ranges(keys)
    )


def is_key_ordered(request: RangeRequest) -> bool:
    """Return whether the request is unfiltered and sorted by key, either ascending or descending."""
    return request.sort_target == SortTarget.KEY and not _has_filters(request)


def read_records(
    backend: Backend, keys: KeyRange, request: RangeRequest, scan: Scan | None = None
) -> Iterator[tuple[str, Record]]:
    """Return a lazy iterator over the stored records that :func:`encode_range` needs to answer the request.

    Their keys include the gateway's prefix. By default, this scans the store at the requested revision.
    """

    def scan_store(part: KeyRange, reverse: bool) -> Iterator[tuple[str, Record]]:
        return backend.store._scan("", part.start, part.stop, reverse, None, _revision_of(request))

    limit = request.limit if is_key_ordered(request) and request.limit > 0 else None
    reverse = is_key_ordered(request) and request.sort_order == SortOrder.DESCEND
    parts = backend.visible_ranges(keys)
    # Create all scans up front, so that they read the same revision.
    scans = [(scan or scan_store)(part, reverse) for part in (reversed(parts) if reverse else parts)]
    return itertools.islice(itertools.chain(*scans), limit)


async def encode_range(
    backend: Backend, request: RangeRequest, count: int, records: Iterator[tuple[str, Record]]
) -> EncodedChunks:
    """Encode a RangeResponse without its header, in time slices. ``count`` is the number of keys in the whole range."""
    response, keys_only = RangeResponse(count=count), request.keys_only
    if request.count_only:
        parts = []
    elif is_key_ordered(request):
        response.more = 0 < request.limit < count
        parts = [_encode_records(backend, part, keys_only=keys_only) async for part in backend.slices(records)]
    else:
        found = [entry async for part in backend.slices(entries_of(backend, records)) for entry in part]
        found, response.more = _pick_entries(backend, request, found)
        kvs = (backend.key_value(entry, keys_only=keys_only) for entry in found)
        parts = [RangeResponse(kvs=part).SerializeToString() async for part in backend.slices(kvs)]
    return [response.SerializeToString(), *parts]


def entries_of(backend: Backend, records: Iterable[tuple[str, Record]]) -> Iterator[Entry]:
    """Lazily convert stored records to entries, whose keys are relative to the gateway's prefix."""
    scope = len(backend.prefix)
    return (entry_of(key[scope:], record) for key, record in records)


def _encode_records(backend: Backend, records: Iterable[tuple[str, Record]], *, keys_only: bool) -> bytes:
    """Encode stored records directly as a partial RangeResponse.

    This is three times faster than building an Entry and a KeyValue for each key.
    """
    part: Any = RangeResponse()
    add, values, scope, first = part.kvs.add, backend.values, len(backend.prefix), RECORD_HEADER.size
    for name, record in records:
        key, kv = name[scope:], add()
        kv.key = key.encode() if key.isascii() else encode_key(key)
        kv.create_revision, kv.mod_revision, kv.version, lease, _ = RECORD_HEADER.unpack_from(record)
        if lease:
            kv.lease = encode_lease(lease)
        if not keys_only:
            start = _STRING_STARTS.get(record[first])
            is_as_stored = start and not (values.has_json and values.is_json(key))
            kv.value = record[start:] if is_as_stored else values.read(entry_of(key, record))
    return bytes(part.SerializeToString())


def _pick_entries(backend: Backend, request: RangeRequest, entries: Iterable[Entry]) -> tuple[list[Entry], bool]:
    """Filter, sort and limit the entries, in that order. Return the result and whether it was truncated."""
    found = [entry for entry in entries if _passes(request, entry)] if _has_filters(request) else list(entries)
    if request.sort_order != SortOrder.NONE or request.sort_target != SortTarget.KEY:
        order = _ORDERS.get(request.sort_target, backend.values.read)
        found.sort(key=order, reverse=request.sort_order == SortOrder.DESCEND)
    if request.limit <= 0:
        return found, False
    return found[: request.limit], request.limit < len(found)


def _revision_of(request: RangeRequest) -> int | None:
    return request.revision if request.revision > 0 else None


def _has_filters(request: RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _passes(request: RangeRequest, entry: Entry) -> bool:
    return (
        request.min_mod_revision <= entry.mod_revision
        and request.min_create_revision <= entry.create_revision
        and (not request.max_mod_revision or entry.mod_revision <= request.max_mod_revision)
        and (not request.max_create_revision or entry.create_revision <= request.max_create_revision)
    )
