"""The hosts of a simulated cluster. Each host restarts its processes when they exit, and checks why they exited."""

import contextlib
import dataclasses
import errno
import itertools
import math
from collections.abc import Collection
from functools import partial
from random import Random
from typing import Any, Final, Literal

from replikv.cluster.cluster import Cluster
from replikv.errors import (
    ClusterClosedError,
    CorruptionError,
    InternalError,
    RemovedError,
    ReplikvError,
    StorageError,
    UpgradeRequiredError,
    WrongClusterError,
)
from replikv.peer.membership.description import Description
from replikv.raft.roles import Role
from replikv.settings import Settings
from replikv.storage.base import StorageFullError
from replikv.store.leases import Lease
from replikv.testing.simulated_disk import SimulatedDisk
from replikv.testing.simulator.base_process import BaseProcess
from replikv.testing.simulator.disks import BACKUPS, DIRECTORY, Mount, SimulatedBackupLocation, Volume
from replikv.testing.simulator.jobs import Jobs
from replikv.testing.simulator.network import Network
from replikv.testing.simulator.oracle import ObservedNode, Oracle, crowded_zone
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.state_machine import StateMachineFactory
from replikv.testing.simulator.transport import SimulatedTransport
from replikv.testing.simulator.world import BaseHost, violated

__all__ = ["Host", "Site"]

_OLD_PROGRAM_PROBABILITY: Final = 0.4
"""The probability that a host starts out without the StateMachine, in runs with ``old_programs``."""
_CALLS_AHEAD: Final = 60
_WRITES_AHEAD: Final = 6


