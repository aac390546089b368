"""Editing a temporary value when the tools and the peer run different releases."""

import contextlib
import subprocess
import sys

import pytest
from harness.release_process import CURRENT, ReleaseProcess
from starlette.testclient import TestClient
from support.releases import check_out

from replikv.cli import main
from replikv.web import status_page

pytestmark = pytest.mark.slow

KEY = "s/discount"


@pytest.fixture
def released(tmp_path, monkeypatch):
    """The last release without ``keep_ttl``."""
    monkeypatch.setenv("REPLIKV_DATA_DIR", str(tmp_path / "a"))
    return check_out("9509c7b", tmp_path / "released")


def test_an_older_peer_keeps_the_ttl_or_the_edit_is_refused(tmp_path, released, capsys):
    page = status_page(tmp_path / "a", authorize=lambda _: "admin")
    with (
        ReleaseProcess("temporary_setting.py", released, data_dir=tmp_path / "a") as peer,
        contextlib.closing(TestClient(page, "http://localhost")) as web,
    ):
        web.headers["Replikv-Request"] = "1"
        _, lease = peer.request()[KEY]
        assert 0 == main(["settings", "--json"])
        assert 0 == main(["put", KEY, "40", "--keep-ttl"])
        assert 3 == main(["put", "missing", "40", "--keep-ttl"])
        assert 0 != main(["settings", "undo", KEY, "--keep-ttl"])
        assert "earlier release" in capsys.readouterr().err
        assert {KEY: [40, lease]} == peer.request()

        put = {"key": KEY, "value": "30", "revision": web.get(f"api/key?key={KEY}").json()["entry"]["mod_revision"]}
        assert [200, 409] == [web.post("api/put", json=put).status_code for _ in range(2)]
        assert "Keys panel" in web.post("api/settings", json={"changes": {KEY: {"text": "20"}}}).json()["errors"][KEY]
        web.post("api/settings", json={"changes": {"s/limit": {"text": "1"}}})
        assert {KEY: [30, lease], "s/limit": [1, None]} == peer.request()
        assert {"leases": []} == web.get(f"api/leases?ids={lease}").json()
        assert web.get(f"api/settings/history?key={KEY}").json()["undo"]
        web.post("api/settings/undo", json={"keys": [KEY]})
        assert KEY not in peer.request()


def test_an_older_cli_lists_and_replaces_a_temporary_value(tmp_path, released):
    def cli(*words):
        return subprocess.check_output([sys.executable, "-m", "replikv", *words], cwd=released, text=True)

    with ReleaseProcess("temporary_setting.py", CURRENT, data_dir=tmp_path / "a") as peer:
        peer.wait_started()
        assert cli("settings").startswith(f"{KEY}\t50\tcluster\t")
        cli("put", KEY, "40")
        assert {KEY: [40, None]} == peer.request()
