"""etcd's Lock and Election services, for clients that do not implement these recipes themselves.

Contenders are keys under a common prefix, each attached to its client's lease and ordered by create revision. etcdctl
and ``replikv.recipes`` use the same layout, so ``locks/reports`` is the same lock as ``Lock(store, "reports")``.
"""

import contextlib
from collections.abc import Mapping
from typing import Final

import trio

from replikv import (
    CompactedError,
    Compare,
    Contenders,
    Delete,
    Entry,
    Get,
    LeaseExpiredError,
    Put,
    ReplikvError,
)
from replikv.etcd.backend import Backend
from replikv.etcd.grpc import GrpcError, Method, Send, Status
from replikv.etcd.keys import decode_key, decode_lease, encode_key, encode_lease
from replikv.etcd.rpc import (
    CampaignRequest,
    CampaignResponse,
    LeaderKey,
    LeaderRequest,
    LeaderResponse,
    LockRequest,
    LockResponse,
    ProclaimRequest,
    ProclaimResponse,
    ResignRequest,
    ResignResponse,
    UnlockRequest,
    UnlockResponse,
)
from replikv.store.lowlevel.lines import line_of
from replikv.store.lowlevel.records import is_claim, is_key_lease

__all__ = ["ElectionService", "LockService"]

ORPHAN_TTL_S: Final = 60.0
"""The TTL of the lease that is granted automatically when a lock or campaign request has none.

This lease is never renewed. etcd also uses 60 s.
"""

CLEANUP_TIMEOUT_S: Final = 2.0
"""The timeout for deleting a client's key after the client stops waiting for a lock or election.

If the deletion times out, the key remains until its lease expires.
"""


class LockService:
    """The ``v3lockpb.Lock`` service."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def methods(self) -> Mapping[str, Method]:
        """Return the service's methods by name."""
        unary = self._backend.unary
        return {
            "Lock": unary(LockRequest, LockResponse, self._lock),
            "Unlock": unary(UnlockRequest, UnlockResponse, self._unlock),
        }

    async def _lock(self, request: LockRequest) -> LockResponse:
        entry = await _WaitQueue(self._backend, request.name).join(request.lease)
        return LockResponse(header=self._backend.header(), key=encode_key(entry.key))

    async def _unlock(self, request: UnlockRequest) -> UnlockResponse:
        key = decode_key(request.key)
        self._backend.check_writable(key)
        await self._backend.store.delete(key)
        return UnlockResponse(header=self._backend.header())


class ElectionService:
    """The ``v3electionpb.Election`` service."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._store = backend.store

    def methods(self) -> Mapping[str, Method]:
        """Return the service's methods by name."""
        unary = self._backend.unary
        return {
            "Campaign": unary(CampaignRequest, CampaignResponse, self._campaign),
            "Proclaim": unary(ProclaimRequest, ProclaimResponse, self._proclaim),
            "Leader": unary(LeaderRequest, LeaderResponse, self._leader),
            "Observe": self._backend.server_streaming(LeaderRequest, LeaderResponse, self._observe),
            "Resign": unary(ResignRequest, ResignResponse, self._resign),
        }

    async def _campaign(self, request: CampaignRequest) -> CampaignResponse:
        queue = _WaitQueue(self._backend, request.name)
        entry = await queue.join(request.lease, request.value)
        leader = LeaderKey(
            name=request.name, key=encode_key(entry.key), rev=entry.create_revision, lease=encode_lease(entry.lease)
        )
        if self._backend.values.read(entry) != request.value:  # the client campaigned earlier with a different value
            await self._proclaim(ProclaimRequest(leader=leader, value=request.value))
        return CampaignResponse(header=self._backend.header(), leader=leader)

    async def _proclaim(self, request: ProclaimRequest) -> ProclaimResponse:
        leader, key = self._key_of(request)
        self._backend.check_lease(leader.lease)
        puts = self._backend.values.puts(Put(key, request.value, decode_lease(leader.lease) or None))
        if not await self._store.txn([_is_leader(leader, key)], puts):
            raise GrpcError(Status.UNKNOWN, "election: not leader")
        return ProclaimResponse(header=self._backend.header())

    async def _resign(self, request: ResignRequest) -> ResignResponse:
        leader, key = self._key_of(request)
        await self._store.txn([_is_leader(leader, key)], [Delete(key)])
        return ResignResponse(header=self._backend.header())

    def _key_of(self, request: ProclaimRequest | ResignRequest) -> tuple[LeaderKey, str]:
        leader = request.leader
        if not request.HasField("leader"):
            raise GrpcError(Status.UNKNOWN, '"leader" field must be provided')
        key = decode_key(leader.key)
        self._backend.check_writable(key)
        return leader, key

    async def _leader(self, request: LeaderRequest) -> LeaderResponse:
        queue = _WaitQueue(self._backend, request.name)
        await self._store.barrier()
        leader = queue.first()
        if leader is None:
            raise GrpcError(Status.UNKNOWN, "election: no leader")
        return LeaderResponse(header=self._backend.header(), kv=self._backend.key_value(leader))

    async def _observe(self, request: LeaderRequest, send: Send[LeaderResponse]) -> None:
        """Stream leader changes and proclaimed values. A slow client receives only the most recent update."""
        queue = _WaitQueue(self._backend, request.name)
        sent: Entry | None = None
        while True:
            with contextlib.suppress(CompactedError):
                async with self._store.watch(queue.prefix, previous=False, coalesce=True, snapshot=True) as changes:
                    async for _ in changes:
                        leader = queue.first()
                        if leader is not None and leader != sent:
                            sent = leader
                            await send(
                                LeaderResponse(header=self._backend.header(), kv=self._backend.key_value(leader))
                            )


