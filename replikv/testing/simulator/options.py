"""Simulation options. All of them are drawn from the seed, and each can be overridden individually.

This follows swarm testing (Groce et al., ISSTA 2012): many runs that each omit some faults reach more states than runs
that enable every fault.
"""

import dataclasses
import math
from collections.abc import Callable, Iterator, Sequence
from random import Random
from typing import Any, Final

from replikv.settings import Settings
from replikv.testing.simulator.focuses import FOCUSES, focus_of

__all__ = ["RATES", "SAFE_DRIFT_MAX", "Options"]

SAFE_DRIFT_MAX: Final = 0.05
"""The largest clock drift under which leases are safe.

With this much drift, any two clock rates differ by less than one ninth. Lease holders leave that much safety margin.
"""
_SAFE_DRIFT_SHARE: Final = 0.8
_CHOICES: Final = {
    "start": ("members", "both", "expect"),
    "disaster": (
        *("none", "moved", "copied", "intruder", "majority", "together"),
        *("rolled", "neighbour", "failover", "isolated", "relisted", "outnumbered", "recreated"),
    ),
    "outage": ("none", "crashed", "partitioned", "hung", "full"),
    "focus": ("none", *FOCUSES),
}


def _drawn(draw: Callable[[Random], object], default: object) -> Any:
    return dataclasses.field(default=default, metadata={"draw": draw})


def _one_of(values: Sequence[object], *, default: object) -> Any:
    return _drawn(lambda random: random.choice(values), default)


def _sometimes(share: float) -> Any:
    """Return a boolean option field that is drawn as true with probability ``share``."""
    return _drawn(lambda random: random.random() < share, False)


