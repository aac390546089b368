"""A cluster grows and shrinks under load. Only operations of removed peers fail."""

import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio
from harness.processes import Group, running_processes

KEYS = 6


async def choose_removal(group: Group, cases: Iterator[tuple[str, str]]) -> tuple[str, str]:
    """Choose a member to remove, and one that requests it."""
    leader = await group.leader()
    followers = sorted(set(group.running) - {leader})
    asks, removed = next(cases)
    if asks == removed == "follower":
        return followers[0], followers[0]
    if (asks, removed) == ("follower", "other follower"):
        return followers[0], followers[-1]
    return (leader if asks == "leader" else followers[0]), (leader if removed == "leader" else followers[-1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rounds", "lease_reads"),
    [(1, False), pytest.param(3, False, marks=pytest.mark.long), pytest.param(3, True, marks=pytest.mark.long)],
)
async def test_a_cluster_grows_and_shrinks_under_load(tmp_path: Path, rounds: int, lease_reads: bool) -> None:
    """It grows from one voter to five and shrinks back to one. Followers and leaders remove other members and
    themselves. The client history is linearizable, and removed peers stop with RemovedError. In later rounds, they
    rejoin.
    """
    cases = itertools.cycle(
        [("follower", "leader"), ("leader", "follower"), ("leader", "leader"), ("follower", "follower")]
    )
    async with running_processes(tmp_path, "a", settings={"lease_reads": lease_reads}) as group:
        group.work("a", keys=KEYS)
        members = ["a"]
        for _ in range(rounds):
            while len(members) < 5:
                joining = sorted(set("abcde") - set(members))[:2]
                await group.join(joining, via=members)
                members += joining
                group.work(joining, keys=KEYS)
                await group.wait_roles(members)
            while len(members) > 1:
                asks, removed = await choose_removal(group, cases)
                await group[asks].call("remove_member", node_id=removed)
                await group.forget(removed)
                members.remove(removed)
                await group.wait_roles(members)
                await trio.sleep(0.2)
        history = await group.finish_work(keys=KEYS)
    assert {"put", "get", "cas", "delete", "increment"} == {operation.op for operation in history}
    assert {*"abcde"} == {str(operation.client)[0] for operation in history}
