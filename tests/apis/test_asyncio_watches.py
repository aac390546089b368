"""Watches and subscriptions of ``replikv.aio``."""

import asyncio
import contextvars
import dataclasses
import gc
import threading
import time
from collections.abc import Callable

import pytest
import trio
from asyncio_runs import peer_tables, run
from support.polling import aio_until

from replikv import Change, LaggedError, SchemaError
from replikv.aio import Cluster

name: contextvars.ContextVar[str] = contextvars.ContextVar("name")


def test_a_watch_yields_every_change_in_order_despite_cancellations_and_bursts() -> None:
    timeout_s = 0.0005 + time.get_clock_info("monotonic").resolution  # asyncio treats anything shorter as zero

    async def main() -> None:
        async with Cluster("a") as cluster:

            async def write() -> None:
                for _ in range(10):
                    await asyncio.gather(*(cluster.store.increment("n") for _ in range(50)))

            found: list[int] = []
            async with cluster.store.watch("n", buffer=2000) as changes:
                writing = asyncio.create_task(write())
                while len(found) < 500:
                    try:
                        async with asyncio.timeout(timeout_s):
                            while True:
                                found.append((await anext(changes)).value)
                    except TimeoutError:
                        pass
                await writing
            assert list(range(1, 501)) == found

    run(main)


def test_a_slow_reader_gets_the_revision_to_resume_from() -> None:
    """A watch whose buffer is full raises LaggedError, and ``since=`` continues without a gap."""

    async def main() -> None:
        async with Cluster("a") as cluster:
            found: list[int] = []
            with pytest.raises(LaggedError) as caught:  # noqa: PT012
                async with cluster.store.watch(buffer=10) as changes:
                    for _ in range(30):
                        await cluster.store.increment("n")
                    async for change in changes:
                        found.append(change.value)  # noqa: PERF401 - those before the error count
            since = caught.value.revision
            assert list(range(1, 1 + len(found))) == found
            async with cluster.store.watch(since=since) as changes:
                while len(found) < 30:
                    found.append((await anext(changes)).value)
            assert list(range(1, 31)) == found

    run(main)


def test_breaking_out_of_async_for_closes_a_watch_used_without_async_with() -> None:
    async def main() -> None:
        async with Cluster("a") as cluster:
            await cluster.store.put("key", 1)
            before = peer_tables(cluster)
            async for change in cluster.store.watch(snapshot=True):
                assert 1 == change.value
                break
            gc.collect()
            await aio_until(lambda: before == peer_tables(cluster))

    run(main)


def test_cancelling_the_first_read_of_a_watch_loses_no_change() -> None:
    """The next read opens the watch, or continues it if it is already open."""

    async def main() -> None:
        async with Cluster("a") as cluster:
            await cluster.store.put("key", 1)
            for turns in range(8):
                watch = cluster.store.watch(snapshot=True)
                step = asyncio.ensure_future(anext(watch))
                for _ in range(turns):
                    await asyncio.sleep(0)
                step.cancel()
                await asyncio.wait([step])
                if step.cancelled():
                    assert 1 == (await anext(watch)).value

    run(main)


def test_pending_and_later_reads_of_a_closed_watch_raise_closed_resource_error() -> None:
    """The exception is trio's, as in the trio API."""

    async def main() -> None:
        async with Cluster("a") as cluster:
            async with cluster.store.watch() as changes:
                waiting = asyncio.ensure_future(anext(changes))
                await asyncio.sleep(0.01)
            with pytest.raises(trio.ClosedResourceError):
                await waiting
            with pytest.raises(trio.ClosedResourceError):
                await anext(changes)

    run(main)


def test_a_value_of_the_wrong_type_raises_schema_error() -> None:
    """Without ``on_error``, that read raises SchemaError, and the next read continues with the following change."""

    @dataclasses.dataclass
    class User:
        name: str

    async def main() -> None:
        async with Cluster("a") as cluster:
            users = cluster.store.typed("users/", User)
            await cluster.store.put("users/1", "Ann")
            await users.put("2", User("Bob"))
            async with users.watch(snapshot=True) as changes:
                with pytest.raises(SchemaError):
                    await anext(changes)
                assert User("Bob") == (await anext(changes)).value
            refused: list[SchemaError] = []
            async with users.watch(snapshot=True, on_error=refused.append) as changes:
                assert User("Bob") == (await anext(changes)).value
            assert 1 == len(refused)

    run(main)


def test_callbacks_run_in_the_subscribers_event_loop() -> None:
    """Both sync and async callbacks get the subscriber's thread and context variables."""

    async def main() -> None:
        async with Cluster("a") as cluster:
            found: list[tuple[object, str]] = []
            done = asyncio.Event()

            def plain(change: Change) -> None:
                found.append((threading.current_thread(), name.get()))

            async def waiting(change: Change) -> None:
                await cluster.store.put("answer", change.value)
                found.append((threading.current_thread(), name.get()))
                done.set()

            name.set("caller")
            subscriptions = [cluster.store.subscribe(call, key="question") for call in (plain, waiting)]
            name.set("other")
            await cluster.store.put("question", 42)
            await done.wait()
            assert 42 == cluster.store["answer"]
            await aio_until(lambda: len(found) == 2)
            assert [(threading.main_thread(), "caller")] * 2 == found
            for subscription in subscriptions:
                subscription.cancel()

    run(main)


