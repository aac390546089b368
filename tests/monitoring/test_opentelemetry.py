"""OpenTelemetry spans for writes to the map."""

import asyncio
import dataclasses
import signal

import pytest
import trio
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import StatusCode

from replikv import Cluster, EncodingError, MemoryNetwork, MemoryTransport, aio, blocking
from replikv.opentelemetry import traced


@dataclasses.dataclass
class User:
    name: str


async def test_a_write_is_recorded_as_a_child_of_the_callers_span(autojump_clock: trio.abc.Clock) -> None:
    """The span has the operation, the key and any error. The original store remains untraced."""
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    tracer = provider.get_tracer("test")
    async with Cluster("a") as cluster:
        store = traced(cluster.store, tracer)
        await cluster.store.put("quiet", 1)
        with tracer.start_as_current_span("request") as request:
            assert await store.put("key", 1) == store.revision
        await store.update({"a": 1, "b": 2})
        with pytest.raises(EncodingError):
            await store.put("key", object())
        assert 1 == store["key"] == await store.get("key")
        await traced(cluster.store.scoped("x/"), tracer).delete(key="key")
        await traced(cluster.store.typed("users/", User), tracer).put("ann", User("Ann"))
    put, _, update, failed, delete, typed = exporter.get_finished_spans()
    assert "replikv put" == put.name
    assert {"db.system.name": "replikv", "db.operation.name": "put", "replikv.key": "key"} == put.attributes
    assert put.parent is not None
    assert request.get_span_context().span_id == put.parent.span_id
    assert "replikv update" == update.name
    assert (StatusCode.UNSET, StatusCode.ERROR) == (put.status.status_code, failed.status.status_code)
    assert ["key", "ann"] == [(span.attributes or {})["replikv.key"] for span in (delete, typed)]


def test_the_callers_span_is_also_the_parent_on_asyncio_and_threads() -> None:
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    tracer = provider.get_tracer("test")
    with blocking.Cluster("a") as cluster, tracer.start_as_current_span("request"):
        traced(cluster.store, tracer)["key"] = 1

    async def main() -> None:
        async with aio.Cluster("a") as cluster:
            with tracer.start_as_current_span("request"):
                await traced(cluster.store, tracer).increment("key")

    asyncio.run(main())
    spans = exporter.get_finished_spans()
    assert ["replikv put", "request", "replikv increment", "request"] == [span.name for span in spans]
    assert [False, True, False, True] == [span.parent is None for span in spans]


@pytest.fixture
def exporter():
    return InMemorySpanExporter()


@pytest.fixture
def tracer(exporter):
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return provider.get_tracer("test")


def without_quorum(kind):
    """Return one of two members, whose writes wait because the other never starts."""
    return kind("a", members={"a": "a:1", "b": "b:1"}, transport=MemoryTransport(MemoryNetwork()))


def statuses(exporter):
    spans = exporter.get_finished_spans()
    return [(span.status.status_code, span.status.description.partition(":")[0]) for span in spans]


async def test_a_write_that_trio_cancels_has_an_error_status(autojump_clock, exporter, tracer):
    async with without_quorum(Cluster) as cluster:
        with trio.move_on_after(1):
            await traced(cluster.store, tracer).put("key", 1)
    assert [(StatusCode.ERROR, "Cancelled")] == statuses(exporter)


def test_a_write_that_times_out_on_asyncio_has_an_error_status(exporter, tracer):
    async def main():
        async with without_quorum(aio.Cluster) as cluster:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(traced(cluster.store, tracer).put("key", 1), 0.01)

    asyncio.run(main())
    assert [(StatusCode.ERROR, "CancelledError")] == statuses(exporter)


def test_a_write_that_times_out_or_is_interrupted_on_threads_has_an_error_status(exporter, tracer):
    with without_quorum(blocking.Cluster) as cluster, pytest.raises(TimeoutError):
        traced(cluster.store, tracer).put("key", 1, timeout_s=0.01)
    with blocking.Cluster("a") as cluster, pytest.raises(KeyboardInterrupt):
        traced(cluster.store, tracer).transact(lambda _: signal.default_int_handler(signal.SIGINT, None))
    assert [(StatusCode.ERROR, "TimeoutError"), (StatusCode.ERROR, "KeyboardInterrupt")] == statuses(exporter)
