"""The dashboard's ASGI application, which serves the static files and the JSON API that they use.

Values are sent to the browser as JSON-encoded strings, because JavaScript numbers would alter them: 1.0 would become 1.
"""

from __future__ import annotations

import json
import math
import os
import threading
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any, Final, NoReturn

from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp

from replikv.control.client import ControlClient, NoPeerError
from replikv.control.protocol import LINE_BYTES_MAX
from replikv.errors import ConfigurationError, ReplikvError, UnavailableError, ValueTooLargeError
from replikv.web.guard import OriginGuard, has_token

__all__ = ["status_page"]

LOCAL_HOSTS: Final = ("127.0.0.1", "localhost", "[::1]")

SOCKET_NAME: Final = "control.sock"

TOKEN_CHARACTERS_MIN: Final = 16

READ_TIMEOUT_S: Final = 5.0
"""The timeout for a read, after which the dashboard reports that the peer is not responding."""

OVERVIEW_CACHE_S: Final = 0.5
"""How long the data for the main view is cached, so that more viewers do not put more load on the peer."""

CHANGES_MAX: Final = 25
VERSIONS_MAX: Final = 50
KEYS_MAX: Final = 500
"""The per-request limits on the number of changes, key versions and search results returned."""

PREVIEW_CHARACTERS: Final = 300


def status_page(
    data_dir: str | os.PathLike[str],
    *,
    token: str | None = None,
    hosts: Collection[str] = LOCAL_HOSTS,
    private: bool = False,
    read_only: bool = False,
) -> ASGIApp:
    """Return an ASGI application that serves the dashboard for the peer running in a data directory.

    The peer does not have to be running yet: the dashboard shows a notice until it starts. Unless ``private`` is set,
    anyone who can reach the dashboard can read the whole map, so mount it behind your application's login if others can
    reach that application.

    Args:
        data_dir: the peer's ``data_dir``, or the path of its control socket.
        token: a secret of at least 16 characters. Users who open the dashboard with ``#token=...`` at the end of the
            URL can put and delete keys. Without a token, the dashboard is read-only.
        hosts: the host names, without ports, that browsers use to reach the dashboard. Requests for any other host are
            rejected.
        private: whether reading also requires the token.
        read_only: whether to reject all changes, even with the token.

    Raises ConfigurationError if the token is too short, or if ``private`` is set without a token.
    """
    if token is not None and len(token) < TOKEN_CHARACTERS_MIN:
        raise ConfigurationError(
            f"the token must have at least {TOKEN_CHARACTERS_MIN} characters; use secrets.token_urlsafe()"
        )
    if private and token is None:
        raise ConfigurationError("a private dashboard needs a token; pass token=secrets.token_urlsafe()")
    endpoints = Endpoints(Path(data_dir), None if read_only else token)

    def read_endpoint(read: Callable[[Request], Response]) -> Callable[[Request], Response]:
        def checked(request: Request) -> Response:
            if private and not (token and has_token(request.headers, token)):
                return JSONResponse(
                    {"message": "This dashboard is private. Open it using the link that contains the token"}, 401
                )
            return read(request)

        return checked

    routes = [
        Route("/api/overview", read_endpoint(endpoints.overview)),
        Route("/api/keys", read_endpoint(endpoints.keys)),
        Route("/api/key", read_endpoint(endpoints.key)),
        Route("/api/runs", read_endpoint(endpoints.runs)),
        Route("/api/put", endpoints.put, methods=["POST"]),
        Route("/api/delete", endpoints.delete, methods=["POST"]),
        Route("/api/job", endpoints.job, methods=["POST"]),
        Mount("/", StaticFiles(directory=Path(__file__).parent / "static", html=True)),
    ]
    return OriginGuard(Starlette(routes=routes, exception_handlers={ReplikvError: _error_response}), hosts)