def _maybe(low: float, high: float, share: float = 0.5) -> Any:
    """Return an option field that is drawn between ``low`` and ``high`` with probability ``share``, or else is 0."""
    return _drawn(lambda random: round(random.uniform(low, high), 4) if random.random() < share else 0.0, 0.0)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The options for one run.

    Rates are in events per simulated second across the whole cluster, and a rate of 0 disables the fault. Times are in
    seconds.
    """

    seed: int
    focus: str = "none"
    """The name of the preset that the other options are drawn from.

    Each preset is designed to test one rule of the protocol. See ``focuses.py``.
    """
    # -- nodes and clients ---------------------------------------------------------------------------------------------
    peers: int = _one_of([1, 2, 3, 3, 3, 3, 4, 5, 5, 7], default=3)
    """The number of initial voters, from 1 to 7."""
    spares: int = _one_of([0, 1, 1, 2], default=1)
    """The number of spare nodes that can join later."""
    zones: int = 0
    """The number of zones to which hosts are randomly assigned, or 0 for none. A fifth of the seeds use 3 or 4.

    This is ignored with ``drills``, whose scripts assume that every vacancy among the voters is filled.
    """
    start: str = _one_of(["members", "members", "both", "both", "expect"], default="members")
    """How the cluster is bootstrapped.

    ``members`` passes ``members=``, ``both`` also passes ``join=``, and ``expect`` passes ``expect=`` and ``join=`` and
    uses random node ids.
    """
    late_starts: float = _maybe(0.1, 0.5, 0.2)
    """The probability that a host's first start is delayed."""
    warm: bool = _sometimes(0.5)
    """Whether fault injection waits until the cluster is ready. If false, it begins before the first peer starts."""
    name_age_s: float = _maybe(0.1, 2.0)
    """The maximum age of a cached DNS response."""
    in_memory: bool = _sometimes(0.2)
    workers: int = _one_of([0, 0, 0, 0, 0, 0, 1, 2], default=0)
    """The number of worker processes on the first host, or on every host if ``start`` is ``expect``.

    This is ignored with ``in_memory``, because workers share a directory, and with ``drills``, whose scripts assume one
    process per host.
    """
    workers_everywhere: bool = False
    """Whether every host has workers, whatever ``start`` is. This is true in a third of the seeds."""
    ephemeral: bool = _sometimes(0.5)
    """Whether disks are deleted along with their pods, so that the cluster relies on quorum recovery.

    This applies only if ``start`` is ``expect``.
    """
    backup: bool = _sometimes(0.2)
    outage: str = _one_of(["none", "none", "none", "crashed", "partitioned", "hung"], default="none")
    """The kind of failure that keeps a minority of the voters down after the other faults stop. See ``outages.py``.

    A third of the seeds that draw ``hung`` use ``full`` instead.
    """
    disaster: str = _one_of(_CHOICES["disaster"], default="none")
    """The disasters that end the run, separated by ``+``. See ``disasters.py`` and ``recoveries.py``."""
    drills: int = 0
    """The number of drills (scripted scenarios, see ``drills/``) to run after the faults. Needs ``focus="drills"``."""
    expiry_drill: bool = False
    """Whether the drills end with the one for lease expiry, which takes minutes. Needs ``drills``."""
    clients: int = _one_of([1, 3, 5, 8], default=4)
    watchers: int = _one_of([1, 2], default=2)
    keys: int = _one_of([1, 3, 6], default=4)
    think_s: float = _one_of([0.1, 0.3, 1.0], default=0.5)
    """The mean time that a client waits between operations."""
    reads: float = _one_of([0.1, 0.25, 0.25, 0.7], default=0.25)
    """The fraction of operations that are reads."""
    give_up: float = _maybe(0.02, 0.1)
    """The probability that a client cancels an operation."""
    chaos_s: float = _one_of([10.0, 15.0, 20.0], default=20.0)
    calm_s: float = 60.0
    """The time limit for the cluster to recover after the last fault."""
    # -- cluster settings ----------------------------------------------------------------------------------------------
    heartbeat_s: float = _one_of([0.05, 0.1, 0.1], default=0.1)
    election_heartbeats: int = _one_of([5, 10, 10], default=10)
    own_timing: bool = _sometimes(0.2)
    """Whether heartbeat intervals and election timeouts vary between peers.

    No peer's election timeout is longer than the configured one.
    """
    founding_timeout_s: float = _one_of([1.0, 4.0], default=4.0)
    backup_bytes_per_s: int = _one_of([1 << 20, 1 << 20, 500], default=1 << 20)
    lease_reads: bool = _sometimes(0.25)
    message_bytes_max: int = _one_of([100, 1000, 1 << 20], default=1 << 20)
    inflight_messages_max: int = _one_of([2, 8, 256], default=256)
    uncommitted_bytes_max: int = _one_of([2000, 1 << 20], default=1 << 20)
    entry_bytes_max: int = _one_of([1 << 20, 1 << 20, 5000], default=1 << 20)
    snapshot_log_entries: int = _one_of([8, 25, 60, 400], default=50)
    trailing_entries: int = _one_of([1, 4, 20], default=10)
    slow_transfers: bool = _sometimes(0.4)
    """Whether snapshots are sent one at a time, slowly and in small chunks, so that more faults interrupt them."""
    history_revisions: int = _one_of([10, 50, 1000], default=200)
    segment_bytes: int = _one_of([2048, 8192, 65536], default=16384)
    request_timeout_s: float = _one_of([2.0, 5.0], default=5.0)
    replace_after_s: float = _one_of([5.0, 30.0], default=30.0)
    remove_after_s: float = _maybe(1.0, 6.0, 0.4)
    """How long a member may be unresponsive before it is removed, or 0 to use the defaults."""
    voters_max: int = _one_of([3, 5, 5], default=5)
    apply_look_s: float = _one_of([0.0, 0.0, 0.0004], default=0.0)
    """How far simulated time advances each time the applier reads the clock.

    A larger value means that the applier gets through fewer commands per batch.
    """
    turn_s: float = _one_of([0.0005, 0.003], default=0.002)
    """The maximum scheduling delay before a peer gets a time slice to process its input."""
    write_s: float = _one_of([0.001, 0.01, 0.05], default=0.005)
    """The maximum duration of a disk write."""
    # -- the network ---------------------------------------------------------------------------------------------------
    delay_s: float = _one_of([0.0005, 0.002, 0.01], default=0.002)
    jitter_s: float = _one_of([0.0005, 0.005, 0.03], default=0.003)
    reorder: bool = _sometimes(0.5)
    late: float = _maybe(0.002, 0.03, 0.3)
    """The probability that a frame is delayed by up to two seconds, so that later frames overtake it."""
    loss: float = _maybe(0.01, 0.1)
    duplication: float = _maybe(0.01, 0.1)
    partitions: float = _maybe(0.03, 0.25)
    one_way: float = _maybe(0.03, 0.15)
    bridges: float = _maybe(0.02, 0.1, 0.3)
    flaps: float = _maybe(0.05, 0.2, 0.3)
    depositions: float = _maybe(0.03, 0.2)
    resets: float = _maybe(0.05, 0.5)
    rejections: float = _maybe(0.05, 0.3, 0.4)
    """The rate of partitions that reset connections and refuse new ones, making a running process appear dead."""
    absences: float = _maybe(0.03, 0.1, 0.25)
    # -- processes and clocks ------------------------------------------------------------------------------------------
    crashes: float = _maybe(0.02, 0.2)
    """The rate of process kills, and of power failures between disk operations."""
    power_cuts: float = 0.6
    """The probability that a crash is a power failure. After a kill, the next process finds the lease notes."""
    cuts_in_writes: float = _maybe(0.02, 0.2)
    """The rate of power failures in the middle of a disk operation."""
    moves: float = _one_of([0.0, 0.0, 0.3, 1.0], default=0.0)
    """The probability that a process restarts at a different address."""
    stops: float = _maybe(0.03, 0.2)
    deploys: float = _maybe(0.05, 0.3, 0.3)
    """The rate of worker reloads, rollouts and scale-downs. See ``deploys.py``."""
    ambushes: float = _maybe(0.1, 0.5, 0.3)
    """The probability that a fault is injected right after a state change, such as an election."""
    straggler: bool = _sometimes(0.1)
    """Whether an initial member misses the bootstrap, and returns after another member has lost its data."""
    busy: float = _maybe(0.2, 0.6, 0.2)
    """The probability that a process runs a CPU-bound application."""
    stalls: float = _maybe(0.03, 0.2)
    drift: float = _maybe(0.0, 0.3)
    """The maximum clock drift. Clock rates are between 1 - drift and 1 + drift."""
    # -- disks ---------------------------------------------------------------------------------------------------------
    full_disks: float = _maybe(0.02, 0.1, 0.3)
    hanging_disks: float = _maybe(0.02, 0.2, 0.2)
    """The rate at which disks hang, blocking writes for a while as the process keeps running."""
    failing_syncs: float = _maybe(0.02, 0.1, 0.3)
    failing_writes: float = _maybe(0.02, 0.1, 0.3)
    bit_flips: float = _maybe(0.02, 0.1, 0.4)
    lost_disks: float = _maybe(0.05, 0.3, 0.4)
    old_disks: float = _maybe(0.1, 0.5, 0.4)
    """The rate at which disks are rolled back to an earlier copy."""
    late_mounts: float = _maybe(0.05, 0.3, 0.3)
    """The rate at which a host starts on an empty directory, and gets its real disk back later."""
    # -- cluster changes -----------------------------------------------------------------------------------------------
    changes: float = _maybe(0.1, 0.5)
    transfers: float = _maybe(0.05, 0.2)
    snapshots: float = _maybe(0.05, 0.3, 0.3)
    # -- leases, sessions, limits, versions, history -------------------------------------------------------------------
    holders: int = _one_of([0, 1, 1, 3], default=2)
    """The number of clients that hold leases and locks."""
    leases_max: int = Settings().leases_max
    """With a low limit, writes with a TTL reclaim the leases of rewritten keys."""
    ttl_writers: int = 0
    """The number of clients that write keys with a TTL. Half of the seeds without a focus have one."""
    users: int = _one_of([0, 0, 2, 3], default=0)
    """The number of clients that use the recipes."""
    applications: int = 0
    """The number of clients that use the recipes and write keys with a TTL in one process, until that process exits."""
    jobs: int = _one_of([0, 0, 0, 0, 1], default=0)
    """The number of scheduled jobs that every process declares."""
    manual_runs: bool = _drawn(lambda _: False, False)
    """Whether processes also call ``Schedule.run_now``."""
    locks: int = _one_of([1, 1, 2], default=1)
    lease_ttl_s: float = _one_of([0.8, 1.5, 3.0], default=2.0)
    clock_jumps: float = _maybe(0.03, 0.15, 0.3)
    """The rate at which clocks jump forward by more than an election timeout.

    Smaller jumps count as drift. Clocks never go backward.
    """
    settle: float = _one_of([0.0, 0.5, 1.0], default=0.5)
    """The probability that a client queries the outcome of an operation after an OutcomeUnknownError."""
    compactions: float = _maybe(0.005, 0.05, 0.3)
    """The fraction of map commands that are compactions."""
    sessions_max: int = _one_of([1024, 1024, 2, 4], default=1024)
    own_limits: bool = _sometimes(0.25)
    """Whether peers are configured with different limits, in which case the leader's limits apply."""
    old_programs: bool = _sometimes(0.25)
    """Whether some hosts start out with a program that lacks the StateMachine, and are upgraded during the faults.

    This applies only with ``machine``.
    """
    starts_at_version_2: bool = False
    """Whether the log begins with an UPGRADE to command version 2, like that of a cluster that 0.7.0 created.

    This is true in a third of the seeds.
    """
    history_bytes_max: int = _one_of([64 << 20, 64 << 20, 3000, 20_000], default=64 << 20)
    history_age_s: float = _one_of([86_400.0, 86_400.0, 1.0, 5.0], default=86_400.0)
    watch_buffer: int = _one_of([1024, 8, 1], default=1024)
    machine: str = ""
    """An application StateMachine to run alongside the map, as ``module:Class``."""
    commands: str = ""
    """The function that generates state machine commands, as ``module:function``. Defaults to ``Class.commands``."""
    plain: bool = False
    """Whether to use only behavior that etcd's specification covers.

    Pre-vote is disabled, and members are removed one at a time and never rejoin.
    """

    @classmethod
    def draw(cls, seed: int, focus: str | None = None) -> Options:
        """Draw the options for a seed. If ``focus`` is given, it overrides the seed's own focus."""
        focus = focus or focus_of(seed)
        random = Random(f"options of {seed}")  # noqa: S311  # a function of the seed
        draws = {field.name: field.metadata["draw"] for field in dataclasses.fields(cls) if field.metadata}
        drawn = cls(seed=seed, focus=focus, **{name: draw(random) for name, draw in draws.items()})
        if Random(f"versions of {seed}").random() < 1 / 3:  # noqa: S311  # as above
            drawn = dataclasses.replace(drawn, starts_at_version_2=True)
        drawn = dataclasses.replace(drawn, workers_everywhere=Random(f"workers of {seed}").random() < 1 / 3)  # noqa: S311
        drawn = dataclasses.replace(drawn, zones=Random(f"zones of {seed}").choice((*[0] * 12, 3, 3, 4)))  # noqa: S311
        if focus != "none":
            without = {name: type(getattr(drawn, name))(0) for name in _DISTURBANCES}
            drawn = dataclasses.replace(drawn, **FOCUSES[focus].draw(seed, random, without))
        elif random.random() < 0.15:  # a load light enough for peers to quiesce
            drawn = dataclasses.replace(drawn, clients=1, think_s=5.0, holders=0, users=0, jobs=0)
        else:
            drawn = dataclasses.replace(drawn, ttl_writers=Random(f"TTLs of {seed}").randrange(2))  # noqa: S311
        may_be_full = drawn.outage == "hung" and focus != "busy leader"  # which chooses between the two itself
        if may_be_full and Random(f"disks of {seed}").random() < 1 / 3:  # noqa: S311
            drawn = dataclasses.replace(drawn, outage="full")
        return drawn._with_safe_drift(random.random())

    def _with_safe_drift(self, chance: float) -> Options:
        """Return a copy of these options with clock drift and clock jumps reduced to what leases can tolerate.

        If there are lease holders or jobs, the drift is reduced in most runs. If lease reads are enabled, the drift is
        always reduced and clock jumps are disabled.
        """
        drift = self.drift
        if self.lease_reads:
            drift = round(drift * 0.04 / 0.3, 4)
        elif (self.holders or self.applications or self.jobs) and drift > SAFE_DRIFT_MAX and chance < _SAFE_DRIFT_SHARE:
            drift = round(drift * SAFE_DRIFT_MAX / 0.3, 4)
        return dataclasses.replace(self, drift=drift, clock_jumps=0.0 if self.lease_reads else self.clock_jumps)

    @property
    def pods(self) -> bool:
        """Whether the members are ephemeral, as in a Kubernetes Deployment."""
        return self.start == "expect" and (self.in_memory or self.ephemeral)

    @property
    def disposable(self) -> bool:
        """Whether a stopped member might never return. Such members demote themselves to learners on shutdown."""
        return self.in_memory or self.pods

    @property
    def fast(self) -> bool:
        """Whether commits take only a small fraction of an election timeout. If so, checks use tight time limits."""
        step_s = self.delay_s + self.jitter_s + self.turn_s + self.write_s
        return 30 * step_s <= self.heartbeat_s * self.election_heartbeats and self.inflight_messages_max > 2

    @property
    def undisturbed(self) -> bool:
        """Whether the cluster is expected to keep its quorum throughout the run.

        This is the case if ``fast`` is true and nothing more disruptive than a graceful shutdown can happen.
        """
        return (
            self.fast and self.outage == "none" and not any(getattr(self, name) for name in (*_DISTURBANCES, "drills"))
        )

    def settings(self) -> Settings:
        """Return the Settings for the simulated peers."""
        entry = self.entry_bytes_max
        message = self.message_bytes_max
        settings = Settings(
            heartbeat_interval_s=self.heartbeat_s,
            election_timeout_s=self.heartbeat_s * self.election_heartbeats,
            request_timeout_s=self.request_timeout_s,
            lease_reads=self.lease_reads,
            voter_replace_after_s=self.replace_after_s,
            value_bytes_max=512,
            key_bytes_max=128,
            control_socket="",
            founding_timeout_s=self.founding_timeout_s if self.start == "expect" else 4.0,
            backup_interval_s=1.0,
            backup_bytes_per_s=self.backup_bytes_per_s,
            voters_max=self.voters_max,
            leases_max=self.leases_max,
            memory_member_remove_after_s=self.remove_after_s or 45.0,
            member_remove_after_s=None if self.disposable else self.remove_after_s or None,
            command_bytes_max=2048,
            entry_bytes_max=entry,
            message_bytes_max=message,
            frame_bytes_max=max(entry + message + (65 << 10), 128 << 10),
            inflight_messages_max=self.inflight_messages_max,
            uncommitted_bytes_max=self.uncommitted_bytes_max,
            snapshot_log_entries=self.snapshot_log_entries,
            trailing_entries=self.trailing_entries,
            history_revisions=self.history_revisions,
            history_bytes_max=self.history_bytes_max,
            history_age_s=self.history_age_s,
            sessions_max=self.sessions_max,
            watch_progress_interval_s=1.5,
            wal_segment_bytes=self.segment_bytes,
        )
        if self.drills:
            settings = dataclasses.replace(settings, operations_per_command_max=8)
        return dataclasses.replace(settings, **_SLOW_TRANSFERS) if self.slow_transfers else settings

    def with_values(self, values: dict[str, str]) -> Options:
        """Return a copy with some options overridden. Raises ValueError for an unknown name or an invalid value."""
        changes: dict[str, Any] = {}
        for name, text in values.items():
            if name not in FIELDS:
                raise ValueError(f"unknown option {name!r}; the options are {', '.join(FIELDS)}")
            changes[name] = _parse_value(name, text, type(getattr(self, name)))
        base = self if changes.get("focus", self.focus) == self.focus else Options.draw(self.seed, changes["focus"])
        return dataclasses.replace(base, **changes)

    def traceable(self) -> Options:
        """Return a copy of these options that is suitable for recording a trace for the model checker.

        Features that a trace cannot represent are disabled. The run is kept short but eventful, because the model
        checker takes minutes to validate a trace.
        """
        without = (
            *["duplication", "snapshots", "absences", "remove_after_s", "late_starts", "in_memory", "workers"],
            *["warm", "ambushes", "straggler", "backup", "jobs", "own_timing", "own_limits", "zones", "ttl_writers"],
            *FAULT_GROUPS[1],
            *FAULT_GROUPS[2],
        )
        return dataclasses.replace(
            self.with_values(dict.fromkeys(without, "0") | {"focus": "none"}),
            outage="none",
            plain=True,
            start="members",
            disaster="none",
            peers=max(3, min(self.peers, 5)),
            spares=0,
            users=0,
            chaos_s=5.0,
            think_s=max(self.think_s, 0.3),
            clients=min(self.clients, 3),
            holders=min(self.holders, 1),
            heartbeat_s=0.2,
            snapshot_log_entries=1 << 20,
            apply_look_s=0.0,
            old_programs=False,  # upgrading a program requires a restart
            partitions=max(self.partitions, 0.2),
            changes=max(self.changes, 0.4),
            transfers=max(self.transfers, 0.2),
        )

    def differences(self) -> dict[str, str]:
        """Return the options whose values differ from those generated from the seed, formatted as strings."""
        drawn = dataclasses.replace(Options.draw(self.seed, self.focus), focus=focus_of(self.seed))
        return {name: str(getattr(self, name)) for name in FIELDS if getattr(self, name) != getattr(drawn, name)}

    def simpler(self) -> Iterator[Options]:
        """Yield simplified variants of these options for ``shrink``, largest reduction first."""
        replace = dataclasses.replace
        for faults in FAULT_GROUPS:
            smaller = {name: type(getattr(self, name))(0) for name in faults if getattr(self, name)}
            if smaller:
                yield replace(self, **smaller)
        if self.outage != "none":
            yield replace(self, outage="none")
        if self.chaos_s > 2:
            yield replace(self, chaos_s=round(self.chaos_s / 2, 2))
            yield replace(self, chaos_s=round(self.chaos_s * 0.8, 2))
        actors = ("clients", "watchers", "holders", "ttl_writers", "applications")
        for name in (*actors, "spares", "users", "jobs", "workers", "drills", "keys", "zones"):
            least = int(name in ("clients", "keys"))
            value = getattr(self, name)
            if value > least:
                yield replace(self, **{name: least})
                if value - 1 > least:
                    yield replace(self, **{name: value - 1})
        if self.peers > 1:
            yield replace(self, peers=self.peers - 1)


