"""Snapshots under load cause neither an election nor long pauses of the event loop."""

from pathlib import Path

import pytest
import trio
from harness.processes import Group, check_pauses, running_processes

PAUSE_MAX_S = 0.05
SLOW_PAUSE_MAX_S = 0.5
"""For the short runs, which also pass on a machine that is ten times slower."""
COLLECTION_PER_KEY_S = 0.2e-6
"""The most that a key may add to a full garbage collection, which traverses every dict."""


async def collect_first_indexes(group: Group, leader: str, seen: set[int]) -> None:
    """Record the first index of the log, which each snapshot changes."""
    while True:
        seen.add((await group[leader].call("status"))["first_index"])
        await trio.sleep(0.01)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "pause_max_s"), [(6_000, SLOW_PAUSE_MAX_S), pytest.param(100_000, PAUSE_MAX_S, marks=pytest.mark.long)]
)
async def test_snapshots_under_load_block_no_event_loop(tmp_path: Path, keys: int, pause_max_s: float) -> None:
    """With many keys and several snapshots on each peer, the term stays the same, and no event loop is blocked for more
    than ``pause_max_s``. Only the process's own CPU time counts, because other processes also delay it. For the same
    reason, the election timeout is one second.
    """
    settings = {
        "heartbeat_interval_s": 0.1,
        "election_timeout_s": 1.0,
        "snapshot_log_bytes": 256 * 1024,
        "trailing_entries": 10,
    }
    async with running_processes(tmp_path, settings=settings) as group:
        leader = await group.leader()
        term = (await group[leader].call("status"))["term"]
        for process in group.running.values():
            await process.call("measure_pauses")
        first_indexes: set[int] = set()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(collect_first_indexes, group, leader, first_indexes)
            await group[leader].call("fill", keys=keys, clients=64, value_bytes=100)
            nursery.cancel_scope.cancel()
        assert len(first_indexes) >= 3
        await check_pauses(group, leader, term, own_max_s=pause_max_s)
        assert 1 == len(await group.digests())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "pause_max_s"), [(20_000, SLOW_PAUSE_MAX_S), pytest.param(1_000_000, PAUSE_MAX_S, marks=pytest.mark.long)]
)
async def test_many_keys_block_no_event_loop(tmp_path: Path, keys: int, pause_max_s: float) -> None:
    """Many keys are written, and snapshots of them are taken, restored and installed. Old states are freed, and garbage
    is collected. The event loop and writes keep running throughout.
    """
    settings = {"heartbeat_interval_s": 0.1, "election_timeout_s": 1.0, "trailing_entries": 5}
    async with running_processes(tmp_path, settings=settings) as group:
        leader = await group.leader()
        away = next(node_id for node_id in "abc" if node_id != leader)
        for process in group.running.values():
            await process.call("measure_pauses")
        await group[leader].call("fill_at_once", keys=keys, clients=4, value_bytes=100)
        await group[away].call("snapshot")
        pauses = {"fill": await group[away].call("pauses")}
        await group.kill(away)

        status = await group[leader].call("status")
        missed = status["last_index"] + 1
        await group[leader].call("load", clients=64, prefix="load")
        while status["first_index"] <= missed:  # the leader keeps entries for a follower that was seen recently
            for _ in range(10):  # more entries than the log keeps behind a snapshot
                await group.wait_acknowledged("load", 64)
            await group[leader].call("snapshot")
            status = await group[leader].call("status")
        group.measured = True
        await group.start(away)  # it restores its own snapshot, and receives a newer one
        with trio.fail_after(120.0):
            while True:
                if (await group[away].call("status"))["applied_index"] >= status["last_index"]:
                    break
                await trio.sleep(0.1)
        assert (await group[away].call("status"))["first_index"] >= status["first_index"]
        await trio.sleep(min(10.0, keys / 10_000))  # its former state is freed meanwhile
        for process in group.running.values():
            await process.call("collect_garbage")
        await trio.sleep(0.1)
        await group[leader].call("stop_load")
        for node_id, process in group.running.items():
            pauses[node_id] = await process.call("pauses")
        assert keys + 64 == await group[away].call("count")
        assert max(pause["without_gc_s"] for pause in pauses.values()) <= pause_max_s, pauses
        assert max(pause["own_s"] for pause in pauses.values()) <= pause_max_s + keys * COLLECTION_PER_KEY_S, pauses
        assert 1 == len(await group.digests("digest_sum"))
