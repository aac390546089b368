"""A failed ``on_change`` callback is reported as a notice, and retried on request."""

import asyncio
import itertools
import os
import queue

import pytest
import trio
from pydantic import BaseModel, SecretStr
from structlog.testing import capture_logs
from support.programs import run_program

from replikv import Cluster, ConfigurationError, aio, blocking
from replikv.recipes import Schedule


class Database(BaseModel):
    user: str = "first"
    password: SecretStr = SecretStr("")


@pytest.fixture
def cluster():
    cluster = Cluster("a")
    cluster.bind("db/", Database())
    return cluster


def register(cluster, key, failing, **options):
    """Register a callback that fails for the values in ``failing``, and return the changes that it receives."""
    seen = []

    @cluster.on_change(key, **options)
    def apply(change):
        seen.append(change)
        if change.value in failing:
            raise ConnectionError("try again")

    return seen


def values(changes):
    return [change.value for change in changes]


async def write(cluster, updates):
    await cluster.store.update(updates)
    await trio.sleep(0.1)


async def test_the_notice_stays_until_a_call_for_the_same_key_succeeds(cluster, autojump_clock):
    seen = register(cluster, "k/", ["bad"])
    async with cluster:
        await write(cluster, {"k/a": "bad", "k/b": "bad", "k/c": "good"})
        await trio.sleep(5)
        assert 3 == len(seen)  # there are no retries by default
        (notice,) = cluster.doctor()
        assert f"apply failed in process {os.getpid()}" in notice
        assert "'k/a' and 1 more: ConnectionError: try again" in notice
        assert [] == cluster.doctor(notices=False)
        await write(cluster, {"k/a": "good"})
        assert "'k/b':" in cluster.doctor()[0]
        await cluster.store.delete("k/b")
        await trio.sleep(0.1)
        assert [] == cluster.doctor()


async def test_any_call_supersedes_the_failure_of_a_function_without_arguments(cluster, autojump_clock):
    divisors = [0, 0, 1]
    cluster.on_change("db/", retries=5)(lambda: 1 / divisors.pop(0))
    async with cluster:
        await trio.sleep(1.5)
        assert "It will be retried" in cluster.doctor()[0]
        await write(cluster, {"db/user": "second"})
        assert [] == divisors == cluster.doctor()
        await trio.sleep(5)
        assert [] == cluster.doctor()


async def test_retries_back_off_up_to_a_limit(cluster, autojump_clock, monkeypatch):
    monkeypatch.setattr("replikv.jobs.state.BACKOFF_S", (1, 4))
    times = []
    cluster.on_change("db/user", retries=4)(lambda: (times.append(trio.current_time()), 1 / 0))
    async with cluster:
        await trio.sleep(25)
        assert "All 5 attempts failed" in cluster.doctor()[0]
    for delay_s, (before, after) in zip([1, 2, 4, 4], itertools.pairwise(times), strict=True):
        assert delay_s <= after - before <= delay_s * 1.25


async def test_a_newer_value_replaces_the_pending_retry_and_gets_its_own_retries(cluster, autojump_clock):
    seen = register(cluster, "db/user", ["first", "second"], retries=2)
    async with cluster:
        await trio.sleep(1.5)
        await write(cluster, {"db/user": "second"})
        assert ["first", "first", "second"] == values(seen)
        await trio.sleep(10)
    assert [("first", "second")] * 3 == [(change.previous, change.value) for change in seen[2:]]


async def test_a_retry_is_a_batch_of_its_own_and_delays_no_other_key(cluster, autojump_clock):
    seen = register(cluster, "k/", failing := [1], retries=3)
    async with cluster:
        await write(cluster, {"k/a": 1, "k/b": 2})
        await write(cluster, {"k/b": 3})
        failing.clear()
        await trio.sleep(10)
        assert [] == cluster.doctor()
    assert [(1, False), (2, True), (3, True), (1, True)] == [(change.value, change.last) for change in seen]


async def test_with_a_backlog_retries_run_between_revisions_unless_they_are_outdated(cluster, autojump_clock):
    seen = []

    @cluster.on_change("k/", retries=1)
    async def apply(change):
        seen.append(change.value)
        await trio.sleep(2)
        assert change.value not in ("a1", "b1")

    async with cluster:
        for updates in [{"k/a": "a1", "k/b": "b1", "k/c": "c1"}, {"k/c": "c2"}, {"k/b": "b2"}]:
            await write(cluster, updates)
        await trio.sleep(20)
    assert ["a1", "b1", "c1", "a1", "c2", "b2"] == seen


async def test_neither_startup_nor_shutdown_waits_for_a_retry(cluster, autojump_clock):
    seen = register(cluster, "db/user", failing := ["first"], retries=100)
    with trio.fail_after(0.9):
        async with cluster:
            assert cluster.doctor()
    failing.clear()
    async with cluster:
        assert [] == cluster.doctor()
        await trio.sleep(5)
    assert 2 == len(seen)


async def test_no_retry_starts_while_a_shutdown_waits_for_a_job(cluster, autojump_clock):
    seen, started = register(cluster, "key", [1], retries=5), trio.Event()

    @Schedule(cluster).every(seconds=1, grace_s=10)
    async def work():
        started.set()
        await trio.sleep(5)

    async with cluster:
        await started.wait()
        await write(cluster, {"key": 1})
    assert [1] == values(seen)


