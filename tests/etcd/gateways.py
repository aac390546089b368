"""A client of a gateway's services, without sockets."""

import contextlib

import trio
from grpc_client import GrpcClient, serving

from replikv.etcd import rpc
from replikv.etcd.backend import Backend
from replikv.etcd.gateway import limits_of, services_of
from replikv.etcd.json_api import JsonApi
from replikv.etcd.users import Users, parse_users

__all__ = ["Client", "connected"]

SERVICES = {
    "KV": "etcdserverpb.KV",
    "Watch": "etcdserverpb.Watch",
    "Lease": "etcdserverpb.Lease",
    "Cluster": "etcdserverpb.Cluster",
    "Maintenance": "etcdserverpb.Maintenance",
    "Auth": "etcdserverpb.Auth",
    "Health": "grpc.health.v1.Health",
    "Lock": "v3lockpb.Lock",
    "Election": "v3electionpb.Election",
}


@contextlib.asynccontextmanager
async def connected(cluster, *, prefix="", read_only=False, json=(), users=None):
    """A client of the services of this peer."""
    known = Users(parse_users(users) if users else {}, cluster.status().cluster_id, 300)
    async with trio.open_nursery() as nursery:
        backend = Backend(cluster, nursery, prefix=prefix, read_only=read_only, json=tuple(json), users=known)
        services, limits = services_of(backend), limits_of(backend)
        async with (
            serving(services, fallback=JsonApi(backend, services, ["test"]).serve, limits=limits) as listener,
            GrpcClient.connected(listener.connect()) as client,
        ):
            yield Client(client, backend, listener, limits)


class Client:
    """Calls methods by their short names, as in ``KV/Range``."""

    def __init__(self, client, backend, listener=None, limits=None):
        self.limits = limits
        self.listener = listener
        self.client = client
        self.backend = backend

    async def call(self, method, request, **metadata):
        """The response of a method with one. Raises GrpcError."""
        response = getattr(rpc, type(request).__name__.replace("Request", "Response"))
        return await self.client.unary(_path(method), request, response, **metadata)

    async def put(self, key, value, **fields):
        return await self.call("KV/Put", rpc.PutRequest(key=key, value=value, **fields))

    async def get(self, key, **fields):
        return await self.call("KV/Range", rpc.RangeRequest(key=key, **fields))

    async def txn(self, compare=(), success=(), failure=()):
        return await self.call("KV/Txn", rpc.TxnRequest(compare=compare, success=success, failure=failure))

    async def watch(self, **metadata):
        """A stream of watches."""
        return Watches(await self.client.start(_path("Watch/Watch"), **metadata))


class Watches:
    """A stream of watches."""

    def __init__(self, call):
        self.call = call

    async def create(self, key, **fields):
        """Ask for a watch, and return the first answer."""
        await self.call.send(rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=key, **fields)))
        return await self.receive()

    async def cancel(self, watch_id):
        await self.call.send(rpc.WatchRequest(cancel_request=rpc.WatchCancelRequest(watch_id=watch_id)))

    async def request_progress(self):
        await self.call.send(rpc.WatchRequest(progress_request=rpc.WatchProgressRequest()))

    async def events(self, count):
        """The events of the next responses, until there are so many."""
        events = []
        while len(events) < count:
            events += (await self.receive()).events
        return events

    async def receive(self):
        return await self.call.receive(rpc.WatchResponse)


def _path(method):
    service, _, name = method.partition("/")
    return f"/{SERVICES[service]}/{name}"
