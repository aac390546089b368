"""A simple script restarts, replaces and scales processes under load, waiting only for each peer to be ready."""

from pathlib import Path

import pytest
from harness.processes import Group, running_processes

KEYS = 6


async def ready(group: Group, node_id: str) -> None:
    await group[node_id].call("wait_ready")
    group.work([node_id], keys=KEYS)


async def restart(group: Group, node_id: str) -> None:
    await group.shut_down(node_id)
    await group.start([node_id])
    await ready(group, node_id)


async def replace(group: Group, old: str, new: str, *, ended: bool) -> None:
    """Remove the old process after it has ended, or while it runs."""
    if ended:
        await group.shut_down(old)
    await group.join([new], via=group.running)
    await ready(group, new)
    await group[new].call("remove_member", node_id=old)
    if not ended:
        await group.forget(old)


@pytest.mark.slow
@pytest.mark.parametrize("durable", [True, pytest.param(False, marks=pytest.mark.long)])
@pytest.mark.parametrize("rounds", [1, pytest.param(3, marks=pytest.mark.long)])
async def test_a_cluster_keeps_serving_while_a_script_restarts_and_replaces_its_members(
    tmp_path: Path, durable: bool, rounds: int
) -> None:
    """Only operations on stopped processes fail, and the client history is linearizable. Each round restarts every
    process and replaces two of them. Finally, the leader is removed, which leaves two members.
    """
    async with running_processes(tmp_path, durable=durable) as group:
        group.work("abc", keys=KEYS)
        for number in range(rounds):
            for node_id in sorted(group.running):
                await restart(group, node_id)
            for ended, node_id in zip((False, True), sorted(group.running), strict=False):
                await replace(group, node_id, f"{node_id[0]}{number}", ended=ended)
        leader = await group.leader()
        staying = next(node_id for node_id in group.running if node_id != leader)
        await group[staying].call("remove_member", node_id=leader)
        await group.forget(leader)
        await group.finish_work(keys=KEYS)
        assert 1 == len(await group.digests())
