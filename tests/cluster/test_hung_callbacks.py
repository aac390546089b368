"""``doctor()`` names a callback that hangs, since it gets no later changes."""

import asyncio
import dataclasses
import os
import threading

import pytest
import trio
from support.polling import aio_until, wait_until

from replikv import Cluster, aio, blocking
from replikv.cluster.effective_changes import QUEUED_MAX
from replikv.cluster.listeners import NOTICES_MAX

FORMS = ["on_change", "subscribe", "typed", "on_error"]


def register(cluster, form, function):
    """Have the function called when "key" changes. A subscription needs a running cluster."""
    if form == "on_change":
        cluster.on_change("key")(function)
    elif form == "subscribe":
        cluster.store.subscribe(function, key="key")
    elif form == "typed":  # a progress notification has no value to validate
        cluster.store.typed("t/", dataclasses.make_dataclass("Empty", [])).subscribe(function, progress=True)
    else:
        cluster.store.subscribe(lambda change: 1 / 0, key="key", on_error=function)


async def hang(change):
    await trio.sleep_forever()


def only_notice(cluster):
    assert [] == cluster.doctor(notices=False)
    (notice,) = cluster.doctor()
    return notice


@pytest.fixture
def short_limit(monkeypatch):
    """The peers of asyncio and threads have a real clock."""
    monkeypatch.setattr("replikv.store.watches.subscriptions.HUNG_S", 0.05)


@pytest.mark.parametrize("form", FORMS)
async def test_the_notice_appears_after_30_s_and_clears_when_the_call_returns(autojump_clock, form):
    released = trio.Event()

    async def reconnect(change):
        await released.wait()

    async with Cluster("a") as cluster:
        register(cluster, form, reconnect)
        await cluster.store.put("key", 1)
        await trio.sleep(29)
        assert [] == cluster.doctor()
        await trio.sleep(2)
        assert "reconnect" in only_notice(cluster)
        assert f"more than 30 s in process {os.getpid()}" in only_notice(cluster)
        released.set()
        await trio.sleep(0.1)
        assert [] == cluster.doctor()


@pytest.mark.parametrize("form", FORMS)
async def test_a_plain_function_that_blocks_trio_is_named(autojump_clock, form):
    found = []

    def reconnect(change):
        autojump_clock.jump(31)
        found.extend(cluster.doctor())

    async with Cluster("a") as cluster:
        register(cluster, form, reconnect)
        await cluster.store.put("key", 1)
        await trio.sleep(0.1)
    assert 1 == sum("reconnect" in each for each in found)


@pytest.mark.parametrize("form", FORMS)
async def test_a_backlog_of_calls_that_return_is_not_reported(autojump_clock, form):
    async def slow(change):
        await trio.sleep(20)

    async with Cluster("a") as cluster:
        register(cluster, form, slow)
        for value in range(3):
            await cluster.store.put("key", value)
        await trio.sleep(35)
        assert [] == cluster.doctor()


async def test_an_on_change_callback_whose_queue_is_full_has_one_notice(autojump_clock):
    async with Cluster("a") as cluster:
        cluster.on_change("k/")(hang)
        for start in range(0, QUEUED_MAX + 1000, 500):
            await cluster.store.update({f"k/{start + number}": 1 for number in range(500)})
        await trio.sleep(31)
        assert "the on_change callback" in only_notice(cluster)


async def test_the_number_of_notices_is_limited_and_cancelled_subscriptions_are_omitted(autojump_clock):
    async with Cluster("a") as cluster:
        keys = [f"key {number}" for number in range(NOTICES_MAX + 1)]
        subscriptions = [cluster.store.subscribe(hang, key=key) for key in keys]
        await cluster.store.update(dict.fromkeys(keys, 1))
        await trio.sleep(31)
        assert NOTICES_MAX == len(cluster.doctor())
        for subscription in subscriptions[1:]:
            subscription.cancel()
        assert "key 0" in only_notice(cluster)


@pytest.mark.parametrize("form", FORMS)
def test_a_coroutine_that_hangs_on_asyncio_is_named(short_limit, form):
    released = asyncio.Event()

    async def reconnect(change):
        await released.wait()

    async def main():
        async with aio.Cluster("a") as cluster:
            register(cluster, form, reconnect)
            await cluster.store.put("key", 1)
            await aio_until(lambda: any("reconnect" in each for each in cluster.doctor()))
            assert [] == cluster.doctor(notices=False)
            released.set()
            await aio_until(lambda: not cluster.doctor())

    asyncio.run(main())


@pytest.mark.parametrize("form", ["on_change", "subscribe"])
def test_a_function_that_blocks_asyncio_is_named_but_not_those_that_it_delays(short_limit, form):
    found = []

    def reconnect(change):
        found.extend(wait_until(cluster.doctor))

    async def main():
        async with cluster:
            for function in reconnect, lambda change: None, lambda change: None:
                register(cluster, form, function)
            await cluster.store.put("key", 1)
            await aio_until(lambda: found)

    cluster = aio.Cluster("a")
    asyncio.run(main())
    assert [True] == ["reconnect" in each for each in found]


@pytest.mark.parametrize("form", FORMS)
def test_a_function_that_hangs_in_its_thread_is_named(short_limit, form):
    released = threading.Event()

    def reconnect(change):
        released.wait(60)

    with blocking.Cluster("a") as cluster:
        register(cluster, form, reconnect)
        cluster.store["key"] = 1
        wait_until(lambda: any("reconnect" in each for each in cluster.doctor()))
        assert [] == cluster.doctor(notices=False)
        released.set()
        wait_until(lambda: not cluster.doctor())


@pytest.mark.portable
def test_a_thread_that_hangs_across_a_restart_is_still_named(short_limit):
    cluster, released = blocking.Cluster("a"), threading.Event()
    cluster.on_change("key")(lambda: released.wait(60))
    for _ in range(2):
        with cluster:
            cluster.store["key"] = 1
            assert "on_change" in wait_until(cluster.doctor)[0]
    released.set()
