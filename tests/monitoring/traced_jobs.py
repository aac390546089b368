"""A program that runs jobs with the API named by its argument, and prints the resulting spans as JSON.

It needs its own process, because OpenTelemetry's global tracer provider can be set only once.
"""

import asyncio
import json
import sys
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import trio
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, SpanProcessor, TracerProvider
from pydantic import BaseModel, SecretStr

from replikv import Cluster, aio, blocking, recipes
from replikv.aio import recipes as aio_recipes
from replikv.blocking import recipes as blocking_recipes
from replikv.recipes import Run

PASSWORD = "correct-horse-battery"
TIMEOUT_S = 0.2
JOBS = [f"{kind}_{ending}" for kind in ("plain", "async") for ending in ("done", "failed", "timed_out")]

tracer = trace.get_tracer("application")


class Mail(BaseModel):
    password: SecretStr = SecretStr(PASSWORD)


class Recorder(SpanProcessor):
    def __init__(self) -> None:
        self.spans: list[ReadableSpan] = []
        self._changed = threading.Condition()

    def on_end(self, span: ReadableSpan) -> None:
        with self._changed:
            self.spans.append(span)
            self._changed.notify_all()

    def wait_for_all_jobs(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: {f"job {name}" for name in JOBS} <= {span.name for span in self.spans})


def declare_jobs(cluster: Any, schedule: Any, sleep: Callable[[float], Awaitable[None]]) -> None:
    cluster.bind("mail/", Mail())

    @schedule.every(hours=1)
    def plain_done() -> None:
        tracer.start_span("inside plain_done").end()

    @schedule.every(hours=1)
    async def async_done() -> None:
        await sleep(0)
        tracer.start_span("inside async_done").end()

    @schedule.every(hours=1)
    def plain_failed() -> None:
        raise ValueError(f"cannot log in with {PASSWORD}")

    @schedule.every(hours=1)
    async def async_failed() -> None:
        raise ValueError(f"cannot log in with {PASSWORD}")

    @schedule.every(hours=1, timeout_s=TIMEOUT_S)
    def plain_timed_out(run: Run) -> None:
        run.lost.wait()

    @schedule.every(hours=1, timeout_s=TIMEOUT_S)
    async def async_timed_out() -> None:
        await sleep(3600)


async def run_async(cluster: Any, schedule: Any, sleep: Any, to_thread: Any, recorder: Recorder) -> None:
    declare_jobs(cluster, schedule, sleep)
    with tracer.start_as_current_span("startup"):
        async with cluster:
            await to_thread(recorder.wait_for_all_jobs)
            for name in JOBS:
                with tracer.start_as_current_span("request"), suppress(ValueError, TimeoutError):
                    await schedule.run_now(name)


async def with_trio(recorder: Recorder) -> None:
    cluster = Cluster("a")
    await run_async(cluster, recipes.Schedule(cluster), trio.sleep, trio.to_thread.run_sync, recorder)


async def with_asyncio(recorder: Recorder) -> None:
    cluster = aio.Cluster("a")
    await run_async(cluster, aio_recipes.Schedule(cluster), asyncio.sleep, asyncio.to_thread, recorder)


def with_threads(recorder: Recorder) -> None:
    cluster = blocking.Cluster("a")
    schedule = blocking_recipes.Schedule(cluster)
    declare_jobs(cluster, schedule, asyncio.sleep)
    with tracer.start_as_current_span("startup"), cluster:
        recorder.wait_for_all_jobs()
        for name in JOBS:
            with tracer.start_as_current_span("request"), suppress(ValueError, TimeoutError):
                schedule.run_now(name)


def main(api: str) -> None:
    recorder, provider = Recorder(), TracerProvider()
    provider.add_span_processor(recorder)
    trace.set_tracer_provider(provider)
    if api == "trio":
        trio.run(with_trio, recorder)
    elif api == "asyncio":
        asyncio.run(with_asyncio(recorder))
    else:
        with_threads(recorder)
    json.dump([json.loads(span.to_json()) for span in recorder.spans], sys.stdout)


if __name__ == "__main__":
    main(sys.argv[1])
