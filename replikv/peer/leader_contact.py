"""Measures how long a peer has been without a leader. Callers compare the result with their own thresholds.

There are three measures, because they have to err in different directions:

- :attr:`~LeaderContact.silent_ticks` is Raft's count, in which a process pause is a single tick. It decides when to
  search for a leader, which a peer should not do merely because it was paused.
- :attr:`~LeaderContact.leaderless_s` is real time, and starts only once the leader is given up. It decides whether to
  rejoin, stop or recover the quorum. These depend on what the other members and DNS have done in the meantime, and the
  time keeps running while the peer rejoins and has no ticks.
- :attr:`~LeaderContact.named_for_s` is for operators. It goes with the leader that ``status()`` names, even if that
  leader is silent. No membership decision depends on it.
"""

import math
from typing import Final

import trio

from replikv.peer.quiescence import Quiescence
from replikv.raft.core import Raft
from replikv.raft.entries import NO_NODE
from replikv.raft.roles import Role
from replikv.settings import Settings

__all__ = ["LeaderContact"]

_NEVER: Final = -math.inf


class LeaderContact:
    """One runtime's record of its contact with leaders."""

    def __init__(self, raft: Raft, settings: Settings, quiescence: Quiescence) -> None:
        self._raft = raft
        self._settings = settings
        self._quiescence = quiescence
        self._stopped = False
        # The last tick at which this peer had a leader, or else the start. None before the start.
        self._led_at: float | None = None
        # When this peer last learned of a new leader, which may be gone again by the next tick.
        self._found_at = _NEVER
        # The start and end of the last long gap between two ticks with a leader. A process pause is one cause.
        self._gap = _NEVER, _NEVER
        self._carried_s = 0.0
        self.led_in_term = 0
        """The last term in which this peer was the leader, or 0."""
        self._named = NO_NODE
        self.named_since = _NEVER
        """When Raft began to name its current leader, or no leader, as of :meth:`sample_named_leader`."""

    # -- events --------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start measuring. This cannot wait for the first tick, because a peer with a rolled-back disk gets none."""
        self._led_at = self.named_since = trio.current_time()

    def stop(self) -> None:
        """Record that the runtime has stopped, and so has no leader, whatever Raft's last state says."""
        self._stopped = True

    def carry_over(self, leaderless_s: float) -> None:
        """Record how long earlier processes on this data directory had already been without a leader."""
        self._carried_s = leaderless_s

    def record_new_leader(self) -> None:
        """Record that this peer has just learned of a leader, or has become one."""
        self._found_at = trio.current_time()
        if self._raft.role is Role.LEADER:
            self.led_in_term = self._raft.term

    def tick(self) -> None:
        """Record whether this peer still has a leader.

        Called once per heartbeat interval. A quiescent follower has no ticks, so it calls this for each message from
        the leader instead. Otherwise its sleep would count as a pause, during which it may have been removed.
        """
        if self.has_leader and self._led_at is not None:
            now = trio.current_time()
            if now > self._led_at + self._settings.election_timeout_s:
                self._gap = self._led_at, now
            self._led_at = now

    def sample_named_leader(self) -> None:
        """Update :attr:`named_since`. Called with each health sample."""
        raft = self._raft
        if raft.leader != self._named:
            was_leader = self._named == raft.id
            self._named, self.named_since = raft.leader, trio.current_time()
            # Learners are slow to notice that the leader is gone, so backdate the loss to the last contact. For a
            # leader that was just demoted, that contact was before its own term.
            if raft.leader == NO_NODE and raft.id in raft.membership.learners and not was_leader:
                self.named_since -= self.silent_ticks * self._settings.heartbeat_interval_s

    # -- in ticks ------------------------------------------------------------------------------------------------------

    @property
    def silent_ticks(self) -> int:
        """The ticks since another peer was last heard from as the leader, or 0 while this peer leads."""
        return 0 if self._raft.role is Role.LEADER else self._raft.leader_contact_elapsed

    @property
    def is_silent(self) -> bool:
        """Whether :attr:`silent_ticks` has reached an election timeout."""
        return self.silent_ticks >= self._settings.election_ticks

    @property
    def has_leader(self) -> bool:
        """Whether this peer leads, or follows a leader that is not silent."""
        return not self._stopped and self._raft.leader != NO_NODE and not self.is_silent

    # -- in real time --------------------------------------------------------------------------------------------------

    @property
    def has_known_leader(self) -> bool:
        """Whether this runtime has ever known a leader."""
        return self._found_at > _NEVER

    @property
    def leaderless_s(self) -> float:
        """The time since :attr:`has_leader` was last seen to be true, or since this runtime started."""
        if self._led_at is None:
            return 0.0
        return trio.current_time() - max(self._led_at, self._found_at, self._quiescence.last_heartbeat_at)

    @property
    def leaderless_across_restarts_s(self) -> float:
        """:attr:`leaderless_s`, plus the time that was carried over if there has been no leader since.

        This is for quorum recovery, whose wait may outlast a worker process. The other decisions give each new process
        time to find the leader.
        """
        return self.leaderless_s + (0.0 if self.has_known_leader else self._carried_s)

    def leaderless_across_pause_s(self, confirm_s: float) -> float:
        """Return :attr:`leaderless_s`, but from before the last pause unless a leader outlasted it by ``confirm_s``.

        A peer that has just resumed briefly believes that it still has a leader, which resets :attr:`leaderless_s`.
        Messages that were delayed have the same effect after a partition, so two absences with less than ``confirm_s``
        between them count as one.
        """
        began, ended = self._gap
        now, leaderless_s = trio.current_time(), self.leaderless_s
        return leaderless_s if now - leaderless_s > ended + confirm_s else now - began

    # -- for operators -------------------------------------------------------------------------------------------------

    @property
    def named_for_s(self) -> float:
        """How long Raft has named its current leader, or no leader. This is 0 until a change has been sampled."""
        is_sampled = self._led_at is not None and self._raft.leader == self._named
        return trio.current_time() - self.named_since if is_sampled else 0.0
