"""Locks and elections among real processes, some of which are killed, paused, or have skewed clocks.

The checker reads what the holders recorded: every fenced write that the cluster accepted, with its revision and the
holder's token. In revision order, tokens must never decrease, which shows that no holder wrote after it had been
superseded.
"""

import dataclasses
import itertools
import json
import random
import signal
from pathlib import Path

import pytest
import trio
from harness.processes import Group, running_processes

TTL_S = 2.0
"""Four election timeouts."""
YEARS_S = 3.0 * 365 * 86400


@dataclasses.dataclass
class Stay:
    """The records of one holder, until it left or was killed."""

    pid: int
    token: int
    came: float
    last: float
    over: bool = False
    written: list[int] = dataclasses.field(default_factory=list)
    """Revisions of writes that the cluster took."""
    refused: int = 0


def read_stays(directory: Path) -> list[Stay]:
    """Read the records of all processes. A line that was cut off by a kill is ignored."""
    stays: dict[str, Stay] = {}
    for path in sorted(directory.glob("*.stays")):
        for line in path.read_text("utf-8").splitlines(keepends=True):
            if not line.endswith("\n"):
                continue
            note = json.loads(line)
            pid = int(note["stay"].partition("/")[0])
            stay = stays.setdefault(note["stay"], Stay(pid, note["token"], note["at"], note["at"]))
            stay.last = note["at"]
            match note["event"]:
                case "wrote":
                    stay.written.append(note["revision"])
                case "refused":
                    stay.refused += 1
                case "out":
                    stay.over = True
    return list(stays.values())


def judge_tokens(stays: list[Stay]) -> None:
    """Check that all tokens differ, and that no holder wrote after one with a greater token."""
    tokens = [stay.token for stay in stays]
    assert len(set(tokens)) == len(tokens)
    written = sorted((revision, stay.token) for stay in stays for revision in stay.written)
    for (revision, token), (later_revision, later_token) in itertools.pairwise(written):
        assert token <= later_token, f"{later_token} wrote at {later_revision}, after {token} had at {revision}"


def judge_times(stays: list[Stay]) -> None:
    """Check that no two holders overlap, for running processes with correct clocks."""
    in_order = sorted(stays, key=lambda stay: stay.came)
    for stay, later in itertools.pairwise(in_order):
        assert stay.last <= later.came, f"{later} came before {stay} had left"


async def holder(group: Group) -> str:
    """A process that holds the lock at the moment."""
    with trio.fail_after(30.0):
        while True:
            inside = {stay.pid for stay in read_stays(group.directory) if not stay.over}
            for node_id, process in group.running.items():
                if process.pid in inside:
                    return node_id
            await trio.sleep(0.01)


async def until_in(group: Group, pid: int, *, writes: int = 1) -> None:
    """Wait until this process has held the lock, and has written so often."""
    with trio.fail_after(30.0):
        while True:
            own = [stay for stay in read_stays(group.directory) if stay.pid == pid]
            if any(len(stay.written) >= writes and (writes == 1 or not stay.over) for stay in own):
                return
            await trio.sleep(0.02)


async def until_followed(group: Group) -> None:
    """Wait until others have held the lock and written."""
    newest = max(stay.token for stay in read_stays(group.directory))
    with trio.fail_after(30.0):
        while True:
            later = [stay for stay in read_stays(group.directory) if stay.token > newest and stay.written]
            if len(later) >= 3:
                return
            await trio.sleep(0.05)


def contend(group: Group, node_ids: str, recipe: str, *, careless: bool = False, tasks: int = 2) -> dict[str, int]:
    """Let these processes compete, and return the numbers of their answers."""
    return {
        node_id: group[node_id].post("hold_by_turns", recipe=recipe, tasks=tasks, ttl_s=TTL_S, careless=careless)
        for node_id in node_ids
    }


async def finish(group: Group, answers: dict[str, int]) -> list[Stay]:
    """Stop all processes, and return their records. Checks that each running process has held the lock."""
    for process in group.running.values():
        await until_in(group, process.pid)
    for process in group.running.values():
        await process.call("stop_holding")
    with trio.fail_after(30.0):
        for node_id, answer in answers.items():
            await group[node_id].answer(answer)
    stays = read_stays(group.directory)
    assert 1 == len(await group.digests())
    any_process = next(iter(group.running.values()))
    with trio.fail_after(30.0):  # the keys of a killed contender last as long as its leases
        while ["resource"] != [key for key in await any_process.call("items") if key[0] != "_"]:  # noqa: ASYNC110
            await trio.sleep(0.05)
    return stays


