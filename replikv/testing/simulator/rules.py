"""An invariant for each membership rule that goes beyond the Raft paper, checked where the rule acts.

Most faults in these rules have consequences only after two or three further accidents. So each check wraps the
function that makes a decision, and compares the decision with what the simulator knows to be true.
"""

from __future__ import annotations

import collections
import functools
import inspect
import math
from collections.abc import Callable, Sequence
from typing import Any, Final

from replikv.errors import RemovedError
from replikv.peer.connections import Connections
from replikv.peer.driver import Driver
from replikv.peer.lifetime import PeerLifetime
from replikv.peer.membership.admission import (
    EMPTY,
    FORGOTTEN,
    LEARNER,
    ORIGIN,
    PARTNER,
    REJOINS,
    SILENT,
    STRANDED,
)
from replikv.peer.membership.changes import MembershipChanges
from replikv.peer.membership.decisions import Decisions
from replikv.peer.membership.gathering import VIEW, Gathering, name_age_max_s
from replikv.peer.membership.joining import Joiner
from replikv.peer.membership.lifecycle import Decision, Rejoin
from replikv.peer.membership.requests import ChangeRequest
from replikv.peer.membership.setbacks import SetbackCheck
from replikv.peer.membership.voters import VoterManager
from replikv.peer.rest import Rest
from replikv.peer.runtime import Runtime
from replikv.raft.changer import apply_change
from replikv.raft.membership import ChangeKind, Membership, MembershipChange
from replikv.raft.messages import Heartbeat, Message
from replikv.raft.progress import ProgressState
from replikv.raft.roles import Role
from replikv.store.leases import Lease
from replikv.testing.simulator.host import Host
from replikv.testing.simulator.oracle import Node, describe
from replikv.testing.simulator.patching import Patch
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.runs import Run
from replikv.testing.simulator.strangers import foreigner
from replikv.testing.simulator.tenures import BlockTenure
from replikv.testing.simulator.world import World, broken
from replikv.transport.base import Hello

__all__ = ["Rules"]

_VOTERS_MIN: Final = 3


def _hook(patch: Patch, owner: type, name: str, check: Callable[..., None], *, before: bool = False) -> None:
    """Call ``check`` with the process and the arguments of each call of a method, and afterwards also with ``result``.

    A check is skipped in a killed process and after the checks have ended. No peer can handle its failure.
    """

    def tell(*arguments: Any, **result: Any) -> None:
        process = Run.current
        if isinstance(process, Process) and not (process.over or process.oracle.closed):
            try:
                check(process, *arguments, **result)
            except Exception as exc:
                process.world.fail(exc)

    def call(*arguments: Any) -> Any:
        if before:
            tell(*arguments)
            return method(*arguments)
        tell(*arguments, result=(result := method(*arguments)))
        return result

    async def call_async(*arguments: Any, **named: Any) -> Any:
        tell(*arguments, result=(result := await method(*arguments, **named)))
        return result

    awaited = not before and inspect.iscoroutinefunction(getattr(owner, name))
    method = patch.set(owner, name, call_async if awaited else call)


def _node(driver: Driver) -> Node:
    assert isinstance(driver._observer, Node)
    return driver._observer


def _host(process: Run) -> Host:
    assert isinstance(process.computer, Host)
    return process.computer


def _silent_s(leader: Node, node_id: str) -> float:
    driver = leader.driver
    ticks = 0 if node_id == leader.node_id else driver.ticks - driver.voter_manager.heard.get(node_id, 0)
    return ticks * driver.settings.heartbeat_interval_s


