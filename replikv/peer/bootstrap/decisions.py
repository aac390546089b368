"""Applies the rules in ``rejoining.py`` to the events of a peer's runtime, and stores the resulting decision."""

import math
import random
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

import trio

from replikv.errors import ReplikvError
from replikv.peer.bootstrap import rejoining
from replikv.peer.bootstrap.cloned_directory import watch_for_original
from replikv.peer.bootstrap.discovery import Discovery
from replikv.peer.bootstrap.rejoining import Decision, Rejoin, Situation
from replikv.peer.bootstrap.static import StaticBootstrap
from replikv.peer.config import PeerConfig
from replikv.peer.membership.admission import name_mismatch_reason
from replikv.peer.membership.description import Description
from replikv.peer.membership.voters import removal_after_s
from replikv.peer.monitoring.doctor import stale_list_finding
from replikv.process.logs import get_logger
from replikv.raft.entries import NO_NODE
from replikv.raft.messages import Message
from replikv.transport.base import Hello, Transport
from replikv.transport.refusals import Refusal, Refused, Removal

if TYPE_CHECKING:
    from replikv.peer.runtime import Runtime

__all__ = ["Decisions"]

LEADERLESS_TIMEOUTS: Final = 2.5
"""The number of election timeouts after which a peer counts as leaderless. An election starts within two timeouts."""


