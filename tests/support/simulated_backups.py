"""Simulated hosts with a backup location, and a record of the puts that they have acknowledged."""

import contextlib
import itertools
import math

from replikv import OutcomeUnknownError, UnavailableError
from replikv.machine.opaque import OpaqueMachine
from replikv.machine.replica import Replica
from replikv.storage.backups import BackupReader
from replikv.storage.generations import Listing, hash_name
from replikv.testing.simulator.disks import BACKUPS
from replikv.testing.simulator.network import between
from support.simulated import machines, start


class BackedUp:
    def __init__(self, simulation):
        self.simulation, self.site = simulation, simulation.site
        self.acknowledged = set()
        self._numbers = itertools.count()

    def wait(self, condition, limit_s=30.0, step_s=0.005):
        assert self.simulation.advance_until(condition, limit_s, step_s), self.findings()

    def findings(self):
        return {host.name: host.doctor_findings() for host in self.site.enabled_hosts()}

    def put(self, host, count=1, within_s=20.0):
        """Put new keys through a running process of this host, and return whether all were acknowledged in time."""
        wanted = len(self.acknowledged) + count

        async def put(process):
            while len(self.acknowledged) < wanted:
                key = f"key/{next(self._numbers)}"
                with contextlib.suppress(OutcomeUnknownError, UnavailableError):
                    await process.cluster.store.put(key, 1)
                    self.acknowledged.update(() if process.exited else [key])

        next(process for process in host.processes.values() if process.is_open and not process.stopping).spawn(put)
        return self.simulation.advance_until(lambda: len(self.acknowledged) >= wanted, within_s, 0.005)

    def missing_from(self, replica):
        return sorted(key for key in self.acknowledged if key not in replica.keyspace)

    def stop(self, *hosts):
        """Shut these hosts down together, and keep them down."""
        for host in hosts:
            host.down = True
            for process in list(host.processes.values()):
                process.stop()
        self.wait(lambda: not any(host.processes for host in hosts))

    def kill(self, *hosts):
        for host in hosts:
            host.down = True
            host.kill()

    def cut_off(self, *hosts):
        self.site.network.partition(between(hosts, self.site.hosts), math.inf, "test")

    def newest_backup(self):
        """Return the acknowledged keys that a restore would lose, and whether it would call the backup complete."""
        disk = self.site.backups.disk
        listing = Listing([path.name for path in disk.files() if path.parent == BACKUPS], hash_name(""), "")
        newest, state = listing.to_restore(), Replica(OpaqueMachine())
        with BackupReader(BACKUPS / newest.name, disk.open(BACKUPS / newest.name)) as reader:
            state.restore(reader.chunks())
        return self.missing_from(state), listing.is_final(newest)


@contextlib.contextmanager
def backed_up(keys=3, **options):
    """Yield a cluster whose keys are backed up, and its hosts, the leader first."""
    with machines(backup=True, **options) as (simulation, unstarted):
        cluster, hosts = BackedUp(simulation), start(simulation, unstarted)
        assert cluster.put(hosts[0], keys)
        simulation.advance(1.5)
        yield cluster, hosts
