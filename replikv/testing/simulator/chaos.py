"""Fault injection.

These faults destroy data only if the cluster can tolerate the loss. More destructive faults are in ``disasters.py``.
"""

import errno
import math
import sys
from collections.abc import Callable
from typing import Final

from replikv.control.jobs import steer_job
from replikv.testing.simulator.deploys import Deployer
from replikv.testing.simulator.disks import Volume
from replikv.testing.simulator.host import Host, Site
from replikv.testing.simulator.network import between
from replikv.testing.simulator.operators import Operator
from replikv.testing.simulator.options import RATES
from replikv.testing.simulator.oracle import ObservedNode
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.world import BaseHost, Script

__all__ = ["FAULTS", "Chaos", "between"]

_PARTITION_FAULTS: Final = frozenset({"partitions", "one_way", "bridges", "flaps", "depositions"})
_STATE_CHANGES: Final = frozenset(
    {
        *("became leader", "busy leader hands over", "founding a cluster", "joining", "joined", "rejoining cluster"),
        *("changing voters", "changing the membership", "removing silent members"),
        *("snapshot installed", "disk went back in time", "job begun"),
    }
)
"""The events that may trigger an "ambush", which is a fault injected right after the event.

All of them are log events, except for "job begun".
"""

FAULTS: Final = frozenset(
    {
        *RATES,
        *(
            "clocks that change",
            "bits flipped",
            "disks lost",
            "disks reverted",
            "writes rejected for lack of space",
            "kills",
        ),
        *("power cuts", "power cuts in the middle of a call", "power cuts while starting", "programs upgraded"),
        *("frames cut off", "frames late", "frames lost", "frames not taken", "frames repeated"),
        *("membership changes proposed", "operations cancelled", "starts at a new address", "pods replaced"),
        "ambushes",
    }
)
"""The names of the counters that the summary reports as faults."""


