"""Processes are killed and paused while they compete for a leadership. Only one leads at a time, and its writes are
fenced.
"""

import itertools
import random
import signal
from pathlib import Path

import pytest
import trio
from harness.processes import SETTLED_S, Group, running_processes
from programs.turns import read_turns
from support.polling import until

pytestmark = pytest.mark.posix("uses SIGSTOP and flock")

TTL_S = 1.5


async def holder(group: Group) -> str:
    """Wait for a leader of the job, and return it."""
    with trio.fail_after(SETTLED_S):
        while True:
            for node_id, process in group.running.items():
                leads = await process.call("leads")
                if leads:
                    return node_id
            await trio.sleep(0.01)


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [2, pytest.param(40, marks=pytest.mark.long)])
async def test_leaders_never_overlap_under_kills_and_pauses(tmp_path: Path, rounds: int) -> None:
    """The holder and the cluster's leader are alternately killed, or paused for longer than the TTL. No two processes
    believe that they lead at the same time, and each new leader has a higher token. At the end, every process gets to
    lead again.
    """
    chance = random.Random(rounds)
    async with running_processes(tmp_path) as group:
        for process in group.running.values():
            await process.call("contend", ttl_s=TTL_S)
        await until(lambda: read_turns(tmp_path))
        for number in range(rounds):
            await trio.sleep(chance.uniform(0.2, 1.0))
            victim = await holder(group) if number % 2 else await group.leader()
            if number % 4 < 2:
                await group.kill(victim)
                await trio.sleep(chance.uniform(0.0, 2 * TTL_S))
                await group.start(victim)
                await group[victim].call("contend", ttl_s=TTL_S)
            else:
                group[victim].signal(signal.SIGSTOP)
                await trio.sleep(chance.uniform(1.1, 2.0) * TTL_S)
                group[victim].signal(signal.SIGCONT)
        living = {f"{node_id}-{process.pid}" for node_id, process in group.running.items()}
        newest = read_turns(tmp_path)[-1].token
        with trio.fail_after(SETTLED_S):
            while living - {turn.who for turn in read_turns(tmp_path) if turn.token > newest}:  # noqa: ASYNC110
                await trio.sleep(0.1)
        for process in group.running.values():
            await process.call("stop_contending")
        turns = read_turns(tmp_path)
        for older, newer in itertools.pairwise(turns):
            assert older.believed < newer.entered, (older, newer)
        assert len(turns) > rounds
        await group.leader()
        assert {} == await group["a"].call("items")


@pytest.mark.slow
async def test_a_deposed_leaders_write_is_rejected(tmp_path: Path) -> None:
    """The process is paused inside its ``with`` block until another process has become the leader. Its token is then
    stale, and the block is cancelled at its next checkpoint.
    """
    async with running_processes(tmp_path) as group:
        await group.leader()
        late = group["a"].post("write_late", ttl_s=TTL_S)
        await until((tmp_path / "stuck").exists)
        group["a"].signal(signal.SIGSTOP)
        await group["b"].call("contend", ttl_s=TTL_S)
        await wait_leads(group, "b")
        (tmp_path / "go-on").touch()
        group["a"].signal(signal.SIGCONT)
        with trio.fail_after(SETTLED_S):
            answer = await group["a"].answer(late)
        assert [True, False] == answer["taken"]
        assert "the leadership 'job' was lost" in answer["ended"]


async def wait_leads(group: Group, node_id: str) -> None:
    with trio.fail_after(SETTLED_S):
        while not await group[node_id].call("leads"):  # noqa: ASYNC110  # another process
            await trio.sleep(0.01)
