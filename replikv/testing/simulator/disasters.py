"""Disasters that hit the cluster one at a time at the end of a run, after it has recovered from the other faults.

The outcome is judged from an application's point of view: by acknowledged writes, errors and ``doctor()`` findings. The
invariants that assume a single log are checked too, until a disaster may replace that log.
"""

import contextlib
import dataclasses
from collections.abc import Callable
from typing import Any, Final

import trio

from replikv.cluster.cluster import Cluster
from replikv.errors import OutcomeUnknownError, UnavailableError, WrongClusterError
from replikv.testing.simulated_disk import SimulatedDisk
from replikv.testing.simulator.disks import DIRECTORY, Volume
from replikv.testing.simulator.host import Host, Site
from replikv.testing.simulator.network import between
from replikv.testing.simulator.oracle import Oracle
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.transport import SimulatedTransport
from replikv.testing.simulator.world import violated

__all__ = ["Disasters"]

_OBSERVE_S: Final = 14.0
"""How long to observe a cluster that might never regain its quorum."""
_SETTLED_S: Final = 6.0
"""How long to wait for all delayed frames to arrive, and for all pauses and slow connection attempts to end."""


class Disasters:
    """The scenarios that the ``disaster`` option selects.

    Each public method runs one scenario, and returns whether it was applicable to this cluster.
    """

    def __init__(self, sites: list[Site]) -> None:
        self._sites = sites
        self._site = sites[0]
        self._world = self._site.world
        self._options = self._world.options
        self._random = self._world.random("disaster")
        self._hosts = self._site.enabled_hosts()
        self._origin = self._site.processes()[0].node.driver.admission.origin
        # Maps each process to the origin of the cluster that acknowledged its write, or to "" while the write is
        # pending.
        self._written: dict[Process, str] = {}

    def moved(self) -> bool:
        """Restart all hosts at different addresses, which are either new or taken over from one another."""
        if self._options.in_memory:
            return False
        addresses = [host.address if self._random.random() < 0.5 else "" for host in self._hosts]
        self._random.shuffle(addresses)
        for host, address in zip(self._hosts, addresses, strict=True):
            host.cut_power()
            host.move(address)
        self._site.publish()
        self._expect_writable(self._hosts, self._origin)
        return True

    def copied(self) -> bool:
        """Start a second process on a cloned directory, and check that it exits once it connects to the original."""
        options, site, original = self._options, self._site, self._random.choice(self._hosts)
        slow = 12 * (options.delay_s + options.jitter_s + options.turn_s) > site.settings.election_timeout_s
        if options.in_memory or slow or original.volume.flipped:
            return False
        # Wait until the original peer has saved its current address to disk.
        self._world.advance(2 * site.settings.election_timeout_s)
        # A partitioned clone of the only voter would assume that it had moved, and would record its new address.
        alone = any(process.node.raft.membership.voters == {original.node_id} for process in site.processes())
        if self._random.random() < 0.5 and not alone:  # isolate the clone, then let it reach only the original
            links = [link for host in site.hosts for link in (("n0", host.name), (host.name, "n0"))]
            site.network.partition([link for link in links if original.name not in link], 10.0, "copy")
            site.network.partition(links, 2 * site.settings.election_timeout_s, "copy")
        self._expect_rejected("copies end", original.volume.copy(self._random), settings=site.settings)
        return True

    def intruder(self) -> bool:
        """Try to join with an empty disk, and either the wrong cluster name or an existing member's node id."""
        settings, node_id = self._site.settings, self._random.choice(self._hosts).node_id
        self._world.advance(_SETTLED_S)
        arguments: dict[str, Any] = {"join": [self._site.service]}
        if self._random.random() < 0.4:
            settings, node_id = dataclasses.replace(settings, cluster_name="other"), "intruder"
        elif self._options.start == "expect":
            # with expect=, a new peer is allowed to replace a member that lost its disk
            arguments["expect"] = self._options.peers
        self._expect_rejected(
            "intruders end", Volume(SimulatedDisk(self._random)), node_id=node_id, settings=settings, **arguments
        )
        return True

    def relisted(self) -> bool:
        """Start a process with an empty disk and a different ``members=`` list than the cluster's.

        The process must join the existing cluster that ``join=`` points to.
        """
        volume, settings = Volume(SimulatedDisk(self._random)), self._site.settings
        self._world.advance(self._options.name_age_s)
        arguments = {"members": {"n0": "n0-0:7001"}, "join": [self._site.service], "settings": settings}
        joins = self._world.counts["peers joined"]
        self._try_start(volume, 5.0, lambda: self._world.counts["peers joined"] > joins, node_id="n0", **arguments)
        if self._world.counts["peers joined"] == joins and self._options.fast:
            violated("one cluster", "a process with a different members= list did not join the running cluster")
        return True

    def _expect_rejected(self, invariant: str, volume: Volume, **arguments: Any) -> None:
        """Check that a process on a new host fails to open its cluster, and that the existing cluster keeps working."""
        _, errors = self._try_start(volume, self._options.calm_s, **arguments)
        if not errors or not isinstance(errors[0], WrongClusterError):
            violated(invariant, f"expected the process to exit with WrongClusterError, but got {errors}")
        self._site.network.heal()
        self._expect_writable(self._hosts, self._origin)

    def _expect_join_waits(self, addresses: list[str]) -> None:
        """Check that an empty peer does not join while its join addresses point to two different clusters."""
        volume, settings = Volume(SimulatedDisk(self._random)), self._site.settings
        if self._options.fast and self._try_start(volume, 1.0, node_id="n0", join=addresses, settings=settings)[0]:
            violated(
                "one cluster",
                "a new peer joined a cluster even though its join addresses point to two different clusters",
            )

    def _try_start(
        self, volume: Volume, limit_s: float, done: Callable[[], bool] | None = None, **arguments: Any
    ) -> tuple[bool, list[BaseException | None]]:
        """Run a process on a new host for a while. Return whether its cluster opened, and the error it exited with."""
        site, errors = self._site, list[BaseException | None]()
        host, partitioned = Host(site, 0), any("n0" in link for link in site.network.cut)
        oracle = Oracle(self._world, None)  # the site's oracle knows only one process for each node id
        oracle.closed = True
        process = Process(host, "n0", volume, oracle, core={}, old=False)
        process.cluster = Cluster(
            **arguments,
            address=host.address,
            data_dir=DIRECTORY,
            backup=site.backup_location(process),
            transport=SimulatedTransport(site.network, process),
            machine=None if site.machine_factory is None else site.machine_factory.make(),
        )
        process.start(process.main, errors.append)
        try:
            self._world.advance_until(
                done or (lambda: (process.is_open and not partitioned) or bool(errors)), limit_s, 0.01
            )
            return process.is_open, errors
        finally:
            process.finish()

    def majority(self) -> bool:
        """Wipe all hosts but one, and check that the wiped hosts do not bootstrap a new cluster.

        The surviving host may be partitioned from them at first.
        """
        if self._options.start == "members" or len(self._hosts) < 2:
            return False  # with members= alone, a majority of wiped hosts is supposed to bootstrap a new cluster
        intact = [host for host in self._hosts if host.node and host.node.driver.admission.origin == self._origin != ""]
        if not intact:
            return False  # an earlier disaster has left no host with the data
        survivor = self._random.choice(intact)
        if (
            survivor in self._site.initial_hosts or self._options.start == "expect"
        ):  # bootstrapping peers contact members that joined later, but do not wait for them to respond
            self._site.network.partition(
                between([survivor], self._hosts), self._random.choice((0.5, 3.0, _OBSERVE_S)), "survivor"
            )
        self._world.advance(self._options.name_age_s)
        for host in self._hosts:
            if host is not survivor:
                host.lose_disk()
                host.start()
        self._expect_writable_or_diagnosed(self._hosts)
        if set(self._written.values()) - {"", self._origin}:
            violated(
                "one cluster",
                f"a second cluster acknowledged writes while {survivor.name} still has the first cluster's data",
            )
        return True

    def together(self) -> bool:
        """Restart all in-memory members in quick succession, so that some new processes overlap with old ones."""
        if not self._options.in_memory or self._options.start == "members":
            return False
        hosts, lingers = self._random.sample(self._hosts, len(self._hosts)), self._random.random() < 0.5
        for host in hosts:
            self._world.advance(float(host is hosts[-1]) if lingers else self._random.choice((0.0, 0.02, 0.3)))
            host.kill()
            host.start()
        self._world.advance(1.0)
        nodes = [node for host in self._hosts for process in host.processes.values() for node in process.nodes.values()]
        # the old cluster survives if one of the new processes joined it in time
        if any(node.driver.admission.origin == self._origin for node in nodes):
            self._expect_writable_or_diagnosed(self._hosts)
        else:
            self._expect_writable(self._hosts, None)
        return True

    def rolled(self) -> bool:
        """Perform a graceful rolling restart. No data may be lost, even in an in-memory cluster."""
        if self._options.in_memory and len(self._hosts) < 2:
            return False
        for host in self._hosts:
            self._expect_writable(self._hosts, self._origin)
            stopping = list(host.processes.values())
            for process in stopping:
                process.stop()
            self._world.advance_until(lambda: all(process.exited for process in stopping), self._options.calm_s)  # noqa: B023
            host.start()
        self._expect_writable(self._hosts, self._origin)
        return True

    def neighbour(self) -> bool:
        """Bootstrap a second cluster with the same node ids, then swap the addresses of one host from each cluster."""
        if self._options.in_memory or self._options.peers < 2:
            return False  # an empty peer may join the other cluster, and a lone one may stop
        other = Site(self._site.network, "x")
        other.oracle.closed = True
        self._sites.append(other)
        for host in other.initial_hosts:
            host.old = False
            host.enable()
        theirs = self._expect_writable(other.initial_hosts, None)
        self._expect_join_waits([self._hosts[0].address, other.initial_hosts[0].address])
        number = self._random.randrange(self._options.peers)
        pair = self._site.initial_hosts[number], other.initial_hosts[number]
        for host, address in zip(pair, (pair[1].address, pair[0].address), strict=True):
            host.kill()
            host.move(address)
            host.site.publish()
        self._written.clear()
        self._expect_writable(self._hosts, self._origin)
        self._expect_writable(other.initial_hosts, theirs)
        return True

    def failover(self) -> bool:
        """Check that the leader stays in office when a single follower wrongly suspects that it has died.

        Then kill the leader, and check that a new one is elected in less than an election timeout.
        """
        options, site, world = self._options, self._site, self._world
        timeout_s = site.settings.election_timeout_s
        slow = 12 * (options.delay_s + options.jitter_s + options.turn_s + options.write_s) > timeout_s
        if slow or options.lease_reads or options.busy or options.own_timing:
            return False
        world.advance(_SETTLED_S)
        leader, voters = site.leader(), site.oracle.membership.voters
        hosts = {host.node_id: host for host in self._hosts if host.node_id in voters}
        if leader is None or len(hosts) < max(3, len(voters)):
            return False
        term, own = leader.raft.term, hosts.pop(leader.node_id)
        links = between([own], [self._random.choice(list(hosts.values()))])
        for _ in range(4):
            site.network.reject(links, self._random.uniform(0.1, 0.5) * timeout_s)
            world.advance(self._random.uniform(0.5, 1.5) * timeout_s)
        world.advance(_SETTLED_S)
        if site.oracle.membership.voters != voters:
            return False
        if leader.raft.term != term:
            violated(
                "stable leader",
                f"{leader.node_id} was deposed in term {term} even though a majority was still hearing from it",
            )
        own.enabled = False
        own.kill()
        if not self._world.advance_until(lambda: site.leader() is not None, 0.75 * timeout_s, 0.01):
            violated(
                "fast failover",
                f"{leader.node_id} was killed, but the other voters waited for their election timeout instead of"
                " failing over",
            )
        return True

    def isolated(self) -> bool:
        """Partition a host, and check that its processes report the problem even if they are not voters."""
        self._world.advance(_SETTLED_S)
        host, seconds = self._random.choice(self._hosts), 6 * self._site.settings.election_timeout_s
        if self._site.oracle.membership.voters == {host.node_id}:
            return False
        self._site.network.partition(between([host], self._hosts), seconds + 1.0, "isolation")
        self._world.advance(seconds)
        if any(process.cluster.ready() for process in host.processes.values()) or not host.doctor_findings():
            violated("member or reason", f"{host.name} is partitioned, but ready() or doctor() does not report it")
        return True

    def _waiting(self, hosts: list[Host]) -> list[Host]:
        """Start a write in each process, and return the hosts that are still waiting for a write to succeed."""
        for host in hosts:
            for process in host.processes.values():
                if process.is_open and process not in self._written:
                    self._written[process] = ""
                    process.spawn(self._write)
        return [
            host for host in hosts if not host.processes or not all(map(self._written.get, host.processes.values()))
        ]

    async def _write(self, process: Process) -> None:
        while not self._written.get(process):
            with contextlib.suppress(UnavailableError, OutcomeUnknownError):
                await process.cluster.store.delete("disaster")
                self._check_acknowledged(process)
                if process.cluster.ready():
                    self._written[process] = process.cluster.status().origin
            await trio.sleep(0.2)

    def _check_acknowledged(self, process: Process) -> None:
        """Check the cluster at the moment when it has acknowledged a write of this process."""

    def _expect_writable(self, hosts: list[Host], origin: str | None) -> str:
        """Check that a single cluster acknowledges the writes of every process, and return that cluster's origin."""
        if not self._world.advance_until(lambda: not self._waiting(hosts), self._options.calm_s):
            host = self._waiting(hosts)[0]
            violated("liveness", f"{host.name} cannot write after the disaster: {host.doctor_findings()}")
        origins = {self._written[process] for host in hosts for process in host.processes.values()}
        if len(origins) > 1 or (origin is not None and origins != {origin}):
            violated(
                "one cluster",
                f"writes were acknowledged by clusters with the origins {sorted(origins)}, but the expected origin is"
                f" {origin}",
            )
        return origins.pop()

    def _expect_writable_or_diagnosed(self, hosts: list[Host]) -> None:
        self._world.advance_until(lambda: not self._waiting(hosts), _OBSERVE_S)
        if not self._world.advance_until(
            lambda: all(host.doctor_findings() for host in self._waiting(hosts)), self._options.calm_s
        ):
            silent = [host.name for host in self._waiting(hosts) if not host.doctor_findings()]
            violated("member or reason", f"{', '.join(silent)} cannot write, and doctor() does not report why")
