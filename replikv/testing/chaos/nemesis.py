"""Fault injection for chaos runs. Four fault categories run independently, so that all kinds of faults overlap.

- Network: partitions, one-way failures, bridges, an isolated leader and flapping links; latency, low bandwidth and
  stalls; and reset, refused and half-open connections.
- Processes: ``kill -9`` of one process, the leader, several or all of them, and SIGSTOP followed by SIGCONT.
- Disks: full disks and blocked writes, for a few seconds each.
- Members: leadership transfers, snapshots, and nodes that join, are removed, are replaced, or return with an empty disk
  or a new address.

Each category has its own random number generator, seeded from the run's seed and the category name. The generator picks
the next fault, its duration and the pause that follows. Which nodes are affected also depends on which nodes are
running and which is the leader at the time.
"""

import collections
import contextlib
import itertools
import random
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from replikv.testing.chaos.nodes import CommandError, Node, Nodes
from replikv.testing.chaos.options import Options
from replikv.testing.chaos.records import JsonLinesFile
from replikv.testing.proxy import Faults

__all__ = ["FAULTS", "Nemesis"]

FAULTS: Final = {
    "network": (
        "partition",
        "one way",
        "bridge",
        "isolated leader",
        "flapping",
        "delay",
        "bandwidth",
        "stall",
        "resets",
        "refusal",
        "half-open",
    ),
    "processes": ("kill", "kill the leader", "kill several", "stop", "stop the leader"),
    "disks": ("full disk", "hanging disk"),
    "members": ("transfer", "join", "remove", "replace", "move", "snapshot"),
}
"""Maps each category to its faults."""

_COMMAND_TIMEOUT_S: Final = 5.0
"""How long to wait for a response. A process that is paused or killed in the meantime does not respond."""
_JOIN_TIMEOUT_S: Final = 15.0
"""How long to wait for a joining node to become a member before starting the next membership change."""


