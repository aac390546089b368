"""The async context managers of ``replikv.aio`` follow asyncio's rules for cancellation and exceptions."""

import asyncio
import traceback
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Any, Final

import pytest
from asyncio_runs import run, three_peers
from support.polling import aio_until

from replikv import LeaseExpiredError, MemoryNetwork
from replikv.aio import Cluster
from replikv.aio.recipes import Lock

TTL_S: Final = 3.0
"""The holder of a plain lease notices within a third of it that the lease is gone."""

type Block = Callable[[Cluster], AbstractAsyncContextManager[Any]]

BLOCKS: dict[str, Block] = {
    "lease": lambda cluster: cluster.store.lease(TTL_S),
    "lock": lambda cluster: Lock(cluster.store, "door", ttl_s=TTL_S),
    "leading": lambda cluster: cluster.leading("job", ttl_s=TTL_S),
}
"""Blocks that hold a lease, which another process may end."""


def lose(cluster: Cluster) -> asyncio.Task[None]:
    """Revoke all leases, as another process may."""

    async def revoke() -> None:
        for lease in cluster.store.leases():
            await cluster.store.revoke_lease(lease)

    return asyncio.create_task(revoke())


@pytest.fixture(params=BLOCKS)
def block(request: pytest.FixtureRequest) -> Block:
    return BLOCKS[request.param]


def test_a_lost_lease_cancels_the_async_with_block(block: Block) -> None:
    """The context manager raises LeaseExpiredError, and the task is no longer cancelled afterwards, so it can
    continue.
    """

    async def main() -> None:
        task = asyncio.current_task()
        assert task is not None
        async with Cluster("a") as cluster:
            with pytest.raises(LeaseExpiredError) as caught:  # noqa: PT012
                async with block(cluster):
                    revoking = lose(cluster)
                    try:
                        await asyncio.Event().wait()
                    except asyncio.CancelledError:
                        assert 1 == task.cancelling()
                        await cluster.store.put("cleaned up", True)
                        raise
            assert 0 == task.cancelling()
            await revoking
            assert cluster.store["cleaned up"]
            # The reader sees the line of the block, and not the machinery of the bridge above the error.
            assert "async with block(cluster)" in "".join(traceback.format_exception(caught.value))
            await asyncio.sleep(0)

    run(main)


def test_a_lost_lease_does_not_mask_an_exception_raised_during_cancellation(
    block: Block,
) -> None:
    async def main() -> None:
        async with Cluster("a") as cluster:
            with pytest.raises(ZeroDivisionError):  # noqa: PT012
                async with block(cluster):
                    revoking = lose(cluster)
                    try:
                        await asyncio.Event().wait()
                    finally:
                        raise ZeroDivisionError
            await revoking
            assert not asyncio.current_task().cancelling()  # type: ignore[union-attr]

    run(main)


def test_an_outer_cancellation_takes_precedence_over_a_lost_lease(block: Block) -> None:
    """The task ends as cancelled, not with LeaseExpiredError."""

    async def main() -> None:
        async with Cluster("a") as cluster:
            inside = asyncio.Event()

            async def work() -> None:
                async with block(cluster):
                    inside.set()
                    try:
                        await asyncio.Event().wait()
                    except asyncio.CancelledError:
                        task.cancel()  # by another party, in the same moment
                        raise

            task = asyncio.create_task(work())
            await inside.wait()
            await asyncio.wait([task, lose(cluster)])
            assert task.cancelled()

    run(main)


def test_asyncio_timeouts_and_cancellation_work_inside_and_around_a_context_manager(block: Block) -> None:
    """``asyncio.timeout``, ``wait_for``, ``gather`` and task groups can cancel the ``with`` block, which releases its
    lease.
    """

    async def main() -> None:
        async with Cluster("a") as cluster:

            async def stay() -> None:
                async with block(cluster):
                    await asyncio.Event().wait()

            async def fail() -> None:
                await aio_until(cluster.store.leases)
                raise ZeroDivisionError

            async def in_a_group() -> None:
                async with asyncio.TaskGroup() as group:
                    group.create_task(stay())
                    group.create_task(fail())

            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.05):
                    await stay()
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(stay(), 0.05)
            with pytest.raises(ExceptionGroup) as caught:
                await in_a_group()
            assert caught.group_contains(ZeroDivisionError)
            gathered = asyncio.gather(stay(), stay())
            await aio_until(cluster.store.leases)
            gathered.cancel()
            with pytest.raises(asyncio.CancelledError):
                await gathered
            async with block(cluster):
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(0.01):
                        await asyncio.Event().wait()
            await aio_until(lambda: not cluster.store.leases())

    run(main)


def test_losing_two_nested_leases_raises_one_error_and_leaves_the_task_uncancelled() -> None:
    async def main() -> None:
        async with Cluster("a") as cluster:
            with pytest.raises(LeaseExpiredError):  # noqa: PT012
                async with cluster.store.lease(20.0), Lock(cluster.store, "door"):
                    revoking = lose(cluster)
                    await asyncio.Event().wait()
            await revoking
            assert not asyncio.current_task().cancelling()  # type: ignore[union-attr]

    run(main)


def test_an_exception_in_the_with_block_propagates_unwrapped(block: Block) -> None:
    """It is the same object, and its traceback contains only the caller's frames."""

    async def main() -> None:
        error = ZeroDivisionError()
        async with Cluster("a") as cluster:
            with pytest.raises(ZeroDivisionError) as caught:
                async with block(cluster):
                    raise error
        assert caught.value is error
        assert {__file__} == {frame.filename for frame in traceback.extract_tb(error.__traceback__)}
        assert error.__context__ is None

    run(main)


def test_the_traceback_of_a_failed_call_shows_the_callers_line() -> None:
    """It does not include a chained exception from the bridge."""

    async def main() -> None:
        async with Cluster("a") as cluster:
            with pytest.raises(TypeError, match="cannot") as caught:
                await cluster.store.put("key", object())
        text = "".join(traceback.format_exception(caught.value))
        assert 'await cluster.store.put("key", object())' in text
        assert "During handling" not in text

    run(main)


def test_a_context_manager_can_be_exited_in_a_different_task() -> None:
    """Some pytest plugins set up a fixture in one task and tear it down in another."""

    async def main() -> None:
        cluster = Cluster("a")
        lease = None

        async def begin() -> None:
            nonlocal lease
            await cluster.__aenter__()
            lease = cluster.store.lease()
            await lease.__aenter__()

        async def end() -> None:
            assert lease is not None
            await lease.__aexit__(None, None, None)
            await cluster.__aexit__(None, None, None)

        await asyncio.create_task(begin())
        await cluster.store.put("key", 1)
        await asyncio.create_task(end())

    run(main)


@pytest.mark.slow
def test_a_partitioned_lock_holder_is_cancelled_before_another_peer_gets_the_lock() -> None:
    async def main() -> None:
        network = MemoryNetwork()
        async with three_peers(network) as [_, second, third]:
            held: list[str] = []

            async def hold(cluster: Cluster, name: str) -> None:
                async with Lock(cluster.store, "door", ttl_s=TTL_S):
                    held.append(name)
                    try:
                        await asyncio.Event().wait()
                    finally:
                        held.remove(name)

            first = asyncio.create_task(hold(second, "first"))
            await aio_until(lambda: held)
            other = asyncio.create_task(hold(third, "other"))
            network.isolate(second.status().node_id)
            await aio_until(lambda: "other" in held)
            assert ["other"] == held
            with pytest.raises(LeaseExpiredError):
                await first
            other.cancel()
            await asyncio.wait([other])
            network.heal()

    run(main)
