"""With more processes than voters, learners replace killed voters without an operator."""

from pathlib import Path

import pytest
from harness.processes import running_processes

KEYS = 6


@pytest.mark.slow
@pytest.mark.parametrize(
    ("voters", "joiners", "kills"), [("abc", "def", 2), pytest.param("abcde", "fghijklmno", 8, marks=pytest.mark.long)]
)
async def test_killed_voters_are_replaced_automatically(tmp_path: Path, voters: str, joiners: str, kills: int) -> None:
    """More voters are killed in sequence than could fail at once, and every second victim is the leader. After each
    kill, the number of running voters is restored. The client history is linearizable.
    """
    settings = {"voters_max": len(voters), "voter_replace_after_s": 1.0}
    if len(voters) > 3:  # so many processes are slow on two cores
        settings |= {"heartbeat_interval_s": 0.2, "election_timeout_s": 2.0, "voter_replace_after_s": 2.0}
    async with running_processes(tmp_path, voters, settings=settings) as group:
        for number in range(0, len(joiners), 3):
            await group.join(joiners[number : number + 3], via=voters)
        await group.wait_roles(voters, joiners)
        group.work([*voters, *joiners], keys=KEYS, clients=1, pause_s=0.01 * (len(voters) + len(joiners)))
        killed: list[str] = []
        for number in range(kills):
            leader = await group.leader()
            roles = (await group[leader].call("status"))["members"]
            followers = [node_id for node_id, role in roles.items() if role == "voter" and node_id != leader]
            killed.append(leader if number % 2 else followers[0])
            await group.kill(killed[-1])
            await group.wait_voters(len(voters), without=killed)
        await group.finish_work(keys=KEYS)
        assert 1 == len(await group.digests())
