"""The versions of the commands that take effect, and the limits of the state: the same for the whole cluster.

Both are replicated state. The leader itself changes them, by commands of kind CLUSTER. These are harmless when
repeated, so they belong to no session.

*Versions.* New commands of replikv get a new version. They take effect after an UPGRADE to that version, which the
leader proposes once every member knows them. A replica that does not know them stops at the UPGRADE. So all replicas
that apply a command apply it alike.

*Limits* are checked when a command is applied, so all replicas reject the same commands. A new leader proposes its own
settings as limits, once, if they differ from the present ones (``peer/cluster_settings.py``).
"""

from __future__ import annotations

import dataclasses
import enum
import struct
from typing import Final, NamedTuple

from replikv.errors import InternalError

__all__ = [
    "DEFAULT_VERSION",
    "KNOWN_VERSION",
    "ClusterOperation",
    "Limits",
    "ReplicatedSettings",
    "Versions",
    "decode_set_limits",
    "decode_upgrade",
    "encode_set_limits",
    "encode_upgrade",
]

KNOWN_VERSION: Final = 3
"""The newest version of commands that this replikv knows. 0: map operations up to COMPACT, records of any lease.
1: leases, transactions, limits, and all that is checked on them. 2: leases with chosen ids, and a result of its own for
ranges with too many keys. 3: chosen ids from 2**63 on, which are negative for etcd's clients."""

DEFAULT_VERSION: Final = 2
"""The newest version that takes effect without a member asking for it. Few clusters need version 3, and peers that do
not know it can still join all others."""


class ClusterOperation(enum.IntEnum):
    """The first byte of a payload of kind CLUSTER."""

    UPGRADE = 1
    SET_LIMITS = 2


UPGRADE: Final = struct.Struct(">BHI")
"""operation, version of replikv's commands, version of the application's machine."""
SET_LIMITS: Final = struct.Struct(">BQQQQQ")
"""operation, then the limits in the order of their fields."""
STATE: Final = struct.Struct(">BHIIQQQQQ")
"""In a snapshot: format of this, both versions, the chain, the limits."""
_FORMAT: Final = 1


class Versions(NamedTuple):
    """Versions of commands."""

    commands: int
    """Of replikv's own commands."""
    machine: int
    """Of the application's StateMachine (``StateMachine.version``), 0 without one. So a replica without the
    StateMachine stops at the UPGRADE after which the commands of the StateMachine take effect."""

    def capped(self, other: Versions) -> Versions:
        """The lower version of each."""
        return Versions(min(self.commands, other.commands), min(self.machine, other.machine))

    def raised(self, other: Versions) -> Versions:
        """The versions after an UPGRADE to ``other``, which never lowers one."""
        return Versions(max(self.commands, other.commands), max(self.machine, other.machine))

    def covers(self, wanted: Versions) -> bool:
        """Whether both versions are at least those of ``wanted``."""
        return self.commands >= wanted.commands and self.machine >= wanted.machine


@dataclasses.dataclass(frozen=True, slots=True)
class Limits:
    """The limits of the state. The defaults hold until the first leader proposes its settings."""

    state_bytes: int = 1 << 62
    """Of keys and values, with what they cost in memory. The history has limits of its own."""
    keys: int = 1 << 62
    leases: int = 1 << 62
    sessions: int = 1024
    operations: int = 1024
    """Changes, comparisons and reads in one command."""

    def __post_init__(self) -> None:
        if min(dataclasses.astuple(self)) < 1:
            raise InternalError(f"limits below 1: {self}")


class ReplicatedSettings:
    """The versions and limits of one replica, and the checksum over its results."""

    def __init__(
        self,
        versions: Versions = Versions(0, 0),  # noqa: B008  # immutable
        limits: Limits | None = None,
        checksum: int = 0,
    ) -> None:
        self.versions = versions
        self.limits = limits or Limits()
        self.checksum = checksum
        """A checksum over the results of all commands behind the first UPGRADE: see digests.py."""

    def encode(self) -> bytes:
        """For a snapshot."""
        return STATE.pack(_FORMAT, *self.versions, self.checksum, *dataclasses.astuple(self.limits))

    @classmethod
    def decode(cls, data: bytes) -> ReplicatedSettings:
        """The reverse of :meth:`encode`. Raises InternalError for bytes that this version does not write."""
        if len(data) != STATE.size or data[0] != _FORMAT:
            raise InternalError("versions and limits of a format that this replikv does not read: upgrade it")
        _, commands, machine, checksum, *limits = STATE.unpack(data)
        return cls(Versions(commands, machine), Limits(*limits), checksum)


def encode_upgrade(versions: Versions) -> bytes:
    """UPGRADE: from here on, commands up to these versions take effect. Never lowers one."""
    return UPGRADE.pack(ClusterOperation.UPGRADE, *versions)


def decode_upgrade(data: bytes, offset: int) -> Versions:
    """Raises struct.error when it is too short."""
    _, commands, machine = UPGRADE.unpack_from(data, offset)
    return Versions(commands, machine)


def encode_set_limits(limits: Limits) -> bytes:
    """SET_LIMITS: these limits hold from here on. A state that already exceeds them stays as it is."""
    return SET_LIMITS.pack(ClusterOperation.SET_LIMITS, *dataclasses.astuple(limits))


def decode_set_limits(data: bytes, offset: int) -> Limits:
    """Raises struct.error when it is too short, InternalError for limits that make no sense."""
    _, *limits = SET_LIMITS.unpack_from(data, offset)
    return Limits(*limits)
