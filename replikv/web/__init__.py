"""The dashboard, an ASGI application that shows a live view of a running cluster. It requires the ``web`` extra.

::

    from replikv.web import status_page

    app.mount("/replikv", status_page("state/a"))  # app is a Starlette or FastAPI application

The dashboard talks to the peer through the control socket in its ``data_dir``, so it can run in the peer's process or
in a separate one.
"""

from __future__ import annotations

try:
    from replikv.web.app import status_page
except ModuleNotFoundError as exc:
    if exc.name != "starlette":
        raise
    raise ModuleNotFoundError(
        "the dashboard needs the package starlette: pip install 'replikv[web]'", name="starlette"
    ) from exc

__all__ = ["status_page"]
