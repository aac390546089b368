"""Cluster-wide invariants for Raft cores, disks, state machines and clients, checked on every event.

tests/README.md lists them all. The Raft core's invariants are in ``raft_invariants.py``, election invariants in
``election_invariants.py``, lease invariants in ``lease_invariants.py``, ``expiry_invariants.py`` and
``read_leases.py``, and the remaining checks in ``rules/``.
"""

import collections
import itertools
import math
import sys
from collections.abc import Callable, Collection, Sequence
from typing import Final

from replikv.errors import CompactedError
from replikv.machine.cluster_settings import ClusterOperation, decode_upgrade
from replikv.machine.commands import REVOKE, Operation
from replikv.machine.envelope import HEADER, HEADER_BYTES, CommandKind, ResultStatus, unpack_commands
from replikv.machine.keyspace import Changes
from replikv.machine.record import RECORD_HEADER
from replikv.peer.driver import Driver
from replikv.peer.membership.description import Description
from replikv.raft.entries import Entry, EntryKind, SnapshotMetadata
from replikv.raft.membership import ChangeKind, Membership, MembershipChange
from replikv.raft.messages import AppendEntriesResponse, Message, RequestVote, RequestVoteResponse, TimeoutNow
from replikv.raft.roles import Role
from replikv.raft.stable import MemoryStorage
from replikv.storage.base import Storage
from replikv.storage.memory import VolatileStorage
from replikv.testing import linearizability
from replikv.testing.simulator.admission_probes import changes_after, check_refusals
from replikv.testing.simulator.disks import Mount
from replikv.testing.simulator.election_invariants import ElectionInvariants
from replikv.testing.simulator.expiry_invariants import ExpiryInvariants
from replikv.testing.simulator.lease_invariants import LeaseInvariants
from replikv.testing.simulator.read_leases import ReadLeaseInvariants
from replikv.testing.simulator.snapshot_invariants import SnapshotInvariants
from replikv.testing.simulator.state_machine import StateMachineFactory
from replikv.testing.simulator.world import World, violated
from replikv.testing.watch_validation import WatchStream

__all__ = ["ObservedNode", "Oracle", "crowded_zone", "describe"]

_MAP: Final = 1
_CUSTOM: Final = int(CommandKind.CUSTOM)
_CLUSTER: Final = int(CommandKind.CLUSTER)
_REVOKE: Final = int(Operation.REVOKE)
_WRITE_VERSION: Final = 5
"""The lowest command version at which an application's command may be committed."""
DIGEST_S: Final = 2.0
"""How often a replica's state digest is recorded as a reference for checking the other replicas."""


class ObservedNode:
    """The oracle's view of one Runtime. A Runtime is a peer's driver and storage, from startup to shutdown."""

    def __init__(self, mount: Mount, driver: Driver, storage: Storage) -> None:
        assert storage.identity is not None
        self.process = mount.process
        self.driver = driver
        self.raft = driver.node.raft
        self.replica = driver.replica
        self.image = storage.image
        volatile = isinstance(storage, VolatileStorage)  # the ground truth, independent of what the peer reports
        self.volume = None if volatile else mount.volume
        self.durable = storage.image if volatile else mount.volume.durable
        self.node_id = driver.node_id
        self.cluster_id = storage.identity.cluster_id
        self.incarnation = storage.identity.incarnation
        self.revision = 0
        """The revision up to which this node's changes have been checked."""
        self.digested_index = -1
        self.rejections_checked_index = 0
        """The node's membership index as of the last check of which peers the node would accept connections from."""
        self.began_at = mount.process.world.now
        self.committed_before = 0
        """The cluster's commit index when this runtime started."""
        self.ticks = 0
        """The driver's tick count at the end of its last iteration."""
        self.led = (0, 0)
        """The last term in which this node was leader, and its commit index at the time."""


