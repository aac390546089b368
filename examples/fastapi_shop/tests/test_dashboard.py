"""The dashboard is only open to the admin."""

import pytest
from pydantic import SecretStr
from shop.cluster import settings

ADMIN = ("admin", "a password for tests")


@pytest.fixture(autouse=True)
def _admin_password(monkeypatch):
    monkeypatch.setattr(settings, "admin_password", SecretStr(ADMIN[1]))


def test_dashboard_requires_the_password(client):
    for path in ("/replikv/", "/replikv/page.js", "/replikv/api/keys", "/replikv/api/settings"):
        assert client.get(path).status_code == 401
        assert client.get(path, auth=("admin", "wrong")).status_code == 401
        assert client.get(path, auth=ADMIN).status_code == 200


def test_dashboard_is_closed_if_no_password_is_configured(client, monkeypatch):
    monkeypatch.setattr(settings, "admin_password", SecretStr(""))
    assert client.get("/replikv/api/keys", auth=("admin", "")).status_code == 403


def test_admin_changes_a_setting(client):
    changes = {"changes": {"settings/discount": {"text": "25"}}}
    client.post("/replikv/api/settings", json=changes, auth=ADMIN, headers={"Replikv-Request": "1"}).raise_for_status()
    assert client.get("/products").json()["tea"]["cents"] == 300

    rows = client.get("/replikv/api/settings", auth=ADMIN).json()["settings"]
    assert [row["name"] for row in rows] == ["discount", "accept_orders", "log_level", "report_minutes"]
    assert rows[0]["last_change"]["author"] == "admin"
