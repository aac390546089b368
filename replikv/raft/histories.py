"""The error text for members whose logs contradict each other.

Raft assumes that a member never loses durable state, and that it runs only once. The text says what to do when one of
these assumptions is violated.
"""

from __future__ import annotations

from typing import Final

__all__ = ["DIVERGED_LOGS_ADVICE", "two_leaders"]

DIVERGED_LOGS_ADVICE: Final = (
    "a member has lost entries that it had acknowledged, or it runs twice, on copies of one data directory; stop the"
    " copy, remove that member, and let it join again with an empty directory"
)


def two_leaders(term: int, one: str, other: str) -> str:
    """The error text for two leaders of one term."""
    return f"two leaders in term {term}: {one} and {other}: {DIVERGED_LOGS_ADVICE}"