class Endpoints:
    """The dashboard's API endpoints. Starlette runs the synchronous ones in a thread pool."""

    def __init__(self, data_dir: Path, token: str | None) -> None:
        self._data_dir = data_dir
        self._token = token
        self._cache_lock = threading.Lock()
        self._cached_at = -math.inf
        self._cached = Response()

    def _connect(self, **options: float) -> ControlClient:
        path = self._data_dir
        return ControlClient(path if path.is_socket() else path / SOCKET_NAME, **options)

    def overview(self, request: Request) -> Response:
        """Return the data for the main view, which the page polls every second. All viewers share a cached response."""
        with self._cache_lock:
            if time.monotonic() - self._cached_at >= OVERVIEW_CACHE_S:
                try:
                    self._cached = JSONResponse(self._fetch_overview())
                except ReplikvError as exc:
                    self._cached = _error_response(request, exc)
                self._cached_at = time.monotonic()
            return Response(self._cached.body, self._cached.status_code, media_type=self._cached.media_type)

    def _fetch_overview(self) -> dict[str, Any]:
        with self._connect(answer_s=READ_TIMEOUT_S) as peer:
            metrics = peer.call("metrics")
            try:
                jobs = peer.call("jobs")
            except ConfigurationError:  # the peer runs an earlier release that lacks this call
                jobs = []
            return {
                "at": time.monotonic(),
                "now": time.time(),
                "jobs": jobs,
                "status": peer.call("status"),
                "latency": metrics["commit_latency_s"],
                "doctor": peer.call("doctor"),
                "holders": [
                    each | {"holders": [_with_preview(one, "owner") for one in each["holders"]]}
                    for each in peer.call("holders")
                ],
                "changes": [_with_preview(each) for each in peer.call("changes", limit=CHANGES_MAX)],
                "writable": self._token is not None,
            }

    def keys(self, request: Request) -> Response:
        """Return one page of the keys that contain the search text."""
        params = request.query_params
        limit = params.get("limit", "50")
        with self._connect(answer_s=READ_TIMEOUT_S) as peer:
            found = peer.call(
                "search",
                text=params.get("text", ""),
                start=params.get("start", ""),
                limit=min(int(limit), KEYS_MAX) if limit.isdecimal() else KEYS_MAX,
            )
        return JSONResponse(found | {"found": [_with_preview(each) for each in found["found"]]})

    def key(self, request: Request) -> Response:
        """Return a key's full value and its history. If a revision is given, return only the value at that revision."""
        key, revision = request.query_params.get("key", ""), request.query_params.get("revision", "")
        with self._connect(answer_s=READ_TIMEOUT_S) as peer:
            if revision.isdecimal():
                entry, history = peer.call("get", key=key, revision=int(revision)), []
            else:
                entry = peer.call("get", key=key, local=True)
                history = [_with_preview(each) for each in peer.call("history", key=key, limit=VERSIONS_MAX)]
        if entry is not None:
            entry["value"] = json.dumps(entry["value"], ensure_ascii=False, indent=2)
        return JSONResponse({"entry": entry, "history": history})

    def runs(self, request: Request) -> Response:
        """Return a job's recent runs, newest first."""
        name = request.query_params.get("name", "")
        with self._connect(answer_s=READ_TIMEOUT_S) as peer:
            try:
                return JSONResponse({"runs": peer.call("job", name=name)["runs"], "has_history": True})
            except ConfigurationError:  # either the job is unknown, or the peer runs an earlier release
                job = next((each for each in peer.call("jobs") if each["name"] == name), None)
        if job is None:
            raise ConfigurationError(f"there is no job {name!r:.100}")
        return JSONResponse({"runs": [job["last"]] if job["last"] else [], "has_history": False})

    async def put(self, request: Request) -> Response:
        """Store a value, provided that the key's revision has not changed since the user loaded it."""

        def put(peer: ControlClient, key: str, value: str, revision: int) -> bool:
            return peer.call("put", key=key, value=_parsed(value), if_revision=revision) is not None

        return await self._change(request, put, key=str, value=str, revision=int)

    async def delete(self, request: Request) -> Response:
        """Delete a key."""

        def delete(peer: ControlClient, key: str) -> bool:
            return bool(peer.call("delete", key=key))

        return await self._change(request, delete, key=str)

    async def job(self, request: Request) -> Response:
        """Run, pause or resume a job."""

        def steer(peer: ControlClient, name: str, action: str) -> bool:
            peer.call("steer_job", name=name, action=action)
            return True

        return await self._change(request, steer, name=str, action=str)

    async def _change(self, request: Request, change: Callable[..., bool], **expected: type) -> Response:
        if self._token is None or not has_token(request.headers, self._token):
            return JSONResponse({"message": "Changes require the token that the dashboard was started with."}, 401)
        body = b""
        async for part in request.stream():
            body += part
            if len(body) > LINE_BYTES_MAX:
                raise ValueTooLargeError(f"the request is larger than {LINE_BYTES_MAX} bytes")
        arguments = _parsed(body)
        if type(arguments) is not dict or {name: type(value) for name, value in arguments.items()} != expected:
            raise ConfigurationError(f"the request body must be a JSON object with {', '.join(expected)}")

        def run() -> bool:
            with self._connect() as peer:
                return change(peer, **arguments)

        if await run_in_threadpool(run):
            return JSONResponse({})
        return JSONResponse({"message": "The key has changed since you loaded it, so nothing was done."}, 409)


def _error_response(_: Request, error: Exception) -> Response:
    """Build the response for a request that the peer rejected or could not answer."""
    status = 503 if isinstance(error, UnavailableError) else 400
    return JSONResponse({"message": str(error), "peer": not isinstance(error, NoPeerError)}, status)


def _with_preview(found: dict[str, Any], name: str = "value") -> dict[str, Any]:
    """Return the item with its value encoded as JSON text, truncated if it is long."""
    if name not in found:
        return found
    text = json.dumps(found[name], ensure_ascii=False)
    return found | {name: text if len(text) <= PREVIEW_CHARACTERS else text[:PREVIEW_CHARACTERS] + "…"}


def _parsed(text: str | bytes) -> Any:
    def refuse(word: str) -> NoReturn:
        raise ValueError(f'{word} must be written as {{"$float": "{word.lower()}"}}')

    try:
        return json.loads(text, parse_constant=refuse)
    except (ValueError, RecursionError) as exc:
        raise ConfigurationError(f'invalid JSON: {exc}. Strings need quotes, as in "on"') from exc
