"""The options of one simulation. The seed determines all of them, and each can be set separately.

Swarm testing (Groce et al., ISSTA 2012): many runs, each without some of the faults, reach more states than runs with
all faults at once.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterator, Sequence
from random import Random
from typing import Any, Final

from replikv.settings import Settings
from replikv.testing.simulator.focuses import FOCUSES, focus_of

__all__ = ["RATES", "SAFE_DRIFT_MAX", "Options"]

SAFE_DRIFT_MAX: Final = 0.05
"""The largest drift for which leases are safe. Clocks with rates between 1 - this and 1 + this differ by less than a
ninth, the safety margin of lease holders."""
_SAFE_DRIFT_SHARE: Final = 0.8
_CHOICES: Final = {
    "start": ("members", "both", "expect"),
    "disaster": (
        *("none", "moved", "copied", "intruder", "majority", "together"),
        *("rolled", "neighbour", "failover", "isolated", "relisted", "outnumbered", "recreated"),
    ),
    "outage": ("none", "crashed", "partitioned", "hung"),
    "focus": ("none", *FOCUSES),
}


def _drawn(draw: Callable[[Random], object], default: object) -> Any:
    return dataclasses.field(default=default, metadata={"draw": draw})


def _one_of(values: Sequence[object], *, default: object) -> Any:
    return _drawn(lambda random: random.choice(values), default)


def _sometimes(share: float) -> Any:
    """An option that is true in this share of the runs."""
    return _drawn(lambda random: random.random() < share, False)


def _maybe(low: float, high: float, share: float = 0.5) -> Any:
    """An option that is between ``low`` and ``high`` in this share of the runs, and 0 in the others."""
    return _drawn(lambda random: round(random.uniform(low, high), 4) if random.random() < share else 0.0, 0.0)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The options of one run. Rates are events per simulated second in the whole cluster; 0 disables a fault. Times are
    in seconds.
    """

    seed: int
    focus: str = "none"
    """The rule that this run concentrates on: see ``focuses.py``. It decides how the other options are drawn."""
    # -- nodes and clients ---------------------------------------------------------------------------------------------
    peers: int = _one_of([1, 2, 3, 3, 3, 3, 4, 5, 5, 7], default=3)
    """Voters at the start, 1 to 7."""
    spares: int = _one_of([0, 1, 1, 2], default=1)
    """Nodes that can join later."""
    start: str = _one_of(["members", "members", "both", "both", "expect"], default="members")
    """The arguments of the first peers: ``members``; ``both``, which adds ``join=``; ``expect``, with random names."""
    late_starts: float = _maybe(0.1, 0.5, 0.2)
    """The probability that the first start of a machine is late."""
    warm: bool = _sometimes(0.5)
    """Whether the faults begin once the cluster is ready, instead of before the first start."""
    name_age_s: float = _maybe(0.1, 2.0)
    """The greatest age of an answer of the name service."""
    in_memory: bool = _sometimes(0.2)
    workers: int = _one_of([0, 0, 0, 0, 0, 0, 1, 2], default=0)
    """Worker processes on the first machine; with ``expect``, on every machine."""
    ephemeral: bool = _sometimes(0.5)
    """Whether the disks of a start by ``expect`` are deleted with their pods. Such clusters recover their quorum."""
    backup: bool = _sometimes(0.2)
    outage: str = _one_of(["none", "none", *_CHOICES["outage"]], default="none")
    """How a minority stays broken when the other faults end: see ``outages.py``."""
    disaster: str = _one_of(_CHOICES["disaster"], default="none")
    """What happens at the end: see ``disasters.py`` and ``recoveries.py``. Several are joined by ``+``."""
    drills: int = 0
    """The number of drills after the faults: see ``drills/``. They need the other options of the focus "drills"."""
    clients: int = _one_of([1, 3, 5, 8], default=4)
    watchers: int = _one_of([1, 2], default=2)
    keys: int = _one_of([1, 3, 6], default=4)
    think_s: float = _one_of([0.1, 0.3, 1.0], default=0.5)
    """The mean pause of a client between operations."""
    reads: float = _one_of([0.1, 0.25, 0.25, 0.7], default=0.25)
    """The share of reads among the operations."""
    give_up: float = _maybe(0.02, 0.1)
    """The probability that a client cancels an operation."""
    chaos_s: float = _one_of([10.0, 15.0, 20.0], default=20.0)
    calm_s: float = 60.0
    """Limit for the recovery after the last fault."""
    # -- settings of the cluster ---------------------------------------------------------------------------------------
    heartbeat_s: float = _one_of([0.05, 0.1, 0.1], default=0.1)
    election_heartbeats: int = _one_of([5, 10, 10], default=10)
    own_timing: bool = _sometimes(0.2)
    """Whether peers have different heartbeat intervals and election timeouts. The one above is the longest timeout."""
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
    """Snapshots are sent one at a time, slowly and in small parts, so that more faults hit them in the middle."""
    history_revisions: int = _one_of([10, 50, 1000], default=200)
    segment_bytes: int = _one_of([2048, 8192, 65536], default=16384)
    request_timeout_s: float = _one_of([2.0, 5.0], default=5.0)
    replace_after_s: float = _one_of([5.0, 30.0], default=30.0)
    remove_after_s: float = _maybe(1.0, 6.0, 0.4)
    """The silence after which members are removed; 0 for the defaults."""
    voters_max: int = _one_of([3, 5, 5], default=5)
    apply_look_s: float = _one_of([0.0, 0.0, 0.0004], default=0.0)
    """The time that reading the clock takes. It limits how much is applied at once."""
    turn_s: float = _one_of([0.0005, 0.003], default=0.002)
    """Longest delay before a peer processes its input in a turn."""
    write_s: float = _one_of([0.001, 0.01, 0.05], default=0.005)
    """Longest duration of a write to the disk."""
    # -- the network ---------------------------------------------------------------------------------------------------
    delay_s: float = _one_of([0.0005, 0.002, 0.01], default=0.002)
    jitter_s: float = _one_of([0.0005, 0.005, 0.03], default=0.003)
    reorder: bool = _sometimes(0.5)
    late: float = _maybe(0.002, 0.03, 0.3)
    """The probability that a frame is up to two seconds late, so that later frames overtake it."""
    loss: float = _maybe(0.01, 0.1)
    duplication: float = _maybe(0.01, 0.1)
    partitions: float = _maybe(0.03, 0.25)
    one_way: float = _maybe(0.03, 0.15)
    bridges: float = _maybe(0.02, 0.1, 0.3)
    flaps: float = _maybe(0.05, 0.2, 0.3)
    depositions: float = _maybe(0.03, 0.2)
    resets: float = _maybe(0.05, 0.5)
    rejections: float = _maybe(0.05, 0.3, 0.4)
    """Cuts that close connections and refuse new ones, so that a running process seems dead."""
    absences: float = _maybe(0.03, 0.1, 0.25)
    # -- processes and clocks ------------------------------------------------------------------------------------------
    crashes: float = _maybe(0.02, 0.2)
    """Power cuts between two calls to the disk, and kills of the process."""
    cuts_in_writes: float = _maybe(0.02, 0.2)
    """Power cuts during one of the next calls to the disk."""
    moves: float = _one_of([0.0, 0.0, 0.3, 1.0], default=0.0)
    """The probability that a process restarts at another address."""
    stops: float = _maybe(0.03, 0.2)
    deploys: float = _maybe(0.05, 0.3, 0.3)
    """Reloads of workers, rollouts and scale-downs: see ``deploys.py``."""
    ambushes: float = _maybe(0.1, 0.5, 0.3)
    """The probability that a fault follows a change of state, such as an election, within moments."""
    straggler: bool = _sometimes(0.1)
    """Whether a first member misses the bootstrap, and returns when another one has lost its data."""
    busy: float = _maybe(0.2, 0.6, 0.2)
    """The probability that the application of a process computes all the time."""
    stalls: float = _maybe(0.03, 0.2)
    drift: float = _maybe(0.0, 0.3)
    """Clock rates are between 1 - drift and 1 + drift."""
    # -- disks ---------------------------------------------------------------------------------------------------------
    full_disks: float = _maybe(0.02, 0.1, 0.3)
    hanging_disks: float = _maybe(0.02, 0.2, 0.2)
    """Writes that block for some time, while the process continues."""
    failing_syncs: float = _maybe(0.02, 0.1, 0.3)
    failing_writes: float = _maybe(0.02, 0.1, 0.3)
    bit_flips: float = _maybe(0.02, 0.1, 0.4)
    lost_disks: float = _maybe(0.05, 0.3, 0.4)
    old_disks: float = _maybe(0.1, 0.5, 0.4)
    """Disks that go back to an earlier copy."""
    late_mounts: float = _maybe(0.05, 0.3, 0.3)
    """Starts on an empty directory, after which the real disk returns."""
    # -- changes of the cluster ----------------------------------------------------------------------------------------
    changes: float = _maybe(0.1, 0.5)
    transfers: float = _maybe(0.05, 0.2)
    snapshots: float = _maybe(0.05, 0.3, 0.3)
    # -- leases, sessions, limits, versions, history -------------------------------------------------------------------
    holders: int = _one_of([0, 1, 1, 3], default=2)
    """Clients that hold leases and locks."""
    users: int = _one_of([0, 0, 2, 3], default=0)
    """Clients that use the recipes."""
    jobs: int = _one_of([0, 0, 0, 0, 1], default=0)
    """Jobs of a Schedule, which every process declares."""
    locks: int = _one_of([1, 1, 2], default=1)
    lease_ttl_s: float = _one_of([0.8, 1.5, 3.0], default=2.0)
    clock_jumps: float = _maybe(0.03, 0.15, 0.3)
    """Clocks jump ahead by more than an election timeout. Smaller jumps count as drift. Clocks never go back."""
    settle: float = _one_of([0.0, 0.5, 1.0], default=0.5)
    """The probability that a client asks for the outcome of an unknown operation."""
    compactions: float = _maybe(0.005, 0.05, 0.3)
    """The share of compactions among the operations."""
    sessions_max: int = _one_of([1024, 1024, 2, 4], default=1024)
    own_limits: bool = _sometimes(0.25)
    """Whether peers have different limits in their settings. The limits of the leader apply."""
    old_peers: bool = _sometimes(0.25)
    """Whether some peers first run an old program that does not know the newest commands."""
    history_bytes_max: int = _one_of([64 << 20, 64 << 20, 3000, 20_000], default=64 << 20)
    history_age_s: float = _one_of([86_400.0, 86_400.0, 1.0, 5.0], default=86_400.0)
    watch_buffer: int = _one_of([1024, 8, 1], default=1024)
    machine: str = ""
    """The StateMachine of an application that runs beside the map, as ``module:Class``."""
    commands: str = ""
    """The function that makes its commands, as ``module:function``. By default, the class has a method for that."""
    plain: bool = False
    """Use only what etcd's specification covers: no pre-votes; members leave one at a time, and never return."""

    @classmethod
    def draw(cls, seed: int, focus: str | None = None) -> Options:
        """Return the options of a seed, with the focus that the seed determines or with another one."""
        focus = focus or focus_of(seed)
        random = Random(f"options of {seed}")  # noqa: S311  # a function of the seed
        draws = {field.name: field.metadata["draw"] for field in dataclasses.fields(cls) if field.metadata}
        drawn = cls(seed=seed, focus=focus, **{name: draw(random) for name, draw in draws.items()})
        if focus != "none":
            without = {name: type(getattr(drawn, name))(0) for name in _DISTURBANCES}
            drawn = dataclasses.replace(drawn, **FOCUSES[focus].draw(seed, random, without))
        elif random.random() < 0.15:  # so quiet that peers rest
            drawn = dataclasses.replace(drawn, clients=1, think_s=5.0, holders=0, users=0, jobs=0)
        return drawn._with_safe_drift(random.random())

    def _with_safe_drift(self, chance: float) -> Options:
        """Return options under which clocks mostly keep the limits that leases need.

        With holders, the drift is mostly small. With lease reads, it is always small, and clocks never jump.
        """
        drift = self.drift
        if self.lease_reads:
            drift = round(drift * 0.04 / 0.3, 4)
        elif (self.holders or self.jobs) and drift > SAFE_DRIFT_MAX and chance < _SAFE_DRIFT_SHARE:
            drift = round(drift * SAFE_DRIFT_MAX / 0.3, 4)
        return dataclasses.replace(self, drift=drift, clock_jumps=0.0 if self.lease_reads else self.clock_jumps)

    @property
    def pods(self) -> bool:
        """Whether the members are ephemeral, as in a Kubernetes Deployment."""
        return self.start == "expect" and (self.in_memory or self.ephemeral)

    @property
    def disposable(self) -> bool:
        """Whether members may never come back, so that they give up their votes when they stop."""
        return self.in_memory or self.pods

    @property
    def fast(self) -> bool:
        """Whether a commit takes a small part of an election timeout, so that tight time limits apply."""
        step_s = self.delay_s + self.jitter_s + self.turn_s + self.write_s
        return 30 * step_s <= self.heartbeat_s * self.election_heartbeats and self.inflight_messages_max > 2

    @property
    def undisturbed(self) -> bool:
        """Whether nothing but graceful shutdowns happens to a fast cluster. Then no loss of the quorum is excused."""
        return (
            self.fast and self.outage == "none" and not any(getattr(self, name) for name in (*_DISTURBANCES, "drills"))
        )

    def settings(self) -> Settings:
        """Return the settings of the peers."""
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
        """Return these options with some values changed. Raises ValueError for an unknown name or an invalid value."""
        changes: dict[str, Any] = {}
        for name, text in values.items():
            if name not in FIELDS:
                raise ValueError(f"there is no option {name!r}: the options are {', '.join(FIELDS)}")
            changes[name] = _parse_value(name, text, type(getattr(self, name)))
        base = self if changes.get("focus", self.focus) == self.focus else Options.draw(self.seed, changes["focus"])
        return dataclasses.replace(base, **changes)

    def traceable(self) -> Options:
        """Return these options without anything that a trace cannot contain.

        The run is short with many events, because a model checker needs minutes for it.
        """
        without = (
            *["duplication", "snapshots", "absences", "remove_after_s", "late_starts", "in_memory", "workers"],
            *["warm", "ambushes", "straggler", "backup", "jobs", "own_timing"],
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
            old_peers=False,  # they restart with the newest program
            partitions=max(self.partitions, 0.2),
            changes=max(self.changes, 0.4),
            transfers=max(self.transfers, 0.2),
        )

    def differences(self) -> dict[str, str]:
        """Return the options that differ from those of the seed, as text."""
        drawn = dataclasses.replace(Options.draw(self.seed, self.focus), focus=focus_of(self.seed))
        return {name: str(getattr(self, name)) for name in FIELDS if getattr(self, name) != getattr(drawn, name)}

    def simpler(self) -> Iterator[Options]:
        """Yield options with one thing less, the largest reduction first. ``shrink`` uses them."""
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
        for name in ("clients", "watchers", "holders", "spares", "users", "jobs", "workers", "drills", "keys"):
            least = int(name in ("clients", "keys"))
            value = getattr(self, name)
            if value > least:
                yield replace(self, **{name: least})
                if value - 1 > least:
                    yield replace(self, **{name: value - 1})
        if self.peers > 1:
            yield replace(self, peers=self.peers - 1)


