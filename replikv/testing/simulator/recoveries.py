"""Disasters that a cluster can survive only through quorum recovery or a backup.

docs/kubernetes.md describes which data is preserved.
"""

import contextlib
import dataclasses
import datetime
import errno
import itertools
import math
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

import trio

from replikv.errors import (
    ConfigurationError,
    LeaseExpiredError,
    OutcomeUnknownError,
    QuotaExceededError,
    UnavailableError,
)
from replikv.machine.record import mod_revision_of
from replikv.peer.bootstrap.expect import dns_staleness_max_s
from replikv.peer.monitoring.restores import restore_in
from replikv.raft.errors import InvalidChangeError, ProposalDroppedError
from replikv.raft.membership import ChangeKind, MemberChange, MembershipChange, Transition
from replikv.storage.generations import Generation
from replikv.testing.simulated_disk import SimulatedDisk
from replikv.testing.simulator.disasters import Disasters
from replikv.testing.simulator.disks import BACKUPS, Mount, SimulatedBackupLocation, Volume
from replikv.testing.simulator.host import Host, Site
from replikv.testing.simulator.network import between
from replikv.testing.simulator.oracle import ObservedNode
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.world import EPOCH, Script, violated

__all__ = ["Recoveries", "check_recovery"]

_WRITE_ERRORS: Final = (OutcomeUnknownError, QuotaExceededError, UnavailableError)
_LEASE_TTL_S: Final = 120.0
"""A lease TTL that is longer than the waiting period before any quorum recovery."""


def check_recovery(site: Site, node: ObservedNode) -> None:
    """Check the preconditions of the quorum recovery that ``node`` is about to perform."""
    hosts = {host.node_id: host for host in site.hosts if host.enabled or host.deleted}
    running = _nodes(hosts.values())
    alive = {one.incarnation for one in running if not one.driver.ended} | {node.incarnation}
    alive -= {one.incarnation for one in running if one.driver.outdated}
    alive |= {host.volume.incarnation for host in hosts.values() if not host.processes}
    newest = max((node, *running), key=lambda one: one.raft.membership_index).raft.membership
    present = {name for name, record in newest.members.items() if record.incarnation in alive}
    quorum = all(2 * len(half & present) > len(half) for half in (newest.voters, newest.outgoing) if half)
    # A node with an empty log may start a recovery even if a quorum is alive. The initial members may be stuck waiting
    # for the member that was supposed to restore the backup.
    # Nor is a quorum of any use in a log that only a node that cannot vote has, after a crash interrupted its recovery.
    began = node.driver.admission.recovery.log_index
    is_known = any(one.raft.log.last_index() >= began for one in running if not one.driver.outdated)
    if quorum and is_known and node.raft.log.last_index():
        violated(
            "recovery is the last resort",
            f"{node.node_id} started a recovery even though {sorted(present)} form a quorum",
        )
    if durable := [name for name in newest.members if name in site.durable]:
        violated(
            "recovery is the last resort",
            f"{node.node_id} started a recovery even though {durable} are durable members",
        )
    for other in (node, *running):
        leaderless_s = site.oracle.leaderless_s(other)
        if leaderless_s < 0.7 * dns_staleness_max_s(node.driver.settings) and not site.world.options.clock_jumps:
            violated(
                "recovery is the last resort",
                f"{other.node_id} had a leader only {leaderless_s:.1f} s before a recovery",
            )
        if other.raft.log.last_entry_id()[::-1] > node.raft.log.last_entry_id()[::-1]:
            violated(
                "recovery keeps the newest data",
                f"{node.node_id} started a recovery, but {other.node_id} has a newer log",
            )
    if holders := [process.name for process, lease in site.long_leases if not process.exited and lease.remaining_s]:
        violated(
            "holders stop in time",
            f"{node.node_id} started a recovery, which ends all leases, but {holders} still rely on their leases",
        )


