"""The OpenFeature provider, used through the SDK."""

import asyncio
import gc
import queue
import sys
import threading
import weakref

import pytest
import trio
from openfeature import api
from openfeature.event import ProviderEvent
from openfeature.exception import ErrorCode
from openfeature.provider import ProviderStatus
from pydantic import BaseModel, SecretStr
from support.polling import until
from support.programs import run_program

from replikv import Cluster, aio, blocking
from replikv.openfeature import ReplikvProvider


@pytest.fixture
def client_of():
    def client_of(cluster):
        api.set_provider_and_wait(ReplikvProvider(cluster))
        return api.get_client()

    yield client_of
    api.clear_providers()


def test_flags_are_read_from_keys_in_the_map(client_of):
    """For non-string flags, text is parsed as JSON. If there is no value of the right type, the default is returned
    with an error code.
    """
    cluster = blocking.Cluster("a")
    client = client_of(cluster)
    with cluster:
        cluster.store.scoped("flags/").update({"on": True, "text": "true", "count": 3, "list": [1]})
        assert client.get_boolean_value("on", False) is client.get_boolean_value("text", False) is True
        assert ("true", [1]) == (client.get_string_value("text", ""), client.get_object_value("list", []))
        assert (3, 3.0) == (client.get_integer_value("count", 0), client.get_float_value("count", 0.0))
        failed = [client.get_integer_details(flag, 7) for flag in ("on", "none")]
    failed.append(client.get_integer_details("count", 7))
    codes = [ErrorCode.TYPE_MISMATCH, ErrorCode.FLAG_NOT_FOUND, ErrorCode.PROVIDER_NOT_READY]
    assert [(7, code) for code in codes] == [(each.value, each.error_code) for each in failed]


def test_an_unset_flag_has_the_value_of_its_bound_field(client_of):
    class Limits(BaseModel):
        items: int = 10

    class Flags(BaseModel):
        checkout: bool = True
        regions: tuple[str, ...] = ("eu",)
        limits: Limits = Limits()
        banner: str | None = None
        password: SecretStr = SecretStr("horse")

    cluster = blocking.Cluster("a")
    cluster.bind("flags/", Flags())
    client = client_of(cluster)
    with cluster:
        details = client.get_boolean_details("checkout", False)
        assert (True, "DEFAULT", None) == (details.value, details.reason, details.error_code)
        assert ["eu"] == client.get_object_value("regions", [])
        assert ["none", "none"] == [client.get_string_value(flag, "none") for flag in ("banner", "password")]
        cluster.store.update({"flags/checkout": False, "flags/limits": {"items": 20}})
        assert (False, 20) == (client.get_boolean_value("checkout", True), client.get_integer_value("limits/items", 0))


@pytest.mark.parametrize(
    ("kind", "run", "in_thread"),
    [(Cluster, trio.run, trio.to_thread.run_sync), (aio.Cluster, lambda main: asyncio.run(main()), asyncio.to_thread)],
    ids=["trio", "asyncio"],
)
def test_each_revision_emits_a_configuration_changed_event(client_of, kind, run, in_thread):
    """The event names the flags that were put or deleted."""
    cluster, events = kind("a"), queue.Queue()
    client = client_of(cluster)
    client.add_handler(ProviderEvent.PROVIDER_CONFIGURATION_CHANGED, lambda event: events.put(event.flags_changed))

    async def main():
        async with cluster:
            await cluster.store.update({"flags/a": 1, "flags/b": 2, "other": 3})
            assert ["a", "b"] == await in_thread(events.get, True, 60)
            await cluster.store.delete("flags/a")
            assert ["a"] == await in_thread(events.get, True, 60)
            assert 2 == client.get_integer_value("b", 0)

    run(main)


def test_the_status_follows_the_cluster(client_of):
    cluster = blocking.Cluster("a")
    client = client_of(cluster)
    for _ in range(2):
        assert ProviderStatus.ERROR == client.get_provider_status()
        with cluster:
            assert ProviderStatus.READY == client.get_provider_status()
    assert ProviderStatus.ERROR == client.get_provider_status()


