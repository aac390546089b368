"""The permissions that each request requires of a user.

As in etcd, a lease has no owner, and access to it follows from the keys that are attached to it at the time of the
request. Revoking a lease, renewing it or attaching a key to it requires write access to all of them. Listing its keys
or its ID requires read access to all of them.
"""

import itertools
from typing import Final

import trio

from replikv import Cluster
from replikv.cluster.lowlevel import lifecycle_of
from replikv.etcd import rpc
from replikv.etcd.grpc import Context, GrpcError, Status
from replikv.etcd.keys import prefix_range
from replikv.etcd.lease_keys import KeySet
from replikv.etcd.sizes import check_size
from replikv.etcd.users import Prefixes, User, Users
from replikv.store.lowlevel.runs import pinned

__all__ = ["Permissions"]

_UNAUTHENTICATED_REQUESTS: Final = (
    rpc.AuthenticateRequest,
    rpc.AuthStatusRequest,
    rpc.MemberListRequest,
    rpc.StatusRequest,
)
"""The request types that need no authentication, as in etcd 3.4. Clients discover endpoints before they log in."""


class Permissions:
    """Authorizes the requests of a gateway's users."""

    def __init__(self, cluster: Cluster, prefix: str, users: Users) -> None:
        self._store = pinned(cluster.store)
        self._peer = lifecycle_of(cluster).open_peer()
        self._prefix = prefix
        self._users = users
        self._key_sets: dict[Prefixes, KeySet] = {}

    async def check(self, context: Context, request: object) -> str:
        """Return the name of the calling user. Raise GrpcError unless that user is allowed to make this request."""
        if isinstance(request, _UNAUTHENTICATED_REQUESTS):
            return ""
        user = self._users.identify(context)
        if not user.writes.has_all:
            if isinstance(request, rpc.TxnRequest):
                check_size(request)
            await self.check_leases_writable(user, _check_keys(user, request) - {0})
        return user.name

    async def check_leases_writable(self, user: User, leases: set[int]) -> None:
        """Raise GrpcError unless the user may write every key that was attached to the leases before this call."""
        if leases and not user.writes.has_all:
            await self._store.barrier()
            for lease in leases:
                self.check_lease(user.writes, lease)
                if len(leases) > 1:
                    await trio.lowlevel.checkpoint()

    def check_lease(self, allowed: Prefixes, lease: int) -> None:
        """Raise GrpcError unless the prefixes cover the lease's keys on this replica. A missing lease has no keys."""
        if allowed.has_all:
            return
        if allowed not in self._key_sets:
            self._key_sets[allowed] = KeySet(self._prefix, map(prefix_range, allowed.prefixes))
        if not self._key_sets[allowed].covers(self._peer.replica.keyspace, lease):
            raise _denied()


def _check_keys(user: User, request: object) -> set[int]:
    """Check the user's access to the keys in a request, and return the leases whose keys the user must also write."""
    match request:
        case rpc.RangeRequest() | rpc.Compare():
            user.reads.check(request.key, request.range_end)
        case rpc.PutRequest():
            user.writes.check(request.key)
            return {request.lease}
        case rpc.DeleteRangeRequest():
            user.writes.check(request.key, request.range_end)
        case rpc.TxnRequest():
            parts = itertools.chain(request.compare, request.success, request.failure)
            return {lease for part in parts for lease in _check_keys(user, part)}
        case rpc.RequestOp():
            return {lease for _, inner in request.ListFields() for lease in _check_keys(user, inner)}
        case rpc.LockRequest() | rpc.CampaignRequest():
            user.writes.check(request.name + b"/")
            return {request.lease}
        case rpc.UnlockRequest():
            user.writes.check(request.key)
        case rpc.ProclaimRequest():
            user.writes.check(request.leader.key)
            return {request.leader.lease}
        case rpc.ResignRequest():
            user.writes.check(request.leader.key)
        case rpc.LeaderRequest():
            user.reads.check(request.name + b"/")
        case rpc.LeaseGrantRequest():
            user.check_writer()
        case rpc.LeaseRevokeRequest():
            user.check_writer()
            return {request.id}
        case rpc.HashRequest() | rpc.HashKVRequest():
            user.reads.check(b"\0", b"\0")
        case rpc.LeaseTimeToLiveRequest() | rpc.LeaseLeasesRequest():
            pass  # the handlers check each lease at the moment they read it
        case rpc.AlarmRequest():
            pass
        case _:  # compactions and other requests that affect the whole map
            raise _denied()
    return set()


def _denied() -> GrpcError:
    return GrpcError(Status.PERMISSION_DENIED, "etcdserver: permission denied")
