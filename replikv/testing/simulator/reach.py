"""Counters for the rare code paths that a range of seeds must cover.

Passing simulations prove nothing about code that never ran.
"""

from typing import Final

__all__ = ["COUNTED_EVENTS", "RULES"]

COUNTED_EVENTS: Final = {
    "joined": "peers joined",
    "rejoining cluster": "peers that rejoined",
    "disk went back in time": "disk rollbacks detected",
    "removing silent members": "unresponsive members removed",
    "snapshot installed": "snapshots received",
    "snapshot interrupted": "snapshot transfers interrupted",
    "founding a cluster": "clusters bootstrapped with expect=",
    "busy leader hands over": "leadership transfers by busy leaders",
    "recovering the quorum": "quorum recoveries",
    "waiting to recover the quorum": "quorum recoveries postponed",
    "restoring backup": "backups restored",
    "cannot restore the backup": "bootstraps delayed by the backup location",
    "another cluster uses the backup location": "backup locations shared with another cluster",
    "leases of the former process revoked": "restarts that revoked orphaned leases",
    "copy refused": "cloned directories refused",
}
"""Maps peer log events to the counters that they increment."""

RULES: Final = frozenset(
    {
        *COUNTED_EVENTS.values(),
        *("bootstraps delayed by an unresponsive address", "bootstraps delayed by differing peer lists"),
        *(
            "disks wiped while an initial member was partitioned",
            "starts with an uncommitted membership change",
            "disks restored after an empty start",
            "joins interrupted",
        ),
        *(
            "refusals: removed",
            "disasters: neighbour",
            "refusals: wrong-incarnation",
            "members admitted before their addition was applied",
        ),
        *(
            "disk rollbacks repaired without rejoining",
            "running members removed",
            "members that returned after being removed as unresponsive",
        ),
        *(
            "learners promoted",
            "unresponsive voters demoted",
            "membership changes refused to protect the quorum",
            "voters that demoted themselves",
        ),
        *(
            "graceful shutdowns",
            "graceful shutdowns in an outage",
            "reloads",
            "pods rolled",
            "simultaneous scale-downs",
        ),
        *(f"outages survived: {kind}" for kind in ("crashed", "partitioned", "hung", "full")),
        *("followers quiesced", "read leases extended", "hosts suspended", "leases expired"),
        *("keys expired", "leases renewed late", "waits for more commands"),
        "upgrades from command version 2",
        *("leases that kept their age in a handover", "leases that kept their age in a crash"),
        *("returns: continues", "returns: rejoins", "returns: RemovedError", "returns: WrongClusterError"),
        "members that returned after their removal was forgotten",
        *("job runs", "job runs repeated", "runs recorded as cut off", "runs recorded as not begun"),
        *("job runs retried", "runs recorded as timed out"),
    }
)
"""The counters that ``simulate --all-rules`` requires to be nonzero."""
