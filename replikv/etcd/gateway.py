"""The etcd gateway: a server for etcd clients that runs alongside a peer."""

import contextlib
import errno
import ipaddress
import math
import socket
import ssl
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from types import TracebackType
from typing import Any, Final, Self

import trio

from replikv import (
    AddressError,
    Cluster,
    ClusterClosedError,
    ConfigurationError,
    ReplikvError,
    TlsFiles,
)
from replikv.cluster.lowlevel import lifecycle_of
from replikv.etcd.backend import Backend
from replikv.etcd.cluster import HEALTH, AuthService, ClusterService, MaintenanceService
from replikv.etcd.concurrency import ElectionService, LockService
from replikv.etcd.grpc import ALPN_PROTOCOLS, Method, serve_grpc
from replikv.etcd.json_api import JsonApi
from replikv.etcd.kv import KVService
from replikv.etcd.leases import LeaseService
from replikv.etcd.limits import Limits
from replikv.etcd.listening import Listening
from replikv.etcd.time_slices import TimeSlice
from replikv.etcd.tls import GatewayCredentials, follow_files
from replikv.etcd.urls import publish_url
from replikv.etcd.users import Users, parse_users
from replikv.etcd.watches import WatchService
from replikv.machine.reserved_keys import DECLARATIONS_PREFIX, HISTORY_PREFIX
from replikv.process.logs import get_logger
from replikv.process.threads import run_in_thread
from replikv.transport.addresses import is_ip_address
from replikv.transport.binding import is_exposed
from replikv.transport.tls_files import has_ca, paths_of

__all__ = ["EtcdGateway", "limits_of", "services_of"]

PORT_MAX: Final = 65535

STALE_TEXTS_INTERVAL_S: Final = 60.0
"""How often to delete saved JSON text that is out of date.

When a client writes a JSON value, the gateway also saves the original text. That text is out of date once the value
changes.
"""


