"""A drill that takes unrenewed leases through every kind of leader change, while the invariants check both bounds."""

import itertools
from collections.abc import Callable

import trio

from replikv.cluster.cluster import Cluster
from replikv.testing.simulator.drills.cluster import DrillCluster
from replikv.testing.simulator.expiry_invariants import CRASH_LOSS_S, KEY_PREFIX
from replikv.testing.simulator.holders import expected_errors
from replikv.testing.simulator.host import Host
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.ttl_writers import LONG_TTL_S, MEDIUM_TTL_S, renew, write_with_ttl

__all__ = ["ExpiryDrill"]


class ExpiryDrill:
    """The drill's steps. Each begins with new leases, and the long leases of earlier steps stay."""

    def __init__(self, cluster: DrillCluster) -> None:
        self._cluster = cluster
        self._world, self._random, self._oracle = cluster.world, cluster.random, cluster.site.oracle
        self._keys = (f"{KEY_PREFIX}drill/{number}" for number in itertools.count())
        # The current step's long leases: one that was granted, and one that belongs to a key.
        self._leases: list[int] = []

    def run(self) -> None:
        """Run every step, which takes about two simulated minutes."""
        self._cluster.resize()
        steps = [self._restart_leader, self._pause, self._install_snapshot, self._renew_recorded, self._renew_in_flight]
        if not self._cluster.options.in_memory:
            steps.append(self._restart_all)
        # The long step goes first, because a crash may lose more of a lease that has been renewed slowly.
        for step in (self._crash_after_a_minute, *self._random.sample(steps, len(steps))):
            self._run_step(step)
        self._world.advance(MEDIUM_TTL_S)

    def _run_step(self, step: Callable[[], None]) -> None:
        cluster = self._cluster
        cluster.begin(f"expiry:{step.__name__.replace('_', ' ')}")
        cluster.call(self._random.choice(cluster.up()), "write keys with a TTL", self._create_leases)
        self._world.advance(2.5)  # more than a handover may lose
        step()
        cluster.settle()
        self._oracle.expiry.only_graceful = False

    async def _create_leases(self, cluster: Cluster) -> None:
        for ttl_s in (MEDIUM_TTL_S, LONG_TTL_S):
            await write_with_ttl(self._oracle, self._random, cluster.store, key := next(self._keys), ttl_s)
        sent, lease = self._world.now, await cluster.store.grant_lease(LONG_TTL_S)
        self._oracle.lease_invariants.record_grant(lease, LONG_TTL_S, sent)
        self._leases = [lease, cluster.store.entry(key).lease or 0]

    async def _renew(self, cluster: Cluster) -> None:
        for lease in self._leases:
            await renew(self._oracle, cluster.store, lease)

    def _follower(self) -> Host:
        return self._random.choice(self._cluster.voters(self._cluster.leader()))

    def _crash(self) -> None:
        cluster, host, old = self._cluster, self._cluster.leader(), self._cluster.site.leader()
        cluster.isolate(host) if self._random.random() < 0.5 else host.kill()
        cluster.expect(lambda: cluster.site.leader() not in (None, old), "no new leader has been elected")

    def _restart(self, hosts: list[Host], gap_s: float = 0.0) -> None:
        self._oracle.expiry.only_graceful = True
        for host in hosts:
            host.down = True
            host.stop(host.processes[0])
            self._world.advance(gap_s)
        self._cluster.expect(lambda: not any(host.processes for host in hosts), "not every process has stopped")
        for host in hosts:
            self._cluster.start(host)

    # -- steps ---------------------------------------------------------------------------------------------------------

    def _crash_after_a_minute(self) -> None:
        if self._random.random() < 0.5:  # the periodic checkpoint then has only the lease clock to advance
            self._cluster.make_leader(self._follower())
        self._world.advance(CRASH_LOSS_S + 2.0)
        self._crash()

    def _restart_leader(self) -> None:
        self._restart([self._cluster.leader()])

    def _restart_all(self) -> None:
        """Stop all processes, at once or in a random order, and restart them from snapshots."""
        hosts = self._cluster.up()
        self._cluster.compact(hosts)
        self._restart(self._random.sample(hosts, len(hosts)), self._random.choice((0.0, 0.02, 0.2)))

    def _pause(self) -> None:
        """Pause every process, so that the leader usually keeps its term."""
        pause_s = 1.5 * self._cluster.timeout_s
        for host in self._cluster.up():
            host.processes[0].stalled_until = self._world.now + pause_s
        self._world.advance(pause_s + self._cluster.timeout_s)

    def _install_snapshot(self) -> None:
        """Hand over to a voter that knows the recorded deadlines only from a snapshot."""
        cluster, host = self._cluster, self._follower()
        cluster.isolate(host)
        cluster.make_leader(self._random.choice(cluster.voters(host, cluster.leader())))
        self._world.advance(1.2 * cluster.timeout_s)
        cluster.compact(cluster.voters(host))
        cluster.settle()
        cluster.make_leader(host)

    def _renew_recorded(self) -> None:
        """Renew leases for the first time after a checkpoint, and lose the leader right afterwards."""
        self._cluster.make_leader(self._follower())
        self._cluster.call(self._follower(), "renew the leases", self._renew)
        self._crash()

    def _renew_in_flight(self) -> None:
        """Renew leases for the first time while slow disks hold up the checkpoint of a handover."""
        cluster = self._cluster

        async def renew_soon(process: Process) -> None:
            await trio.sleep(0.1 * cluster.timeout_s)
            with expected_errors(self._world):
                await self._renew(process.cluster)

        for host in cluster.voters(cluster.leader()):
            host.volume.hang(self._world.now, 0.4 * cluster.timeout_s)
        cluster.leader().processes[0].spawn(renew_soon)
        cluster.make_leader(self._follower())
