"""The nodes of a chaos run. Each has at most one process, which can be started, paused, killed and replaced."""

import contextlib
import json
import os
import random
import signal
import socket
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Literal

import trio

from replikv.testing.chaos.disks import Disk
from replikv.testing.chaos.network import Network
from replikv.testing.chaos.options import Options
from replikv.testing.proxy import reserve_port
from replikv.transport.tls_files import without_tls_variables

__all__ = ["CommandError", "Node", "Nodes"]

SECRET: Final = "a secret for tests only"  # noqa: S105

SETTINGS: Final[Mapping[str, Any]] = {
    "heartbeat_interval_s": 0.1,
    "election_timeout_s": 0.8,
    "request_timeout_s": 4.0,
    "connect_timeout_s": 1.5,
    "reconnect_delay_max_s": 0.4,
    "voter_replace_after_s": 5.0,
    "wal_segment_bytes": 32 * 1024,
    "snapshot_log_bytes": 256 * 1024,
    "snapshot_log_entries": 400,
    "trailing_entries": 100,
    "trailing_bytes": 64 * 1024,
    "snapshot_chunk_bytes": 4 * 1024,
    "snapshot_resume_s": 5.0,
    "watch_progress_interval_s": 0.5,
}
"""The settings for the nodes. The timeouts are long enough for busy hosts, and the size limits are small so that nodes
often start new log segments and transfer snapshots."""

SIZES: Final[Sequence[Mapping[str, int]]] = (
    {},
    {
        "value_bytes_max": 2 * 1024,
        "key_bytes_max": 512,
        "command_bytes_max": 8 * 1024,
        "entry_bytes_max": 16 * 1024,
        "message_bytes_max": 16 * 1024,
        "frame_bytes_max": 128 * 1024,
    },
    {
        "value_bytes_max": 4 << 20,
        "command_bytes_max": 8 << 20,
        "entry_bytes_max": 16 << 20,
        "frame_bytes_max": 32 << 20,
    },
)
"""Size limits, picked at random on each process start to test that members with different limits interoperate."""

TTL_S: Final = 3.0
"""The TTL of locks and leases. It is long enough to survive a leader change, but some network partitions outlast it."""

EXIT_TIMEOUT_S: Final = 30.0
"""The timeout for a graceful shutdown, which normally takes a second but can take 30 s on an overloaded host."""

type State = Literal["absent", "joining", "running", "stopped", "down"]


class CommandError(Exception):
    """A command failed. The arguments are the error's name and message. The name is "ended" if the process exited."""


class Node:
    """A cluster node, which consists of an address, a disk, and usually a running process."""

    def __init__(self, node_id: str, listen: str, disk: Disk) -> None:
        self.node_id = node_id
        self.listen = listen
        self.disk = disk
        self.state: State = "absent"
        """The node's state. "joining" means that its process is running but is not yet a member, "stopped" that it is
        paused by SIGSTOP, and "down" that it has a disk but no process."""
        self.via: list[str] = []
        """The members through which the node joined. Empty for the initial members."""
        self.moved = False
        """Whether the node's address has changed since it became a member."""
        self.starts = 0
        self.leaving = False
        """Whether the node's removal was requested. If so, its process may exit with RemovedError."""
        self.was_full = False
        """Whether the disk has been full at any point since the process started. Startup needs free space."""
        self.process: subprocess.Popen[bytes] | None = None
        self.ended = trio.Event()
        self._answers: dict[int, dict[str, Any]] = {}
        self.callers = trio.lowlevel.ParkingLot()
        """The tasks that are waiting for a response."""
        self._commands = 0

    @property
    def is_running(self) -> bool:
        """Whether the node's process is running and considers itself a member."""
        return self.state == "running"

    async def call(self, do: str, **arguments: object) -> Any:
        """Send a command to the process and return the result. Raise CommandError if the command fails."""
        ended = self.ended
        if self.process is None or self.process.stdin is None or self.process.stdin.closed:
            raise CommandError("ended", f"{self.node_id} is not running")
        self._commands += 1
        number = self._commands
        with contextlib.suppress(BrokenPipeError):  # this never blocks, because the line fits in the pipe buffer
            self.process.stdin.write(json.dumps({"id": number, "do": do, **arguments}).encode() + b"\n")
            self.process.stdin.flush()
        while number not in self._answers:
            if ended.is_set():
                raise CommandError("ended", f"{self.node_id} has exited")
            await self.callers.park()
        answer = self._answers.pop(number)
        if "error" in answer:
            raise CommandError(answer["error"], answer["text"])
        return answer["result"]

    def attach(self, process: subprocess.Popen[bytes]) -> None:
        """Attach a newly started process to this node."""
        self.process = process
        self.ended = trio.Event()
        self._answers.clear()

    def on_response(self, message: dict[str, Any]) -> None:
        """Store a response from the process."""
        self._answers[message["id"]] = message
        self.callers.unpark_all()


