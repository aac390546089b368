"""Shared steps for drills (scripted failure scenarios), and the health check that runs between drills."""

import contextlib
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from replikv.cluster.cluster import Cluster
from replikv.errors import OutcomeUnknownError, RemovedError, ReplikvError, UnavailableError
from replikv.peer.membership.description import Description
from replikv.peer.runtime import Runtime
from replikv.testing.simulator.host import Host, Site
from replikv.testing.simulator.network import between
from replikv.testing.simulator.oracle import describe
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.world import violated

__all__ = ["LIMIT_S", "DrillCluster", "runtime_of"]

LIMIT_S: Final = 12.0
"""The default time limit for one step of a drill. It is long enough for two dead connections to time out."""


def runtime_of(host: Host) -> Runtime:
    """Return the runtime of a host's process."""
    return host.processes[0].cluster._open_peer().supervisor.runtime


class DrillCluster:
    """A cluster with one process per host and no random faults."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.world = site.world
        self.options = site.world.options
        self.random = site.world.random("drills")
        self.timeout_s = site.settings.election_timeout_s
        self._drill = ""
        self._isolated: list[Host] = []
        site.has_operator = False
        site.initial_hosts[0].joins |= (
            len(site.initial_hosts) == 1
        )  # a sole initial member needs join=, because members= lists no other address through which it could rejoin

    def begin(self, drill: str) -> None:
        """Set the name of the current drill, for the transcript and for failure messages."""
        self._drill = drill
        self.world.log(f"drill: {drill}")

    def fail(self, description: str) -> None:
        """Fail the current drill with the given description."""
        violated("drills", f"{description} ({self._drill})")

    def expect(self, condition: Callable[[], object], description: str, limit_s: float = LIMIT_S) -> None:
        """Advance time until ``condition`` holds, and fail the drill if that takes longer than ``limit_s``."""
        if not self.world.advance_until(condition, limit_s, min(0.05, limit_s / 20)):
            self.fail(f"after {limit_s:g} s, {description}")

    def up(self, *without: Host) -> list[Host]:
        """Return the running hosts, except those in ``without``."""
        return [host for host in self.site.enabled_hosts() if not host.down and host not in without]

    def voters(self, *without: Host) -> list[Host]:
        """Return the running hosts that are voters, except those in ``without``."""
        return [host for host in self.up(*without) if host.node_id in self.site.oracle.membership.voters]

    def leader(self) -> Host:
        """Wait until there is a leader, and return its host."""
        self.expect(self.site.leader, "there is no leader")
        return next(host for host in self.site.hosts if host.node is self.site.leader())

    def isolate(self, host: Host) -> Callable[[], None]:
        """Isolate a host from all others, including any that are added before :meth:`heal`.

        Returns a function that reconnects it to the hosts that exist now.
        """
        self._isolated.append(host)
        return self.site.network.partition(between([host], self.site.hosts), 1000.0, "drill")

    def heal(self) -> None:
        """Heal all partitions."""
        self._isolated.clear()
        self.site.network.heal()

    def call(self, host: Host, description: str, call: Callable[[Cluster], Awaitable[object]]) -> None:
        """Make an API call on ``host``, retrying until it succeeds."""
        done: list[object] = []

        async def repeat(process: Process) -> None:
            while not done:
                with contextlib.suppress(UnavailableError, OutcomeUnknownError):
                    done.append(await call(process.cluster))
                await trio.sleep(0.1)

        self.world.log(f"{host.name} is to {description}")
        self.expect(lambda: host.processes and host.processes[0].is_open, f"{host.name} has not started")
        host.processes[0].spawn(repeat)
        self.expect(lambda: done, f"{host.name} cannot {description}")

    def write(self, host: Host, times: int) -> None:
        """Perform ``times`` writes through ``host``, to append entries to the log."""
        for _ in range(times):
            self.call(host, "write", lambda cluster: cluster.store.put("drill", self.world.now))

    def grant(self, host: Host, ttl_s: float = 5 * LIMIT_S) -> int:
        """Grant a lease, and return its id."""
        leases: list[int] = []

        async def grant(cluster: Cluster) -> None:
            leases.append(await cluster.store.grant_lease(ttl_s))

        self.call(host, "grant a lease", grant)
        return leases[0]

    def compact(self, hosts: list[Host]) -> None:
        """Make ``hosts`` take snapshots and compact their logs."""
        self.write(hosts[0], 3)
        for host in hosts:
            self.call(host, "take a snapshot", lambda cluster: cluster.snapshot())

    def make_leader(self, host: Host) -> None:
        """Transfer leadership to ``host`` if it is a voter."""
        if host in self.voters():
            self.call(host, "lead", lambda cluster: cluster.transfer_leadership(host.node_id))

    def remove(self, host: Host, *away: Host) -> None:
        """Remove ``host`` from the cluster by sending the request through another member that is not in ``away``."""
        requester = self.random.choice(self.up(host, *away))
        self.call(requester, f"remove {host.node_id}", lambda cluster: cluster.remove_member(host.node_id))

    def expect_exit(self, host: Host) -> list[ReplikvError]:
        """Expect the host's process to exit with an error, and keep the host down afterwards.

        Returns an empty list, to which the error is appended when the process exits.
        """
        host.errors = []
        return host.errors

    def expect_removed(self, host: Host, errors: list[ReplikvError], limit_s: float) -> None:
        """Check that a running process exits with RemovedError."""
        self.expect(lambda: errors, f"{host.name} is still running after its removal", limit_s)
        if not isinstance(errors[0], RemovedError):
            self.fail(f"{host.name} was removed, but exited with {errors[0]!r} instead of RemovedError")

    def start(self, host: Host) -> None:
        """Start a host that is down."""
        host.down = False
        host.start()

    def grow(self) -> Host:
        """Add a host, and return it once it is ready."""
        host = next((host for host in self.site.hosts if not host.enabled), None) or self.site.add_host()
        host.learner = len(self.voters()) >= 3 and self.random.random() < 0.25
        for other in self._isolated:
            self.site.network.partition(between([other], [host]), 1000.0, "drill")
        host.enable()
        self.expect(lambda: host.ready, f"{host.name} has not joined")
        return host

    def resize(self) -> None:
        """Add or remove hosts until there are at most six, and enough of them (at least three) can become voters."""
        self.begin("resize")
        while sum(not host.learner for host in self.up()) < max(3, self.options.peers + self.options.spares - 1):
            self.grow()
        while len(self.up()) > 6:
            self._retire(self.up()[-1])
        self._expect_healthy(poll_s=0.05)

    def restore_arguments(self) -> None:
        """Restart or remove any process whose startup arguments were changed by a drill.

        The disaster scenarios that run afterwards expect every host to use its usual arguments.
        """
        self.begin("rolling restart")
        for host in self.up():
            if host.learner:
                self._retire(host)
            elif (process := host.processes[0]).arguments != host.arguments():
                host.stop(process)
                self.expect(lambda: process.exited, f"{host.name} has not stopped")
                self.settle()

    def _retire(self, host: Host) -> None:
        errors = self.expect_exit(host)
        self.remove(host)
        self.expect_removed(host, errors, self.timeout_s)
        host.delete(gracefully=False)

    def settle(self) -> None:
        """Heal all partitions, then check that the cluster recovers and serves every process's requests promptly."""
        self.heal()
        self._expect_healthy(poll_s=0.1)
        waiting, term = set(self.up()), self.leader().processes[0].node.raft.term

        async def use(process: Process) -> None:
            await process.cluster.store.put("drill", process.name)
            await process.cluster.store.get("drill")
            await process.cluster.wait_ready()
            waiting.difference_update([process.host])

        for host in self.up():
            host.errors, host.start_mode = None, "usual"
            host.processes[0].spawn(use)
        self.expect(lambda: not waiting, "a put, a get and wait_ready() have not returned", 0.6 * self.timeout_s)
        self.world.advance(0.3 * self.timeout_s)
        for host in self.up():
            if not host.ready or host.processes[0].node.raft.term != term:
                self.fail(f"{host.name} unexpectedly lost contact with the leader of term {term}")

    def _expect_healthy(self, poll_s: float) -> None:
        if not self.world.advance_until(lambda: not self._unhealthy_reason(), LIMIT_S, poll_s):
            self.fail(f"after {LIMIT_S:g} s, {self._unhealthy_reason()}")

    def _unhealthy_reason(self) -> str:
        membership, hosts, leader = self.site.oracle.membership, self.site.enabled_hosts(), self.site.leader()
        if unready := [host for host in hosts if not host.ready]:
            return f"{unready[0].name} is not ready: {unready[0].doctor_findings()}"
        willing = {host.node_id for host in hosts if not host.learner}
        enough = min(len(willing), self.options.voters_max) <= len(membership.voters)
        if not (enough and membership.voters <= willing and membership.ids == {host.node_id for host in hosts}):
            return f"{sorted(willing)} are eligible to vote, but the membership is {describe(membership)}"
        if leader is None or leader.raft.transferee or leader.raft.pending_membership_index > leader.raft.log.applied:
            return "the leader has not completed a membership change or leadership transfer"
        for host in hosts:
            node, record = host.processes[0].node, membership.members[host.node_id]
            follows = node.raft.leader == leader.node_id and node.raft.membership == membership
            if not follows or node.driver.applier.index < leader.raft.log.committed:
                return f"{host.name} is lagging behind"
            truth = node.incarnation, host.address, not self.options.disposable
            if (record.incarnation, record.address, Description.of(record).kind.is_durable) != truth:
                return f"the member record for {host.node_id} is incorrect: {record}"
            needed = (membership.ids if host.node_id in membership.voters else membership.voters) - {host.node_id}
            if absent := [
                node_id for node_id in sorted(needed) if not runtime_of(host).address_book.connected(node_id)
            ]:
                return f"{host.node_id} is not connected to {absent}"
        return ""