def test_set_provider_emits_ready_only_when_the_cluster_starts(client_of):
    cluster, events, client = blocking.Cluster("a"), queue.Queue(), api.get_client("shop")
    client_of(cluster)
    api.add_handler(ProviderEvent.PROVIDER_READY, lambda event: events.put("ready"))
    api.add_handler(ProviderEvent.PROVIDER_ERROR, lambda event: events.put(event.error_code))
    events.get(timeout=60)  # the SDK reports the current status to a new handler
    api.set_provider(ReplikvProvider(cluster), "shop")
    assert ErrorCode.PROVIDER_NOT_READY == events.get(timeout=60)
    with cluster:
        assert "ready" == events.get(timeout=60)
        assert ProviderStatus.READY == client.get_provider_status()


def test_the_cluster_may_start_before_the_sdk_has_recorded_that_it_was_not_running(client_of):
    class Slow(ReplikvProvider):
        def initialize(self, evaluation_context):
            try:
                super().initialize(evaluation_context)
            finally:
                threads.put(threading.current_thread())
                started.wait(60)

    cluster, threads, started = blocking.Cluster("a"), queue.Queue(), threading.Event()
    api.set_provider(Slow(cluster))
    thread = threads.get(timeout=60)
    with cluster:
        started.set()
        thread.join()
        assert ProviderStatus.READY == api.get_client().get_provider_status()


def test_an_initialization_that_was_overtaken_by_shutdown_opens_no_watch(client_of):
    cluster = blocking.Cluster("a")
    provider = client_of(cluster).provider
    api.clear_providers()
    provider.initialize(api.get_evaluation_context())
    with cluster:
        assert 0 == cluster.metrics().watches


def test_a_failed_peer_sets_the_provider_status_to_error(client_of):
    cluster = Cluster("a")

    async def main():
        async with cluster:
            client = client_of(cluster)
            assert ProviderStatus.READY == client.get_provider_status()
            cluster.store.subscribe(lambda change: sys.exit())
            await cluster.store.put("key", 1)
            await trio.sleep_forever()

    with pytest.raises(SystemExit):
        trio.run(main)
    assert ProviderStatus.ERROR == api.get_client().get_provider_status()


def test_a_cluster_that_starts_on_first_use_is_ready_unless_that_fails(client_of, tmp_path):
    cluster = blocking.Cluster.from_env("a", data_dir=tmp_path, workers=False)
    client = client_of(cluster)
    assert ProviderStatus.READY == client.get_provider_status()
    with blocking.Cluster("a", data_dir=tmp_path):
        assert ErrorCode.PROVIDER_NOT_READY == client.get_boolean_details("on", False).error_code
        assert ProviderStatus.ERROR == client.get_provider_status()
    try:
        assert ErrorCode.FLAG_NOT_FOUND == client.get_boolean_details("on", False).error_code
        assert ProviderStatus.READY == client.get_provider_status()
    finally:
        cluster.close()
    assert ProviderStatus.ERROR == client.get_provider_status()


def test_shutdown_leaves_nothing_behind_and_the_provider_can_be_set_again(client_of):
    async def main():
        async with Cluster("a") as cluster:
            provider = ReplikvProvider(cluster)
            for _ in range(2):
                api.set_provider_and_wait(provider)
                assert ProviderStatus.READY == api.get_client().get_provider_status()
                await until(lambda: cluster.metrics().watches == 1)
                api.clear_providers()  # shuts the provider down
                await until(lambda: cluster.metrics().watches == 0)
            reference, provider = weakref.ref(provider), None
            await until(lambda: reference() is None or (gc.collect() and False))

    trio.run(main)


FORKING = """
import os, warnings
from openfeature import api
from replikv.blocking import Cluster
from replikv.openfeature import ReplikvProvider

warnings.filterwarnings("ignore", ".*multi-threaded")
client = api.get_client()
for cluster in (Cluster("a"), Cluster.from_env()):
    api.set_provider_and_wait(ReplikvProvider(cluster))
    cluster.start()
    cluster.store["flags/on"] = True
    if not (child := os.fork()):
        print(client.get_provider_status().name, client.get_boolean_value("on", False), flush=True)
        os._exit(0)
    os.waitpid(child, 0)
    cluster.close()
"""


@pytest.mark.slow
@pytest.mark.posix("forks")
def test_a_forked_child_is_ready_only_if_it_restarts_the_cluster(tmp_path):
    assert "ERROR False\nREADY True\n" == run_program(FORKING, tmp_path)
