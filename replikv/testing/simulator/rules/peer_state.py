"""Checks for a peer's view of the cluster and for the decisions that the peer would make.

The checks run periodically, and whenever the membership changes.

Most of these decisions matter only at rare moments, such as a shutdown in the middle of a membership change. They have
no side effects, so they can also be checked at any other time.
"""

import math

from replikv.peer.bootstrap.expect import dns_staleness_max_s
from replikv.peer.membership import demotion, readiness
from replikv.peer.membership.description import Description
from replikv.peer.membership.restoring import restorer
from replikv.peer.runtime import Runtime
from replikv.raft import elections
from replikv.raft.membership import Membership
from replikv.raft.roles import Role
from replikv.testing.simulator.oracle import describe
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.rules.hooks import Checks, host_of, node_of
from replikv.testing.simulator.world import violated

__all__ = ["PeerStateChecks"]


class PeerStateChecks(Checks):
    """The peer state checks for one simulation run."""

    def install(self) -> None:
        """See :meth:`Checks.install`."""
        self._known: dict[Runtime, Membership] = {}
        self._after(Runtime, "_follow_membership", self._on_membership_change)
        self._after(Runtime, "_poll", self._on_tick)

    def _on_membership_change(self, process: Process, runtime: Runtime, membership: Membership, **_: object) -> None:
        admission, own = runtime.admission, runtime.identity.node_id
        if runtime not in self._known and own == host_of(process).node_id:
            self._check_start(process, runtime)
        before, self._known[runtime] = self._known.get(runtime, membership), membership
        for node_id in sorted(before.ids - membership.ids - {own}):
            if node_id in admission._claimed or admission.hello_of(node_id):
                violated(
                    "members are admitted",
                    f"{own} would not let the removed member {node_id} rejoin with a new incarnation",
                )
        self._check_dialing(runtime)
        self._check_records(runtime)
        if own in membership.ids:
            self._check_shutdown(runtime, membership)
            self._check_readiness(runtime, membership)
        recovers = self._options.pods and not host_of(process).site.durable and "expect" in process.arguments
        if recovers and "." not in own and admission.recovers_after_s() > dns_staleness_max_s(runtime.settings):
            violated(
                "holders stop in time",
                f"lease holders in {process.name} would still rely on their leases after a quorum recovery",
            )

    def _check_start(self, process: Process, runtime: Runtime) -> None:
        """Check that a peer's initial state matches the arguments it was started with."""
        given, options, raft = process.arguments, self._options, runtime.driver.node.raft
        situation, told, own = runtime.decisions._situation(), runtime.admission.describe(), runtime.identity
        both = "members" in given and "join" in given
        others = {*given.get("members", {}).values(), *given.get("join", ())} - {own.address}
        waits = runtime.unused and (both or "expect" in given or options.backup or raft.membership.ids != {own.node_id})
        wrong = {
            "replaces": situation.replaces != (both or "expect" in given),
            "addressed": situation.addressed != bool(others),
            "expires": situation.expires != (runtime.settings.member_remove_after_s is not None),
            "alone": situation.alone != (raft.membership.ids == {own.node_id}),
            "waiting for the others": waits and not (runtime.bootstrap and runtime.driver.bootstrapping),
            "asking join=": runtime.bootstrap and runtime.bootstrap.waits_for_all != both,
            "waiting for the backup": runtime.unused and runtime.awaits_restore != options.backup,
            "ephemeral": told.is_ephemeral != options.pods,
            "run": bool(told.run) != (options.pods and not options.in_memory),
            "backup": told.has_backup != options.backup,
        }
        if names := [name for name in wrong if wrong[name]]:
            violated(
                "accurate handshakes",
                f"{process.name} started with {dict(given)}, but has the wrong value for '{names[0]}'",
            )

    def _on_tick(self, process: Process, runtime: Runtime, **_: object) -> None:
        node = node_of(runtime.driver)
        bound = node.raft.role is not Role.LEADER and process.oracle.read_leases.binds(node.node_id)
        if bound and not elections.in_leader_lease(node.raft):
            violated(
                "no votes during a read lease",
                f"{node.node_id} would grant a vote right after answering a leader's heartbeat",
            )
        if runtime.driver.ticks % runtime.settings.election_ticks == 0 and not runtime.driver.outdated:
            self._check_dialing(runtime)
            self._check_situation(process, runtime)

    def _check_dialing(self, runtime: Runtime) -> None:
        """Check that a voter dials every member, and that a learner dials at least the voters.

        A learner that has been without a leader for a long time must dial every member too.
        """
        membership, own, raft = runtime.admission.membership, runtime.identity.node_id, runtime.driver.node.raft
        lost = raft.role is not Role.LEADER and raft.leader_contact_elapsed > 6 * runtime.settings.election_ticks
        needed = membership.ids if membership.is_voter(own) or lost else membership.voters | membership.outgoing
        if missing := needed - runtime.address_book.dialed - {own}:
            violated(
                "members find each other",
                f"{own} is not dialing {sorted(missing)} (membership: {describe(membership)})",
            )

    def _check_records(self, runtime: Runtime) -> None:
        """Check the updates that this peer would make to member records if it became the leader.

        A leader copies details from each member's hello (handshake) message into the member's record. This must not
        overwrite attributes that the cluster itself has set.
        """
        admission, change = runtime.admission, runtime.admission.unrecorded()
        for one in change.changes if change else ():
            record, hello = admission.membership.members[one.node_id], admission.hello_of(one.node_id)
            before = Description.of(record)
            after = before if one.attributes is None else Description.of_change(one)
            same_run = hello is not None and before.leaving_run == Description.of_hello(hello).run
            kept = ["recovery", "restore", "origin", "is_permanent_learner"]
            lost = [name for name in kept if getattr(before, name) and getattr(after, name) != getattr(before, name)]
            lost += ["leaving_run"] * (same_run and after.leaving_run != before.leaving_run)
            foreign = hello is not None and record.incarnation not in ("", hello.incarnation)
            if lost or foreign or (record.incarnation and one.incarnation):
                violated(
                    "accurate member records", f"{runtime.identity.node_id} would incorrectly apply {one} to {record}"
                )

    def _check_shutdown(self, runtime: Runtime, membership: Membership) -> None:
        """Check that a member would not shut down until it has been demoted to a permanent (non-promotable) learner.

        This applies only while the member is connected to all voters.
        """
        own = runtime.identity.node_id
        others = membership.voters - {own}
        if others and all(map(runtime.address_book.connected, others)) and not runtime.driver.bootstrapping:
            free = not membership.is_voter(own) and not Description.of(membership.members[own]).may_vote
            if demotion._needed(runtime) == free:
                violated(
                    "graceful shutdown",
                    f"{own} would incorrectly {'wait' if free else 'stop'} during a shutdown (membership:"
                    f" {describe(membership)})",
                )
        connected = filter(runtime.address_book.connected, sorted(membership.learners))
        candidates = list(filter(runtime.admission.is_promotable, connected))
        if membership.voters == {own} and candidates and not demotion._needed(runtime):
            violated("graceful shutdown", f"the only voter, {own}, would stop before one of {candidates} is promoted")

    def _check_readiness(self, runtime: Runtime, membership: Membership) -> None:
        """Check the behavior of ``wait_ready()`` when some voters are down.

        It must return only if the cluster accepts writes, and could lose one more voter and still have a quorum.
        """
        own, voters = runtime.identity.node_id, sorted(membership.voters)
        for down in range(len(voters)) if own in voters and not membership.joint else ():
            spare = not restorer(membership) and (not down or 2 * (len(voters) - down - 1) > len(voters))
            if bool(readiness.unready_reason(own, membership, voters[:down], runtime.settings)) == spare:
                violated(
                    "accurate readiness",
                    f"wait_ready() would misjudge readiness while {down} of {len(voters)} voters are down",
                )

    def _check_situation(self, process: Process, runtime: Runtime) -> None:
        """Check the inputs that a peer uses to decide whether to stay in the cluster, rejoin it or stop."""
        node, oracle, settings = node_of(runtime.driver), process.oracle, runtime.settings
        situation, timeout_s = runtime.decisions._situation(), settings.election_timeout_s
        running_s = self._world.now - node.began_at
        leaderless_s = min(running_s, oracle.leaderless_s(node))
        unsettled_s = min(running_s, self._world.now - oracle.settled_at[node.incarnation])
        exact = not (self._options.drift or self._options.clock_jumps or process.stalled_until)
        durable = node.volume is not None and not host_of(process).ephemeral
        removal_s = (settings.member_remove_after_s if durable else settings.memory_member_remove_after_s) or math.inf
        wrong = {
            "unused": situation.unused != (node.raft.term == node.raft.log.last_index() == 0),
            "has_origin": situation.has_origin != bool(runtime.admission.origin),
            "unbound": situation.unbound
            and any(record.incarnation == node.incarnation for record in runtime.admission.membership.members.values()),
            "volatile": situation.volatile != (node.volume is None),
            "has_known_leader": situation.has_known_leader < (oracle.leaderless_s(node) < running_s),
            "leaderless": exact
            and (unsettled_s < 2 * timeout_s if situation.leaderless else leaderless_s > 4.5 * timeout_s),
            "silent": exact
            and (
                leaderless_s > max(removal_s, 5 * timeout_s) if not situation.silent else unsettled_s < removal_s - 3.0
            )
            and not runtime.admission.removed_for_silence(node.node_id),
        }
        if names := [name for name in wrong if wrong[name]]:
            violated(
                "membership stability",
                f"{node.node_id} has the wrong value for '{names[0]}' after {leaderless_s:.1f} s without a"
                f" leader: {situation}",
            )
