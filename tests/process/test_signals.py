"""``stop_on_signal`` cancels its ``with`` block on a signal, and restores the previous handlers."""

# ruff: noqa: PT012  # a whole block raises

import signal
import threading

import pytest
import trio

from replikv import Cluster, ClusterClosedError, ConfigurationError, stop_on_signal


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
async def test_a_signal_cancels_the_with_block(number: signal.Signals) -> None:
    """It exits without an exception, even after several signals. The cluster inside is closed, and the previous
    handlers are restored.
    """
    before = [signal.getsignal(each) for each in (signal.SIGTERM, signal.SIGINT)]
    with stop_on_signal() as scope:
        async with Cluster("a") as cluster:
            await cluster.store.put("key", 1)
            signal.raise_signal(number)
            signal.raise_signal(number)
            await trio.sleep_forever()
    assert scope.cancelled_caught
    assert before == [signal.getsignal(each) for each in (signal.SIGTERM, signal.SIGINT)]
    with pytest.raises(ClusterClosedError):
        cluster.status()


async def test_handlers_are_restored_when_the_with_block_raises() -> None:
    """The exception is not wrapped, and handlers for other signals are never changed."""
    before = signal.getsignal(signal.SIGINT)
    error = LookupError("mine")
    with pytest.raises(LookupError) as caught, stop_on_signal(signal.SIGTERM) as scope:
        assert before is signal.getsignal(signal.SIGINT)
        raise error
    assert error is caught.value
    assert not scope.cancelled_caught
    assert signal.SIG_DFL == signal.getsignal(signal.SIGTERM)


async def test_stop_on_signal_raises_outside_the_main_thread() -> None:
    refusals: list[str] = []

    async def try_it() -> None:
        with pytest.raises(ConfigurationError) as caught, stop_on_signal():
            pass
        refusals.append(str(caught.value))

    thread = threading.Thread(target=trio.run, args=(try_it,))
    thread.start()
    await trio.to_thread.run_sync(thread.join)
    (refusal,) = refusals
    assert refusal.startswith("stop_on_signal() must be called from the main thread")
