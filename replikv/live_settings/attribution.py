"""Says who is making a write, for the history of settings.

The author is the OS user and host for the CLI, the name from ``authorize`` for the dashboard, and the user or address
for an etcd client. For a program, it is the name, process ID and host.
"""

import contextlib
import contextvars
import functools
import os
import socket
import sys
from dataclasses import dataclass
from pathlib import PurePath
from typing import Final

from replikv.errors import ConfigurationError
from replikv.process.contexts import set_to

__all__ = ["Attribution", "attributed", "current_attribution", "this_process"]

AUTHOR_CHARACTERS_MAX: Final = 200
COMMENT_CHARACTERS_MAX: Final = 500

CHANNELS: Final = ("cli", "dashboard", "gateway", "process")


@dataclass(frozen=True, slots=True)
class Attribution:
    """The origin of a write. The constructor raises ConfigurationError if a part is invalid or too long."""

    author: str | None
    via: str
    comment: str | None = None

    def __post_init__(self) -> None:
        if self.via not in CHANNELS:
            raise ConfigurationError(f"via must be one of {', '.join(CHANNELS)}, not {self.via!r:.100}")
        for name, limit in (("author", AUTHOR_CHARACTERS_MAX), ("comment", COMMENT_CHARACTERS_MAX)):
            if (text := getattr(self, name)) is None:
                continue
            if not isinstance(text, str) or len(text) > limit:
                raise ConfigurationError(f"the {name} must be text of at most {limit} characters")
            # Arguments and user names that are not valid UTF-8 arrive with lone surrogates, which cannot be stored.
            object.__setattr__(self, name, text.encode(errors="backslashreplace").decode() or None)


current_attribution: Final = contextvars.ContextVar[Attribution | None]("attribution", default=None)
"""The origin of the current task's writes, or None if they come from the application itself."""


def attributed(attribution: Attribution) -> contextlib.AbstractContextManager[None]:
    """Attribute the writes that the current task makes inside the block."""
    return set_to(current_attribution, attribution)


def this_process() -> Attribution:
    """Return the origin of the application's own writes."""
    return _process(sys.argv[0] if sys.argv else "", os.getpid(), socket.gethostname())


@functools.lru_cache(maxsize=1)
def _process(path: str, pid: int, host: str) -> Attribution:
    program = PurePath(path)
    name = program.parent.name if program.name == "__main__.py" else program.name
    name = name if name.strip("-c") else "python"
    return Attribution(f"{name:.60} (pid {pid}) on {host:.100}", "process")
