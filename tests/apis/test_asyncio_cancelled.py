"""A ``replikv.aio`` call can be cancelled at any point, and cleans up as it does on trio."""

import asyncio
import random
import threading
from pathlib import Path
from typing import Any

import pytest
import trio
from asyncio_calls import CASES, Case, Scene, Tally
from asyncio_runs import SETTINGS, peer_tables, run
from support.polling import aio_until

from replikv import DeleteRange, MemoryNetwork
from replikv.aio import Cluster, MemoryTransport


class CancelAtStep(trio.abc.Instrument):
    """Cancels a task of asyncio before a certain step of any task in the peers' loop, which waits for that."""

    def __init__(self, task: asyncio.Task[Any], step: int, times: int) -> None:
        self._task = task
        self._loop = task.get_loop()
        self._left = step
        self._times = times
        self._cancelled = threading.Event()

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._left -= 1
        if self._left == 0:
            self._loop.call_soon_threadsafe(self._cancel)
            # Not for ever: the asyncio loop may be waiting for this one.
            self._cancelled.wait(0.01)

    def _cancel(self) -> None:
        self._task.cancel()
        self._cancelled.set()
        self._times -= 1
        if self._times:
            self._loop.call_soon(self._cancel)


async def call_cancelled(scene: Scene, case: Case, step: int, times: int) -> bool:
    """Call a case, and cancel it at a step. Returns whether it was cancelled."""
    peers = scene.cluster._caller.peer_loop
    task = asyncio.ensure_future(case.call(scene))
    cancelling = CancelAtStep(task, step, times)
    peers.call_sync(lambda: trio.lowlevel.add_instrument(cancelling))
    try:
        await asyncio.wait([task])
    finally:
        peers.call_sync(lambda: trio.lowlevel.remove_instrument(cancelling))
    if not task.cancelled():
        task.result()
    return task.cancelled()


async def begin(scene: Scene, case: Case) -> None:
    """Make the state that each case starts with."""
    await scene.store.txn([], [DeleteRange()])
    await scene.store.update({"a": 1, "b": 2})
    await case.prepare(scene)


async def cancel_everywhere(scene: Scene, case: Case, stride: int) -> int:
    """Call a case again and again, and cancel it some steps later each time, and every other time twice.

    Returns how often it was cancelled.
    """
    await begin(scene, case)
    await case.call(scene)
    await begin(scene, case)
    await asyncio.sleep(0.01)
    before = peer_tables(scene.cluster)
    if case.row:
        stride = 1  # a single call can take fewer steps than the stride
    step = 1 + random.Random(case.name).randrange(min(stride, 4))
    cancelled = 0
    while await call_cancelled(scene, case, step, times=1 + cancelled % 2):
        cancelled += 1
        await begin(scene, case)
        try:
            await aio_until(lambda: before == peer_tables(scene.cluster))
        except TimeoutError:
            after = peer_tables(scene.cluster)
            changed = {name: (before[name], n) for name, n in after.items() if n != before[name]}
            raise AssertionError(f"left behind when cancelled at step {step}: {changed}") from None
        assert {asyncio.current_task()} == asyncio.all_tasks()
        step += stride
    return cancelled


@pytest.mark.fast_cases("put-13", "watch-13", "lock-13")
@pytest.mark.parametrize("stride", [13, pytest.param(1, marks=pytest.mark.long)])
@pytest.mark.parametrize("case", [case for case in CASES if case.cancelled], ids=lambda case: case.name)
def test_a_cancelled_call_leaves_nothing_behind(case: Case, stride: int, tmp_path: Path) -> None:
    """No lease, lock, watch, task or request leaks, and the same call works again."""

    async def main() -> None:
        transport = MemoryTransport(MemoryNetwork())
        members = {"a": "memory-a"}
        async with Cluster("a", members=members, transport=transport, machine=Tally(), settings=SETTINGS) as cluster:
            assert await cancel_everywhere(Scene(cluster, tmp_path), case, stride)

    run(main)
