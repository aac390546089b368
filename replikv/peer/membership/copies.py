"""Holds writes back while one pod could commit them alone, in a cluster with ``expect`` above 1.

Pods give up their votes when they stop (``demotion.py``), so the quorum can shrink to one pod. That pod keeps leading,
so reads, lease renewals and membership changes continue, and a second pod can be promoted.

Invariant: a write enters the log only if every configuration that may commit it needs two pods. A configuration takes
effect when it is applied, and entries before a change commit under the previous one. The leader therefore checks the
applied configuration and the changes that are pending in its log. A write that is held back is in no log, so nobody can
see it, it does not block later entries, and its caller knows that it had no effect.

Revoking a lease is exempt, so that stopping the last pod still releases its locks. Losing that pod cannot undo it,
because quorum recovery revokes the same leases. The leader's own commands, including expiry, acknowledge no write.

Followers hold back their own writes too. The leader refuses whole batches, and a revocation must not share one's fate.
"""

import math
from typing import Final

from replikv.machine.commands import REVOKE, Operation
from replikv.machine.envelope import HEADER_BYTES, CommandKind, unpack_commands
from replikv.machine.replica import Replica
from replikv.peer.membership.admission import Admission
from replikv.peer.membership.description import Description
from replikv.raft.core import Raft
from replikv.raft.membership import Membership
from replikv.raft.quorum import VoteResult, joint_vote_result
from replikv.raft.reconfiguration import membership_at

__all__ = ["COPIES_MIN", "WriteHold"]

COPIES_MIN: Final = 2
"""The number of pods that store a write before it is acknowledged, which is enough to survive the loss of one."""


class WriteHold:
    """Decides whether writes are held back, and which commands may be sent all the same."""

    def __init__(self, raft: Raft, admission: Admission, replica: Replica) -> None:
        self._raft = raft
        self._admission = admission
        self._replica = replica
        self._is_required = admission.own.needs_second_copy
        # The result of ``lone_pod``, and the state that it was computed from.
        self._pod = ""
        self._as_of = (-1, 0, 0)
        self._held_since = math.inf

    @property
    def lone_pod(self) -> str:
        """The pod that holds writes back because it could commit them alone, or an empty string."""
        raft = self._raft
        # Applying a change increments ``changes``. Only a leader has a pending index.
        if (state := (self._admission.changes, raft.term, raft.pending_membership_index)) != self._as_of:
            self._as_of, self._pod = state, self._majority_pod(raft.membership)
            if self._is_required and not self._pod:
                self._pod = self._majority_pod(membership_at(raft, raft.pending_membership_index))
        return self._pod

    def has_lasted(self, now: float, duration_s: float) -> bool:
        """Return whether writes have been held back for at least this long. Call this at every tick."""
        self._held_since = min(self._held_since, now) if self.lone_pod else math.inf
        return now - self._held_since >= duration_s

    def _majority_pod(self, membership: Membership) -> str:
        """Return the pod whose votes are a quorum, if it requires a second copy. A worker's vote is its pod's."""
        pods = {
            each: Description.of(membership.members[each]).host or each
            for each in membership.voters | membership.outgoing
        }
        pod = max(sorted(pods.values()), key=[pods[each] for each in membership.voters].count, default="")
        votes = {each: pods[each] == pod for each in pods}
        if not pod or joint_vote_result(membership.voters, membership.outgoing, votes) is not VoteResult.WON:
            return ""
        is_required = (
            self._is_required if pod == self._raft.id else self._admission.description_of(pod).needs_second_copy
        )
        return pod if is_required else ""

    def exempts(self, kind: int, payload: bytes) -> bool:
        """Return whether the command may be committed by one pod."""
        if kind != CommandKind.MAP:
            return kind != CommandKind.CUSTOM
        is_revocation = len(payload) == REVOKE.size and payload[0] == Operation.REVOKE
        return is_revocation and REVOKE.unpack(payload)[1] not in self._replica.map.leases.key_leases

    def exempts_all(self, packed: bytes) -> bool:
        """Like :meth:`exempts`, for a batch of commands."""
        return all(self.exempts(command[1], command[HEADER_BYTES:]) for command in unpack_commands(packed))
