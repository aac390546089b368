"""``sys.exit()`` in a callback behaves as it would in any other task or thread, and is logged."""

import asyncio
import gc
import queue
from typing import Any

import pytest
import trio

from replikv import Cluster, aio, blocking

pytestmark = pytest.mark.parametrize("where", ["callback", "on_error"])


class Abort(BaseException):
    """Of an application."""


def subscribe(store: Any, where: str, error: BaseException, tell: Any = lambda _: None) -> None:
    """Raise the error for the key "bad". Tell the other keys, and the causes of the errors that ``on_error`` gets."""

    def callback(change: Any) -> None:
        if change.key == "bad":
            raise error if where == "callback" else ValueError() from None
        tell(change.key)

    def on_error(failure: Exception) -> None:
        tell(failure.__cause__)
        if where == "on_error":
            raise error

    store.subscribe(callback, on_error=on_error)


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt, Abort])
def test_on_trio_an_exit_in_a_callback_propagates_out_of_the_cluster(
    where: str, kind: type[BaseException], caplog: pytest.LogCaptureFixture
) -> None:
    """The exception is not wrapped in a group, so the process exits with the requested code."""

    async def main() -> None:
        async with Cluster("a") as cluster:
            subscribe(cluster.store, where, kind(3))
            await cluster.store.put("bad", 1)
            await trio.sleep_forever()

    with pytest.raises(kind, match="3"):
        trio.run(main)
    assert f"callback ends the program error={kind.__name__}(3)" in caplog.text


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt])
def test_on_asyncio_an_exit_in_a_callback_stops_the_event_loop(
    where: str, kind: type[BaseException], caplog: pytest.LogCaptureFixture
) -> None:
    """The cluster is closed, and asyncio does not log an exception that was never retrieved."""
    cluster = aio.Cluster("a")

    async def main() -> None:
        async with cluster:
            subscribe(cluster.store, where, kind(3))
            await cluster.store.put("bad", 1)
            await asyncio.Event().wait()

    with pytest.raises(kind, match="3"):
        asyncio.run(main())
    gc.collect()
    assert not cluster.healthy()
    assert f"callback ends the program error={kind.__name__}(3)" in caplog.text
    assert "never retrieved" not in caplog.text


def test_on_asyncio_other_base_exceptions_abort_only_the_current_callback(
    where: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The next change is still delivered."""
    error = Abort()

    async def main() -> list[object]:
        told: asyncio.Queue[object] = asyncio.Queue()
        async with aio.Cluster("a") as cluster:
            subscribe(cluster.store, where, error, told.put_nowait)
            await cluster.store.update({"bad": 1, "next": 2})
            return [await told.get(), await told.get()]

    assert [error if where == "callback" else None, "next"] == asyncio.run(main())
    assert "a callback raised Abort" in caplog.text


@pytest.mark.parametrize("kind", [SystemExit, KeyboardInterrupt, GeneratorExit, asyncio.CancelledError, Abort])
def test_on_threads_an_exit_aborts_only_the_current_callback(
    where: str, kind: type[BaseException], caplog: pytest.LogCaptureFixture
) -> None:
    """The peer and the subscription keep running, and the log explains how to exit the program."""
    error = kind()
    told: queue.Queue[object] = queue.Queue()
    with blocking.Cluster("a") as cluster:
        subscribe(cluster.store, where, error, told.put)
        cluster.store.update({"bad": 1, "next": 2})
        assert [error if where == "callback" else None, "next"] == [told.get(timeout=60), told.get(timeout=60)]
        assert 2 == cluster.store.put("after", 3)
    assert f"a callback raised {kind.__name__}, which aborts only the current call: to exit the program" in caplog.text
