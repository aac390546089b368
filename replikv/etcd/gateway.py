"""The gateway: a server for clients of etcd, beside a peer of the cluster."""

from __future__ import annotations

import contextlib
import ipaddress
import math
import socket
import ssl
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from types import TracebackType
from typing import Any, Final, Self

import trio

from replikv import (
    AddressError,
    Cluster,
    ConfigurationError,
    ReplikvError,
)
from replikv.etcd.backend import Backend
from replikv.etcd.cluster import HEALTH, AuthService, ClusterService, MaintenanceService
from replikv.etcd.concurrency import ElectionService, LockService
from replikv.etcd.grpc import Method, serve_grpc
from replikv.etcd.json_api import JsonApi
from replikv.etcd.kv import KVService
from replikv.etcd.leases import LeaseService
from replikv.etcd.time_slices import TimeSlice
from replikv.etcd.urls import publish_url
from replikv.etcd.users import Users, parse_users
from replikv.etcd.watches import WatchService
from replikv.process.logs import get_logger

__all__ = ["EtcdGateway", "services_of"]

PORT_MAX: Final = 65535

STALE_TEXTS_INTERVAL_S: Final = 60.0
"""How often texts of JSON are deleted whose values have changed."""


class EtcdGateway:
    """Serves etcd's v3 API, so that etcdctl and etcd's clients in any language work on the map of this peer.

    ::

        async with Cluster("a") as cluster, EtcdGateway(cluster):
            ...

    Keys and text are str in the map, other bytes are bytes. What Python has put as something else is read as JSON.
    ``docs/etcd.md`` lists the differences from etcd.

    The block is entered when clients can connect. When it is left, their calls end with UNAVAILABLE. An exception of
    the body leaves as it is. When the cluster closes first, all calls end with UNAVAILABLE.

    Args:
        cluster: the peer. It must be open when the gateway is entered.
        listen: ``"host:port"``; port 0 is any free one: see ``address``. Only clients on this machine can connect to a
            loopback address. Every client that can connect reads and writes the map: see ``tls`` and ``users``.
        tls: a context for servers. With ``verify_mode = ssl.CERT_REQUIRED``, clients need a certificate.
        prefix: clients see the keys below it, and no others, without the prefix.
        read_only: clients read and watch, and change nothing.
        json: prefixes, as clients see them, below which all values are JSON for clients: ``etcdctl put
            flags/dark-mode false`` is False in Python. Text that is not JSON is rejected there.
        users: name -> ``{"password": "...", "read": [prefixes], "write": [prefixes]}``. With users, clients need a name
            and a password. A user also reads what it may write. Give all gateways of a cluster the same users.
        token_ttl_s: a client that makes no call for so long must send its password again. etcd: 300.
        hosts: further host names by which clients of the JSON API call this gateway without TLS. Others are refused,
            since a page in a browser can make its own name point here. IP addresses are always accepted.

    Raises:
        ConfigurationError: arguments that make no sense.
        AddressError: when entered; the address cannot be bound.
    """

    def __init__(
        self,
        cluster: Cluster,
        listen: str = "127.0.0.1:2379",
        *,
        tls: ssl.SSLContext | None = None,
        prefix: str = "",
        read_only: bool = False,
        json: Sequence[str] = (),
        users: Mapping[str, Mapping[str, Any]] | None = None,
        token_ttl_s: float = 300.0,
        hosts: Sequence[str] = (),
    ) -> None:
        if not isinstance(cluster, Cluster):
            raise ConfigurationError(
                f"the first argument must be a replikv.Cluster, not {cluster!r:.100}: with one of replikv.aio or"
                " replikv.blocking, import EtcdGateway from replikv.aio.etcd or replikv.blocking.etcd"
            )
        if isinstance(json, str):
            raise ConfigurationError(f"json takes several prefixes: json=({json!r},)")
        if isinstance(hosts, str):
            raise ConfigurationError(f"hosts takes several names: hosts=({hosts!r},)")
        if type(token_ttl_s) not in (int, float) or not 0 < token_ttl_s < math.inf:
            raise ConfigurationError(f"token_ttl_s must be a number of seconds above 0, not {token_ttl_s!r}")
        self._users = {} if users is None else parse_users(users)
        self._token_ttl_s = token_ttl_s
        self._hosts = tuple(hosts)
        self._cluster = cluster
        self._listen_at = listen
        self._host, self._port = _split(listen)
        self._tls = tls
        self._prefix = prefix
        self._read_only = read_only
        self._json = tuple(json)
        self._address = ""
        self._context_manager: AbstractAsyncContextManager[None] | None = None

    @property
    def address(self) -> str:
        """What the gateway listens at, for ``etcdctl --endpoints``; empty until it does."""
        return self._address

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled, in a nursery of yours: ``await nursery.start(gateway.run)``."""
        await self._serve(await self._listen(), task_status=task_status)

    async def __aenter__(self) -> Self:
        if self._context_manager is not None:
            raise ConfigurationError("an EtcdGateway is entered once: make a new one to start again")
        self._context_manager = self._serving()
        await self._context_manager.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        assert self._context_manager is not None
        return await self._context_manager.__aexit__(kind, error, traceback)

    @contextlib.asynccontextmanager
    async def _serving(self) -> AsyncGenerator[None]:
        listeners = await self._listen()
        error: BaseException | None = None
        async with trio.open_nursery() as nursery:
            await nursery.start(self._serve, listeners)
            try:
                yield
            except trio.Cancelled:
                raise
            except BaseException as exc:  # the nursery would wrap it
                error = exc
            nursery.cancel_scope.cancel()
        if error is not None:
            raise error

    async def _serve(
        self, listeners: list[trio.SocketListener], *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        async with trio.open_nursery() as nursery:
            users = Users(self._users, self._cluster.status().cluster_id, self._token_ttl_s)
            backend = Backend(
                self._cluster, nursery, prefix=self._prefix, read_only=self._read_only, json=self._json, users=users
            )
            services = services_of(backend)
            json_api = JsonApi(backend, services, self._allowed_hosts())
            await nursery.start(publish_url, backend, self._url())
            await nursery.start(
                partial(
                    serve_grpc,
                    services,
                    listeners,
                    tls=self._tls,
                    time_slice=TimeSlice(backend.count_work),
                    fallback=json_api.serve,
                )
            )
            if self._json and not self._read_only:
                nursery.start_soon(_delete_stale_texts, backend)
            task_status.started()

    async def _listen(self) -> list[trio.SocketListener]:
        try:
            listeners = await trio.open_tcp_listeners(self._port, host=self._host)
        except OSError as exc:
            raise AddressError(
                exc.errno, f"the gateway for etcd's clients cannot listen at {self._listen_at}: {exc.strerror or exc}"
            ) from exc
        hosts = [str(listener.socket.getsockname()[0]) for listener in listeners]
        port = listeners[0].socket.getsockname()[1]
        self._address = _join(hosts[0], port)
        self._log_access(hosts)
        return listeners

    def _log_access(self, hosts: Sequence[str]) -> None:
        """Log which clients can connect."""
        log = get_logger("etcd", node=self._cluster.status().node_id)
        if self._tls is not None and self._tls.verify_mode is ssl.CERT_REQUIRED:
            access = "clients with a certificate"
        elif self._users:
            access = "clients with a name and a password"
        elif all(ipaddress.ip_address(host).is_loopback for host in hosts):
            access = "every process of this machine"
        else:
            log.warning(
                "etcd gateway open to everyone",
                address=self._address,
                encrypted=self._tls is not None,
                advice="give it users=, or tls= with verify_mode = ssl.CERT_REQUIRED, or listen at 127.0.0.1",
            )
            return
        log.info("etcd gateway started", address=self._address, access=access, encrypted=self._tls is not None)

    def _url(self) -> str:
        """For the member lists of all gateways."""
        host, port = _split(self._address)
        if ipaddress.ip_address(host).is_unspecified:  # every address of this machine: take the one that peers dial
            host = self._member_host() or host
        return f"{'http' if self._tls is None else 'https'}://{_join(host, port)}"

    def _allowed_hosts(self) -> set[str] | None:
        """The host names by which clients of the JSON API may call this gateway. With TLS, the client checks."""
        if self._tls is not None:
            return None
        return {self._host, self._member_host(), socket.gethostname(), *self._hosts}

    def _member_host(self) -> str:
        """The host that peers dial; empty without one."""
        status = self._cluster.status()
        member = status.members.get(status.node_id)
        return member.address.rpartition(":")[0].strip("[]") if member else ""


async def _delete_stale_texts(backend: Backend) -> None:
    while True:
        await trio.sleep(STALE_TEXTS_INTERVAL_S)
        with contextlib.suppress(ReplikvError):
            await backend.values.delete_stale_texts()


def services_of(backend: Backend) -> dict[str, Mapping[str, Method]]:
    """Full name of a service -> name of a method -> method."""
    return {
        "etcdserverpb.KV": KVService(backend).methods(),
        "etcdserverpb.Watch": WatchService(backend).methods(),
        "etcdserverpb.Lease": LeaseService(backend).methods(),
        "etcdserverpb.Cluster": ClusterService(backend).methods(),
        "etcdserverpb.Maintenance": MaintenanceService(backend).methods(),
        "etcdserverpb.Auth": AuthService(backend).methods(),
        "grpc.health.v1.Health": HEALTH,
        "v3lockpb.Lock": LockService(backend).methods(),
        "v3electionpb.Election": ElectionService(backend).methods(),
    }


def _split(address: str) -> tuple[str, int]:
    """Host and port. Raises ConfigurationError."""
    host, _, port = address.rpartition(":")
    if not host or not port.isascii() or not port.isdigit() or int(port) > PORT_MAX:
        raise ConfigurationError(
            f"{address!r} is not an address to listen at: expected host:port, as in 127.0.0.1:2379"
        )
    return host.removeprefix("[").removesuffix("]"), int(port)


def _join(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