def test_a_transaction_sees_its_callers_context_variables() -> None:
    """The transaction function nevertheless runs in the peers' thread."""

    async def main() -> None:
        async with Cluster("a") as cluster:
            name.set("caller")
            assert "caller" == await cluster.store.transact(lambda tx: name.get())
            assert threading.main_thread() is not await cluster.store.transact(lambda tx: threading.current_thread())

    run(main)


def raise_error(change: Change) -> None:
    raise ZeroDivisionError


async def raise_later(change: Change) -> None:
    await asyncio.sleep(0)
    raise ZeroDivisionError


async def cancel_itself(change: Change) -> None:
    task = asyncio.current_task()
    assert task is not None
    task.cancel()
    await asyncio.sleep(0)


@pytest.mark.parametrize("callback", [raise_error, raise_later, cancel_itself])
def test_a_failing_callback_still_receives_later_changes(callback: Callable[[Change], object]) -> None:
    """Its exceptions are passed to ``on_error``."""

    async def main() -> None:
        async with Cluster("a") as cluster:
            called: list[int] = []
            errors: asyncio.Queue[Exception] = asyncio.Queue()

            def call_back(change: Change) -> object:
                called.append(change.value)
                return callback(change)

            subscription = cluster.store.subscribe(call_back, on_error=errors.put)
            for number in range(3):
                await cluster.store.put("key", number)
            await aio_until(lambda: called == [0, 1, 2])
            if callback is not cancel_itself:
                assert [ZeroDivisionError] * 3 == [type(await errors.get()) for _ in range(3)]
            subscription.cancel()

    run(main)


@pytest.mark.portable
def test_a_change_that_arrives_as_a_callback_returns_is_delivered():
    async def main():
        async with Cluster("a") as cluster:
            seen = []

            def write():
                for number in range(300):
                    cluster.blocking.store.put("key", number)

            cluster.store.subscribe(lambda change: seen.append(change.value))
            await asyncio.to_thread(write)
            await aio_until(lambda: len(seen) == 300)
            assert list(range(300)) == seen

    run(main)


def test_an_error_is_reported_without_waiting_for_the_next_change():
    async def main():
        async with Cluster("a") as cluster:
            errors = asyncio.Queue()
            cluster.store.subscribe(lambda change: 1 / change.value, on_error=errors.put)
            for value in (1, 0):
                await cluster.store.put("key", value)
            assert isinstance(await errors.get(), ZeroDivisionError)

    run(main)


def test_a_slow_callback_does_not_delay_others() -> None:
    """When the cluster closes, it waits for the slow callback to finish its cleanup."""

    async def main() -> None:
        ended = False

        async def wait(change: Change) -> None:
            nonlocal ended
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0.01)
                ended = True

        async with Cluster("a") as cluster:
            quick: list[int] = []
            cluster.store.subscribe(wait)
            cluster.store.subscribe(lambda change: quick.append(change.value))
            for number in range(5):
                await cluster.store.put("key", number)
            await aio_until(lambda: quick == [0, 1, 2, 3, 4])
        assert ended

    run(main)


def test_a_callback_may_cancel_its_subscription() -> None:
    """It is not called again."""

    async def main() -> None:
        async with Cluster("a") as cluster:
            called: list[int] = []

            def once(change: Change) -> None:
                called.append(change.value)
                subscription.cancel()

            subscription = cluster.store.subscribe(once)
            before = cluster.store.revision
            for number in range(5):
                await cluster.store.put("key", number)
            assert cluster.store.revision == before + 5
            await aio_until(lambda: called)
            await asyncio.sleep(0.01)
            assert [0] == called

    run(main)


@pytest.mark.parametrize("stop", ["shutdown", "task"])
def test_a_callback_can_shut_down_its_cluster(stop: str) -> None:
    """The callback is cancelled, like everything else that the cluster runs."""

    async def main() -> None:
        cluster = Cluster("a")
        await cluster.start()
        stopping: list[asyncio.Task[None]] = []

        async def end(change: Change) -> None:
            if stop == "task":
                stopping.append(asyncio.create_task(cluster.shutdown()))
            else:
                await cluster.shutdown()

        cluster.store.subscribe(end)
        await cluster.store.put("key", 1)
        await cluster.run()
        await asyncio.gather(*stopping)

    run(main)


def test_delivery_of_a_batch_continues_after_an_error_and_stops_on_cancel() -> None:
    """The changes of one update reach the event loop together, so they share a task until a callback fails."""

    async def main() -> None:
        async with Cluster("a") as cluster:
            seen, tasks = [], set()

            def callback(change) -> None:
                seen.append(change.value)
                tasks.add(asyncio.current_task())
                if change.value == 3:
                    raise ValueError
                if change.value == 7:
                    subscription.cancel()

            subscription = cluster.store.subscribe(callback, on_error=lambda _: seen.append("error"))
            await cluster.store.update({str(number): number for number in range(10)})
            await aio_until(lambda: 7 in seen)
        assert ([0, 1, 2, 3, "error", 4, 5, 6, 7], 2) == (seen, len(tasks))

    run(main)