class Chaos:
    """Starts the hosts, and injects faults between :meth:`begin` and :meth:`end`.

    Each fault in ``RATES`` is implemented by a private method of the same name.
    """

    def __init__(self, site: Site) -> None:
        self.site = site
        self.world = world = site.world
        self.network = site.network
        self.operator = Operator(site)
        self._deployer = Deployer(site)
        self._begun = False
        site.jobs.on_run = lambda host: self.on_log_event(host, "job begun")
        site.jobs.on_claim = lambda node_id: world.after(0.0, self._stop_claimant, node_id)
        self.random = random = world.random("chaos")
        options = world.options
        if random.random() < options.late_starts:
            site.network.dns_down_until = random.random() * options.chaos_s
        if options.straggler and options.start != "expect" and len(site.initial_hosts) >= 3:
            world.play(self._straggle(*random.sample(site.initial_hosts[random.random() < 0.8 :], 2)))
        if options.drills and options.start == "both" and len(site.initial_hosts) >= 3:
            world.play(self._start_twice(*random.sample(site.initial_hosts[:3], 2)))
        for host in site.hosts:
            if host in site.initial_hosts or options.start == "expect":
                late = random.random() < options.late_starts
                world.after(random.random() * (0.7 * options.chaos_s if late else 0.3), self._start, host)
                if late and random.random() < 0.5:  # a pod is already in DNS while its image is being pulled
                    host.down = True
                    host.enable()

    def _start(self, host: Host) -> None:
        if host.enabled:
            host.down = False
        if not host.deleted:
            host.enable()

    def begin(self) -> None:
        """Start injecting faults."""
        options = self.world.options
        self._begun = True
        for name in RATES:
            if rate := getattr(options, name):
                self._schedule_fault(rate, getattr(self, f"_{name}"), name)
        if options.drift:
            self._schedule_fault(0.1, self._drift, "clocks that change")
        if self.site.jobs.jobs:
            self._schedule_fault(0.8, self._control_job, "jobs steered")
        for host in self.site.hosts:
            self.world.after(self.random.uniform(0.1, 0.9) * options.chaos_s, self._upgrade, host)

    def end(self) -> None:
        """Stop injecting faults, and clear those that are still active."""
        self.world.faults_ended = True
        self.world.log("calm")
        self.network.heal()
        self.network.dns_down_until = 0.0
        for host in self.site.hosts:
            host.down = False
            host.volume.disk.heal()
            host.volume.disk.capacity_bytes = None
            self._set_clock(host, 1.0)
            self._upgrade(host)
            host.start()

    def on_log_event(self, host: BaseHost, event: str) -> None:
        """Randomly inject a fault right after a state change, while the cluster is still reacting to it."""
        if self._begun and event in _STATE_CHANGES and self.random.random() < self.world.options.ambushes:
            self.world.after(self.random.choice((0.001, 0.02, 0.15)) * self.random.random(), self._ambush, host)
            if event == "rejoining cluster" and isinstance(host, Host) and self.random.random() < 0.4:
                # Restart the peer before it has discarded its old data.
                self.world.after(0.0, self._restart, host)

    def _ambush(self, target: BaseHost) -> None:
        host = next((host for host in self.site.hosts if host is target), self.site.hosts[0])
        for _ in range(self.random.choice((1, 1, 2))):
            victim = self.random.choice((host, host, self._leader_host() or host, self.random.choice(self.site.hosts)))
            if victim.processes and not self.world.faults_ended:
                self.world.counts["ambushes"] += 1
                faults = (self._restart, self._restart, self._isolate, self._stalls, self._snapshots, self._lost_disks)
                self.random.choice(faults)(victim)

    def _stop_claimant(self, node_id: str) -> None:
        """Shut down a process that has claimed a job's run, but may not know that yet. Random stops rarely hit this."""
        for host in self.site.hosts:
            for process in list(host.processes.values()):
                peer = process.cluster._runner.peer
                is_claimant = peer is not None and peer.node_id == node_id
                if is_claimant and self._begun and not self.world.faults_ended and self._deployer.may_stop([host]):
                    host.stop(process)

    def _restart(self, host: Host) -> None:
        if host.processes and not self.world.faults_ended and self._can_kill(host):
            self.world.counts["kills"] += 1
            self.random.choice((host.kill, host.kill, host.cut_power))()
            self.world.after(0.05, host.start)

    def _isolate(self, host: Host) -> None:
        seconds = self.site.settings.election_timeout_s * self.random.uniform(1.5, 3)
        self._partition_links(between([host], self.site.hosts), seconds, "isolation")

    def _straggle(self, straggler: Host, victim: Host) -> Script:
        """Make an initial member, ``straggler``, miss the rest of the bootstrap.

        It is partitioned right after it has sent its first hellos or cast its vote, and is reconnected once ``victim``
        has lost its data.
        """
        world, random, hosts = self.world, self.random, self.site.hosts
        victim.down = random.random() < 0.5
        others = [host for host in hosts if host not in (straggler, victim)]
        after_vote = not victim.down and random.random() < 0.7

        def has_met() -> bool:
            if after_vote:
                return straggler.node is not None and straggler.node.durable.hard_state.term > 0
            first = others[0].node
            return first is not None and first.driver.admission.hello_of(straggler.node_id) is not None

        def can_lose() -> bool:
            return victim.node is not None and victim.node.raft.term > 0 and self.site.oracle.can_spare(victim.node)

        yield from world.until(has_met, 6.0, 0.001)
        yield 0.0 if after_vote else random.choice((0.01, 0.1)) * random.random()
        if world.faults_ended:
            return
        reconnect = self.network.partition(between([straggler], hosts), math.inf, "straggler")
        victim.down = False
        victim.start()
        yield from world.until(can_lose, 8.0)
        yield random.random()
        if can_lose() and not world.faults_ended:
            world.counts["disks wiped while an initial member was partitioned"] += 1
            victim.lose_disk()
            self._partition_links(
                between(others, [straggler, victim]), random.choice((0.0, 8.0, 8.0, 8.0)), "all others"
            )
            victim.start()
        reconnect()

    def _start_twice(self, early: Host, late: Host) -> Script:
        """Wipe and restart one initial member (``early``) before another (``late``) has started.

        At that point, ``early`` has no data to lose.
        """
        late.down = True
        yield 0.6
        early.lose_disk()
        early.start()
        yield 0.5
        late.down = False
        late.start()

    def _interrupt_join(self, host: Host, lagging: Host) -> Script:
        """Kill a wiped peer as soon as its join request is accepted.

        The member ``lagging`` is kept from learning about the join.
        """
        rest = [other for other in self.site.hosts if other is not host]
        if len(self.site.oracle.membership.voters) > 3:  # with fewer voters, no quorum could accept the join
            self._partition_links(between([lagging], rest), 4.0, "lagging")
        if self.random.random() < 0.5:
            self._stall(lagging, self.random.choice(list(lagging.processes.values())))
        host.start()
        yield from self.world.until(lambda: host.volume.incarnation, 0.5, 0.002)
        yield from self.world.until(lambda: not host.volume.incarnation, 3.0, 0.002)
        if not (host.volume.incarnation or self.world.faults_ended):
            self.world.counts["joins interrupted"] += 1
            host.kill()
            host.start()

    def _schedule_fault(self, rate: float, fault: Callable[[Host], None], name: str) -> None:
        self.world.after(self.random.expovariate(rate), self._inject, rate, fault, name)

    def _inject(self, rate: float, fault: Callable[[Host], None], name: str) -> None:
        if self.world.faults_ended:
            return
        hosts = [host for host in self.site.hosts if host.processes]
        # Prefer one partition at a time. Overlapping ones tend to isolate nodes, and isolated nodes cannot conflict.
        if hosts and (name not in _PARTITION_FAULTS or not self.network.cut or self.random.random() < 0.2):
            self.world.counts[name] += 1
            fault((self.random.random() < 0.4 and self._leader_host()) or self.random.choice(hosts))
        self._schedule_fault(rate, fault, name)

    def _leader_host(self) -> Host | None:
        leader = self.site.leader()
        return next((host for host in self.site.hosts if leader and leader.process.host is host), None)

    def _draw_duration_s(self) -> float:
        """Return a random fault duration."""
        return self.random.choice((0.3, 1.0, 3.0)) * self.random.uniform(0.5, 1.5)

    def _can_kill(self, host: Host) -> bool:
        return not self.world.options.in_memory or self.site.can_spare(host)

    # -- the network ---------------------------------------------------------------------------------------------------

    def _split(self, host: Host) -> list[tuple[str, str]]:
        others = [other for other in self.site.hosts if other is not host and other.enabled]
        some = [host, *self.random.sample(others, self.random.randint(0, max(0, len(others) - 1) // 2))]
        return between(some, [other for other in self.site.hosts if other not in some])

    def _partition_links(self, links: list[tuple[str, str]], seconds: float, label: str) -> None:
        if not self.world.faults_ended:
            self.network.partition(links, seconds, label)

    def _partitions(self, host: Host) -> None:
        self._partition_links(self._split(host), self._draw_duration_s(), "partition")

    def _one_way(self, host: Host) -> None:
        self._partition_links(self._split(host)[self.random.randrange(2) :: 2], self._draw_duration_s(), "one way")

    def _bridges(self, host: Host) -> None:
        """Partition the cluster into two sides that are connected only through ``host``."""
        others = [other for other in self.site.hosts if other is not host and other.enabled]
        self.random.shuffle(others)
        self._partition_links(between(others[::2], others[1::2]), self._draw_duration_s(), f"bridge over {host.name}")

    def _flaps(self, host: Host) -> None:
        links, at = self._split(host)[: self.random.choice((2, None))], 0.0
        for _ in range(self.random.randint(2, 6)):
            self.world.after(at, self._partition_links, links, self.random.uniform(0.05, 0.4), "flap")
            if self.random.random() < 0.3:
                self.world.after(at, self._resets, host)
            at += self.random.uniform(0.2, 1.0)

    def _depositions(self, _: Host) -> None:
        """Isolate the leader long enough for the other voters to elect a new one."""
        if (host := self._leader_host()) is not None:
            links = [
                link for link in between([host], self.site.hosts) if link[0] == host.name or self.random.random() < 0.8
            ]
            self._partition_links(
                links, self.site.settings.election_timeout_s * self.random.uniform(1.5, 4), "deposition"
            )

    def _resets(self, host: Host) -> None:
        if endpoints := [end for end in self.network.endpoints if end.process.host is host]:
            # the newest connection may be carrying a snapshot
            end = self.random.choice((endpoints[-1], self.random.choice(endpoints)))
            self.world.log(f"a connection between {end.process.name} and {end.other.process.name} is reset")
            end.reset()

    def _rejections(self, host: Host) -> None:
        self.network.reject(self._split(host)[: self.random.choice((2, None))], self._draw_duration_s())

    def _absences(self, host: Host) -> None:
        """Isolate a host long enough that it may be removed as unresponsive."""
        seconds = self.site.settings.election_timeout_s * self.random.uniform(4, 10)
        self._partition_links(between([host], self.site.hosts), seconds, "absence")

    # -- processes -----------------------------------------------------------------------------------------------------

    def _crashes(self, host: Host) -> None:
        for one in self.site.hosts if self.random.random() < 0.1 else [host]:
            if not one.processes or not self._can_kill(one):
                continue
            if self.random.random() < self.world.options.power_cuts:
                one.cut_power()
            else:
                self.world.counts["kills"] += 1
                one.kill(self.random.choice(list(one.processes.values())))
            if self.world.options.start == "expect" and self.world.options.in_memory and self.random.random() < 0.5:
                self.world.counts["pods replaced"] += 1
                one.rename()
                one.move()
                self.site.publish()

    def _stops(self, host: Host) -> None:
        if self._deployer.may_stop([host]):
            host.stop(self.random.choice(list(host.processes.values())))

    def _deploys(self, host: Host) -> None:
        self._deployer.deploy(host)

    def _upgrade(self, host: Host) -> None:
        if host.old:
            self.world.counts["programs upgraded"] += 1
            host.old = False
            if self._can_kill(host):
                host.kill()

    def _cuts_in_writes(self, host: Host) -> None:
        host.cut_power_soon()

    def _stalls(self, host: Host) -> None:
        process = self.random.choice(list(host.processes.values()))
        if not process.stalled:
            process.interruption = lambda: self._stall(host, process)

    def _stall(self, host: Host, process: Process) -> None:
        seconds = 0.0 if self.world.faults_ended else self._draw_duration_s()
        process.stalled_until = self.world.now + seconds
        options = self.world.options
        holds_leases = options.holders or options.users or options.applications or options.jobs
        if options.lease_reads and not holds_leases:
            # Simulate suspending the host. Runs with ordinary leases skip this, as their holders cannot detect it.
            self.world.counts["hosts suspended"] += 1
            host.offset_s -= seconds * host.rate
            host.asleep_s += seconds * host.rate
        self.world.log(f"{process.name} stands still until {process.stalled_until:.3f}")
        if self.random.random() < 0.3:  # keep the process from finding out what changed during its pause
            self._partition_links(
                between([host], self.site.hosts), seconds + self.random.uniform(0.1, 1.5), "beyond a pause"
            )

    def _clock_jumps(self, host: Host) -> None:
        seconds = self.site.settings.election_timeout_s * self.random.choice((1.2, 3, 30))
        self.world.log(f"the clock of {host.name} jumps ahead by {seconds:.3f} s")
        host.offset_s += seconds
        self._set_clock(host, host.rate)

    def _drift(self, host: Host) -> None:
        self._set_clock(host, 1 + self.random.uniform(-1, 1) * self.world.options.drift)

    def _set_clock(self, host: Host, rate: float) -> None:
        host.set_rate(rate)
        for process in host.processes.values():
            process.schedule()

    # -- disks ---------------------------------------------------------------------------------------------------------

    def _full_disks(self, host: Host) -> None:
        disk = host.volume.disk
        self.world.log(f"{host.name} has a full disk")
        disk.capacity_bytes = sum(map(len, disk.files().values())) + self.random.choice((0, 1000, 5000))
        self.world.after(self._draw_duration_s(), setattr, disk, "capacity_bytes", None)

    def _hanging_disks(self, host: Host) -> None:
        host.volume.hang(self.world.now, self._draw_duration_s())
        self.world.log(f"{host.name} has a disk that hangs until {host.volume.hangs_until:.3f}")

    def _failing_syncs(self, host: Host) -> None:
        self._fail(host, "fdatasync", "fdatasync", "fsync", "sync_directory")

    def _failing_writes(self, host: Host) -> None:
        self._fail(host, "pwrite", "pwrite", "rename", "create", "unlink", "pread")

    def _fail(self, host: Host, *operations: str) -> None:
        operation = self.random.choice(operations)
        self.world.log(f"{host.name} is to fail at {operation}")
        host.volume.disk.fail(errno.EIO, operation, after=self.random.randrange(5), times=1)

    def _bit_flips(self, host: Host) -> None:
        volume = host.volume
        if not volume.incarnation or not self.site.can_spare(host):
            return
        host.cut_power() if self.random.random() < 0.5 else host.kill()
        files = [
            path for path, data in volume.disk.files().items() if path.parent.name in ("wal", "snapshots") and data
        ]
        path = self.random.choice(sorted(files))
        volume.flipped = True
        self.site.oracle.lost.add(volume.incarnation)
        self.world.counts["bits flipped"] += 1
        self.world.log(f"{host.name} has a bit flipped in byte {volume.disk.rot(path)} of {path}")

    def _lost_disks(self, host: Host) -> None:
        if self.world.options.in_memory:
            self._restart(host)
        elif host.volume.incarnation and self.site.can_spare(host):
            host.lose_disk()
            lagging = self.random.choice(self.site.hosts)
            if self.world.options.start == "both" and lagging.processes and self.random.random() < 0.6:
                self.world.play(self._interrupt_join(host, lagging))

    def _late_mounts(self, host: Host) -> None:
        if host.volume.incarnation and self.site.can_spare(host):
            self.world.play(self.mount_late(host, self._draw_duration_s()))

    def mount_late(self, host: Host, seconds: float) -> Script:
        """Simulate a disk that is mounted late.

        The host runs with an empty data directory for a while, and then with its real disk.
        """
        real, oracle, was_calm = host.volume, self.site.oracle, self.world.faults_ended
        away = real.incarnations - oracle.lost
        host.lose_disk()
        empty = host.volume
        host.start()
        yield seconds

        def unneeded() -> bool:
            node = host.node
            return not (node and node.volume is empty and oracle.is_member(node)) or oracle.can_spare(node)

        yield from self.world.until(unneeded, 1.0)
        is_too_late = host.deleted or oracle.closed or self.world.faults_ended != was_calm
        if host.volume is empty and unneeded() and not is_too_late:
            self.world.log(f"{host.name} gets its real disk back")
            self.world.counts["disks restored after an empty start"] += 1
            host.kill()
            oracle.lost = (oracle.lost | empty.incarnations) - away
            record = oracle.membership.members.get(host.node_id)
            if host.node_id in oracle.removed or (record and record.incarnation not in ("", real.incarnation)):
                oracle.reverted(real.incarnation, host.node_id, sys.maxsize)
            real.disk.heal()
            real.disk.capacity_bytes = None
            host.insert(real)
            host.start()

    def _old_disks(self, host: Host) -> None:
        """Copy a host's disk now, and roll the disk back to that copy later."""
        node, oracle = host.node, self.site.oracle
        if node is not None and host.volume.incarnation == node.incarnation and not host.volume.flipped:
            copy, index = host.volume.copy(self.random), max(oracle.memberships, default=0)
            if host.volume.durable.hard_state.commit >= index > 0:
                self.world.after(self._draw_duration_s(), self._revert, host, node, copy, index)

    def _revert(self, host: Host, node: ObservedNode, copy: Volume, index: int) -> None:
        """Roll a disk back to ``copy``, but only if the other voters also have every log entry that is on it.

        This is the kind of rollback that docs/disks.md covers.
        """
        oracle, leader, own = self.site.oracle, self.site.leader(), host.volume.durable
        if self.world.faults_ended or max(oracle.memberships) != index or host.volume.incarnation != node.incarnation:
            return
        last, term = own.last_index(), own.hard_state.term
        if (
            leader is None
            or leader.node_id == node.node_id
            or leader.raft.pending_membership_index > leader.raft.log.applied
            or not (oracle.can_spare(host.node) or (len(oracle.membership.voters) == 2 and not oracle.lost))
            or not all(
                oracle.holds(voter, last, term) for voter in oracle.membership.voters | oracle.membership.outgoing
            )
            or last > oracle.committed_index
        ):
            self.world.after(0.03, self._revert, host, node, copy, index)
            return
        host.cut_power()
        host.insert(copy)
        oracle.reverted(node.incarnation, node.node_id, term)
        self.world.counts["disks reverted"] += 1
        self.world.log(f"{host.name} gets an old copy of its disk")
        if len(oracle.membership.voters) == 2:
            host.start()  # restart before the leader steps down and forgets which entries this disk acknowledged

    # -- cluster changes -----------------------------------------------------------------------------------------------

    def _changes(self, _: Host) -> None:
        self.operator.change()

    def _transfers(self, _: Host) -> None:
        to = self.random.choice(self.site.hosts)
        self.operator.call(f"hand over to {to.node_id}", lambda cluster: cluster.transfer_leadership(to.node_id))
        if to.processes and self.random.random() < self.world.options.ambushes:
            self._stalls(to)

    def _control_job(self, _: Host) -> None:
        jobs = self.site.jobs.jobs
        job = self.random.choice([*jobs, *(job for job in jobs if job.state.paused)])
        action = "resume" if job.state.paused else self.random.choice(("run", "pause"))
        due_in_s = job.state.next - job.clock() - 0.03 * self.random.random()
        self.world.after(
            min(max(0.0, due_in_s), 1.5),  # timed to race with the scheduler as it claims the job's next run
            self.operator.call,
            f"{action} {job.name}",
            lambda cluster: steer_job(cluster.store, job.name, action),
        )

    def _snapshots(self, _: Host) -> None:
        self.operator.call("take a snapshot", lambda cluster: cluster.snapshot())
