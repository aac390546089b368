"""A simulated operator, who starts spare hosts, changes the membership, and removes members that lost their disks."""

import collections
import contextlib
from collections.abc import Awaitable, Callable

from replikv.cluster.cluster import Cluster
from replikv.errors import ConfigurationError, NotLeaderError, OutcomeUnknownError, StorageError, UnavailableError
from replikv.raft import changer
from replikv.raft.errors import ProposalDroppedError
from replikv.raft.membership import ChangeKind, MemberChange, MembershipChange, Transition
from replikv.testing.simulator.host import Site
from replikv.testing.simulator.oracle import ObservedNode
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.world import violated

__all__ = ["Operator"]


class Operator:
    """An operator who calls the public API on random members.

    It also proposes changes directly to the leader's Raft core, which enforces its own rules.
    """

    def __init__(self, site: Site) -> None:
        self.site = site
        self.world = site.world
        self.random = self.world.random("operator")
        self._removal_requests = collections.Counter[str]()
        self.world.after(1.0, self._poll)

    def call(self, description: str, function: Callable[[Cluster], Awaitable[None]]) -> None:
        """Call ``function`` with the cluster of a random process."""

        async def run(process: Process) -> None:
            self.world.log(f"{process.name} is to {description}")
            with contextlib.suppress(
                ConfigurationError, NotLeaderError, OutcomeUnknownError, StorageError, UnavailableError
            ):
                await function(process.cluster)

        if processes := self.site.processes():
            self.random.choice(processes).spawn(run)

    def change(self) -> None:
        """Attempt a random membership change."""
        site, random, leader = self.site, self.random, self.site.leader()
        if leader is None:
            return
        membership = leader.raft.membership
        ids = [host.node_id for host in site.hosts if host.node_id in membership.ids]
        spares = [host for host in site.hosts if not (host.enabled or host.deleted)]
        some = random.sample(ids, min(len(ids), random.choice((1, 1, 2, 3))))
        if self.world.options.plain:
            if len(ids) > 2:
                self._propose(leader, [MemberChange(ChangeKind.REMOVE, some[0])], Transition.AUTO)
        elif membership.joint:
            # Leave the joint configuration only if it is not meant to end automatically. Otherwise, the operator would
            # mask a bug in which the leader never leaves it (etcd#12136).
            if not membership.auto_leave:
                self._propose(leader, [], Transition.AUTO)
        elif spares and random.random() < 0.5:
            host = random.choice(spares)
            if random.random() < 0.3:
                site.learners.add(host.node_id)
                self.call(f"add {host.node_id}", lambda cluster: cluster.add_member(host.node_id, host.address, True))
            host.enable()
        elif random.random() < 0.4:
            promote = [node_id for node_id in some if node_id in membership.learners]
            self.request(promote, [node_id for node_id in some if node_id not in promote])
        else:
            kinds = (ChangeKind.REMOVE, ChangeKind.ADD_LEARNER, ChangeKind.ADD_LEARNER)
            changes = [
                MemberChange(ChangeKind.ADD_VOTER if node_id in membership.learners else random.choice(kinds), node_id)
                for node_id in some
            ]
            self._propose(leader, changes, random.choice(list(Transition)))

    def _poll(self) -> None:
        site, leader = self.site, self.site.leader()
        if site.oracle.closed or not site.has_operator:
            return
        self.world.after(1.0, self._poll)
        for node_id in site.removals:
            if site.oracle.removed.get(node_id) is False and not self._removal_requests[node_id]:
                violated(
                    "changes take effect", f"{node_id} was removed even though every request to remove it was rejected"
                )
        if leader is None:
            return
        membership = leader.raft.membership
        if membership.joint and not membership.auto_leave and self.world.faults_ended:
            self._propose(leader, [], Transition.AUTO)
        for host in site.hosts:
            record = membership.members.get(host.node_id)
            if (
                self.world.options.start == "members"
                and host.has_lost_disk
                and record
                and record.incarnation in site.oracle.lost
            ):
                self.request([], [host.node_id])
            # A peer cannot reconnect if no member dials it and all of its known addresses are stale. The peer must
            # report this in doctor(), and the operator then restarts it with current addresses.
            reachable = {site.service, *(member.address for member in membership.members.values())}
            known = host.listed
            if record and host.node:
                members = host.node.raft.membership.members
                known = known | {members[node_id].address for node_id in members.keys() - {host.node_id}}
            dialed = record and (record.address == host.address or not host.node)
            if self.world.faults_ended and not dialed and known.isdisjoint(reachable) and host.doctor_findings():
                self.world.counts["peers that could not reach any member"] += 1
                host.kill()

    def request(self, promote: list[str], remove: list[str]) -> None:
        """Request a membership change, and check that it took effect if it is confirmed."""
        memberships = self.site.oracle.memberships

        async def change(cluster: Cluster) -> None:
            # A deposed leader may confirm a change that is already in effect.
            since = min((node.raft.membership_index for node in self.site.oracle.running()), default=0)
            try:
                await cluster.change_members(promote=promote, remove=remove)
            except UnavailableError:
                self._removal_requests.subtract(remove)  # this error guarantees that nothing changed
                raise
            since = max((index for index in memberships if index <= since), default=0)
            seen = [membership for index, membership in memberships.items() if index >= since]
            if not self.site.oracle.closed and not any(
                not one.joint and one.ids.isdisjoint(remove) and one.voters.issuperset(promote) for one in seen
            ):
                violated(
                    "changes take effect",
                    f"the request to promote {promote} and remove {remove} was confirmed, but never took effect",
                )
            self.world.counts["membership changes confirmed"] += 1

        if self._may_remove(remove):
            self.call(f"promote {promote} and remove {remove}", change)

    def _may_remove(self, node_ids: list[str]) -> bool:
        """Return whether these members may be removed, and record the request if so.

        A removed member loses its data if it is in-memory or ephemeral.
        """
        if self.world.options.disposable and node_ids and not self.site.prevents_bootstrap(node_ids):
            return False
        self.site.removals.update(node_ids)
        self._removal_requests.update(node_ids)
        return True

    def _propose(self, leader: ObservedNode, changes: list[MemberChange], transition: Transition) -> None:
        def propose() -> None:
            change = MembershipChange(tuple(changes), transition)
            with contextlib.suppress(ProposalDroppedError):
                after = changer.apply_change(leader.raft.membership, change, 0)
                if changes and (
                    leader.driver.voter_manager.quorum_risk(after.voters)
                    or not self.site.oracle.has_intact_quorum(after)
                ):
                    return
                leader.driver.node.propose_membership(change)
                leader.driver.wake()
                described = " ".join(f"{one.kind} {one.node_id}" for one in changes) or "leave the joint configuration"
                self.world.counts["membership changes proposed"] += 1
                self.world.log(f"{leader.node_id} is to {described} ({transition})")

        if not leader.process.stalled and self._may_remove(
            [one.node_id for one in changes if one.kind is ChangeKind.REMOVE]
        ):
            leader.process.do(propose)
