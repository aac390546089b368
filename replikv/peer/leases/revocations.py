"""Decides how the leader's REVOKE commands refer to expired leases.

Invariant: such a command affects only the lease that expired, never a later lease with the same id.

Replicas resolve a lease's number only within ``NUMBERS``, and take any other operand for an id. Numbers are below that
range until an id is first chosen, and above it after about a hundred restores. Those leases are revoked by id. This is
safe if no other REVOKE of the id lies between the applied state and the new command, because nothing else frees an id.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from replikv.machine.commands import REVOKE, Operation
from replikv.machine.envelope import HEADER_BYTES, CommandKind, unpack_commands
from replikv.machine.leases import NUMBERS, Leases

__all__ = ["revoke_operands"]

_REVOKE_BYTES: Final = HEADER_BYTES + REVOKE.size


def revoke_operands(numbers: Sequence[int], leases: Leases, unapplied: Iterable[bytes]) -> dict[int, int]:
    """Map lease numbers to the operands of their REVOKE commands, omitting those that must not be proposed now.

    ``unapplied`` yields the packed commands that will be applied before the new ones. It is read only if necessary.
    """
    operands = {number: number for number in numbers if number in NUMBERS}
    if ids := {number: leases.with_number(number) for number in numbers if number not in NUMBERS}:
        ending = {
            REVOKE.unpack_from(command, HEADER_BYTES)[1]
            for packed in unapplied
            for command in unpack_commands(packed)
            if len(command) == _REVOKE_BYTES
            and command[1] == CommandKind.MAP
            and command[HEADER_BYTES] == Operation.REVOKE
        }
        operands |= {number: lease for number, lease in ids.items() if lease and lease not in ending}
    return operands
