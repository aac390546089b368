"""The counter: no increment is lost, and no two increments return the same value."""

import pytest
import trio
from support.clusters import running

from replikv import Cluster, EncodingError
from replikv.recipes import Counter


async def test_concurrent_increments_are_counted_once_across_leader_changes(autojump_clock: trio.abc.Clock) -> None:
    """Each increment returns a distinct value, and the final value includes all of them."""
    numbers: list[int] = []
    async with running() as peers:

        async def count(node_id: str) -> None:
            counter = Counter(peers[node_id].store, "orders")
            for _ in range(50):
                numbers.append(await counter.increment())
                assert counter.local >= numbers[-1]
                await trio.sleep(0.05)

        async with trio.open_nursery() as nursery:
            for node_id in "abc":
                nursery.start_soon(count, node_id)
            for _ in range(3):
                await trio.sleep(0.5)
                await (await peers.leader()).transfer_leadership()
        assert list(range(1, 151)) == sorted(numbers)
        assert 150 == await Counter(peers["a"].store, "orders").get()


async def test_a_counter_can_decrease_and_be_reset() -> None:
    """A counter does not have to be created first. ``reset`` returns the previous value."""
    async with Cluster("a") as cluster:
        counter = Counter(cluster.store, "orders")
        assert (0, 0) == (counter.local, await counter.get())
        assert 10**30 == await counter.increment(10**30)
        assert 10**30 - 2 == await counter.increment(-2)
        assert ["counters/orders"] == list(cluster.store.keys()) == [counter.key]
        assert 10**30 - 2 == await counter.reset()
        assert (0, 0) == (await counter.reset(), counter.local)
        with pytest.raises(EncodingError, match="requires an int"):
            await counter.increment(0.5)  # type: ignore[arg-type]  # the mistake under test
