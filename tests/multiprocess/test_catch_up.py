"""A follower that was down for longer than the log is retained catches up from a snapshot without delaying others."""

from pathlib import Path

import pytest
from harness.processes import check_pauses, running_processes


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "pause_max_s"),
    [(4_000, 0.5), pytest.param(100_000, 0.05, marks=pytest.mark.long)],  # the first one is for slow machines, too
)
async def test_a_follower_catches_up_under_load(tmp_path: Path, keys: int, pause_max_s: float) -> None:
    """The map is filled while the follower is down. It then receives a snapshot and all later changes under load. No
    process blocks its own event loop for more than ``pause_max_s``, the leader does not change, and the replicas end up
    identical.
    """
    settings = {
        "heartbeat_interval_s": 0.1,
        "election_timeout_s": 1.0,
        "snapshot_log_entries": 20,
        "trailing_entries": 5,
        "catch_up_log_bytes": 4 * 1024 * 1024,
    }
    async with running_processes(tmp_path, settings=settings) as group:
        leader = await group.leader()
        away = next(node_id for node_id in "abc" if node_id != leader)
        last_index = (await group[away].call("status"))["last_index"]
        await group.kill(away)
        await group[leader].call("fill_at_once", keys=keys, clients=4, value_bytes=100)
        await group[leader].call("fill", keys=4_000, clients=64, value_bytes=100)
        status = await group[leader].call("status")
        assert status["first_index"] > last_index + 1
        for process in group.running.values():
            await process.call("measure_pauses")
        await group[leader].call("load", clients=64, prefix="load")
        await group.start(away)
        await group[away].call("measure_pauses")
        await group.wait_status("applied_index", lambda applied: applied >= status["last_index"])
        await group.wait_acknowledged("load", 64)
        await group[leader].call("stop_load")
        await check_pauses(group, leader, status["term"], own_max_s=pause_max_s)
        items = await group[away].call("items")
        assert all(items[key] >= number for key, number in group.acknowledged.items())
        assert 1 == len(await group.digests())
