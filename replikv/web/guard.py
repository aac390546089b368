"""Protection against other websites that are open in the same browser as the dashboard.

1. The ``Host`` header must contain an allowed name. This blocks DNS rebinding, in which a site points its own name at
   127.0.0.1.
2. Cross-origin requests are rejected based on ``Origin`` and ``Sec-Fetch-Site``. A different port on the same host is a
   different origin. Following a link to the dashboard is allowed.
3. GET requests never change anything, and changes require a custom header, which no other site can send (see
   ``access.py``).
4. The dashboard loads no external resources, runs no inline scripts, and cannot be embedded in another page.
"""

from collections.abc import Collection
from typing import Final

from starlette.datastructures import Headers, MutableHeaders
from starlette.types import Message, Send

from replikv.web.access import DeniedError

__all__ = ["LOCAL_HOSTS", "OriginGuard", "with_security_headers"]

LOCAL_HOSTS: Final = ("127.0.0.1", "localhost", "[::1]")

HEADERS: Final = {
    "Cache-Control": "private, no-cache",
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self';"
    " connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class OriginGuard:
    """Accepts requests from the dashboard's own origin and rejects all others."""

    def __init__(self, hosts: Collection[str]) -> None:
        self._hosts = frozenset(host.lower() for host in ([hosts] if isinstance(hosts, str) else hosts))

    def check(self, method: str, headers: Headers) -> None:
        """Raise DeniedError if the request is for an unknown host or comes from another site."""
        host, site = headers.get("host", "").lower(), headers.get("sec-fetch-site")
        if not self._allows(host):
            raise DeniedError(
                421,
                f"This dashboard is not served at {_host_name(host)!r:.100}. To allow that name, add it to"
                " status_page(hosts=[...]).",
            )
        cross_origin = False
        if (origin := headers.get("origin")) is not None:
            origin_host = origin.partition("://")[2].lower()
            # A reverse proxy may have rewritten Host, in which case only the browser knows that the origins match.
            cross_origin = origin_host != host and not (site == "same-origin" and self._allows(origin_host))
        if site in {"cross-site", "same-site"}:
            cross_origin |= method != "GET" or headers.get("sec-fetch-mode") != "navigate"
        if cross_origin:
            raise DeniedError(403, "Requests from another site are not allowed.")

    def _allows(self, host: str) -> bool:
        name = _host_name(host)
        return name in self._hosts or any(
            each == "*" or (each.startswith("*.") and name.endswith(each[1:])) for each in self._hosts
        )


def with_security_headers(send: Send) -> Send:
    """Wrap an ASGI ``send`` so that it adds the dashboard's security headers to the response."""

    async def send_guarded(message: Message) -> None:
        if message["type"] == "http.response.start":
            MutableHeaders(scope=message).update(HEADERS)
        await send(message)

    return send_guarded


def _host_name(host: str) -> str:
    """Return the host name from a ``Host`` header, without the port."""
    name, colon, port = host.rpartition(":")
    return name if colon and port.isdigit() else host
