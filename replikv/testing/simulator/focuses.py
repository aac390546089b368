"""Option presets, called focuses, that each test one rule of the protocol with a light load and the relevant faults.

A uniform mix of faults almost never exercises a rule that requires three rare events in a row. Consecutive random seeds
cycle through the focuses, so any sweep of a few dozen seeds covers all of them.
"""

from random import Random
from typing import Any, Final

__all__ = ["FOCUSES", "focus_of"]

_LIGHT: Final[dict[str, Any]] = {
    **dict.fromkeys(("holders", "users", "jobs", "workers", "spares"), 0),
    **dict.fromkeys(("in_memory", "ephemeral", "backup", "slow_transfers"), False),
    "warm": True,
    "peers": (3, 3, 4, 5),
    "clients": 1,
    "watchers": 1,
    "think_s": 0.3,
    "chaos_s": 8.0,
    "remove_after_s": 0.0,
    "heartbeat_s": 0.1,
    "disaster": "none",
    "outage": "none",
}
_FAST: Final[dict[str, Any]] = {
    "delay_s": (0.0005, 0.002),
    "jitter_s": (0.0005, 0.005),
    "write_s": (0.001, 0.01),
    "election_heartbeats": 10,
    "inflight_messages_max": 256,
}
_PODS: Final[dict[str, Any]] = {**_FAST, "start": "expect", "ephemeral": True, "founding_timeout_s": 1.0}
_OUTAGES: Final = ("crashed", "partitioned", "hung")


class Focus:
    """A set of option overrides. If a value is a tuple, one of its elements is chosen for each run.

    Any fault that the seed enables but the overrides do not mention stays enabled with probability ``noise``.
    """

    def __init__(self, base: dict[str, Any] | None = None, /, *, noise: float = 0.25, **options: Any) -> None:
        self._noise = noise
        self._options = _LIGHT | (base or {}) | options

    def draw(self, seed: int, random: Random, without: dict[str, Any]) -> dict[str, Any]:
        """Return the option overrides for a seed. ``without`` maps each fault to the value that disables it."""
        silenced = {name: off for name, off in without.items() if random.random() >= self._noise}
        chosen = {name: _deal(seed, name, one) if type(one) is tuple else one for name, one in self._options.items()}
        return silenced | chosen


def _deal(seed: int, name: str, choices: tuple[object, ...]) -> object:
    """Pick one of ``choices`` as the value of the option ``name`` for this seed.

    Successive seeds with the same focus step through the choices in a shuffled order, like cards dealt from a deck.
    This way, even a short range of seeds covers all the choices.
    """
    cycle, position = divmod(seed, len(_CYCLE))
    deck, card = divmod(cycle, len(choices))
    return Random(f"{name} {position} {deck}").sample(choices, len(choices))[card]  # noqa: S311


