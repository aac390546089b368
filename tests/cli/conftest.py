"""Fixtures for the commands that talk to a running peer."""

import pytest

from replikv import Settings
from replikv.blocking import Cluster


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """A running cluster that commands find without ``--data-dir``."""
    monkeypatch.setenv("REPLIKV_DATA_DIR", str(tmp_path / "a"))
    with Cluster("a", data_dir=tmp_path / "a", settings=Settings(election_timeout_s=100)) as cluster:
        cluster.wait_leader()
        yield cluster
