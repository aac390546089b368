"""etcd's JSON API, which exposes each gRPC method at its own path, plus ``/version`` and ``/health``.

A web page can send a POST to any address, and such a request has a foreign ``Origin`` header. A page can also read the
response by pointing its own host name at that address (DNS rebinding), in which case the request has a foreign ``Host``
header. Both kinds of request are rejected.

The paths under ``/v3/`` are::

    kv/           range, put, deleterange, txn, compaction
    watch         (a stream, with one line per response)
    lease/        grant, revoke, keepalive, timetolive, leases
    lock/         lock, unlock
    election/     campaign, proclaim, leader, observe, resign
    cluster/      member/list
    maintenance/  status, alarm, hash, hashkv, defragment
    auth/         authenticate
"""

import ipaddress
import re
from collections.abc import Iterable, Mapping
from typing import Final

import trio

from replikv import ReplikvError
from replikv.etcd.backend import Backend
from replikv.etcd.cluster import VERSION
from replikv.etcd.exchange import Exchange
from replikv.etcd.grpc import EncodedChunks, GrpcError, Method, Status, run_call
from replikv.etcd.json_messages import JsonRequests, dump, to_json
from replikv.etcd.messages import Message

__all__ = ["JsonApi"]

HEALTH_TIMEOUT_S: Final = 1.0
"""The timeout for the read that ``/health`` performs. etcd also uses 1 s."""

ROOTS: Final = ("/v3/", "/v3beta/", "/v3alpha/")
"""The API path prefixes. Clients written for etcd 3.2 and 3.3 use the beta and alpha prefixes."""

PATHS: Final = {
    "Compact": "kv/compaction",
    "Watch": "watch",
    "MoveLeader": "maintenance/transfer-leadership",
    "UserChangePassword": "auth/user/changepw",
    "UserGrantRole": "auth/user/grant",
    "UserRevokeRole": "auth/user/revoke",
    "RoleGrantPermission": "auth/role/grant",
    "RoleRevokePermission": "auth/role/revoke",
}
"""The paths that cannot be derived from the service and method names."""

HTTP_STATUS: Final = {
    Status.INVALID_ARGUMENT: (400, "Bad Request"),
    Status.OUT_OF_RANGE: (400, "Bad Request"),
    Status.UNAUTHENTICATED: (401, "Unauthorized"),
    Status.PERMISSION_DENIED: (403, "Forbidden"),
    Status.NOT_FOUND: (404, "Not Found"),
    Status.FAILED_PRECONDITION: (412, "Precondition Failed"),
    Status.RESOURCE_EXHAUSTED: (429, "Too Many Requests"),
    Status.UNIMPLEMENTED: (501, "Not Implemented"),
    Status.UNAVAILABLE: (503, "Service Unavailable"),
    Status.DEADLINE_EXCEEDED: (504, "Gateway Timeout"),
}

JSON: Final = ("content-type", "application/json")


class JsonApi:
    """The handler for non-gRPC requests."""

    def __init__(
        self, backend: Backend, services: Mapping[str, Mapping[str, Method]], allowed_hosts: Iterable[str] | None
    ) -> None:
        """Create the handler. ``allowed_hosts`` lists this server's host names, or is None to accept any name."""
        self._backend = backend
        self._allowed_hosts = (
            None if allowed_hosts is None else {"localhost", *(name.lower() for name in allowed_hosts)}
        )
        self._methods = {
            root + path: method
            for service, methods in services.items()
            for name, method in methods.items()
            for path in _paths(service.rpartition(".")[2], name)
            for root in ROOTS
        }

    async def serve(self, exchange: Exchange) -> None:
        """Handle one request."""
        headers = exchange.headers
        path = headers.get(":path", "").partition("?")[0]
        method = self._methods.get(path)
        allowed = ("GET", "HEAD") if method is None else ("POST",)
        if (reason := self._rejection_reason(headers)) is not None:
            await _respond(exchange, 403, _error(Status.PERMISSION_DENIED, reason))
        elif method is None and path not in ("/version", "/health"):
            await _respond(exchange, 404, _error(Status.NOT_FOUND, "replikv: not found; the etcd API is under /v3/"))
        elif headers.get(":method") not in allowed:
            text = _error(Status.UNIMPLEMENTED, f"replikv: {path} requires {allowed[0]}")
            await _respond(exchange, 405, text, ("allow", ", ".join(allowed)))
        elif method is not None:
            await _JsonCall(exchange, method).run()
        elif path == "/version":
            await _respond(exchange, 200, dump({"etcdserver": VERSION, "etcdcluster": VERSION}))
        elif await self._is_healthy():
            await _respond(exchange, 200, dump({"health": "true"}))
        else:
            await _respond(exchange, 503, dump({"health": "false"}))

    def _rejection_reason(self, headers: Mapping[str, str]) -> str | None:
        """Return a rejection reason if the request may have come from a web page. Otherwise, return None."""
        host = headers.get(":authority", headers.get("host", "localhost")).lower()
        is_cross_origin = "origin" in headers and headers["origin"].lower() not in (f"http://{host}", f"https://{host}")
        if is_cross_origin or headers.get("sec-fetch-site") in ("cross-site", "same-site"):
            return "replikv: web pages cannot use this gateway"
        name = re.sub(r":\d*$", "", host).strip("[]").removesuffix(".")
        if self._allowed_hosts is None or name in self._allowed_hosts:
            return None
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return (
                f"replikv: {name!r:.100} is not a known name of this gateway; use its IP address, or add the name to"
                " EtcdGateway(hosts=...) or 'replikv run --etcd-hosts'"
            )
        return None

    async def _is_healthy(self) -> bool:
        try:
            with trio.fail_after(HEALTH_TIMEOUT_S):
                await self._backend.store.barrier()
        except ReplikvError, trio.TooSlowError:
            return False
        return True