class Nemesis:
    """Injects faults. If it is cancelled while a fault is active, the caller must clear that fault."""

    def __init__(self, nodes: Nodes, options: Options, lines: JsonLinesFile) -> None:
        self._nodes = nodes
        self._peers = options.peers
        self._pause_factor = options.rest
        self._lines = lines
        self._seed = options.seed
        self.counts: collections.Counter[str] = collections.Counter()
        """Maps each fault to the number of times it was injected."""

    async def run(self) -> None:
        """Inject faults until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_category, "network", self._network, 0.3, 2.0)
            nursery.start_soon(self._run_category, "processes", self._process, 0.5, 4.0)
            nursery.start_soon(self._run_category, "disks", self._disk, 1.0, 8.0)
            nursery.start_soon(self._run_category, "members", self._member, 0.5, 4.0)

    async def _run_category(
        self, category: str, inject_fault: Callable[[str, random.Random], Awaitable[None]], min_s: float, max_s: float
    ) -> None:
        rng = random.Random(f"{self._seed}/{category}")  # noqa: S311
        drawn = rng.choice((1.0, 2.0, 3.0))
        rest = drawn if self._pause_factor is None else self._pause_factor
        order: list[str] = []
        while True:
            await trio.sleep(rng.uniform(min_s, max_s) * rest)
            if not order:  # use every fault once before repeating any, so that even a short run covers most of them
                order = rng.sample(FAULTS[category], len(FAULTS[category]))
            # Give each fault its own generator, so that its random choices do not affect later faults.
            await inject_fault(order.pop(), random.Random(rng.random()))  # noqa: S311

    def _record(self, fault: str, **fields: Any) -> None:
        self.counts[fault] += 1
        self._lines.write({"at": time.monotonic(), "fault": fault, **fields})

    # -- the network ---------------------------------------------------------------------------------------------------

    async def _network(self, fault: str, rng: random.Random) -> None:
        nodes = self._nodes
        network = nodes.network
        names = [node.node_id for node in nodes.of("running", "stopped", "joining")]
        if len(names) < (3 if fault == "bridge" else 2):
            return
        rng.shuffle(names)
        half = rng.randrange(1, len(names))
        pairs = list(itertools.permutations(names, 2))
        some = rng.sample(pairs, rng.randrange(1, len(pairs) + 1))
        leader = await self._leader()
        for_s = rng.uniform(0.5, 4.0)
        fields: dict[str, Any] = {"for_s": round(for_s, 3)}
        match fault:
            case "partition":
                network.partition(names[:half], names[half:])
                fields |= {"between": [names[:half], names[half:]]}
            case "one way":
                some = [(names[0], other) for other in names[1:]] if rng.random() < 0.5 else some
                network.inject(some, Faults(drop=True))
                fields |= {"from": some}
            case "bridge":
                middle = names.pop()
                half = len(names) // 2
                network.partition(names[:half], names[half:])
                fields |= {"between": [names[:half], names[half:]], "bridge": middle}
            case "isolated leader":
                victim = leader.node_id if leader is not None else names[0]
                network.partition([victim], [name for name in names if name != victim])
                fields |= {"node": victim}
            case "flapping":
                victim = leader.node_id if leader is not None and rng.random() < 0.5 else names[0]
                fields |= {"node": victim}
                self._record(fault, **fields)
                await self._flap(victim, [name for name in names if name != victim], for_s, rng)
                return
            case "delay":
                faults = Faults(delay_s=rng.choice((0.005, 0.03, 0.1, 0.4)))
                network.inject(some, faults)
                fields |= {"pairs": some, "delay_s": faults.delay_s}
            case "bandwidth":
                faults = Faults(bytes_per_s=rng.choice((5_000, 20_000, 100_000)))
                network.inject(some, faults)
                fields |= {"pairs": some, "bytes_per_s": faults.bytes_per_s}
            case "stall":
                network.inject(some, Faults(stall=True))
                fields |= {"pairs": some}
            case "resets":
                fields |= {"pairs": some, "connections": network.reset(some)}
                for_s = 0.0
            case "refusal":
                network.welcome(some, "refuse")
                fields |= {"pairs": some}
            case _:
                network.welcome(some, "hold")
                fields |= {"pairs": some}
        self._record(fault, **fields)
        await trio.sleep(for_s)
        network.heal()

    async def _flap(self, victim: str, others: list[str], for_s: float, rng: random.Random) -> None:
        with trio.move_on_after(for_s):
            while True:
                self._nodes.network.partition([victim], others)
                await trio.sleep(rng.uniform(0.05, 0.6))
                self._nodes.network.heal()
                await trio.sleep(rng.uniform(0.05, 0.6))
        self._nodes.network.heal()

    # -- processes -----------------------------------------------------------------------------------------------------

    async def _process(self, fault: str, rng: random.Random) -> None:
        nodes = self._nodes
        leader = await self._leader() if "leader" in fault else None
        victims = nodes.of("running") if "stop" in fault else nodes.of("running", "joining")
        if not victims:
            return
        chosen = [leader or rng.choice(victims)]
        if fault == "kill several":
            chosen = rng.sample(victims, rng.randrange(1, len(victims) + 1))
        for_s = rng.uniform(0.0, 3.0)
        self._record(fault, nodes=[node.node_id for node in chosen], for_s=round(for_s, 3))
        if "stop" in fault:
            nodes.stop(chosen[0])
            await trio.sleep(for_s + 0.2)
            nodes.resume(chosen[0])
            return
        async with trio.open_nursery() as nursery:
            for node in chosen:
                nursery.start_soon(nodes.kill, node)
        await trio.sleep(for_s)
        for node in chosen:
            if node.state == "down":
                await nodes.start(node)

    # -- disks ---------------------------------------------------------------------------------------------------------

    async def _disk(self, fault: str, rng: random.Random) -> None:
        leader = await self._leader()
        victims = self._nodes.of("running", "joining")
        if not victims:
            return
        node = leader if leader is not None and rng.random() < 0.4 else rng.choice(victims)
        for_s = rng.uniform(1.0, 5.0)
        self._record(fault, nodes=[node.node_id], for_s=round(for_s, 3))
        if fault == "hanging disk":
            node.disk.hang()
            await trio.sleep(for_s)
            node.disk.resume()
            return
        node.was_full = True
        await trio.to_thread.run_sync(node.disk.fill)
        await trio.sleep(for_s)
        node.disk.drain()

    # -- members -------------------------------------------------------------------------------------------------------

    async def _member(self, fault: str, rng: random.Random) -> None:
        running = [node for node in self._nodes.of("running") if not node.leaving]
        if not running:
            return
        asked = rng.choice(running)
        match fault:
            case "transfer":
                to = rng.choice(running).node_id
                await self._call(fault, asked, "transfer", to=to)
            case "snapshot":
                await self._call(fault, asked, "snapshot")
            case "join":
                await self._join(fault, running)
            case "move":
                await self._move(fault, asked)
            case _:
                if fault == "replace" or len(self._remaining_members()) <= self._peers:
                    await self._join("join", running)
                await self._remove(fault, asked, rng)

    async def _join(self, fault: str, running: list[Node]) -> None:
        absent = self._nodes.of("absent")
        if not absent:
            return
        newcomer = absent[0]
        self._record(fault, node=newcomer.node_id)
        await self._nodes.start(newcomer, via=[node.node_id for node in running])
        with trio.move_on_after(_JOIN_TIMEOUT_S):
            while newcomer.state in ("joining", "down"):
                await self._nodes.changed()

    async def _move(self, fault: str, node: Node) -> None:
        """Move a member to a new address, but only if all other members are running.

        If two members move at the same time, they need a third member to find each other.
        """
        if self._nodes.of("joining", "stopped", "down"):
            return
        self._record(fault, node=node.node_id)
        await self._nodes.move(node)
        with trio.move_on_after(_JOIN_TIMEOUT_S):
            while node.state in ("joining", "down"):
                await self._nodes.changed()

    async def _remove(self, fault: str, asked: Node, rng: random.Random) -> None:
        """Remove a member, unless that would shrink the cluster below its initial size."""
        here = self._remaining_members()
        if len(here) <= self._peers:
            return
        victim = rng.choice(here)
        victim.leaving = True
        if await self._call(fault, asked, "remove", node_id=victim.node_id) in ("UnavailableError", "NotLeaderError"):
            victim.leaving = False  # the removal did not happen

    def _remaining_members(self) -> list[Node]:
        return [node for node in self._nodes.of("running", "stopped", "down") if not node.leaving]

    async def _call(self, fault: str, node: Node, do: str, **arguments: Any) -> str | None:
        """Send a command to a node. Return None on success, the error name on failure, or "" if there is no reply."""
        error: str | None = ""
        try:
            with trio.move_on_after(_COMMAND_TIMEOUT_S):
                try:
                    await node.call(do, **arguments)
                    error = None
                except CommandError as exc:
                    error = str(exc.args[0])
        finally:  # record the command even if cancelled, because it may still take effect
            self._record(fault, asked=node.node_id, **arguments, error="no answer" if error == "" else error)
        return error

    async def _leader(self) -> Node | None:
        """Return the leader reported by the first node that responds."""
        for node in self._nodes.of("running"):
            with trio.move_on_after(0.3), contextlib.suppress(CommandError):
                leader = self._nodes.nodes.get((await node.call("status"))["leader"] or "")
                if leader is not None and leader.is_running:
                    return leader
        return None
