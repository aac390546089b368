"""Restarted in-memory peers rejoin automatically."""

from pathlib import Path

import pytest
from harness.processes import running_processes

KEYS = 6


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [2, pytest.param(12, marks=pytest.mark.long)])
async def test_restarted_in_memory_peers_rejoin_automatically(tmp_path: Path, restarts: int) -> None:
    """The leader and a follower are alternately killed and restarted with the same arguments, and become voters again.
    Each has lost its voting record, so it must join as a new member. The client history stays linearizable, even once
    all the original processes have been replaced.
    """
    async with running_processes(tmp_path, durable=False) as group:
        group.work("abc", keys=KEYS)
        for number in range(restarts):
            leader = await group.leader()
            followers = sorted(set("abc") - {leader})
            node_id = followers[number % 4 // 2] if number % 2 else leader
            await group.kill(node_id)
            await group.start(node_id)
            await group[node_id].call("put", key="key", value=number)  # under its new incarnation it is a member
            await group.wait_roles("abc")
            group.work(node_id, keys=KEYS)
        await group.finish_work(keys=KEYS)
        assert 1 == len(await group.digests())
