"""A single simulation run, which is a pure function of its options.

A run injects faults, optionally keeps a minority broken for a while, lets the cluster recover, checks everything it has
recorded, and optionally ends with a disaster. It uses neither threads nor the wall clock.
"""

import collections
import contextlib
import dataclasses
import datetime
import math
import types
import uuid
from collections.abc import Iterator
from typing import Final

from replikv.cluster import lifecycle
from replikv.jobs import state as job_state
from replikv.machine.record import lease_of
from replikv.machine.values import decode_value
from replikv.peer.bootstrap import seeding
from replikv.peer.monitoring import health
from replikv.peer.requests import lease_clock
from replikv.peer.snapshots import backup, continuous, receiving
from replikv.process import stalls
from replikv.process.logs import Logger
from replikv.raft import replication
from replikv.recipes.jobs import attempts, job
from replikv.storage import backups, generations
from replikv.testing.linearizability import Operation, check, check_revisions
from replikv.testing.simulator.applications import Application
from replikv.testing.simulator.base_process import BaseProcess, deterministic_trio
from replikv.testing.simulator.chaos import Chaos
from replikv.testing.simulator.clients import Client
from replikv.testing.simulator.drills import run_drills
from replikv.testing.simulator.first_version import start_at_version_2
from replikv.testing.simulator.holders import LeaseHolder
from replikv.testing.simulator.host import Host, Site
from replikv.testing.simulator.job_records import CRASH_REPEATS, LATE_S
from replikv.testing.simulator.jobs import JobError
from replikv.testing.simulator.network import Network
from replikv.testing.simulator.options import Options
from replikv.testing.simulator.oracle import ObservedNode, describe
from replikv.testing.simulator.outages import Outage
from replikv.testing.simulator.patching import Patch
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.reach import COUNTED_EVENTS
from replikv.testing.simulator.recipes import QueueLedger, RecipeUser
from replikv.testing.simulator.recoveries import Recoveries, check_recovery
from replikv.testing.simulator.rules import check_rules
from replikv.testing.simulator.ttl_writers import LONG_TTL_S, MEDIUM_TTL_S, TtlWriter
from replikv.testing.simulator.watchers import Watcher, history_of
from replikv.testing.simulator.world import BaseHost, InvariantViolationError, World, violated
from replikv.testing.watch_validation import WatchStream, validate

__all__ = ["EVERYTHING", "Report", "Simulation", "run"]

EVERYTHING: Final = "everything"
"""The name of the reference stream, which contains every change to every key.

The simulator's oracle produces this stream, not a simulated process.
"""

_CHECK_S: Final = 60.0
"""The wall-clock time limit for each linearizability check. Nothing else in a run depends on the wall clock."""
_ONE_LOG_DISASTERS: Final = frozenset({"moved", "copied", "intruder", "rolled", "neighbour", "failover", "isolated"})
"""The disasters in which all invariants apply. The others replace the log, or add a member that is not observed."""
_WARM_UP_S: Final = 5.0
_QUIET_S: Final = 1.5
_PENDING_EVENTS_MAX: Final = 200_000
"""The maximum number of pending events.

Without this limit, a bug that multiplies frames would keep simulated time from advancing, and the run would never
finish. The limit is high because even a correct leader can have 256 * 256 frames in flight per follower: when frames
are reordered, each response to a full window of frames may trigger another full window.
"""


class _RecoveredError(Exception):
    """Raised to stop the run when faults destroyed a majority and a survivor legitimately starts a new log.

    The invariants do not apply beyond that point, but everything recorded so far is checked.
    """


@dataclasses.dataclass(slots=True)
class Report:
    """The result of a run."""

    options: Options
    failure: str | None
    """A description of the violation that starts with the invariant's name, or None if the run passed."""
    counts: collections.Counter[str]
    simulated_s: float
    transcript: list[str] | None
    history: list[Operation]
    """The operations of all clients.

    Operations that are still pending at the end are marked as unknown, because other clients may have seen their
    effects.
    """
    streams: list[WatchStream]
    """The event streams of all watchers, plus a reference stream named EVERYTHING.

    The reference stream contains the changes that all replicas agree on.
    """

    @property
    def kind(self) -> str | None:
        """The name of the violated invariant, which identifies similar failures, or None if the run passed."""
        return None if self.failure is None else self.failure.partition(":")[0]


