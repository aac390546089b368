"""The catalogue of planted bugs: how to enter a bug, to put it into the code, and to search for it."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, TypeAlias

from replikv.testing.simulator.options import FAULT_GROUPS, Options
from replikv.testing.simulator.patching import Patch
from replikv.testing.simulator.simulation import Report, run

__all__ = ["CATALOGUE", "LAGGING", "NO_FAULTS", "SMALL", "Bug", "Original", "bug", "find", "planted", "replaces"]

Plant: TypeAlias = Callable[[Patch], None]
Original: TypeAlias = Callable[..., Any]
"""The function of the product that a bug replaces."""


@dataclasses.dataclass(frozen=True, slots=True)
class Bug:
    """An entry of the catalogue."""

    name: str
    description: str
    seeds: int
    """The simulator detects the bug with one of this many seeds, from 1 on."""
    options: dict[str, str]
    """The options that replace those of the seeds; empty if the default seeds detect the bug."""
    plant: Plant


CATALOGUE: Final[dict[str, Bug]] = {}
"""Name -> bug."""

NO_FAULTS: Final[dict[str, object]] = dict.fromkeys(sorted(set().union(*FAULT_GROUPS)), 0)
"""No faults at all: for bugs that need few kinds of faults in a cluster without others."""

SMALL: Final = NO_FAULTS | {"peers": 3, "spares": 0, "clients": 2, "holders": 0, "chaos_s": 8, "election_heartbeats": 5}
"""The same, in a short run of a small cluster."""

LAGGING: Final = SMALL | {"snapshot_log_entries": 8, "trailing_entries": 1, "think_s": 0.1, "partitions": 0.7}
"""The same, with followers that need snapshots."""

_TUNED_BASE: Final = {
    **dict.fromkeys(("warm", "deploys", "ambushes", "straggler", "late_mounts", "own_timing", "backup", "jobs"), 0),
    "focus": "none",
    "outage": "none",
    "start": "members",
    "disaster": "none",
    "in_memory": 0,
    "workers": 0,
    "late_starts": 0,
    "absences": 0,
    "users": 0,
    "calm_s": 25,
}
"""The base of tuned options. Most bugs that need any need a cluster with disks that works most of the time."""


def bug(options: dict[str, object] | None = None, /, *, seeds: int = 60, **others: object) -> Callable[[Plant], Plant]:
    """Enter a function in the catalogue, by its name with hyphens; its docstring says what is wrong.

    Give options only if the default seeds miss the bug.
    """
    tuned = {**_TUNED_BASE, **(options or {}), **others} if options or others else {}

    def enter(plant: Plant) -> Plant:
        name = plant.__name__.replace("_", "-")
        described = {option: str(value) for option, value in tuned.items()}
        CATALOGUE[name] = Bug(name, (plant.__doc__ or "").strip(), seeds, described, plant)
        return plant

    return enter


def replaces(owner: object, name: str) -> Callable[[Callable[..., object]], Plant]:
    """Make a bug of a function that takes the place of ``owner.name``. Its first argument is the replaced function."""

    def make(replacement: Callable[..., object]) -> Plant:
        @functools.wraps(replacement)
        def plant(patch: Patch) -> None:
            original: Original = patch.set(
                owner, name, lambda *arguments, **named: replacement(original, *arguments, **named)
            )

        return plant

    return make


@contextlib.contextmanager
def planted(name: str | None) -> Iterator[Bug | None]:
    """Put a bug into the code for a block, unless the name is None. Raises KeyError if it is not in the catalogue."""
    entry = None if name is None else CATALOGUE[name]
    with Patch() as patch:
        if entry is not None:
            entry.plant(patch)
        yield entry


def find(name: str, seeds: Iterable[int] | None = None) -> Report | None:
    """The first run that detects the bug; None if no seed does."""
    entry = CATALOGUE[name]
    with planted(name):
        for seed in seeds if seeds is not None else range(1, entry.seeds + 1):
            report = run(Options.draw(seed).with_values(entry.options))
            if report.failure is not None:
                return report
    return None