class Recoveries(Disasters):
    """Extends Disasters with scenarios that lose a majority of the members, or all of them."""

    def __init__(self, sites: list[Site]) -> None:
        super().__init__(sites)
        self._intervals_behind = 1.5
        self._has_restored = False
        self._shutdown_random = self._world.random("last shutdown")
        self._numbers = itertools.count()
        # Maps each key to the time and revision at which its put was acknowledged.
        self._acknowledged: dict[str, tuple[float, int]] = {}
        # Maps each of those keys to the index and term of the entry that committed it.
        self._entry_ids: dict[str, tuple[int, int]] = {}

    def outnumbered(self) -> bool:
        """Delete a majority of the pods simultaneously. The survivors must recover all data that any of them holds."""
        site, world, random, options = self._site, self._world, self._random, self._options
        if not options.pods or site.durable:
            return False
        self._scale_up(max(2, options.peers))
        self._expect_writable(site.enabled_hosts(), self._origin)
        mixed = not options.in_memory and random.random() < 0.15
        if mixed:
            durable = site.add_host()
            durable.ephemeral = False
            site.durable.add(durable.node_id)
            durable.enable()
            self._expect_writable([durable], self._origin)
        world.advance(1.0)
        hosts, membership = site.enabled_hosts(), site.processes()[0].node.raft.membership
        voters = [host for host in hosts if host.node_id in membership.voters]
        if len(voters) < 2 or membership.joint:
            return False
        victims = random.sample(voters, random.randint((len(voters) + 1) // 2, len(voters) - 1))
        survivors = [host for host in hosts if host not in victims]
        if len(voters) >= 3 and random.random() < 0.5:
            self._depose(survivors)
        elif len(voters) >= 3 and not mixed and random.random() < 0.4:
            self._begin_demotion(victims)
        else:
            self._spawn(survivors[:1], lambda process: process.cluster.transfer_leadership(survivors[0].node_id))
        self._spawn(survivors[-1:], self._hold)
        writers = [self._spawn(victims, self._keep_writing), self._spawn(hosts, self._keep_writing)]
        world.advance(1.0)
        site.network.partition(
            between(survivors[: random.randint(0, len(survivors))], victims), math.inf, "survivors lag"
        )
        world.advance(random.choice((0.3, 2.5)))
        if len(survivors) >= 2 and not (options.in_memory or mixed) and random.random() < 0.3:
            self._roll_back(survivors[-1])
        site.network.partition(between(survivors, victims), math.inf, "the majority is unreachable")
        if (leader := site.leader()) and leader.process.host in survivors:
            self._propose(MembershipChange((MemberChange(ChangeKind.ADD_LEARNER, victims[0].node_id),)))
        waited_s = dns_staleness_max_s(site.settings)
        # the victims are still in DNS, so recovery must not start yet
        world.advance(random.choice((0.0, 0.0, waited_s + 3.0)))
        for stop_writing in writers:
            stop_writing()
        logs = _nodes(survivors)
        kept = self._backed_up(world.now)
        kept |= {key for key, entry_id in self._entry_ids.items() if any(_has(node, key, *entry_id) for node in logs)}
        for host in victims:
            if host is victims[0] and not mixed and random.random() < 0.3:
                host.lose_disk()  # the host responds under its old node id, but is no longer a voter
                host.start()
            else:
                host.delete(gracefully=False)
        site.network.heal()
        if mixed:
            world.advance(waited_s + 5.0)
            return True
        for _ in range(random.randint(0, len(victims))):
            site.add_host().enable()
        # keep restarting the survivors, at intervals shorter than the waiting period for a recovery
        if random.random() < 0.4 and not options.in_memory:
            world.play(self._keep_restarting(survivors, until=world.now + 3 * waited_s))
        foreign = (
            BACKUPS / Generation(1000, "f" * 32, 1 << 50, datetime.datetime.fromtimestamp(EPOCH, datetime.UTC)).name
        )
        if planted := options.backup and any(node.raft.log.last_index() for node in logs) and random.random() < 0.4:
            site.backups.disk.open(foreign, create=True).close()  # as if another cluster had taken over the location
        before = world.counts["quorum recoveries"]
        self._written.clear()
        if len(hosts := site.enabled_hosts()) == 1:
            # A lone survivor recovers too, but its writes have to wait for a second pod.
            self._waiting(hosts)
            if not world.advance_until(lambda: hosts[0].ready, options.calm_s):
                violated("liveness", f"{hosts[0].name} has not recovered: {hosts[0].doctor_findings()}")
            world.advance(0.5)
            self._scale_up(2)
        self._expect_writable(site.enabled_hosts(), self._origin)
        if planted and foreign in site.backups.disk.files():
            site.backups.disk.unlink(foreign)
        if world.counts["quorum recoveries"] > before + 1:
            violated("recovery is the last resort", "the cluster was recovered twice")
        self._check_data(site, kept, renumbered=world.counts["quorum recoveries"] > before)
        return True

    def _depose(self, survivors: list[Host]) -> None:
        """Leave one survivor with a long log from an old term, and prevent it from learning the new term."""
        deposed = survivors[0]
        self._spawn([deposed], lambda process: process.cluster.transfer_leadership(deposed.node_id))
        self._world.advance(0.3)
        self._site.network.partition(between([deposed], self._site.hosts), math.inf, "deposition")
        writers = [self._spawn([deposed], self._write_without_quorum) for _ in range(3)]
        self._world.advance(2.5 * self._site.settings.election_timeout_s)
        for stop_writing in writers:
            stop_writing()

    def _begin_demotion(self, victims: list[Host]) -> None:
        """Put the cluster into a joint configuration whose incoming voters are the survivors."""
        changes = tuple(MemberChange(ChangeKind.ADD_LEARNER, host.node_id) for host in victims)
        self._propose(MembershipChange(changes, Transition.JOINT_EXPLICIT))

    def _propose(self, change: MembershipChange) -> None:
        if (leader := self._site.leader()) is not None and not leader.process.stalled:
            with contextlib.suppress(ProposalDroppedError, InvalidChangeError):
                leader.process.do(leader.driver.node.propose_membership, change)

    def _roll_back(self, host: Host) -> None:
        """Roll back a survivor's disk, and wait until it has detected the rollback and is about to rejoin."""
        copy = host.volume.copy(self._random)
        self._world.advance(0.5)
        host.kill()
        host.insert(copy)
        host.start()
        self._world.advance_until(lambda: any(node.driver.outdated for node in _nodes([host])), 1.0, 0.002)

    async def _write_without_quorum(self, process: Process) -> None:
        while True:
            with trio.move_on_after(0.02), contextlib.suppress(OutcomeUnknownError, UnavailableError):
                await process.cluster.store.delete("nothing")
            await trio.sleep(0.01)

    def recreated(self) -> bool:
        """Replace all hosts, once or twice, and check that the new hosts restore the backup."""
        site, world, random, options = self._site, self._world, self._random, self._options
        if not options.backup:
            return False
        kept: set[str] = set()
        for again in range(random.choice((1, 2, 2))):
            self._written.clear()
            stop_writing = self._spawn(site.enabled_hosts(), self._keep_writing)
            if not again and random.random() < 0.3:
                site.backups.disk.fail(errno.EIO)
                world.advance(2.0)
                site.backups.disk.heal()
            stepping_in = not again and random.random() < 0.3
            if stepping_in:
                self._fail_leaders_backups()
            world.advance(random.choice((0.3, 0.3, 3.5)) if again else 4.5)
            if not (again or stepping_in) and options.start == "expect" and options.backup_bytes_per_s > 1000:
                if idle := random.random() < 0.6:  # a second cluster can write a backup while this one is idle
                    stop_writing()
                    world.advance(2.5)
                self._start_staging()
                if idle:
                    stop_writing = self._spawn(site.enabled_hosts(), self._keep_writing)
                    world.advance(3.5)
            stop_writing()
            # The bandwidth limit can delay even the first backup, without which revisions are expected to start over.
            if not world.advance_until(lambda: any(path.suffix == ".backup" for path in site.backups.disk.files()), 60):
                violated("liveness", "the first backup was never written")
            gracefully = options.fast and not stepping_in and random.random() < 0.5
            kept |= set(self._acknowledged) if gracefully else self._backed_up(world.now)
            if options.fast and self._shutdown_random.random() < 0.5:
                self._disturb_leader(hangs=gracefully)
                kept |= set(self._acknowledged) if gracefully else set()
            self._replace_all(gracefully=gracefully)
            self._has_restored = True
            if options.start == "expect" and options.pods and random.random() < 0.4:
                self._delete_first_initial_member()
            elif random.random() < 0.5:
                site.backups.disk.fail(errno.EIO, random.choice(("*", "open", "list_directory")))
                world.after(4.0, site.backups.disk.heal)
            self._origin = self._expect_writable(site.enabled_hosts(), None)
            self._check_data(site, kept, renumbered=True)
            self._check_loss_is_reported()
            self._acknowledged = {key: one for key, one in self._acknowledged.items() if key in kept}
        return True

    def _disturb_leader(self, *, hangs: bool) -> None:
        """Let the other hosts acknowledge writes that the leader lacks, because its disk hangs or it has shut down."""
        world, hosts = self._world, self._site.enabled_hosts()
        host = next((one for one in hosts for node in _nodes([one]) if node.raft.leader == node.node_id), None)
        others = [one for one in hosts if one is not host and one.ready]
        if host is None or not others:
            return
        if hangs:
            host.volume.hang(world.now, self._shutdown_random.choice((0.6, 4.0)))
        else:
            leader = next(process for process in host.processes.values() if host.node_id in process.nodes)
            leader.stop()
            world.advance_until(lambda: leader.exited, self._options.calm_s, 0.01)
        stop_writing = self._spawn(others, self._keep_writing)
        world.advance(0.3)
        stop_writing()

    def _check_acknowledged(self, process: Process) -> None:
        """Check that a cluster does not rely on a single disk after a restore, or with ``expect`` after a recovery."""
        options = self._options
        expects_two = options.start == "expect" and options.peers > 1
        if expects_two or (self._has_restored and options.peers >= 3 and options.voters_max > 1):
            index, nodes = process.node.driver.applier.index, _nodes(self._site.enabled_hosts())
            if len(holders := [node.node_id for node in nodes if node.durable.last_index() >= index]) < 2:
                violated("writes are on two pods", f"a write after a disaster is stored only by {holders}")

    def _check_loss_is_reported(self) -> None:
        """Check that a restore which has lost an acknowledged write carries a warning."""
        for node in _nodes(self._site.enabled_hosts()):
            mark = restore_in(node.driver.admission.membership)
            if mark and mark.is_final and any(key not in node.replica.keyspace for key in self._acknowledged):
                violated("recovery keeps the newest data", f"{node.node_id} silently restored an incomplete backup")

    def _delete_first_initial_member(self) -> None:
        """Delete the initial member that is supposed to restore the backup, before the restore happens.

        The remaining members must not start the cluster without the backup's data.
        """
        site, hosts = self._site, self._site.enabled_hosts()
        site.backups.disk.fail(errno.EIO)
        if self._world.advance_until(lambda: len(_nodes(hosts)) == len(hosts), 10.0):
            min(hosts, key=lambda host: host.node_id).delete(gracefully=False)
            site.add_host().enable()
        site.backups.disk.heal()

    def _fail_leaders_backups(self) -> None:
        """Make the backup location unreachable for the leader only, so that another voter has to take over backups."""
        for process in self._site.processes():
            for peer in process.cluster._runner.peers:
                if peer.monitor.is_leader and peer.supervisor.backup and len(self._hosts) > 1:
                    peer.supervisor.backup.location = SimulatedBackupLocation(
                        Mount(Volume(SimulatedDisk(self._random)), process)
                    )
                    self._intervals_behind = 2.5

    def _start_staging(self) -> None:
        """Start a second cluster that uses the same backup location, as if by mistake.

        It has a different name, so the original cluster must keep its backups.
        """
        other = Site(self._site.network, "x")
        other.oracle.closed, other.backups = True, self._site.backups
        self._sites.append(other)
        for host in other.initial_hosts:
            host.settings = dataclasses.replace(host.settings, cluster_name="staging")
            host.enable()
        self._expect_writable(other.initial_hosts, None)
        self._world.advance(3.0)
        stop_writing = self._spawn(other.initial_hosts, self._write_in_staging)
        self._world.advance(3.0)
        stop_writing()
        for host in other.initial_hosts:
            host.delete(gracefully=True)
        self._world.advance(3.0)

    def _replace_all(self, *, gracefully: bool) -> None:
        site, world, hosts = self._site, self._world, self._site.enabled_hosts()
        for host in hosts:
            host.down = True
            for process in list(host.processes.values()):
                process.stop() if gracefully else host.kill()
        if not world.advance_until(lambda: not any(host.processes for host in hosts), self._options.calm_s):
            violated("liveness", "a graceful shutdown did not finish")
        for host in hosts:
            host.lose_disk()
            host.down, host.joins = False, host not in site.initial_hosts
            if self._options.start == "expect":
                host.delete(gracefully=False)
                site.add_host().enable()
            host.start()
        if self._options.start == "expect":  # the cluster may have been scaled down, but a bootstrap needs every host
            self._scale_up(self._options.peers)

    def _scale_up(self, hosts: int) -> None:
        while len(self._site.enabled_hosts()) < hosts:
            self._site.add_host().enable()

    def _keep_restarting(self, hosts: list[Host], until: float) -> Script:
        recoveries = self._world.counts["quorum recoveries"]
        while True:
            yield 0.7 * dns_staleness_max_s(self._site.settings)
            if self._world.counts["quorum recoveries"] > recoveries:
                return
            if self._world.now > until + 20.0:
                violated("liveness", "survivors that kept restarting never recovered the quorum")
            self._world.counts["restarts while waiting for recovery"] += 1
            for host in hosts:
                host.kill()
                host.start()

    def _spawn(self, hosts: list[Host], task: Callable[[Process], Awaitable[None]]) -> Callable[[], None]:
        """Run a task on one of ``hosts``, and return a function that cancels it."""
        processes = [process for host in hosts for process in host.processes.values() if process.is_open]
        process, scope = self._random.choice(processes), trio.CancelScope()

        async def run(process: Process) -> None:
            with scope, contextlib.suppress(ConfigurationError, *_WRITE_ERRORS):
                await task(process)

        process.spawn(run)
        return lambda: process.do(scope.cancel)

    async def _hold(self, process: Process) -> None:
        store = process.cluster.store
        with contextlib.suppress(LeaseExpiredError):
            async with store.lease(_LEASE_TTL_S) as lease:
                self._site.long_leases.append((process, lease))
                await store.put("held", process.name, lease=lease)
                await trio.sleep_forever()

    async def _keep_writing(self, process: Process) -> None:
        while True:
            key = f"kept/{self._world.counts['quorum recoveries']}/{next(self._numbers):04}"
            with contextlib.suppress(*_WRITE_ERRORS):
                revision = await process.cluster.store.put(key, 1)
                self._acknowledged[key] = self._world.now, revision
                self._entry_ids[key] = _committed_in(process.node, key)
            await trio.sleep(self._random.random() / 5)

    async def _write_in_staging(self, process: Process) -> None:
        await process.cluster.store.put("staging", 1)

    def _backed_up(self, now: float) -> set[str]:
        """Return the keys that must have been backed up by ``now``."""
        peers = [peer for process in self._site.processes() for peer in process.cluster._runner.peers]
        interval_s = max((peer.supervisor.backup._interval_s() for peer in peers if peer.supervisor.backup), default=0)
        lag_s = self._intervals_behind * interval_s + 0.5 + 40 * self._options.write_s
        return {key for key, (at, _) in self._acknowledged.items() if self._options.backup and at < now - lag_s}

    def _check_data(self, site: Site, kept: set[str], *, renumbered: bool) -> None:
        """Check that the keys in ``kept`` survived. Only processes that have completed a write are checked."""
        issued = max((revision for _, revision in self._acknowledged.values()), default=0)
        for process in (process for process in site.processes() if self._written.get(process)):
            keyspace = process.node.replica.keyspace
            if missing := sorted(key for key in kept if keyspace.get_value(key) is None):
                violated(
                    "recovery keeps the newest data",
                    f"{process.name} is missing the keys {missing[0]} to {missing[-1]}",
                )
            if keyspace.get_value("staging") is not None:
                violated("recovery keeps the newest data", f"{process.name} has data from another cluster")
            if renumbered and keyspace.revision < issued + 1_000_000:
                violated(
                    "tokens grow",
                    f"{process.name} resumed at revision {keyspace.revision}, which is not far enough above the last"
                    f" issued revision {issued}",
                )
            held = keyspace.get("held")  # a lease request that was waiting for a leader may succeed after the recovery
            if renumbered and held is not None and mod_revision_of(held) < issued + 1_000_000:
                violated("ended leases are over", f"{process.name} still has a key whose lease predates the recovery")


def _nodes(hosts: Iterable[Host]) -> list[ObservedNode]:
    """Return the running peers that own the data directories of ``hosts``."""
    return [node for host in hosts for process in host.processes.values() if (node := process.nodes.get(host.node_id))]


def _committed_in(node: ObservedNode, key: str) -> tuple[int, int]:
    """Return the index and term of the entry that put ``key``, or of the snapshot if that entry has been compacted."""
    log = node.durable
    first = log.first_index()
    committed = log.entries(first, max(first, min(node.raft.log.committed, log.last_index()) + 1))
    index = max((entry.index for entry in committed if key.encode() in entry.data), default=first - 1)
    return index, log.term(index)


def _has(node: ObservedNode, key: str, index: int, term: int) -> bool:
    """Return whether the node has an acknowledged put, either in its replica or as an entry in its durable log.

    Other entries with the same key are attempts that had no effect: their session was evicted, or a new leader
    overwrote them.
    """
    log = node.durable
    is_logged = log.first_index() <= index <= log.last_index() and log.term(index) == term
    return is_logged or node.replica.keyspace.get_value(key) is not None
