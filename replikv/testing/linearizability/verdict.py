"""The result of a linearizability check."""

import dataclasses
from typing import Literal

from replikv.testing.linearizability.history import Operation

__all__ = ["Verdict"]


@dataclasses.dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a linearizability check.

    The outcome is "ok" if some order of the operations explains all responses, "violation" if no order does, and
    "unknown" if the check timed out.

    Use ``assert verdict.outcome == "ok", verdict`` to print the explanation on failure.
    """

    outcome: Literal["ok", "violation", "unknown"]
    explanation: str
    """A human-readable explanation, which spans several lines for a violation."""
    keys: tuple[str, ...] = ()
    """The keys involved in the violation, or the keys that were still unchecked at the timeout."""
    placed: tuple[Operation, ...] = ()
    """For a violation, the longest valid prefix of an order, including the unknown-outcome operations that it needs."""
    stuck: tuple[Operation, ...] = ()
    """For a violation, the operations at which the search got stuck.

    Judging by their call and return times, they could follow ``placed``, but their responses contradict that order."""

    def __str__(self) -> str:
        return f"{self.outcome}: {self.explanation}"
