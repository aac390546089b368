"""Selection, sorting and limiting of the entries for a RangeRequest."""

import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import trio

from replikv import Entry
from replikv.etcd.backend import Backend
from replikv.etcd.grpc import EncodedChunks
from replikv.etcd.keys import KeyRange, encode_key, encode_lease
from replikv.etcd.limits import Account
from replikv.etcd.rpc import RangeRequest, RangeResponse, SortOrder, SortTarget
from replikv.machine.record import RECORD_HEADER, Record
from replikv.store.entry import entry_of
from replikv.store.lowlevel.records import scan_range

__all__ = ["Scan", "count_entries", "encode_range", "encode_records", "entries_of", "is_key_ordered", "read_records"]

type Scan = Callable[[KeyRange, bool], Iterator[tuple[str, Record]]]
"""A function that starts a scan of a range, in reverse if its second argument is true."""

_STRING_STARTS: Final = {
    major << 5 | info: RECORD_HEADER.size + 1 + (0 if info < 24 else 1 << info - 24)
    for major in (2, 3)
    for info in range(28)
}
"""The offset of a string value's content within a stored record, keyed by the first byte of its CBOR encoding.

This covers both byte strings and text strings (RFC 8949, section 3.1).
"""

_HEADER_FIELDS: Final[dict[int, int]] = {SortTarget.CREATE: 0, SortTarget.MOD: 1, SortTarget.VERSION: 2}
"""The position in ``RECORD_HEADER`` of each sort target that is stored there."""

SLICE_BYTES: Final = 256 * 1024
"""The size at which a slice of keys is split further, so that large values are held and encoded a few at a time."""

SORTED_KEY_BYTES: Final = 120
"""An estimate of the memory that a key takes while it waits to be sorted. Its record is shared with the map."""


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
        return scan_range(backend.store, part.start, part.stop, reverse=reverse, revision=_revision_of(request)).items()

    limit = request.limit if is_key_ordered(request) and request.limit > 0 else None
    reverse = is_key_ordered(request) and request.sort_order == SortOrder.DESCEND
    parts = backend.visible_ranges(keys)
    # Create all scans up front, so that they read the same revision.
    scans = [(scan or scan_store)(part, reverse) for part in (reversed(parts) if reverse else parts)]
    return itertools.islice(itertools.chain(*scans), limit)


async def encode_range(
    backend: Backend, request: RangeRequest, count: int, records: Iterable[tuple[str, Record]], account: Account
) -> EncodedChunks:
    """Encode a RangeResponse without its header. ``count`` is the number of keys in the whole range."""
    response = RangeResponse(count=count)
    if request.count_only:
        return [response.SerializeToString()]
    if is_key_ordered(request):
        response.more = 0 < request.limit < count
    else:
        found = await _filter_and_sort(backend, request, records, account)
        response.more = 0 < request.limit < len(found)
        records = found[: request.limit] if response.more else found
    return [response.SerializeToString(), *await encode_records(backend, records, account, keys_only=request.keys_only)]


async def encode_records(
    backend: Backend, records: Iterable[tuple[str, Record]], account: Account, *, keys_only: bool = False
) -> EncodedChunks:
    """Encode records as the ``kvs`` of a RangeResponse, in time slices, and add them to the account's draft."""
    chunks = []
    async with contextlib.aclosing(backend.slices(records)) as parts:
        async for part in parts:
            for batch, size in _split(part, keys_only=keys_only):
                await account.grow_draft(size)
                if batch is not part:
                    await trio.lowlevel.checkpoint()
                chunks.append(_encode_batch(backend, batch, keys_only=keys_only))
    return chunks


def _split(part: list[tuple[str, Record]], *, keys_only: bool) -> Iterator[tuple[list[tuple[str, Record]], int]]:
    """Yield batches of at most about ``SLICE_BYTES``, each with an estimate of its encoded size."""
    if keys_only:
        yield part, sum(len(key) + RECORD_HEADER.size for key, _ in part)
    elif (size := sum(map(len, itertools.chain.from_iterable(part)))) <= SLICE_BYTES:
        yield part, size
    else:
        start = size = 0
        for stop, (key, record) in enumerate(part, 1):
            size += len(key) + len(record)
            if size >= SLICE_BYTES or stop == len(part):
                yield part[start:stop], size
                start, size = stop, 0


def entries_of(backend: Backend, records: Iterable[tuple[str, Record]]) -> Iterator[Entry]:
    """Lazily convert stored records to entries, whose keys are relative to the gateway's prefix."""
    scope = len(backend.prefix)
    return (entry_of(key[scope:], record) for key, record in records)


def _encode_batch(backend: Backend, records: Iterable[tuple[str, Record]], *, keys_only: bool) -> bytes:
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


async def _filter_and_sort(
    backend: Backend, request: RangeRequest, records: Iterable[tuple[str, Record]], account: Account
) -> list[tuple[str, Record]]:
    """Return the records that pass the request's filters, in the requested order."""
    target, scope, has_filters = request.sort_target, len(backend.prefix), _has_filters(request)
    is_by_value = target != SortTarget.KEY and target not in _HEADER_FIELDS
    found: list[tuple[str, Record]] = []
    async with contextlib.aclosing(backend.slices(records)) as parts:
        async for part in parts:
            kept = [item for item in part if _passes(request, item[1])] if has_filters else part
            copied = sum(len(record) for _, record in kept) if is_by_value else 0
            await account.grow_draft(SORTED_KEY_BYTES * len(kept) + copied)
            found += kept
    reverse = request.sort_order == SortOrder.DESCEND
    if is_by_value:
        found.sort(key=lambda item: backend.values.read(entry_of(item[0][scope:], item[1])), reverse=reverse)
    elif target != SortTarget.KEY:
        found.sort(key=lambda item: RECORD_HEADER.unpack_from(item[1])[_HEADER_FIELDS[target]], reverse=reverse)
    elif reverse:
        found.reverse()
    return found


def _revision_of(request: RangeRequest) -> int | None:
    return request.revision if request.revision > 0 else None


def _has_filters(request: RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _passes(request: RangeRequest, record: Record) -> bool:
    created, modified, *_ = RECORD_HEADER.unpack_from(record)
    return bool(
        request.min_mod_revision <= modified
        and request.min_create_revision <= created
        and (not request.max_mod_revision or modified <= request.max_mod_revision)
        and (not request.max_create_revision or created <= request.max_create_revision)
    )
