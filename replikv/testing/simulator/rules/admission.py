"""Checks for cluster bootstrap, handshake (hello) messages, and which senders a peer accepts frames from."""

import copy
import itertools
from collections.abc import Sequence

from replikv.peer.bootstrap.expect import ExpectBootstrap, dns_staleness_max_s
from replikv.peer.bootstrap.joining import Joiner
from replikv.peer.driver import Driver
from replikv.peer.membership.description import Description
from replikv.peer.network.connections import Connections
from replikv.peer.runtime import Runtime
from replikv.raft.membership import ChangeKind, Membership
from replikv.raft.messages import RequestVote
from replikv.testing.simulator.admission_probes import changes_after, foreign_hello
from replikv.testing.simulator.oracle import ObservedNode
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.rules.hooks import Checks, host_of, node_of
from replikv.testing.simulator.world import violated
from replikv.transport.base import Hello

__all__ = ["AdmissionChecks"]


class AdmissionChecks(Checks):
    """The bootstrap and admission checks for one simulation run."""

    def install(self) -> None:
        """See :meth:`Checks.install`."""
        # Holds one dict per process that is running peer discovery. The dict maps each address to the start time of the
        # last discovery round in which that address responded.
        self._last_replies: dict[ExpectBootstrap, dict[str, float]] = {}
        self._round_began: dict[ExpectBootstrap, float] = {}
        self._before(ExpectBootstrap, "_call_all", self._record_round_start)
        self._after(ExpectBootstrap, "_try_bootstrap", self._check_discovery)
        self._after(Runtime, "try_bootstrap", self._check_bootstrap)
        self._after(Runtime, "record_hello", self._check_empty_member)
        self._after(Connections, "hello", self._check_hello)
        self._after(Connections, "admit", self._check_admission)
        self._before(Driver, "receive", self._check_frame)
        self._before(Joiner, "_choose", self._check_join)

    def _record_round_start(self, _: Process, bootstrap: ExpectBootstrap, __: Sequence[str]) -> None:
        self._round_began[bootstrap] = self._world.now

    def _check_discovery(
        self,
        process: Process,
        bootstrap: ExpectBootstrap,
        hellos: Sequence[Hello],
        silent: Sequence[str],
        result: object,
    ) -> None:
        """Check that with ``expect=``, only the process with the lowest node id bootstraps the cluster.

        It must first wait until all listed processes have responded and report the same set of discovered peers.
        """
        own = bootstrap.hello()
        others = {hello.incarnation: hello for hello in hellos if hello.incarnation != own.incarnation}.values()
        agreed = all(Description.of_hello(hello).view == Description.of_hello(own).view for hello in others)
        first = all(own.node_id < hello.node_id for hello in others)
        enough = len(others) + 1 >= self._options.peers
        self._world.counts["bootstraps delayed by differing peer lists"] += first and enough and not (agreed or silent)
        self._world.counts["bootstraps delayed by an unresponsive address"] += first and enough and bool(silent)
        called = self._last_replies.setdefault(bootstrap, {})
        recent = {address for address, at in called.items() if self._world.now < at + self._options.name_age_s}
        called |= {hello.address: self._round_began[bootstrap] for hello in hellos}
        if not (silent or self._options.clock_jumps) and (dropped := recent - {hello.address for hello in hellos}):
            violated(
                "agreed bootstrap",
                f"{process.name} dropped {min(dropped)} from its discovered peers because of a stale DNS response",
            )
        if isinstance(result, Membership) and len(result.voters) != min(
            self._options.peers, self._options.voters_max, 5
        ):
            violated(
                "agreed bootstrap",
                f"{process.name} bootstrapped with the wrong number of voters: {sorted(result.voters)}",
            )
        resolved = host_of(process).site.resolved.get(process, ())
        answered = {own.address, *(hello.address for hello in others)}.issuperset(resolved)
        if result is not None and not (agreed and first and enough and answered):
            violated(
                "agreed bootstrap",
                f"{process.name} bootstrapped too early: {agreed=}, {first=}, {enough=}, {answered=}",
            )

    def _check_bootstrap(self, process: Process, runtime: Runtime, **_: object) -> None:
        """Check that with ``members=``, the first election waits until all initial members have started.

        Once half of the bootstrap timeout has passed on the peer's own clock, a majority of them is enough.
        """
        bootstrap, first, oracle = runtime.bootstrap, host_of(process).site.initial_hosts, process.oracle
        if bootstrap is None or runtime.driver.bootstrapping or self._options.start == "expect":
            return
        if self._options.start == "both" and runtime._campaigns_first and runtime.identity.node_id != first[0].node_id:
            violated(
                "agreed bootstrap", f"{process.name} started the first election, but does not have the lowest node id"
            )
        if any(node.raft.term for node in oracle.nodes.values()) or oracle.lost:
            return
        started = sum(host.starts > 0 for host in first)
        is_late = process.current_time() >= bootstrap._since + runtime.settings.founding_timeout_s / 2
        may_guess = self._options.start == "members" and 2 * started > len(first) and is_late
        if self._options.start == "both" and self._world.now < host_of(process).site.network.dns_down_until:
            violated("agreed bootstrap", f"{process.name} bootstrapped without contacting the join= addresses")
        if started < len(first) and not may_guess:
            violated("agreed bootstrap", f"{process.name} bootstrapped with only {started} of {len(first)} members")

    def _check_empty_member(self, process: Process, runtime: Runtime, *_: object, **__: object) -> None:
        """Check that with ``join=``, a member that has lost its data would ignore all vote requests.

        This must hold regardless of which peers it has completed a handshake with.
        """
        node, bootstrap = node_of(runtime.driver), runtime.bootstrap
        record = process.oracle.membership.members.get(node.node_id)
        if bootstrap is None or self._options.start != "both" or not (runtime.unused and record and record.bound_index):
            return
        # A dead process's join request can replace a member that has lost nothing. The others then ignore it.
        records = (each.members.get(node.node_id) for each in process.oracle.memberships.values())
        was_member = any(each is not None and each.incarnation == node.incarnation for each in records)
        is_intact = process.oracle.is_member(node) or (was_member and node.incarnation not in process.oracle.lost)
        if not is_intact and host_of(process).start_mode == "usual":
            for sender, term in itertools.product(sorted(runtime.admission.membership.voters), (1, 2)):
                request = RequestVote(to=node.node_id, sender=sender, term=term, last_index=0, last_term=0)
                request.pre_vote = term > 1 or sender != host_of(process).site.initial_hosts[0].node_id
                invited = bootstrap._invited or not runtime.driver.bootstrapping
                if not invited and copy.copy(bootstrap).accepts(request, runtime.address_book.connected):
                    violated("lost disks do not vote", f"{process.name} has lost its data, but would answer {request}")

    def _check_hello(self, process: Process, connections: Connections, result: Hello) -> None:
        """Check that a peer's hello (handshake) message is accurate, since voting, repair and recovery depend on it."""
        node, said = node_of(connections._runtime().driver), Description.of_hello(result)
        log, membership = node.raft.log, node.driver.admission.membership
        settings, leaderless_s = node.driver.settings, process.oracle.leaderless_s(node)
        stranded_s = (dns_staleness_max_s(settings) - settings.election_timeout_s) / (1 + self._options.drift)
        wrong = {
            "is_empty": said.is_empty != (node.raft.term == log.last_index() == 0),
            "partner": said.partner and (membership.joint or not self._is_one_of_two(node, said.partner)),
            "last_commit": said.last_commit and said.last_commit.log_index > log.committed,
            "stranded": said.stranded and leaderless_s < stranded_s and not self._options.clock_jumps,
        }
        record = membership.members.get(node.node_id)
        if record and record.incarnation == node.incarnation and result.bound_index != record.bound_index:
            violated(
                "accurate handshakes",
                f"{process.name} sent a hello with an incorrect bound_index: {result.bound_index}",
            )
        if fields := [name for name in wrong if wrong[name]]:
            violated(
                "accurate handshakes",
                f"{process.name} sent a hello with the incorrect field {fields[0]}={getattr(said, fields[0])!r}",
            )

    @staticmethod
    def _is_one_of_two(node: ObservedNode, partner: str) -> bool:
        """Return whether ``node`` and ``partner`` are the only voters, and the node's log has no pending promotion."""
        membership, changes = node.driver.admission.membership, changes_after(node.image, node.driver.applier.index)
        voters = {membership.members[node_id].incarnation for node_id in membership.voters - {node.node_id}}
        promotes = any(one.kind is ChangeKind.ADD_VOTER for change in changes for one in change.changes)
        return node.node_id in membership.voters and voters == {partner} and not promotes

    def _check_admission(self, process: Process, connections: Connections, hello: Hello, result: str | None) -> None:
        admission = connections._runtime().admission
        record = admission.membership.members.get(hello.node_id)
        if result is not None:
            self._world.counts[f"refusals: {result.partition(':')[0]}"] += 1
        elif _is_replaced(hello, admission.membership):
            violated("lost disks do not vote", f"{process.name} admitted an earlier incarnation of {hello.node_id}")
        elif record is None and hello.bound_index <= admission.applied_index:
            violated("removed members stay out", f"{process.name} admitted {hello.node_id}, which is not a member")
        elif record is None:
            self._world.counts["members admitted before their addition was applied"] += 1
            if hello.node_id not in connections._runtime().address_book.dialed:
                violated(
                    "members find each other", f"{process.name} is not dialing {hello.node_id}, which may be its leader"
                )

    def _check_frame(self, process: Process, driver: Driver, sender: str, _: bytes) -> None:
        """Check that a peer never accepts a frame from another cluster.

        Each cluster has an identifier, called its origin, that distinguishes it from other clusters. A new peer adopts
        the origin of the first peer that sends it a frame.
        """
        admission = driver.admission
        if (hello := admission.hello_of(sender)) is None:
            return
        if admission.description_of(sender).origin not in (None, "", admission.origin):
            violated(
                "cluster isolation", f"{process.name} accepted a frame from {sender}, which has a different origin"
            )
        if _is_replaced(hello, admission.membership):
            violated(
                "lost disks do not vote", f"{process.name} accepted a frame from an earlier incarnation of {sender}"
            )

    def _check_join(self, process: Process, joiner: Joiner, *_: object) -> None:
        node = process.nodes.get(joiner._node_id)
        if node is None or not node.driver.admission.origin:
            return
        if joiner._other_cluster(foreign_hello(node.driver.admission, "x", "x")) is None:
            violated("cluster isolation", f"{node.node_id} would rejoin a cluster with a different origin")


def _is_replaced(hello: Hello, membership: Membership) -> bool:
    record = membership.members.get(hello.node_id)
    return bool(
        record and record.incarnation not in ("", hello.incarnation) and hello.bound_index <= record.bound_index
    )