class EtcdGateway:
    """A server for the etcd v3 API, which lets etcdctl and etcd clients in any language use this peer's map.

    ::

        async with Cluster("a") as cluster, EtcdGateway(cluster):
            ...

    Keys and text values are stored in the map as str, and binary values as bytes. Values of other types written from
    Python are served as JSON. Inside JSON, bytes are Base64 strings, dates are ISO 8601 strings, ``Decimal`` and
    ``UUID`` values are strings too, and sets are arrays. See docs/etcd.md for the differences from etcd.

    The ``async with`` block is entered once clients can connect. When the block exits, or if the cluster shuts down
    first, client calls fail with UNAVAILABLE. An exception raised in the body propagates unchanged.

    With ``from_env()`` or ``workers=True``, every worker on a host can enter a gateway with the same address. One of
    them serves it, and another takes over when that worker leaves its block, shuts down its cluster or is killed. If a
    waiting worker has different options from the one that serves, it logs a warning, and ``doctor()`` reports it.

    If the gateway has ``users``, each call requires the following permissions:

    - A range, a watch or a comparison requires read access to all the keys in its range.
    - A put, a delete, a lock or a campaign requires write access to all its keys.
    - A transaction requires access to the keys in both of its branches.
    - Granting a lease requires write access to at least one prefix. Renewing a lease, revoking it or attaching a key to
      it also requires write access to all its keys. Every renewal is checked, and a denied renewal ends its stream. As
      in etcd, a lease has no owner, so any user with that access can renew or revoke it.
    - Listing a lease's keys requires read access to all of them. Listing the leases requires that for every lease.
    - ``Hash`` and ``HashKV`` require read access to the empty prefix, and skip the keys that are hidden from clients.
      ``Compact`` and ``Defragment`` require write access to the empty prefix.
    - ``MemberList``, ``Status``, ``/version`` and ``/health`` require no login.

    When a token expires, open streams continue and the client can still renew its leases. Changing a password expires
    that user's tokens.

    If a lease holds an internal key or a key outside ``prefix``, clients cannot list, renew or revoke it, or attach
    keys to it. The member list shows the gateways that have the same ``prefix`` and ``read_only`` as this one.
    A worker that has had no quorum since it started lists only its own gateways. Overwriting a lock's key changes only
    what ``Lock.owners()`` reports.

    Clients may notice two differences from etcd. A change to a live setting advances the revision by two, because its
    history record is a separate write. Watch events arrive in order, and a revision's events arrive together, but a
    response may contain more or fewer revisions than it would with etcd.

    The gateway has these limits:

    - It accepts 256 connections, plus 256 that have yet to log in. At the limit, a new connection displaces an idle
      one, or is closed if none is idle.
    - Clients share 256 MiB of memory. A request or response that does not fit fails with RESOURCE_EXHAUSTED (HTTP 429).
      If the request had already changed keys, the error says so and gives the revision.
    - A request that takes over 60 seconds to arrive fails with DEADLINE_EXCEEDED (HTTP 504). Watches, keep-alive
      streams and lock waits can last indefinitely. ``replikv/etcd/limits.py`` has the other timeouts.
    - A transaction's comparisons and writes count towards ``Settings.operations_per_command_max``, as does each key in
      a range that it compares or deletes. This is the only limit that you can change.
    - A transaction's reads do not count, but they are served after its writes, and fail if they exceed 64 MiB. A
      transaction that returns an error may therefore have been applied. The error says whether it was.

    A few things look different from Python than they do to etcd clients:

    - A key that is not valid UTF-8 is escaped to a str that sorts in the same position. The escaped key contains four
      U+10FFFF characters in a row.
    - A negative lease ID has ``2**64`` added to it.
    - ``etcdctl compact 10`` is equivalent to ``store.compact(9)``, because etcd keeps the changes made in revision 10.
    - The gateway stores keys of its own. ``_replikv/first-change`` advances a new map to etcd's initial revision of 1,
      and ``_replikv/json/`` preserves the formatting of clients' JSON values.

    Args:
        cluster: The cluster to serve. It must be running when the gateway starts.
        listen: The ``"host:port"`` address to bind to. Port 0 selects a free port in each worker, which you can read
            from :attr:`address`. Any address other than loopback requires ``users``, client certificates or
            ``no_auth``, even with ``read_only``.
        tls: A :class:`~replikv.TlsFiles`, which the gateway reloads as a peer does, and whose problems ``doctor()``
            reports. Clients need a certificate if it has a ``ca``. Alternatively, a server-side SSL context, which is
            neither reloaded nor checked. It requires client certificates if ``verify_mode`` is ``ssl.CERT_REQUIRED``.
        prefix: Expose only the keys under this prefix. Clients see the keys with the prefix removed. They cannot
            compact the history.
        read_only: Allow clients to read and watch, but not to write.
        json: Key prefixes, as clients see them, under which clients read and write every value as JSON. For example,
            ``etcdctl put flags/dark-mode false`` then stores Python's False. Invalid JSON is rejected under these
            prefixes.
        users: Maps each user name to ``{"password": "...", "read": [prefixes], "write": [prefixes]}``. If set, clients
            must authenticate with a name and password. Write access implies read access. Configure the same users on
            all of a cluster's gateways. A setting's history records the user's name or, without users, the client's IP
            address.
        token_ttl_s: How many seconds a client can be idle before it must authenticate again. The default matches
            etcd's. The gateways' clocks must agree to within this time.
        hosts: Additional hostnames that JSON API clients may use to reach this gateway without TLS. Other names are
            rejected to prevent DNS rebinding attacks from web pages. IP addresses are always accepted. So are
            ``localhost``, the machine's hostname, and the host in the gateway's or the peer's address.
        no_auth: Listen beyond loopback without users or client certificates, for example behind a service mesh that
            authenticates clients. The peers' ``no_auth`` and ``REPLIKV_NO_AUTH`` do not apply to the gateway.

    Raises:
        ConfigurationError: An argument is invalid, or other hosts could connect without credentials. For a host name
            in ``listen``, and for TLS files that cannot be loaded, it is raised when the gateway starts.
        AddressError: The address cannot be bound, for example because another program, another cluster or another
            gateway in this process has it. Raised when the gateway starts.
    """

    def __init__(
        self,
        cluster: Cluster,
        listen: str = "127.0.0.1:2379",
        *,
        tls: TlsFiles | ssl.SSLContext | None = None,
        prefix: str = "",
        read_only: bool = False,
        json: Sequence[str] = (),
        users: Mapping[str, Mapping[str, Any]] | None = None,
        token_ttl_s: float = 300.0,
        hosts: Sequence[str] = (),
        no_auth: bool = False,
    ) -> None:
        if not isinstance(cluster, Cluster):
            raise ConfigurationError(
                f"the first argument must be a replikv.Cluster, not {cluster!r:.100}; if you use replikv.aio or"
                " replikv.blocking, import EtcdGateway from replikv.aio.etcd or replikv.blocking.etcd"
            )
        if isinstance(json, str):
            raise ConfigurationError(f"json must be a sequence of prefixes, not a single string; use json=({json!r},)")
        if isinstance(hosts, str):
            raise ConfigurationError(f"hosts must be a sequence of names, not a single string; use hosts=({hosts!r},)")
        if str(prefix).startswith((HISTORY_PREFIX, DECLARATIONS_PREFIX)):
            raise ConfigurationError(
                f"the keys under {prefix:.200} are hidden from etcd clients; choose a different prefix"
            )
        if type(token_ttl_s) not in (int, float) or not 0 < token_ttl_s < math.inf:
            raise ConfigurationError(f"token_ttl_s must be a positive number of seconds, not {token_ttl_s!r}")
        if not isinstance(tls, TlsFiles | ssl.SSLContext | None):
            raise ConfigurationError(f"tls must be a TlsFiles or an ssl.SSLContext, not a {type(tls).__name__}")
        if isinstance(tls, ssl.SSLContext) and tls.post_handshake_auth and tls.verify_mode is ssl.CERT_REQUIRED:
            raise ConfigurationError(
                "tls has post_handshake_auth, so it accepts clients without a certificate: set"
                " post_handshake_auth = False"
            )
        if not isinstance(no_auth, bool):
            raise ConfigurationError(f"no_auth must be True or False, not {no_auth!r:.100}")
        self._no_auth = no_auth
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
        self._listener: Listening | None = None
        self._context_manager: AbstractAsyncContextManager[None] | None = None
        self._credentials = GatewayCredentials(tls) if isinstance(tls, TlsFiles) else None
        if is_ip_address(self._host):
            self._access([self._host])  # so that the program fails before its peer has joined a cluster

    @property
    def address(self) -> str:
        """The address for ``etcdctl --endpoints``, whichever worker serves it. Empty until the gateway has started."""
        return "" if self._listener is None else _join(*self._listener.address)

    @property
    def is_serving(self) -> bool:
        """Whether this process is the one that listens on :attr:`address`."""
        return self._listener is not None and bool(self._listener.listeners)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve clients until cancelled. Start this in your own nursery with ``await nursery.start(gateway.run)``."""
        async with self._listening() as listening:
            await self._serve(listening, task_status=task_status)

    async def __aenter__(self) -> Self:
        if self._context_manager is not None:
            raise ConfigurationError("an EtcdGateway can be entered only once; create a new one to start again")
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
        error: BaseException | None = None
        async with self._listening() as listening, trio.open_nursery() as nursery:
            await nursery.start(self._serve, listening)
            try:
                yield
            except trio.Cancelled:
                raise
            except BaseException as exc:  # the nursery would wrap it in an exception group
                error = exc
            nursery.cancel_scope.cancel()
        if error is not None:
            raise error

    async def _serve(self, listening: Listening, *, task_status: trio.TaskStatus[None]) -> None:
        try:
            await self._serve_while_running(listening, task_status)
        finally:  # on threads, the block's own exit can come much later than its cancellation
            listening.close()
        await trio.sleep_forever()

    async def _serve_while_running(self, listening: Listening, task_status: trio.TaskStatus[None]) -> None:
        async with lifecycle_of(self._cluster).borrow() as cluster_stopped, trio.open_nursery() as nursery:
            users = Users(self._users, self._cluster.status().cluster_id, self._token_ttl_s)
            backend = Backend(
                self._cluster, nursery, prefix=self._prefix, read_only=self._read_only, json=self._json, users=users
            )
            if self._credentials is not None:
                await nursery.start(follow_files, self._cluster, self._credentials)
            if listening.listeners:
                await self._accept_clients(backend, listening)
            else:
                get_logger("etcd", node=backend.peer.node_id).info("etcd gateway on standby", address=self.address)
                nursery.start_soon(self._take_over, backend, listening)
            task_status.started()
            if listening.is_shared:  # a block that outlasts its cluster must not keep the port from the other workers
                await cluster_stopped.wait()
                nursery.cancel_scope.cancel()

    async def _take_over(self, backend: Backend, listening: Listening) -> None:
        await listening.take_over()
        with contextlib.suppress(ClusterClosedError):  # _serve is about to release the address
            await self._accept_clients(backend, listening)

    async def _accept_clients(self, backend: Backend, listening: Listening) -> None:
        """Start serving in the backend's nursery."""
        services = services_of(backend)
        json_api = JsonApi(backend, services, self._allowed_hosts())
        await backend.nursery.start(publish_url, backend, self._url())
        await backend.nursery.start(
            partial(
                serve_grpc,
                services,
                listening.listeners,
                tls=self._contexts(),
                limits=limits_of(backend),
                fallback=json_api.serve,
            )
        )
        if self._json and not self._read_only:
            backend.nursery.start_soon(_delete_stale_texts, backend)
        log, access = get_logger("etcd", node=backend.peer.node_id), self._access(listening.hosts)
        log.info("etcd gateway started", address=self.address, access=access, encrypted=self._tls is not None)

    @contextlib.asynccontextmanager
    async def _listening(self) -> AsyncGenerator[Listening]:
        """Bind the address, unless another worker has. Release it on exit, even if the server never got to start."""
        if self._credentials is not None:
            await run_in_thread(self._credentials.reload, abandon_on_cancel=True)
        async with contextlib.AsyncExitStack() as stack:
            try:
                found = await trio.socket.getaddrinfo(self._host, self._port, type=socket.SOCK_STREAM)
                hosts = list(dict.fromkeys(_ip_address(address) for *_, address in found))
                self._access(hosts)
                listening = Listening(lifecycle_of(self._cluster), hosts, self._port)
                await stack.enter_async_context(listening.opened(self._options(hosts)))
            except OSError as exc:
                advice = "; stop the program or gateway that has it, or choose a different port"
                raise AddressError(
                    exc.errno,
                    f"the etcd gateway cannot listen on {self._listen_at}: {exc.strerror or exc}"
                    f"{advice if exc.errno == errno.EADDRINUSE else ''}",
                ) from exc
            self._listener = listening
            yield listening

    def _options(self, hosts: Sequence[str]) -> str:
        """Return a text of the options that workers compare. It contains the passwords."""
        users = [(name, user.password, user.reads.prefixes, user.writes.prefixes) for name, user in self._users.items()]
        tls: object
        if isinstance(self._tls, ssl.SSLContext):
            tls = self._tls.verify_mode
            with contextlib.suppress(NotImplementedError):  # truststore's subclass cannot list its CAs
                tls = tls, sorted(self._tls.get_ca_certs(binary_form=True))
        else:
            tls = self._tls and paths_of(self._tls)
        lists = [sorted(each) for each in (hosts, users, self._json, self._hosts)]
        return ascii([*lists, tls, self._prefix, self._read_only, float(self._token_ttl_s)])

    def _access(self, hosts: Sequence[str]) -> str:
        """Return who can use a gateway at these IP addresses. Raise ConfigurationError if that is anyone, unasked."""
        if _requires_certificates(self._tls):
            return "clients with a certificate"
        if self._users:
            return "clients with a name and a password"
        if not is_exposed(hosts):
            return "any process on this host"
        if self._no_auth:
            return "anyone who can connect"
        raise ConfigurationError(
            f"the etcd gateway will not listen on {self._listen_at} without users or client certificates, because"
            f" anyone who can reach it could {'read' if self._read_only else 'read and change'} the map, including its"
            " secrets. Pass users= or tls=TlsFiles(cert, key, client_ca), or listen on 127.0.0.1. For 'replikv run',"
            " define [users] in the --config file, or pass --etcd-cert and --etcd-client-ca. If a service mesh"
            " authenticates the clients, pass no_auth=True to EtcdGateway, or --etcd-no-auth to 'replikv run'"
        )

    def _contexts(self) -> Callable[[], ssl.SSLContext] | None:
        """Return the function that provides each connection's SSL context, or None without TLS."""
        if isinstance(given := self._tls, ssl.SSLContext):
            given.set_alpn_protocols(ALPN_PROTOCOLS)
            return lambda: given
        return None if self._credentials is None else self._credentials.context

    def _url(self) -> str:
        """Return this gateway's client URL, which appears in the etcd member list of every gateway in the cluster."""
        host, port = _split(self.address)
        if ipaddress.ip_address(host).is_unspecified:  # bound to all interfaces: use the address that peers dial
            host = self._member_host() or host
        return f"{'http' if self._tls is None else 'https'}://{_join(host, port)}"

    def _allowed_hosts(self) -> set[str] | None:
        """Return the hostnames that JSON API clients may use to reach this gateway.

        With TLS, return None to allow any name, because clients verify the name against the certificate.
        """
        if self._tls is not None:
            return None
        return {self._host, self._member_host(), socket.gethostname(), *self._hosts}

    def _member_host(self) -> str:
        """Return the host part of this peer's advertised address, or an empty string if it has none."""
        status = self._cluster.status()
        member = status.members.get(status.node_id)
        return member.address.rpartition(":")[0].strip("[]") if member else ""


