"""Digests of a replica's state at fixed log positions, used to detect divergence between running replicas.

A digest is computed in constant time from:

- a running checksum of all command results, since replicas that have diverged eventually produce different results;
- several counters, and a checksum that the map updates on every change;
- the digest of the application's StateMachine, if it provides one.

Each replica records a digest at every position that is a multiple of ``INTERVAL``, so two replicas can be compared even
though they apply commands at different times. Digests are sent along with their ``FORMAT``, and digests in different
formats are not compared.
"""

from typing import Final, NamedTuple

__all__ = ["DIGESTS_MAX", "DIGEST_BYTES", "FORMAT", "INTERVAL", "NO_DIGEST", "DigestHistory", "StateDigest"]

FORMAT: Final = 1
"""The version of the digest algorithm."""

INTERVAL: Final = 64
"""The number of positions between digests. Computing a digest takes 3 µs."""

DIGESTS_MAX: Final = 1024
"""The number of recent digests to keep.

They cover 65,536 commands, or one second at full load. That is enough because peers exchange digests every tick.
"""

DIGEST_BYTES: Final = 16
NO_DIGEST: Final = bytes(DIGEST_BYTES)
"""The placeholder digest that is used when the StateMachine does not provide one."""


class StateDigest(NamedTuple):
    """The digest of a replica at one position."""

    state: bytes
    machine: bytes
    """The digest of the application's StateMachine, or ``NO_DIGEST`` if there is none or it provides no digest."""

    def agrees(self, other: StateDigest) -> bool:
        """Return whether the two digests could come from identical replicas. ``NO_DIGEST`` matches any digest."""
        return self.state == other.state and (
            self.machine == other.machine or NO_DIGEST in (self.machine, other.machine)
        )

    def __str__(self) -> str:
        return self.state.hex() + ("" if self.machine == NO_DIGEST else f"+{self.machine.hex()}")


class DigestHistory:
    """A replica's last ``DIGESTS_MAX`` digests, keyed by position. They are neither replicated nor snapshotted."""

    def __init__(self) -> None:
        self._digests: dict[int, StateDigest] = {}
        self.newest = 0
        """The highest position that has a digest, or 0 if there is none."""

    def __len__(self) -> int:
        return len(self._digests)

    def add(self, position: int, digest: StateDigest) -> None:
        """Record the digest for a position, which must be higher than all previous positions."""
        digests = self._digests
        digests[position] = digest
        self.newest = position
        if len(digests) > DIGESTS_MAX:
            del digests[next(iter(digests))]

    def get(self, position: int) -> StateDigest | None:
        """Return the digest for a position, or None if the replica has not reached it or has discarded the digest."""
        return self._digests.get(position)

    def clear(self) -> None:
        """Discard all digests. Call this when the state is replaced."""
        self._digests.clear()
        self.newest = 0
