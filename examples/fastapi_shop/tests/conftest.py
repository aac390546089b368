"""Shared fixtures. pytest.ini also applies ``replikv_isolated`` to every test."""

import pytest
from fastapi.testclient import TestClient
from shop.app import app
from shop.database import database


@pytest.fixture(scope="session")
def anyio_backend():
    """Run async tests on asyncio only. replikv installs trio, so anyio would otherwise run them on both."""
    return "asyncio"


@pytest.fixture(autouse=True)
def _temporary_database(tmp_path, monkeypatch):
    monkeypatch.setattr(database, "path", str(tmp_path / "shop.sqlite3"))


@pytest.fixture
def client():
    with TestClient(app, "http://localhost") as client:  # runs the lifespan
        yield client
