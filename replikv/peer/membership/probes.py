"""Finds out which members can store entries now, before a change makes the quorum depend on them.

A member whose disk is hung or full still responds to heartbeats, and one that was just killed is not silent yet. In an
idle cluster, neither lags behind. The leader therefore appends an empty entry, the *probe*, and sees who stores it.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from typing import Final

import trio

from replikv.peer.driver import Driver
from replikv.raft.membership import MemberChange

__all__ = ["DemotionProbe", "append_probe"]

STUCK_SHARE: Final = 1 / 3
"""How much longer than the fastest remaining voter another one may take to store a probe, as a fraction of the election
timeout or of the shutdown timeout, whichever is shorter. The rest leaves time for a new leader and a second probe."""


def append_probe(driver: Driver) -> int:
    """Append an empty entry, which every member acknowledges at once, and return its index.

    May raise ProposalDroppedError.
    """
    driver.wake()
    return driver.node.propose(b"")


class DemotionProbe:
    """The probe for a voter's request to be demoted. It outlives each attempt, which may be shorter than a sync."""

    def __init__(self, driver: Driver, changes: Sequence[MemberChange]) -> None:
        """Append the probe. May raise ProposalDroppedError."""
        self._driver = driver
        # The changes name the voter's incarnation and run, so a later shutdown never reuses this probe.
        self._changes = changes
        self._term = driver.node.raft.term
        self.index = driver.voter_manager.probe_index = append_probe(driver)
        self._shared_until = trio.current_time() + driver.settings.election_timeout_s
        self._overdue_at = math.inf

    def serves(self, changes: Sequence[MemberChange]) -> bool:
        """Return whether this probe can decide a request. Pods that stop together share one."""
        is_recent = changes == self._changes or trio.current_time() < self._shared_until
        return is_recent and self._term == self._driver.node.raft.term

    def is_overdue(self, voters: Collection[str]) -> bool:
        """Return whether those of the voters that lack the probe count as stuck.

        The time runs from when the first of them has stored it, so that equally slow disks are not mistaken for stuck.
        """
        now, settings = trio.current_time(), self._driver.settings
        if self._driver.voter_manager.working(self.index).intersection(voters):
            wait_s = STUCK_SHARE * min(settings.election_timeout_s, settings.shutdown_timeout_s)
            self._overdue_at = min(self._overdue_at, now + wait_s)
        return now >= self._overdue_at
