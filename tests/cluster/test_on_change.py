"""Callbacks registered with ``Cluster.on_change``."""

import asyncio
import dataclasses
import functools
import importlib
import math
import queue
import sys
import threading
import types

import pytest
import trio
from pydantic import BaseModel, Field, SecretStr, model_validator
from structlog.testing import capture_logs
from support.clusters import running
from support.programs import run_program

from replikv import Cluster, ConfigurationError, aio, blocking
from replikv.cluster.effective_changes import QUEUED_MAX
from replikv.testing import isolated

WAIT_S = 60


class Mail(BaseModel):
    host: str = "localhost"
    port: int = 25


class Shop(BaseModel):
    discount: int = Field(0, ge=0, le=90)
    discount_code: str = ""
    low: int = 1
    high: int = 2
    from_: str = ""
    from_name: str = ""
    password: SecretStr = SecretStr("")
    mail: Mail = Mail()

    @model_validator(mode="after")
    def check(self):
        if self.low > self.high:
            raise ValueError("low is above high")
        return self


def record(cluster, key, attribute="value"):
    seen = []
    cluster.on_change(key)(lambda change: seen.append(getattr(change, attribute)))
    return seen


async def settle():
    await trio.sleep(1)


@pytest.fixture
def shop():
    cluster = Cluster("a")
    return cluster, cluster.bind("s/", Shop())


async def test_a_callback_for_a_field_receives_each_effective_value(shop, autojump_clock):
    cluster, settings = shop
    seen = []

    def note(change):
        seen.append((change.kind, change.previous, change.value, settings.discount))

    assert note is cluster.on_change("s/discount")(note)
    async with cluster:
        assert [("put", None, 0, 0)] == seen  # startup has waited for the call
        for key, value in [("s/discount", "15"), ("s/discount", 15), ("s/discount_code", "x")]:
            await cluster.store.put(key, value)
            await settle()
        await cluster.store.delete("s/discount")
        await settle()
    assert [("put", 0, 15, 15), ("put", 15, 0, 0)] == seen[1:]


async def test_a_rejected_value_is_reported_only_once_it_becomes_valid(autojump_clock):
    async with running("ab") as peers:
        peers["a"].bind("s/", Shop())
        seen = record(peers["a"], "s/low")
        await peers["b"].store.put("s/low", 5)
        await settle()
        assert [1] == seen
        await peers["b"].store.put("s/high", 9)
        await settle()
        assert [1, 5] == seen


async def test_a_nested_object_covers_its_fields(shop, autojump_clock):
    cluster, _ = shop
    hosts, keys, mails = record(cluster, "s/mail/host"), record(cluster, "s/mail/", "key"), []
    cluster.on_change("s/mail")(lambda change: mails.append((change.value.host, change.value.port)))
    async with cluster:
        for key, value in [("s/mail", {"host": "smtp"}), ("s/mail/port", 587), ("s/discount", 1)]:
            await cluster.store.put(key, value)
            await settle()
    assert ["localhost", "smtp"] == hosts
    assert ["s/mail/host", "s/mail/port"] * 2 == keys
    assert [("localhost", 25), ("smtp", 25), ("smtp", 587)] == mails


async def test_a_field_whose_name_ends_with_an_underscore_is_not_a_prefix(shop, autojump_clock):
    keys = record(shop[0], "s/from_", "key")
    async with shop[0]:
        assert ["s/from_"] == keys


async def test_a_function_without_arguments_is_called_once_per_update(shop, autojump_clock):
    cluster, _ = shop
    calls, lasts = [], record(cluster, "", "last")
    cluster.on_change("")(lambda name="default": calls.append(name))
    async with cluster:
        lasts.clear()
        await cluster.store.update({"s/low": 5, "s/high": 6, "other": 1, "_replikv/x": 1})
        await settle()
    assert (["default"] * 2, [False, False, True]) == (calls, lasts)


async def test_unbound_keys_report_their_changes_and_deletions_across_a_restart(autojump_clock):
    cluster, seen = Cluster("a"), []
    cluster.on_change("r/")(lambda change: seen.append((change.kind, change.key, change.value)))
    one = record(cluster, "r/a")
    async with cluster:
        assert [] == seen
        await cluster.store.update({"r/a": 1, "r/ab": 2})
        await cluster.store.delete("r/a")
        await settle()
    async with cluster:  # the map was in memory
        pass
    assert [("put", "r/a", 1), ("put", "r/ab", 2), ("delete", "r/a", None), ("delete", "r/ab", None)] == seen
    assert [1, None] == one


