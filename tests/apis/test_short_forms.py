"""The shortcuts ``lead``, ``lock``, ``lifespan``, ``put(ttl_s=)`` and ``join=True``, on every API."""

import asyncio
import signal
import threading

import pytest
import trio

import replikv
from replikv import ConfigurationError, LeaseExpiredError, StorageError, aio, blocking


@pytest.mark.parametrize("api", [replikv, aio])
def test_lead_runs_its_function_again_after_losing_leadership(api):
    """A LeaseExpiredError about a different lease propagates to the caller. ``cluster.lock`` uses the same keys as the
    Lock recipe.
    """
    tokens, library = [], asyncio if api is aio else trio
    cluster = api.Cluster("a")

    async def work(leadership):
        tokens.append(leadership.token)
        if len(tokens) < 3:
            await cluster.store.delete(leadership.key)
            await library.Event().wait()
        return "done"

    async def fail():
        await cluster.store.put("key", 1, lease=12345)

    async def main():
        async with cluster.lifespan(), cluster.lock("job") as claim:
            assert claim.key.startswith("locks/job/")
            assert "done" == await cluster.lead("job", work)
            with pytest.raises(LeaseExpiredError):
                await cluster.lead("job", fail)

    asyncio.run(main()) if api is aio else trio.run(main)
    assert 3 == len(set(tokens))


def test_lead_on_threads_ignores_the_result_of_a_function_that_lost_leadership():
    """The function returned only because ``lost`` was set."""
    tokens = []

    def work(leadership):
        tokens.append(leadership.token)
        if len(tokens) < 3:
            del cluster.store[leadership.key]
            leadership.lost.wait()
        if len(tokens) == 2:
            leadership.lease.revoke()
            raise replikv.UnavailableError("as a put that has outlasted the lease")
        return len(tokens)

    with blocking.Cluster("a") as cluster, cluster.lock("job"):
        assert 3 == cluster.lead("job", work)
        assert cluster.lock("job").locked()


@pytest.mark.slow
@pytest.mark.parametrize("api", [aio, blocking])
@pytest.mark.posix("deletes an open file")
def test_a_failure_in_a_lifespan_stops_the_server(api, tmp_path):
    """The server handles SIGTERM and then exits the lifespan, which raises the error."""
    told = threading.Event()

    async def main():
        async with api.Cluster.from_env(data_dir=tmp_path).lifespan(object()):
            (tmp_path / "lock").unlink()
            while not told.is_set():  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    former = signal.signal(signal.SIGTERM, lambda *_: told.set())
    try:
        with pytest.raises(StorageError):
            asyncio.run(main())
        assert told.is_set()
    finally:
        signal.signal(signal.SIGTERM, former)


async def test_a_key_with_a_time_to_live_expires(autojump_clock):
    """A later put replaces the TTL."""
    async with replikv.Cluster("a") as cluster:
        store = cluster.store
        for key, ttl_s in (("short", 6), ("long", 6), ("long", 60)):
            await store.put(key, 1, ttl_s=ttl_s)
        await trio.sleep(5)
        assert ["long", "short"] == list(store)
        await trio.sleep(3)
        assert ["long"] == list(store)
        with pytest.raises(ConfigurationError, match="either"):
            await store.put("key", 1, ttl_s=6, lease=1)


def test_join_true_needs_members():
    """``join=True`` is shorthand for the addresses in ``members``."""
    with pytest.raises(ConfigurationError, match="join=True"):
        replikv.Cluster("a", join=True)