class Simulation(World):
    """A simulated cluster, together with its clients and faults."""

    def __init__(self, options: Options, *, transcript: bool = False) -> None:
        super().__init__(options, transcript=transcript, pending_events_max=_PENDING_EVENTS_MAX)
        self.site = site = Site(Network(self))
        self.oracle = site.oracle
        self._sites = [site]
        self._ledger = QueueLedger()
        self._chaos: Chaos | None = None
        self._last_oversized = math.inf  # a log index; see end_oversized_entries
        self.clients = [Client(site, f"c{number + 1}") for number in range(options.clients)]
        self.watchers = [Watcher(site, f"w{number + 1}") for number in range(options.watchers)]
        for number in range(options.holders):
            LeaseHolder(site, f"h{number + 1}")
        for number in range(options.ttl_writers):
            TtlWriter(site, f"t{number + 1}")
        for number in range(options.users):
            RecipeUser(site, f"u{number + 1}", self._ledger)
        for number in range(options.applications):
            Application(site, f"a{number + 1}", self._ledger)

    def whole_history(self) -> list[Operation]:
        """Return all client operations, including those that are still pending."""
        pending = [client.pending() for client in self.clients]
        return [*self.oracle.history, *(one for one in pending if one is not None)]

    def run(self) -> None:
        """Inject faults, let the cluster recover, and check the results. Any violation raises an exception."""
        with self.running():
            recovered = False
            with contextlib.suppress(_RecoveredError):
                recovered = self._survives_faults()
            self._check_final_state(recovered)
            for name in self.options.disaster.split("+") if recovered and self.options.disaster != "none" else ():
                self.oracle.closed |= name not in _ONE_LOG_DISASTERS
                self.log(f"disaster: {name}")
                self.counts[f"disasters: {name}"] += getattr(Recoveries(self._sites), name)()
                if not self.oracle.closed:
                    self._check_history()

    def _survives_faults(self) -> bool:
        chaos = self._chaos = Chaos(self.site)
        if self.options.warm:
            self.advance_until(lambda: all(host.ready for host in self.site.initial_hosts), _WARM_UP_S)
        chaos.begin()
        self.advance(self.options.chaos_s)
        chaos.end()
        if self.options.outage != "none":
            Outage(chaos).run()
        recovered = self.recover()
        if recovered and self.options.drills:
            run_drills(self.site)
        return recovered

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Allow simulated processes to run inside the ``with`` block, and send their log output to the transcript."""

        def write(_: Logger, level: str, event: str, fields: dict[str, object], error: BaseException | None) -> None:
            if BaseProcess.current is None or BaseProcess.current.exited or level == "debug":
                return
            if error is not None and not isinstance(error, JobError) and event != "state machine refused a command":
                self.fail(error)
            if event.startswith("malformed"):  # a retry would mask the underlying bug
                self.fail(InvariantViolationError(f"sound frames: {BaseProcess.current.name} logs {event} {fields}"))
            if event in COUNTED_EVENTS:
                self.counts[COUNTED_EVENTS[event]] += 1
            if self.with_transcript:
                self.log(f"{BaseProcess.current.name} logs {event} {fields}")
            if isinstance(BaseProcess.current, Process):
                try:
                    self._on_log_event(BaseProcess.current, event)
                except Exception as exc:
                    self.fail(exc)

        with deterministic_trio(self), Patch() as patch:
            patch.set(Logger, "_write", write)
            too_large = replication._too_large
            patch.set(
                replication,
                "_too_large",
                lambda raft, entry: entry.index <= self._last_oversized and too_large(raft, entry),
            )
            if self.options.starts_at_version_2:
                start_at_version_2(self, patch)
            if self.options.slow_transfers:
                patch.set(receiving, "WRITE_BYTES", 256)
            # These diagnostics read real clocks, which must not influence a run.
            patch.set(stalls.StallDetector, "watched", lambda *_: contextlib.nullcontext())
            patch.set(health, "wall_offset_s", lambda: 0.0)
            # Neither must the kind of process that runs the simulation, such as a sweep's worker.
            patch.set(lifecycle, "is_multiprocessing_child", lambda: False)
            self._replace_wall_clock(patch)
            check_rules(self, patch)
            try:
                yield
            finally:
                self.oracle.closed = True
                for process in [one for site in self._sites for host in site.hosts for one in host.processes.values()]:
                    process.mount.close()
                    process.finish()

    def _on_log_event(self, process: Process, event: str) -> None:
        host = process.host
        assert isinstance(host, Host)
        if event == "recovering the quorum":
            check_recovery(host.site, process.nodes[host.node_id])
            if not process.oracle.closed:
                self._record_lost_majority()
                raise _RecoveredError
        elif self._chaos is not None and not process.oracle.closed:
            self._chaos.on_log_event(host, event)

    def _record_lost_majority(self) -> None:
        if self.options.undisturbed:
            violated(
                "graceful shutdown",
                f"graceful shutdowns caused a loss of quorum (membership: {describe(self.oracle.membership)})",
            )
        self.counts["majorities lost permanently"] += 1

    def _replace_wall_clock(self, patch: Patch) -> None:
        """Make the wall clock deterministic, along with the random names that backups and jobs use.

        Both are derived from the seed.
        """
        random = self.random("names")

        def current_host() -> BaseHost:
            assert BaseProcess.current is not None
            return BaseProcess.current.host

        def time_of_day() -> float:
            return current_host().time_of_day()

        def now(zone: datetime.tzinfo) -> datetime.datetime:
            return datetime.datetime.fromtimestamp(time_of_day(), zone)

        for module in (backup, continuous, generations):
            patch.set(module, "datetime", types.SimpleNamespace(now=now, strptime=datetime.datetime.strptime))
        for module in (backups, continuous, attempts):
            patch.set(module, "uuid", types.SimpleNamespace(uuid4=lambda: uuid.UUID(int=random.getrandbits(128))))
        for module in (health, seeding):
            patch.set(module, "time", types.SimpleNamespace(time=time_of_day))
        patch.set(lease_clock, "asleep_s", lambda: BaseProcess.current.host.asleep_s if BaseProcess.current else 0.0)
        patch.set(job_state, "time_of_day", lambda: self.site.jobs.time_of_day(current_host()))
        patch.set(job, "LATE_S", LATE_S)
        patch.set(job, "CRASH_REPEATS", CRASH_REPEATS)

    def end_oversized_entries(self) -> None:
        """Exempt future entries from the artificially low size limits of ``own_limits``.

        Real peers learn each other's limits and stay below them, so only finitely many entries are too large to send.
        With an endless supply, a lagging follower could need one snapshot after another.
        """
        self._last_oversized = min(self._last_oversized, self.oracle.committed_index)

    def recover(self) -> bool:
        """Check that the cluster fully recovers within the time limit. Return False if faults destroyed a majority."""
        began, options = self.now, self.options
        answered = {client.name: client.answered for client in self.clients}
        reason: str | None = "no client has made a request yet"
        # (term, start time) of the current period in which the cluster has been healthy, ignoring leases. The deadline
        # for lease expiry is measured from that start time.
        healthy_since: tuple[int, float] = (-1, 0.0)
        # The longest TTL plus a margin. The margin lets recipe clients (such as lock holders) finish, and lets the
        # leader detect and commit the expiry.
        ttl_max_s = max(1.5 * options.lease_ttl_s, MEDIUM_TTL_S if options.ttl_writers or options.applications else 0.0)
        lease_bound_s = ttl_max_s + 2 * self.site.settings.election_timeout_s + 4.0
        suspects: set[int] | None = None  # the leases that looked abandoned in the previous check
        self.advance(min(_QUIET_S, options.calm_s))
        hopeful_at = self.now  # when the cluster last had a leader, or a majority with intact data
        while self.now < began + options.calm_s:
            committed = self.oracle.committed_index
            self.advance(0.5)
            if self.now > began + options.calm_s / 3:
                self.end_oversized_entries()
            leader = self.site.leader()
            reason = "there is no leader" if leader is None else self._unhealthy_reason(leader, answered, committed)
            if leader is not None or self.oracle.has_majority():
                hopeful_at = self.now
            elif self.now > hopeful_at + 5 * self.site.settings.election_timeout_s:  # a bootstrap may still succeed
                if all(host.doctor_findings() for host in self.site.hosts if host.processes):
                    self._record_lost_majority()
                    return False
                reason = "the majority is lost, but doctor() does not report it on every host"
            if reason is None and (job := self.site.jobs.idle(began)):
                reason = f"the job {job} has not run"
            if leader is None or reason is not None:
                continue
            abandoned = self._abandoned_leases(leader)
            if self.site.jobs.jobs and suspects is not None:  # a new run's lease briefly has no key
                abandoned, suspects = abandoned & suspects, abandoned
            else:
                suspects = abandoned
            if not abandoned:
                self.counts["seconds to recover"] += round(self.now - began)
                return True
            healthy_since = max(healthy_since, (leader.raft.term, self.now), key=lambda since: since[0])
            reason = f"lease {min(abandoned)} has not expired even though it has no holder"
            if self.now > healthy_since[1] + lease_bound_s:
                break
        return violated("liveness", f"{self.now - began:.1f} s after the last fault: {reason}")

    def _abandoned_leases(self, node: ObservedNode) -> set[int]:
        """Return the leases on a replica that should expire, which excludes long leases and those held by jobs.

        Jobs are the only lease holders that keep running after fault injection stops.
        """
        leases = {lease for lease, ttl_ms in node.replica.map.leases.table.items() if ttl_ms != 1000 * LONG_TTL_S}
        records = node.replica.keyspace.scan()
        of_jobs = {
            lease_of(record) for key, record in records if key.startswith((job_state.CANDIDATES, job_state.PREFIX))
        }
        held = {
            lease for process in self.site.processes() for lease in process.cluster._open_peer().lease_holders.running
        }
        return leases - (of_jobs & held)

    def _unhealthy_reason(self, leader: ObservedNode, answered: dict[str, int], committed: int) -> str | None:
        """Return the reason why the cluster is not healthy yet, or None if it is."""
        membership = leader.raft.membership
        if membership.joint or leader.raft.pending_membership_index > leader.raft.log.applied:
            return f"{leader.node_id} has not completed a membership change: {describe(membership)}"
        for host in self.site.hosts:
            working = sum(process.is_open and not process.stalled for process in host.processes.values())
            if host.enabled and working < (host.workers or 1):
                return f"{host.name} has not started: {host.doctor_findings()}"
            for node in (node for process in host.processes.values() for node in process.nodes.values()):
                record = membership.members.get(node.node_id)
                if record is None or record.incarnation != node.incarnation or node.driver.ended:
                    return f"{node.node_id} is not a member, but is still running: {host.doctor_findings()}"
                if node.driver.applier.index < committed or node.raft.leader != leader.node_id:
                    return f"{node.node_id} is lagging behind: {host.doctor_findings()}"
                if not record.address.startswith(host.address.partition(":")[0]) or not node.driver.admission.origin:
                    return f"the address or origin of {node.node_id} has not been recorded"
            if host.enabled and not host.ready:
                return f"{host.name} is not ready: {host.doctor_findings()}"
        if zone := self.site.crowded_zone():
            return f"zone {zone} holds half of the votes or more: {describe(membership)}"
        gone = membership.ids - {node.node_id for node in self.oracle.running()}
        if gone and self.options.remove_after_s and self.options.disposable:
            return f"{min(gone)} is gone, but has not been removed"
        unanswered = (client.name for client in self.clients if client.answered <= answered[client.name])
        return next((f"{name} has not received a response" for name in unanswered), None)

    def _check_final_state(self, recovered: bool) -> None:
        """Check the replicas, leases, watches and client history at the end of a run."""
        digests: dict[int, bytes] = {}
        for node in self.oracle.running():
            keyspace = node.replica.keyspace
            if node.driver.applier.at_boundary and node.driver.ticks:
                self.oracle.compare_machines(node)
                index, digest = node.driver.applier.index, node.replica.digest()
                if digests.setdefault(index, digest) != digest:
                    violated(
                        "equal replicas",
                        f"{node.node_id} finished the run with a different state from other replicas at entry {index}",
                    )
            if keyspace.revision == self.oracle.revision and dict(keyspace.scan()) != self.oracle.map:
                violated("equal changes", f"the final map on {node.node_id} does not match its history of changes")
            if stray := keyspace.attachments.leases() - node.replica.map.leases.table.keys():
                violated("leases last", f"{node.node_id} has keys attached to the nonexistent leases {sorted(stray)}")
        self.oracle.lease_invariants.check_fenced_writes()
        self._check_watchers()
        if recovered:
            newest = max(self.site.processes(), key=lambda process: process.node.replica.position)
            self._check_increments(self.whole_history(), newest.node)
            if not self._abandoned_leases(newest.node):
                newest.do(self._ledger.check_final_state, newest.cluster.store)
        self._check_history()

    def _check_history(self) -> None:
        history = self.whole_history()
        verdict = check(history, timeout_s=_CHECK_S)
        if verdict.outcome == "violation":
            violated("linearizable", str(verdict))
        self.counts[f"histories {verdict.outcome}"] += 1
        verdict = check_revisions(history, timeout_s=_CHECK_S)
        if verdict.outcome == "violation":
            violated("linearizable", f"revisions: {verdict}")

    def _check_watchers(self) -> None:
        ends = [watcher.finish() for watcher in self.watchers]
        last = {(end.watcher, end.stream): end for end in ends if end is not None}
        streams = [last.get((one.watcher, one.stream), one) for one in self.oracle.streams]
        for violation in validate(streams, history_of(self.oracle.changes)):
            violated("watches", str(violation))

    def _check_increments(self, history: list[Operation], newest: ObservedNode) -> None:
        """Check that each successful increment was applied once, and each with an unknown outcome at most once."""
        for key in ("n0", "n1"):
            mine = [one for one in history if one.op == "increment" and one.key == key]
            sure = sum(one.status == "ok" for one in mine)
            unsure = sum(one.status == "unknown" for one in mine)
            value = newest.replica.keyspace.get_value(key)
            found = 0 if value is None else decode_value(value)
            if not sure <= found <= sure + unsure:
                violated(
                    "exactly once",
                    f"{key} is {found} after {sure} successful increments and {unsure} with an unknown outcome",
                )


def run(options: Options, *, transcript: bool = False) -> Report:
    """Run one simulation and return its report. Violations are recorded in the report instead of being raised."""
    simulation = Simulation(options, transcript=transcript)
    failure = None
    try:
        simulation.run()
    except Exception as raised:  # any exception is a failure to report
        exc = raised
        while isinstance(exc, ExceptionGroup):
            exc = exc.exceptions[0]
        failure = str(exc) if ": " in str(exc) else f"{type(exc).__name__}: {exc}"
        simulation.transcript.append(f"{simulation.now:.6f} broken: {failure}")
        if not type(exc).__module__.startswith("replikv."):
            failure = f"{type(exc).__name__}: {exc} at {_location_of(exc)}"
    counts = simulation.counts
    counts["events"] = simulation.events
    lines = simulation.transcript if transcript else None
    streams = [*simulation.oracle.streams, history_of(simulation.oracle.changes).as_stream(EVERYTHING)]
    return Report(options, failure, counts, simulation.now, lines, simulation.whole_history(), streams)


def _location_of(exc: BaseException) -> str:
    traceback = exc.__traceback__
    while traceback is not None and traceback.tb_next is not None:
        traceback = traceback.tb_next
    if traceback is None:
        return "an unknown location"
    name = traceback.tb_frame.f_code.co_filename.rpartition("replikv/")[2]
    return f"{name}:{traceback.tb_lineno}"
