"""A gateway's listening sockets, and how the workers of one host take turns at the same address.

The port is the lock: the worker that has bound it serves, and the others are *standbys*, which keep trying to bind it.
Two processes therefore never share a port, and containers with separate networks each serve their own.

A failed bind does not say who has the port. Each worker therefore locks a file in the data directory, and writes a
*claim* to it once it serves. A worker may become a standby only if it finds the claim of a live process. Other programs
and other clusters have no claim there, so their ports are errors.
"""

import contextlib
import errno
import hashlib
import ipaddress
import itertools
import json
import os
import urllib.parse
from collections.abc import AsyncGenerator, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import trio

from replikv.cluster.lifecycle import Lifecycle
from replikv.cluster.workers.slots import open_lock
from replikv.errors import StorageError
from replikv.etcd.urls import announced_urls
from replikv.etcd.users import KEY_ROUNDS
from replikv.process.forks import register_at_fork
from replikv.process.logs import get_logger
from replikv.process.threads import run_in_thread
from replikv.storage.filesystem import File, OsFileSystem
from replikv.transport.addresses import Address, is_ip_address
from replikv.transport.connection import close_inherited

__all__ = ["Listening"]

RETRY_S: Final = 0.1
"""How often a standby tries to bind. This costs about 0.5% of a core, and gRPC clients wait longer to reconnect."""

CLAIM_BYTES_MAX: Final = 64 * 1024

_open: Final[list[Listening]] = []
"""The gateways of this process. A forked child removes those of its parent."""


class _Claim(NamedTuple):
    """What a serving worker tells the others."""

    node_id: str
    network: int
    hosts: Sequence[str]
    options: str
    """A digest of the gateway's options, or an empty string if they are unknown."""


