"""Which environment variables ``replikv run`` reads, and how its members join."""

import argparse
from pathlib import Path

import pytest
import trio
from support.projects import SMALL, project  # noqa: F401

from replikv import Cluster, ConfigurationError
from replikv.cli import main
from replikv.cli.run import add_run
from replikv.cli.run_cluster import create_cluster
from replikv.demo.ports import HOST, free_ports

pytestmark = pytest.mark.usefixtures("project")

MEMBERS = f"a={HOST}:1,b={HOST}:2"


@pytest.fixture
def peer(monkeypatch):
    """Return a function that creates the command's peer, without starting it."""

    def peer(*words, **variables):
        for name, value in variables.items():
            monkeypatch.setenv(f"REPLIKV_{name}", value)
        add_run(parser := argparse.ArgumentParser())
        options = parser.parse_args(words)
        options.data_dir = options.data_dir and Path(options.data_dir)
        return create_cluster(options, SMALL)

    return peer


@pytest.mark.parametrize("words", [(), ("--data-dir", "data"), ("--data-dir", "other/../data")])
def test_the_variables_describe_the_peer_in_their_directory(peer, words):
    config = peer(*words, DATA_DIR="data", BACKUP="backups", NODE="b", MEMBERS=MEMBERS)._runner.config
    assert ("b", "backups", (f"{HOST}:1", f"{HOST}:2")) == (config.node_id, config.backup.path.name, config.join)
    assert (Path("data").resolve(), False) == (config.data_dir.resolve(), config.workers)


def test_without_any_directory_the_peer_uses_the_default_one(peer):
    runner = peer()._runner
    assert (Path(".replikv/local").absolute(), True) == (runner.data_dir, runner.config.single_host)


@pytest.mark.parametrize("variables", [{}, {"DATA_DIR": "data"}])
async def test_the_peer_of_a_single_host_directory_keeps_its_secret_and_serves_commands(peer, variables):
    """On its own, it would listen at the recorded address without the generated secret."""
    with trio.fail_after(60):
        async with Cluster.from_env(data_dir="data", settings=SMALL) as application:
            await application.store.put("n", 1)
        async with peer("--data-dir", "data", **variables) as cluster:
            assert cluster._runner.config.single_host
            async with Cluster.from_env(data_dir="data", settings=SMALL).connect() as command:
                assert 2 == await command.store.increment("n")


@pytest.mark.parametrize("directory", ["data", "scratch"])
def test_the_backup_flag_overrides_the_variable(peer, directory):
    config = peer("--data-dir", directory, "--backup", "own", DATA_DIR="data", BACKUP="backups")._runner.config
    assert ("a", "own") == (config.node_id, config.backup.path.name)


def test_a_peer_in_another_directory_ignores_the_members_variables(peer):
    config = peer("--data-dir", "scratch", DATA_DIR="data", NODE="b", MEMBERS=MEMBERS)._runner.config
    assert ("a", None) == (config.node_id, config.members)


@pytest.mark.parametrize("data_dir", ["data", " "])
def test_a_peer_in_another_directory_cannot_inherit_the_backup_location(monkeypatch, capsys, data_dir):
    monkeypatch.setenv("REPLIKV_DATA_DIR", data_dir)
    monkeypatch.setenv("REPLIKV_BACKUP", "backups")
    assert 1 == main(["run", "--data-dir", "scratch"])
    assert "pass --backup LOCATION" in capsys.readouterr().err
    assert [] == list(Path().iterdir())


@pytest.mark.parametrize("words", [(), ("--join", f"{HOST}:1")])
async def test_the_directory_still_remembers_the_name_and_address(peer, words):
    address = f"{HOST}:{free_ports(1)[0]}"
    async with Cluster("gateway", address=address, data_dir="data", settings=SMALL) as cluster:
        await cluster.store.put("n", 1)
    with trio.fail_after(60):
        async with peer(*words, DATA_DIR="data") as cluster:
            assert (1, address) == (cluster.store["n"], cluster.status().members["gateway"].address)


@pytest.mark.parametrize("directory", ["data", "scratch"])
@pytest.mark.parametrize(("words", "count"), [((), 2), (("--no-join",), 0), (("--join", f"{HOST}:3"), 1)])
def test_members_imply_join(peer, directory, words, count):
    cluster = peer("--data-dir", directory, "--node-id", "a", "--members", MEMBERS, *words, DATA_DIR="data")
    assert count == len(cluster._runner.config.join)


def test_join_and_no_join_conflict(capsys):
    Path("a.toml").write_text("no-join = true", "utf-8")
    assert 1 == main(["run", "--config", "a.toml", "--join", f"{HOST}:1"])
    assert "--join and --no-join cannot be combined" in capsys.readouterr().err


async def test_another_members_variables_do_not_apply_to_a_single_host_directory(peer):
    async with Cluster.from_env(data_dir="data", settings=SMALL):
        pass
    with pytest.raises(ConfigurationError, match="unset REPLIKV_NODE, REPLIKV_MEMBERS for this command"):
        peer("--data-dir", "data", NODE="b", MEMBERS=MEMBERS)
