"""Digests of a replica's state at fixed positions of the log. They show whether running replicas are equal.

A digest takes constant time. It is made of

- the *chain*, a checksum over the results of all commands: replicas that differ give different results sooner or later;
- counters, and a checksum that the map updates with each change;
- the digest of the application's StateMachine, if that has one.

Each replica records a digest at every position that ``INTERVAL`` divides. So two replicas can be compared although they
do not apply commands at the same time. Digests are sent with their ``FORMAT``. Digests of different formats are not
compared.
"""

from __future__ import annotations

from typing import Final, NamedTuple

__all__ = ["DIGESTS_MAX", "DIGEST_BYTES", "FORMAT", "INTERVAL", "NO_DIGEST", "DigestHistory", "StateDigest"]

FORMAT: Final = 1
"""The version of the computation of digests."""

INTERVAL: Final = 64
"""Positions from one digest to the next. A digest takes 3 µs."""

DIGESTS_MAX: Final = 1024
"""Digests that are kept: 65,536 commands, a second of full load. They are sent to the other peers once per tick."""

DIGEST_BYTES: Final = 16
NO_DIGEST: Final = bytes(DIGEST_BYTES)
"""Of a StateMachine without a digest."""


class StateDigest(NamedTuple):
    """The digest of a replica at one position."""

    state: bytes
    machine: bytes
    """Of the application's StateMachine; ``NO_DIGEST`` if there is none, or it has no digest."""

    def agrees(self, other: StateDigest) -> bool:
        """Whether both may be of equal replicas. ``NO_DIGEST`` agrees with any digest."""
        return self.state == other.state and (
            self.machine == other.machine or NO_DIGEST in (self.machine, other.machine)
        )

    def __str__(self) -> str:
        return self.state.hex() + ("" if self.machine == NO_DIGEST else f"+{self.machine.hex()}")


class DigestHistory:
    """The last ``DIGESTS_MAX`` digests of one replica, by position. Not replicated, and in no snapshot."""

    def __init__(self) -> None:
        self._digests: dict[int, StateDigest] = {}
        self.newest = 0
        """The highest position with a digest, 0 if there is none."""

    def __len__(self) -> int:
        return len(self._digests)

    def add(self, position: int, digest: StateDigest) -> None:
        """Record the digest at a position, which is higher than all before."""
        digests = self._digests
        digests[position] = digest
        self.newest = position
        if len(digests) > DIGESTS_MAX:
            del digests[next(iter(digests))]

    def get(self, position: int) -> StateDigest | None:
        """The digest at a position; None if this replica has not reached it, or no longer has the digest."""
        return self._digests.get(position)

    def clear(self) -> None:
        """Forget all digests: the state was replaced."""
        self._digests.clear()
        self.newest = 0
