"""etcd's Cluster, Maintenance and Auth services, to the extent that they apply to embedded peers."""

import zlib
from collections.abc import Mapping
from typing import Final, NoReturn

from replikv.etcd.backend import NO_LEADER, Backend, etcd_id
from replikv.etcd.grpc import Context, GrpcError, Method, Status, unary
from replikv.etcd.rpc import (
    AlarmRequest,
    AlarmResponse,
    AuthenticateRequest,
    AuthenticateResponse,
    AuthStatusRequest,
    AuthStatusResponse,
    DefragmentRequest,
    DefragmentResponse,
    HashKVRequest,
    HashKVResponse,
    HashRequest,
    HashResponse,
    HealthCheckRequest,
    HealthCheckResponse,
    Member,
    MemberListRequest,
    MemberListResponse,
    StatusRequest,
    StatusResponse,
    Unread,
)
from replikv.etcd.urls import urls_of

__all__ = ["HEALTH", "VERSION", "AuthService", "ClusterService", "MaintenanceService"]

VERSION: Final = "3.4.0"
"""The etcd version whose API the gateway implements. Clients parse this string."""


USER_METHODS: Final = (
    *("AuthEnable", "AuthDisable", "UserAdd", "UserGet", "UserList", "UserDelete", "UserChangePassword"),
    *("UserGrantRole", "UserRevokeRole", "RoleAdd", "RoleGet", "RoleList", "RoleDelete"),
    *("RoleGrantPermission", "RoleRevokePermission"),
)


def _unimplemented(advice: str) -> Method:
    """Create a method that fails with UNIMPLEMENTED and explains what to do instead."""

    async def refuse(_request: Unread, _context: Context) -> NoReturn:
        raise GrpcError(Status.UNIMPLEMENTED, f"replikv: {advice}")

    return unary(Unread, Unread, refuse)


async def _check_health(request: HealthCheckRequest, _context: Context) -> HealthCheckResponse:
    if request.service:
        raise GrpcError(Status.NOT_FOUND, "unknown service")
    return HealthCheckResponse(status=1)  # SERVING


HEALTH: Final = {"Check": unary(HealthCheckRequest, HealthCheckResponse, _check_health)}
"""The ``grpc.health.v1.Health`` service, for probes. As in etcd, it only reports that the server is running."""


class ClusterService:
    """The ``etcdserverpb.Cluster`` service."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def methods(self) -> Mapping[str, Method]:
        """Return the service's methods by name."""
        unimplemented = _unimplemented(
            "members are managed by the application; add one by starting it with join=, and remove one with"
            " cluster.remove_member()"
        )
        return {
            "MemberList": self._backend.unary(MemberListRequest, MemberListResponse, self._list),
            **dict.fromkeys(("MemberAdd", "MemberRemove", "MemberUpdate", "MemberPromote"), unimplemented),
        }

    async def _list(self, request: MemberListRequest) -> MemberListResponse:
        if request.linearizable:
            await self._backend.store.barrier()
        members = [
            Member(
                id=etcd_id(node_id),
                name=node_id,
                peer_urls=[f"http://{member.address}"] if member.address else [],
                client_urls=urls_of(self._backend, node_id),
                is_learner=member.role == "learner",
            )
            for node_id, member in self._backend.cluster.status().members.items()
        ]
        return MemberListResponse(header=self._backend.header(0), members=members)


class AuthService:
    """The ``etcdserverpb.Auth`` service."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend

    def methods(self) -> Mapping[str, Method]:
        """Return the service's methods by name."""
        unimplemented = _unimplemented(
            "users are managed by the application; pass users= to EtcdGateway, or a --config file to 'replikv run'"
        )
        return {
            "Authenticate": self._backend.unary_with_context(
                AuthenticateRequest, AuthenticateResponse, self._authenticate
            ),
            "AuthStatus": self._backend.unary(AuthStatusRequest, AuthStatusResponse, self._status),
            **dict.fromkeys(USER_METHODS, unimplemented),
        }

    async def _authenticate(self, request: AuthenticateRequest, context: Context) -> AuthenticateResponse:
        token = self._backend.users.authenticate(request.name, request.password)
        context.account.client.trust()
        return AuthenticateResponse(header=self._backend.header(), token=token)

    async def _status(self, _: AuthStatusRequest) -> AuthStatusResponse:
        return AuthStatusResponse(header=self._backend.header(), enabled=self._backend.users.enabled)


class MaintenanceService:
    """The ``etcdserverpb.Maintenance`` service."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._store = backend.store

    def methods(self) -> Mapping[str, Method]:
        """Return the service's methods by name."""
        unary = self._backend.unary
        return {
            "Status": unary(StatusRequest, StatusResponse, self._status),
            "Alarm": unary(AlarmRequest, AlarmResponse, self._alarm),
            "Defragment": unary(DefragmentRequest, DefragmentResponse, self._defragment),
            "HashKV": unary(HashKVRequest, HashKVResponse, self._hash_kv),
            "Hash": unary(HashRequest, HashResponse, self._hash),
            "Snapshot": _unimplemented(
                "etcd snapshots are not supported; write a backup from the application with cluster.backup()"
            ),
            "MoveLeader": _unimplemented("transfer leadership from the application with cluster.transfer_leadership()"),
        }

    async def _status(self, _: StatusRequest) -> StatusResponse:
        status = self._backend.cluster.status()
        keyspace = self._backend.peer.replica.keyspace
        size = keyspace.state_bytes + keyspace.history_bytes
        return StatusResponse(
            header=self._backend.header(),
            version=VERSION,
            db_size=size,
            db_size_in_use=size,
            leader=0 if status.leader is None else etcd_id(status.leader),
            raft_index=status.commit_index,
            raft_term=status.term,
            raft_applied_index=status.applied_index,
            errors=[NO_LEADER] if status.leader is None else [],
            is_learner=status.members[status.node_id].role == "learner",
        )

    async def _alarm(self, _: AlarmRequest) -> AlarmResponse:
        """Return an empty alarm list. replikv rejects writes that exceed a limit without raising an alarm."""
        return AlarmResponse(header=self._backend.header())

    async def _defragment(self, _: DefragmentRequest) -> DefragmentResponse:
        """Do nothing, because unlike etcd, replikv has no database file to defragment."""
        return DefragmentResponse(header=self._backend.header())

    async def _hash(self, _: HashRequest) -> HashResponse:
        found = await self._hash_kv(HashKVRequest())
        return HashResponse(header=found.header, hash=found.hash)

    async def _hash_kv(self, request: HashKVRequest) -> HashKVResponse:
        """Return a checksum of the visible entries at a revision. A mismatch between peers indicates corruption."""
        backend = self._backend
        revision = request.revision or self._store.revision
        backend.check_retained(revision)
        response = HashKVResponse(
            header=backend.header(), compact_revision=backend.compacted or -1, hash_revision=revision
        )
        async for part in backend.slices(iter(self._store.entries(revision=revision))):
            for entry in part:
                if not backend.hides(entry.key):
                    response.hash = zlib.crc32(backend.key_value(entry).SerializeToString(), response.hash)
        return response
