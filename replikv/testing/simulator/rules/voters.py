"""Checks for a leader's decisions about who votes, who is removed and who leads next."""

import collections
import math
from typing import Final

from replikv.peer.membership.changes import MembershipChanges
from replikv.peer.membership.description import Description
from replikv.peer.membership.messages import ChangeRequest
from replikv.peer.membership.restoring import restorer
from replikv.peer.membership.voters import VoterManager
from replikv.peer.placement import LeaderPlacement
from replikv.raft.changer import apply_change
from replikv.raft.membership import ChangeKind, MemberChange, Membership, MembershipChange
from replikv.raft.progress import ProgressState
from replikv.testing.simulator.oracle import ObservedNode, crowded_zone, describe
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.rules.hooks import Checks, node_of
from replikv.testing.simulator.world import violated

__all__ = ["VoterChecks"]

_VOTERS_MIN: Final = 3


def _silent_s(leader: ObservedNode, node_id: str) -> float:
    driver = leader.driver
    ticks = 0 if node_id == leader.node_id else driver.ticks - driver.voter_manager.last_contact.get(node_id, 0)
    return ticks * driver.settings.heartbeat_interval_s


class VoterChecks(Checks):
    """The voter management checks for one simulation run."""

    def install(self) -> None:
        """See :meth:`Checks.install`."""
        # Maps each leader to its term and a list of its commit indexes, one for each recent tick.
        self._commits: dict[ObservedNode, tuple[int, collections.deque[int]]] = {}
        # Maps each leader to the log index of the last membership change that was checked for it.
        self._checked: dict[ObservedNode, int] = {}
        # The peers that have asked to give up their votes because they are shutting down.
        self._demoted: set[ObservedNode] = set()
        # Maps each busy leader to the term and time of its last attempt to transfer leadership.
        self._moved: dict[ObservedNode, tuple[int, float]] = {}
        # Maps each leader to its tick count at the start of its current term.
        self._first_ticks: dict[ObservedNode, int] = {}
        self._transferee = ""
        self._before(VoterManager, "tick", self._before_tick)
        self._after(VoterManager, "tick", self._after_tick)
        self._after(MembershipChanges, "_propose", self._check_requested_change)
        self._before(LeaderPlacement, "check", self._record_transferee)
        self._after(LeaderPlacement, "check", self._check_transfer)

    def _proposal(self, leader: ObservedNode) -> tuple[MembershipChange, Membership]:
        """Return the change that a leader has just proposed, and the resulting membership."""
        index = leader.raft.pending_membership_index
        change = MembershipChange.decode(leader.raft.log.slice(index, index + 1)[0].data)
        return change, apply_change(leader.raft.membership, change, index)

    def _before_tick(self, process: Process, manager: VoterManager, _: int) -> None:
        leader = process.nodes[manager._node.raft.id]
        if self._commits.get(leader, (0,))[0] != leader.raft.term:
            self._commits[leader] = leader.raft.term, collections.deque(maxlen=leader.driver.settings.election_ticks)
            self._first_ticks[leader] = leader.driver.ticks
        self._commits[leader][1].append(leader.raft.log.committed)
        self._checked[leader] = leader.raft.pending_membership_index
        since, others = self._first_ticks[leader], leader.raft.membership.ids - {leader.node_id}
        unheard = [node_id for node_id in others if manager.last_contact.get(node_id, 0) < since]
        if unheard and leader.driver.ticks - since < leader.driver.settings.election_ticks - 1 and manager.settled:
            violated(
                "changes keep the quorum",
                f"the new leader of term {leader.raft.term} assumes that {unheard} are alive without having heard"
                " from them",
            )

    def _after_tick(self, process: Process, manager: VoterManager, *_: object, **__: object) -> None:
        leader = process.nodes[manager._node.raft.id]
        if self._checked[leader] == leader.raft.pending_membership_index:
            if manager.settled and not leader.raft.membership.joint:
                self._probe_removals(leader, manager)
                if leader.driver.ticks % 3 == 0:
                    self._probe_shutdowns(leader, manager)
            return
        (change, after), before = self._proposal(leader), leader.raft.membership
        if change.only_updates:
            return
        settings = leader.driver.settings
        self._check_quorum(process, leader, after, is_requested=False)
        self._check_promotions(process, leader, after.voters - before.voters)
        if len(after.voters) > max(len(before.voters), settings.voters_max):
            violated("voter selection", f"{leader.node_id} exceeded voters_max: {describe(after)}")
        self._check_demotions(leader, after)
        self._check_removals(leader, change, after)

    def _probe_removals(self, leader: ObservedNode, manager: VoterManager) -> None:
        """Check that the leader would refuse to remove any voter that is needed for a healthy quorum.

        Every possible removal is tested, because real removal requests rarely arrive at a critical moment.
        """
        voters, stored = leader.raft.membership.voters, self._commits[leader][1][0]
        timeout_s, progress = leader.driver.settings.election_timeout_s, leader.raft.tracker.progress
        working = {
            one for one in voters if _silent_s(leader, one) <= timeout_s + 1e-6 and progress[one].match >= stored
        }
        for node_id in sorted(voters) if working != voters else ():
            if 2 * len(working - {node_id}) <= len(voters) - 1 and manager.quorum_risk(voters - {node_id}) is None:
                violated(
                    "changes keep the quorum",
                    f"{leader.node_id} would remove {node_id} even though only {sorted(working)} are healthy",
                )

    def _probe_shutdowns(self, leader: ObservedNode, manager: VoterManager) -> None:
        """For each voter, check what the leader would do if that voter shut down now.

        An eligible learner must replace the voter. If the peers run as Kubernetes pods, dead voters must also be
        demoted when the cluster would otherwise lose its quorum.
        """
        before, settings, progress = leader.raft.membership, leader.driver.settings, leader.raft.tracker.progress
        alive = {one for one in before.ids if _silent_s(leader, one) < settings.election_timeout_s / 2}
        willing = {one for one in before.learners if Description.of(before.members[one]).may_vote}
        current = {one for one in willing & alive if progress[one].match == leader.raft.log.last_index()}
        able = {one for one in current if progress[one].state is ProgressState.REPLICATE}
        able = {one for one in able if leader.driver.admission.description_of(one).may_vote}
        led_long = leader.driver.ticks - manager._since > settings.election_ticks
        if before.voters <= alive and not before.learners:
            return
        for node_id in sorted(before.voters & alive) if len(before.voters) > 1 else ():
            after = apply_change(before, MembershipChange((MemberChange(ChangeKind.ADD_LEARNER, node_id),)), 0)
            promoted = {one.node_id for one in manager.replacements(after) if one.kind is ChangeKind.ADD_VOTER}
            room = min(len(before.voters), settings.voters_max) - len(after.voters)
            if not promoted <= willing or not min(room, len(able)) <= len(promoted) <= max(0, room):
                violated(
                    "voter selection",
                    f"{node_id} would be replaced by {sorted(promoted)}, but the eligible learners are {sorted(able)}",
                )
            dead = {one for one in after.voters if _silent_s(leader, one) > settings.election_timeout_s + 1e-6}
            demoted = {one.node_id for one in manager.silent_voter_demotions(after)}
            needed = self._options.pods and after.voters & alive and 2 * len(dead) >= len(after.voters)
            if demoted & alive or (demoted and not self._options.pods) or (needed and demoted < dead and led_long):
                violated(
                    "graceful shutdown",
                    f"if {node_id} stopped, {sorted(demoted)} would be demoted, but the dead voters are {sorted(dead)}",
                )

    def _check_demotions(self, leader: ObservedNode, after: Membership) -> None:
        before, settings = leader.raft.membership, leader.driver.settings
        alive = {one for one in before.voters if _silent_s(leader, one) < settings.election_timeout_s}
        # The voters that have been silent longest may already count as lost.
        ranked = sorted(before.voters, key=lambda one: (_silent_s(leader, one), one))
        crowded = any(crowded_zone(before, ranked[:count]) for count in range(len(alive), len(ranked) + 1))
        spread = not crowded_zone(after, after.voters) and len(after.voters) >= 3
        willing = filter(leader.driver.admission.is_promotable, before.learners & after.learners)
        withheld = spread and any(crowded_zone(after, after.voters | {one}) for one in willing)
        if leader.node_id not in after.voters:
            violated("voter selection", f"the leader {leader.node_id} demoted itself: {describe(after)}")
        lost_after_s = settings.ephemeral_voter_replace_after_s if self._options.pods else math.inf
        lost_pods = {one for one in before.voters - after.voters if _silent_s(leader, one) + 1e-6 >= lost_after_s}
        for node_id in sorted(before.voters & after.ids - after.voters):
            self._world.counts["votes moved out of a zone" if node_id in alive else "unresponsive voters demoted"] += 1
            silent_s, odd = _silent_s(leader, node_id) + 1e-6, len(after.voters) % 2 == 1
            replaced = silent_s >= settings.voter_replace_after_s and (
                len(after.voters) >= len(before.voters) or withheld
            )
            remaining = len(before.voters - (lost_pods - {node_id}))  # dropping these may leave an even number
            evened = odd and silent_s >= 3 * settings.election_timeout_s and len(after.voters) >= remaining - 1
            vanished = node_id in lost_pods and len(after.voters) >= min(len(before.voters), _VOTERS_MIN)
            if not (replaced or evened or vanished or (crowded and spread)):
                violated(
                    "voter selection",
                    f"{node_id} was incorrectly demoted after {silent_s:.1f} s without contact: {describe(after)}",
                )

    def _check_removals(self, leader: ObservedNode, change: MembershipChange, after: Membership) -> None:
        before, settings = leader.raft.membership, leader.driver.settings
        for one in change.changes:
            if one.kind is ChangeKind.REMOVE:
                durable = not self._options.disposable and "." not in one.node_id
                limit_s = settings.member_remove_after_s if durable else settings.memory_member_remove_after_s
                needed = durable and one.node_id in before.voters and len(after.voters) < _VOTERS_MIN
                silent_s = _silent_s(leader, one.node_id) + 1e-6
                early = silent_s < max(limit_s or math.inf, 5 * settings.election_timeout_s)
                if needed or early or not Description.of_change(one).is_silent:
                    violated(
                        "removed for a reason",
                        f"{one.node_id} was incorrectly removed after {silent_s:.1f} s without contact:"
                        f" {describe(after)}",
                    )

    def _check_requested_change(
        self, process: Process, changes: MembershipChanges, request: ChangeRequest, *_: object, result: object
    ) -> None:
        leader = node_of(changes._driver)
        if not isinstance(result, tuple):
            self._world.counts["membership changes refused to protect the quorum"] += "quorum" in getattr(
                result, "reason", ""
            )
            return
        after, before = self._proposal(leader)[1], leader.raft.membership
        named = {change.node_id for change in request.changes}
        running = {node.node_id for node in process.oracle.running()}
        for node_id in sorted(before.ids - after.ids - named):
            answers = node_id in running and _silent_s(leader, node_id) == 0
            if answers or (not self._options.disposable and "." not in node_id):
                violated(
                    "removed for a reason", f"{node_id} was removed only because {min(named)} has the same address"
                )
        self._check_promotions(process, leader, after.voters - before.voters - named)
        if len(after.voters) < min(len(before.voters), leader.driver.settings.voters_max):
            for node_id in sorted(before.learners & after.learners - named):
                able = leader.driver.admission.is_promotable(node_id) and _silent_s(leader, node_id) < 0.2
                progress = leader.raft.tracker.progress[node_id]
                if able and progress.match >= result[0] - 1 and progress.state is ProgressState.REPLICATE:
                    violated(
                        "voter selection",
                        f"{node_id} could have replaced a departing voter, but was not promoted: {describe(after)}",
                    )
        if request.forced:
            self._demoted.update(process.oracle.nodes[node_id] for node_id in named)
            self._world.counts["voters that demoted themselves"] += 1
            if any(Description.of(after.members[node_id]).may_vote for node_id in named):
                violated("graceful shutdown", f"{min(named)} gave up its vote, but any leader could promote it again")
        elif after.voters != before.voters:
            self._check_quorum(process, leader, after, is_requested=True)

    def _check_quorum(self, process: Process, leader: ObservedNode, after: Membership, *, is_requested: bool) -> None:
        """Check that majorities of both the old and the new voters are responsive and have working disks.

        The leader does not probe the disks for its own changes, so it may propose one while writes are already stalled.
        """
        before, hung_s = leader.raft.membership.voters, 3 * leader.driver.settings.election_timeout_s

        def works(node_id: str) -> bool:
            node = process.oracle.nodes.get(node_id)
            hangs = node is not None and node.volume is not None and node.volume.hung_s(self._world.now) > hung_s
            return not hangs and _silent_s(leader, node_id) <= leader.driver.settings.election_timeout_s + 1e-6

        if not is_requested and 2 * sum(map(works, before)) <= len(before):
            hung_s = math.inf
        for voters in (before, after.voters):
            if 2 * len(working := sorted(filter(works, voters))) <= len(voters):
                violated(
                    "changes keep the quorum",
                    f"{leader.node_id} proposed {describe(after)} even though only {working} are healthy",
                )

    def _check_promotions(self, process: Process, leader: ObservedNode, promoted: frozenset[str]) -> None:
        for node_id in sorted(promoted):
            self._world.counts["learners promoted"] += 1
            marked = not Description.of(leader.raft.membership.members[node_id]).may_vote
            if marked or "." in node_id or process.oracle.nodes.get(node_id) in self._demoted:
                violated("voter selection", f"{node_id} was promoted, but is a permanent learner or is shutting down")
        before, timeout_s = leader.raft.membership, leader.driver.settings.election_timeout_s
        unfit = [one for one in promoted if self._is_behind(leader, one) or _silent_s(leader, one) > timeout_s + 1e-6]
        # A restore promotes all initial members at once, so a minority of them may lag, as in any other bootstrap.
        if unfit and not (restorer(before) and 2 * len(unfit) < len(before.voters | promoted)):
            violated("voter selection", f"{min(unfit)} was promoted, but is unresponsive or lagging behind")

    def _is_behind(self, leader: ObservedNode, node_id: str) -> bool:
        """Return whether a member is missing entries that were committed an election timeout ago."""
        term, commits = self._commits.get(leader, (0, collections.deque()))
        return term == leader.raft.term and leader.raft.tracker.progress[node_id].match < commits[0]

    def _record_transferee(self, _: Process, placement: LeaderPlacement, __: object) -> None:
        self._transferee = placement._node.raft.transferee

    def _check_transfer(self, process: Process, placement: LeaderPlacement, *_: object, **__: object) -> None:
        """Check that a busy leader transfers leadership only to an idle voter, and backs off if the transfer fails."""
        leader = process.nodes[placement._node.raft.id]
        raft, now, timeout_s = leader.raft, self._world.now, leader.driver.settings.election_timeout_s
        if raft.transferee == self._transferee:
            return
        successor = process.oracle.nodes[raft.transferee]
        term, at = self._moved.get(leader, (0, 0.0))
        self._moved[leader] = raft.term, now
        has_hung = successor.volume is not None and successor.volume.hangs_until > now - 3 * timeout_s
        computes = (
            isinstance(successor.process, Process)
            and successor.process.busy
            and not (successor.process.exited or has_hung)
        )
        if (
            successor.volume is not None
            and successor.volume.hung_s(now) > timeout_s
            and self._is_behind(leader, raft.transferee)
        ):
            violated(
                "no needless leadership transfers",
                f"{raft.id} transferred leadership to {raft.transferee}, whose disk is hung",
            )
        if computes or not process.busy:
            violated(
                "no needless leadership transfers",
                f"{raft.id} transferred leadership to {raft.transferee}, which is at least as busy",
            )
        if term == raft.term and now < at + 10 * timeout_s and not self._options.clock_jumps:
            violated(
                "no needless leadership transfers",
                f"{raft.id} blocked writes again to retry a failed leadership transfer",
            )
