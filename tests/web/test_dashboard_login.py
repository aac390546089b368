"""The dashboard behind an application's login: who has access, and what they may do."""

import functools
import re
import threading
from pathlib import Path

import pytest
from fastapi import FastAPI, HTTPException
from pages import FROM_PAGE, TOKEN, client_for, mounted
from starlette.responses import HTMLResponse, RedirectResponse
from starlette.routing import Mount

import replikv.web
from replikv import ConfigurationError
from replikv.blocking import Cluster
from replikv.web import Access, status_page

WEB = Path(replikv.web.__file__).parent

API_PATHS = sorted(set(re.findall(r'"/(api/[\w/]+)"', (WEB / "routes.py").read_text("utf-8"))))
ALL_PATHS = ["", "missing", *API_PATHS, *(file.name for file in (WEB / "static").iterdir())]

USERS = {"admin": "admin", "editor": Access("editor", write=True), "viewer": Access("viewer"), "guest": True}


@pytest.fixture(scope="module")
def cluster():
    """An in-memory cluster, which has no control socket."""
    with Cluster("a") as cluster:
        yield cluster


def by_cookie(request):
    return USERS.get(request.cookies.get("user"))


def as_user(name, **headers):
    return {"Cookie": f"user={name}", **FROM_PAGE, **headers}


def write(client, cluster, headers):
    """Try to delete a key, check that the outcome matches the status, and return the status."""
    cluster.store["target"] = 1
    status = client.post("api/delete", json={"key": "target"}, headers=headers).status_code
    assert ("target" not in cluster.store) == (status == 200)
    return status


def test_an_anonymous_request_gets_nothing_on_any_route(cluster):
    assert {"api/overview", "api/settings/undo", "page.js"} <= set(ALL_PATHS)
    with mounted(cluster, authorize=by_cookie, token=TOKEN) as client:
        admin = as_user("admin", **{"Replikv-Token": TOKEN})
        assert client.get("api/overview", headers=admin).status_code == 200  # fills the cache
        for path in ALL_PATHS:
            for method in ("GET", "POST"):
                response = client.request(method, path, headers={"Replikv-Token": TOKEN, **FROM_PAGE})
                assert (path, response.status_code) == (path, 403)
                assert "You do not have access" in response.text
        assert {client.request(method, "").status_code for method in ("HEAD", "OPTIONS", "PUT")} == {403}


@pytest.mark.parametrize(
    ("user", "name", "can_write"),
    [("admin", "admin", True), ("editor", "editor", True), ("viewer", "viewer", False), ("guest", None, False)],
)
def test_the_result_of_authorize_decides_who_may_write(cluster, user, name, can_write):
    with mounted(cluster, authorize=by_cookie) as client:
        for other in USERS:  # the cached overview carries nothing over from one user to the next
            client.get("api/overview", headers=as_user(other))
        response = client.get("api/overview", headers=as_user(user))
        assert (response.json()["user"], response.json()["can_write"]) == (name, can_write)
        assert "private" in response.headers["Cache-Control"]
        assert write(client, cluster, as_user(user)) == (200 if can_write else 403)
        if not can_write:
            for path in ("api/put", "api/job", "api/settings", "api/settings/undo"):
                assert client.post(path, json={}, headers=as_user(user)).status_code == 403


@pytest.mark.parametrize("verdict", [None, False, "", " "])
def test_an_empty_result_denies_access(cluster, verdict):
    with mounted(cluster, authorize=lambda request: verdict) as client:
        assert client.get("api/keys").status_code == 403


@pytest.mark.parametrize(
    ("authorize", "error", "message"),
    [
        (lambda request: object(), ConfigurationError, "type object; return the user's name"),
        (lambda request: 1, ConfigurationError, "type int"),
        (lambda request: ("viewer", False), ConfigurationError, "type tuple"),
        (lambda request: Access(""), ConfigurationError, "non-empty string"),
        (lambda request: Access("viewer", write="no"), ConfigurationError, "True or False"),
        (lambda request: request.cookies["missing"], KeyError, "missing"),
    ],
)
def test_a_faulty_callback_serves_nothing(cluster, authorize, error, message):
    with mounted(cluster, authorize=authorize) as client, pytest.raises(error, match=message):
        client.get("api/keys")


