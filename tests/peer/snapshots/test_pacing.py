"""The shared bandwidth limit for snapshot transfers, and the queue for send slots."""

import pytest
import trio
import trio.testing

from replikv.peer.snapshots.sending import BURST_S, RateLimiter, SendSlots


async def test_the_rate_limiter_holds_its_rate_for_any_chunk_size(autojump_clock: trio.abc.Clock) -> None:
    """A small initial burst is allowed."""
    pacer = RateLimiter(1000)
    started = trio.current_time()
    for size in (50, 100, 4000, 1, 849):
        await trio.sleep_until(pacer.reserve(size))
    await trio.sleep_until(pacer.reserve(0))
    assert trio.current_time() - started == pytest.approx(5.0 - BURST_S)


async def test_a_long_pause_allows_only_a_small_burst(autojump_clock: trio.abc.Clock) -> None:
    """The small burst keeps late wakeups from lowering the rate."""
    pacer = RateLimiter(1000)
    await trio.sleep_until(pacer.reserve(1000))
    await trio.sleep(60.0)
    now = trio.current_time()
    dues = [pacer.reserve(20) - now for _ in range(8)]
    assert 6 == sum(due <= 1e-9 for due in dues)
    assert dues[-1] == pytest.approx(0.04)


async def test_send_slots_are_limited_and_granted_in_fifo_order(nursery: trio.Nursery) -> None:
    """A task that is cancelled while waiting is skipped, and does not use up a slot."""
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


async def test_a_slot_granted_to_a_task_as_it_is_cancelled_is_not_leaked() -> None:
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


async def test_a_task_waiting_for_a_slot_calls_its_keepalive_periodically(
    autojump_clock: trio.abc.Clock, nursery: trio.Nursery
) -> None:
    """The task keeps its place in the queue, unless the callback raises."""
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
