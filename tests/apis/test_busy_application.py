"""A CPU-bound application that makes a short system call after each row keeps its leases."""

import asyncio
import dataclasses
import os
import sys
import time

import pytest

from replikv import Settings, aio, blocking

TTL_S = 2.0


def row(seconds):
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        pass
    os.stat(".")


def wait_for_interval(seconds):
    while sys.getswitchinterval() != pytest.approx(seconds):
        time.sleep(0.01)


@pytest.fixture(autouse=True)
def _own_interval():
    before = sys.getswitchinterval()
    sys.setswitchinterval(0.004)
    yield
    sys.setswitchinterval(before)


ROWS = [0.001, *(pytest.param(row_s, marks=pytest.mark.slow) for row_s in (0.00005, 0.0003, 0.003, 0.01))]


@pytest.mark.slow_cases(first=1)
@pytest.mark.portable
@pytest.mark.parametrize("row_s", ROWS)
def test_a_job_that_never_calls_replikv_keeps_its_leadership(row_s):
    """The job runs for the whole TTL, so the lease must be renewed in the background."""
    with blocking.Cluster("a") as cluster, cluster.leading("job", ttl_s=TTL_S) as leadership:
        end = time.monotonic() + TTL_S
        while time.monotonic() < end:
            row(row_s)
        assert not leadership.lost.is_set()


@pytest.mark.slow
@pytest.mark.slow_cases(first=2)
@pytest.mark.parametrize("row_s", ROWS)
def test_a_busy_event_loop_keeps_its_leadership(row_s):
    """Each iteration of the event loop briefly releases the GIL."""

    async def main():
        async with aio.Cluster("a") as cluster, cluster.leading("job", ttl_s=TTL_S) as leadership:
            end = time.monotonic() + TTL_S
            while time.monotonic() < end:
                row(row_s)
                await asyncio.sleep(0)
            assert leadership.remaining_s

    asyncio.run(main())


def test_the_switch_interval_is_short_only_while_a_lease_is_held():
    """An interval that the application sets in the meantime is preserved."""
    with blocking.Cluster("a") as cluster:
        with cluster.store.lease():
            assert sys.getswitchinterval() <= 0.0002
        wait_for_interval(0.004)
        with cluster.store.lease():
            sys.setswitchinterval(0.002)
        cluster.store.barrier()
        wait_for_interval(0.002)


def test_the_switch_interval_is_short_while_settings_are_bound():
    """A job that only reads their attributes never yields the GIL to the peer voluntarily."""
    with blocking.Cluster("a") as cluster:
        cluster.bind("settings/", dataclasses.make_dataclass("Shop", [("discount", int)])(0))
        wait_for_interval(0.0002)
    wait_for_interval(0.004)


@pytest.mark.slow
def test_a_busy_reader_sees_changes_without_a_shortened_switch_interval():
    """Its reads yield the GIL to the peer, which can then expire the key's lease."""
    with blocking.Cluster("a", settings=Settings(shorten_switch_interval=False)) as cluster:
        store = cluster.store
        with store.lease():
            store.put("key", 1, lease=store.grant_lease(1.0))
            while "key" in store:
                row(0.001)
                assert pytest.approx(0.004) == sys.getswitchinterval()
