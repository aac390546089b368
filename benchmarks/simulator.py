"""Measure the CPU time per simulated minute, for bare Raft cores and for full clusters under fault injection.

The fault injection (chaos) runs check every invariant. CPU time is more meaningful than wall-clock time here, because
the simulator normally runs seeds in parallel on all CPUs.
"""

import collections
import gc
import time
from collections.abc import Sequence
from random import Random
from typing import Final

from benchmarks.results import Section
from replikv.raft.core import Config
from replikv.raft.membership import Membership
from replikv.raft.messages import Message
from replikv.raft.node import RawNode
from replikv.raft.roles import Role
from replikv.raft.stable import MemoryStorage
from replikv.testing.simulator import Options, run

__all__ = ["measure_simulator"]

TICK_S: Final = 0.1
TICKS_PER_ENTRY: Final = 2
"""The number of ticks between proposals, which gives a light load of five entries per second."""
NODE_IDS: Final = ("1", "2", "3")


def measure_simulator(seeds: Sequence[int], *, core_s: float = 600.0) -> Section:
    """Measure bare Raft cores, then chaos runs with the given seeds. Raise AssertionError if a seed fails."""
    committed, core_cpu_s = _run_cores(core_s)
    gc.freeze()
    simulated_s = 0.0
    began = time.process_time()
    for seed in seeds:
        report = run(Options.draw(seed))
        assert report.failure is None, f"seed {seed}: {report.failure}"
        simulated_s += report.simulated_s
    cpu_s = time.process_time() - began
    return Section(
        "CPU time per simulated minute",
        f"Three bare Raft cores with {TICK_S} s ticks, and full clusters under fault injection ({len(seeds)} seeds).",
        ("simulated", "seconds", "entries", "times real time", "CPU seconds per minute"),
        [
            ("cores", core_s, committed, core_s / core_cpu_s, 60 * core_cpu_s / core_s),
            ("chaos", simulated_s, None, simulated_s / cpu_s, 60 * cpu_s / simulated_s),
        ],
    )


def _run_cores(seconds: float) -> tuple[int, float]:
    """Simulate three Raft cores for ``seconds``, and return the number of committed entries and the CPU time used."""
    membership = Membership.of_voters(dict.fromkeys(NODE_IDS, ""))
    storages = {node_id: MemoryStorage(membership) for node_id in NODE_IDS}
    nodes = {
        node_id: RawNode(
            Config(node_id=node_id, pre_vote=True, check_quorum=True),
            storages[node_id],
            Random(node_id),
        )
        for node_id in NODE_IDS
    }
    messages: collections.deque[Message] = collections.deque()
    began = time.process_time()
    for tick in range(round(seconds / TICK_S)):
        for node in nodes.values():
            node.tick()
            if tick % TICKS_PER_ENTRY == 0 and node.raft.role is Role.LEADER:
                node.propose(b"an entry")
            _work(node, storages[node.raft.id], messages)
        while messages:
            message = messages.popleft()
            node = nodes[message.to]
            node.step(message)
            _work(node, storages[message.to], messages)
    cpu_s = time.process_time() - began
    applied = {node.raft.log.applied for node in nodes.values()}
    assert max(applied) - min(applied) <= 1, f"the nodes' applied indexes differ: {applied}"
    return max(applied), cpu_s


def _work(node: RawNode, storage: MemoryStorage, messages: collections.deque[Message]) -> None:
    """Process a Raft core's output: queue its messages, and immediately persist and apply its entries."""
    while node.has_ready():
        ready = node.ready()
        messages += ready.messages
        if ready.write is not None:
            storage.apply(ready.write)
            messages += node.persisted(ready.write)
        node.applied(ready.committed)
