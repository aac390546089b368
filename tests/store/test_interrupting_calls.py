"""The calls that work in any thread also work in a signal handler or finalizer that interrupts the peer."""

import asyncio
import itertools
import sys
from typing import Any

import pytest
import trio
import trio.testing
from support.interrupting import at_each_line

from replikv import Cluster, aio, blocking


async def test_a_subscription_can_be_cancelled_at_any_line_of_a_delivery(autojump_clock) -> None:
    """An application's ``__del__`` method may do this. The peer keeps running, and the watch is closed."""
    async with Cluster("a") as cluster:

        async def cancel_at(line: int) -> bool:
            subscription = cluster.store.subscribe(lambda _: None)
            await trio.sleep(0.001)
            lines = itertools.count()
            with at_each_line(("replikv.store.watches",), lambda: next(lines) == line and subscription.cancel()):
                await cluster.store.put("key", line)
                await trio.sleep(0.001)
            await trio.testing.wait_all_tasks_blocked()
            return next(lines) > line

        line = 0
        while await cancel_at(line):
            assert 0 == cluster.metrics().watches
            line += 1
        assert line > 50


@pytest.mark.slow
async def test_status_calls_can_interrupt_the_peer_at_any_line(autojump_clock) -> None:
    """For example, a SIGUSR1 handler may print the status."""
    async with Cluster("a") as cluster:
        seen: set[str] = set()

        def ask() -> None:
            seen.add(cluster.status().node_id)
            for question in (cluster.metrics, cluster.doctor, cluster.ready, cluster.healthy, cluster.store.leases):
                question()

        with at_each_line(("replikv.raft", "replikv.machine", "replikv.peer", "replikv.storage"), ask):
            async with cluster.store.lease(ttl_s=10) as lease:
                await cluster.store.put("key", 1, lease=lease)
            await cluster.snapshot()
        assert {"a"} == seen


def test_a_cluster_without_the_gil_starts_with_one_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(sys, "_is_gil_enabled", lambda: False)

    async def put(cluster: Any) -> int:
        async with cluster, cluster:
            return await cluster.store.put("key", 1)

    def put_blocking() -> int:
        with blocking.Cluster("a") as cluster:
            return cluster.store.put("key", 1)

    for run in (lambda: trio.run(put, Cluster("a")), lambda: asyncio.run(put(aio.Cluster("a"))), put_blocking):
        caplog.clear()
        assert (1, 1) == (run(), caplog.text.count("PYTHON_GIL=1"))