def _paths(service: str, method: str) -> list[str]:
    """Return a method's paths, such as ``lease/grant`` for LeaseGrant or ``cluster/member/list`` for MemberList."""
    name = re.sub("^(Member|User|Role)", r"\1/", re.sub(f"^{service}(?=[A-Z])", "", method))
    path = PATHS.get(method, f"{service}/{name}".lower())
    return [path, f"kv/{path}"] if service == "Lease" else [path]


def _error(status: Status, message: str) -> str:
    return dump({"error": message, "message": message, "code": status})


async def _respond(exchange: Exchange, status: int, body: str | list[bytes], *headers: tuple[str, str]) -> None:
    pieces = [body.encode()] if isinstance(body, str) else body
    exchange.send_headers([(":status", str(status)), JSON, ("content-length", str(sum(map(len, pieces)))), *headers])
    if exchange.headers.get(":method") != "HEAD":
        await exchange.send(*pieces)
    exchange.end()


class _JsonCall:
    """A method call made through the JSON API.

    Each streamed response is sent as one line in its own HTTP chunk, because some clients split on lines and others on
    chunks.
    """

    def __init__(self, exchange: Exchange, method: Method) -> None:
        self._exchange = exchange
        self._method = method
        self._body: str | list[bytes] = ""
        """The response body of a unary method."""
        self._has_headers = False

    async def run(self) -> None:
        exchange, method = self._exchange, self._method
        metadata = {name.removeprefix("grpc-metadata-"): value for name, value in exchange.headers.items()}
        status = 200
        try:
            await run_call(method, JsonRequests(exchange, method), self._send, metadata, exchange.account)
        except GrpcError as error:
            status, phrase = HTTP_STATUS.get(error.status, (500, "Internal Server Error"))
            if method.streams_responses:
                fields = {
                    "grpc_code": error.status,
                    "http_code": status,
                    "message": error.message,
                    "http_status": phrase,
                }
                await self._send_line(dump({"error": fields}).encode(), status=status)
            self._body = _error(error.status, error.message)
        if self._has_headers:
            exchange.end()
        else:
            await _respond(exchange, status, self._body)

    async def _send(self, *responses: Message | EncodedChunks) -> None:
        account = self._exchange.account
        encoded = [response if isinstance(response, list) else [response.SerializeToString()] for response in responses]
        held = sum(  # unless a response is already encoded, the caller still has the message
            sum(map(len, chunks)) * (1 if chunks is response else 2)
            for response, chunks in zip(responses, encoded, strict=True)
        )
        account.finish_draft(held)
        try:
            for response, chunks in zip(responses, encoded, strict=True):
                pieces = await to_json(self._method.response, response, chunks, account)
                if self._method.streams_responses:
                    await self._send_result(pieces)
                else:  # the body is held until the call ends
                    self._body = pieces
                del pieces
        finally:
            account.release(held)

    async def _send_result(self, pieces: list[bytes]) -> None:
        try:
            await self._send_line(b'{"result":', *pieces, b"}")
        except (trio.BrokenResourceError, trio.TooSlowError) as exc:
            raise GrpcError(Status.CANCELLED, "the client is not reading responses") from exc
        finally:
            self._exchange.account.release(sum(map(len, pieces)))

    async def _send_line(self, *pieces: bytes, status: int = 200) -> None:
        if not self._has_headers:
            self._has_headers = True
            self._exchange.send_headers([(":status", str(status)), JSON])
        await self._exchange.send(*pieces, b"\n")