class Listening:
    """One gateway's hold on a port at some IP addresses. Only a worker with a fixed port can be a standby."""

    def __init__(self, lifecycle: Lifecycle, hosts: Sequence[str], port: int) -> None:
        self._lifecycle = lifecycle
        self._peer = lifecycle.open_peer()
        self.hosts, self._port = hosts, port
        runner = lifecycle.runner
        self._directory = runner.data_dir / "workers" if runner.host and runner.data_dir and port else None
        self._claim = _Claim(self._peer.node_id, 0, hosts, "")
        self._file: File | None = None
        self._finding = ""
        self.address = Address(hosts[0], port)
        self.listeners: list[trio.SocketListener] = []
        """Empty in a standby."""

    @property
    def is_shared(self) -> bool:
        """Whether other workers may be waiting for this address."""
        return self._directory is not None

    @contextlib.asynccontextmanager
    async def opened(self, options: str) -> AsyncGenerator[None]:
        """Bind the address or become a standby. Raises OSError on entry. ``options`` may contain passwords."""
        register_at_fork(self)
        gateways = self._lifecycle.registrations.gateways
        gateways.append(findings := lambda: [self._finding] if self._finding else [])
        _open.append(self)
        try:
            if self._directory is not None:
                await run_in_thread(self._prepare_claim, self._directory, options, self._peer.status().cluster_id)
            await self._bind_or_find_server()
            yield
        finally:
            gateways.remove(findings)
            self.close()

    async def take_over(self) -> None:
        """Wait until this process has bound the address. Meanwhile, report any problem with the process that has."""
        while not self.listeners:
            check_at = trio.current_time() + self._peer.settings.connect_timeout_s
            while not self.listeners and trio.current_time() < check_at:
                await trio.sleep(RETRY_S)
                with contextlib.suppress(OSError):
                    await self._bind()
            try:
                if not self.listeners:
                    await self._bind_or_find_server()
            except OSError as exc:
                self._report(
                    f"no worker serves etcd clients at {self.address}, and {self._peer.node_id} cannot listen there:"
                    f" {exc.strerror or exc}; if another program has taken the port, stop it"
                )

    def close(self) -> None:
        """Release the address and the claim. This method is idempotent."""
        for listener in self.listeners:
            listener.socket.close()
        self.listeners, self._finding = [], ""
        if self._file is not None:
            self._file.close()
        with contextlib.suppress(ValueError):
            _open.remove(self)

    def _after_fork_in_child(self) -> None:
        """Close a forked child's copies of the sockets, which would keep the port bound after the parent exits."""
        while self.listeners:
            close_inherited(self.listeners.pop().socket)
        self.close()

    async def _bind_or_find_server(self) -> None:
        """Return once this worker or another one has the address. Raises OSError."""
        deadline = trio.current_time() + self._peer.settings.connect_timeout_s  # a claim is written after the bind
        while True:
            try:
                await self._bind()
            except OSError as exc:
                if exc.errno != errno.EADDRINUSE or self._directory is None or self._is_duplicate():
                    raise
                if server := await run_in_thread(self._find_server, self._directory, self._announced()):
                    self._stand_by_for(server)
                    return
                if trio.current_time() >= deadline:
                    raise
            else:
                return
            await trio.sleep(RETRY_S)

    async def _bind(self) -> None:
        """Bind all of the IP addresses that the system supports, or none of them. Raises OSError."""
        listeners: list[trio.SocketListener] = []
        with contextlib.ExitStack() as undo:
            for host in self.hosts:
                try:
                    (listener,) = await trio.open_tcp_listeners(self._port, host=host)
                except OSError as exc:
                    if exc.errno == errno.EADDRINUSE and not listeners:
                        self.address = Address(host, self._port)  # the system may not support the first host
                    if exc.errno != errno.EAFNOSUPPORT or (host == self.hosts[-1] and not listeners):
                        raise
                else:
                    listeners.append(listener)
                    undo.callback(listener.socket.close)
            undo.pop_all()
        self.listeners, self._finding = listeners, ""
        self.address = Address(*listeners[0].socket.getsockname()[:2])
        if self._file is not None:
            with contextlib.suppress(StorageError):
                await run_in_thread(self._file.pwrite, json.dumps(self._claim._asdict()).encode() + b"\n", 0)

    def _is_duplicate(self) -> bool:
        """Return whether an earlier gateway of this process serves the address or waits for it."""
        earlier = itertools.takewhile(lambda other: other is not self, _open.copy())
        return any(other.address.port == self._port and _overlap(other.hosts, self.hosts) for other in earlier)

    def _stand_by_for(self, server: _Claim) -> None:
        if server.options == self._claim.options:
            self._finding = ""
            return
        difference = "different options" if server.options else "unknown options, probably from an older release"
        address = Address(server.hosts[0], self._port)
        self._report(
            f"{server.node_id} serves etcd clients at {address} with {difference}, so the users and other options"
            f" of {self._peer.node_id} are not in effect; finish the deploy, or stop the process that is out of date"
        )

    def _report(self, finding: str) -> None:
        if finding != self._finding:
            get_logger("etcd", node=self._peer.node_id).warning("etcd gateway not in effect", reason=finding)
        self._finding = finding

    # -- claims --------------------------------------------------------------------------------------------------------

    def _prepare_claim(self, directory: Path, options: str, cluster_id: str) -> None:
        """Lock the first free claim file. Blocks."""
        digest = hashlib.pbkdf2_hmac("sha256", options.encode(), f"replikv gateway {cluster_id}".encode(), KEY_ROUNDS)
        self._claim = self._claim._replace(network=_network(), options=digest.hex())
        with contextlib.suppress(StorageError):  # on a full disk, the announcement takes the claim's place
            for number in itertools.count(1):
                self._file = OsFileSystem().open(directory / f"gateway-{self._port}-{number}", create=True)
                if _lock_and_erase(self._file):
                    return
                self._file.close()

    def _announced(self) -> list[_Claim]:
        """Return the claims that this host's workers imply by announcing a URL. 0.7.0 writes no claim files."""
        access, prefix = self._peer.access, self._peer.node_id.rpartition(".")[0] + "."
        return [
            _Claim(node_id, self._claim.network, [url.hostname or ""], "")
            for node_id in (self._peer.status().members if access.is_open else ())
            if node_id != self._peer.node_id and node_id.startswith(prefix) and node_id[len(prefix) :].isdecimal()
            for url in map(urllib.parse.urlsplit, announced_urls(self._peer, node_id))
            if url.port == self._port
        ]

    def _find_server(self, directory: Path, announced: list[_Claim]) -> _Claim | None:
        """Return the claim of the live worker that has the address, if any. Blocks."""
        claims = {claim.node_id: claim for claim in announced}
        for node_id in list(claims):
            path = directory / node_id.rpartition(".")[2]
            with contextlib.suppress(StorageError), contextlib.closing(open_lock(path)) as slot:
                if slot.try_lock():  # announcements outlast their worker
                    del claims[node_id]
        written = list(_read_claims(directory, self._port))
        for claim in written:
            claims.pop(claim.node_id, None)
        for claim in [*written, *claims.values()]:
            if claim.network == self._claim.network and _overlap(claim.hosts, self.hosts):
                return claim
        return None


def _read_claims(directory: Path, port: int) -> Iterator[_Claim]:
    for path in directory.glob(f"gateway-{port}-*"):
        with (
            contextlib.suppress(StorageError, ValueError, KeyError, TypeError),
            contextlib.closing(OsFileSystem().open(path)) as file,
        ):
            fields = json.loads(file.pread(CLAIM_BYTES_MAX, 0).partition(b"\n")[0])
            if not _lock_and_erase(file):
                yield _Claim(*(fields[name] for name in _Claim._fields))


def _lock_and_erase(file: File) -> bool:
    """Try to lock a claim file. Its previous claim must not appear to belong to the new holder."""
    if is_locked := file.try_lock():
        file.pwrite(b"\n", 0)
    return is_locked


def _network() -> int:
    """Return a number that identifies this process's network namespace, or 0 if the system has none."""
    try:
        return os.stat("/proc/self/ns/net").st_ino
    except OSError:
        return 0


def _overlap(first: Sequence[str], second: Sequence[str]) -> bool:
    """Return whether listeners at these hosts can compete for a port."""
    hosts = [*first, *second]
    has_wildcard = any(is_ip_address(host) and ipaddress.ip_address(host).is_unspecified for host in hosts)
    return has_wildcard or not set(first).isdisjoint(second)