@pytest.mark.slow
@pytest.mark.parametrize(
    ("recipe", "rounds"),
    [
        ("lock", 1),
        pytest.param("lock", 12, marks=pytest.mark.long),
        pytest.param("election", 12, marks=pytest.mark.long),
    ],
)
async def test_holders_exclude_each_other_while_processes_are_killed(tmp_path: Path, recipe: str, rounds: int) -> None:
    """The cluster's leader and the holder are killed alternately. No two holders overlap, either in time or by their
    tokens.
    """
    chance = random.Random(7)
    async with running_processes(tmp_path, program="holder.py") as group:
        await group.leader()
        answers = contend(group, "abc", recipe)
        for number in range(rounds):
            await trio.sleep(chance.uniform(0.3, 0.8))
            victim = await (group.leader() if number % 2 else holder(group))
            await group.kill([victim])
            await until_followed(group)
            await group.start([victim])
            answers |= contend(group, victim, recipe)
        stays = await finish(group, answers)
    judge_tokens(stays)
    judge_times(stays)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("recipe", "rounds"),
    [
        ("election", 1),
        pytest.param("lock", 15, marks=pytest.mark.long),
        pytest.param("election", 15, marks=pytest.mark.long),
    ],
)
@pytest.mark.posix("pauses processes with SIGSTOP")
async def test_a_paused_holder_writes_nothing_after_it_resumes(tmp_path: Path, recipe: str, rounds: int) -> None:
    """The holder is paused until another process has held the lock. When it resumes, its writes are rejected."""
    async with running_processes(tmp_path, program="holder.py") as group:
        await group.leader()
        answers: dict[str, int] = {}
        for number in range(rounds):
            victim = "abc"[number % 3]
            process = group[victim]
            stuck = process.post("hold", recipe=recipe, ttl_s=TTL_S)
            await until_in(group, process.pid, writes=20)  # others of this process write less
            if not answers:
                answers = contend(group, "abc", recipe)
            process.signal(signal.SIGSTOP)
            await until_followed(group)
            process.signal(signal.SIGCONT)
            with trio.fail_after(30.0):
                await process.answer(stuck)
            assert 1 + number == sum(stay.refused for stay in read_stays(tmp_path))
        stays = await finish(group, answers)
    judge_tokens(stays)


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [1, pytest.param(3, marks=pytest.mark.long)])
async def test_a_lock_must_not_depend_on_callers_clocks(tmp_path: Path, rounds: int) -> None:
    """One clock is years ahead and runs twice as fast, and another is years behind and five times slower. The first
    process does not steal the lock from its holder. The second loses the lock without noticing, and its writes are
    rejected. If callers supplied the time, the fastest clock would expire every lock.
    """
    clocks = {"b": {"ahead_s": YEARS_S, "rate": 2.0}, "c": {"ahead_s": -YEARS_S, "rate": 0.2}}
    async with running_processes(tmp_path, program="holder.py", clocks=clocks) as group:
        for number in range(rounds):
            holding = group["a"].post("hold", recipe="lock", ttl_s=5 * TTL_S, seconds=TTL_S)
            await until_in(group, group["a"].pid, writes=2)
            [steady] = [stay for stay in read_stays(tmp_path) if not stay.over]
            slow = group["c"].post("hold", recipe="lock", ttl_s=TTL_S)
            fast = group["b"].post("hold", recipe="lock", ttl_s=TTL_S, seconds=0.5)
            with trio.fail_after(60.0):
                for node_id, answer in (("a", holding), ("b", fast), ("c", slow)):
                    await group[node_id].answer(answer)
            stays = read_stays(tmp_path)
            judge_tokens(stays)
            [steady] = [stay for stay in stays if stay.token == steady.token]
            assert 0 == steady.refused
            assert all(stay.came >= steady.last for stay in stays if stay.token > steady.token)
            assert 1 + number == sum(stay.refused for stay in stays if stay.pid == group["c"].pid)
