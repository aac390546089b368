"""The names of the client commands, and suggestions for mistyped commands."""

import difflib
from collections.abc import Collection
from typing import Final

__all__ = ["CLIENT_COMMANDS", "suggestion"]

CLIENT_COMMANDS: Final = (
    "get", "put", "del", "ls", "watch", "lock", "lead", "settings", "jobs", "status", "members", "doctor", "top",
    "member", "transfer-leader", "snapshot", "backup", "check", "services",
)  # fmt: skip
"""The commands that talk to a running peer and require the ``cli`` extra."""

SIMILARITY_MIN: Final = 0.8
"""The minimum similarity, from 0 to 1, for suggesting a correction. At 0.7, "auth" would match "watch"."""


def suggestion(command: str, known: Collection[str]) -> str | None:
    """Return the known command that the user probably meant, or None if none is similar."""
    nearest = difflib.get_close_matches(command.lower(), known, 1, SIMILARITY_MIN)
    return nearest[0] if nearest else None
