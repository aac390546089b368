"""Checks ``dashboard_urls`` with Django's test clients. It runs as a program, because Django's settings are global."""

import asyncio

import django
from django.conf import settings
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponseRedirect
from django.test import AsyncClient, Client
from django.urls import path, reverse

from replikv.blocking import Cluster
from replikv.web import Access
from replikv.web.django import dashboard_urls

settings.configure(
    ALLOWED_HOSTS=["testserver"],
    DATA_UPLOAD_MAX_MEMORY_SIZE=1000,
    MIDDLEWARE=["django.middleware.common.CommonMiddleware", "django.middleware.csrf.CsrfViewMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="for tests",
)
django.setup()

ADMIN = {"User": "admin", "Replikv-Request": "1"}


def authorize(request):
    assert isinstance(request, HttpRequest)
    user = request.headers.get("User")
    if user == "banned":
        raise PermissionDenied
    verdicts = {"admin": "admin", "viewer": Access("viewer"), "customer": None, "bug": object()}
    return verdicts.get(user, HttpResponseRedirect("/login"))


async def authorize_async(request):
    return authorize(request)


cluster = Cluster("a")
urlpatterns = [
    path("ops/replikv/", dashboard_urls(cluster, authorize=authorize)),
    path("<slug:tenant>/bare", dashboard_urls(cluster, authorize=authorize_async, read_only=True)),
]
client = Client(enforce_csrf_checks=True, raise_request_exception=False)


def get(url, **headers):
    return client.get(url, headers=ADMIN | headers)


def put(key, value="1", *, base="/ops/replikv/", headers=ADMIN, using=client):
    body = {"key": key, "value": value, "revision": 0}
    return using.post(f"{base}api/put", body, content_type="application/json", headers=headers)


def check_files_and_urls():
    assert reverse("replikv:dashboard") == "/ops/replikv/"
    assert b"page.js" in get("/ops/replikv/").content
    script = get("/ops/replikv/page.js")
    assert "javascript" in script["Content-Type"]
    assert "default-src 'none'" in script["Content-Security-Policy"]
    assert get("/ops/replikv/page.js", **{"If-None-Match": script["ETag"]}).status_code == 304
    assert get("/ops/replikv")["Location"] == "/ops/replikv/"
    assert get("/shop/bare")["Location"] == "/shop/bare/"
    assert get("/shop/bare/api/overview").json()["user"] == "admin"
    for url in ("/ops/replikv/missing", "/ops/replikv/../app.py", "/shop/barepage.js"):
        assert get(url).status_code == 404, url


def check_denials():
    for url in ("/ops/replikv/", "/ops/replikv/page.js", "/ops/replikv/api/overview", "/shop/bare/"):
        assert client.get(url)["Location"] == "/login"
        statuses = [get(url, User=user).status_code for user in ("", "customer", "banned", "bug")]
        assert statuses == [403, 403, 403, 500], url
    assert get("/ops/replikv/", Host="other.example").status_code == 400
    for headers in ({"User": "admin"}, ADMIN | {"Origin": "http://other.example"}, ADMIN | {"User": "viewer"}):
        assert put("denied", headers=headers).status_code == 403
    assert put("denied", base="/shop/bare/").status_code == 403
    assert "DATA_UPLOAD_MAX_MEMORY_SIZE" in put("denied", "1" * 1000).json()["message"]
    assert "denied" not in cluster.store


def check_wsgi():
    assert put("wsgi/ü &").status_code == 200
    assert get("/ops/replikv/api/key?key=wsgi/%C3%BC+%26").json()["entry"]["value"] == "1"


async def check_asgi():
    asgi = AsyncClient(enforce_csrf_checks=True)
    assert (await put("asgi", using=asgi)).status_code == 200
    assert (await asgi.get("/shop/bare/api/key?key=asgi", headers=ADMIN)).json()["entry"]["value"] == "1"
    assert (await asgi.get("/shop/bare/page.js", headers=ADMIN)).status_code == 200


with cluster:
    check_files_and_urls()
    check_denials()
    check_wsgi()
    asyncio.run(check_asgi())
