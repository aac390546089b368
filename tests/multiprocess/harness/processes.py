"""Peers in their own processes, with TCP and disks, which a test can kill, stop and start again."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import trio
from programs.pipes import read_lines
from programs.workload import read_histories
from support.polling import until

from harness import BUFFERED, PROGRAMS_DIR
from replikv.demo.ports import HOST, free_ports
from replikv.offline.restore import restore
from replikv.testing.linearizability import Operation, check, check_revisions

SETTLED_S = 60.0
"""Within this time, on a busy machine, peers that can reach each other have a leader and the same state."""
CHECKED_S = 120.0
"""The checker needs a second for a history of 20,000 operations."""


class CommandError(Exception):
    """The error of a child's command. The first argument is its name."""


class Process:
    """One peer."""

    def __init__(self, arguments: Mapping[str, object], errors: Path, program: str = "child.py") -> None:
        with errors.open("ab") as stderr:
            self._process = subprocess.Popen(
                [sys.executable, str(PROGRAMS_DIR / program), json.dumps(arguments)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                env=os.environ | BUFFERED,
            )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._stdout = self._process.stdout.fileno()
        self._stdin = self._process.stdin
        self.pid = self._process.pid
        self._answers: dict[int, dict[str, Any]] = {}
        self._answered = trio.Event()
        self._commands = 0
        self._errors = errors
        self.ready = trio.Event()
        self.ended = trio.Event()
        self.removed: str | None = None
        """What it said when it was removed from the cluster."""

    async def listen(self, acknowledged: dict[str, int]) -> None:
        """Read the output of the child until it ends. Its acknowledgements are added to ``acknowledged``."""
        try:
            await read_lines(self._stdout, lambda line: self._take(json.loads(line), acknowledged))
        finally:
            self.ended.set()
            self.ready.set()
            self._answered.set()

    def _take(self, message: dict[str, Any], acknowledged: dict[str, int]) -> None:
        if "acknowledged" in message:
            acknowledged.update(message["acknowledged"])
        elif "ready" in message:
            self.ready.set()
        elif "removed" in message:
            self.removed = message["removed"]
        else:
            self._answers[message["id"]] = message
            self._answered.set()
            self._answered = trio.Event()

    def post(self, do: str, **arguments: object) -> int:
        """Send a command, and return the number of its answer."""
        self._commands += 1
        self._stdin.write(json.dumps({"id": self._commands, "do": do, **arguments}).encode() + b"\n")
        self._stdin.flush()
        return self._commands

    async def answer(self, number: int) -> Any:
        """Wait for the answer to a command. Raises CommandError."""
        while number not in self._answers:
            if self.ended.is_set():
                raise CommandError("ended", self.said())
            await self._answered.wait()
        answer = self._answers.pop(number)
        if "error" in answer:
            raise CommandError(answer["error"], answer["text"])
        return answer["result"]

    async def call(self, do: str, **arguments: object) -> Any:
        """Send a command and wait for its answer."""
        return await self.answer(self.post(do, **arguments))

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to this process only."""
        self._process.send_signal(number)

    def kill(self) -> None:
        """Kill the process without waiting for it to exit."""
        self._process.kill()

    def leave(self) -> None:
        """Let the process leave its block and end."""
        self._stdin.close()

    def said(self) -> str:
        """The end of its output on standard error."""
        return self._errors.read_text()[-4000:]

    def end(self) -> None:
        """Kill the process if it runs, and wait for its end."""
        self._process.kill()
        self._process.wait()
        for stream in (self._process.stdin, self._process.stdout):
            assert stream is not None
            with contextlib.suppress(OSError):  # a broken pipe, which Windows reports as EINVAL
                stream.close()


class Group:
    """Peers by node id, some of them running, and the acknowledgements of their clients."""

    def __init__(
        self,
        directory: Path,
        nursery: trio.Nursery,
        members: str,
        durable: bool,
        settings: dict[str, float],
        program: str = "child.py",
        clocks: Mapping[str, Mapping[str, float]] | None = None,
    ) -> None:
        self.directory = directory
        self.members = free_addresses(members)
        """The first members."""
        self.addresses = dict(self.members)
        self.running: dict[str, Process] = {}
        self.acknowledged: dict[str, int] = {}
        self.measured = False
        """Whether who is started from now on measures its pauses from its first breath, without being told."""
        self._nursery = nursery
        self._durable = durable
        self._settings = settings
        self.election_timeout_s = settings["election_timeout_s"]
        self._program = program
        # Node id -> the error of its clock.
        self._clocks = clocks or {}
        # The numbers of the answers that peers with clients will send.
        self._working: list[tuple[Process, int]] = []
        # Node id -> its arguments, for each start.
        self._arguments: dict[str, dict[str, object]] = {}

    def __getitem__(self, node_id: str) -> Process:
        return self.running[node_id]

    # -- coming and going ----------------------------------------------------------------------------------------------

    async def start(self, node_ids: Iterable[str]) -> None:
        """Start these peers with their first arguments, and wait until they listen."""
        node_ids = list(node_ids)
        for node_id in node_ids:
            arguments = self._arguments.setdefault(node_id, {"node_id": node_id, "members": self.members})
            if self._durable:
                arguments.setdefault("data_dir", str(self.directory / node_id))
            history = str(self.directory / f"{node_id}.history")
            given = {**arguments, "settings": self._settings, "history": history, "measured": self.measured}
            if node_id in self._clocks:
                given["clock"] = dict(self._clocks[node_id])
            process = Process(given, self.directory / f"{node_id}.log", self._program)
            self.running[node_id] = process
            self._nursery.start_soon(process.listen, self.acknowledged)
        for node_id in node_ids:
            await self.running[node_id].ready.wait()
            assert not self.running[node_id].ended.is_set(), self.running[node_id].said()

    async def join(self, node_ids: Iterable[str], *, via: Iterable[str], learner: bool = False) -> None:
        """Start new peers that join by these members, and return when they are members."""
        node_ids = list(node_ids)
        for node_id, address in free_addresses(node_ids).items():
            self.addresses[node_id] = address
            self._arguments[node_id] = {
                "node_id": node_id,
                "address": address,
                "join": [self.addresses[member] for member in via],
                "learner": learner,
            }
        await self.start(node_ids)

    async def restore(self, backup: Path, node_ids: Iterable[str]) -> None:
        """Restore a backup for these peers, and start them."""
        node_ids = list(node_ids)
        self.members = self.addresses = free_addresses(node_ids)
        for node_id in node_ids:
            directory = self.directory / node_id
            await trio.to_thread.run_sync(partial(restore, backup, directory, node_id, members=self.members))
            self._arguments[node_id] = {"data_dir": str(directory)}
        await self.start(node_ids)

    async def move(self, node_id: str) -> None:
        """Start a stopped peer with a copy of its directory at another address, as on another machine."""
        directory = Path(str(self._arguments[node_id]["data_dir"]))
        moved = directory.with_name(directory.name + "-moved")
        ignored = shutil.ignore_patterns("*.sock")  # copytree cannot copy the socket of a killed peer
        await trio.to_thread.run_sync(partial(shutil.copytree, directory, moved, ignore=ignored))
        await trio.to_thread.run_sync(shutil.rmtree, directory)
        self.addresses |= free_addresses([node_id])
        self._arguments[node_id] = {"data_dir": str(moved), "address": self.addresses[node_id]}
        await self.start([node_id])

    async def kill(self, node_ids: Iterable[str]) -> None:
        """``kill -9`` for all of them at once. Returns when all of their output was read."""
        killed = [self.running.pop(node_id) for node_id in list(node_ids)]
        for process in killed:
            process.kill()
        for process in killed:
            await process.ended.wait()
            process.end()

    async def shut_down(self, node_id: str) -> None:
        """Let the process leave its block, and wait for its end."""
        process = self.running.pop(node_id)
        process.leave()
        await self._wait_ended(process)

    async def forget(self, node_id: str) -> None:
        """Wait until a removed peer has ended for that reason, and delete its directory."""
        process = self.running.pop(node_id)
        await self._wait_ended(process)
        assert process.removed is not None, process.said()
        if self._durable:
            shutil.rmtree(str(self._arguments.pop(node_id)["data_dir"]))

    @staticmethod
    async def _wait_ended(process: Process) -> None:
        try:
            with trio.fail_after(SETTLED_S):
                await process.ended.wait()
        finally:
            process.end()

    # -- status --------------------------------------------------------------------------------------------------------

    async def leader(self, *, among: Iterable[str] | None = None) -> str:
        """Wait until all running peers agree on a leader, which must be one of the given ones, and return it."""
        with trio.fail_after(SETTLED_S):
            while True:
                ids = list(self.running if among is None else among)
                told = {(await self.running[node_id].call("status"))["leader"] for node_id in ids}
                leader = told.pop()
                if not told and leader in ids:
                    return str(leader)
                await trio.sleep(0.05)

    async def wait_status(self, name: str, wanted: Callable[[Any], bool]) -> None:
        """Wait until all running peers report the expected ``name`` in their status."""
        told: object = None
        with trio.move_on_after(SETTLED_S):
            while True:
                for process in self.running.values():
                    told = (await process.call("status"))[name]
                    if not wanted(told):
                        break
                else:
                    return
                await trio.sleep(0.05)
        raise AssertionError(f"the {name} are {told}")

    async def wait_acknowledged(self, prefix: str, clients: int) -> None:
        """Wait until each client of the load with this prefix has had a further write acknowledged."""
        before = dict(self.acknowledged)
        keys = {f"{prefix}/{client}" for client in range(clients)}
        # A client appends "+" to its key after a timeout.
        await until(lambda: keys <= {key.rstrip("+") for key, _ in self.acknowledged.items() - before.items()})

    async def wait_roles(self, voters: Iterable[str], learners: Iterable[str] = ()) -> None:
        """Wait until all running peers know exactly these members."""
        members = dict.fromkeys(voters, "voter") | dict.fromkeys(learners, "learner")
        await self.wait_status("members", lambda told: told == members)

    async def wait_voters(self, count: int, *, without: Collection[str]) -> None:
        """Wait until all running peers know so many voters, and some given ones are not members."""

        def wanted(members: dict[str, str]) -> bool:
            voters = {node_id for node_id, role in members.items() if role == "voter"}
            return len(voters) == count and voters.isdisjoint(without)

        await self.wait_status("members", wanted)

    async def wait_addresses(self) -> None:
        """Wait until all running peers know the addresses of each other."""
        addresses = {node_id: self.addresses[node_id] for node_id in self.running}
        await self.wait_status("addresses", lambda told: told == addresses)

    async def digests(self, do: str = "digest") -> set[str | int]:
        """The digests of all replicas, after they have applied the same number of commands."""
        with trio.fail_after(SETTLED_S):
            while True:
                digests = [await process.call(do) for process in self.running.values()]
                if len({position for position, _ in digests}) == 1:
                    return {digest for _, digest in digests}
                await trio.sleep(0.05)

    # -- their clients -------------------------------------------------------------------------------------------------

    def work(
        self, node_ids: Iterable[str], *, keys: int, clients: int = 3, pause_s: float = 0.02, only: str | None = None
    ) -> None:
        """Start clients of these peers that share keys, see workload.py."""
        for node_id in node_ids:
            process = self.running[node_id]
            number = process.post("workload", clients=clients, keys=keys, pause_s=pause_s, only=only)
            self._working.append((process, number))

    async def finish_work(self, *, keys: int) -> list[Operation]:
        """Stop all clients, read all keys from each peer, and return the history. Checks that it is linearizable, and
        that all operations of running processes have succeeded."""
        living = set(self.running.values())
        for process in living:
            await process.call("stop_workload")
        for process, number in self._working:
            if process in living:
                await process.answer(number)
        for process in living:
            await process.call("read_all", keys=keys)
        history = read_histories(self.directory.glob("*.history"))
        names = {f"{node_id}/{process.pid}" for node_id, process in self.running.items()}
        failed = [operation for operation in history if operation.status != "ok"]
        assert [] == [operation for operation in failed if str(operation.client).rpartition("/")[0] in names]
        for judge in (check, check_revisions):
            verdict = await trio.to_thread.run_sync(partial(judge, history, timeout_s=CHECKED_S))
            assert verdict.outcome == "ok", verdict
        return history


async def check_pauses(group: Group, leader: str, term: int, *, own_max_s: float) -> None:
    """Check that no process has blocked its own event loop for longer, and that there was no election. If other
    processes of a busy machine delayed a peer for half an election timeout, an election is allowed."""
    pauses = {node_id: await process.call("pauses") for node_id, process in group.running.items()}
    assert max(pause["own_s"] for pause in pauses.values()) <= own_max_s, pauses
    if max(pause["wall_s"] for pause in pauses.values()) < group.election_timeout_s / 2:
        assert (leader, term) == (await group.leader(), (await group[leader].call("status"))["term"])


@contextlib.asynccontextmanager
async def running_processes(
    directory: Path,
    members: str = "abc",
    *,
    durable: bool = True,
    settings: Mapping[str, float] | None = None,
    program: str = "child.py",
    clocks: Mapping[str, Mapping[str, float]] | None = None,
) -> AsyncIterator[Group]:
    """Start the first members. All running processes are killed at the end."""
    async with trio.open_nursery() as nursery:
        times = {"heartbeat_interval_s": 0.05, "election_timeout_s": 0.5}
        group = Group(directory, nursery, members, durable, {**times, **(settings or {})}, program, clocks)
        try:
            await group.start(members)
            yield group
        finally:
            for process in group.running.values():
                process.end()
        nursery.cancel_scope.cancel()


def free_addresses(node_ids: Iterable[str]) -> dict[str, str]:
    """Free addresses of this machine."""
    node_ids = list(node_ids)
    return dict(zip(node_ids, (f"{HOST}:{port}" for port in free_ports(len(node_ids))), strict=True))
