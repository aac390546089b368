"""The faults that the search injects at a point, and the documented exceptions that limit what it can expect."""

import dataclasses
import enum
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from replikv.testing.simulator.process import Process
from support.crash_points.points import Step

if TYPE_CHECKING:
    from support.crash_points.trial import Trial

OUTAGE_TIMEOUTS = 3
"""For how many election timeouts a host stays without power, or a leader partitioned. The others notice in two."""


class Exemption(enum.Enum):
    """An exception to the guarantees. Each value is a quotation from docs/guarantees.md."""

    LOST_PODS = "loses most or all of its pods"
    LOST_MAJORITY = "Nor does a peer that lost its disk"
    RESTORED_BACKUP = "restore a backup"
    UNNOTICED_ROLLBACK = "is rolled back unnoticed"


@dataclasses.dataclass(frozen=True)
class Fault:
    """A fault, which is injected from within the time slice of the process that has reached the point."""

    name: str
    inject: Callable[[Trial, Process], None]
    applies: Callable[[Trial, Step], bool]
    """Whether the fault exists after this step, and can have a different effect than just before it."""


def _kill(trial: Trial, process: Process) -> None:
    """Kill the process, which restarts before anyone times out."""
    _crash(trial, [process], lambda: process.host.kill(process), down_s=0.0)


def _cut_power(trial: Trial, process: Process) -> None:
    """Cut the host's power, so that it loses unsynced data and closes no connections."""
    host = process.host
    host.on = False
    _crash(trial, host.processes.values(), host.cut_power, down_s=OUTAGE_TIMEOUTS * trial.election_timeout_s)


def _change_leader(trial: Trial, _: Process) -> None:
    """Partition the leader until the others have replaced it. A sole voter would not step down, so it is killed."""
    leader = trial.leader()
    if len(leader.raft.membership.voters) == 1:
        _kill(trial, leader.process)
    else:
        trial.victim = leader.process.host
        trial.partition(trial.victim, OUTAGE_TIMEOUTS * trial.election_timeout_s)


def _lose_disk(trial: Trial, process: Process) -> None:
    """Restart the host with an empty disk, or replace it if it is a pod."""
    host = process.host
    _crash(trial, host.processes.values(), lambda: trial.lose_disk(host), down_s=trial.election_timeout_s / 2)


def _crash(trial: Trial, processes: Iterable[Process], clean_up: Callable[[], None], *, down_s: float) -> None:
    for process in processes:
        process.exited = True  # the rest of its time slice reaches neither the disk nor the network
        trial.victim = process.host
    trial.keep_down(trial.victim, down_s)
    trial.after(0.0, clean_up)  # a process cannot be disposed of during a time slice


KILL = Fault("kill", _kill, lambda _, step: step.verb != "syncs")
POWER_CUT = Fault("power-cut", _cut_power, lambda *_: True)
LEADER_CHANGE = Fault(
    "leader-change", _change_leader, lambda trial, step: step.verb == "sends" and bool(trial.leader())
)
LOST_DISK = Fault("lost-disk", _lose_disk, lambda _, step: step.is_shared and step.verb != "syncs")

FAULTS = {fault.name: fault for fault in (KILL, POWER_CUT, LEADER_CHANGE, LOST_DISK)}
