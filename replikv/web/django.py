"""Serves the dashboard from a Django project, under WSGI or ASGI. It requires the ``django`` extra."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from typing import Any, Final

from asgiref.sync import async_to_sync, sync_to_async
from django.core.exceptions import RequestDataTooBig
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseBase, HttpResponseRedirect, JsonResponse
from django.urls import include, re_path
from django.views.decorators.csrf import csrf_exempt
from starlette.datastructures import Headers
from starlette.types import ASGIApp, Message, Scope

from replikv.errors import ConfigurationError, ValueTooLargeError
from replikv.web.access import is_from_page
from replikv.web.app import LOGIN_EXPIRED, status_page
from replikv.web.peers import Target

__all__ = ["dashboard_urls"]

VERDICT: Final = "replikv.verdict"
"""The key in the ASGI scope that holds the result of ``authorize``."""


def dashboard_urls(cluster: Target, *, authorize: Callable[[Any], object], read_only: bool = False) -> Any:
    """Return the dashboard's URLs, for use in ``urlpatterns`` in the same way as ``admin.site.urls``.

    ::

        @staff_member_required
        def authorize(request):
            return Access(request.user.get_username(), write=request.user.is_superuser)

        urlpatterns = [path("replikv/", dashboard_urls(cluster, authorize=authorize))]

    The dashboard is served at the names in ``ALLOWED_HOSTS``, and ``reverse("replikv:dashboard")`` returns its URL. It
    respects ``DATA_UPLOAD_MAX_MEMORY_SIZE``, and serves its own static files.

    Args:
        cluster: a ``Cluster``, or the ``data_dir`` of a peer in another process.
        authorize: as for :func:`~replikv.web.status_page`, except that it is called like a view: it receives Django's
            ``HttpRequest``, may use the ORM, and may return an ``HttpResponse`` or raise ``PermissionDenied``.
        read_only: whether to reject all changes, regardless of ``authorize``.

    Raises:
        ConfigurationError: an argument is invalid.
    """
    if not callable(authorize):
        raise ConfigurationError(f"authorize must be a function that takes the request, not {authorize!r:.100}")
    app = status_page(cluster, authorize=_verdict_in_scope, hosts=["*"], read_only=read_only)

    def dashboard(request: HttpRequest, replikv_path: str = "", **_outer_parameters: object) -> HttpResponseBase:
        host = request.get_host()  # enforces ALLOWED_HOSTS
        if not request.path.removesuffix(replikv_path).endswith("/"):  # the prefix in urls.py has no trailing slash
            if not replikv_path:
                return HttpResponseRedirect(request.get_full_path(force_append_slash=True))
            if not replikv_path.startswith("/"):
                raise Http404
        scope = _scope(request, host, "/" + replikv_path.removeprefix("/"))
        verdict = authorize(request)
        if inspect.isawaitable(verdict):
            verdict = async_to_sync(_awaited)(verdict)
        if not isinstance(verdict, HttpResponseBase):
            return async_to_sync(_respond)(app, {**scope, VERDICT: verdict}, request)
        if verdict.status_code < 400 and is_from_page(Headers(scope=scope)):  # the script would mistake it for success
            return JsonResponse({"message": LOGIN_EXPIRED}, status=403)
        return verdict

    view = csrf_exempt(dashboard)  # the dashboard has its own CSRF protection; see guard.py
    return include(([re_path(r"^$", view, name="dashboard"), re_path(r"^(?P<replikv_path>.+)$", view)], "replikv"))


async def _verdict_in_scope(request: Any) -> Any:
    return request.scope[VERDICT]


async def _awaited(verdict: Awaitable[object]) -> object:
    return await verdict


def _scope(request: HttpRequest, host: str, path: str) -> Scope:
    headers = {name.lower(): value for name, value in request.headers.items()} | {"host": host}
    return {
        "type": "http",
        "asgi": {"version": "3.0", "spec_version": "2.4"},
        "http_version": "1.1",
        "method": request.method,
        "scheme": request.scheme,
        "root_path": "",
        "path": path,
        "query_string": request.GET.urlencode().encode(),
        "headers": [tuple(text.encode("latin-1", "replace") for text in header) for header in headers.items()],
    }


async def _respond(app: ASGIApp, scope: Scope, request: HttpRequest) -> HttpResponse:
    """Run one request through the ASGI application. Its responses are small, so they are buffered."""
    response = HttpResponse()
    is_body_read = False

    async def receive() -> Message:
        nonlocal is_body_read
        if is_body_read:
            await asyncio.Event().wait()  # a view cannot tell when the client disconnects
        is_body_read = True
        try:
            return {"type": "http.request", "body": await sync_to_async(lambda: request.body)()}
        except RequestDataTooBig as exc:
            raise ValueTooLargeError("the request is larger than Django's DATA_UPLOAD_MAX_MEMORY_SIZE") from exc

    async def send(message: Message) -> None:
        if message["type"] == "http.response.start":
            response.status_code = message["status"]
            del response["Content-Type"]
            for name, value in message["headers"]:
                response[name.decode("latin-1")] = value.decode("latin-1")
        else:
            response.write(message.get("body", b""))

    await app(scope, receive, send)
    return response
