"""The worker process for ``service.py``, which runs the same operations on replikv and on its host's etcd server."""

import asyncio
import dataclasses
import struct
import time
import timeit
from typing import Any, Final

from benchmarks.children import Commands
from benchmarks.deployment_child import BURST, MAP_KEYS, STAMP, VALUE, Worker
from replikv.aio import Cluster

__all__ = ["ServiceWorker"]

_SETTINGS: Final = "settings/"
_LOCK: Final = "lock"
_READS: Final = 100_000
_ETCD_LEASE_TTL_S: Final = 86_400
"""Longer than any run, so that the lease needs no renewal."""
_TIME: Final = struct.Struct("d")


@dataclasses.dataclass
class _LiveSettings:
    stamp: float = 0.0


class ServiceWorker(Worker):
    """A worker with live settings and subscriptions. Operations on etcd have names that start with "etcd "."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        cluster.bind(_SETTINGS, _LiveSettings())
        self._delays_s: list[float] = []
        self._putting: asyncio.Task[float] | None = None
        self.operations |= {
            "get": lambda: cluster.store.get(STAMP),
            "setting": lambda: cluster.store.put(_SETTINGS + STAMP, time.monotonic()),
            "lock": self._lock,
        }

    def commands(self) -> Commands:
        """Return the commands by name."""
        return {
            **super().commands(),
            "subscribe": self.subscribe,
            "connect_to_etcd": self.connect_to_etcd,
            "delays": self.delays,
            "read": self.read,
            "begin_puts": self.begin_puts,
            "end_puts": self.end_puts,
        }

    async def _lock(self) -> None:
        async with self.cluster.lock(_LOCK):
            pass

    async def subscribe(self) -> None:
        """Start recording how long single puts and changes to the setting take to reach this process."""
        for key in (STAMP, _SETTINGS + STAMP):
            self.cluster.store.subscribe(lambda change: self._record(change.value), key=key)

    def _record(self, written_at: float) -> None:
        self._delays_s.append(time.monotonic() - written_at)

    async def delays(self) -> list[float]:
        """Return the delays from a write to its callback, in seconds, that were recorded since the last call."""
        delays_s, self._delays_s = self._delays_s, []
        return delays_s

    async def read(self) -> float:
        """Return the time that a local read of a frequently used number takes, in seconds."""
        await self.cluster.store.put(MAP_KEYS[-1], 1)
        names = {"cluster": self.cluster, "key": MAP_KEYS[-1]}
        return timeit.timeit("cluster.store[key]", globals=names, number=_READS) / _READS

    async def begin_puts(self) -> None:
        """Start a task that makes one put after another until :meth:`end_puts` is called."""

        async def put() -> float:
            slowest_s = 0.0
            while self._putting:
                slowest_s = max(slowest_s, *await self.time("put", 1, 0))
            return slowest_s

        self._putting = asyncio.create_task(put())

    async def end_puts(self) -> float:
        """Wait for the current put, and return the latency of the slowest one in seconds."""
        putting, self._putting = self._putting, None
        assert putting is not None
        return await putting

    async def connect_to_etcd(self, address: str) -> None:
        """Add the operations on etcd, and watch the key of single puts. The client is the same as in ``others.py``."""
        import grpc.aio  # noqa: PLC0415 - only etcd needs it

        from replikv.etcd import rpc  # noqa: PLC0415 - needs protobuf

        channel = await self.enter_async_context(grpc.aio.insecure_channel(address))
        put, get = (channel.unary_unary(f"/etcdserverpb.KV/{method}") for method in ("Put", "Range"))
        lock, unlock = (channel.unary_unary(f"/v3lockpb.Lock/{method}") for method in ("Lock", "Unlock"))

        # etcd's clients keep one lease per process for all of their locks, so granting it is not measured.
        grant = channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
        granted = await grant(rpc.LeaseGrantRequest(ttl=_ETCD_LEASE_TTL_S).SerializeToString())
        lease = rpc.LeaseGrantResponse.FromString(granted).id

        stamp = STAMP.encode()
        get_request = rpc.RangeRequest(key=stamp).SerializeToString()
        lock_request = rpc.LockRequest(name=_LOCK.encode(), lease=lease).SerializeToString()
        burst = [rpc.PutRequest(key=key.encode(), value=VALUE).SerializeToString() for key in MAP_KEYS[:BURST]]

        async def put_stamp() -> None:
            await put(rpc.PutRequest(key=stamp, value=_TIME.pack(time.monotonic())).SerializeToString())

        async def lock_and_unlock() -> None:
            held = rpc.LockResponse.FromString(await lock(lock_request))
            await unlock(rpc.UnlockRequest(key=held.key).SerializeToString())

        async def follow(watch: Any) -> None:
            while message := await watch.read():
                for event in rpc.WatchResponse.FromString(message).events:
                    self._record(*_TIME.unpack(event.kv.value))

        watch = channel.stream_stream("/etcdserverpb.Watch/Watch")()
        await watch.write(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=stamp)).SerializeToString())
        await watch.read()  # the confirmation that the watch exists
        self.callback(asyncio.create_task(follow(watch)).cancel)
        self.operations |= {
            "etcd put": put_stamp,
            "etcd get": lambda: get(get_request),
            "etcd lock": lock_and_unlock,
            "etcd burst": lambda: asyncio.gather(*map(put, burst)),
        }
