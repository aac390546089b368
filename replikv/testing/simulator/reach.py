"""Counters for the rare code paths that a range of seeds must cover.

Passing simulations prove nothing about code that never ran.
"""

from __future__ import annotations

from typing import Final

__all__ = ["COUNTED_EVENTS", "RULES"]

COUNTED_EVENTS: Final = {
    "joined": "peers joined",
    "rejoining cluster": "peers that join again",
    "disk went back in time": "old disks noticed",
    "removing silent members": "removals of silent members",
    "snapshot installed": "snapshots received",
    "snapshot interrupted": "snapshots that broke off",
    "founding a cluster": "clusters founded by expect",
    "busy leader hands over": "transfers by busy leaders",
    "recovering the quorum": "quorum recoveries",
    "waiting to recover the quorum": "quorum recoveries held back",
    "restoring backup": "backups restored",
    "cannot restore the backup": "bootstraps delayed by the backup location",
    "another cluster uses the backup location": "backup locations taken back",
    "copy refused": "cloned directories refused",
}
"""Maps peer log events to the counters that they increment."""

RULES: Final = frozenset(
    {
        *COUNTED_EVENTS.values(),
        *("bootstraps delayed by a silent address", "bootstraps delayed by differing views"),
        *(
            "stragglers that meet an empty peer",
            "starts with an uncommitted membership change",
            "disks that return",
            "joins interrupted",
        ),
        *("refusals: removed", "disasters: neighbour", "refusals: wrong-incarnation", "newer members admitted"),
        *(
            "old disks healed in place",
            "running members removed",
            "members that return after their removal for silence",
        ),
        *("learners promoted", "silent voters demoted", "changes refused for the quorum", "votes given up"),
        *("graceful shutdowns", "reloads", "pods rolled", "simultaneous scale-downs"),
        *("outages survived: crashed", "outages survived: hung", "outages survived: partitioned"),
        *("followers that rest", "read leases extended", "machines suspended", "leases expired"),
        *("returns: continues", "returns: rejoins", "returns: RemovedError", "returns: WrongClusterError"),
        "returns after a forgotten removal",
        *("runs of jobs", "runs repeated", "runs recorded as cut off", "runs recorded as not begun"),
    }
)
"""The counters that ``simulate --all-rules`` requires to be nonzero."""