def test_a_plain_callback_runs_in_a_thread_and_an_async_one_in_the_event_loop(cluster):
    def plain(request):
        return threading.current_thread().name

    async def coroutine(request):
        return plain(request)

    names = []
    for authorize in (plain, coroutine, functools.partial(coroutine), lambda request: coroutine(request)):
        with mounted(cluster, authorize=authorize) as client:
            names.append(client.get("api/overview").json()["user"])
    assert [name == "AnyIO worker thread" for name in names] == [True, False, False, False]


def test_the_callback_can_challenge_the_browser(cluster):
    def authorize(request):
        raise HTTPException(401, "Log in first.", {"WWW-Authenticate": "Basic"})

    with mounted(cluster, authorize=authorize) as client:
        response = client.get("")
        assert (response.status_code, response.headers["WWW-Authenticate"]) == (401, "Basic")
        assert client.get("api/keys", headers=FROM_PAGE).json() == {"message": "Log in first."}


@pytest.mark.parametrize("login", [RedirectResponse("/login"), HTMLResponse("<form></form>")])
def test_a_login_response_goes_to_the_browser_but_not_to_the_script(cluster, login):
    with mounted(cluster, authorize=lambda request: login) as client:
        response = client.get("", follow_redirects=False)
        assert (response.status_code, response.content) == (login.status_code, login.body)
        assert "Content-Security-Policy" not in response.headers
        assert write(client, cluster, FROM_PAGE) == 403
        assert "Reload the page" in client.get("api/overview", headers=FROM_PAGE).json()["message"]


def test_another_site_cannot_write_with_the_users_cookie(cluster):
    with mounted(cluster, authorize=by_cookie) as client:
        assert write(client, cluster, {"Cookie": "user=admin"}) == 403
        assert write(client, cluster, as_user("admin", Origin="http://localhost:9000")) == 403
        assert write(client, cluster, as_user("admin", **{"Sec-Fetch-Site": "same-site"})) == 403
        assert write(client, cluster, as_user("admin", Host="rebound.example")) == 421
        assert write(client, cluster, as_user("admin", Origin="http://localhost")) == 200


def test_the_token_lets_an_admitted_user_write(cluster):
    with mounted(cluster, authorize=by_cookie, token=TOKEN, private=False) as client:
        assert write(client, cluster, {"Cookie": "user=viewer", "Replikv-Token": TOKEN}) == 200
        assert write(client, cluster, as_user("viewer", **{"Replikv-Token": "wrong"})) == 403


def test_a_token_is_required_as_well_as_the_login(cluster):
    with mounted(cluster, authorize=by_cookie, token=TOKEN) as client:
        assert client.get("api/settings", headers=as_user("admin")).status_code == 401
        assert write(client, cluster, as_user("admin")) == 401
        assert write(client, cluster, as_user("admin", **{"Replikv-Token": TOKEN})) == 200


def test_read_only_overrides_the_login_and_the_token(cluster):
    headers = as_user("admin", **{"Replikv-Token": TOKEN})
    with mounted(cluster, authorize=by_cookie, token=TOKEN, read_only=True) as client:
        overview = client.get("api/overview", headers=headers).json()
        assert (overview["writable"], overview["can_write"]) == (False, False)
        assert write(client, cluster, headers) == 403


@pytest.mark.parametrize(
    ("hosts", "host", "status"),
    [
        (["shop.example"], "SHOP.example:8443", 200),
        ("shop.example", "shop.example", 200),
        (["shop.example"], "www.shop.example", 421),
        (["*.shop.example"], "www.shop.example", 200),
        (["*.shop.example"], "workshop.example", 421),
        (["*"], "anything.example", 200),
    ],
)
def test_hosts_lists_the_names_that_are_served(cluster, hosts, host, status):
    with mounted(cluster, authorize=by_cookie, hosts=hosts) as client:
        assert client.get("", headers=as_user("admin", Host=host)).status_code == status