class Oracle:
    """The invariant checker for one simulated cluster. It retains ground truth that individual nodes may forget."""

    def __init__(self, world: World, machine_factory: StateMachineFactory | None) -> None:
        self.world = world
        self.machine_factory = machine_factory
        self.closed = False
        """Whether checking has stopped."""
        self.lease_invariants = LeaseInvariants(world)
        self.expiry = ExpiryInvariants(world, self.lease_invariants)
        self.read_leases = ReadLeaseInvariants(world)
        self.listeners: list[Callable[[int, Changes | None], None]] = [self.expiry.check_changes]
        """Callbacks that are called with each new revision and its changes.

        The changes are None if they were compacted before the oracle saw them.
        """
        self.removed: dict[str, bool] = {}
        """Maps the id of each currently removed node to whether it was removed for being unresponsive."""
        self.led_at: dict[str, dict[int, float]] = collections.defaultdict(dict)
        """Maps each incarnation and term to the last time it was leader or heard from a leader.

        This is updated even after invariant checking has stopped.
        """
        self.settled_at: dict[str, float] = collections.defaultdict(lambda: -math.inf)
        """Like ``led_at`` for all terms, but ignores leaders of only a few ticks, which peers may never notice."""
        self.readers: dict[tuple[str, int], object] = {}
        """Maps (node id, read context) to the process that used that context."""
        self.moments = itertools.count(1)
        """The history's logical clock, which advances whenever a client operation is invoked or returns."""
        self.history: list[linearizability.Operation] = []
        self.streams: list[WatchStream] = []
        self.nodes: dict[str, ObservedNode] = {}
        """Maps each node id to its most recent runtime."""
        self.lost: set[str] = set()
        """The incarnations whose data was destroyed or corrupted by a fault."""
        self.memberships: dict[int, Membership] = {}
        self.membership = Membership()
        """The newest membership that any node has applied."""
        self._cluster_id = self._origin = ""
        # The durable logs, keyed by node id and then by incarnation. The logs of earlier incarnations are kept because
        # an acknowledgement may arrive after its sender's disk was lost.
        self._logs: dict[str, dict[str, MemoryStorage]] = {}
        # After a disk rollback, a node may have forgotten votes or entries up to some term. This maps each affected
        # incarnation to that term.
        self._rolled_back_terms: dict[str, int] = {}
        self.core = ElectionInvariants()
        self.revision = 0
        """The newest revision of any replica."""
        self.changes: dict[int, Changes | None] = {0: ()}
        """Maps each revision to its changes, or to None if they were compacted before the oracle saw them."""
        self.map: dict[str, bytes] = {}
        """Maps each key to its record as of ``revision``."""
        self.committed_index = 0
        # The last entry whose copies were counted.
        self._copied_index = 0
        # Maps each position in the sequence of applied commands to its (command, result).
        self._applied: dict[int, tuple[bytes, bytes]] = {}
        # Maps the (session, sequence) of each applied command to its result.
        self._executed: dict[tuple[int, int], bytes] = {}
        # The position of the last command that was checked.
        self._position = 0
        # The command version in effect at that position.
        self._command_version = 0
        # Maps a log index to the digest of the snapshot taken at that index.
        self._snapshots: dict[int, bytes] = {}
        # Maps a log index to the contents of the application's state machine at that index.
        self._machine_states: dict[int, bytes] = {}
        # Maps a log index to the replica digest at that index.
        self._digests: dict[int, bytes] = {}
        self._digest_at = 0.0
        self._snapshot_invariants = SnapshotInvariants()

    # -- members -------------------------------------------------------------------------------------------------------

    def running(self) -> list[ObservedNode]:
        """Return the nodes that are still running."""
        return [node for node in self.nodes.values() if not node.process.exited and not node.driver.ended]

    def began(self, node: ObservedNode) -> None:
        """Record that a node has started."""
        before, self.nodes[node.node_id] = self.nodes.get(node.node_id), node
        self._logs.setdefault(node.node_id, {})[node.incarnation] = node.durable
        if before is not None and before.incarnation != node.incarnation:
            self.core.replaced(node.node_id)
        self.core.restarted(node.node_id)
        # If a leader's term is not on disk, the node is in the same state as one that its messages never reached.
        contacts = self.led_at[node.incarnation]
        self.led_at[node.incarnation] = {term: at for term, at in contacts.items() if term <= node.raft.term}
        self.observe(node)
        self._check_refusals(node)
        pending = changes_after(node.image, node.image.hard_state.commit)
        self.world.counts["starts with an uncommitted membership change"] += bool(pending)
        node.committed_before = self.committed_index

    def _check_refusals(self, node: ObservedNode) -> None:
        node.rejections_checked_index = node.raft.membership_index
        check_refusals(node.driver.admission, node.image)

    def reverted(self, incarnation: str, node_id: str, term: int) -> None:
        """Record a disk rollback."""
        self.lost.add(incarnation)
        self._rolled_back_terms[incarnation] = max(
            term, self._rolled_back_terms.get(incarnation, 0)
        )  # a disk may be rolled back more than once
        self.core.replaced(node_id)

    def holds(self, node_id: str, index: int, term: int) -> bool:
        """Return whether a node has made an entry durable."""
        return any(
            index < log.first_index() - 1 or (index <= log.last_index() and log.term(index) == term)
            for log in self._logs.get(node_id, {}).values()
        )

    def has_intact_quorum(self, membership: Membership, *without: str) -> bool:
        """Return whether a majority of the voters in ``membership`` still have their data.

        The incarnations in ``without`` are treated as if they had lost their data.
        """
        gone = self.lost.union(without)
        # A peer that replaces an outgoing voter needs a leader to get its first snapshot, and cannot vote until then.
        for one in membership.learners_next:
            if (incarnation := membership.members[one].incarnation) and incarnation not in self._logs.get(one, ()):
                gone.add(incarnation)
        for voters in filter(None, (membership.voters, membership.outgoing)):
            bound = [membership.members[one].incarnation or next(iter(self._logs.get(one, ())), "") for one in voters]
            if 2 * sum(incarnation not in gone for incarnation in bound) <= len(voters):
                return False
        return True

    def has_majority(self, *without: str) -> bool:
        """Return whether :meth:`has_intact_quorum` holds for every membership that may still be in use.

        This covers the newest membership, and the one held by each voter that has not lost its data.
        """
        intact = [node for node in self.nodes.values() if node.incarnation not in self.lost]
        voters = [node for node in intact if self.membership.is_voter(node.node_id) or not self.memberships]
        return all(
            self.has_intact_quorum(one, *without)
            for one in (self.membership, *(node.raft.membership for node in voters))
        )

    def can_spare(self, node: ObservedNode | None) -> bool:
        """Return whether the cluster can tolerate the loss of a node's data.

        This is true if the node has no data, or if the other members can form a quorum without it. Without ``join=``,
        an empty peer relies on being refused, so every member must also have recorded the node's incarnation. That
        includes a removed member whose log still lists the node.
        """
        if node is None or not node.raft.term:
            return True
        if self.world.options.start == "members":
            if not self.is_member(node):
                return False
            bound_index = self.membership.members[node.node_id].bound_index
            for one in map(self.nodes.get, self.membership.ids):
                if one is None or (one.durable.hard_state.commit < bound_index and one.incarnation not in self.lost):
                    return False
            for one in self.nodes.values():
                record = one.raft.membership.members.get(node.node_id)
                if record is not None and not record.incarnation and one.incarnation not in self.lost:
                    return False
        return self.has_majority(node.incarnation)

    def leaderless_s(self, node: ObservedNode) -> float:
        """Return the time since the node's incarnation last had a leader."""
        return self.world.now - max(self.led_at[node.incarnation].values(), default=-math.inf)

    def is_member(self, node: ObservedNode) -> bool:
        """Return whether the node's incarnation is the one recorded in the newest membership."""
        record = self.membership.members.get(node.node_id)
        return record is not None and record.incarnation == node.incarnation

    def _check_cluster(self, node: ObservedNode) -> None:
        """Check that all nodes that commit entries belong to one cluster."""
        origin = node.driver.admission.origin
        self._cluster_id, self._origin = self._cluster_id or node.cluster_id, self._origin or origin
        if node.cluster_id != self._cluster_id or origin not in ("", self._origin):
            violated("one cluster", f"{node.node_id} committed entries that belong to a second cluster")
        index = node.raft.membership_index
        if index > max(self.memberships, default=-1) and self.membership != node.raft.membership:
            self.memberships[index] = self.membership = node.raft.membership
            self.world.log(f"from entry {index} on: {describe(self.membership)}")

    def _check_incarnation(self, node: ObservedNode) -> None:
        """Check that a node that has lost its Raft state does not vote or acknowledge entries as the old member."""
        record, logs = self.membership.members.get(node.node_id), self._logs[node.node_id]
        if (
            record
            and record.incarnation != node.incarnation
            and record.incarnation in logs
            and logs[record.incarnation].hard_state.term
        ):
            violated(
                "lost disks do not vote",
                f"{node.node_id} voted or acknowledged entries in place of an earlier incarnation",
            )

    # -- consensus -----------------------------------------------------------------------------------------------------

    def _is_bound(self, node: ObservedNode) -> bool:
        """Return whether Raft's guarantees apply to the node.

        They apply if the node has data and has not lost any of it to a fault.
        """
        return node.raft.term > self._rolled_back_terms.get(node.incarnation, 0) and not node.driver.outdated

    def sending(self, node: ObservedNode, message: Message) -> None:
        """Check a message that a node is about to send."""
        self.core.record_vote(message)
        if isinstance(message, TimeoutNow):
            self.expiry.handing_over(node.driver, message.to)
        if self._is_bound(node):
            if isinstance(message, RequestVote):
                self.observe(node)
            elif isinstance(message, AppendEntriesResponse | RequestVoteResponse) and not message.reject:
                self._check_incarnation(node)
            self.core.observe_sent(message, node.image)

    def observe(self, node: ObservedNode) -> None:
        """Check a node's Raft core and commit index."""
        raft = node.raft
        if node.driver.outdated and node.incarnation not in self.lost and self.is_member(node):
            violated("no false alarm", f"{node.node_id} reported a disk rollback, but has not lost any data")
        if raft.log.committed:
            self._check_cluster(node)
        if not self._is_bound(node):
            return
        self.core.observe(raft)
        if raft.role is Role.LEADER:
            self._check_leader_commit(node)
        if raft.log.committed > self.committed_index:
            self._check_committed(node)

    def after_iteration(self, node: ObservedNode) -> None:
        """Check a node after a driver iteration."""
        self.observe(node)
        if node.raft.role is Role.LEADER:
            self.read_leases.check(node.process, node.driver)
            if node.ticks != node.driver.ticks and node.raft.term == max(one.raft.term for one in self.nodes.values()):
                self.lease_invariants.compare_deadlines(node.process, node.driver)
                self.expiry.check_leader(node.process, node.driver)
        node.ticks = node.driver.ticks
        self.core.observe_quorum_contact(node.raft, node.driver.ticks, node.driver.voter_manager.last_contact)
        log = node.raft.log
        applied, durable = node.driver.applier.index, node.durable.last_index()
        if not applied <= min(log.committed, durable):
            violated(
                "durable before applied",
                f"{node.node_id} applied entry {applied}, but its commit index is {log.committed} and its last"
                f" durable entry is {durable}",
            )
        admission = node.driver.admission
        if admission.applied_index != applied or not (
            node.raft.log.unstable.snapshot
            or admission.membership is node.raft.membership
            or admission.membership == node.raft.membership
        ):
            violated(
                "one configuration",
                f"{node.node_id} admits peers based on a membership other than the one at entry {applied}",
            )
        if node.rejections_checked_index != node.raft.membership_index:
            self._check_refusals(node)
        if node.volume is not None:
            if node.volume.outdated_incarnation == node.incarnation and not node.driver.outdated:
                violated(
                    "old disks do not vote", f"{node.node_id} is participating with a disk that it marked as outdated"
                )
            node.volume.snapshot_index = node.image.snapshot().index
        self._compare_digest(node)

    def _check_leader_commit(self, node: ObservedNode) -> None:
        """Check that a leader commits by counting replicas only for entries from its own term (paper 5.4.2).

        Entries from earlier terms are committed indirectly, when a later entry from the current term is.
        """
        raft = node.raft
        term, committed = node.led
        if term == raft.term and committed < raft.log.committed and raft.log.term(raft.log.committed) != raft.term:
            violated(
                "commits in the own term",
                f"{node.node_id} is leader of term {raft.term}, but committed entry {raft.log.committed} from term"
                f" {raft.log.term(raft.log.committed)} by counting replicas",
            )
        node.led = (raft.term, raft.log.committed)

    def _check_committed(self, node: ObservedNode) -> None:
        """Check that newly committed entries are on disk on a majority of voters."""
        raft = node.raft
        index = raft.log.committed
        if raft.role is Role.LEADER and not node.raft.log.unstable.snapshot:
            term = raft.log.term(index)
            membership = raft.tracker.membership
            for voters in (membership.voters, membership.outgoing):
                holding = [node_id for node_id in voters if self.holds(node_id, index, term)]
                if voters and 2 * len(holding) <= len(voters):
                    violated(
                        "majority before committed",
                        f"{node.node_id} committed entry {index} from term {term}, which is durable only on"
                        f" {sorted(holding)} out of the voters {sorted(voters)}",
                    )
        self.committed_index = index

    def committed(self, node: ObservedNode, entries: Sequence[Entry], previous: int) -> None:
        """Check that committed entries are passed to the state machine in order."""
        self.observe(node)
        self.core.observe_applied(node.node_id, entries)
        expected = previous + 1
        for entry in entries:
            if entry.index != expected:
                violated("applied in order", f"{node.node_id} applied entry {entry.index} instead of entry {expected}")
            expected += 1
            if entry.index > self._copied_index:
                self._check_copies(node, entry)
            if entry.kind == EntryKind.MEMBERSHIP and entry.index > max(self.memberships, default=0):
                for change in MembershipChange.decode(entry.data).changes:
                    self.removed.pop(change.node_id, None)
                    if change.kind is ChangeKind.REMOVE:
                        self.removed[change.node_id] = Description.of_change(change).is_silent

    def _check_copies(self, node: ObservedNode, entry: Entry) -> None:
        """Check that with ``expect`` above 1, two pods have stored a write before any replica applies it.

        That precedes its acknowledgement, and any read, watch or backup of it. Workers are named after their pod.
        """
        self._copied_index, options = entry.index, self.world.options
        if options.start != "expect" or options.peers < 2 or entry.kind == EntryKind.MEMBERSHIP or not entry.data:
            return
        pods = [name for name in self._logs if "." not in name and self.holds(name, entry.index, entry.term)]
        key_leases = node.replica.map.leases.key_leases
        if len(pods) < 2 and any(_is_write(command, key_leases) for command in unpack_commands(entry.data)):
            violated("writes are on two pods", f"{node.node_id} applies entry {entry.index}, which only {pods} has")

    # -- state machines ------------------------------------------------------------------------------------------------

    def applied(self, node: ObservedNode, commands: Sequence[bytes], results: Sequence[bytes]) -> None:
        """Check the commands that a replica has just applied, and their results."""
        replica = node.replica
        position = replica.position - len(commands)
        applied = self._applied
        for command, result in zip(commands, results, strict=True):
            position += 1
            known = applied.get(position)
            if known is None:
                applied[position] = (command, result)
                self.world.counts["commands"] += 1
            elif known[0] != command or known[1] != result:
                if known[0] == command and command[1] == _CUSTOM:
                    violated(
                        "state machine",
                        f"the state machine on {node.node_id} returned a different result from other replicas for"
                        f" {command[HEADER_BYTES:]!r:.100} at position {position}: apply must depend only on the"
                        " commands",
                    )
                what = "result" if known[0] == command else "command"
                violated(
                    "equal replicas",
                    f"{node.node_id} has a different {what} from other replicas at position {position}",
                )
        machine_factory = self.machine_factory
        if machine_factory is not None and machine_factory.violation:
            violated("state machine", machine_factory.violation)
        self._snapshot_invariants.applied(replica)
        self.lease_invariants.chosen |= {number: lease for lease, number in replica.map.leases.numbers.items()}
        self._record_changes(node)
        if position - len(commands) > self._position:  # the log continues from a backup, which has its own version
            self._command_version = replica.cluster_settings.versions.commands
        self._record_executions(commands, results, position - len(commands))

    def _record_executions(self, commands: Sequence[bytes], results: Sequence[bytes], position: int) -> None:
        for command, result in zip(commands, results, strict=True):
            position += 1
            if position <= self._position or len(command) < HEADER_BYTES:
                continue
            self._position = position
            _, kind, _, session, sequence, _ = HEADER.unpack_from(command)
            self._check_command_version(kind, command, position)
            if result[0] == ResultStatus.UNKNOWN_SESSION:
                self.world.counts["commands of evicted sessions"] += 1
            if kind != _MAP or result[0] != 0:
                continue
            if command[HEADER_BYTES] == _REVOKE:
                lease = REVOKE.unpack_from(command, HEADER_BYTES)[1]
                self.lease_invariants.ended(self.lease_invariants.chosen.get(lease, lease), by_leader=not session)
            if not session:
                continue
            # A repeated sequence number must return the cached result, byte for byte, including its revision.
            first = self._executed.setdefault((session, sequence), result)
            if first != result:
                violated(
                    "exactly once", f"command {sequence} of session {session} was applied again at position {position}"
                )

    def _check_command_version(self, kind: int, command: bytes, position: int) -> None:
        """Check that no command of the application precedes the UPGRADE that its encoding and results rely on."""
        before = self._command_version
        if kind == _CLUSTER and command[HEADER_BYTES] == ClusterOperation.UPGRADE:
            self._command_version = max(before, decode_upgrade(command, HEADER_BYTES).commands)
            self.world.counts["upgrades from command version 2"] += before == 2 < self._command_version
        elif kind in (_MAP, _CUSTOM) and before < _WRITE_VERSION:
            violated("upgrade before writes", f"the write at position {position} was committed at version {before}")

    def _record_changes(self, node: ObservedNode) -> None:
        """Check a replica's changes against the recorded ones, and record any that no replica has applied before."""
        keyspace = node.replica.keyspace
        since = min(max(node.revision, keyspace.floor), self.revision)
        try:
            for revision, changes in keyspace._changes(since, sys.maxsize):
                if revision > self.revision:
                    self._record_change(node, revision, changes)
                elif self.changes[revision] not in (None, changes):
                    violated(
                        "equal changes",
                        f"{node.node_id} has different changes from other replicas at revision {revision}",
                    )
        except CompactedError:
            self.changes |= dict.fromkeys(range(self.revision + 1, keyspace.revision + 1))
            self.map, self.revision = dict(keyspace.scan()), keyspace.revision
            self.world.counts["changes compacted unseen"] += 1
            for listener in self.listeners:
                listener(self.revision, None)
        node.revision = keyspace.revision

    def _record_change(self, node: ObservedNode, revision: int, changes: Changes) -> None:
        if revision != self.revision + 1:
            violated("chained changes", f"{node.node_id} jumped from revision {self.revision} to {revision}")
        if not changes:
            violated("chained changes", f"revision {revision} on {node.node_id} contains no changes")
        for key, record, previous in changes:
            if self.map.get(key) != previous:
                violated(
                    "chained changes", f"{node.node_id} has the wrong previous value for {key!r} at revision {revision}"
                )
            created, modified, version, _, live = RECORD_HEADER.unpack_from(record)
            if live:
                before = RECORD_HEADER.unpack_from(previous) if previous is not None else (revision, 0, 0, 0, 1)
                if (created, modified, version) != (before[0], revision, before[2] + 1):
                    violated(
                        "chained changes",
                        f"{key!r} has the wrong create revision, mod revision or version: {created, modified, version}",
                    )
                self.map[key] = record
            else:
                self.map.pop(key, None)
        self.changes[revision] = changes
        self.revision = revision
        self.world.counts["revisions"] += 1
        for listener in self.listeners:
            listener(revision, changes)

    def snapshot_seen(self, node: ObservedNode, metadata: SnapshotMetadata, digest: bytes) -> None:
        """Check the digest of a snapshot that a node has taken."""
        self.world.counts["snapshots taken"] += 1
        if self._snapshots.setdefault(metadata.index, digest) != digest:
            violated(
                "equal snapshots",
                f"the snapshot on {node.node_id} at index {metadata.index} differs from those of other replicas",
            )
        if not self.core.is_membership_at(metadata.index, metadata.membership):
            violated(
                "equal snapshots", f"the snapshot on {node.node_id} at index {metadata.index} has the wrong membership"
            )

    def _compare_digest(self, node: ObservedNode) -> None:
        applier = node.driver.applier
        if not applier.at_boundary:
            return
        index = applier.index
        known = self._digests.get(index)
        if known is None:
            if self.world.now < self._digest_at:
                return
            self._digest_at = self.world.now + DIGEST_S
            self._digests[index] = node.replica.digest()
            self._snapshot_invariants.sample(node.replica)
            node.digested_index = index
            self.compare_machines(node)
        elif node.digested_index != index:
            node.digested_index = index
            self.world.counts["replicas compared"] += 1
            self.compare_machines(node)
            if node.replica.digest() != known:
                violated("equal replicas", f"{node.node_id} has a different state from other replicas at entry {index}")

    def compare_machines(self, node: ObservedNode) -> None:
        """Compare the application's state machine across replicas. Call this before comparing full state digests."""
        replica = node.replica
        if replica.custom is None or not replica.has_custom_state:
            return
        state = b"".join(replica.custom.snapshot())
        if self._machine_states.setdefault(node.driver.applier.index, state) != state:
            violated(
                "state machine",
                f"after the same {replica.position} commands, the state machine on {node.node_id} differs from other"
                " replicas: apply, snapshot and restore must depend only on the commands",
            )


def _is_write(command: bytes, key_leases: Collection[int]) -> bool:
    """Return whether a caller is waiting for the command, and a quorum recovery would not repeat its effect."""
    _, kind, _, session, _, _ = HEADER.unpack_from(command)
    if kind == _MAP and command[HEADER_BYTES] == _REVOKE:
        return bool(session) and REVOKE.unpack_from(command, HEADER_BYTES)[1] in key_leases
    return kind in (_MAP, _CUSTOM) and bool(session)


def crowded_zone(membership: Membership, voters: Collection[str]) -> str:
    """Return a zone whose loss would leave no majority of these voters, or an empty string."""
    zones = [Description.of(membership.members[node_id]).zone for node_id in sorted(voters)]
    return next((zone for zone in zones if zone and 2 * zones.count(zone) >= len(zones)), "")


def describe(membership: Membership) -> str:
    """Return a short description of a membership."""
    groups = {name: getattr(membership, name) for name in ("voters", "outgoing", "learners", "learners_next")}
    return " ".join(f"{name} {','.join(sorted(ids))}" for name, ids in groups.items() if ids)
