"""Keeps an idle peer cheap by skipping the periodic work that would find nothing to do.

A quiescent leader still ticks, but skips most of its sweeps for expired deadlines.

A quiescent follower stops its timer, and wakes only for the leader's heartbeats. Its ticks would do nothing except
count the time since the last heartbeat, so it replays them when it resumes. It resumes as soon as there is work or a
heartbeat is late. That is before an election timeout has passed, so quiescing never delays failure detection.
"""

import math
from collections.abc import Callable, Mapping
from typing import Final

import trio

from replikv.raft.core import Raft
from replikv.raft.entries import NO_NODE
from replikv.raft.replication import idle_learner_ticks, idle_voter_ticks
from replikv.raft.roles import Role
from replikv.settings import Settings

__all__ = ["Quiescence"]

SLACK_TICKS: Final = 2
"""How late a heartbeat may be before a quiescent follower resumes ticking."""

QUIESCENT_TIMEOUTS_MAX: Final = 3
"""The maximum number of election timeouts between full ticks on a quiescent peer. A full tick detects changes that
trigger no event, such as a clock jump."""


class Quiescence:
    """Tracks whether a driver is idle. ``has_work`` reports pending requests, writes and snapshots."""

    def __init__(self, raft: Raft, settings: Settings, has_work: Callable[[], bool]) -> None:
        self._raft = raft
        self._settings = settings
        self._has_work = has_work
        self.skips_sweep = False
        """Whether this peer is a quiescent leader and skipped the check for expired deadlines on its last tick."""
        self.sleep_scope: trio.CancelScope | None = None
        """Set while this peer is a quiescent follower. Cancelling it resumes ticking."""
        self.last_heartbeat_at = -math.inf
        """When the follower last quiesced, or last received a message from the leader while quiescent."""
        # The tick and the applied index at the time of the last activity, meaning any event that may create work for
        # later ticks.
        self._active_tick = 0
        self._active_index = 0
        self._wake_at = self._heartbeat_timeout_s = 0.0

    def record_activity(self, tick: int, applied_index: int | None = None) -> None:
        """Restart the idle period."""
        self._active_tick = tick
        if applied_index is not None:
            self._active_index = applied_index

    def is_idle(self, tick: int) -> bool:
        """Return whether there is a leader, no work is pending, and the last activity was long enough ago.

        The period without activity must be longer than every timeout that is measured in ticks.
        """
        return (
            self._active_index == self._raft.log.last_index()
            and tick - self._active_tick > 2 * self._settings.election_ticks
            and self._raft.leader != NO_NODE
            and not self._has_work()
        )

    def on_tick(self, tick: int, applied_index: int, contacts: Mapping[str, int]) -> None:
        """Update :attr:`skips_sweep`. ``contacts`` maps each member to the tick of its last message."""
        if self._active_index != applied_index:
            self.record_activity(tick, applied_index)
        election_ticks = self._settings.election_ticks
        self.skips_sweep = (
            self._raft.role is Role.LEADER
            and tick % (QUIESCENT_TIMEOUTS_MAX * election_ticks) != 0
            and self.is_idle(tick)
            and len(contacts) >= len(self._raft.tracker.progress) - 1
            and tick - min(contacts.values(), default=tick) < election_ticks
        )

    def on_leader_message(self) -> None:
        """Extend a quiescent follower's sleep until the next heartbeat is due."""
        assert self.sleep_scope is not None
        self.last_heartbeat_at = now = trio.current_time()
        self.sleep_scope.deadline = now if now >= self._wake_at else now + self._heartbeat_timeout_s

    async def sleep(self) -> tuple[int, float]:
        """Quiesce a follower. Must be called right after a tick.

        Returns the number of missed ticks to replay, and the time at which the next tick is due.
        """
        raft, settings, tick_s = self._raft, self._settings, self._settings.heartbeat_interval_s
        interval = idle_voter_ticks if raft.membership.is_voter(raft.id) else idle_learner_ticks
        timeout_ticks, elapsed_ticks = interval(settings.election_ticks) + SLACK_TICKS, raft.leader_contact_elapsed + 1
        self.last_heartbeat_at = now = trio.current_time()
        if not elapsed_ticks < timeout_ticks < settings.election_ticks:
            return 0, now + tick_s
        self._heartbeat_timeout_s = timeout_ticks * tick_s
        self._wake_at = now + QUIESCENT_TIMEOUTS_MAX * settings.election_timeout_s
        try:
            with trio.CancelScope(deadline=now + (timeout_ticks - elapsed_ticks) * tick_s) as self.sleep_scope:
                await trio.sleep_forever()
        finally:
            self.sleep_scope = None
        ticks = math.floor((trio.current_time() - self.last_heartbeat_at) / tick_s)
        if ticks > timeout_ticks:  # the process was paused; as in Driver.tick, that time does not count
            return 0, self.last_heartbeat_at + (timeout_ticks - SLACK_TICKS) * tick_s
        return ticks, self.last_heartbeat_at + (ticks + 1) * tick_s
