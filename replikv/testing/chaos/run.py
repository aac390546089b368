"""Drives a chaos run, from starting the first process to writing the report."""

import contextlib
import dataclasses
import json
import random
import time
from typing import Any, Final

import trio

from replikv.testing.chaos.holders import HELD
from replikv.testing.chaos.judge import Verdicts, judge
from replikv.testing.chaos.nemesis import Nemesis
from replikv.testing.chaos.nodes import CommandError, Node, Nodes
from replikv.testing.chaos.options import Options
from replikv.testing.chaos.records import JsonLinesFile

__all__ = ["Report", "run"]

STARTUP_TIMEOUT_S: Final = 120.0
"""The timeout for starting the initial peers, with headroom for a busy host."""
RESPONSE_TIMEOUT_S: Final = 10.0
"""The timeout for a response from a healthy process. The cluster itself waits up to ``request_timeout_s``."""


@dataclasses.dataclass(frozen=True, slots=True)
class Report:
    """The result of a chaos run."""

    options: Options
    faults: dict[str, int]
    """Maps each fault to the number of times it was injected."""
    counts: dict[str, int]
    """The number of operations with each outcome, and other counters."""
    verdicts: Verdicts
    """Maps each check's name to its findings, which are empty if the check passed."""
    judged_s: float
    """How long the checks took."""

    @property
    def failures(self) -> list[str]:
        """The findings of all checks."""
        return [f"{judge}: {what}" for judge, found in self.verdicts.items() for what in found]

    def save(self) -> None:
        """Write the report to the run's directory."""
        fields = dataclasses.asdict(self)
        fields["options"]["directory"] = str(self.options.directory)
        (self.options.directory / "report.json").write_text(json.dumps(fields, indent=2) + "\n", "utf-8")


class _RecoveryError(Exception):
    """The cluster did not recover. The message gives the reason."""


async def run(options: Options) -> Report:
    """Run a chaos test and check the results. All files are left in ``options.directory``.

    If cancelled, this kills the processes and keeps the files. Raises FileExistsError if the directory is not empty.
    """
    directory = options.directory
    directory.mkdir(parents=True, exist_ok=True)
    if any(directory.iterdir()):
        raise FileExistsError(f"{directory} is not empty; use a new directory for each run")
    options.save()
    lease_reads = random.Random(f"{options.seed}/lease reads").random() < 0.5  # noqa: S311
    nodes = Nodes(options, lease_reads)
    lines = JsonLinesFile(directory / "faults.jsonl")
    nemesis = Nemesis(nodes, options, lines)
    lines.write({"at": time.monotonic(), "lease_reads": lease_reads, "mounted": nodes.nodes["n1"].disk.mounted})
    problems: list[str] = []
    final: dict[str, Any] = {}
    async with trio.open_nursery() as nursery:
        await nursery.start(nodes.run)
        try:
            for name in nodes.first:
                await nodes.start(nodes.nodes[name])
            await _wait_healthy(nodes, STARTUP_TIMEOUT_S)
            with trio.move_on_after(options.seconds):
                await nemesis.run()
            lines.write({"at": time.monotonic(), "calm": True})
            final = await _settle(nodes, options)
            problems += [
                problem for node in nodes.of("running") if (problem := await nodes.shut_down(node)) is not None
            ]
        except (_RecoveryError, CommandError) as exc:
            problems.append(" ".join(map(str, exc.args)))
        final |= {"unwell": [*problems, *nodes.failures], "ends": nodes.ends, "network": nodes.network.statistics()}
        (directory / "final.json").write_text(json.dumps(final, indent=2) + "\n", "utf-8")
        nursery.cancel_scope.cancel()
    lines.close()
    began = time.monotonic()
    verdicts, counts = await trio.to_thread.run_sync(judge, directory, options.check_s)
    report = Report(options, dict(nemesis.counts), counts, verdicts, time.monotonic() - began)
    report.save()
    return report


