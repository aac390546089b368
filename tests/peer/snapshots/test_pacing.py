"""The rate of all snapshots together, and their order."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from replikv.peer.snapshots.sending import BURST_S, RateLimiter, SendSlots


async def test_bytes_are_spread_over_time(autojump_clock: trio.abc.Clock) -> None:
    """Senders that sleep as told keep to the rate with any size of chunks. The first bytes may be sent at once."""
    pacer = RateLimiter(1000)
    started = trio.current_time()
    for size in (50, 100, 4000, 1, 849):
        await trio.sleep_until(pacer.reserve(size))
    await trio.sleep_until(pacer.reserve(0))
    assert trio.current_time() - started == pytest.approx(5.0 - BURST_S)


async def test_a_long_pause_allows_no_burst(autojump_clock: trio.abc.Clock) -> None:
    """Late wake-ups do not lower the rate, but a long pause does not allow a burst."""
    pacer = RateLimiter(1000)
    await trio.sleep_until(pacer.reserve(1000))
    await trio.sleep(60.0)
    now = trio.current_time()
    dues = [pacer.reserve(20) - now for _ in range(8)]
    assert 6 == sum(due <= 1e-9 for due in dues)
    assert dues[-1] == pytest.approx(0.04)


async def test_turns_come_in_the_order_of_asking(nursery: trio.Nursery) -> None:
    """A limited number has a turn. A task that is cancelled while it waits is skipped, and takes no turn."""
    turns = SendSlots(2)
    having: list[str] = []
    scopes = {name: trio.CancelScope() for name in "abcdef"}

    async def have(name: str) -> None:
        with scopes[name]:
            async with turns.acquire():
                having.append(name)
                await trio.sleep_forever()

    for name in "abcdef":
        nursery.start_soon(have, name)
        await trio.testing.wait_all_tasks_blocked()
    assert ["a", "b"] == having
    scopes["c"].cancel()
    await trio.testing.wait_all_tasks_blocked()
    assert ["a", "b"] == having
    scopes["b"].cancel()
    await trio.testing.wait_all_tasks_blocked()
    assert ["a", "b", "d"] == having
    for name in "aef":
        scopes[name].cancel()
    await trio.testing.wait_all_tasks_blocked()
    scopes["d"].cancel()
    await trio.testing.wait_all_tasks_blocked()
    assert ["a", "b", "d"] == having
    async with turns.acquire(), turns.acquire():
        pass


async def test_a_turn_and_a_cancellation_at_once_lose_no_turn() -> None:
    """If a task gets its turn at the moment of its cancellation, the next one gets the turn."""
    turns = SendSlots(1)
    with trio.CancelScope() as scope:
        async with trio.open_nursery() as nursery:

            async def wait() -> None:
                async with turns.acquire():
                    await trio.sleep_forever()

            async with turns.acquire():
                nursery.start_soon(wait)
                await trio.testing.wait_all_tasks_blocked()
            scope.cancel()
    with trio.fail_after(1.0):
        async with turns.acquire():
            pass


async def test_a_waiting_task_calls_reassure_regularly(autojump_clock: trio.abc.Clock, nursery: trio.Nursery) -> None:
    """A waiting task calls its ``reassure`` regularly, and keeps its place. If that raises, it loses its place."""
    turns = SendSlots(1)
    said: list[float] = []
    gone = False
    order: list[str] = []

    async def reassure() -> None:
        if gone:
            raise OSError("nobody listens")
        said.append(trio.current_time() - started)

    async def patient() -> None:
        async with turns.acquire(reassure, 2.0):
            order.append("patient")

    async def other() -> None:
        async with turns.acquire():
            order.append("other")

    started = trio.current_time()
    async with turns.acquire():
        nursery.start_soon(patient)
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(other)
        await trio.sleep(5.0)
        assert [2.0, 4.0] == said
    await trio.testing.wait_all_tasks_blocked()
    assert ["patient", "other"] == order
    gone = True
    async with turns.acquire():
        with pytest.raises(OSError, match="nobody listens"):
            await patient()
    async with turns.acquire():
        pass
