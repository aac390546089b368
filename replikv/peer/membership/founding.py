"""The first start of a cluster: the conditions under which its members may elect a leader.

A peer without data cannot distinguish a new cluster from a running one: it may have lost its disk, or have been
removed. Two such peers of three would elect a leader and accept writes, while the third has the data of the cluster. So
a peer that has never voted takes no part in elections until one of these conditions holds:

- Every listed member has reported that it has no data. Members that joined later may have data when all listed members
  have lost their disks. So with ``join=`` a peer first calls the addresses given there. It does not found a cluster
  while no host name can be resolved, because then a missing answer says nothing.
- A member with data has admitted this peer, or has sent it a Raft message: both belong to the same cluster.
- Without ``join=``: a majority has reported that it has no data, and the other members have been silent for
  ``settings.founding_timeout_s``. So a cluster can be founded while a machine is missing. Half of that time is enough
  when the first member by name has reported: clusters are usually scaled down from the other end, so the first member
  is the most likely one to have data. This rule is a guess.

A report stays valid here. A member that gets data later gets it from the cluster of this peer, or from a cluster at the
addresses in its arguments, which this peer calls, too.

With a backup location, no founder campaigns until the first one by name has looked there (``seeding.py``).
"""

from __future__ import annotations

import math

import trio

from replikv.peer.membership.admission import BACKUP, EMPTY
from replikv.raft.membership import Membership
from replikv.transport.base import Hello

__all__ = ["Founding"]

PATIENCE_S = 3.0
"""For how long the doctor does not report missing members: processes that start together need that long."""


class Founding:
    """The reports of the listed members, as a peer without data has received them."""

    def __init__(self, node_id: str, membership: Membership, timeout_s: float, *, asks: bool) -> None:
        """With ``asks``, the cluster is founded by all listed members only, and after ``asked`` has been set."""
        self._voters = membership.voters
        self._node_id = node_id
        self.heard = {node_id}
        """The members that have no data."""
        self.complete = trio.Event()
        """Set when every listed member has reported that it has no data."""
        self.asked = not asks
        """Whether the addresses of ``join=`` were called, and no peer there has data."""
        self.can_ask = True
        """Whether the names of the peers to ask can be resolved."""
        self.without_backup: set[str] = set()
        """The other members in ``heard`` that have no backup location."""
        self.restore_obstacle = ""
        """Why this peer cannot restore the backup yet."""
        self._timeout_s = math.inf if asks else timeout_s
        self._since = trio.current_time()
        self._check_complete()

    def note_hello(self, hello: Hello) -> None:
        """Take the report in the hello of a peer."""
        if EMPTY in hello.attributes and hello.node_id in self._voters:
            self.heard.add(hello.node_id)
            self.without_backup.discard(hello.node_id)
            if BACKUP not in hello.attributes:
                self.without_backup.add(hello.node_id)
            self._check_complete()

    def _check_complete(self) -> None:
        if self.heard == self._voters:
            self.complete.set()

    @property
    def possible(self) -> bool:
        """Whether the cluster may be founded now."""
        if self.complete.is_set():
            return self.asked
        late = trio.current_time() >= self._since + self._patience_s
        return late and 2 * len(self.heard) > len(self._voters)

    @property
    def _patience_s(self) -> float:
        """For how long this peer waits for members that do not answer."""
        return self._timeout_s / 2 if min(self._voters) in self.heard else self._timeout_s

    @property
    def others(self) -> set[str]:
        """The other members that have no data."""
        return self.heard - {self._node_id}

    @property
    def first(self) -> bool:
        """Whether this peer starts the first election. The others wait, so that votes are not split."""
        return self._node_id == min(self.heard)

    @property
    def restorer(self) -> str:
        """The only founder that may restore a backup."""
        return min(self._voters)

    def missing_backup(self) -> str:
        """As :meth:`missing`, for a peer that has a backup location."""
        if self.restore_obstacle or not self.possible:
            return self.restore_obstacle or self.missing()
        if trio.current_time() - self._since < PATIENCE_S:
            return ""
        if self.restorer == self._node_id:
            return f"{self._node_id} is reading its backup location: the cluster starts once that is done"
        return (
            f"{self._node_id} has no data, and is waiting for {self.restorer} to restore the newest backup: start"
            f" {self.restorer} if it is down, or check its log"
        )

    def missing(self) -> str:
        """What this peer waits for, as a sentence; empty during the first seconds."""
        waited_s = trio.current_time() - self._since
        if waited_s < PATIENCE_S:
            return ""
        if self.complete.is_set() and self.can_ask:
            return ""
        if self.complete.is_set():
            return (
                f"{self._node_id} has no data, and cannot ask whether a cluster runs: no host name of join= or"
                " address= can be resolved; check them and the name service"
            )
        missing = ", ".join(sorted(self._voters - self.heard))
        if self._timeout_s == math.inf:
            until = "the cluster begins when all listed members are there"
        else:
            until = f"without them the cluster begins after {self._patience_s:g} s, with a majority"
        return f"{self._node_id} has no data, and has not heard for {waited_s:.1f} s whether {missing} has any: {until}"
