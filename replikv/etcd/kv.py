"""etcd's KV service: ranges, puts, deletes, transactions and compaction."""

import dataclasses
from collections.abc import Mapping
from typing import Final

from replikv import Put, QuotaExceededError
from replikv.etcd.backend import COMPACTED, FIRST_REVISION_KEY, FUTURE_REVISION, Backend
from replikv.etcd.grpc import Context, EncodedChunks, GrpcError, Method, Status
from replikv.etcd.keys import decode_key, decode_keys, decode_lease, encode_key
from replikv.etcd.ranges import count_entries, encode_range, is_key_ordered, read_records
from replikv.etcd.rpc import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResponseOp,
    TxnRequest,
    TxnResponse,
)
from replikv.etcd.transactions import run_transaction

__all__ = ["KVService"]

DELETE_BATCH_KEYS: Final = 512
"""The number of keys deleted per transaction when a range is too large to delete at once.

This is half the default limit for one transaction.
"""


class KVService:
    """The ``etcdserverpb.KV`` service."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._store = backend.store

    def methods(self) -> Mapping[str, Method]:
        """Return the service's methods by name."""
        unary = self._backend.unary_with_context
        return {
            "Range": unary(RangeRequest, RangeResponse, self._range),
            "Put": unary(PutRequest, PutResponse, self._put),
            "DeleteRange": unary(DeleteRangeRequest, DeleteRangeResponse, self._delete_range),
            "Txn": unary(TxnRequest, TxnResponse, self._txn),
            "Compact": self._backend.unary(CompactionRequest, CompactionResponse, self._compact),
        }

    async def _range(self, request: RangeRequest, context: Context) -> RangeResponse | EncodedChunks:
        keys = decode_keys(request.key, request.range_end)
        if not request.serializable:
            await self._store.barrier()
        if keys.is_single and request.revision <= 0 and is_key_ordered(request) and not request.count_only:
            return self._get(keys.start, keys_only=request.keys_only)
        # There must be no checkpoint between building the header and starting the scan. Both then see the same
        # revision, so a watch that starts from the header's revision misses nothing.
        backend = self._backend
        header, count = RangeResponse(header=backend.header()), count_entries(backend, keys, request)
        parts = await encode_range(backend, request, count, read_records(backend, keys, request), context.account)
        return [header.SerializeToString(), *parts]

    def _get(self, key: str, *, keys_only: bool) -> RangeResponse:
        """Build the response for the current value of a single key, which requires no scan."""
        backend = self._backend
        if key not in self._store or backend.hides(key):
            return RangeResponse(header=backend.header())
        found = backend.key_value(self._store.entry(key), keys_only=keys_only)
        return RangeResponse(header=backend.header(), kvs=[found], count=1)

    async def _put(self, request: PutRequest, context: Context) -> PutResponse:
        key = decode_key(request.key)
        self._backend.check_writable(key)
        self._backend.check_lease(request.lease)
        if not (request.prev_kv or request.ignore_value or request.ignore_lease or FIRST_REVISION_KEY in self._store):
            put, *text = self._backend.values.puts(Put(key, request.value, decode_lease(request.lease) or None))
            if not text:
                return PutResponse(header=self._backend.header(await self._store.put(key, put.value, lease=put.lease)))
        done = await self._run(RequestOp(request_put=request), context)
        return done.response_put

    async def _delete_range(self, request: DeleteRangeRequest, context: Context) -> EncodedChunks:
        """Delete a range atomically, as etcd does, or in batches if it is too large for one transaction."""
        keys = decode_keys(request.key, request.range_end)
        deleted = 0
        previous: EncodedChunks = []
        step = 0  # keys per batch, or 0 for the whole range
        while True:
            page = list(self._store.keys(start=keys.start, stop=keys.stop, limit=step + 1)) if step else []
            stop = encode_key(page[step]) if len(page) > step > 0 else request.range_end
            part = RequestOp(
                request_delete_range=DeleteRangeRequest(
                    key=encode_key(keys.start), range_end=stop, prev_kv=request.prev_kv
                )
            )
            try:
                done = (await self._run(part, context)).response_delete_range
            except QuotaExceededError:
                if step == 1:
                    raise
                step = step // 2 or DELETE_BATCH_KEYS
                continue
            deleted += done.deleted
            previous.append(DeleteRangeResponse(prev_kvs=done.prev_kvs).SerializeToString())
            if stop == request.range_end:
                return [DeleteRangeResponse(header=done.header, deleted=deleted).SerializeToString(), *previous]
            keys = dataclasses.replace(keys, start=decode_key(stop))

    async def _run(self, operation: RequestOp, context: Context) -> ResponseOp:
        """Run one operation as a transaction, and return the operation's response.

        A response nested in a transaction lacks a full header, so the transaction's header is copied into it.
        """
        response = await run_transaction(self._backend, TxnRequest(success=[operation]), context.account)
        (done,) = response.responses
        inner = done.response_put if done.HasField("response_put") else done.response_delete_range
        inner.header.CopyFrom(response.header)
        return done

    async def _txn(self, request: TxnRequest, context: Context) -> TxnResponse:
        return await run_transaction(self._backend, request, context.account)

    async def _compact(self, request: CompactionRequest) -> CompactionResponse:
        self._backend.check_writes()
        if self._backend.prefix:
            raise GrpcError(
                Status.PERMISSION_DENIED,
                "replikv: compaction affects the whole map, so it is not allowed on a gateway with a prefix",
            )
        await self._store.barrier()
        if request.revision > self._store.revision:
            raise GrpcError(Status.OUT_OF_RANGE, FUTURE_REVISION)
        if request.revision <= (self._backend.compacted or -1):
            raise GrpcError(Status.OUT_OF_RANGE, COMPACTED)
        await self._store.compact(max(request.revision - 1, 0))  # see Backend.compacted
        return CompactionResponse(header=self._backend.header())
