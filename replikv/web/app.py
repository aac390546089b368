"""The dashboard's ASGI application, which checks every request before it reaches a route."""

import inspect
import os
from collections.abc import Awaitable, Callable, Collection
from typing import Final

from starlette.concurrency import run_in_threadpool
from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.types import ASGIApp, Receive, Scope, Send

from replikv.errors import ConfigurationError
from replikv.web.access import Access, DeniedError, Policy, is_from_page
from replikv.web.encoding import json_response
from replikv.web.guard import LOCAL_HOSTS, OriginGuard, with_security_headers
from replikv.web.peers import Target, check_target
from replikv.web.routes import VISITOR, build_routes

__all__ = ["LOGIN_EXPIRED", "status_page"]

LOGIN_EXPIRED: Final = "You are not logged in. Reload the page to log in."

type Verdict = Access | str | bool | Response | None
type Authorize = Callable[[Request], Verdict | Awaitable[Verdict]]


def status_page(
    cluster: Target | None = None,
    *,
    authorize: Authorize | None = None,
    token: str | None = None,
    hosts: Collection[str] = LOCAL_HOSTS,
    private: bool = True,
    read_only: bool = False,
    data_dir: str | os.PathLike[str] | None = None,
) -> ASGIApp:
    """Return an ASGI application that serves the dashboard.

    ::

        def authorize(request):
            return request.session.get("admin_name")  # None denies access

        app.mount("/replikv", status_page(cluster, authorize=authorize, hosts=["shop.example.com"]))

    The dashboard needs ``authorize``, a ``token`` or both. FastAPI's ``dependencies=`` cannot replace them, because
    FastAPI does not apply those to mounts.

    If a reverse proxy rewrites the ``Host`` header, list both the original and the rewritten name in ``hosts``. If it
    strips a path prefix, pass that to uvicorn's ``--root-path``. ``FastAPI(root_path=...)`` works too, provided that
    links to the dashboard end with a slash.

    Requests with a foreign ``Origin`` are rejected, and every change needs a header that other websites cannot send:
    either the token, or ``Replikv-Request: 1`` together with a login.

    Args:
        cluster: a ``Cluster`` from any of the three APIs. For a peer in another process, pass its ``data_dir`` or the
            path of its control socket. If the peer is not running, the dashboard shows a notice until it starts.
        authorize: a function that is called with the Starlette ``Request`` before anything is served, including static
            files. It may be async; a plain function runs in a thread. To admit the user, it returns their name for full
            access, an :class:`Access`, or True for anonymous read-only access. To deny the request, it returns None,
            False or an empty string, returns a response such as a redirect to the login page, or raises an exception
            such as ``HTTPException``. Any other result is an error, and nothing is served.
        token: a secret of at least 16 characters. Only users who open the dashboard with ``#token=...`` at the end of
            the URL can read the map, and they can also make changes. The token never admits a user whom
            ``authorize`` denies.
        hosts: the host names, without ports, that browsers use to reach the dashboard. Requests for any other host are
            rejected. ``"*.example.com"`` matches subdomains, and ``"*"`` matches every host, which is only safe if your
            application validates the ``Host`` header itself.
        private: pass False to allow reading without the token. Unless there is an ``authorize`` callback, anyone who
            can reach the dashboard can then read the map.
        read_only: whether to reject all changes, regardless of ``authorize`` and the token.
        data_dir: an alternative to passing a path as ``cluster``.

    Raises:
        ConfigurationError: there is neither ``authorize`` nor a token, or an argument is invalid.
    """
    target = data_dir if cluster is None else cluster
    if target is None or (cluster is not None and data_dir is not None):
        raise ConfigurationError("pass either a cluster or a data_dir, as in status_page(cluster, authorize=...)")
    check_target(target)
    if authorize is not None and not callable(authorize):
        raise ConfigurationError(f"authorize must be a function that takes the request, not {authorize!r:.100}")
    policy = Policy(has_login=authorize is not None, token=token, private=private, read_only=read_only)
    return Dashboard(build_routes(target, is_writable=policy.is_writable), OriginGuard(hosts), policy, authorize)


class Dashboard:
    """ASGI middleware that passes a request on to the routes only if the guard and the policy both accept it."""

    def __init__(self, routes: ASGIApp, guard: OriginGuard, policy: Policy, authorize: Authorize | None) -> None:
        self._routes = routes
        self._guard = guard
        self._policy = policy
        self._authorize = authorize

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request. Unexpected exceptions from ``authorize`` propagate to the enclosing application."""
        if scope["type"] == "lifespan":
            await self._routes(scope, receive, send)
        if scope["type"] != "http":
            return
        method, headers, app = scope["method"], Headers(scope=scope), self._routes
        try:
            self._guard.check(method, headers)
            verdict = await self._ask(scope)
            if not isinstance(verdict, Response):
                scope = {**scope, "path": _full_path(scope), VISITOR: self._policy.admit(verdict, method, headers)}
            elif verdict.status_code < 400 and is_from_page(headers):  # the script would mistake it for success
                raise DeniedError(403, LOGIN_EXPIRED)
            else:
                await verdict(scope, receive, send)  # the dashboard's security headers would break a login form
                return
        except DeniedError as exc:
            app = _denial(scope, exc.status, str(exc))
        await app(scope, receive, with_security_headers(send))

    async def _ask(self, scope: Scope) -> object:
        if self._authorize is None:
            return True
        request = Request(scope)  # has no body, so the callback cannot consume it
        try:
            if inspect.iscoroutinefunction(self._authorize):
                return await self._authorize(request)
            verdict = await run_in_threadpool(self._authorize, request)
            return await verdict if inspect.isawaitable(verdict) else verdict
        except HTTPException as exc:
            response = _denial(scope, exc.status_code, str(exc.detail))
            response.headers.update({"X-Content-Type-Options": "nosniff", **(exc.headers or {})})
            return response


def _full_path(scope: Scope) -> str:
    """Return the request's path including ``root_path``, which is what Starlette's routing expects.

    ``FastAPI(root_path=...)`` sets ``root_path`` without restoring the prefix that the proxy stripped from ``path``.
    """
    path: str = scope["path"]
    return path if f"{path}/".startswith(f"{scope.get('root_path', '')}/") else scope.get("app_root_path", "") + path


def _denial(scope: Scope, status: int, message: str) -> Response:
    if "/api/" in _full_path(scope).removeprefix(scope.get("root_path", "")):
        return json_response({"message": message}, status)
    return PlainTextResponse(f"{message}\n", status)