async def test_bind_may_be_called_after_on_change(autojump_clock):
    cluster = Cluster("a")
    before = record(cluster, "s/discount")
    cluster.bind("s/", Shop(discount=3))
    async with cluster:
        during = record(cluster, "t/discount")
        await settle()
        cluster.bind("t/", Shop(discount=4))
        await settle()
    assert ([3], [4]) == (before, during)


async def test_a_slow_callback_converges_after_lag_and_compaction(shop, autojump_clock):
    cluster, _ = shop
    state, previous, release = {}, [], trio.Event()

    @cluster.on_change("")
    async def copy(change):
        state[change.key] = change.value
        if change.key == "gone":
            previous.append(change.previous)
            await release.wait()

    async with cluster:
        store = cluster.store
        await store.put("gone", 1)
        for number in range(6):
            await store.update({f"k/{each}": number for each in range(QUEUED_MAX // 2)})
        await store.delete("gone")
        await store.put("s/discount", 7)
        await store.compact(await store.put("k/0", "last"))
        release.set()
        await settle()
        assert [None, 1] == previous
        assert (None, 7) == (state["gone"], state["s/discount"])
        assert dict(store.items("k/")) == {key: value for key, value in state.items() if key.startswith("k/")}


async def test_a_failure_is_logged_without_secrets_and_calls_continue(shop, autojump_clock):
    cluster, _ = shop

    @cluster.on_change("s/password")
    def connect(change):
        raise ValueError(f"cannot log in with {change.value.get_secret_value()}")

    with capture_logs() as logs:
        async with cluster:
            await cluster.store.put("s/password", "swordfish")
            await settle()
    failures = [log for log in logs if log["event"] == "a subscription's callback failed"]
    assert ["s/password"] * 2 == [log["key"] for log in failures]
    assert "swordfish" not in repr(logs)


@pytest.mark.parametrize("key", ["s/discuont", "s/discount/"])
async def test_a_mistyped_key_is_reported(shop, key, autojump_clock):
    cluster, _ = shop
    record(cluster, key)
    problem = f"on_change({key!r}) matches no live field of Shop; the closest match is s/discount"
    with capture_logs() as logs:
        async with cluster:
            assert [problem] == cluster.doctor()
    assert [problem] == [log["reason"] for log in logs if log["event"] == "a callback will never be called"]


async def test_startup_waits_at_most_a_second_and_shutdown_cancels_the_call(shop, autojump_clock):
    cluster, _ = shop
    cluster.on_change("s/")(trio.sleep_forever)
    with trio.fail_after(2):
        async with cluster:
            pass


def generator():
    yield


async def async_generator():
    yield


@pytest.mark.parametrize("kind", [Cluster, aio.Cluster, blocking.Cluster])
def test_misusing_on_change_raises_an_error_that_explains_the_mistake(kind):
    cluster = kind("a")
    with pytest.raises(ConfigurationError, match=r'as in @cluster.on_change\("settings/log_level"\), not a function'):
        cluster.on_change(generator)
    for function, message in [
        (generator, "generator"),
        (async_generator, "generator"),
        (lambda old, new: None, r"no arguments or a single Change, but .* takes \(old, new\)"),
        (None, "must decorate a function"),
    ]:
        with pytest.raises(ConfigurationError, match=message):
            cluster.on_change("key")(function)


async def test_a_repeated_registration_replaces_the_earlier_one(shop, tmp_path, monkeypatch, autojump_clock):
    cluster, _ = shop
    seen = []
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "shop_app", types.SimpleNamespace(cluster=cluster, seen=seen))
    (tmp_path / "shop_hooks.py").write_text(
        "from shop_app import cluster, seen\n"
        "for name in 'ab':\n"
        "    cluster.on_change('s/low')(lambda name=name: seen.append(name))\n"
    )
    importlib.reload(importlib.import_module("shop_hooks"))
    del sys.modules["shop_hooks"]
    same = functools.partial(seen.append, "c")
    for _ in range(2):
        cluster.on_change("s/low")(same)
        async with cluster:
            cluster.on_change("s/high")(lambda: seen.append("lifespan"))
            await settle()
            seen.clear()
            await cluster.store.update({"s/low": 5, "s/high": 6})
            await settle()
        assert ["a", "b", "c", "lifespan"] == sorted(seen)


@dataclasses.dataclass
class Logging:
    level: str = "INFO"


def test_asyncio_callbacks_run_in_the_applications_loop():
    cluster, seen = aio.Cluster("a"), queue.Queue()
    cluster.bind("s/", Logging())

    @cluster.on_change("s/level")
    def plain(change):
        seen.put((change.value, threading.current_thread()))

    @cluster.on_change("s/level")
    async def coroutine(change):
        await cluster.store.put("copy", change.value)
        plain(change)

    async def main():
        async with cluster:
            await cluster.store.put("s/level", "DEBUG")
            return [await asyncio.to_thread(seen.get, timeout=WAIT_S) for _ in range(4)]

    for _ in range(2):
        calls = asyncio.run(main())
        assert ["DEBUG", "DEBUG", "INFO", "INFO"] == sorted(value for value, _ in calls)
        assert {threading.current_thread()} == {thread for _, thread in calls}
    with cluster.blocking:  # there is no loop to use
        assert ["INFO"] * 2 == [seen.get(timeout=WAIT_S)[0] for _ in range(2)]


def test_threaded_callbacks_can_use_a_cluster_that_starts_on_first_use():
    cluster, plain, coroutines = blocking.Cluster("a"), queue.Queue(), queue.Queue()
    cluster.bind("s/", Logging())

    @cluster.on_change("s/level")
    def write(change):
        cluster.store["copy"] = change.value
        plain.put(change.value)

    @cluster.on_change("s/level")
    async def read(change):
        await cluster.aio.store.put("other", 1)
        coroutines.put(change.value)

    for _ in range(2):
        with isolated(cluster):
            cluster.store["s/level"] = "DEBUG"
            for seen in (plain, coroutines):
                assert ["INFO", "DEBUG"] == [seen.get(timeout=WAIT_S) for _ in range(2)]


def test_an_isolated_start_does_not_wait_for_the_loop_that_it_blocks(monkeypatch):
    monkeypatch.setattr("replikv.cluster.listeners.STARTUP_WAIT_S", math.inf)
    cluster, called = aio.Cluster("a"), asyncio.Event()
    cluster.bind("s/", Logging())
    cluster.on_change("s/level")(called.set)

    async def main():
        async with cluster:
            await called.wait()

    with isolated(cluster):
        asyncio.run(main())


def test_threaded_calls_do_not_overlap_across_a_restart(monkeypatch):
    monkeypatch.setattr("replikv.cluster.listeners.STARTUP_WAIT_S", 0.05)
    cluster, steps, release = blocking.Cluster("a"), queue.Queue(), threading.Event()
    cluster.bind("s/", Logging())

    @cluster.on_change("s/level")
    def slow():
        steps.put("begin")
        release.wait(WAIT_S)
        steps.put("end")

    with cluster:
        assert "begin" == steps.get(timeout=WAIT_S)
    with cluster:
        release.set()
        assert ["end", "begin", "end"] == [steps.get(timeout=WAIT_S) for _ in range(3)]


FORKING = """
import os, queue
from replikv.blocking import Cluster

cluster, seen = Cluster.from_env(), queue.SimpleQueue()
cluster.on_change("level")(lambda change: seen.put(change.value))
cluster.start()
cluster.store["level"] = "INFO"
assert seen.get(timeout=60) == "INFO"
if child := os.fork():
    assert os.waitpid(child, 0)[1] == 0
    print(seen.get(timeout=60), seen.empty())
    cluster.close()
else:
    print(seen.get(timeout=60))  # nothing but the callback makes the child start its cluster
    cluster.store["level"] = "DEBUG"
    print(seen.get(timeout=60), seen.empty(), flush=True)
    cluster.close()
"""


@pytest.mark.slow
@pytest.mark.posix("forks")
def test_a_forked_child_calls_the_callback_once(tmp_path):
    quiet = "import warnings; warnings.filterwarnings('ignore', '.*multi-threaded')"
    assert "INFO\nDEBUG True\nDEBUG True\n" == run_program(quiet + FORKING, tmp_path)