_MAXIMA: Final = {"peers": 7}
_SLOW_TRANSFERS: Final[dict[str, Any]] = {
    "snapshot_sends_max": 1,
    "snapshot_send_bytes_per_s": 20_000,
    "snapshot_chunk_bytes": 64,
    "snapshot_resume_s": 2.0,
}
_PROBABILITIES: Final = (
    *("reads", "give_up", "settle", "compactions", "late", "loss", "duplication"),
    *("drift", "moves", "late_starts", "busy", "ambushes", "power_cuts"),
)
"""The options that must be between 0 and 1. All other float options are rates or durations."""
_MAY_BE_ZERO: Final = frozenset(
    {"spares", "zones", "clients", "watchers", "holders", "ttl_writers", "users", "jobs", "workers", "drills"}
    | {"applications"}
)
_BOOLEANS: Final = {"1": True, "true": True, "yes": True, "0": False, "false": False, "no": False}


def _parse_value(name: str, text: str, kind: type) -> str | bool | int | float:
    if kind is str:
        if name in _CHOICES and not set(text.split("+") if name == "disaster" else [text]).issubset(_CHOICES[name]):
            raise ValueError(f"{name} must be one of {', '.join(_CHOICES[name])}, not {text!r}")
        return text
    if kind is bool:
        if (truth := _BOOLEANS.get(text.lower())) is None:
            raise ValueError(f"{name} must be true or false, not {text!r}")
        return truth
    try:
        value = int(text) if kind is int else float(text)
    except ValueError:
        raise ValueError(f"{name} must be a {'whole ' * (kind is int)}number, not {text!r}") from None
    least = int(kind is int and name not in _MAY_BE_ZERO)
    most = 1 if name in _PROBABILITIES else _MAXIMA.get(name, math.inf)
    if not least <= value <= most or math.isinf(value):
        bounds = f"between {least} and {most}" if most < math.inf else f"{least} or more"
        raise ValueError(f"{name} must be {bounds}, not {text}")
    return value


