"""The phrases that peers match on to classify a refused connection.

A refusal is sent as a single string, and existing releases search it for these phrases. They are therefore part of the
protocol (``docs/format.md``). Build refusals from the constants here, and never reword them.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

__all__ = [
    "AUTHENTICATES_BY",
    "CERTIFICATE",
    "DIALED_AS",
    "FORCE",
    "FORGOTTEN",
    "FOR_SILENCE",
    "SAME_SECRET",
    "TLS",
    "Cause",
    "Refused",
    "Rejection",
    "not_incarnation",
]


class Refused(enum.StrEnum):
    """The code at the start of a membership-related refusal. The code determines how the rejected peer reacts."""

    CLUSTER = "wrong-cluster"
    INCARNATION = "wrong-incarnation"
    NODE_ID = "node-id-taken"
    REMOVED = "removed"
    MACHINE = "machine-missing"
    REJOINING = "rejoining"


FOR_SILENCE: Final = "it was silent for too long"
"""The explanation that follows the ``Refused.REMOVED`` code when the leader removed the member for being unreachable. A
member that receives this refusal rejoins the cluster."""
FORGOTTEN: Final = "the cause is not known"
"""The explanation that follows the ``Refused.REMOVED`` code when the log entry that removed the member has been
compacted away."""
FORCE: Final = "force=True"
"""The hint that the leader adds to a refusal when the membership change could be forced. The CLI replaces the hint with
``--force``."""

DIALED_AS: Final = "was dialed as"
CERTIFICATE: Final = "certificate"
TLS: Final = "TLS"
SAME_SECRET: Final = "same secret"  # noqa: S105
AUTHENTICATES_BY: Final = "authenticates by"


def not_incarnation(incarnation: str) -> str:
    """Return the phrase that a refusal uses to name the rejected incarnation.

    A peer ignores a ``Refused.INCARNATION`` refusal unless the refusal names the peer's own incarnation.
    """
    return f"not {incarnation[:8]}"


class Cause(enum.Enum):
    """The reason why two peers cannot connect."""

    WRONG_CLUSTER = enum.auto()
    TLS = enum.auto()
    SECRET = enum.auto()
    WRONG_ADDRESS = enum.auto()
    """A different node responded at the member's address."""
    WRONG_INCARNATION = enum.auto()
    OTHER = enum.auto()


_PHRASES: Final = {
    f"{Refused.CLUSTER}:": Cause.WRONG_CLUSTER,
    CERTIFICATE: Cause.TLS,
    TLS: Cause.TLS,
    SAME_SECRET: Cause.SECRET,
    AUTHENTICATES_BY: Cause.SECRET,
    DIALED_AS: Cause.WRONG_ADDRESS,
}


@dataclass(frozen=True, slots=True)
class Rejection:
    """The reason for a refused connection, together with its classified cause."""

    cause: Cause
    reason: str

    @classmethod
    def parse(cls, reason: str) -> Rejection:
        """Classify a refusal from a peer of any version."""
        default = Cause.WRONG_INCARNATION if reason.startswith(Refused.INCARNATION) else Cause.OTHER
        return cls(next((cause for phrase, cause in _PHRASES.items() if phrase in reason), default), reason)
