"""The files in examples/deploy: processes with exactly their commands and variables.

Each member has its own port of 127.0.0.1, to which its host names lead. The test replaces directories and the address
that a member binds.
"""

from __future__ import annotations

import configparser
import contextlib
import functools
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncGenerator, Callable
from pathlib import Path

import pytest
import trio
from machine import addresses

from replikv import Cluster
from replikv.demo.ports import HOST, free_ports

yaml = pytest.importorskip("yaml")

EXAMPLES = Path(__file__).parents[2] / "examples"
DEPLOY = EXAMPLES / "deploy"
MACHINE = Path(__file__).with_name("machine.py")
TIME_MAX_S = 90.0
"""The time limit for a busy machine. A test takes a few seconds."""
SECRET = "a secret of this test alone"

Started = tuple[list[str], dict[str, str]]
"""A command and its environment variables."""


# -- the processes of each file ----------------------------------------------------------------------------------------


def kubernetes(text: str, node: str) -> Started:
    """A pod of the StatefulSet, as the kubelet starts it."""
    stateful_set = next(part for part in yaml.safe_load_all(text) if part["kind"] == "StatefulSet")
    container = stateful_set["spec"]["template"]["spec"]["containers"][0]
    assert container["readinessProbe"]["exec"]["command"] == ["test", "-f", "/tmp/ready"]
    variables: dict[str, str] = {}
    for variable in container["env"]:
        match variable:
            case {"value": value}:
                value = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], value)
            case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                value = node
            case {"valueFrom": {"secretKeyRef": _}}:
                value = SECRET
        variables[variable["name"]] = value
    return container["command"], variables


def systemd(text: str, node: str) -> Started:
    """An instance of the template unit."""
    unit = configparser.ConfigParser(interpolation=None)
    unit.read_string(text)
    service = unit["Service"]
    assert "notify" == service["Type"]
    given = service["Environment"].replace("\\\n", " ").replace("%i", node).replace("%S", "/var/lib")
    variables = dict(assignment.split("=", 1) for assignment in shlex.split(given))
    return shlex.split(service["ExecStart"]), {**variables, "REPLIKV_SECRET": SECRET}


def compose(text: str, node: str) -> Started:
    """A service of the compose file."""
    service = yaml.safe_load(text)["services"][node]
    assert service["healthcheck"]["test"] == ["CMD", "test", "-f", "/tmp/ready"]
    return service["command"], {**service["environment"], "REPLIKV_SECRET": SECRET}


FILES: dict[str, tuple[Callable[[str, str], Started], list[str], str]] = {
    "statefulset.yaml": (kubernetes, ["service-0", "service-1", "service-2"], "{}.service"),
    "replikv@.service": (systemd, ["a", "b", "c"], "{}.example.org"),
    "compose.yaml": (compose, ["a", "b", "c"], "{}"),
}
"""File -> the function that reads it, the founding members, and their host names."""


# -- machines ----------------------------------------------------------------------------------------------------------


class Process:
    """A process that was started, and its output."""

    def __init__(self, process: trio.Process, told_ready: Callable[[], bool]) -> None:
        self._process = process
        self._told_ready = told_ready
        self._printed = ""

    async def prints(self, wanted: str) -> None:
        """Wait until it has printed this."""
        assert self._process.stdout is not None
        while wanted not in self._printed:
            received = await self._process.stdout.receive_some()
            assert received, f"it has ended without {wanted!r}, after {self._printed!r}"
            self._printed += received.decode()

    async def ready(self, greeting: str = "good day") -> None:
        """Wait until its supervisor knows that it is ready. It has read the greeting that was put before."""
        await self.prints("is ready")
        assert self._told_ready()
        assert f"serves, and says {greeting}" in self._printed

    async def removed(self) -> None:
        """Wait until it has noticed that it was removed. It is not ready any more, and waits for its end."""
        await self.prints("was removed")
        assert not self._told_ready()

    async def end(self) -> None:
        """End it as a supervisor does."""
        self._process.send_signal(signal.SIGTERM)
        await self.prints("has stopped")
        assert 0 == await self._process.wait()


