"""Finds out which members can store entries now, before a change makes the quorum depend on them.

A member whose disk is hung or full still responds to heartbeats, and one that was just killed is not silent yet. In an
idle cluster, neither lags behind. The leader therefore appends an empty entry, the *probe*, and sees who stores it.
"""

import math
from collections.abc import Collection
from typing import Final

import trio

from replikv.peer.driver import Driver

__all__ = ["DemotionProbe", "append_probe"]

STUCK_SHARE: Final = 1 / 3
"""How much longer than the fastest remaining voter another one may take to store a probe, as a fraction of the election
timeout or of half the shutdown timeout, whichever is shorter. That leaves time for a new leader and a second probe."""

LAST_PODS_SHARE: Final = 1.0
"""Like ``STUCK_SHARE``, if the voters that have stored the probe are shutting down too. Unless those return, the slow
voters are the only ones to stay."""


def append_probe(driver: Driver) -> int:
    """Append an empty entry, which every member acknowledges at once, and return its index.

    May raise ProposalDroppedError.
    """
    driver.wake()
    return driver.node.propose(b"")


class DemotionProbe:
    """The probe for the pods that are asking to be demoted. One attempt may be shorter than a sync."""

    def __init__(self, driver: Driver) -> None:
        """Append the probe. May raise ProposalDroppedError."""
        self._driver = driver
        self._term = driver.node.raft.term
        self.index = driver.voter_manager.probe_index = append_probe(driver)
        self._used_at = trio.current_time()
        self._first_stored_at = math.inf

    def reuse(self) -> bool:
        """Return whether this probe can decide another attempt, which it cannot after a pause or in a later term."""
        before, self._used_at = self._used_at, trio.current_time()
        is_recent = self._used_at < before + self._driver.settings.election_timeout_s
        return is_recent and self._term == self._driver.node.raft.term

    def is_overdue(self, voters: Collection[str]) -> bool:
        """Return whether those of the voters that lack the probe count as stuck.

        The time runs from when the first of them has stored it, so that equally slow disks are not mistaken for stuck.
        """
        now, driver, settings = trio.current_time(), self._driver, self._driver.settings
        if working := driver.voter_manager.working(self.index).intersection(voters):
            self._first_stored_at = min(self._first_stored_at, now)
        share = STUCK_SHARE if any(map(driver.admission.is_promotable, working)) else LAST_PODS_SHARE
        return now >= self._first_stored_at + share * min(settings.election_timeout_s, settings.shutdown_timeout_s / 2)
