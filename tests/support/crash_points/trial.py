"""One run of a scenario, with at most one fault, and the checks that every run must pass."""

import collections
import contextlib
import itertools
import math
from collections.abc import Callable, Iterator

from replikv import OutcomeUnknownError, UnavailableError
from replikv.testing.simulator import Options, Simulation
from replikv.testing.simulator.host import Host, Site
from replikv.testing.simulator.network import between
from replikv.testing.simulator.oracle import ObservedNode
from replikv.testing.simulator.patching import Patch
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.world import Script, violated
from support.crash_points.faults import FAULTS, LOST_DISK, Exemption, Fault
from support.crash_points.points import Point, Step, watch_steps

POLL_S = 0.05
LIMIT_S = 30.0
"""How long any wait may take, in simulated time. The slowest procedure, a quorum recovery, takes about five seconds."""
VERDICT_S = 5.0
"""How long a cluster that has lost its majority gets to recover anyway, or to report the loss."""


class ExemptError(Exception):
    """Ends a run that cannot finish because of a documented exception. The run has passed all checks until then."""


class Trial(Simulation):
    """A simulation that a scenario drives, and in which ``fault`` is injected at the point named ``target``.

    The simulator's invariants are checked throughout. Most of them assume a single log, so the oracle closes when a
    quorum recovery starts a new one, or when the last copy of the log is lost. The checks of recoveries and of disks,
    and those in :meth:`check_outcome`, still apply then.
    """

    def __init__(self, options: Options, fault: Fault | None, target: str, *, transcript: bool) -> None:
        super().__init__(options, transcript=transcript)
        self.fault, self._target = fault, target
        self.election_timeout_s = self.site.settings.election_timeout_s
        self.points: dict[str, list[Point]] = {name: [] for name in FAULTS}
        """The points so far at which each fault applies."""
        self.logged: collections.Counter[str] = collections.Counter()
        """The events that any process has logged since the procedure began."""
        self.victim: Host | None = None
        """The host that the fault has struck."""
        self.acknowledged: dict[str, int] = {}
        """Maps the key of each put that must survive to its revision."""
        self.exemption: Exemption | None = None
        """The documented exception that the fault has led to, if any."""
        self._struck_at = math.inf
        self._in_procedure = False
        self._occurrences: collections.Counter[tuple[str, Step]] = collections.Counter()
        # The kinds of frame that each process has sent since its last disk change. Repeats are not points.
        self._sent: dict[Process, set[Step]] = collections.defaultdict(set)
        self._down_until: dict[Host, float] = collections.defaultdict(float)
        self._last_copies: dict[Host, Exemption] = {}
        self._writers: set[Process] | None = None  # the processes that have been given a put, or None before the first
        self._written: set[Process] = set()
        self._keys = (f"key{number:03}" for number in itertools.count())

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with super().running(), Patch() as patch:
            watch_steps(patch, self._on_step)
            self.play(self._supervise())
            yield

    # -- for scenarios and faults --------------------------------------------------------------------------------------

    def start(self, site: Site | None = None) -> list[Host]:
        """Bootstrap the cluster, and return its hosts once they are ready, with the leader first."""
        hosts = (site or self.site).hosts
        for host in hosts:
            host.enable()
        self.wait(lambda: all(host.ready for host in hosts), "the first start")
        self.advance(0.2)
        leader = self.leader()
        return sorted(hosts, key=lambda host: leader is None or host is not leader.process.host)

    def add_site(self) -> Site:
        """Add a second cluster that uses the same backup location."""
        site = Site(self.site.network, "x")
        site.backups = self.site.backups
        self._sites.append(site)
        return site

    def put(self, host: Host, count: int = 1) -> None:
        """Put new keys through this host, and let the followers apply them."""
        process, wanted = next(iter(host.processes.values())), len(self.acknowledged) + count
        for done in range(len(self.acknowledged), wanted):
            process.spawn(self._put)
            self.wait(lambda: len(self.acknowledged) > done, "a put", step_s=0.01)  # noqa: B023
        self.advance(self.options.heartbeat_s)

    @contextlib.contextmanager
    def procedure(self) -> Iterator[None]:
        """Count points from here until the ``with`` block has ended and the cluster is healthy.

        Each process puts one key meanwhile, as soon as it can, and another after the fault.
        """
        self.log("the procedure begins")
        self._in_procedure, self._writers = True, set()
        self.logged.clear()
        yield
        self.wait_healthy()
        self._in_procedure = False

    def exempt_disk(self, host: Host, exemption: Exemption) -> None:
        """Never lose this host's disk, because it has the only copy of the data."""
        self._last_copies[host] = exemption

    def wait(self, condition: Callable[[], object], what: str, step_s: float = POLL_S) -> None:
        """Advance time until ``condition`` holds. Raises ExemptError if the cluster is rightly unavailable."""
        deadline = self.now + LIMIT_S
        while not condition():
            if self.now > self._struck_at + VERDICT_S and self._reports_lost_majority():
                self.exemption = Exemption.LOST_MAJORITY
                raise ExemptError
            if self.now > deadline:
                findings = [finding for host in self.site.hosts for finding in host.doctor_findings()]
                violated("liveness", f"{what} took more than {LIMIT_S:.0f} s: {self._problem()}; doctor: {findings}")
            self.advance(step_s)

    def wait_healthy(self) -> None:
        """Wait until every process is a ready member that has caught up, and has completed its put."""
        self.wait(lambda: self._problem() is None, "the return to a healthy cluster")

    def leader(self) -> ObservedNode | None:
        """Return the leader with the highest term. Unlike ``Site.leader``, this works once the oracle has closed."""
        leaders = [node for node in self._running_nodes() if node.raft.leader == node.node_id]
        return max(leaders, key=lambda node: node.raft.term, default=None)

    def partition(self, host: Host, seconds: float = math.inf) -> Callable[[], None]:
        """Isolate a host, and return a function that reconnects it."""
        return self.site.network.partition(between([host], self.site.hosts), seconds, "isolation")

    def keep_down(self, host: Host, seconds: float) -> None:
        """Delay the restart of a host's processes."""
        host.down = True
        self._down_until[host] = max(self._down_until[host], self.now + seconds)

    def lose_disk(self, host: Host) -> None:
        """Give a host an empty disk, or replace a pod."""
        others = [node for node in self.oracle.nodes.values() if node.process.host in set(self.site.hosts) - {host}]
        if self.oracle.committed_index and not any(node.raft.log.last_index() for node in others):
            self.oracle.closed = True  # this disk has the only copy of the log, so the next log is a new one
        if not self.options.pods:
            host.lose_disk()
            return
        was_wanted = host.enabled
        host.delete(gracefully=False)
        if was_wanted:
            self.site.add_host().enable()

    # -- points --------------------------------------------------------------------------------------------------------

    def _on_step(self, process: Process, step: Step) -> None:
        if not self._in_procedure or self.victim is not None:
            return
        sent = self._sent[process]
        if step.verb != "sends":
            sent.clear()
        elif step in sent:
            return
        else:
            sent.add(step)
        self._occurrences[process.name, step] += 1
        point = Point(process.name, step, self._occurrences[process.name, step])
        if self.fault is None:
            for name, fault in FAULTS.items():
                if fault.applies(self, step) and not (fault is LOST_DISK and process.host in self._last_copies):
                    self.points[name].append(point)
        elif str(point) == self._target:
            self.log(f"FAULT: {self.fault.name} after {point}")
            self.fault.inject(self, process)
            self._struck_at, self._writers, self._written = self.now, set(), set()

    def _on_log_event(self, process: Process, event: str) -> None:
        self.logged[event] += 1
        if event == "recovering the quorum":
            self.oracle.closed = True
        elif event == "became leader" and not process.oracle.revision:
            # The oracle's history of changes starts at the restored state, if there is one.
            keyspace = process.nodes[process.host.node_id].replica.keyspace
            process.oracle.revision, process.oracle.map = keyspace.revision, dict(keyspace.scan())
        super()._on_log_event(process, event)

    # -- the application -----------------------------------------------------------------------------------------------

    def _supervise(self) -> Script:
        """Restart processes promptly, and give each process its put."""
        while True:
            yield POLL_S / 2
            for host in list(self.site.hosts):
                host.down = self.now < self._down_until[host]
                host.start()
            for process in self.site.processes() if self._writers is not None else ():
                if process not in self._writers and not process.stopping:
                    self._writers.add(process)
                    process.spawn(self._put)

    async def _put(self, process: Process) -> None:
        written = self._written
        while not process.exited:
            key = next(self._keys)
            with contextlib.suppress(OutcomeUnknownError, UnavailableError):
                revision = await process.cluster.store.put(key, 1)
                if not process.exited:
                    self.log(f"{process.name} has put {key} at revision {revision}")
                    self.acknowledged[key] = revision
                    written.add(process)
                return

    # -- checks --------------------------------------------------------------------------------------------------------

    def check_outcome(self) -> None:
        """Check that there is one healthy cluster, whose replicas are identical and have every acknowledged put."""
        if self.fault is not None and self.victim is None:
            violated("determinism", f"the run never reached the point {self._target!r}")
        self.faults_ended = True
        self.wait_healthy()
        self.wait(lambda: len({node.driver.applier.index for node in self._running_nodes()}) == 1, "replication")
        nodes = self._running_nodes()
        if len({node.driver.admission.origin for node in nodes}) > 1:
            violated("one cluster", "the members have different origins")
        if len({node.replica.digest() for node in nodes}) > 1:
            violated("equal replicas", "the members have different states at the same entry")
        if missing := [key for key in self.acknowledged if nodes[0].replica.keyspace.get_value(key) is None]:
            violated("durable writes", f"the acknowledged puts of {missing} are lost")
        if len(set(self.acknowledged.values())) < len(self.acknowledged):
            violated("tokens grow", f"two puts were acknowledged with the same revision: {self.acknowledged}")
        if not self.oracle.closed:
            self._check_final_state(recovered=True)

    def _running_nodes(self) -> list[ObservedNode]:
        processes = [process for host in self.site.hosts for process in host.processes.values() if not process.exited]
        return [node for process in processes for node in process.nodes.values() if not node.driver.ended]

    def _problem(self) -> str | None:
        """Return why the cluster is not healthy yet, or None if it is."""
        if (leader := self.leader()) is None:
            return "there is no leader"
        if idle := [process.name for process in self.site.processes() if process not in self._written]:
            return f"no put has succeeded on {idle}"
        return self._unhealthy_reason(leader, {}, 0)

    def _reports_lost_majority(self) -> bool:
        """Return whether fixed hosts have lost a majority's data, and ``doctor`` reports a problem on all of them."""
        loses_data = self.fault is LOST_DISK or self.options.in_memory
        if self.options.pods or not loses_data or self.leader() or self.oracle.has_majority():
            return False
        return all(host.doctor_findings() for host in self.site.enabled_hosts())