class Site:
    """The hosts of one deployment.

    Different sites use the same node ids, so ``prefix`` is added to host names to keep them unique.
    """

    def __init__(self, network: Network, prefix: str = "") -> None:
        self.network = network
        self.world = world = network.world
        self.prefix = prefix
        options = world.options
        self.settings = options.settings()
        self.machine_factory = StateMachineFactory(options.machine, options.commands) if options.machine else None
        self.oracle = Oracle(world, self.machine_factory)
        self.service = f"{prefix}service:7001"
        """The DNS name that resolves to all enabled hosts."""
        self.jobs = Jobs(self.oracle)
        self.backups = Volume(SimulatedDisk(world.random("backups")))
        self.backups.disk.make_directory(BACKUPS)
        self.deleted: list[Host] = []
        """Deleted pods whose addresses are available for reuse."""
        self._numbers = itertools.count(1)
        self.hosts: list[Host] = []
        for _ in range(options.peers + options.spares):
            self.add_host()
        self.initial_hosts = self.hosts[: options.peers]
        self.learners: set[str] = set()
        """The node ids that the operator has added as permanent learners."""
        self.durable: set[str] = set()
        """The node ids of the members that have persistent disks, in a cluster whose other members are ephemeral."""
        self.long_leases: list[tuple[Process, Lease]] = []
        """Leases whose TTL is longer than the waiting period for a quorum recovery."""
        self.has_operator = True
        """Whether the simulated operator manages this site. False during drills (the scenarios in ``drills/``)."""
        self.removals: set[str] = set()
        """The node ids that the operator has asked to remove."""
        # The history of the service's DNS records, as (time of change, addresses) pairs.
        self._listings: list[tuple[float, list[str]]] = [(-1e9, [])]
        self.resolved: dict[BaseProcess | None, list[str]] = {}
        """Maps each process to the last DNS response it received."""
        self._random = world.random(self.service)
        network.names[self.service] = self._resolve

    def add_host(self) -> Host:
        """Add a host without starting it."""
        self.hosts.append(host := Host(self, next(self._numbers)))
        if self.deleted and host.random.random() < 0.3:
            self.world.counts["addresses reused"] += 1
            previous = self.deleted.pop()
            previous.superseded = True
            host.move(previous.address)
        return host

    def enabled_hosts(self) -> list[Host]:
        """Return the hosts that are supposed to be running."""
        return [host for host in self.hosts if host.enabled]

    def publish(self) -> None:
        """Update the DNS records. A terminating pod stays listed until its last process has exited."""
        listed = [host.address for host in self.hosts if host.enabled or host.deleted]
        self._listings.append((self.world.now, listed))

    def _resolve(self) -> list[str]:
        """Resolve the service name. The result is stale by a random amount, as if it came from a DNS cache."""
        as_of = self.world.now - self._random.random() * self.world.options.name_age_s
        answer = self.resolved[BaseProcess.current] = next(
            one for since, one in reversed(self._listings) if since <= as_of
        )
        return answer

    def processes(self) -> list[Process]:
        """Return the processes that currently have their ``Cluster`` open."""
        return [process for host in self.hosts for process in host.processes.values() if process.is_open]

    def backup_location(self, process: Process) -> Any:
        """Return the ``backup`` argument for a process."""
        return SimulatedBackupLocation(Mount(self.backups, process)) if self.world.options.backup else None

    def can_spare(self, host: Host) -> bool:
        """Return whether the guarantees still apply if a host loses its data."""
        return self.prevents_bootstrap([host.node_id]) and self.oracle.can_spare(host.node)

    def prevents_bootstrap(self, without: Collection[str]) -> bool:
        """Return whether a second bootstrap stays impossible if the nodes in ``without`` lose their data.

        Empty peers wait only for the listed hosts, so one of those must keep its data. With ``members=`` alone, they do
        not wait for all of them, so the first host is singled out.
        """
        start = self.world.options.start
        if start == "members":
            return self.hosts[0].node_id not in without
        return not self.oracle.committed_index or any(
            host.node_id not in without
            and host.node is not None
            and host.node.incarnation not in self.oracle.lost
            and host.node.durable.last_index()
            and host.node_id not in self.removals
            for host in (self.initial_hosts if start == "both" else self.enabled_hosts())
        )

    def crowded_zone(self) -> str:
        """Return a zone that holds half of the votes or more although the running hosts could avoid that, if any."""
        membership = self.oracle.membership
        zones = {host.zone for host in self.enabled_hosts() if self._may_vote(host)}
        return crowded_zone(membership, membership.voters) if len(zones) >= 3 else ""

    def _may_vote(self, host: Host) -> bool:
        record = self.oracle.membership.members.get(host.node_id)
        return record is not None and not Description.of(record).is_permanent_learner

    def leader(self) -> ObservedNode | None:
        """Return the leader with the highest term, or None if there is no leader."""
        leaders = [node for node in self.oracle.running() if node.raft.role is Role.LEADER]
        return max(leaders, key=lambda node: node.raft.term, default=None)