def test_a_proxy_may_rewrite_the_host_header(cluster):
    with mounted(cluster, authorize=by_cookie, hosts=["localhost", "shop.example"]) as client:
        for origin, site, status in [
            ("https://shop.example", "same-origin", 200),
            ("https://shop.example:444", "same-site", 403),
            ("https://rebound.example", "same-origin", 403),
        ]:
            assert write(client, cluster, as_user("admin", Origin=origin, **{"Sec-Fetch-Site": site})) == status


def test_a_dashboard_without_a_login_or_a_token_is_refused(cluster):
    with pytest.raises(ConfigurationError, match=r"authorize=.*token=.*private=False"):
        status_page(cluster)


@pytest.mark.parametrize("options", [{}, {"private": True}])
def test_the_token_covers_reads(cluster, options):
    with mounted(cluster, token=TOKEN, **options) as client:
        assert client.get("api/overview", headers={"Replikv-Token": TOKEN}).status_code == 200  # fills the cache
        for path in API_PATHS:
            statuses = {client.request(method, path, headers=FROM_PAGE).status_code for method in ("GET", "POST")}
            assert (path, statuses - {404, 405}) == (path, {401})
        assert "token is not valid" in client.get("api/keys", headers={"Replikv-Token": "old"}).json()["message"]
        assert write(client, cluster, {"Replikv-Token": TOKEN}) == 200


def test_the_token_of_a_read_only_dashboard_only_reads(cluster):
    with mounted(cluster, token=TOKEN, read_only=True) as client:
        assert client.get("api/keys", headers={"Replikv-Token": TOKEN}).status_code == 200
        assert write(client, cluster, {"Replikv-Token": TOKEN}) == 403


@pytest.mark.parametrize(("token", "status"), [(None, 403), (TOKEN, 401)])
def test_anyone_can_read_a_public_dashboard_but_not_write(cluster, token, status):
    with mounted(cluster, token=token, private=False) as client:
        assert client.get("api/keys").status_code == 200
        assert write(client, cluster, FROM_PAGE) == status


@pytest.mark.parametrize("path", ["/ops/replikv", "/ops/replikv/"])
def test_the_mount_works_with_and_without_the_trailing_slash(cluster, path):
    app = FastAPI()
    app.mount("/ops/replikv", status_page(cluster, authorize=lambda request: request.app is app))
    with client_for(app) as client:
        response = client.get(path)
    assert (response.status_code, response.url.path) == (200, "/ops/replikv/")


@pytest.mark.parametrize(
    ("root_path", "mounts", "path"),
    [
        ("/shop", ["/replikv"], "/replikv/"),  # a proxy stripped the prefix, or there is no proxy
        ("/shop", ["/replikv"], "/shop/replikv/"),
        ("/shop", ["/api/replikv"], "/api/replikv/"),
        ("/api/v1", ["/replikv"], "/replikv/"),
        ("/shop", ["/"], "/"),
        ("/shop", ["/", "/replikv"], "/replikv/"),
        ("/shop", ["/ops", "/replikv"], "/shop/ops/replikv/"),
        ("", ["/ops", "/replikv"], "/ops/replikv/"),
    ],
)
def test_the_mount_works_with_and_without_the_root_path_in_the_url(cluster, root_path, mounts, path):
    app = status_page(cluster, authorize=by_cookie)
    for mount in reversed(mounts):
        app = FastAPI(routes=[Mount(mount, app)])
    app.root_path = root_path
    with client_for(app, path) as client:
        for name, status in [("", 200), ("page.js", 200), ("api/overview", 200), ("missing", 404)]:
            assert (name, status) == (name, client.get(name, headers=as_user("viewer")).status_code)
        assert [write(client, cluster, as_user(name)) for name in ("admin", "viewer")] == [200, 403]
        assert client.get("").text.startswith("You do not have access")
        assert client.get("api/keys").json()["message"].startswith("You do not have access")


def test_invalid_arguments_are_rejected(cluster, tmp_path):
    for arguments, options, message in [
        ((), {}, "either a cluster or a data_dir"),
        ((cluster,), {"data_dir": tmp_path}, "either a cluster or a data_dir"),
        ((cluster.store,), {}, "needs a Cluster or the path"),
        ((cluster,), {"authorize": True}, "must be a function"),
    ]:
        with pytest.raises(ConfigurationError, match=message):
            status_page(*arguments, **options)
