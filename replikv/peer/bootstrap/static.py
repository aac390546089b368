"""The first start of a cluster: the conditions under which its members may elect a leader.

An empty peer cannot tell a new cluster from a running one: it may have lost its disk, or have been removed. Two such
peers of three would elect a leader and accept writes, while the third has the data of the cluster.

**With ``join=``**, only the first member by name starts an election while it is empty. It does so once every listed
member has reported that it is empty, and no peer at the addresses of ``join=`` has data. A report may be stale, but no
cluster can have started since, because that takes this very member. Any other empty peer votes only if:

- the first member asks for a pre-vote while it is empty, so there has been no election that this peer could have
  forgotten;
- a member that has applied the incarnations of the members admits it, and so knows that it is the original;
- or every listed member is empty or has admitted it. The first election was interrupted, and nobody objects.

It follows a leader at once. It does not campaign, because a member with data exists in all these cases, or is about to.

**Without ``join=``**, an empty peer takes part in elections once all listed members have reported that they are empty,
or once a member with data has admitted it. A majority of reports is enough after ``settings.founding_timeout_s``, so a
cluster can start while a host is missing. Half of that time is enough when the first member by name has reported:
clusters are usually scaled down from the other end, so it is the most likely one to have data. This rule is a guess.

With a backup location, no founder campaigns until the first one by name has looked there (``seeding.py``).
"""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

from replikv.peer.membership.admission import BACKUP, EMPTY
from replikv.raft.membership import Membership
from replikv.raft.messages import Message, RequestVote
from replikv.transport.base import Hello

__all__ = ["StaticBootstrap"]

REPORT_AFTER_S = 3.0
"""For how long the doctor does not report missing members: processes that start together need that long."""


class StaticBootstrap:
    """The reports of the listed members, as a peer without data has received them."""

    def __init__(self, node_id: str, membership: Membership, timeout_s: float, *, waits_for_all: bool) -> None:
        """With ``waits_for_all``, the cluster is founded by all listed members only, and after
        ``join_checked`` has been set.
        """
        self._voters = membership.voters
        self._node_id = node_id
        self.waits_for_all = waits_for_all
        # Member with data -> whether it has applied its own binding, and with it those of the other first members.
        self._with_data: dict[str, bool] = {}
        self._invited = False
        self.empty_members = {node_id}
        """The members that have no data."""
        self.complete = trio.Event()
        """Set when every listed member has reported that it has no data."""
        self.join_checked = not waits_for_all
        """Whether the addresses of ``join=`` were called, and no peer there has data."""
        self.can_resolve = True
        """Whether the names of the peers to ask can be resolved."""
        self.without_backup: set[str] = set()
        """The other members in ``empty_members`` that have no backup location."""
        self.restore_obstacle = ""
        """Why this peer cannot restore the backup yet."""
        self._timeout_s = math.inf if waits_for_all else timeout_s
        self._since = trio.current_time()
        self._check_complete()

    def record_hello(self, hello: Hello) -> None:
        """Take the report in the hello of a peer."""
        if EMPTY not in hello.attributes:
            self._with_data[hello.node_id] = hello.bound_index > 0
        elif hello.node_id in self._voters:
            self._with_data.pop(hello.node_id, None)
            self.empty_members.add(hello.node_id)
            self.without_backup.discard(hello.node_id)
            if BACKUP not in hello.attributes:
                self.without_backup.add(hello.node_id)
            self._check_complete()

    def accepts(self, message: Message, admitted_by: Callable[[str], bool]) -> bool:
        """Whether this peer, while it is empty, may handle a message."""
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
        """Whether the cluster may be founded now."""
        if self.complete.is_set():
            return self.join_checked and (self.campaigns_first or not self.waits_for_all)
        late = trio.current_time() >= self._since + self._grace_s
        return late and 2 * len(self.empty_members) > len(self._voters)

    @property
    def _grace_s(self) -> float:
        """For how long this peer waits for members that do not answer."""
        return self._timeout_s / 2 if min(self._voters) in self.empty_members else self._timeout_s

    @property
    def others(self) -> set[str]:
        """The other members that have no data."""
        return self.empty_members - {self._node_id}

    @property
    def campaigns_first(self) -> bool:
        """Whether this peer starts the first election. The others wait, so that votes are not split."""
        return self._node_id == min(self.empty_members)

    @property
    def initiator(self) -> str:
        """The first member by name: the only one that may restore a backup, or with ``join=`` start the cluster."""
        return min(self._voters)

    def restore_diagnosis(self) -> str:
        """As :meth:`diagnosis`, for a peer that has a backup location."""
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
        """What this peer waits for, as a sentence; empty during the first seconds."""
        waited_s = trio.current_time() - self._since
        if waited_s < REPORT_AFTER_S:
            return ""
        if self.complete.is_set() and self.can_resolve:
            if self.campaigns_first or not self.waits_for_all:
                return ""
            return (
                f"{self._node_id} has no data, and is waiting for {self.initiator} to start the first election: start"
                f" {self.initiator} if it is down, or check its log"
            )
        if self.complete.is_set():
            return (
                f"{self._node_id} has no data, and cannot ask whether a cluster runs: no host name of join= or"
                " address= can be resolved; check them and the name service"
            )
        missing = ", ".join(sorted(self._voters - self.empty_members))
        if self._timeout_s == math.inf:
            until = "the cluster begins when all listed members are there"
        else:
            until = f"without them the cluster begins after {self._grace_s:g} s, with a majority"
        return f"{self._node_id} has no data, and has not heard for {waited_s:.1f} s whether {missing} has any: {until}"