class Machines(trio.abc.HostnameResolver):
    """The members, each with its own port, and the host names that the file uses for them."""

    def __init__(self, file: str, directory: Path, nursery: trio.Nursery, stack: contextlib.ExitStack) -> None:
        self.text = (DEPLOY / file).read_text("utf-8")
        self.read, self.nodes, self._name = FILES[file]
        self._directory = directory
        self._hosts = directory / "hosts"
        self._nursery = nursery
        self._stack = stack
        self._ports: dict[str, int] = {}
        self.place(self.nodes)

    def place(self, nodes: list[str]) -> None:
        """Give these members ports."""
        self._ports.update(zip(nodes, free_ports(len(nodes)), strict=True))
        lines = [f"{port} {self._name.format(node)} service" for node, port in self._ports.items()]
        self._hosts.write_text("\n".join(lines), "utf-8")

    def empty(self, node: str) -> None:
        """Delete the disk of this member."""
        shutil.rmtree(self._directory / node)

    async def start(self, node: str) -> Process:
        """Start the process of this member with what the file says."""
        command, variables = self.read(self.text, node)
        assert ["python", "service.py"] == [Path(word).name for word in command]
        directory = self._directory / node
        directory.mkdir(exist_ok=True)
        for name, value in variables.items():
            local = value.replace("0.0.0.0:7001", f"{HOST}:{self._ports[node]}")
            variables[name] = str(directory / local[1:]) if local.startswith("/") else local
        if "READY_FILE" in variables:
            ready_file = Path(variables["READY_FILE"])
            ready_file.parent.mkdir(exist_ok=True)
            told_ready = ready_file.exists
        else:
            supervisor = self._stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
            supervisor.setblocking(False)
            supervisor.bind("")  # Linux draws a name in the abstract namespace
            variables["NOTIFY_SOCKET"] = "@" + supervisor.getsockname()[1:].decode()

            def told_ready() -> bool:
                return b"READY=1" == supervisor.recv(100)

        run = functools.partial(
            trio.run_process,
            [sys.executable, "-W", "error", MACHINE, self._hosts, EXAMPLES / "service.py"],
            env={**os.environ, **variables},
            stdout=subprocess.PIPE,
            check=False,
        )
        return Process(await self._nursery.start(run), told_ready)

    async def start_all(self) -> dict[str, Process]:
        return {node: await self.start(node) for node in self.nodes}

    @contextlib.asynccontextmanager
    async def operator(self) -> AsyncGenerator[Cluster]:
        """A cluster object that puts values and removes members."""
        address = f"{HOST}:{free_ports(1)[0]}"
        members = [f"{HOST}:{self._ports[node]}" for node in self.nodes]
        trio.socket.set_custom_hostname_resolver(self)
        async with Cluster("operator", address=address, join=members, learner=True, secret=SECRET) as cluster:
            yield cluster

    async def getaddrinfo(self, host, port, family=0, type=0, proto=0, flags=0):  # noqa: A002
        found = addresses(self._hosts, host.decode() if isinstance(host, bytes) else host, port)
        return [one for address in found for one in socket.getaddrinfo(*address, family, type, proto, flags)]

    async def getnameinfo(self, sockaddr, flags):
        raise NotImplementedError


@contextlib.asynccontextmanager
async def machines_of(file: str, directory: Path) -> AsyncGenerator[Machines]:
    """The members of a file. All processes are killed at the end."""
    with trio.fail_after(TIME_MAX_S), contextlib.ExitStack() as stack:
        async with trio.open_nursery() as nursery:
            yield Machines(file, directory, nursery, stack)
            nursery.cancel_scope.cancel()


# -- the tests ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("file", FILES)
async def test_a_file_founds_a_cluster(file: str, tmp_path: Path) -> None:
    """The supervisor of each member learns when the member is ready."""
    async with machines_of(file, tmp_path) as machines:
        processes = await machines.start_all()
        for process in processes.values():
            await process.ready("hello")


@pytest.mark.slow
async def test_members_join_by_the_same_file(tmp_path: Path) -> None:
    """New members of a longer list, a member that has lost its disk, and a removed one. The file also scales down to
    one member and up again.
    """
    async with machines_of("statefulset.yaml", tmp_path) as machines:
        whole = machines.text
        first, emptied, removed = machines.nodes
        members = machines.read(whole, first)[1]["MEMBERS"]
        machines.text = whole.replace(members, members.split(",")[0])
        process = await machines.start(first)
        await process.ready("hello")
        async with machines.operator() as operator:
            await operator.store.put("config/greeting", "good day")
            await process.end()
            machines.text = whole
            processes = await machines.start_all()
            for process in processes.values():
                await process.ready()

            await processes[emptied].end()
            machines.empty(emptied)
            processes[emptied] = await machines.start(emptied)
            await processes[emptied].ready()

            await operator.remove_member(removed)
            await processes[removed].removed()
            await processes[removed].end()
            processes[removed] = await machines.start(removed)
            await processes[removed].ready()

            await operator.change_members(remove=[emptied, removed])
            for node in (emptied, removed):
                await processes[node].removed()
                await processes[node].end()
            await operator.store.put("config/greeting", "good evening")
            for node in (emptied, removed):
                processes[node] = await machines.start(node)
            for node in (emptied, removed):
                await processes[node].ready("good evening")
