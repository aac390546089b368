"""A queue and a service registry in real processes, some of which are killed or paused. The checks use what the
processes recorded.
"""

import dataclasses
import itertools
import json
import random
import signal
from collections.abc import Collection
from pathlib import Path
from typing import Any

import pytest
import trio
from harness.processes import SETTLED_S, Group, running_processes
from support.polling import until

LEASE_S = 2.0
"""Four election timeouts."""
TTL_S = 4.0

# -- the queue ---------------------------------------------------------------------------------------------------------


@dataclasses.dataclass
class Item:
    """The records of one item."""

    begun: bool = False
    put: bool = False
    refused: bool = False
    stays: dict[int, list[dict[str, Any]]] = dataclasses.field(default_factory=dict)
    """Number of the delivery -> notes of those who say they had it."""
    acknowledged: list[int] = dataclasses.field(default_factory=list)
    """The deliveries that were acknowledged."""


def read_items(directory: Path) -> dict[str, Item]:
    """Read the records of all processes. A line that was cut off by a kill is ignored."""
    items: dict[str, Item] = {}
    lines = [line for path in directory.glob("*.work") for line in path.read_text("utf-8").splitlines(keepends=True)]
    for note in (json.loads(line) for line in lines if line.endswith("\n")):
        item = items.setdefault(note["item"], Item())
        match note["event"]:
            case "putting":
                item.begun = True
            case "put":
                item.put = True
            case "refused":
                item.refused = True
            case "in" | "out":
                item.stays.setdefault(note["count"], []).append(note)
            case "acknowledged":
                item.acknowledged.append(note["count"])
    return items


def judge(items: dict[str, Item], stopped: Collection[int]) -> None:
    """Check the promises of the queue. A ``stopped`` process may believe for a moment that it still holds an item."""
    for name, item in items.items():
        assert item.begun, f"{name}: nobody has put it"
        assert item.stays or not item.put, f"{name}: was put, and never delivered"
        assert not (item.stays and item.refused), f"{name}: was surely not put, and delivered"
        assert len(item.acknowledged) <= 1, f"{name}: acknowledged twice"
        assert not item.acknowledged or max(item.stays) == item.acknowledged[0], f"{name}: delivered when acknowledged"
        for count, notes in item.stays.items():
            assert 1 == len({note["pid"] for note in notes}), f"{name}: delivery {count} to two"
            assert 1 == sum(note["event"] == "in" for note in notes), f"{name}: delivery {count} twice"
        for (_, one), (_, other) in itertools.pairwise(sorted(item.stays.items())):
            if one[0]["pid"] not in stopped:
                assert one[-1]["at"] <= other[0]["at"], f"{name}: in two hands"


async def holder(group: Group) -> str:
    """A process that holds an item at the moment."""
    with trio.fail_after(SETTLED_S):
        while True:
            last = {path.stem: path.read_text("utf-8").splitlines()[-3:] for path in group.directory.glob("*.work")}
            for node_id in group.running:
                if any('"event": "in"' in line for line in last.get(node_id, ())):
                    return node_id
            await trio.sleep(0.01)


async def work(group: Group, node_id: str) -> None:
    await group[node_id].call("produce", tasks=2)
    await group[node_id].call("consume", tasks=3, visibility_s=LEASE_S)


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [3, pytest.param(45, marks=pytest.mark.long)])
@pytest.mark.posix("pauses processes with SIGSTOP")
async def test_queued_work_is_done_despite_kills_and_pauses(tmp_path: Path, rounds: int) -> None:
    """In turn, the leader is killed, a consumer is paused for longer than its lease, and a consumer is killed. Every
    item whose put returned is delivered, no acknowledged item is redelivered, and none is left in the queue.
    """
    chance = random.Random(3)
    stopped: set[int] = set()
    async with running_processes(tmp_path, program="worker.py") as group:
        await group.leader()
        for node_id in "abc":
            await work(group, node_id)
        for number in range(rounds):
            await trio.sleep(chance.uniform(0.3, 0.8))
            victim = await (group.leader() if number % 3 == 0 else holder(group))
            if number % 3 == 1:
                stopped.add(group[victim].pid)
                group[victim].signal(signal.SIGSTOP)
                await trio.sleep(LEASE_S + chance.uniform(0.5, 1.5))
                group[victim].signal(signal.SIGCONT)
            else:
                await group.kill([victim])
                await trio.sleep(chance.uniform(0.0, 1.0))
                await group.start([victim])
                await work(group, victim)
            await group.leader()
        await until(lambda: sum(item.put for item in read_items(tmp_path).values()) > 50 * rounds)
        for process in group.running.values():
            await process.call("stop_producing")
        with trio.fail_after(SETTLED_S):
            while await group["a"].call("size"):  # noqa: ASYNC110  # another process reports it
                await trio.sleep(0.05)
        for process in group.running.values():
            await process.call("stop_consuming")
        assert 1 == len(await group.digests())
    items = read_items(tmp_path)
    judge(items, stopped)
    assert any(max(item.stays, default=0) > 1 for item in items.values())


# -- the registry ------------------------------------------------------------------------------------------------------


async def wait_listed(group: Group) -> None:
    """Wait until all running processes list exactly each other."""
    running = sorted(group.running)
    answers = [(process, process.post("wait_endpoints", addresses=running)) for process in group.running.values()]
    with trio.fail_after(SETTLED_S):
        for process, number in answers:
            await process.answer(number)


@pytest.mark.slow
async def test_a_service_is_unlisted_on_lease_expiry_if_killed_and_at_once_if_it_exits(tmp_path: Path) -> None:
    """The process that exits its ``with`` block has a TTL ten times as long as the test waits, so expiry cannot explain
    its removal.
    """
    async with running_processes(tmp_path, program="worker.py") as group:
        leader = await group.leader()
        staying, leaving = sorted(set("abc") - {leader})
        for node_id, ttl_s in ((leader, TTL_S), (staying, TTL_S), (leaving, 10 * SETTLED_S)):
            await group[node_id].call("serve", address=node_id, ttl_s=ttl_s)
        await wait_listed(group)
        process = group.running.pop(leaving)
        process.leave()
        await wait_listed(group)
        await process.ended.wait()
        process.end()
        await group.start([leaving])
        await group[leaving].call("serve", address=leaving, ttl_s=TTL_S)
        await wait_listed(group)
        await group.kill([await group.leader()])
        await wait_listed(group)
