"""The injection point that lets tests and the simulator replace a peer's components."""

import contextvars
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final

from replikv.peer.driver import DriverFactories
from replikv.raft.core import Config
from replikv.raft.node import RawNode
from replikv.raft.stable import MemoryStorage
from replikv.storage.base import random_id
from replikv.storage.disk import DiskStorage
from replikv.storage.filesystem import FileSystem, OsFileSystem
from replikv.storage.lease_notes import LeaseNotes

__all__ = ["SYSTEM", "System"]


@dataclass(frozen=True, slots=True, kw_only=True)
class System(DriverFactories):
    """Factories for the components of a peer. Each takes the same arguments as its default."""

    random: Callable[[], Random] = Random
    """Creates the random generator for timeouts and nonces. It is never used for secrets."""
    new_id: Callable[[], str] = random_id
    disk: Callable[..., DiskStorage] = DiskStorage
    filesystem: Callable[[], FileSystem] = OsFileSystem
    """Creates the file system that holds the lock files of worker slots."""
    lease_notes: Callable[[Path, str], LeaseNotes] = LeaseNotes
    node: Callable[[Config, MemoryStorage, Random], RawNode] = RawNode


SYSTEM: Final = contextvars.ContextVar("the system of replikv's peers", default=System())  # noqa: B039  # frozen
"""The component factories used by peers that start in the current context."""
