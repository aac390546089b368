"""Error messages for members whose logs have diverged.

Raft assumes that a member never loses durable state, and that only one instance of it runs at a time. These messages
explain what to do when either assumption is violated.
"""

from __future__ import annotations

from typing import Final

__all__ = ["DIVERGED_LOGS_ADVICE", "two_leaders"]

DIVERGED_LOGS_ADVICE: Final = (
    "a member has lost entries that it had acknowledged, or it runs twice, on copies of one data directory; stop the"
    " copy, remove that member, and let it join again with an empty directory"
)


def two_leaders(term: int, one: str, other: str) -> str:
    """Return the error message for two leaders in the same term."""
    return f"two leaders in term {term}: {one} and {other}: {DIVERGED_LOGS_ADVICE}"
