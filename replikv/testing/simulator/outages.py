"""Liveness checks while a minority stays broken, modeled on the liveness mode of TigerBeetle's simulator.

After the other faults stop, a minority of the voters remains crashed, partitioned or stuck on a hung or full disk. If
the votes are spread over zones, that minority is a whole zone. The rest of the cluster must keep accepting writes
without long or repeated stalls, regardless of what the operator requests during the outage.
"""

import contextlib
import errno
import itertools
import math
from typing import Final

import trio

from replikv.errors import OutcomeUnknownError, UnavailableError
from replikv.peer.snapshots.channel import RESPONSE_TIMEOUT_S
from replikv.testing.simulator.chaos import Chaos
from replikv.testing.simulator.host import Host
from replikv.testing.simulator.network import between
from replikv.testing.simulator.oracle import crowded_zone, describe
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.world import violated

__all__ = ["Outage"]

_RESUME_S: Final = 30.0
"""The time limit for the first successful write.

This allows for the restarts, elections and snapshots that earlier faults caused.
"""
_BAD_DISKS: Final = ("hung", "full")
_OBSERVED_TIMEOUTS: Final = 6
_STALL_TIMEOUTS_MAX: Final = 5
"""The maximum duration of a write stall after writes have resumed, measured in election timeouts.

This leaves time for two elections, which are needed if leadership is transferred to a hung voter.
"""
_STALLS_MAX: Final = 2
"""The maximum number of write stalls that may last about an election timeout or longer."""


