"""A resumable lock belongs to its client, and outlives the peer through which it was acquired."""

import contextlib

import pytest
import trio
from support.polling import until

from replikv import Cluster, ClusterClosedError, ConfigurationError, LeaseExpiredError, Settings
from replikv.cli import main
from replikv.cli.client.command import Exit
from replikv.control.client import ControlClient, NoPeerError
from replikv.control.server import CLIENTS_MAX

in_thread = trio.to_thread.run_sync


@contextlib.asynccontextmanager
async def peer(directory):
    """Yield a peer, and a function that starts a call on a new connection and returns the client and the items."""
    with contextlib.ExitStack() as clients:  # they outlive the peer

        async def start(call, **arguments):
            client = clients.enter_context(await in_thread(ControlClient, directory / "control.sock"))
            return client, client.items(call, **arguments)

        async with Cluster("a", data_dir=directory, settings=Settings(election_timeout_s=100)) as cluster:
            await cluster.wait_leader()
            yield cluster, start


async def leave_claim(directory):
    """Acquire a lock and queue a second client, then stop the peer. Return the holder's key and token."""
    async with peer(directory) as (cluster, start):
        _, items = await start("lock", name="x", ttl_s=3600, resumable=True)
        assert {"workers": False} == await in_thread(next, items)
        claim = await in_thread(next, items)
        assert 3240 == pytest.approx(claim.pop("until_s"), abs=60)
        await start("lock", name="x", ttl_s=3600, resumable=True)
        await until(lambda: 2 == cluster.store.count("locks/"))
    return claim


async def test_a_shutdown_revokes_a_waiter_but_leaves_the_holder_until_its_client_releases_it(tmp_path):
    claim = await leave_claim(tmp_path)
    async with peer(tmp_path) as (cluster, start):
        client, items = await start("resume", **claim)
        assert claim["token"] == (await in_thread(next, items))["token"]
        assert [claim["key"]] == list(cluster.store.keys("locks/"))
        client.end()
        await in_thread(list, items)
        assert [] == cluster.store.leases()


@pytest.mark.parametrize("is_disowned", [False, True])
async def test_a_lock_outlives_the_peer_only_if_its_client_was_told(tmp_path, is_disowned):
    """The application releases the lock and shuts down, so the waiting client's turn comes at the last moment."""
    received = []
    with contextlib.ExitStack() as stack:
        async with Cluster("a", data_dir=tmp_path) as cluster:
            async with cluster.lock("x"):
                client = stack.enter_context(await in_thread(ControlClient, tmp_path / "control.sock"))
                items = client.items("lock", name="x", ttl_s=3600, resumable=True)
                await in_thread(next, items)
                await until(lambda: 2 == cluster.store.count("locks/"))
            while is_disowned and cluster._open_peer().lease_holders.running:
                await trio.lowlevel.checkpoint()
        with contextlib.suppress(NoPeerError, ClusterClosedError):
            received.extend(items)
    async with peer(tmp_path) as (cluster, _):
        await cluster.store.barrier()
        assert {item["key"] for item in received} == set(cluster.store.keys("locks/"))


async def test_cancelling_a_resume_call_at_once_still_releases_the_lock(tmp_path):
    claim = await leave_claim(tmp_path)
    async with peer(tmp_path) as (cluster, start):
        client, items = await start("resume", **claim)
        client.end()
        await in_thread(list, items)
        assert [] == cluster.store.leases()


async def test_resuming_with_an_invalid_key_or_token_changes_nothing(tmp_path):
    claim = await leave_claim(tmp_path)
    async with peer(tmp_path) as (cluster, start):
        for error, change in [
            (LeaseExpiredError, {"token": claim["token"] + 1}),
            (LeaseExpiredError, {"key": claim["key"].replace("/x/", "/y/")}),
            (ConfigurationError, {"key": "locks/x/1"}),
            (ConfigurationError, {"key": None}),
            (ConfigurationError, {"token": "1"}),
        ]:
            client, items = await start("resume", **claim | change)
            client.end()
            with pytest.raises(error):
                await in_thread(list, items)
        assert [claim["key"]] == list(cluster.store.keys("locks/"))


async def test_a_key_that_was_overwritten_between_two_calls_gets_its_lease_back(tmp_path):
    claim = await leave_claim(tmp_path)
    async with peer(tmp_path) as (cluster, start):
        await cluster.store.put(claim["key"], "overwritten")
        _, items = await start("resume", **claim)
        await in_thread(next, items)
        assert cluster.store.leases() == [cluster.store.entry(claim["key"]).lease]


@pytest.mark.posix("on Windows, the command sets a signal handler, which only the main thread may do")
async def test_the_cli_does_not_mistake_a_full_peer_for_an_older_one(tmp_path, capsys):
    async with peer(tmp_path) as (_, start):
        for _ in range(CLIENTS_MAX):
            await start("status")
        assert Exit.FAILED == await in_thread(main, ["lock", "x", "--data-dir", str(tmp_path)])
    assert f"already has {CLIENTS_MAX} clients" in capsys.readouterr().err