_KINDS: Final = (
    ("partitions", "one_way", "bridges", "flaps", "depositions", "resets", "rejections", "absences"),
    ("crashes", "cuts_in_writes", "stops", "deploys"),
    (
        *("full_disks", "hanging_disks", "failing_syncs", "failing_writes", "bit_flips"),
        *("lost_disks", "old_disks", "late_mounts"),
    ),
    ("changes", "transfers", "snapshots"),
    ("stalls", "clock_jumps"),
)
RATES: Final = tuple(name for kind in _KINDS for name in kind)
"""The faults whose option is a rate, in events per second."""
_OTHERS: Final = (
    *("loss", "duplication", "reorder", "late", "drift", "give_up", "settle", "compactions", "own_limits"),
    *("busy", "old_programs", "lease_reads", "apply_look_s", "moves", "late_starts", "name_age_s", "remove_after_s"),
    *("ambushes", "straggler", "own_timing", "backup", "starts_at_version_2"),
)
_DISTURBANCES: Final = (
    *(name for name in RATES if name not in ("stops", "deploys", "snapshots")),
    *("loss", "duplication", "reorder", "late", "drift", "late_starts", "moves", "busy"),
    *("ambushes", "straggler", "old_programs", "own_limits", "own_timing"),
)
FAULT_GROUPS: Final = (*_KINDS, *((name,) for name in (*_OTHERS, *RATES)))
FIELDS: Final = tuple(field.name for field in dataclasses.fields(Options) if field.name != "seed")
