"""Static bootstrap: the conditions under which the members of a new cluster may elect their first leader.

An empty peer cannot distinguish a new cluster from a running one, because it may have lost its disk or been removed.
In a cluster of three, two such peers could elect a leader and accept writes while the third holds the real data.

**By default**, only the first member (the one whose name sorts first) starts an election while it is empty. It does
so once every listed member has reported being empty and no peer at the ``join=`` addresses has data. A report may be
stale, but no cluster can have started since then, because only this member can start one. Any other empty peer votes
only in one of these cases:

- The first member requests a pre-vote while it is empty, so there was no election that this peer could have forgotten.
- A member that has applied the members' incarnations admits this peer, which confirms that it is the original.
- Every listed member is empty or has admitted this peer. The first election was interrupted, and no member objects.

Such a peer follows a leader immediately. It does not campaign, because in all these cases a member with data exists or
is about to.

**With ``join=False``**, an empty peer takes part in elections once all listed members have reported being empty, or
once a member with data has admitted it. After ``settings.founding_timeout_s``, reports from a majority are enough, so a
cluster can start while a host is missing. The wait is halved if the first member has reported: clusters are usually
scaled down from the highest name, so the first member is the most likely to have data. This rule is a heuristic.
It does not apply beside a member that has data but runs an unsupported release, even if that member falls silent.
A peer that has seen such a member says so in its hello, and then does not count toward anyone's majority.

With a backup location, no initial member campaigns until the first member has checked for a backup (``seeding.py``).
"""

import math
from collections.abc import Callable

import trio

from replikv.peer.membership.description import Description
from replikv.peer.releases import release_refusal
from replikv.raft.membership import Membership
from replikv.raft.messages import Message, RequestVote
from replikv.transport.base import Hello

__all__ = ["StaticBootstrap"]

REPORT_AFTER_S = 3.0
"""How long ``doctor()`` waits before reporting missing members. Processes that start together need about this long."""


