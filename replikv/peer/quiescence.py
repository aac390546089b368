"""A follower at rest has no timer of its own: only the heartbeats of its leader wake it.

Its ticks would do nothing but count the silence of the leader. So they are left out, and those since the last heartbeat
are made up for when the rest ends. It ends when there is work, and when a heartbeat is late: before an election timeout
has passed, so no failure is found later.
"""

from __future__ import annotations

import math
from typing import Final

import trio

from replikv.raft.replication import resting_learner_ticks, resting_voter_ticks
from replikv.settings import Settings

__all__ = ["Rest"]

SLACK_TICKS: Final = 2
"""How late a heartbeat may be."""

REST_TIMEOUTS: Final = 3
"""Election timeouts after which there is a tick in any case, for what no event announces, such as a jump of a clock."""


class Rest:
    """The rests of one driver."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.scope: trio.CancelScope | None = None
        """Cancelled to end the present rest; None without one."""
        self.heard_at = -math.inf
        """When the last rest began, or the leader last sent a message during it."""
        self._ends_at = self._patience_s = 0.0

    def heard(self) -> None:
        """The leader has sent a message during a rest."""
        assert self.scope is not None
        self.heard_at = now = trio.current_time()
        self.scope.deadline = now if now >= self._ends_at else now + self._patience_s

    async def wait(self, *, votes: bool, silent_ticks: int) -> tuple[int, float]:
        """Rest, just after a tick. Returns the number of ticks to make up for, and the time of the next one."""
        settings, tick_s = self._settings, self._settings.heartbeat_interval_s
        patience = (resting_voter_ticks if votes else resting_learner_ticks)(settings.election_ticks) + SLACK_TICKS
        self.heard_at = now = trio.current_time()
        if not silent_ticks < patience < settings.election_ticks:
            return 0, now + tick_s
        self._patience_s, self._ends_at = patience * tick_s, now + REST_TIMEOUTS * settings.election_timeout_s
        try:
            with trio.CancelScope(deadline=now + (patience - silent_ticks) * tick_s) as self.scope:
                await trio.sleep_forever()
        finally:
            self.scope = None
        ticks = math.floor((trio.current_time() - self.heard_at) / tick_s)
        if ticks > patience:  # the process could not run: as in Driver.tick, that time does not count
            return 0, self.heard_at + (patience - SLACK_TICKS) * tick_s
        return ticks, self.heard_at + (ticks + 1) * tick_s
