"""What a peer is made of, besides its arguments. The test tools make peers from other parts."""

from __future__ import annotations

import contextvars
import dataclasses
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Final

from replikv.machine.base import StateMachine
from replikv.machine.replica import Replica
from replikv.peer.driver import DriverFactories
from replikv.raft.core import Config
from replikv.raft.node import RawNode
from replikv.raft.stable import MemoryStorage
from replikv.storage.base import random_id
from replikv.storage.disk import DiskStorage
from replikv.storage.filesystem import FileSystem, OsFileSystem
from replikv.storage.lease_notes import LeaseNotes

__all__ = ["SYSTEM", "System"]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class System(DriverFactories):
    """Each field makes one part, from the arguments of its default."""

    random: Callable[[], Random] = Random
    """For timeouts and nonces, not for secrets."""
    new_id: Callable[[], str] = random_id
    disk: Callable[..., DiskStorage] = DiskStorage
    filesystem: Callable[[], FileSystem] = OsFileSystem
    """For the locks of workers."""
    lease_notes: Callable[[Path, str], LeaseNotes] = LeaseNotes
    replica: Callable[[StateMachine | None], Replica] = Replica
    node: Callable[[Config, MemoryStorage, Random], RawNode] = RawNode


SYSTEM: Final = contextvars.ContextVar("the system of replikv's peers", default=System())  # noqa: B039  # frozen
"""The system of the peers that start in this context."""