class Nodes:
    """All nodes of a chaos run, and the network between them."""

    def __init__(self, options: Options, lease_reads: bool) -> None:
        self._options = options
        self._settings = {**SETTINGS, "voters_max": options.peers, "lease_reads": lease_reads}
        self._ports = [reserve_port() for _ in range(options.peers + options.spares)]
        names = [f"n{number}" for number in range(1, len(self._ports) + 1)]
        listening = {name: _address(port) for name, port in zip(names, self._ports, strict=True)}
        self.network = Network(listening)
        self.nodes = {
            name: Node(name, listening[name], Disk(options.directory / "disks" / name, mount=options.mount))
            for name in names
        }
        self.first = names[: options.peers]
        self.failures: list[str] = []
        """Descriptions of unexpected process exits."""
        self.ends: list[dict[str, str]] = []
        """The exit reasons that processes have reported, with one entry per exit."""
        self._nursery: trio.Nursery | None = None
        self._changed = trio.lowlevel.ParkingLot()

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Run the network until cancelled, then kill all processes and remove all disks."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                await nursery.start(self.network.run)
                task_status.started()
        finally:
            for node in self.nodes.values():
                if node.process is not None:
                    node.process.kill()
                    node.process.wait()
                    _close(node.process)
                node.disk.close()
            for port in self._ports:
                port.close()

    def of(self, *states: State) -> list[Node]:
        """Return the nodes in one of these states."""
        return [node for node in self.nodes.values() if node.state in states]

    async def changed(self) -> None:
        """Wait until any node changes state."""
        await self._changed.park()

    def _set(self, node: Node, state: State) -> None:
        node.state = state
        self._changed.unpark_all()

    # -- processes -----------------------------------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection  # otherwise Ctrl-C could leak a process that was started but not yet recorded
    async def start(self, node: Node, *, via: Iterable[str] = ()) -> None:
        """Start a node's process. A new node joins through the members in ``via``; initial members can omit it."""
        options = self._options
        if node.state == "absent":
            node.via = list(via)
            node.leaving = False
            node.moved = False
        address = self.network.address
        arguments: dict[str, Any] = {
            "node_id": node.node_id,
            "members": None if node.via or node.moved else {name: address(name) for name in self.first},
            "join": [] if node.moved else [address(member) for member in node.via],
            "address": address(node.node_id) if node.via or node.moved else None,
            "listen": node.listen,
            "data_dir": str(node.disk.data_dir),
        }
        rng = random.Random(f"{options.seed}/{node.node_id}/{node.starts}")  # noqa: S311
        load = {"clients": options.clients, "keys": options.keys, "pause_s": options.pause_s, "ttl_s": TTL_S}
        arguments |= {
            "routes": self.network.routes(node.node_id),
            "secret": SECRET,
            "settings": {**self._settings, **rng.choice(SIZES)},
            "directory": str(options.directory),
            "start": node.starts,
            "full": None if node.disk.mounted else str(node.disk.flag),
            "hangs": str(node.disk.hangs),
            "load": {**load, "seed": options.seed},
        }
        node.starts += 1
        node.was_full = node.disk.flag.exists()
        with (options.directory / f"{node.node_id}.log").open("ab") as log:
            process = subprocess.Popen(  # noqa: ASYNC220, S603
                [sys.executable, "-m", "replikv.testing.chaos.member", json.dumps(arguments)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=without_tls_variables(os.environ),
                process_group=0,  # only the parent receives Ctrl-C; see also member.py
            )
        node.attach(process)
        self._set(node, "joining")
        assert self._nursery is not None
        self._nursery.start_soon(self._listen, node, process)

    async def move(self, node: Node) -> None:
        """Kill a member and restart it with a new address and copies of its files, as if on another host."""
        await self.kill(node)
        if node.state != "down":
            return  # the process already exited for another reason
        if node.disk.change():
            node.moved = True
            self.network.move(node.node_id)
        await self.start(node)

    async def kill(self, node: Node) -> None:
        """Kill the process with SIGKILL and wait for it to exit."""
        if node.process is not None and node.state in ("joining", "running", "stopped"):
            self._set(node, "down")
            node.process.kill()
            await node.ended.wait()

    def stop(self, node: Node) -> None:
        """Pause the process with SIGSTOP."""
        assert node.process is not None
        self._set(node, "stopped")
        node.process.send_signal(signal.SIGSTOP)  # type: ignore[attr-defined, unused-ignore]

    def resume(self, node: Node) -> None:
        """Resume a paused process with SIGCONT."""
        if node.state == "stopped" and node.process is not None:
            node.process.send_signal(signal.SIGCONT)  # type: ignore[attr-defined, unused-ignore]
            self._set(node, "running")

    async def shut_down(self, node: Node) -> str | None:
        """Shut the process down gracefully, or kill it after a timeout. Return an error message, or None on success."""
        assert node.process is not None
        assert node.process.stdin is not None
        self._set(node, "down")
        node.process.stdin.close()
        with trio.move_on_after(EXIT_TIMEOUT_S):
            await node.ended.wait()
        if not node.ended.is_set():
            node.process.kill()
            node.process.wait()
            return f"{node.node_id} did not exit within {EXIT_TIMEOUT_S:g} s of the shutdown request"
        code = node.process.wait()
        return f"{node.node_id} exited with code {code}" if code else None

    async def _listen(self, node: Node, process: subprocess.Popen[bytes]) -> None:
        """Read a process's messages until it exits, then check whether the exit was expected."""
        ended = node.ended
        last_message: dict[str, Any] = {}
        buffer = b""
        assert process.stdout is not None
        async with trio.lowlevel.FdStream(os.dup(process.stdout.fileno())) as stdout:  # type: ignore[attr-defined, unused-ignore]
            async for data in stdout:
                *lines, buffer = (buffer + data).split(b"\n")
                for line in lines:
                    message = json.loads(line)
                    if "ready" in message:
                        if node.state == "joining":
                            self._set(node, "running")
                    elif "ended" in message:
                        last_message = message
                    else:
                        node.on_response(message)
        code = process.wait()  # stdout is closed only when the process exits
        _close(process)
        ended.set()
        node.callers.unpark_all()
        if process is node.process:
            self._check_exit(node, code, last_message)

    def _check_exit(self, node: Node, code: int, last_message: dict[str, Any]) -> None:
        reason = last_message.get("ended")
        if reason is not None:
            self.ends.append({"node": node.node_id, "ended": reason, "text": last_message["text"]})
        if reason is None and node.state == "down" and code in (0, -signal.SIGKILL):  # type: ignore[attr-defined, unused-ignore]
            return  # the exit was requested
        if reason == "RemovedError" and node.leaving:
            node.disk.wipe()
            self._set(node, "absent")
        elif reason == "StorageFullError" and node.was_full and node.state in ("joining", "down"):
            self._set(node, "down")
            assert self._nursery is not None
            self._nursery.start_soon(self._restart_when_space_frees, node)
        else:
            self.failures.append(
                f"{node.node_id} exited with code {code}: {reason or 'no reason given'} {last_message.get('text', '')}"
            )
            self._set(node, "down")

    async def _restart_when_space_frees(self, node: Node) -> None:
        """Restart the process once its disk has free space, unless it is already running."""
        await node.disk.wait_for_space()
        if node.state == "down":
            await self.start(node)


def _close(process: subprocess.Popen[bytes]) -> None:
    for stream in (process.stdin, process.stdout):
        assert stream is not None
        with contextlib.suppress(BrokenPipeError):
            stream.close()


def _address(port: socket.socket) -> str:
    host, number = port.getsockname()
    return f"{host}:{number}"
