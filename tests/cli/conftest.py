"""Fixtures for the commands that talk to a running peer."""

import re

import pytest

from replikv import Settings
from replikv.blocking import Cluster
from replikv.cli import main


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """A running cluster that commands find without ``--data-dir``."""
    monkeypatch.setenv("REPLIKV_DATA_DIR", str(tmp_path / "a"))
    with Cluster("a", data_dir=tmp_path / "a", settings=Settings(election_timeout_s=100)) as cluster:
        cluster.wait_leader()
        yield cluster


@pytest.fixture
def run_collapsed(capsys):
    """Run a command, check its exit code, and return its stdout and stderr with runs of spaces collapsed."""

    def run(*words, code=0):
        capsys.readouterr()
        assert code == main(list(words))
        return [re.sub(" +", " ", text).replace(" \n", "\n") for text in capsys.readouterr()]

    return run
