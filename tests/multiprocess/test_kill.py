"""``kill -9`` under load: acknowledged writes are not lost, and every entry that a follower acknowledged is on its
disk.
"""

import random
from pathlib import Path

import pytest
import trio
from harness.processes import Group, running_processes

from replikv.storage.disk import DiskStorage


async def victims_of(group: Group, number: int, chance: random.Random) -> list[str]:
    """The processes to kill: the leader, any one, and all at once, in turn."""
    match number % 3:
        case 0:
            return [await group.leader()]
        case 1:
            return [chance.choice("abc")]
        case _:
            return ["a", "b", "c"]


@pytest.mark.parametrize("rounds", [3, pytest.param(18, marks=pytest.mark.long)])
async def test_sigkill_loses_no_acknowledged_write(tmp_path: Path, rounds: int) -> None:
    """The leader, a random peer and all three peers are killed repeatedly under load. After each kill, every peer
    returns every acknowledged write. The replicas end up identical.
    """
    chance = random.Random(9)
    async with running_processes(tmp_path) as group:
        await group.leader()
        for number in range(rounds):
            for node_id, process in group.running.items():
                await process.call("load", clients=16, prefix=f"{number}/{node_id}")
            for node_id in group.running:
                await group.wait_acknowledged(f"{number}/{node_id}", 16)
            await trio.sleep(chance.uniform(0.0, 0.2))  # varies the moment of the kill
            victims = await victims_of(group, number, chance)
            await group.kill(victims)
            await trio.sleep(chance.uniform(0.0, 0.3))
            await group.start(victims)
            for node_id in set("abc") - set(victims):
                await group[node_id].call("stop_load")
            await group.leader()
            with trio.fail_after(30.0):
                for node_id in "abc":
                    items = await group[node_id].call("items")
                    acknowledged = group.acknowledged
                    lost = {key: (items.get(key), n) for key, n in acknowledged.items() if items.get(key, 0) < n}
                    assert {} == lost, f"lost on {node_id} in round {number}, after killing {victims}"
        assert len(group.acknowledged) > 16 * rounds
        assert 1 == len(await group.digests())


@pytest.mark.slow
async def test_a_killed_follower_has_every_entry_that_it_acknowledged_on_disk(tmp_path: Path) -> None:
    """The follower is killed during 512 concurrent puts, and its log is compared with the leader's match index.
    PySyncObj acknowledged entries that it had not written.
    """
    async with running_processes(tmp_path) as group:
        loaded = await group.leader()
        await group[loaded].call("load", clients=512, prefix="key")
        for number in range(2):
            await group.wait_acknowledged("key", 512)
            matched = 0
            while not matched:  # a machine that is busy may have elected another, or be about to
                leader = await group.leader()
                followers = [node_id for node_id in "abc" if node_id not in (loaded, leader)]
                victim = followers[number % len(followers)]
                matched = (await group[leader].call("status"))["match"].get(victim, 0)
            await group.kill([victim])
            disk = DiskStorage(tmp_path / victim)
            on_disk = disk.image.last_index()
            disk.close()
            assert matched <= on_disk
            await group.start([victim])
        await group[loaded].call("stop_load")
        items = await group[victim].call("items")
        assert all(items[key] >= number for key, number in group.acknowledged.items())
