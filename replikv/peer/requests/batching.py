"""Decides when a busy leader waits for more forwarded commands, so that they share a log entry.

Every commit wakes every replica, which costs far more than applying one more command. While writes overlap, the leader
therefore lets its event loop poll the sockets a few times before it proposes. An idle leader proposes immediately.

The leader never sleeps here, and does not wait for its disk. Group commit already combines the entries that queue
behind a write, and holding them back would leave a slow disk idle while the leader sends the previous commit.

Invariant: waiting has the same effect as a slower commit or a lost frame. Commands stay in their order of arrival, and
are either proposed or refused afterwards. Reads and lease requests can overtake them, as they can any uncommitted
entry. The leader's own commands, such as those that expire leases, never wait.
"""

import math
from collections.abc import Callable
from typing import Final

import trio

from replikv.raft.core import Raft

__all__ = ["BatchWindow"]

MEMBERS_PER_PASS: Final = 3
"""The leader waits one event loop pass per this many other members, because each adds to the cost of an entry. A
cluster of three never waits."""

WAIT_PER_MEMBER_S: Final = 0.0005
"""No further pass starts after this time. Passes can be slow if the application keeps the loop or the GIL busy."""

BUSY_ENTRIES: Final = 2
"""How many entries in a row must have nothing to combine before the leader counts as idle again."""

WAITING_BYTES_MAX: Final = 32 * 1024
"""Commands do not wait once they reach this total size, at which the fixed cost of an entry no longer matters."""


class BatchWindow:
    """The time between the arrival of a forwarded batch and its proposal.

    ``wake`` schedules a driver iteration for the next event loop pass.
    """

    def __init__(self, raft: Raft, wake: Callable[[], None]) -> None:
        self._raft = raft
        self._wake = wake
        self._busy_entries = 0
        self._passes = 0
        self._deadline = math.inf

    def extend(self, batches: int, size: int) -> bool:
        """Return whether this many batches, with a total of ``size`` bytes, should wait for the next iteration."""
        log, others = self._raft.log, len(self._raft.tracker.progress) - 1
        if batches > 1 or log.committed < log.last_index():
            self._busy_entries = BUSY_ENTRIES + 1  # including the entry for these batches
        if not self._busy_entries or self._passes >= others // MEMBERS_PER_PASS or size >= WAITING_BYTES_MAX:
            return False
        if not self._passes:
            self._deadline = trio.current_time() + others * WAIT_PER_MEMBER_S
        elif trio.current_time() >= self._deadline:
            return False
        self._passes += 1
        self._wake()
        return True

    def close(self) -> None:
        """Note that the waiting batches were proposed or refused."""
        self._busy_entries = max(0, self._busy_entries - 1)
        self._passes = 0
