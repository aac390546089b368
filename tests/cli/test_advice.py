"""An error's advice names command-line options in the CLI, and arguments in a program."""

import pytest
import trio

from replikv import (
    Cluster,
    ConfigurationError,
    MemoryNetwork,
    MemoryTransport,
    NotLeaderError,
    Settings,
    UnavailableError,
)
from replikv.cli import main

SETTINGS = Settings(heartbeat_interval_s=0.01, election_timeout_s=0.1, request_timeout_s=0.2)


@pytest.fixture
def complaint(tmp_path, capfd):
    """Run a command that fails, and return its standard error."""

    async def run(*words):
        capfd.readouterr()
        assert 0 != await trio.to_thread.run_sync(main, [*words, "--data-dir", str(tmp_path / "a")])
        return capfd.readouterr().err

    return run


async def test_errors_without_a_quorum_suggest_cli_options_instead_of_python_arguments(tmp_path, complaint):
    members = {name: f"{name}:1" for name in "abc"}
    transport = MemoryTransport(MemoryNetwork())
    async with Cluster(
        "a", members=members, data_dir=tmp_path / "a", transport=transport, settings=SETTINGS
    ) as cluster:
        with pytest.raises(UnavailableError, match="local=True"):
            await cluster.backup(tmp_path / "backup")
        printed = await complaint("backup", str(tmp_path / "backup"))
        assert ("With --local" in printed, "local=True" in printed, "await" in printed) == (True, False, False)

        with pytest.raises(NotLeaderError, match=r"\(to=\).*\(wait_leader\)"):
            await cluster.transfer_leadership()
        printed = await complaint("transfer-leader")
        assert ("successor" in printed, "to=" in printed, "wait_leader" in printed) == (True, False, False)


async def test_errors_from_a_leader_suggest_cli_options_instead_of_python_arguments(tmp_path, complaint):
    transport = MemoryTransport(MemoryNetwork())
    async with Cluster("a", address="a:1", data_dir=tmp_path / "a", transport=transport) as cluster:
        await cluster.wait_leader()
        await cluster.add_member("b", "b:1", learner=True)
        with pytest.raises(UnavailableError, match="force=True"):
            await cluster.promote("b")
        assert "--force" in await complaint("member", "promote", "b")

        with pytest.raises(ConfigurationError, match="ttl_s must"):
            await cluster.store.put("key", 1, ttl_s=0.01)
        assert "--ttl must" in await complaint("put", "key", "1", "--ttl", "0.01")


async def test_a_key_that_looks_like_advice_is_printed_as_it_is(tmp_path, complaint):
    async with Cluster("a", data_dir=tmp_path / "a", settings=Settings(value_bytes_max=1024)) as cluster:
        await cluster.wait_leader()
        assert "force=True" in await complaint("put", "force=True", "x" * 2000)


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("workers", [False, True])
@pytest.mark.parametrize(
    ("arguments", "finding"),
    [
        ({"members": {name: f"{name}:1" for name in "abc"}, "join": True, "backup": "backups"}, "hear from b, c"),
        ({"address": "a:1", "join": ["b:1"]}, "b:1"),
    ],
)
async def test_commands_say_what_a_starting_peer_is_waiting_for(
    tmp_path, monkeypatch, complaint, arguments, finding, workers
):
    monkeypatch.chdir(tmp_path)
    transport = MemoryTransport(MemoryNetwork())
    cluster = Cluster(
        "a", data_dir=tmp_path / "a", transport=transport, settings=SETTINGS, workers=workers, **arguments
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.run)
        with trio.fail_after(20):
            while finding not in (printed := await complaint("doctor")):  # noqa: ASYNC110  # nothing to wait on
                await trio.sleep(0.05)
        assert printed.startswith("replikv doctor: the peer is still starting: ")
        assert finding in await complaint("put", "key", "1")
        assert not (tmp_path / "a" / "control.sock").exists()
        await cluster.shutdown()
    assert "no peer is listening" in await complaint("doctor")
    assert not list((tmp_path / "a").glob("control.*"))