_PEERS_MAX: Final = 7
_SLOW_TRANSFERS: Final[dict[str, Any]] = {
    "snapshot_sends_max": 1,
    "snapshot_send_bytes_per_s": 20_000,
    "snapshot_chunk_bytes": 64,
    "snapshot_resume_s": 2.0,
}
_PROBABILITIES: Final = (
    *("reads", "give_up", "settle", "compactions", "late", "loss", "duplication"),
    *("drift", "moves", "late_starts", "busy", "ambushes"),
)
"""Options between 0 and 1. All other floats are rates or times."""
_MAY_BE_ZERO: Final = frozenset({"spares", "clients", "watchers", "holders", "users", "jobs", "workers", "drills"})
_BOOLEANS: Final = {"1": True, "true": True, "yes": True, "0": False, "false": False, "no": False}


def _parse_value(name: str, text: str, kind: type) -> str | bool | int | float:
    if kind is str:
        if name in _CHOICES and not set(text.split("+") if name == "disaster" else [text]).issubset(_CHOICES[name]):
            raise ValueError(f"{name} is one of {', '.join(_CHOICES[name])}, not {text!r}")
        return text
    if kind is bool:
        if (truth := _BOOLEANS.get(text.lower())) is None:
            raise ValueError(f"{name} is true or false, not {text!r}")
        return truth
    try:
        value = int(text) if kind is int else float(text)
    except ValueError:
        raise ValueError(f"{name} is a {'whole ' * (kind is int)}number, not {text!r}") from None
    least = int(kind is int and name not in _MAY_BE_ZERO)
    most = _PEERS_MAX if name == "peers" else 1 if name in _PROBABILITIES else math.inf
    if not least <= value <= most or math.isinf(value):
        bounds = f"between {least} and {most}" if most < math.inf else f"{least} or more"
        raise ValueError(f"{name} is {bounds}, not {text}")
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
"""The faults that happen at a rate."""
_OTHERS: Final = (
    *("loss", "duplication", "reorder", "late", "drift", "give_up", "settle", "compactions", "own_limits"),
    *("busy", "old_peers", "lease_reads", "apply_look_s", "moves", "late_starts", "name_age_s", "remove_after_s"),
    *("ambushes", "straggler", "own_timing", "backup"),
)
_DISTURBANCES: Final = (
    *(name for name in RATES if name not in ("stops", "deploys", "snapshots")),
    *("loss", "duplication", "reorder", "late", "drift", "late_starts", "moves", "busy"),
    *("ambushes", "straggler", "old_peers", "own_limits", "own_timing"),
)
FAULT_GROUPS: Final = (*_KINDS, *((name,) for name in (*_OTHERS, *RATES)))
FIELDS: Final = tuple(field.name for field in dataclasses.fields(Options) if field.name != "seed")
