"""Serves the dashboard's static files, which may be inside a zip archive along with the package."""

import hashlib
import importlib.resources
from typing import Final

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

__all__ = ["Assets"]

MEDIA_TYPES: Final = {"css": "text/css", "html": "text/html", "js": "text/javascript", "svg": "image/svg+xml"}
"""By file extension. ``mimetypes`` depends on the system, and a browser refuses a script with the wrong type."""


class Assets:
    """The files, which are read once, so that they match the running code even after a deploy replaces the package."""

    def __init__(self) -> None:
        self._files: dict[str, tuple[bytes, str, str]] = {}
        for file in (importlib.resources.files("replikv.web") / "static").iterdir():
            if media_type := MEDIA_TYPES.get(file.name.rpartition(".")[2]):
                content = file.read_bytes()
                self._files[file.name] = content, media_type, f'"{hashlib.sha256(content).hexdigest()[:32]}"'

    async def respond(self, request: Request) -> Response:
        """Return the file in the path parameter ``file``, or status 304 if the browser already has it."""
        if (found := self._files.get(request.path_params["file"].strip("/") or "index.html")) is None:
            raise HTTPException(404)
        content, media_type, etag = found
        if (known := request.headers.get("If-None-Match", "")) == "*" or etag in known:
            return Response(status_code=304, headers={"ETag": etag})
        headers = {"ETag": etag, "Content-Length": str(len(content))}
        return Response(b"" if request.method == "HEAD" else content, headers=headers, media_type=media_type)
