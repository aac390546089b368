"""Checks for how a leader gains and keeps leadership, and for its responses to lease requests."""

from replikv.peer.driver import Driver
from replikv.peer.leases.messages import LeaseMessages
from replikv.peer.leases.server import LeaseServer
from replikv.peer.network.protocol import LeaseRequests, LeaseResponses
from replikv.peer.snapshots.coordinator import SnapshotCoordinator
from replikv.raft import elections, leader
from replikv.raft.core import Raft
from replikv.raft.messages import AppendEntries, Heartbeat, Message, RequestVoteResponse
from replikv.raft.node import RawNode
from replikv.raft.reads import ReadLease, ReadQueue
from replikv.raft.roles import Role
from replikv.testing.simulator.election_invariants import is_majority
from replikv.testing.simulator.oracle import ObservedNode
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.rules.hooks import Checks, node_of
from replikv.testing.simulator.world import violated

__all__ = ["LeaderChecks"]


class LeaderChecks(Checks):
    """The leadership checks for one simulation run."""

    def install(self) -> None:
        """See :meth:`Checks.install`."""
        # Maps (requester, request batch number) to the cluster's commit index when the batch first arrived.
        self._commit_at_request: dict[tuple[str, int], int] = {}
        self._last_contact_at: dict[Driver, float] = {}
        if not (self._options.drift or self._options.clock_jumps) and self._options.think_s >= 0.3:
            self._after(Driver, "_step", self._record_contact)
            self._after(SnapshotCoordinator, "step_received", self._received_snapshot)
            self._after(Driver, "_tick", self._check_leader_silence)
        self._after(Driver, "_apply_membership", self._check_demoted_leader)
        self._before(ReadQueue, "confirmed", self._check_read_quorum)
        self._before(ReadLease, "confirm", self._check_read_quorum)
        self._before(elections, "_request_votes", self._check_campaign)
        self._after(elections, "record_vote", self._check_vote_commit)
        self._before(RawNode, "report_commit", self._check_reported_commit)
        self._before(LeaseMessages, "handle", self._record_lease_request)
        self._after(LeaseServer, "release", self._check_lease_responses)
        self._before(LeaseServer, "_propose", self._check_revocation)

    def _record_contact(self, _: Process, driver: Driver, message: Message, **__: object) -> None:
        # A quiescent follower's counter stays at 0, even when it ignores a late message from a former leader.
        raft = driver.node.raft
        from_leader = isinstance(message, AppendEntries | Heartbeat) and message.sender == raft.leader
        if from_leader and not raft.leader_contact_elapsed:
            self._last_contact_at[driver] = self._world.now

    def _received_snapshot(self, _: Process, snapshots: SnapshotCoordinator, **__: object) -> None:
        self._last_contact_at = {
            driver: at for driver, at in self._last_contact_at.items() if driver.snapshots is not snapshots
        }

    def _check_leader_silence(self, process: Process, driver: Driver, **_: object) -> None:
        """Check that a follower correctly measures the time since it heard from its leader, even after quiescing."""
        node, options = node_of(driver), self._options
        if node.raft.role is not Role.FOLLOWER or not node.raft.leader or driver.outdated or driver.bootstrapping:
            return
        if process.stalled_until or driver not in self._last_contact_at:
            return
        silent_s, tick_s = self._world.now - self._last_contact_at[driver], driver.settings.heartbeat_interval_s
        counted_s = node.raft.leader_contact_elapsed * tick_s
        slack_s = 2 * tick_s + 4 * options.turn_s * node.raft.leader_contact_elapsed
        if node.raft.leader_contact_elapsed > 1 and abs(counted_s - silent_s) > slack_s:
            violated(
                "failures are noticed",
                f"{node.node_id} counted {counted_s:.2f} s since it last heard from its leader, but"
                f" {silent_s:.2f} s have passed",
            )

    def _check_demoted_leader(self, _: Process, driver: Driver, *__: object, **___: object) -> None:
        """Check that a demoted leader picks a successor, and would step down at its next quorum check."""
        raft = driver.node.raft
        demoted = raft.role is Role.LEADER and not raft.membership.is_voter(raft.id)
        if demoted and (raft.transferee not in raft.membership.voters or leader._still_leading(raft)):
            violated("check quorum", f"{raft.id} is no longer a voter, but would remain leader")

    def _check_read_quorum(self, process: Process, owner: ReadQueue | ReadLease, position: int) -> None:
        """Check that reads and read leases are confirmed by responses from a majority."""
        raft = next(
            node.raft for node in process.nodes.values() if owner is node.raft.reads or owner is node.raft.lease
        )
        answered = {node_id for node_id, known in raft.reads.acknowledged.items() if known >= position}
        if position and not is_majority(raft.membership, answered):
            violated(
                "linearizable reads",
                f"{raft.id} confirmed heartbeat round {position}, which only {sorted(answered)} acknowledged",
            )

    def _check_campaign(self, process: Process, raft: Raft) -> None:
        """Check that a node does not start an election too early.

        It must have finished bootstrapping, and applied every membership change that it knows is committed.
        """
        known = [index for index in process.oracle.memberships if raft.membership_index < index <= raft.log.committed]
        if known and raft.role is Role.FOLLOWER:
            violated(
                "elected by a majority",
                f"{raft.id} campaigned before applying the membership change at index {known[0]}",
            )
        if process.nodes[raft.id].driver.bootstrapping:
            violated("agreed bootstrap", f"{raft.id} campaigned while still waiting for the other initial members")

    def _check_vote_commit(self, _: Process, raft: Raft, message: RequestVoteResponse, **__: object) -> None:
        """Check that a candidate learns the commit index from a vote response.

        This matters because, when a voter is removed, it may be the only node that knows the removal was committed.
        """
        if raft.log.committed < message.commit and raft.log.matches(message.commit, message.commit_term):
            violated(
                "commit propagation",
                f"{raft.id} did not learn from {message.sender} that entry {message.commit} is committed",
            )

    def _check_reported_commit(self, process: Process, node: RawNode, index: int, term: int) -> None:
        newest = max(one.raft.term for one in process.oracle.nodes.values())
        log = node.raft.log
        if term > newest or (log.first_index() <= index <= log.committed and log.term(index) != term):
            violated(
                "commit propagation", f"{node.raft.id} incorrectly treats entry {index} from term {term} as committed"
            )

    def _record_lease_request(self, process: Process, _: LeaseMessages, sender: str, content: object) -> None:
        if isinstance(content, LeaseRequests):
            self._commit_at_request.setdefault((sender, content.number), process.oracle.committed_index)
            for lease, renew in content.items:
                if renew:
                    process.oracle.expiry.renewal_arrived(lease)

    def _check_lease_responses(
        self, process: Process, server: LeaseServer, *_: object, result: list[tuple[str, LeaseResponses]]
    ) -> None:
        """Check that a lease response reflects all entries that were committed before its request arrived."""
        node = _node_with(process, server)
        for asker, answers in result:
            if node.driver.applier.index < (committed := self._commit_at_request[asker, answers.number]):
                violated(
                    "ended leases are over",
                    f"{node.node_id} answered a lease request before applying entry {committed}",
                )

    def _check_revocation(self, process: Process, server: LeaseServer, number: int, _: int) -> None:
        node = _node_with(process, server)
        if node.raft.role is not Role.LEADER or node.driver.applier.term != node.raft.term:
            violated("leases last", f"{node.node_id} revoked lease {number} before applying an entry from its own term")


def _node_with(process: Process, server: LeaseServer) -> ObservedNode:
    return next(node for node in process.nodes.values() if node.driver.lease_messages.lease_server is server)