async def _settle(nodes: Nodes, options: Options) -> dict[str, Any]:
    """Clear all faults, wait for the cluster to recover, and return the state of each peer.

    Raises _RecoveryError or CommandError on failure.
    """
    began = trio.current_time()
    after_s: dict[str, float] = {}

    def record_phase(what: str) -> None:
        after_s[what] = round(trio.current_time() - began, 3)

    nodes.network.heal()
    for node in nodes.nodes.values():
        node.disk.drain()
        node.disk.resume()
        nodes.resume(node)
    for node in nodes.of("down"):
        await node.ended.wait()  # fault injection may have stopped before a killed process finished exiting
        await nodes.start(node)
    await _wait_healthy(nodes, options.calm_s)
    await _finish_removals(nodes, options.calm_s)
    await _wait_healthy(nodes, options.calm_s)
    record_phase("working")
    running = nodes.of("running")
    for node in running:
        await _call(node, "stop")
    values = {node.node_id: await _call(node, "read_all") for node in running}
    record_phase("read")
    items = await _wait_leases_expired(running, options.calm_s)
    record_phase("leases ended")
    digests = await _digests(running, options.calm_s)
    newest = max(item["revision"] for item in items.values())
    for node in running:
        await _call(node, "watched", revision=newest)
    record_phase("watched")
    status = {node.node_id: await _call(node, "status") for node in running}
    return {
        "after_s": after_s,
        "status": status,
        "values": values,
        "items": items,
        "digests": digests,
    }


async def _call(node: Node, do: str, **arguments: Any) -> Any:
    with trio.move_on_after(RESPONSE_TIMEOUT_S * 3):
        return await node.call(do, **arguments)
    raise _RecoveryError(f"{node.node_id} did not respond to {do!r} within {RESPONSE_TIMEOUT_S * 3:g} s")


async def _wait_healthy(nodes: Nodes, within_s: float) -> None:
    """Wait until all running nodes agree on the leader and the membership, and their clients are making progress."""
    reason = "no node is running"
    done: dict[str, int] = {}
    with trio.move_on_after(within_s):
        while True:
            starting = [node for node in nodes.of("joining", "down") if not node.leaving]
            statuses: dict[str, Any] = {}
            for node in nodes.of("running"):
                try:
                    with trio.fail_after(RESPONSE_TIMEOUT_S):
                        statuses[node.node_id] = await node.call("status")
                except CommandError, trio.TooSlowError:
                    reason = f"{node.node_id} is not responding"
                    statuses.clear()
                    break
            if starting:
                reason = f"{', '.join(node.node_id for node in starting)} could not start"
            elif statuses:
                members = [one["members"] for one in statuses.values()]
                leaders = {one["leader"] for one in statuses.values()}
                idle = [
                    name
                    for name, one in statuses.items()
                    if one["succeeded"] <= done.setdefault(name, one["succeeded"])
                ]
                if len(leaders) > 1 or None in leaders:
                    reason = f"the nodes do not agree on a leader: {leaders}"
                elif any(one != members[0] for one in members) or members[0].keys() != statuses.keys():
                    reason = f"the nodes do not agree on the members: {members}, but {sorted(statuses)} are running"
                elif idle:
                    reason = f"the clients on {', '.join(idle)} are not making progress"
                else:
                    return
            await trio.sleep(0.1)
    raise _RecoveryError(f"no recovery within {within_s:g} s: {reason}; {'; '.join(nodes.failures)}")


async def _finish_removals(nodes: Nodes, within_s: float) -> None:
    """Complete all requested removals, since a pending removal could stop a process during the checks."""
    leaving: list[Node] = []
    with trio.move_on_after(within_s):
        while leaving := [node for node in nodes.nodes.values() if node.leaving and node.state != "absent"]:
            remover = next(node for node in nodes.of("running") if not node.leaving)
            for node in leaving:
                with contextlib.suppress(CommandError, trio.TooSlowError), trio.fail_after(RESPONSE_TIMEOUT_S):
                    await remover.call("remove", node_id=node.node_id)
            await trio.sleep(0.2)
        return
    raise _RecoveryError(f"these nodes could not be removed: {', '.join(node.node_id for node in leaving)}")


async def _wait_leases_expired(running: list[Node], within_s: float) -> dict[str, Any]:
    """Wait until all lock and lease keys are gone, including those of killed processes. Return each node's items."""
    left: list[str] = []
    with trio.move_on_after(within_s):
        while True:
            items = {node.node_id: await _call(node, "items") for node in running}
            left = sorted({key for one in items.values() for key in one["items"] if key.startswith(HELD)})
            if not left:
                return items
            await trio.sleep(0.2)
    raise _RecoveryError(
        f"leases did not expire within {within_s:g} s of their holders stopping; remaining keys: {left}"
    )


async def _digests(running: list[Node], within_s: float) -> dict[str, Any]:
    """Return each node's state digest, once all nodes have applied the same number of commands."""
    digests: dict[str, Any] = {}
    with trio.move_on_after(within_s):
        while True:
            digests = {node.node_id: await _call(node, "digest") for node in running}
            if len({position for position, _ in digests.values()}) == 1:
                return digests
            await trio.sleep(0.05)
    raise _RecoveryError(f"the nodes did not reach the same position: {digests}")