class Host(BaseHost):
    """A simulated host with a disk, running either a single process or several workers."""

    def __init__(self, site: Site, number: int) -> None:
        super().__init__(site.world, f"{site.prefix}n{number}")
        options = self.world.options
        self.site = site
        self.node_id = f"n{number}"
        self.processes: dict[int, Process] = {}
        has_workers = number == 1 or options.start == "expect" or options.workers_everywhere
        self.workers = options.workers if has_workers and not (options.in_memory or options.drills) else 0
        self.ephemeral = options.pods
        self.settings = _randomize_timing(site.settings, self.random) if options.own_timing else site.settings
        self.zone = f"z{self.random.randrange(options.zones)}" if options.zones and not options.drills else ""
        self.settings = dataclasses.replace(self.settings, zone=self.zone)
        self.enabled = False
        """Whether the host is supposed to be running."""
        self.down = False
        """Whether the host is being kept down even though it is enabled."""
        self.deleted = False
        """Whether the host is a deleted pod, which disappears when its last process exits."""
        self.joins = number > options.peers
        """Whether the host starts with ``join=`` instead of ``members=``. Used only with ``start="members"``."""
        self.learner = False
        """Whether the host joins with ``learner=True``."""
        self.start_mode: Literal["usual", "join", "directory"] = "usual"
        """How the host finds the cluster when it next starts: from the usual arguments, ``join=``, or stored data."""
        self.join_override: list[str] = []
        """Addresses to pass as ``join=`` at the next start, instead of the service name."""
        self.errors: list[ReplikvError] | None = None
        """If a scenario expects processes to exit with errors, the list that collects those errors. Otherwise None."""
        self.has_lost_disk = False
        """Whether the host has ever lost a disk."""
        self.old = options.old_programs and self.random.random() < _OLD_PROGRAM_PROBABILITY and bool(options.machine)
        """Whether the host's program still lacks the application's StateMachine."""
        self.starts = 0
        self.listed: set[str] = set()
        """The addresses that were passed in ``members=`` and ``join=`` at the last start."""
        self.address = ""
        self._moves = 0
        self.move()
        self.insert(self._empty_volume())
        if options.start == "expect":
            self.rename()

    @property
    def node(self) -> ObservedNode | None:
        """The host's most recent peer, which may have stopped."""
        return self.site.oracle.nodes.get(self.node_id)

    @property
    def ready(self) -> bool:
        """Whether the host is enabled, and all of its processes are running and ready."""
        running = self.enabled and len(self.processes) >= (self.workers or 1)
        return running and all(process.ready for process in self.processes.values())

    def doctor_findings(self) -> list[str]:
        """Return the ``doctor()`` findings of all processes on this host, except for those about jobs."""
        findings: list[str] = []
        for process in self.processes.values():
            with contextlib.suppress(ClusterClosedError):
                if not process.stalled:
                    process.do(lambda cluster: findings.extend(cluster._lifecycle.peer_findings()), process.cluster)
        return findings

    # -- starting ------------------------------------------------------------------------------------------------------

    def enable(self) -> None:
        """Enable the host, publish its address and start it."""
        self.enabled = True
        self.site.publish()
        self.start()

    def start(self) -> None:
        """Start any of the host's processes that should be running but are not."""
        world, random, options = self.world, self.random, self.world.options
        if not self.enabled or self.down:
            return
        if not self.processes and not world.faults_ended:
            if self.starts and random.random() < options.moves:
                world.counts["starts at a new address"] += 1
                self.move()
                self.site.publish()
            if options.cuts_in_writes and random.random() < 0.2:
                self.cut_power_soon()
        self.on = True
        if self.volume.stays_full:
            self.volume.disk.fail(errno.ENOSPC, "pwrite")
        for slot in range(self.workers or 1):
            if slot not in self.processes:
                self._start_process(slot)

    def _start_process(self, slot: int) -> None:
        site, random, options = self.site, self.random, self.world.options
        core: dict[str, Any] = {"pre_vote": not options.plain}
        if options.own_limits and (most := random.choice((150, 600, None))):
            core["entry_bytes_max"] = most  # entries above this size can be replicated only through a snapshot
        name = f"{self.name}/{slot}" if self.workers else self.name
        process = self.processes[slot] = Process(self, name, self.volume, site.oracle, core=core, old=self.old)
        arguments = process.arguments = self.arguments()
        self.listed = {*arguments.get("members", {}).values(), *arguments.get("join", ())}
        process.cluster = Cluster(
            self.node_id,
            **{"join": False, **arguments},
            data_dir=None if options.in_memory else DIRECTORY,
            ephemeral=self.ephemeral,
            backup=site.backup_location(process),
            workers=bool(self.workers),
            transport=SimulatedTransport(site.network, process),
            machine=None if site.machine_factory is None or self.old else site.machine_factory.make(),
            settings=_randomize_limits(self.settings, random) if options.own_limits else self.settings,
        )
        site.jobs.declare(process)
        self.starts += 1
        self.world.log(f"{name} starts as {self.node_id} with {arguments}")
        process.start(process.main, partial(self._on_exit, process))

    def arguments(self) -> dict[str, Any]:
        """Return the ``Cluster`` arguments that locate the cluster at the next start."""
        site, options = self.site, self.world.options
        members = {"members": {host.node_id: host.address for host in site.initial_hosts}}
        join = {"address": self.address, "join": self.join_override or [site.service]}
        if self.start_mode == "directory":
            return {"address": self.address}
        if self.start_mode == "join" or self.learner:
            return {**join, "learner": self.learner}
        if options.start == "expect":
            return {**join, "expect": options.peers}
        if options.start == "both":
            return {**members, **join}
        return join if self.joins else members

    def move(self, address: str = "") -> None:
        """Change the host's address. Call this only while no process is running."""
        hosts, before = self.site.network.hosts, self.address.partition(":")[0]
        if hosts.get(before) is self:
            del hosts[before]
        self.address = address or f"{self.name}-{self._moves}:7001"
        self._moves += 1
        hosts[self.address.partition(":")[0]] = self

    def rename(self) -> None:
        """Assign a random node id, like that of a new pod."""
        self.node_id = f"{self.random.getrandbits(16):04x}-{self.name}"

    # -- stopping ------------------------------------------------------------------------------------------------------

    def stop(self, process: Process) -> None:
        """Shut a process down gracefully. The host restarts it afterwards."""
        self.world.log(f"{process.name} is to shut down")
        if self.world.options.in_memory and self.node is not None:
            self.site.oracle.lost.add(self.node.incarnation)
        process.stop()

    def reload(self) -> list[Process]:
        """Start new workers alongside the running ones, as gunicorn does on SIGHUP, and return the old workers."""
        old = list(self.processes.values())
        self.processes = {-self.starts - number: process for number, process in enumerate(old, 1)}
        self.starts += len(old)
        self.start()
        return old

    def delete(self, *, gracefully: bool) -> None:
        """Delete the pod. Its disk and address are released when its last process exits."""
        self.world.log(f"{self.name} is deleted {'gracefully' if gracefully else 'at once'}")
        self.enabled, self.deleted = False, True
        self.site.oracle.lost |= self.volume.incarnations | ({self.node.incarnation} if self.node else set())
        if gracefully and self.processes:
            for process in self.processes.values():
                process.stop()
        else:
            self.on = False
            self.kill()

    def kill(self, *processes: Process) -> None:
        """Kill the given processes, or all of them. The OS closes their files and sockets, but keeps its page cache."""
        for slot, process in list(self.processes.items()):
            if processes and process not in processes:
                continue
            self.world.log(f"{process.name} is gone")
            del self.processes[slot]
            process.mount.close()
            process.finish()
            self.site.network.close_all(process)
            self.site.oracle.lost |= process.volatile_ids
            self.world.after(self.random.choice((0.1, 0.3, 1.0, 4.0)) * self.random.uniform(0.5, 1.5), self.start)
        if self.world.options.in_memory and len(self.site.initial_hosts) == 1:
            # With members= that lists only itself, it would start a second cluster (docs/clustering.md).
            self.joins |= bool(self.site.oracle.membership.ids - {self.node_id})
        if not self.processes:
            self.volume.disk.kill()
            if self.deleted and self in self.site.hosts:
                self.on = False
                self.site.hosts.remove(self)
                self.site.deleted.append(self)
                self.site.publish()
        if self.volume.disk.syncs_after_failure and not self.workers:
            violated(
                "failed syncs are final",
                f"{self.name} synced again after a failed sync: {self.volume.disk.syncs_after_failure}",
            )

    def cut_power(self) -> None:
        """Cut the power. The host stops responding, and loses some or all of its unsynced data."""
        self.world.counts["power cuts"] += 1
        self.world.log(f"{self.name} loses power")
        self.on = False
        self.kill()
        self.volume.disk.crash()
        self.volume.generation += 1

    def cut_power_soon(self) -> None:
        """Cut the power during an upcoming disk operation, favoring those that write a frame or finish a snapshot."""
        chance = self.random.random()
        if chance > 0.8:
            self.volume.disk.stop("rename", "*.snap")
        elif chance < 0.5:
            self.volume.disk.stop(
                self.random.choice(("pwrite", "fdatasync")), after=self.random.randrange(_WRITES_AHEAD)
            )
        else:
            self.volume.disk.stop(after=self.random.randrange(_CALLS_AHEAD))

    def _on_power_cut(self) -> None:
        self.on = False
        starting = not any(process.is_open for process in self.processes.values())
        self.world.counts["power cuts while starting" if starting else "power cuts in the middle of a call"] += 1
        for process in self.processes.values():
            process.exited = True
        self.world.after(0.0, self.cut_power)

    def _on_exit(self, process: Process, error: BaseException | None) -> None:
        """Check that a process exited for a legitimate reason, and follow the advice in its error message."""
        world, options = self.world, self.world.options
        self.kill(process)
        while isinstance(error, BaseExceptionGroup):
            error = (error.split(StorageError)[1] or error).exceptions[0]
        if error is None:
            return
        world.log(f"{process.name} has ended with {type(error).__name__}: {error}")
        world.counts[f"peers ended by {type(error).__name__}"] += 1
        if isinstance(error, InternalError) or not isinstance(error, ReplikvError):
            raise error
        if self.errors is not None:
            self.down = True
            self.errors.append(error)
        elif isinstance(error, CorruptionError):
            if not self.volume.flipped:
                violated("torn is not damaged", f"{self.name} reported corruption on an intact disk: {error}")
            self.lose_disk()
        elif isinstance(error, StorageError) and self._may_fail(process, error):
            if self.random.random() < 0.5:
                self.cut_power()
        elif isinstance(error, UpgradeRequiredError) and process.old:
            self.old = False
        elif isinstance(error, RemovedError) and (self.node_id in self.site.removals or self.has_lost_disk):
            self.joins, self.enabled = True, not options.plain
        elif isinstance(error, WrongClusterError) and self.has_lost_disk and options.start == "members":
            self.joins = True  # the operator removes the former member
        else:
            violated("ends for a reason", f"{process.name} exited unexpectedly with {type(error).__name__}: {error}")

    def _may_fail(self, process: Process, error: StorageError) -> bool:
        """Return whether an injected fault explains the error. A full disk stops only a peer that has no log yet."""
        options = self.world.options
        if not isinstance(error, StorageFullError):
            return bool(options.failing_syncs or options.failing_writes)
        has_log = self.volume.incarnation and self.volume.durable.last_index()
        # An outage also refuses to overwrite files, as btrfs does, which may prevent a start.
        return not has_log or (options.outage == "full" and process.left_at == math.inf)

    # -- disks ---------------------------------------------------------------------------------------------------------

    def insert(self, volume: Volume) -> None:
        """Swap in a different disk. Call this only while no process is running."""
        self.volume = volume
        volume.disk.on_stop = self._on_power_cut

    def lose_disk(self) -> None:
        """Replace the disk with an empty one."""
        self.kill()
        self.world.log(f"{self.name} gets an empty disk")
        self.world.counts["disks lost"] += 1
        self.site.oracle.lost |= self.volume.incarnations
        # If hosts start with members= alone, a majority that had lost their data would bootstrap a new cluster.
        self.joins |= len(self.site.initial_hosts) < 3 or any(host.has_lost_disk for host in self.site.initial_hosts)
        self.has_lost_disk = True
        self.insert(self._empty_volume())

    def _empty_volume(self) -> Volume:
        return Volume(SimulatedDisk(Random(self.random.getrandbits(64))))  # noqa: S311  # a function of the seed


def _randomize_timing(settings: Settings, random: Random) -> Settings:
    """Return settings with a random heartbeat interval, and sometimes a shorter election timeout."""
    timeout_s = settings.election_timeout_s * random.choice((1.0, 1.0, 1.0, 0.8))
    ticks = random.choice((4, 5, 10, 20))
    return dataclasses.replace(settings, election_timeout_s=timeout_s, heartbeat_interval_s=timeout_s / ticks)


def _randomize_limits(settings: Settings, random: Random) -> Settings:
    """Return settings with random limits that are low enough for a run to hit."""
    return dataclasses.replace(
        settings,
        keys_max=random.choice([10, 20, settings.keys_max]),
        state_bytes_max=random.choice([6000, settings.state_bytes_max]),
        leases_max=random.choice([2, 4, settings.leases_max]),
        sessions_max=random.choice([3, settings.sessions_max]),
        operations_per_command_max=random.choice([8, 12, settings.operations_per_command_max]),
    )