FOCUSES: Final = {
    "bootstrap": Focus(
        noise=0.1,
        start=("both", "both", "both", "both", "members"),
        think_s=1.0,
        chaos_s=15.0,
        in_memory=(False, False, True),
        backup=(False, False, False, True),
        warm=False,
        straggler=True,
        late_starts=(0.0, 0.0, 0.0, 0.4),
        ambushes=(0.0, 0.0, 0.5),
        disaster=("none", "majority", "together"),
    ),
    "discovery": Focus(
        start="expect",
        peers=(2, 3),
        warm=False,
        spares=(1, 4),
        in_memory=(False, True),
        name_age_s=2.0,
        late_starts=0.5,
        partitions=0.6,
        crashes=0.3,
        ambushes=0.5,
        chaos_s=4.0,
        disaster=("none", "majority", "together"),
    ),
    "rollback": Focus(
        noise=0.1,
        peers=(2, 3, 5),
        think_s=0.1,
        old_disks=3.0,
        depositions=(0.0, 0.2),
        ambushes=(0.3, 0.9),
        changes=0.0,
        lost_disks=0.0,
        moves=0.0,
    ),
    "replacement": Focus(
        noise=0.1,
        start=("both", "both", "both", "expect"),
        chaos_s=12.0,
        spares=(0, 1),
        in_memory=(False, False, False, True),
        peers=(3, 5, 5),
        lost_disks=0.8,
        late_mounts=0.5,
        ambushes=(0.1, 0.5),
        outage=("none", "hung"),
    ),
    "membership": Focus(
        peers=(3, 4, 5),
        spares=2,
        changes=1.0,
        hanging_disks=0.3,
        absences=0.2,
        resets=0.5,
        loss=(0.0, 0.1),
        ambushes=0.4,
        replace_after_s=5.0,
        snapshot_log_entries=(8, 60),
        outage=_OUTAGES,
    ),
    "silence": Focus(
        peers=(3, 4, 5),
        spares=(0, 2),
        start=("members", "both", "expect"),
        in_memory=(False, False, True),
        ephemeral=True,
        voters_max=(3, 5),
        election_heartbeats=5,
        absences=0.3,
        chaos_s=12.0,
        moves=(0.0, 0.5),
        crashes=0.2,
        remove_after_s=(0.0, 1.0, 3.0),
        replace_after_s=5.0,
        ambushes=0.3,
        outage=_OUTAGES,
    ),
    "dead pod": Focus(
        _PODS,
        noise=0.1,
        in_memory=(False, True),
        spares=(0, 1),
        voters_max=(3, 5),
        think_s=5.0,
        chaos_s=3.0,
        outage=_OUTAGES,
    ),
    "deploy": Focus(
        _PODS,
        noise=0.0,
        start=("expect", "expect", "expect", "both"),
        in_memory=(False, True),
        workers=(0, 0, 1, 2),
        peers=3,
        spares=(0, 2),
        voters_max=(3, 5),
        remove_after_s=(0.0, 6.0),
        users=(0, 2),
        ttl_writers=(0, 1),
        deploys=1.0,
        stops=(0.0, 0.5),
    ),
    "recovery": Focus(
        _PODS,
        noise=0.1,
        in_memory=(False, False, True),
        peers=(2, 3, 4, 5, 5),
        voters_max=5,
        workers=(0, 0, 0, 1),
        backup=(False, True),
        absences=(0.0, 0.5),
        chaos_s=3.0,
        disaster="outnumbered+outnumbered+outnumbered",
    ),
    "restore": Focus(
        _PODS, noise=0.1, start=("expect", "both"), peers=3, backup=True, chaos_s=3.0, disaster="recreated"
    ),
    "leases": Focus(
        peers=3,
        holders=2,
        ttl_writers=2,
        users=3,
        workers=(0, 0, 2),
        lease_ttl_s=(0.8, 1.5),
        drift=(0.0, 0.0, 0.3),
        stalls=0.4,
        depositions=0.3,
        transfers=0.4,
        hanging_disks=0.3,
        clock_jumps=0.3,
        own_limits=(False, False, True),
        lease_reads=False,
        crashes=0.2,
        stops=0.2,
    ),
    "read leases": Focus(
        peers=(3, 3, 5),
        clients=3,
        think_s=0.1,
        reads=0.7,
        lease_reads=True,
        own_timing=(False, False, True),
        depositions=0.4,
        one_way=0.4,
        crashes=0.3,
        transfers=0.4,
        ambushes=0.4,
        late=(0.0, 0.05),
        stalls=0.5,
        changes=(0.0, 0.5),
    ),
    "jobs": Focus(
        peers=3,
        jobs=3,
        lease_ttl_s=0.8,
        own_limits=False,
        crashes=0.2,
        stops=0.4,
        stalls=(0.0, 0.6),
        partitions=(0.0, 0.8),
        ambushes=0.15,
        chaos_s=20.0,
    ),
    "busy leader": Focus(
        _FAST,
        noise=0.1,
        busy=(0.7, 1.0),
        hanging_disks=0.3,
        transfers=0.1,
        outage=("full", "hung"),
        chaos_s=4.0,
    ),
    "snapshots": Focus(
        spares=2,
        clients=3,
        snapshot_log_entries=8,
        trailing_entries=1,
        slow_transfers=(False, True),
        sessions_max=(2, 1024),
        ttl_writers=2,
        leases_max=(4, 6),
        one_way=0.5,
        changes=0.5,
        crashes=0.3,
        ambushes=0.4,
    ),
    "identity": Focus(
        _FAST,
        noise=0.1,
        peers=3,
        start=("members", "both", "both", "expect"),
        think_s=5.0,
        lease_reads=False,
        chaos_s=2.0,
        disaster=(
            "copied+intruder+moved+neighbour",
            "intruder+isolated+failover",
            "copied+moved+failover",
            "moved+relisted",
        ),
    ),
    "applications": Focus(
        _FAST,
        noise=0.15,
        peers=3,
        applications=3,
        workers=(0, 0, 2),
        lease_ttl_s=(0.8, 1.5),
        chaos_s=12.0,
        crashes=0.5,
        power_cuts=0.1,
        stops=0.1,
        stalls=(0.0, 0.2),
        depositions=(0.0, 0.1),
    ),
    "drills": Focus(
        _FAST,
        noise=0.0,
        drills=18,
        expiry_drill=(False, False, False, True),
        start=("members", "members", "both", "both", "expect", "expect"),
        peers=(1, 3, 3, 3, 5),
        spares=(0, 1, 2),
        in_memory=(False, False, False, True),
        ephemeral=(False, True, True),
        voters_max=(3, 3, 5),
        remove_after_s=(0.0, 6.0),
        lease_reads=(False, False, True),
        slow_transfers=(False, True),
        clients=0,
        watchers=0,
        chaos_s=0.0,
        name_age_s=0.0,
        stops=0.0,
        deploys=0.0,
        request_timeout_s=5.0,
        replace_after_s=30.0,
        founding_timeout_s=1.0,
        sessions_max=1024,
        trailing_entries=1,
        apply_look_s=0.0004,
        disaster="together+together+outnumbered+majority",
    ),
}

_DOUBLED: Final = ("bootstrap", "deploy", "recovery", "identity", "jobs")
"""The focuses (option presets) that are used twice as often as usual, because they have the most variants."""
_MIXED: Final = (*list(FOCUSES)[:-2], *_DOUBLED)
_INSERTED: Final = {**{position: ["none"] for position in range(0, 18, 3)}, 18: ["applications"]}
"""Maps positions in ``_MIXED`` to the focuses that follow them."""
_CYCLE: Final = [
    *(name for position, focus in enumerate(_MIXED) for name in (focus, *_INSERTED.get(position, ()))),
    *["drills"] * 4,
]


def focus_of(seed: int) -> str:
    """Return the name of the focus (the option preset) that a seed uses.

    About a fifth of all seeds have the focus "none", which means that any fault may be enabled.
    """
    return _CYCLE[seed % len(_CYCLE)]
