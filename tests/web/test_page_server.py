"""The dashboard's server: which requests it rejects, and how it starts."""

import json
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import trio
from pages import TOKEN, ask
from starlette.applications import Starlette
from starlette.routing import Mount

from replikv import ConfigurationError
from replikv.cli import main
from replikv.web import status_page


def test_cross_site_requests_are_rejected(address):
    """The Host header is checked to prevent DNS rebinding, and so is the request's origin."""
    host = address.split("/")[2]
    for status, headers in [
        (200, {}),
        (200, {"Host": "LOCALHOST:9000"}),
        (200, {"Origin": f"http://{host}", "Sec_Fetch_Site": "same-origin"}),
        (200, {"Sec_Fetch_Site": "none"}),
        (421, {"Host": "example.com"}),
        (421, {"Host": f"{host}.example.com"}),
        (421, {"Host": ""}),
        (403, {"Origin": "http://example.com"}),
        (403, {"Origin": "http://127.0.0.1:1"}),
        (403, {"Origin": "null"}),
        (403, {"Sec_Fetch_Site": "cross-site", "Sec_Fetch_Mode": "no-cors"}),
        (403, {"Sec_Fetch_Site": "same-site", "Sec_Fetch_Mode": "cors"}),
    ]:
        assert (status, headers) == (ask(address, "GET", "/api/overview", Replikv_Token=TOKEN, **headers)[0], headers)
    assert ask(address, "GET", "/", Sec_Fetch_Site="cross-site", Sec_Fetch_Mode="navigate")[0] == 200  # a link


def test_changes_need_the_token(cluster, address):
    """The token must be sent in a header, and the request must be a POST."""
    cluster.store["kept"] = 1
    body = json.dumps({"key": "kept"})
    right = {"Authorization": f"Bearer {TOKEN}"}
    assert ask(address, "GET", "/api/delete?key=kept", **right)[0] == 404
    assert ask(address, "POST", "/api/delete", body)[0] == 401
    assert ask(address, "POST", "/api/delete", body, Authorization="Bearer wrong")[0] == 401
    assert ask(address, "POST", "/api/delete", body, Origin="http://example.com", **right)[0] == 403
    assert cluster.store["kept"] == 1
    assert ask(address, "POST", "/api/delete", body, **right)[0] == 200
    assert "kept" not in cluster.store


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("put", "no JSON"),
        ("put", "[" * 100_000),
        ("put", "[]"),
        ("put", '{"key": "a"}'),
        ("put", '{"key": "a", "value": 1, "revision": 0}'),
        ("put", '{"key": "a", "value": "NaN", "revision": 0}'),
        ("put", '{"key": "a", "value": "{\\"$nonsense\\": 1}", "revision": 0}'),
        ("put", json.dumps({"key": "a" * 10_000, "value": "1", "revision": 0})),
        ("put", '{"key": "\\ud800", "value": "1", "revision": 0}'),
        ("delete", '{"key": null}'),
        ("delete", "x" * 9_000_000),
    ],
    ids=["text", "deep", "list", "names", "types", "nan", "value", "key", "surrogate", "null", "long"],
)
def test_malformed_requests_get_an_error_message_and_change_nothing(cluster, address, path, body):
    revision = cluster.store.revision
    status, text = ask(address, "POST", f"/api/{path}", body, Authorization=f"Bearer {TOKEN}")
    assert status == 400
    assert json.loads(text)["message"]
    assert revision == cluster.store.revision


async def test_the_dashboard_can_be_mounted_in_an_application(tmp_path):
    """It works under any path, for the hosts that the application lists."""
    sent = []

    async def receive():
        await trio.sleep_forever()

    async def send(message):
        sent.append(message)

    application = Starlette(routes=[Mount("/admin", status_page(tmp_path, hosts=["admin.example.com"], private=False))])
    for path, status in [("/admin/", 200), ("/admin/page.js", 200), ("/admin/api/overview", 503), ("/admin/no", 404)]:
        scope = {"type": "http", "method": "GET", "path": path, "root_path": "", "query_string": b""}
        await application(scope | {"headers": [(b"host", b"admin.example.com")]}, receive, send)
        start = next(each for each in sent if each["type"] == "http.response.start")
        assert (path, status) == (path, start["status"])
        assert b"default-src 'none'" in dict(start["headers"])[b"content-security-policy"]
        sent.clear()
    with pytest.raises(ConfigurationError, match="16 characters"):
        status_page(tmp_path, token="short")


@pytest.mark.slow
def test_the_page_command_explains_its_errors(capsys, monkeypatch):
    """Covers a missing data directory, a port in use, and a missing extra."""
    monkeypatch.delenv("REPLIKV_DATA_DIR", raising=False)
    assert main(["page"]) == 1
    assert "--data-dir DIR" in capsys.readouterr().err
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert main(["page", "--data-dir", "a", "--port", str(taken.getsockname()[1])]) == 1
    assert "choose another --port" in capsys.readouterr().err
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    assert main(["page", "--data-dir", "a"]) == 1
    assert "pip install 'replikv[web]'" in capsys.readouterr().err


@pytest.mark.slow
def test_django_serves_the_dashboard_under_wsgi_and_asgi():
    pytest.importorskip("django")
    program = Path(__file__).with_name("django_site.py")
    result = subprocess.run([sys.executable, program], capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result.stderr
