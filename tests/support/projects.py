"""Helpers for tests that use ``Cluster.from_env()`` in a project directory."""

import dataclasses
import os
import subprocess
import sys

import pytest

from replikv import Settings

SMALL = Settings(wal_segment_bytes=1 << 16, heartbeat_interval_s=0.05, election_timeout_s=0.5)


@dataclasses.dataclass
class Shop:
    discount: int = 0
    banner: str = ""


@pytest.fixture
def project(tmp_path, monkeypatch):
    """An empty working directory, with no REPLIKV_ variables set."""
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("REPLIKV_")]:
        monkeypatch.delenv(name)
    return tmp_path


def python(*arguments, **variables):
    """Run Python to completion in the working directory."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")} | variables
    command = [sys.executable, *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
