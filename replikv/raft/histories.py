"""Error messages for members whose logs have diverged.

Raft assumes that a member never loses durable state, and that only one instance of it runs at a time. These messages
explain what to do when either assumption is violated.
"""

from typing import Final

__all__ = ["DIVERGED_LOGS_ADVICE", "two_leaders"]

DIVERGED_LOGS_ADVICE: Final = (
    "a member has lost entries that it had acknowledged, or is running twice from a cloned data directory; stop the"
    " clone, remove that member, and rejoin it with an empty directory; keep the old directory, which may have writes"
    " that the other members lack"
)


def two_leaders(term: int, one: str, other: str) -> str:
    """Return the error message for two leaders in the same term."""
    return f"two leaders in term {term}: {one} and {other}: {DIVERGED_LOGS_ADVICE}"
