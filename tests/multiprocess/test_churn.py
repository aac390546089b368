"""Members join, are removed, killed, paused and moved, and return, in random order."""

import random
import signal
from pathlib import Path

import pytest
import trio
from harness.processes import SETTLED_S, CommandError, Group, running_processes

KEYS = 6
NODE_IDS = "abcdefg"
VOTERS_MIN = 3
VOTERS_MAX = 5
"""The default of the settings; with more members than that some learn only, and who votes is chance."""


async def join(group: Group, chance: random.Random) -> None:
    """Join a new node by any member, which may still be joining itself."""
    absent = sorted(set(NODE_IDS) - set(group.running))
    if absent:
        node_id = chance.choice(absent)
        await group.join(node_id, via=sorted(group.running))
        group.work(node_id, keys=KEYS)


async def remove(group: Group, chance: random.Random) -> None:
    """Any member requests the removal of any member, possibly of itself."""
    if len(group.running) > VOTERS_MIN:
        asks, removed = chance.choice(sorted(group.running)), chance.choice(sorted(group.running))
        try:
            await group[asks].call("remove_member", node_id=removed)
        except CommandError as exc:
            if (asks, exc.args[0]) != (removed, "ended"):  # with RemovedError, before its answer was out
                raise
        await group.forget(removed)


async def restart(group: Group, chance: random.Random) -> None:
    """Kill a member, and start it again."""
    node_id = chance.choice(sorted(group.running))
    await group.kill(node_id)
    await group.start(node_id)
    group.work(node_id, keys=KEYS)


async def move(group: Group, chance: random.Random) -> None:
    """Kill a member, and start it at another address."""
    node_id = chance.choice(sorted(group.running))
    await group.kill(node_id)
    await group.move(node_id)
    group.work(node_id, keys=KEYS)


async def pause(group: Group, chance: random.Random) -> None:
    """Stop a member for up to three election timeouts."""
    process = group[chance.choice(sorted(group.running))]
    process.signal(signal.SIGSTOP)
    await trio.sleep(chance.uniform(0.0, 1.5))
    process.signal(signal.SIGCONT)


ACTIONS = (join, join, remove, restart, move, pause)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "random_actions"), [(0, 0), *(pytest.param(seed, 24, marks=pytest.mark.long) for seed in range(4))]
)
@pytest.mark.posix("pauses processes with SIGSTOP")
async def test_churn_loses_nothing(tmp_path: Path, seed: int, random_actions: int) -> None:
    """Each change begins once there is a leader and, in small clusters, once all members are voters. No operation on a
    running process fails, and the history is linearizable. Logs are kept short so that returning members need a
    snapshot, and lease reads are enabled.
    """
    chance = random.Random(seed)
    settings = {"lease_reads": True, "snapshot_log_entries": 50, "trailing_entries": 10, "voter_replace_after_s": 1.0}
    settings["request_timeout_s"] = SETTLED_S  # the first operations of a returning member wait for its snapshot
    async with running_processes(tmp_path, settings=settings) as group:
        group.work("abc", keys=KEYS)
        for action in (*ACTIONS, *chance.choices(ACTIONS, k=random_actions)):
            await action(group, chance)
            await group.leader()
            if len(group.running) <= VOTERS_MAX:
                await group.wait_roles(group.running)
        await group.finish_work(keys=KEYS)
        assert 1 == len(await group.digests())