class StaticBootstrap:
    """Tracks, on a peer without data, which of the listed members have reported being empty."""

    def __init__(self, node_id: str, membership: Membership, timeout_s: float, *, waits_for_all: bool) -> None:
        """If ``waits_for_all`` is true, the cluster bootstraps only once every listed member has responded.

        In that case, ``join_checked`` must also have been set.
        """
        self._voters = membership.voters
        self._node_id = node_id
        self.waits_for_all = waits_for_all
        # The members that have data. Each value is whether that member has applied the entry that records its own
        # incarnation. If so, it also knows the incarnations of all the initial members.
        self._with_data: dict[str, bool] = {}
        self._invited = False
        self.empty_members = {node_id}
        """The members that have no data."""
        self.complete = trio.Event()
        """Set when every listed member has reported that it has no data."""
        self.join_checked = not waits_for_all
        """Whether the ``join=`` addresses have been probed without finding a peer that has data."""
        self.can_resolve = True
        """Whether the host names of the peers to probe can be resolved."""
        self.without_backup: set[str] = set()
        """The other members in ``empty_members`` that have no backup location."""
        self.restore_obstacle = ""
        """Why this peer cannot restore the backup yet."""
        self._timeout_s = math.inf if waits_for_all else timeout_s
        self._since = trio.current_time()
        self.unsupported: set[str] = set()
        """The members that have shown data and an unsupported release, and could therefore neither admit nor refuse
        this peer. One that is upgraded stays here, because its data would be left out until it has done either."""
        self._check_complete()

    def record_hello(self, hello: Hello) -> bool:
        """Record whether the peer that sent this hello has data. Return whether that peer has to admit us again.

        It has to once it has applied the members' incarnations, because an earlier admission confirms nothing.
        """
        knew_members, said = self._with_data.get(hello.node_id, False), Description.of_hello(hello)
        if not said.is_empty:
            self._with_data[hello.node_id] = hello.bound_index > 0
            if release_refusal(hello.node_id, said):
                self.unsupported.add(hello.node_id)
        else:
            self._record_empty(hello, said)
        return self.waits_for_all and self._with_data.get(hello.node_id, False) and not knew_members

    def _record_empty(self, hello: Hello, said: Description) -> None:
        self.unsupported.discard(hello.node_id)
        if said.is_beside_unsupported:
            self.empty_members.discard(hello.node_id)
        elif hello.node_id in self._voters:
            self._with_data.pop(hello.node_id, None)
            self.empty_members.add(hello.node_id)
            self.without_backup.discard(hello.node_id)
            if not said.has_backup:
                self.without_backup.add(hello.node_id)
            self._check_complete()

    def accepts(self, message: Message, admitted_by: Callable[[str], bool]) -> bool:
        """Return whether this peer, which has no data yet, may handle the message."""
        if not self.waits_for_all or not isinstance(message, RequestVote):
            return True
        self._invited |= message.pre_vote and message.term == 1 and message.sender == self.initiator
        admitting = {node_id for node_id in self._with_data if admitted_by(node_id)}
        vouched = any(self._with_data[node_id] for node_id in admitting)
        return self._invited or vouched or (bool(admitting) and self.empty_members | admitting >= self._voters)

    def _check_complete(self) -> None:
        if self.empty_members == self._voters:
            self.complete.set()

    @property
    def can_start(self) -> bool:
        """Whether the cluster may be bootstrapped now."""
        if self.unsupported:
            return False
        if self.complete.is_set():
            return self.join_checked and (self.campaigns_first or not self.waits_for_all)
        late = trio.current_time() >= self._since + self._grace_s
        return late and 2 * len(self.empty_members) > len(self._voters)

    @property
    def _grace_s(self) -> float:
        """How long this peer waits for members that do not respond."""
        return self._timeout_s / 2 if min(self._voters) in self.empty_members else self._timeout_s

    @property
    def others(self) -> set[str]:
        """The other members that have no data."""
        return self.empty_members - {self._node_id}

    @property
    def campaigns_first(self) -> bool:
        """Whether this peer starts the first election. The other members wait, to avoid a split vote."""
        return self._node_id == min(self.empty_members)

    @property
    def initiator(self) -> str:
        """The member whose name sorts first. No other member may restore a backup or, with ``join=``, start the
        cluster."""
        return min(self._voters)

    def restore_diagnosis(self) -> str:
        """Return the equivalent of :meth:`diagnosis` for a peer that has a backup location."""
        if self.restore_obstacle or not (self.can_start or (self.complete.is_set() and self.join_checked)):
            return self.restore_obstacle or self.diagnosis()
        if trio.current_time() - self._since < REPORT_AFTER_S:
            return ""
        if self.initiator == self._node_id:
            return f"{self._node_id} is reading its backup location: the cluster starts once that is done"
        return (
            f"{self._node_id} has no data, and is waiting for {self.initiator} to restore the newest backup: start"
            f" {self.initiator} if it is down, or check its log"
        )

    def diagnosis(self) -> str:
        """Return a message explaining what this peer is waiting for, or an empty string in the first few seconds."""
        waited_s = trio.current_time() - self._since
        if waited_s < REPORT_AFTER_S:
            return ""
        if self.unsupported:
            old = min(self.unsupported)
            return (
                f"{self._node_id} has no data, and starts no cluster beside {old}, which has data but runs an"
                f" unsupported release: upgrade {old} if it has a disk, or else roll {self._node_id} back; if {old} is"
                " gone for good, stop all the other members, and then start them again"
            )
        if self.complete.is_set() and self.can_resolve:
            if self.campaigns_first or not self.waits_for_all:
                return ""
            return (
                f"{self._node_id} has no data, and is waiting for {self.initiator} to start the first election: start"
                f" {self.initiator} if it is down, or check its log"
            )
        if self.complete.is_set():
            return (
                f"{self._node_id} has no data, and cannot check for a running cluster: none of the host names in join="
                " or address= can be resolved; check the names and DNS"
            )
        missing = ", ".join(sorted(self._voters - self.empty_members))
        if self._timeout_s == math.inf:
            until = (
                "the cluster starts once all listed members are running, because any of them may have the data; if one"
                " is gone for good, correct REPLIKV_MEMBERS (members=) on every host, and restart them all"
            )
        else:
            until = f"if there is no answer, a majority starts the cluster after {self._grace_s:g} s"
        return f"{self._node_id} has no data, and has waited {waited_s:.1f} s to hear from {missing}: {until}"
