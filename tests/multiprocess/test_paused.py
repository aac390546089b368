"""A paused process notices that time has passed, even with lease reads."""

import random
import signal
from pathlib import Path

import pytest
import trio
from harness.processes import Group, running_processes
from support.tiers import slow

pytestmark = pytest.mark.posix("pauses processes with SIGSTOP")

KEYS = 2
ELECTION_TIMEOUT_S = 0.5


async def stop_for_a_while(group: Group, victim: str, chance: random.Random) -> None:
    """Stop the process, write by others, and continue it."""
    led = victim == await group.leader()
    await group[victim].call("put", key="key", value="old")
    group[victim].signal(signal.SIGSTOP)
    others = sorted(set("abc") - {victim})
    if led:
        await group.leader(among=others)
    else:
        await trio.sleep(chance.uniform(0.5, 2.0) * ELECTION_TIMEOUT_S)
    await group[others[0]].call("put", key="key", value="new")
    await go_on(group, victim)


async def go_on(group: Group, victim: str) -> None:
    """Continue the process. Reads that waited in its pipe, and later ones, return the newest value."""
    waiting = [group[victim].post("get", key="key") for _ in range(20)]
    group[victim].signal(signal.SIGCONT)
    for _ in range(5):
        waiting.append(group[victim].post("get", key="key"))
        await trio.sleep(0.01)
    with trio.fail_after(20.0):
        assert {"new"} == {await group[victim].answer(command) for command in waiting}


@pytest.mark.parametrize("lease_reads", [False, slow(True)])
@pytest.mark.parametrize("rounds", [1, pytest.param(40, marks=pytest.mark.long)])
async def test_a_paused_peer_serves_no_stale_read(tmp_path: Path, rounds: int, lease_reads: bool) -> None:
    """Leaders are paused until another is elected, and followers are paused too, while clients read and write
    continuously. The paused process never returns a value that was overwritten before the read began: the history is
    linearizable.
    """
    chance = random.Random(5)
    settings = {"lease_reads": lease_reads, "election_timeout_s": ELECTION_TIMEOUT_S}
    async with running_processes(tmp_path, settings=settings) as group:
        group.work("abc", keys=KEYS, clients=2, pause_s=0.02)
        group.work("abc", keys=KEYS, clients=6, pause_s=0.0, only="get")
        for number in range(rounds):
            leader = await group.leader()
            await stop_for_a_while(group, leader if number % 3 < 2 else chance.choice("abc"), chance)
        await group.finish_work(keys=KEYS)
        assert 1 == len(await group.digests())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lease_reads", "rounds"),
    [
        (True, 1),
        pytest.param(True, 3, marks=pytest.mark.long),
        pytest.param(False, 3, marks=pytest.mark.long),
    ],
)
async def test_a_paused_leader_notices_that_its_read_lease_has_expired(
    tmp_path: Path, lease_reads: bool, rounds: int
) -> None:
    """The other peers are restarted during the pause, so no message from a new leader is waiting for it. Only its own
    clock can tell it that the lease has expired.
    """
    settings = {"lease_reads": lease_reads, "election_timeout_s": ELECTION_TIMEOUT_S}
    async with running_processes(tmp_path, settings=settings) as group:
        for _ in range(rounds):
            leader = await group.leader()
            others = sorted(set("abc") - {leader})
            await group[leader].call("put", key="key", value="old")
            await trio.sleep(ELECTION_TIMEOUT_S)  # it has a lease by then
            group[leader].signal(signal.SIGSTOP)
            await group.kill(others)
            await group.start(others)
            await group[others[0]].call("put", key="key", value="new")
            await go_on(group, leader)
