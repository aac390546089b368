"""Protection against other websites that are open in the same browser as the dashboard.

1. The ``Host`` header must contain an allowed name. This blocks DNS rebinding, in which a site points its own name at
   127.0.0.1.
2. Cross-origin requests are rejected based on ``Origin`` and ``Sec-Fetch-Site``. A different port on the same host is a
   different origin. Following a link to the dashboard is allowed.
3. GET requests never change anything, and changes require the token in a header, which no other site can send.
4. The dashboard loads no external resources, runs no inline scripts, and cannot be embedded in another page.
"""

from __future__ import annotations

import hmac
from collections.abc import Collection
from typing import Final

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

__all__ = ["OriginGuard", "has_token"]

HEADERS: Final = {
    "Cache-Control": "no-cache",
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self';"
    " connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class OriginGuard:
    """ASGI middleware that accepts requests from the dashboard's own origin and rejects all others."""

    def __init__(self, app: ASGIApp, hosts: Collection[str]) -> None:
        self._app = app
        self._hosts = frozenset(host.lower() for host in hosts)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request."""
        if scope["type"] != "http":
            return

        async def send_guarded(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(HEADERS)
            await send(message)

        rejection = self._rejection(scope["method"], Headers(scope=scope))
        await (rejection or self._app)(scope, receive, send_guarded)

    def _rejection(self, method: str, headers: Headers) -> PlainTextResponse | None:
        host = headers.get("host", "")
        if host_name(host) not in self._hosts:
            return PlainTextResponse(
                f"This dashboard is only served at {', '.join(sorted(self._hosts))}."
                " Add other names with status_page(hosts=...).\n",
                421,
            )
        origin = headers.get("origin")
        cross_origin = origin is not None and origin.partition("://")[2].lower() != host.lower()
        if headers.get("sec-fetch-site") in {"cross-site", "same-site"}:
            cross_origin |= method != "GET" or headers.get("sec-fetch-mode") != "navigate"
        return PlainTextResponse("Requests from another site are not allowed.\n", 403) if cross_origin else None


def host_name(host: str) -> str:
    """Return the host name from a ``Host`` header, without the port."""
    name, colon, port = host.rpartition(":")
    return (name if colon and port.isdigit() else host).lower()


def has_token(headers: Headers, token: str) -> bool:
    """Return whether the request carries the token, as ``Replikv-Token: TOKEN`` or ``Authorization: Bearer TOKEN``."""
    expected = {"replikv-token": token, "authorization": f"Bearer {token}"}
    return any(hmac.compare_digest(headers.get(name, "").encode(), text.encode()) for name, text in expected.items())
