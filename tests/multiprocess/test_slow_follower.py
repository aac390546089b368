"""The memory that a leader uses for a follower that reads nothing is bounded by the settings."""

import signal
from pathlib import Path

import pytest
from harness.processes import running_processes

pytestmark = pytest.mark.posix("pauses a process with SIGSTOP")

MIB = 1 << 20
SETTINGS = {
    "inflight_bytes_max": 4 * MIB,
    "snapshot_log_bytes": 8 * MIB,
    "trailing_bytes": 1 * MIB,
    "catch_up_log_bytes": 8 * MIB,
    "history_bytes_max": 8 * MIB,
}
HELD_MAX = 64 * MIB
"""What the settings add up to, and what Python's allocator does not give back."""


@pytest.mark.slow
@pytest.mark.parametrize("fills", [8, pytest.param(60, marks=pytest.mark.long)])
async def test_a_paused_follower_costs_bounded_memory(tmp_path: Path, fills: int) -> None:
    """The follower is paused with its connections open, while far more data is written than the leader may buffer for
    it.

    With or without a follower, the log also holds whatever is written while a snapshot is being taken. Each round
    therefore waits for a snapshot, so that the result does not depend on the speed of the disk.
    """
    written = {"keys": 100, "clients": 32, "value_bytes": 64 * 1024}
    async with running_processes(tmp_path, settings=SETTINGS) as group:
        leader = await group.leader()
        follower = min({*"abc"} - {leader})
        await group[leader].call("fill", **written)
        before = await group[leader].call("resident_bytes")
        group[follower].signal(signal.SIGSTOP)
        for _ in range(fills):
            await group[leader].call("fill", **written)
            await group[leader].call("snapshot")
        held = await group[leader].call("resident_bytes") - before
        group[follower].signal(signal.SIGCONT)
        assert held < HELD_MAX
        assert 1 == len(await group.digests())
