"""The leader's commands that carry the elapsed time of leases over to the next leader (``docs/format.md``).

They are CLUSTER commands, which no other peer can propose. They refer to leases by number and skip those that are gone.
"""

import itertools
import struct
from collections.abc import Iterable, Mapping
from typing import Final

from replikv.machine.cluster_settings import ClusterOperation
from replikv.machine.leases import Leases

__all__ = ["LEASE_OPERATIONS", "apply_lease_command", "encode_checkpoint", "encode_renew"]

LEASE_OPERATIONS: Final = (ClusterOperation.CHECKPOINT, ClusterOperation.RENEW)

_CHECKPOINT: Final = struct.Struct(">BQ")
"""The CHECKPOINT layout: operation and lease clock, followed by any number of ``_DEADLINE`` items."""
_DEADLINE: Final = struct.Struct(">QQ")
"""A lease's number, and its deadline on the lease clock."""
_NUMBER: Final = struct.Struct(">Q")
"""A lease's number. In RENEW, any number of these follow the operation."""


def encode_checkpoint(clock_ms: int, deadlines_ms: Mapping[int, int]) -> bytes:
    """Encode a CHECKPOINT, which advances the lease clock and records the deadlines of leases."""
    items = b"".join(itertools.starmap(_DEADLINE.pack, deadlines_ms.items()))
    return _CHECKPOINT.pack(ClusterOperation.CHECKPOINT, clock_ms) + items


def encode_renew(numbers: Iterable[int]) -> bytes:
    """Encode a RENEW, which erases the recorded deadlines of leases, and keeps the leases from being reclaimed."""
    return bytes([ClusterOperation.RENEW]) + b"".join(map(_NUMBER.pack, numbers))


def apply_lease_command(leases: Leases, payload: bytes) -> None:
    """Apply a CHECKPOINT or RENEW. If it is malformed, raise struct.error before changing anything."""
    if payload[0] == ClusterOperation.CHECKPOINT:
        deadlines = _DEADLINE.iter_unpack(payload[_CHECKPOINT.size :])
        leases.clock_ms = max(leases.clock_ms, _CHECKPOINT.unpack_from(payload)[1])
        for number, deadline_ms in deadlines:
            if deadline_ms and leases.with_number(number):
                leases.deadlines_ms[number] = deadline_ms
    else:
        for (number,) in _NUMBER.iter_unpack(payload[1:]):
            leases.deadlines_ms.pop(number, None)
            if leases.with_number(number) == number:
                leases.mark_used(number)
    leases.commands_applied += 1