async def test_a_restart_repeats_a_deletion_that_was_waiting_for_a_retry(cluster, autojump_clock):
    seen = register(cluster, "key", [None], retries=1)
    async with cluster:
        await write(cluster, {"key": 1})
        await cluster.store.delete("key")
        await trio.sleep(0.1)
    async with cluster:
        assert ["put", "delete", "delete"] == [change.kind for change in seen]


async def test_a_replaced_function_loses_its_notice_and_retries(cluster, autojump_clock):
    async with cluster:
        old = register(cluster, "db/user", ["first"], retries=5)
        await trio.sleep(0.1)
    async with cluster:
        register(cluster, "db/user", [])
        await trio.sleep(5)
        assert (2, []) == (len(old), cluster.doctor())


async def test_a_later_binding_cancels_the_retries_of_raw_values(cluster, autojump_clock):
    seen = register(cluster, "new/", ["raw"], retries=5)
    async with cluster:
        await write(cluster, {"new/other": "raw"})
        cluster.bind("new/", Database())
        await cluster.store.delete("new/other")
        await trio.sleep(5)
        assert (1, []) == (values(seen).count("raw"), cluster.doctor())


async def test_failures_beyond_the_limit_are_reported_but_not_retried(cluster, autojump_clock, monkeypatch):
    monkeypatch.setattr("replikv.cluster.callback_failures.FAILURES_MAX", 2)
    seen = register(cluster, "k/", failing := [1, 2, 3], retries=1)
    async with cluster:
        await write(cluster, {"k/a": 1, "k/b": 2, "k/c": 3})
        failing.clear()
        await trio.sleep(2)
        assert [1, 2, 3, 2, 3] == values(seen)
        assert "too many keys" in cluster.doctor()[0]


async def test_the_notice_is_one_short_line_without_secrets(cluster, autojump_clock):
    @cluster.on_change("db/password")
    def connect(change):
        raise ExceptionGroup("tasks", [ValueError(f"refused\n{change.value.get_secret_value()} " * 100)])

    async with cluster:
        await write(cluster, {"db/password": "swordfish" * 50})
        (notice,) = cluster.doctor()
    assert "ValueError: refused " in notice
    assert ("swordfish" in notice, "\n" in notice, len(notice) > 700) == (False, False, False)


async def test_the_notice_hides_the_password_in_a_url(cluster, autojump_clock):
    cluster.on_change("db/")(lambda: int("pg://user:swordfish@db"))
    async with cluster:
        assert "pg://user:**********@db" in str(cluster.doctor())


async def test_a_callback_that_outlasts_startup_is_logged(cluster, autojump_clock):
    cluster.on_change("db/")(trio.sleep_forever)
    register(cluster, "db/", [])
    with capture_logs() as logs:
        async with cluster:
            (log,) = [log for log in logs if log["event"] == "starting before a callback has finished"]
    assert ("info", "sleep_forever") == (log["log_level"], log["callback"])


@pytest.mark.parametrize("kind", [Cluster, aio.Cluster, blocking.Cluster])
def test_invalid_retries_are_rejected(kind):
    for retries in (-1, 1.0, True, None, "3"):
        with pytest.raises(ConfigurationError, match="retries must be an int of at least 0"):
            kind("a").on_change("key", retries=retries)


@pytest.mark.parametrize("kind", [aio.Cluster, blocking.Cluster])
def test_asyncio_and_threads_retry_and_do_not_wait_for_a_running_retry(kind, monkeypatch):
    monkeypatch.setattr("replikv.jobs.state.BACKOFF_S", (0.01, 0.01))
    cluster, notices, release = kind("a"), queue.Queue(), queue.Queue()
    cluster.bind("db/", Database())

    @cluster.on_change("db/user", retries=1)
    async def connect():
        if not (found := [each for each in cluster.doctor() if "callback" in each]):
            raise ConnectionError
        notices.put(found[0])
        await asyncio.to_thread(release.get)

    async def main():
        try:
            async with cluster:
                return await asyncio.to_thread(notices.get, timeout=60)
        finally:
            release.put(None)

    if kind is aio.Cluster:
        notice = asyncio.run(main())
    else:
        with cluster:
            notice = notices.get(timeout=60)
        release.put(None)
    assert "ConnectionError" in notice


FORKING = """
import os, queue, warnings
from replikv.blocking import Cluster

warnings.filterwarnings("ignore", ".*multi-threaded")
cluster, seen, parent = Cluster.from_env(), queue.SimpleQueue(), os.getpid()

@cluster.on_change("k/", retries=100)
def apply(change):
    if change.key == "k/b":
        seen.put(None)
    elif os.getpid() == parent:
        raise ConnectionError

cluster.start()
cluster.store.update({"k/a": 1, "k/b": 1})
seen.get(timeout=60)
if child := os.fork():
    os.waitpid(child, 0)
else:
    seen.get(timeout=60)
print("callback" in str(cluster.doctor()), flush=True)
cluster.close()
"""


@pytest.mark.slow
@pytest.mark.posix("forks")
def test_a_forked_child_does_not_inherit_failures(tmp_path):
    assert "False\nTrue\n" == run_program("import logging; logging.disable()" + FORKING, tmp_path)