def _is_leader(leader: LeaderKey, key: str) -> Compare:
    return Compare.create_revision(key, "==", max(leader.rev, 0))


class _WaitQueue:
    """The queue of clients that are competing for one lock or election."""

    def __init__(self, backend: Backend, name: bytes) -> None:
        self._backend = backend
        self._store = backend.store
        self.prefix = decode_key(name) + "/"
        self._contenders = Contenders(self._store, self.prefix, ORPHAN_TTL_S)

    def _counts(self, key: str) -> bool:
        """Return whether a key is a contender. A client may name its key as it likes, but always grants it a lease."""
        lease = self._store.entry(key).lease
        return (lease is not None and not is_key_lease(self._store, lease)) or is_claim(self._store, key)

    def first(self) -> Entry | None:
        """Return the contender at the front of the queue, according to the local replica."""
        with line_of(self._contenders) as line:
            key = line.first(lambda key: self._counts(key) and not self._backend.hides(key))
        return None if key is None else self._store.entry(key)

    async def join(self, lease: int, value: bytes | None = None) -> Entry:
        """Add a key with this lease to the queue and wait until it is first. If the wait is abandoned, delete it."""
        self._backend.check_writable(self.prefix)
        self._backend.check_lease(lease)
        if not lease:
            lease = await self._backend.grant_lease(ORPHAN_TTL_S)
        key = f"{self.prefix}{lease:x}"
        lease = decode_lease(lease)
        puts = [Put(key, "", lease)] if value is None else self._backend.values.puts(Put(key, value, lease))
        joined = await self._store.txn([Compare.create_revision(key, "==", 0)], [*puts, Get(key)], [Get(key)])
        entry: Entry = joined.results[-1]
        try:
            with line_of(self._contenders) as line:
                while ahead := line.nearest(entry.create_revision, 1, self._counts):
                    await self._contenders.wait_gone([*ahead, key])
                    if key not in self._store or self._store.entry(key).create_revision != entry.create_revision:
                        raise LeaseExpiredError(f"the key {key!r} was deleted, so its position in the queue is lost")
        except BaseException:
            if joined:  # otherwise the key belongs to another pending call from the same client
                await self._leave(entry)
            raise
        return entry

    async def _leave(self, entry: Entry) -> None:
        with (
            trio.CancelScope(deadline=trio.current_time() + CLEANUP_TIMEOUT_S, shield=True),
            contextlib.suppress(ReplikvError),
        ):
            await self._store.txn(
                [Compare.create_revision(entry.key, "==", entry.create_revision)], [Delete(entry.key)]
            )
