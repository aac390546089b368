"""Flags through the SDK of OpenFeature."""

import asyncio
import queue

import pytest
import trio
from openfeature import api
from openfeature.event import ProviderEvent
from openfeature.exception import ErrorCode

from replikv import Cluster, aio, blocking
from replikv.openfeature import ReplikvProvider


@pytest.fixture
def client_of():
    def client_of(cluster):
        getattr(api, "set_provider_and_wait", api.set_provider)(ReplikvProvider(cluster))
        return api.get_client()

    yield client_of
    api.clear_providers()


def test_flags_are_keys(client_of):
    """Text is read as JSON for other types. Without a value of the type, the default comes with the reason."""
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


@pytest.mark.parametrize(
    ("kind", "run", "in_thread"),
    [(Cluster, trio.run, trio.to_thread.run_sync), (aio.Cluster, lambda main: asyncio.run(main()), asyncio.to_thread)],
    ids=["trio", "asyncio"],
)
def test_each_revision_is_an_event(client_of, kind, run, in_thread):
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
