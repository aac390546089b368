"""Tracks which commands call for a backup, and how soon. None of this is replicated state.

Invariant: a command is urgent unless this replica applied it and saw that it can wait. New kinds of command, and
everything in a snapshot, are therefore urgent. These can wait:

- A checkpoint only marks the passing time, and never calls for a backup.
- A command that changes nothing but rate limit counts and their leases is *deferrable*. So are the conflicts and the
  automatic compactions that counting causes, which leave the contents of a backup as they were.
"""

from collections.abc import Callable
from typing import Final

from replikv.machine.commands import Operation
from replikv.machine.keyvalue import KeyValueMachine
from replikv.machine.record import lease_of
from replikv.machine.reserved_keys import LIMITS_PREFIX

__all__ = ["CLIENT_OPERATIONS", "LEADER_OPERATIONS", "Urgency"]

CLIENT_OPERATIONS: Final = frozenset(
    bytes([each]) for each in (Operation.WITH_TTL, Operation.REPLACE, Operation.TRANSACT)
)
"""The operations with which ``limits.py`` counts. They have no effect unless they change a key."""

LEADER_OPERATIONS: Final = frozenset(bytes([each]) for each in (Operation.REVOKE, Operation.COMPACT))
"""The operations with which the leader cleans up after counts. Its commands have no session."""


class _Streak:
    """The latest consecutive positions that were added."""

    def __init__(self) -> None:
        self._before = self._last = 0

    def add(self, position: int) -> None:
        if self._last != position - 1:
            self._before = position - 1
        self._last = position

    def skip_back(self, position: int) -> int:
        """Return the position before the streak if the streak ends at ``position``, or else ``position``."""
        return self._before if position == self._last else position


class Urgency:
    """Classifies the commands that one replica has applied since it last restored a snapshot."""

    def __init__(self) -> None:
        self._checkpoints = _Streak()
        self._not_urgent = _Streak()

    def last_change(self, position: int) -> int:
        """Given the replica's position, return that of the latest command that was not a checkpoint."""
        return self._checkpoints.skip_back(position)

    def last_urgent_change(self, position: int) -> int:
        """Given the replica's position, return that of the latest urgent command."""
        return self._not_urgent.skip_back(position)

    def note_checkpoint(self, position: int) -> None:
        """Record that the command at this position was a checkpoint."""
        self._checkpoints.add(position)
        self._not_urgent.add(position)

    def observe(self, position: int, machine: KeyValueMachine, apply: Callable[..., bytes], *args: object) -> bytes:
        """Return ``apply(*args)``, which applies one of the operations above, and classify it by its effect."""
        keyspace, leases = machine.keyspace, machine.leases
        revision, other_leases = keyspace.revision, len(leases.table) - len(leases.left_by_counts)
        result = apply(*args)
        if keyspace.revision == revision and len(leases.table) - len(leases.left_by_counts) != other_leases:
            return result
        for _, changes in keyspace.changes_since(revision):
            for key, _, previous in changes:
                if not key.startswith(LIMITS_PREFIX):
                    return result
                if previous is not None and (lease := lease_of(previous)) in leases.spare:
                    leases.left_by_counts.add(lease)
        self._not_urgent.add(position)
        return result