class Decisions:
    """Decides when a runtime must stop, and whether the peer then rejoins or fails."""

    def __init__(
        self, runtime: Runtime, config: PeerConfig, transport: Transport, randomness: random.Random, *, joins: bool
    ) -> None:
        """``joins`` means that the peer started with existing data and is configured only to join a cluster."""
        self._runtime = runtime
        self._config = config
        self._joins = joins
        self._transport = transport
        self._random = randomness
        self._node_id = runtime.identity.node_id
        self._removed_before = runtime.storage.abandoned
        # The time at which this peer's incarnation first appeared in the applied membership. This is minus infinity if
        # it was already there at startup.
        self._bound_at: float | None = None
        self._has_caught_up = False
        self.decision: Decision = None
        self._decided = trio.Event()
        self._log = get_logger("peer", node=self._node_id)
        if runtime.storage.outdated:
            self._decide(rejoining.decide_on_rollback("an earlier run detected the rollback", one_of_two=False))

    async def wait(self) -> Rejoin:
        """Wait until the peer must rejoin. If it must stop instead, raise the error that stops it."""
        self.record_binding()
        await self._decided.wait()
        if isinstance(self.decision, Rejoin):
            return self.decision
        assert self.decision is not None
        raise self.decision

    def _record(self, decision: Rejoin | ReplikvError) -> None:
        """Record the decision, unless one has already been made."""
        if self.decision is None:
            self.decision = decision
            self._runtime.driver.outdated = isinstance(decision, Rejoin) and decision.outdated

    def _decide(self, decision: Decision) -> None:
        """Stop the runtime if there is a decision. The first one counts."""
        if decision is not None:
            self._record(decision)
            self._decided.set()

    # -- observed state ------------------------------------------------------------------------------------------------

    def record_binding(self) -> None:
        """Note when the membership first records this peer's incarnation. Called once per heartbeat interval."""
        runtime = self._runtime
        record = None if self._bound_at is not None else runtime.admission.membership.members.get(self._node_id)
        if record is not None and record.incarnation == runtime.identity.incarnation:
            self._bound_at = trio.current_time() if runtime.bootstrap else -math.inf

    def _situation(self, *, cause_forgotten: bool = False) -> Situation:
        """Collect the inputs to the rules in ``rejoining.py``.

        ``cause_forgotten`` means that the cluster no longer knows why it removed this peer. Only the local clock can
        then show whether the peer was removed for being unreachable.
        """
        runtime, settings = self._runtime, self._runtime.settings
        contact, kind = runtime.driver.leader_contact, runtime.admission.own_kind
        election_s = LEADERLESS_TIMEOUTS * settings.election_timeout_s
        silent_s = contact.leaderless_across_pause_s(confirm_s=election_s) if cause_forgotten else contact.leaderless_s
        # If the previous worker was interrupted while rejoining, this run has to finish that, as after a restart.
        continues = self._config.taken_over and not self._removed_before
        log = runtime.driver.node.raft.log
        return Situation(
            volatile=kind.is_volatile,
            addressed=bool(self._config.addresses),
            replaces=self._config.may_replace,
            expires=settings.member_remove_after_s is not None,
            removed_before=self._removed_before,
            unused=runtime.unused,
            # A restore puts its data in a snapshot that precedes the incarnations.
            no_writes=not log.last_index() or (not log.snapshot().index and runtime.admission.precedes_writes()),
            has_origin=bool(runtime.admission.origin),
            alone=runtime.admission.membership.ids == {self._node_id},
            bootstrapping=runtime.driver.bootstrapping,
            has_known_leader=contact.has_known_leader or continues,
            has_caught_up=self._has_caught_up,
            unbound=contact.has_known_leader and self._bound_at is None,
            leaderless=contact.leaderless_s >= election_s,
            silent=runtime.admission.removed_for_silence(self._node_id)
            or silent_s + election_s >= removal_after_s(settings, kind),
        )

    # -- events --------------------------------------------------------------------------------------------------------

    def refused(self, node_id: str, refusal: Refusal) -> None:
        """Handle a refusal on an outgoing connection."""
        runtime = self._runtime
        if refusal.code is Refused.REJOINING:
            self._log.info("refused", peer=node_id, reason=str(refusal))
            return
        other_data = refusal.code is Refused.INCARNATION
        log = self._log.info if other_data and self._config.may_replace and runtime.unused else self._log.warning
        log("refused", peer=node_id, reason=str(refusal))
        runtime.refusals[node_id] = refusal
        # A late refusal may refer to this peer's previous incarnation.
        if not runtime.running or (other_data and not refusal.is_about(runtime.identity.incarnation)):
            return
        # A late refusal may also refer to a hello sent before the membership recorded this peer's incarnation. Ignoring
        # it is safe, because a valid refusal is repeated on the next dial.
        self.record_binding()
        late = self._bound_at is not None and trio.current_time() < self._bound_at + runtime.settings.connect_timeout_s
        if late and refusal.code in (Refused.INCARNATION, Refused.REMOVED):
            return
        # The hello is already known, because a dialing peer admits the remote peer before that peer can refuse it.
        hello = runtime.admission.hello_of(node_id)
        recognized = hello is not None and runtime.admission.recognizes(hello)
        message = f"{node_id} refused {self._node_id}: {refusal}"
        situation = self._situation(cause_forgotten=refusal.removal is Removal.FORGOTTEN)
        bound = hello is None or bool(hello.bound_index)
        self._decide(rejoining.decide_on_refusal(situation, refusal, message, recognized=recognized, bound=bound))

    def turned_away(self, hello: Hello, refusal: Refusal) -> None:
        """Handle a refusal on an incoming connection."""
        runtime, admission = self._runtime, self._runtime.admission
        if (
            refusal.code in (Refused.INCARNATION, Refused.REMOVED)
            and runtime.running
            and admission.other_cluster(hello) is None
            and rejoining.should_dial_back(self._situation(), recognized=admission.recognizes(hello))
        ):
            runtime.address_book.dial_discovered(hello)

    async def removed(self, release_leases: Callable[[], Awaitable[None]]) -> None:
        """Decide what to do after this peer has applied its own removal. A peer that rejoins keeps its leases."""
        message = f"{self._node_id} was removed from the cluster: to add it again, start it with join= or members="
        # Record the decision first, because a peer cannot rejoin once it has begun to release its leases.
        self._record(rejoining.decide_on_removal(self._situation(), Removal.REQUESTED, message))
        if isinstance(self.decision, ReplikvError):
            await release_leases()
        self._decide(self.decision)

    def on_disk_rollback(self, message: Message, evidence: str) -> None:
        """Handle a message proving that this peer has lost entries. Called during a driver iteration."""
        runtime = self._runtime
        one_of_two = runtime.admission.description_of(message.sender).partner == runtime.identity.incarnation
        self._log.warning("disk went back in time", reason=evidence)
        self._decide(rejoining.decide_on_rollback(evidence, one_of_two=one_of_two))
        # A peer that stays moves to a later term, in which no leader relies on its earlier acknowledgements. One that
        # rejoins must not: if it crashed before recording the rollback, that term would depose the only witness. It
        # still takes the sender's term, because a peer at term 0 would count as one that has never been used.
        runtime.driver.node.raft.become_follower(message.term + (0 if runtime.driver.outdated else 1), NO_NODE)

    def caught_up(self) -> None:
        """Record that this peer has caught up, and warn once if ``members=`` lists nodes that are not members."""
        is_first, self._has_caught_up = not self._has_caught_up, True
        if is_first and (unknown := self.listed_non_members()):
            self._log.warning("listed peer is no member", reason=stale_list_finding(unknown))

    def listed_non_members(self) -> frozenset[str]:
        """Return the nodes in ``members=`` that are not members, or none until this peer has caught up."""
        listed = self._config.listed if self._has_caught_up else ()
        return frozenset(listed) - self._runtime.admission.membership.ids

    # -- active checks -------------------------------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    async def run_discovery(self) -> None:
        """Probe the configured addresses as needed until cancelled. Raise WrongClusterError on a cloned directory."""
        runtime = self._runtime
        discovery = Discovery(
            self._transport,
            runtime.settings,
            self._config.addresses,
            hello=runtime.admission.hello,
            wait_needed=runtime.wait_needs_discovery,
            on_hello=self._on_hello,
            randomness=self._random,
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(discovery.run)
            if runtime.bootstrap is not None and not runtime.bootstrap.join_checked:
                nursery.start_soon(self._check_for_existing_cluster, discovery, runtime.bootstrap)
            if self._joins:
                nursery.start_soon(self._check_join_target, discovery)
            await watch_for_original(
                self._transport,
                runtime.settings,
                runtime.identity,
                runtime.admission,
                lambda: runtime.driver.membership_changed,
            )

    def _on_hello(self, address: str, hello: Hello) -> None:
        runtime, name = self._runtime, self._runtime.settings.cluster_name
        if hello.node_id == self._node_id or runtime.admission.certificate_refusal(hello):
            return
        if runtime.admission.other_cluster(hello) is None:
            runtime.record_hello(hello)
            runtime.address_book.dial_discovered(hello)
        elif self._is_running_cluster(hello):
            self._decide(rejoining.decide_on_existing_cluster(self._situation(), f"{hello.node_id} at {address}"))
        elif runtime.driver.bootstrapping and (theirs := Description.of_hello(hello).cluster_name or "") != name:
            self._log.warning(
                "another cluster answers", reason=f"{address}: {name_mismatch_reason(self._node_id, name, theirs)}"
            )

    def _is_running_cluster(self, hello: Hello) -> bool:
        return rejoining.is_running_cluster(hello, self._node_id, self._runtime.settings.cluster_name)

    @trio.lowlevel.enable_ki_protection
    async def _check_for_existing_cluster(self, discovery: Discovery, bootstrap: StaticBootstrap) -> None:
        """Check for an existing cluster, which may no longer include any of its initial members."""
        runtime = self._runtime
        await bootstrap.complete.wait()
        while True:
            hellos = await discovery.probe(runtime.identity.address)
            bootstrap.can_resolve = hellos is not None
            if hellos is not None and not any(map(self._is_running_cluster, hellos)):
                break
            await trio.sleep(runtime.settings.election_timeout_s)  # if a cluster answered, this peer is about to rejoin
        bootstrap.join_checked = True
        runtime.try_bootstrap()

    @trio.lowlevel.enable_ki_protection
    async def _check_join_target(self, discovery: Discovery) -> None:
        """Check once whether ``join=`` points to the cluster that this peer's data belongs to."""
        runtime = self._runtime
        answers = await discovery.probe(runtime.identity.address) or ()
        hellos = [hello for hello in answers if hello.cluster_id and hello.incarnation != runtime.identity.incarnation]
        reasons = [runtime.admission.other_cluster(hello) for hello in hellos]
        if not reasons or not all(reasons):
            return
        message = (
            f"{hellos[0].address} refused {self._node_id}: it belongs to cluster {runtime.identity.cluster_id}, but"
            f" join= leads to another cluster; check join= and data_dir ({reasons[0]})"
        )
        self._log.warning("another cluster answers", reason=message)
        while True:
            self._decide(rejoining.decide_on_other_cluster(self._situation(), message))
            if self.decision is not None or runtime.driver.leader_contact.has_known_leader:
                return
            await trio.sleep(runtime.settings.heartbeat_interval_s)