class Rules:
    """The checks of one run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._options = world.options
        # Address -> when it last answered a process that looks for the others.
        self._called: dict[Gathering, dict[str, float]] = {}
        # Leader -> its term, and its commit index at each of its last ticks.
        self._commits: dict[Node, tuple[int, collections.deque[int]]] = {}
        # Leader -> the index of its last membership change that was checked.
        self._checked: dict[Node, int] = {}
        # The peers that have asked to give up their votes because they are shutting down.
        self._demoted: set[Node] = set()
        # Peer that is shutting down -> whether all other machines were ready when it began to.
        self._leaving: dict[Node, bool] = {}
        # Busy leader -> the term and the time of its last attempt to move leadership.
        self._moved: dict[Node, tuple[int, float]] = {}

    def install(self, patch: Patch) -> None:
        """Wrap the functions of the peers."""
        before, after = functools.partial(_hook, patch, before=True), functools.partial(_hook, patch)
        after(Gathering, "_found", self._discovered)
        after(Runtime, "found", self._bootstrapped)
        after(Connections, "hello", self._greeted)
        after(Connections, "admit", self._admitted)
        after(Rest, "wait", self._rested)
        before(Driver, "receive", self._received)
        before(Decisions, "_decide", self._decided)
        after(Decisions, "caught_up", self._caught_up)
        after(SetbackCheck, "inspect", self._inspected)
        after(Decisions, "set_back", self._rolled_back)
        before(PeerLifetime, "_rejoin", self._rejoining)
        before(Joiner, "_choose", self._joins)
        before(VoterManager, "tick", self._leader_ticks)
        after(VoterManager, "tick", self._leader_ticked)
        after(MembershipChanges, "_propose", self._requested)
        after(PeerLifetime, "_leave", self._left)
        before(PeerLifetime, "_leave", self._leaves)
        after(Lease, "__init__", self._granted)
        if self._options.lease_reads:
            after(Driver, "_step", lambda process, *step, **_: process.oracle.read_leases.stepped(process, *step))

    def logged(self, process: Process, event: str) -> None:
        """Check a decision that shows in the log."""
        if event == "busy leader hands over":
            leader = process.nodes[_host(process).node_id]
            self._moves(process, leader, process.oracle.nodes[leader.raft.transferee])

    def _granted(self, process: Process, lease: Lease, *_: object, **__: object) -> None:
        process.oracle.tenures.believed(BlockTenure(process, lease))

    # -- bootstrap and admission ---------------------------------------------------------------------------------------

    def _discovered(
        self, process: Process, gathering: Gathering, hellos: Sequence[Hello], silent: Sequence[str], result: object
    ) -> None:
        """With ``expect=``, the first by name bootstraps, when all listed processes report the same view."""
        own = gathering.hello()
        others = {hello.incarnation: hello for hello in hellos if hello.incarnation != own.incarnation}.values()
        agreed = all(hello.attributes.get(VIEW) == own.attributes[VIEW] for hello in others)
        first = all(own.node_id < hello.node_id for hello in others)
        enough = len(others) + 1 >= self._options.peers
        self._world.counts["bootstraps delayed by differing views"] += first and enough and not (agreed or silent)
        self._world.counts["bootstraps delayed by a silent address"] += first and enough and bool(silent)
        called = self._called.setdefault(gathering, {})
        recent = {address for address, at in called.items() if self._world.now < at + self._options.name_age_s}
        called |= {hello.address: self._world.now for hello in hellos}
        if not (silent or self._options.clock_jumps) and (dropped := recent - {hello.address for hello in hellos}):
            broken("agreed bootstrap", f"the view of {process.name} loses {min(dropped)} to a stale answer")
        resolved = _host(process).site.resolved.get(process, ())
        answered = {own.address, *(hello.address for hello in others)}.issuperset(resolved)
        if result is not None and not (agreed and first and enough and answered):
            broken("agreed bootstrap", f"{process.name} bootstraps: {agreed=}, {first=}, {enough=}, {answered=}")

    def _bootstrapped(self, process: Process, runtime: Runtime, **_: object) -> None:
        """With ``members=``, the first election needs all of them, or a majority and half of the timeout."""
        founding, first, oracle = runtime.founding, _host(process).site.first, process.oracle
        if founding is None or runtime.driver.founding or self._options.start == "expect":
            return
        if any(node.raft.term for node in oracle.nodes.values()) or oracle.lost:
            return
        started = sum(host.starts > 0 for host in first)
        may_guess = self._options.start == "members" and 2 * started > len(first) and self._world.now >= 1.5
        if self._options.start == "both" and self._world.now < _host(process).site.network.nameless_until:
            broken("agreed bootstrap", f"{process.name} bootstraps without having asked the addresses of join=")
        if started < len(first) and not may_guess:
            broken("agreed bootstrap", f"{process.name} bootstraps with {started} of {len(first)} members")

    def _greeted(self, process: Process, connections: Connections, result: Hello) -> None:
        """What a hello says about its sender is true: others vote, heal and recover by it."""
        node, said = _node(connections._runtime().driver), result.attributes
        log, membership = node.raft.log, node.driver.admission.membership
        commit = said.get(REJOINS, "").partition(" ")[0]
        stranded_s = (self._world.now - process.oracle.led_at[node.incarnation]) * (
            1 + self._options.drift
        ) + node.driver.settings.election_timeout_s
        wrong = {
            EMPTY: (EMPTY in said) != (node.raft.term == log.last_index() == 0),
            PARTNER: PARTNER in said and (len(membership.voters) != 2 or membership.joint),
            REJOINS: commit.isdecimal() and int(commit) > log.committed,
            STRANDED: STRANDED in said
            and self._world.now
            > process.oracle.led_at[node.incarnation]
            + 3 * node.driver.settings.heartbeat_interval_s  # it notices at a tick
            and stranded_s < name_age_max_s(node.driver.settings)
            and not self._options.clock_jumps,
        }
        if lies := [name for name, lies in wrong.items() if lies]:
            broken("true hellos", f"{process.name} sends {lies[0]}={said.get(lies[0])!r}")

    def _rested(self, process: Process, rest: Rest, **_: object) -> None:
        """A quiescent follower wakes before an election timeout has passed without a message from its leader."""
        silent_s = process.current_time() - rest._heard_at
        self._world.counts["followers that rest"] += silent_s > 0
        paused = process.stalled_until > self._world.now - silent_s - 1 or self._options.clock_jumps
        if silent_s > rest._settings.election_timeout_s and not paused:
            broken("failures are noticed", f"{process.name} has slept for {silent_s:.1f} s without a leader")

    def _admitted(self, process: Process, connections: Connections, hello: Hello, result: str | None) -> None:
        admission = connections._runtime().admission
        record = admission.membership.members.get(hello.node_id)
        if result is not None:
            self._world.counts[f"refusals: {result.partition(':')[0]}"] += 1
        elif record and record.incarnation not in ("", hello.incarnation) and hello.bound_index <= record.bound_index:
            broken("lost disks do not vote", f"{process.name} admits an earlier incarnation of {hello.node_id}")
        elif record is None and hello.bound_index <= admission.applied_index:
            broken("removed members stay out", f"{process.name} admits {hello.node_id}, which is not a member")
        elif record is None:
            self._world.counts["newer members admitted"] += 1
            if hello.node_id not in connections._runtime().address_book.dialed:
                broken(
                    "members find each other", f"{process.name} does not dial {hello.node_id}, which may be its leader"
                )

    def _received(self, process: Process, driver: Driver, sender: str, _: bytes) -> None:
        """A peer adopts the origin of the first sender, and never takes a frame from another cluster."""
        admission = driver.admission
        if (hello := admission.hello_of(sender)) is None:
            return
        if hello.attributes.get(ORIGIN) not in (None, "", admission.origin):
            broken("one origin", f"{process.name} takes a frame of {sender} without having its origin")
        record = admission.membership.members.get(sender)
        if record and record.incarnation not in ("", hello.incarnation) and hello.bound_index <= record.bound_index:
            broken("lost disks do not vote", f"{process.name} takes a frame of an earlier incarnation of {sender}")

    # -- staying, rejoining and stopping -------------------------------------------------------------------------------

    def _decided(self, process: Process, decisions: Decisions, decision: Decision) -> None:
        if decision is None or decisions.decision is not None:
            return
        node, oracle = _node(decisions._runtime.driver), process.oracle
        record = node.driver.admission.membership.members.get(node.node_id)
        needed = oracle.membership.is_voter(node.node_id) or (record and record.incarnation == node.incarnation)
        if oracle.is_member(node) and needed and node.incarnation not in oracle.lost:
            broken("members stay", f"{node.node_id} is a member with all its data, and gives that up: {decision!r}")
        heard = (
            self._world.now - process.oracle.led_at[node.incarnation] < node.driver.settings.election_timeout_s
            and not self._options.clock_jumps
        )
        if oracle.removed.get(node.node_id):
            self._world.counts["members that return after their removal for silence"] += 1
            if isinstance(decision, RemovedError) and FORGOTTEN not in str(decision):
                broken("members stay", f"{node.node_id} was removed for its silence, and stops: {decision}")
        elif node.node_id in oracle.removed and heard and record is None:
            self._world.counts["running members removed"] += 1
            if not isinstance(decision, RemovedError) and not decisions._removed_before:
                broken("removed members stay out", f"{node.node_id} was removed on request, and rejoins: {decision!r}")

    def _caught_up(self, process: Process, decisions: Decisions, **_: object) -> None:
        node = _node(decisions._runtime.driver)
        if node.driver.applier.index < node.committed_before:
            broken("ready means ready", f"{process.name} lacks writes from before its start, and counts as caught up")

    def _inspected(self, process: Process, check: SetbackCheck, message: Message, result: str | None) -> None:
        """A heartbeat cannot commit entries of earlier terms: on an old disk, they may have been replaced since."""
        raft = check._raft
        commits = type(message) is Heartbeat and message.term >= raft.term and message.commit > raft.log.committed
        if commits and result is None and raft.log.last_entry_id()[1] != message.term:
            broken("old disks do not vote", f"{process.name} commits entries that it has not compared")

    def _rolled_back(self, process: Process, decisions: Decisions, message: Message, *_: object, **__: object) -> None:
        node, sender = _node(decisions._runtime.driver), process.oracle.nodes[message.sender]
        if node.driver.outdated:
            return
        self._world.counts["old disks healed in place"] += 1
        if len(sender.raft.membership.voters) != 2 and len(process.oracle.membership.voters) != 2:
            broken("old disks do not vote", f"{node.node_id} has noticed a disk rollback, and continues")

    def _rejoining(self, process: Process, lifetime: PeerLifetime, rejoin: Rejoin) -> None:
        node = _node(lifetime._driver)
        if rejoin.outdated and node.volume is not None:
            if not any(path.name == "outdated" for path in node.volume.disk.files()):
                broken("old disks do not vote", f"{process.name} has not marked its disk, so it would after a restart")
            node.volume.condemned = node.incarnation

    def _joins(self, process: Process, joiner: Joiner, *_: object) -> None:
        node = process.nodes.get(joiner._node_id)
        if (
            node
            and node.driver.admission.origin
            and not joiner._other_cluster(foreigner(node.driver.admission, "x", "x"))
        ):
            broken("one origin", f"{node.node_id} would rejoin a cluster with another origin")

    def _is_steady(self, process: Process) -> bool:
        """Whether nothing but this process keeps the cluster from working."""
        host = _host(process)
        others = [other for other in host.site.hosts if other is not host and (other.wanted or other.deleted)]
        return self._options.undisturbed and len(others) >= 2 and all(other.ready for other in others)

    def _leaves(self, process: Process, lifetime: PeerLifetime) -> None:
        if lifetime._caught_up and process.stopping:
            self._leaving[_node(lifetime._driver)] = self._is_steady(process)

    def _left(self, process: Process, lifetime: PeerLifetime, **_: object) -> None:
        node, membership = _node(lifetime._driver), process.oracle.membership
        limit_s = node.driver.settings.shutdown_timeout_s / (1 - self._options.drift) + 0.3
        if (
            process.stopping
            and len(process.nodes) == 1
            and self._world.now > max(process.stopped_at, process.stalled_until) + limit_s
        ):
            broken("graceful shutdown", f"{process.name} needs longer than shutdown_timeout_s")
        if node not in self._leaving or not self._options.undisturbed:
            return
        self._world.counts["graceful shutdowns"] += 1
        if self._options.disposable and membership.is_voter(node.node_id) and membership.voters != {node.node_id}:
            broken("graceful shutdown", f"{node.node_id} stops with its vote: {describe(membership)}")
        if self._leaving[node] and self._is_steady(process):
            if node.raft.role is Role.LEADER:
                broken("graceful shutdown", f"{node.node_id} stops without transferring leadership")
            if held := lifetime.lease_blocks.running:
                broken("graceful shutdown", f"{node.node_id} stops without releasing the leases {sorted(held)}")

    # -- the leader's choice of voters ---------------------------------------------------------------------------------

    def _proposal(self, leader: Node) -> tuple[MembershipChange, Membership]:
        """The change that a leader has just proposed, and the membership that it leads to."""
        index = leader.raft.pending_membership_index
        change = MembershipChange.decode(leader.raft.log.slice(index, index + 1)[0].data)
        return change, apply_change(leader.raft.membership, change, index)

    def _leader_ticks(self, process: Process, manager: VoterManager, _: int) -> None:
        leader = process.nodes[manager._node.raft.id]
        if self._commits.get(leader, (0,))[0] != leader.raft.term:
            self._commits[leader] = leader.raft.term, collections.deque(maxlen=leader.driver.settings.election_ticks)
        self._commits[leader][1].append(leader.raft.log.committed)
        self._checked[leader] = leader.raft.pending_membership_index

    def _ask_about_removals(self, leader: Node, manager: VoterManager) -> None:
        """Operators rarely ask at the wrong moment, so check what the leader would say to each removal."""
        voters, stored = leader.raft.membership.voters, self._commits[leader][1][0]
        timeout_s, progress = leader.driver.settings.election_timeout_s, leader.raft.tracker.progress
        working = {
            one for one in voters if _silent_s(leader, one) <= timeout_s + 1e-6 and progress[one].match >= stored
        }
        for node_id in sorted(voters) if working != voters else ():
            if 2 * len(working - {node_id}) <= len(voters) - 1 and manager.objection(voters - {node_id}) is None:
                broken(
                    "changes keep the quorum", f"{leader.node_id} would remove {node_id}; only {sorted(working)} work"
                )

    def _leader_ticked(self, process: Process, manager: VoterManager, *_: object, **__: object) -> None:
        leader = process.nodes[manager._node.raft.id]
        if self._checked[leader] == leader.raft.pending_membership_index:
            if manager.settled and not leader.raft.membership.joint:
                self._ask_about_removals(leader, manager)
            return
        (change, after), before = self._proposal(leader), leader.raft.membership
        if change.only_updates:
            return
        settings = leader.driver.settings
        self._check_quorum(process, leader, after, hung_s=math.inf)
        self._check_promotions(process, leader, after.voters - before.voters)
        if len(after.voters) > max(len(before.voters), settings.voters_max):
            broken("voters are chosen well", f"{leader.node_id} exceeds voters_max: {describe(after)}")
        for node_id in sorted(before.voters - after.voters - (before.ids - after.ids)):
            self._world.counts["silent voters demoted"] += 1
            silent_s, odd = _silent_s(leader, node_id) + 1e-6, len(after.voters) % 2 == 1
            replaced = silent_s >= settings.voter_replace_after_s and len(after.voters) >= len(before.voters)
            evened = odd and silent_s >= 3 * settings.election_timeout_s and len(after.voters) >= len(before.voters) - 1
            vanished = (
                self._options.start == "expect"
                and self._options.disposable
                and silent_s >= settings.ephemeral_voter_replace_after_s
                and len(after.voters) >= min(len(before.voters), _VOTERS_MIN)
            )
            if not (replaced or evened or vanished):
                broken("voters are chosen well", f"{node_id} is demoted after {silent_s:.1f} s: {describe(after)}")
        for one in change.changes:
            if one.kind is ChangeKind.REMOVE:
                durable = not self._options.disposable and "." not in one.node_id
                limit_s = settings.member_remove_after_s if durable else settings.memory_member_remove_after_s
                needed = durable and one.node_id in before.voters and len(after.voters) < _VOTERS_MIN
                silent_s = _silent_s(leader, one.node_id) + 1e-6
                early = silent_s < max(limit_s or math.inf, 5 * settings.election_timeout_s)
                if needed or early or SILENT not in (one.attributes or {}):
                    broken(
                        "removed for a reason", f"{one.node_id} is removed after {silent_s:.1f} s: {describe(after)}"
                    )

    def _requested(
        self, process: Process, changes: MembershipChanges, request: ChangeRequest, *_: object, result: object
    ) -> None:
        leader = _node(changes._driver)
        if not isinstance(result, tuple):
            self._world.counts["changes refused for the quorum"] += "quorum" in getattr(result, "reason", "")
            return
        after, before = self._proposal(leader)[1], leader.raft.membership
        named = {change.node_id for change in request.changes}
        self._check_promotions(process, leader, after.voters - before.voters - named)
        if len(after.voters) < min(len(before.voters), leader.driver.settings.voters_max):
            for node_id in sorted(before.learners & after.learners - named):
                able = leader.driver.admission.is_promotable(node_id) and _silent_s(leader, node_id) < 0.2
                progress = leader.raft.tracker.progress[node_id]
                if able and progress.match >= result[0] - 1 and progress.state is ProgressState.REPLICATE:
                    broken("voters are chosen well", f"{node_id} could succeed a voter that leaves: {describe(after)}")
        if request.forced:
            self._demoted.update(process.oracle.nodes[node_id] for node_id in named)
            self._world.counts["votes given up"] += 1
            if not all(LEARNER in after.members[node_id].attributes for node_id in named):
                broken("graceful shutdown", f"{min(named)} gives up its vote, and any leader may give it back")
        elif after.voters != before.voters:
            self._check_quorum(process, leader, after, hung_s=3 * leader.driver.settings.election_timeout_s)

    def _check_quorum(self, process: Process, leader: Node, after: Membership, *, hung_s: float) -> None:
        """Majorities of the old and of the new voters must work: they answer, and their disks do not hang."""

        def works(node_id: str) -> bool:
            node = process.oracle.nodes.get(node_id)
            hangs = node is not None and node.volume is not None and node.volume.hung_s(self._world.now) > hung_s
            return not hangs and _silent_s(leader, node_id) <= leader.driver.settings.election_timeout_s + 1e-6

        for voters in (leader.raft.membership.voters, after.voters):
            if 2 * len(working := sorted(filter(works, voters))) <= len(voters):
                broken("changes keep the quorum", f"{leader.node_id} proposes {describe(after)}; only {working} work")

    def _check_promotions(self, process: Process, leader: Node, promoted: frozenset[str]) -> None:
        term, commits = self._commits.get(leader, (0, collections.deque()))
        for node_id in sorted(promoted):
            self._world.counts["learners promoted"] += 1
            marked = LEARNER in leader.raft.membership.members[node_id].attributes
            if marked or "." in node_id or process.oracle.nodes.get(node_id) in self._demoted:
                broken("voters are chosen well", f"{node_id} is promoted, but is a permanent learner or shutting down")
            lags = term == leader.raft.term and leader.raft.tracker.progress[node_id].match < commits[0]
            if lags or _silent_s(leader, node_id) > leader.driver.settings.election_timeout_s + 1e-6:
                broken("voters are chosen well", f"{node_id} is promoted, but is silent or lags behind")

    def _moves(self, process: Process, leader: Node, successor: Node) -> None:
        """A busy leader moves leadership to an idle voter, and does not insist if that fails."""
        raft, now = leader.raft, self._world.now
        term, at = self._moved.get(leader, (0, 0.0))
        self._moved[leader] = raft.term, now
        if not process.busy or (isinstance(successor.run, Process) and successor.run.busy and not successor.run.over):
            broken("leadership moves for a reason", f"{raft.id} transfers it to {raft.transferee}, which is as busy")
        if (
            term == raft.term
            and now < at + 10 * leader.driver.settings.election_timeout_s
            and not self._options.clock_jumps
        ):
            broken("leadership moves for a reason", f"{raft.id} blocks writes again for a transfer that has failed")
