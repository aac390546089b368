"""The dashboard, an ASGI application for viewing a cluster and changing its settings. It requires the ``web`` extra.

::

    from replikv.web import status_page

    def authorize(request):
        return request.session.get("admin_name")  # None denies access

    app.mount("/replikv", status_page(cluster, authorize=authorize))  # app is a Starlette or FastAPI application

For Django, see :mod:`replikv.web.django`.
"""

from __future__ import annotations

try:
    from replikv.web.access import Access
    from replikv.web.app import status_page
except ModuleNotFoundError as exc:
    if exc.name != "starlette":
        raise
    raise ModuleNotFoundError(
        "the dashboard needs the package starlette: pip install 'replikv[web]'", name="starlette"
    ) from exc

__all__ = ["Access", "status_page"]