def _requires_certificates(tls: TlsFiles | ssl.SSLContext | None) -> bool:
    if isinstance(tls, ssl.SSLContext):
        return tls.verify_mode is ssl.CERT_REQUIRED
    return tls is not None and has_ca(tls)


async def _delete_stale_texts(backend: Backend) -> None:
    while True:
        await trio.sleep(STALE_TEXTS_INTERVAL_S)
        with contextlib.suppress(ReplikvError):
            await backend.values.delete_stale_texts()


def limits_of(backend: Backend) -> Limits:
    """Return the limits that all of a gateway's connections share."""
    return Limits(TimeSlice(backend.count_work), backend.users.has_token if backend.users.enabled else None)


def services_of(backend: Backend) -> dict[str, Mapping[str, Method]]:
    """Return a dict that maps each fully qualified gRPC service name to the service's methods, keyed by name."""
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


def _ip_address(address: tuple[Any, ...]) -> str:
    """Return the host of a socket address, with the scope that a link-local IPv6 address needs."""
    return f"{address[0]}%{address[3]}" if address[3:] and address[3] else str(address[0])


def _split(address: str) -> tuple[str, int]:
    """Split an address into host and port. Raise ConfigurationError if it is malformed."""
    host, _, port = address.rpartition(":")
    if not host or not port.isascii() or not port.isdigit() or int(port) > PORT_MAX:
        raise ConfigurationError(f"{address!r} is not a valid listen address; expected host:port, as in 127.0.0.1:2379")
    return host.removeprefix("[").removesuffix("]"), int(port)


def _join(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
