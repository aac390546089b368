"""All hosts of a cluster are replaced one by one, with new addresses, under client load."""

from pathlib import Path

import pytest
from harness.processes import Group, running_processes

KEYS = 6


async def replace_by_newcomer(group: Group, old: str, new: str) -> None:
    """Start another machine with another node id. When it is a voter, it removes the old one."""
    others = sorted(set(group.running) - {old})
    await group.join(new, via=others)
    group.work(new, keys=KEYS)
    await group.wait_roles([*others, old, new])
    await group[old].call("remove_member", node_id=old)
    await group.forget(old)
    await group.wait_roles([*others, new])


async def replace_by_copy(group: Group, node_id: str) -> None:
    """Start another machine with the same node id and a copy of the directory. It sends its new address to the
    others."""
    if node_id == await group.leader():
        await group.kill(node_id)
    else:
        await group.shut_down(node_id)
    await group.move(node_id)
    group.work(node_id, keys=KEYS)
    await group.wait_addresses()


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [1, pytest.param(2, marks=pytest.mark.long)])
async def test_all_three_members_are_replaced_by_new_ones_under_load(tmp_path: Path, rounds: int) -> None:
    """Each new member joins and becomes a voter, and then an old one is removed. The client history is linearizable."""
    async with running_processes(tmp_path) as group:
        group.work("abc", keys=KEYS)
        old, new = "abc", "def"
        for _ in range(rounds):
            for leaving, coming in zip(old, new, strict=True):
                await replace_by_newcomer(group, leaving, coming)
            old, new = new, old
        assert set(old) == set(group.running)
        history = await group.finish_work(keys=KEYS)
        assert 1 == len(await group.digests())
    assert set("abcdef") == {str(operation.client)[0] for operation in history}


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [1, pytest.param(2, marks=pytest.mark.long)])
async def test_all_three_members_move_to_new_addresses_under_load(tmp_path: Path, rounds: int) -> None:
    """They keep their node IDs and data. After a full restart, the peers find each other although none has its original
    address. Before its data is copied, a leader is killed and any other peer is shut down. The client history is
    linearizable.
    """
    async with running_processes(tmp_path) as group:
        group.work("abc", keys=KEYS)
        for _ in range(rounds):
            for node_id in "abc":
                await replace_by_copy(group, node_id)
        await group.kill("abc")
        await group.start("abc")
        await group.finish_work(keys=KEYS)
        assert 1 == len(await group.digests())
