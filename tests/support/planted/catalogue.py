"""The catalogue of planted bugs, with functions to register a bug, activate it, and find a seed that detects it."""

import contextlib
import dataclasses
import functools
import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from replikv.testing.simulator.options import FAULT_GROUPS, Options
from replikv.testing.simulator.patching import Patch
from replikv.testing.simulator.simulation import Report, run

__all__ = [
    "CATALOGUE",
    "LAGGING",
    "NO_FAULTS",
    "SMALL",
    "Bug",
    "Original",
    "bug",
    "find",
    "planted",
    "planted_in_children",
    "replaces",
]

type Plant = Callable[[Patch], None]
type Original = Callable[..., Any]
"""The real function that a planted bug replaces."""


@dataclasses.dataclass(frozen=True, slots=True)
class Bug:
    """An entry in the catalogue of planted bugs."""

    name: str
    description: str
    seeds: int
    """The number of random seeds to try. The simulator detects the bug with at least one seed from 1 to this number."""
    options: dict[str, str]
    """The option overrides needed to detect the bug. Empty if the default options suffice."""
    plant: Plant

    def options_of(self, seed: int) -> Options:
        """Return the options with which a seed looks for this bug.

        There are no zones, because withheld votes make the membership changes that some bugs need less frequent.
        """
        return Options.draw(seed).with_values({"zones": "0", **self.options})


CATALOGUE: Final[dict[str, Bug]] = {}
"""Maps each planted bug's name to its entry."""

NO_FAULTS: Final[dict[str, object]] = dict.fromkeys(sorted(set().union(*FAULT_GROUPS)), 0)
"""Options that disable all faults, as a starting point for bugs that need a few specific faults in isolation."""

SMALL: Final = NO_FAULTS | {"peers": 3, "spares": 0, "clients": 2, "holders": 0, "chaos_s": 8, "election_heartbeats": 5}
"""Like NO_FAULTS, but for a short run on a small cluster."""

LAGGING: Final = SMALL | {"snapshot_log_entries": 8, "trailing_entries": 1, "think_s": 0.1, "partitions": 0.7}
"""Like SMALL, but with followers that fall far enough behind to need snapshots."""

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
    "ttl_writers": 0,
    "zones": 0,
    "calm_s": 25,
}
"""The base simulator options for bugs that specify options of their own. A bug's own options take precedence.

Most such bugs are only detected in a cluster that has disks and is available most of the time.
"""


def bug(options: dict[str, object] | None = None, /, *, seeds: int = 60, **others: object) -> Callable[[Plant], Plant]:
    """Decorator that registers a planted bug under the function's name, with hyphens in place of underscores.

    The function's docstring starts with "Bug: " and describes the defect. Pass simulator options only if runs with the
    default options miss the bug.
    """
    tuned = {**_TUNED_BASE, **(options or {}), **others} if options or others else {}

    def enter(plant: Plant) -> Plant:
        name = plant.__name__.replace("_", "-")
        described = {option: str(value) for option, value in tuned.items()}
        CATALOGUE[name] = Bug(name, (plant.__doc__ or "").strip(), seeds, described, plant)
        return plant

    return enter


def replaces(owner: object, name: str) -> Callable[[Callable[..., object]], Plant]:
    """Decorator that turns a function into a bug that replaces ``owner.name``.

    The function receives the original implementation as its first argument.
    """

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
    """Context manager that activates the named bug, if any. Raises KeyError if the name is not in the catalogue."""
    entry = None if name is None else CATALOGUE[name]
    with Patch() as patch:
        if entry is not None:
            entry.plant(patch)
        yield entry


def planted_in_children(name: str, directory: Path) -> dict[str, str]:
    """Return the environment variables that plant the named bug in new Python processes, and in their children.

    The bug is planted by a ``sitecustomize`` module, which is written to ``directory``.
    """
    (directory / "sitecustomize.py").write_text(
        f"from {__name__} import CATALOGUE, Patch\nCATALOGUE[{CATALOGUE[name].name!r}].plant(Patch())\n", "utf-8"
    )
    paths = [directory, Path(__file__).parents[2], *filter(None, [os.environ.get("PYTHONPATH")])]
    return {"PYTHONPATH": os.pathsep.join(map(str, paths))}


def find(name: str, seeds: Iterable[int] | None = None) -> Report | None:
    """Return the report of the first run that detects the bug, or None if no seed does."""
    entry = CATALOGUE[name]
    with planted(name):
        for seed in seeds if seeds is not None else range(1, entry.seeds + 1):
            report = run(entry.options_of(seed))
            if report.failure is not None:
                return report
    return None