class Outage:
    """An outage that affects a minority of the voters."""

    def __init__(self, chaos: Chaos) -> None:
        self._chaos = chaos
        self._site = site = chaos.site
        self._world = site.world
        self._random = site.world.random("outage")
        self._timeout_s = site.settings.election_timeout_s
        self._faulty_hosts: list[Host] = []
        self._writers: set[Process] = set()
        self._writes: list[float] = []
        self._began = site.world.now
        self._finished = False

    def run(self) -> None:
        """Break a minority of the voters, check that the rest keep working, and then heal the minority."""
        site, world = self._site, self._world
        if world.options.zones:
            world.advance_until(lambda: not site.crowded_zone() and self._is_settled(), _RESUME_S)
        membership = site.oracle.membership
        voters = [host for host in site.enabled_hosts() if host.node_id in membership.voters and host.node is not None]
        kind = world.options.outage
        if world.options.in_memory and kind in _BAD_DISKS:
            kind = "partitioned"
        if len(voters) < 3 or not all(membership.members[voter].incarnation for voter in membership.voters):
            return
        self._faulty_hosts = self._random.sample(voters, self._random.randint(1, (len(voters) - 1) // 2))
        if (zone := self._faulty_hosts[0].zone) and not crowded_zone(membership, membership.voters):
            self._faulty_hosts = [host for host in site.enabled_hosts() if host.zone == zone]
            world.counts["zones lost"] += self._is_minority()
        if not self._is_minority():
            return
        world.log(f"outage: {[host.name for host in self._faulty_hosts]} stay {kind}")
        was_calm = self._is_settled() and all(host.ready for host in site.enabled_hosts())
        if kind == "partitioned":
            site.network.partition(between(self._faulty_hosts, site.hosts), math.inf, "outage")
        for host in self._faulty_hosts:
            if kind == "hung":
                host.volume.hang(world.now, math.inf)
            elif kind == "full":
                host.volume.stays_full = True
                host.volume.disk.fail(errno.ENOSPC, "pwrite")
            elif kind == "crashed":
                host.down = True
                self._random.choice((host.kill, host.cut_power))()
        if was_calm and world.options.pods and not world.options.in_memory and self._random.random() < 0.5:
            self._restart_voter()  # before any write or timeout can reveal the fault
        if self._resumes():
            world.counts[f"outages survived: {kind}"] += 1
            pods = world.options.pods
            steps = [self._watch, self._await_successors]
            step = self._random.choice((self._remove_voter, *[self._stop_voter if pods else self._mount_late] * 2))
            for one in [step] if pods and self._random.random() < 0.5 else [*steps, step]:
                if world.advance_until(self._is_settled, 3.0):
                    one()
        self._finished = True
        site.network.heal()
        for host in self._faulty_hosts:
            host.down, host.volume.hangs_until = False, min(host.volume.hangs_until, world.now)
            host.volume.stays_full = False
            host.volume.disk.heal()
            host.start()

    def _is_minority(self) -> bool:
        """Return whether the healthy voters form a majority in every membership that any of them may be using."""
        oracle = self._site.oracle
        records = [oracle.membership.members.get(host.node_id) for host in self._faulty_hosts]
        incarnations = {host.node.incarnation for host in self._faulty_hosts if host.node is not None}
        return oracle.has_majority(*incarnations, *(record.incarnation for record in records if record))

    def _is_settled(self) -> bool:
        """Return whether there is a leader, no membership change is pending, and the healthy voters form a quorum."""
        leader = self._site.leader()
        idle = (
            leader
            and not leader.raft.membership.joint
            and leader.raft.pending_membership_index <= leader.raft.log.applied
        )
        return bool(idle) and self._is_minority()

    def _working_voters(self) -> list[Host]:
        voters = self._site.oracle.membership.voters
        return [
            host for host in self._site.enabled_hosts() if host.node_id in voters and host not in self._faulty_hosts
        ]

    def _count_writes(self) -> int:
        for process in self._site.processes():
            if process.host not in self._faulty_hosts and process not in self._writers:
                self._writers.add(process)
                process.spawn(self._write)
        return len(self._writes)

    async def _write(self, process: Process) -> None:
        while not self._finished:
            with contextlib.suppress(UnavailableError, OutcomeUnknownError):
                await process.cluster.store.delete("outage")
                self._writes.append(self._world.now)
            await trio.sleep(self._timeout_s * self._random.uniform(0.2, 0.4))

    def _writes_within(self, seconds: float) -> bool:
        # Each writer may still report one write that was committed before this call.
        count = len(self._writes) + len(self._writers)
        return self._world.advance_until(lambda: self._count_writes() > count, seconds)

    def _resumes(self) -> bool:
        if self._writes_within(_RESUME_S):
            return True
        if self._is_minority():
            self._fail(f"no write succeeded within {_RESUME_S:g} s")
        return False

    def _fail(self, message: str) -> None:
        names, membership = [host.name for host in self._faulty_hosts], describe(self._site.oracle.membership)
        violated(
            "minority outage", f"{message} while {names} were {self._world.options.outage} (membership: {membership})"
        )

    def _watch(self) -> None:
        world, hosts = self._world, self._working_voters()
        if not world.options.fast:
            return
        paused = [process.stalled_until for host in hosts for process in host.processes.values()]
        world.advance(max(0.0, max([*paused, *(host.volume.hangs_until for host in hosts)], default=0.0) - world.now))
        # The leader sends one snapshot at a time, so a voter may be queued behind each transfer to a hung disk.
        limit_s = _RESUME_S + RESPONSE_TIMEOUT_S * len(self._faulty_hosts) * (world.options.outage == "hung")
        is_ready = world.advance_until(lambda: all(host.ready for host in self._working_voters()), limit_s)
        if not is_ready and self._is_minority():
            self._fail("a healthy voter did not become ready")
        if not self._resumes():
            return
        began = world.now
        for process in self._site.processes():
            if process.host in hosts and world.options.outage not in ("hung", "full"):
                process.spawn(self._wait_ready)
        world.advance_until(lambda: self._count_writes() < 0, _OBSERVED_TIMEOUTS * self._timeout_s)
        times = [began, *(time for time in self._writes if time > began), world.now]
        stalls = [gap for before, after in itertools.pairwise(times) if (gap := after - before) > 0.8 * self._timeout_s]
        if (
            (leader := self._site.leader())
            and leader.volume
            and leader.volume.hung_s(world.now)
            and self._is_minority()
        ):
            self._fail(f"{leader.node_id} remained leader with a hung disk")
        too_long = max(stalls, default=0.0) > _STALL_TIMEOUTS_MAX * self._timeout_s
        if (too_long or len(stalls) > _STALLS_MAX) and self._is_minority():
            self._fail(f"writes stalled for {', '.join(f'{gap:.1f} s' for gap in stalls)}")

    async def _wait_ready(self, process: Process) -> None:
        """Check that the leader's ``wait_ready()`` does not return if the quorum depends on every running voter.

        The leader can see which voters are down, so it must not let a rolling restart proceed.
        """
        await trio.sleep(3 * self._timeout_s)
        with trio.move_on_after(self._timeout_s):
            await process.cluster.wait_ready()
            voters = process.node.raft.membership.voters
            missing = voters.intersection(host.node_id for host in self._faulty_hosts)
            leads = process.node is self._site.leader()
            if leads and not self._finished and 2 * (len(voters) - len(missing) - 1) <= len(voters) and missing:
                violated(
                    "accurate readiness", f"wait_ready() returned on {process.name} while {sorted(missing)} were down"
                )

    def _remove_voter(self) -> None:
        """Check that a request to remove a healthy voter is either rejected or leaves a quorum."""
        if hosts := self._working_voters():
            self._chaos.operator.request([], [self._random.choice(hosts).node_id])
            self._world.advance(3 * self._timeout_s)
            if not self._writes_within(_RESUME_S):
                self._fail("removing a voter caused a loss of quorum")

    def _mount_late(self) -> None:
        """Restart a healthy voter with an empty data directory, and then again with its original directory."""
        hosts, options = self._working_voters(), self._world.options
        if hosts and not options.in_memory:
            for seconds in self._chaos.mount_late(self._random.choice(hosts), 3 * self._timeout_s):
                self._world.advance(seconds)
            self._resumes()

    def _stop_voter(self) -> None:
        """Delete a healthy pod gracefully while another pod is broken, and check that the rest keep a quorum.

        To keep a quorum, the cluster must demote both pods. On a slow network, that may take longer than the shutdown
        timeout, in which case the pod counts as killed. It is only restarted then.
        """
        hosts, options = self._working_voters(), self._world.options
        if len(hosts) < 2 or not self._world.advance_until(lambda: all(host.ready for host in hosts), 3.0):
            return
        if options.fast:
            self._random.choice(hosts).delete(gracefully=True)
            self._survives_shutdown()
        elif not options.in_memory:
            self._restart_voter()

    def _restart_voter(self) -> None:
        """Recycle the process that runs a healthy pod's peer, and check that writes resume."""
        host = self._random.choice(self._working_voters())
        host.stop(next(process for process in host.processes.values() if host.node_id in process.nodes))
        self._survives_shutdown()

    def _survives_shutdown(self) -> None:
        self._world.counts["graceful shutdowns in an outage"] += 1
        self._world.advance(3 * self._timeout_s)
        if len([host for host in self._site.enabled_hosts() if host not in self._faulty_hosts]) == 1:
            self._site.add_host().enable()  # writes need a second pod, which can join only if the quorum has survived
        if not self._writes_within(_RESUME_S):
            self._fail("a graceful shutdown caused a loss of quorum")

    def _await_successors(self) -> None:
        """Check that a learner replaces an unresponsive voter.

        A voter with a hung or full disk still responds, and keeps its vote. In that case, or if no learner is
        available, wait anyway, to expose any unsafe membership change that the leader might make.
        """
        site, options = self._site, self._world.options
        after_s = 3.0 if options.pods else options.replace_after_s

        def replaced() -> bool:
            membership = site.oracle.membership
            able = [host for host in site.hosts if host not in self._faulty_hosts and host.node_id not in site.learners]
            idle = any(host.ready and host.node_id in membership.learners for host in able)
            return not idle or membership.voters.isdisjoint(host.node_id for host in self._faulty_hosts)

        due_s = min(after_s, options.remove_after_s or math.inf)
        if due_s < 10:
            self._world.advance(max(0.0, self._began + max(due_s, 5 * self._timeout_s) + 1.5 - self._world.now))
            is_due = options.outage not in _BAD_DISKS and after_s < 10 and len(self._faulty_hosts) == 1
            if is_due and not self._world.advance_until(replaced, _RESUME_S):
                self._fail("no learner replaced the unresponsive voter")
