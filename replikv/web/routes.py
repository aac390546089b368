"""The dashboard's URLs: the static files and the JSON API that they use."""

from collections.abc import Callable
from typing import Final

from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp

from replikv.control.protocol import LINE_BYTES_MAX
from replikv.errors import ReplikvError, ValueTooLargeError
from replikv.web import reads, writes
from replikv.web.access import DeniedError, Visitor
from replikv.web.assets import Assets
from replikv.web.encoding import json_response
from replikv.web.peers import Client, Target, connect

__all__ = ["VISITOR", "build_routes"]

VISITOR: Final = "replikv.visitor"
"""The key in the ASGI scope under which the caller must supply the request's ``Visitor``."""


def build_routes(target: Target, *, is_writable: bool) -> ASGIApp:
    """Return the application that serves admitted requests."""
    overview = reads.Overview(target, is_writable=is_writable)

    def get_overview(request: Request) -> Response:
        visitor: Visitor = request.scope[VISITOR]
        visitor.check_read()
        return overview.respond(request.query_params, visitor)

    routes = [
        Route("/api/overview", get_overview),
        _get("/api/keys", target, reads.keys),
        _get("/api/key", target, reads.key),
        _get("/api/leases", target, reads.leases),
        _get("/api/runs", target, reads.runs),
        _get("/api/settings", target, reads.settings),
        _get("/api/settings/history", target, reads.setting_history),
        _post("/api/put", target, writes.put),
        _post("/api/delete", target, writes.delete),
        _post("/api/job", target, writes.job),
        _post("/api/settings", target, writes.change_settings),
        _post("/api/settings/undo", target, writes.undo_settings),
        Route("/{file:path}", Assets().respond),
    ]
    return Starlette(
        routes=routes, exception_handlers=dict.fromkeys((ReplikvError, DeniedError, ClientDisconnect), _on_error)
    )


def _get(path: str, target: Target, read: Callable[[Client, reads.Query], object]) -> Route:
    def endpoint(request: Request) -> Response:
        request.scope[VISITOR].check_read()
        with connect(target, reads.READ_TIMEOUT_S) as peer:
            return json_response(read(peer, request.query_params))

    return Route(path, endpoint)


def _post(path: str, target: Target, write: Callable[[Client, writes.Body], Response]) -> Route:
    def run(visitor: Visitor, data: bytes) -> Response:
        body = writes.Body(data)
        with connect(target) as peer:
            peer.attribute(author=visitor.author, via="dashboard", comment=body.take("comment", str, "") or None)
            return write(peer, body)

    async def endpoint(request: Request) -> Response:
        visitor: Visitor = request.scope[VISITOR]
        visitor.check_write()
        data = bytearray()
        async for part in request.stream():
            data += part
            if len(data) > LINE_BYTES_MAX:
                raise ValueTooLargeError(f"the request is larger than {LINE_BYTES_MAX} bytes")
        return await run_in_threadpool(run, visitor, bytes(data))

    return Route(path, endpoint, methods=["POST"])


async def _on_error(_: Request, error: Exception) -> Response:
    if isinstance(error, ReplikvError):
        return reads.error_response(error)
    return json_response({"message": str(error)}, error.status if isinstance(error, DeniedError) else 400)
