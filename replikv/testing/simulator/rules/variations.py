"""Checks for pure decision functions, using random variations of a running peer's state.

A simulation run reaches only a few of the input combinations that these functions distinguish, so each function is also
evaluated with some of its inputs changed. The checks encode the guarantees in docs/clustering.md.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Sequence

from replikv.peer.bootstrap import rejoining
from replikv.peer.bootstrap.disk_rollback import RollbackCheck
from replikv.peer.bootstrap.rejoining import Rejoin, Situation
from replikv.peer.bootstrap.static import StaticBootstrap
from replikv.peer.membership import voters
from replikv.peer.membership.admission import EMPTY
from replikv.peer.membership.voters import MemberState
from replikv.peer.runtime import Runtime
from replikv.raft.membership import ChangeKind
from replikv.raft.messages import AppendEntries, AppendEntriesResponse, Heartbeat, RequestVote
from replikv.raft.roles import Role
from replikv.testing.simulator.process import Process
from replikv.testing.simulator.rules.hooks import Checks
from replikv.testing.simulator.world import violated
from replikv.transport.base import Hello
from replikv.transport.refusals import FOR_SILENCE, FORGOTTEN, Refused

__all__ = ["VariationChecks"]


class VariationChecks(Checks):
    """Checks that evaluate a peer's decisions on randomly altered copies of its state, for one simulation run."""

    def install(self) -> None:
        """See :meth:`Checks.install`."""
        self._random = self._world.random("variations")
        self._after(Runtime, "_follow_membership", self._vary)

    def _vary(self, _: Process, runtime: Runtime, *__: object, **___: object) -> None:
        random, situation = self._random, runtime.decisions._situation()
        flipped = random.sample([field.name for field in dataclasses.fields(situation)], 5)
        self._check_rejoin_decisions(
            dataclasses.replace(situation, **{name: not getattr(situation, name) for name in flipped})
        )
        self._check_rollback(runtime)
        if runtime.driver.node.raft.role is Role.LEADER:
            states = [self._varied(state) for state in runtime.driver.voter_manager.member_states()]
            self._check_voter_changes(states, runtime.settings.voters_max)
            self._check_removals(states)
        elif len(runtime.admission.membership.voters) >= 3:
            self._check_first_votes(runtime)

    def _check_rejoin_decisions(self, it: Situation) -> None:
        recognized, cause = self._random.random() < 0.7, self._random.choice(("", FOR_SILENCE, FORGOTTEN))
        may_join = it.addressed and (it.replaces or not it.volatile)
        asked_to = it.removed_before or it.unused
        while_down = not it.has_known_leader and (it.replaces or (it.expires and cause == FORGOTTEN))
        removed = "rejoins" if it.silent or cause == FOR_SILENCE or (may_join and (asked_to or while_down)) else "stops"
        if it.volatile or (it.unused and (it.replaces or it.removed_before)):
            replaced = "rejoins"
        elif recognized and not it.unused:
            replaced = "outdated"
        else:
            replaced = "rejoins" if it.removed_before and may_join and not it.has_known_leader else "stops"
        trusted = recognized or it.unused or (it.leaderless and not it.has_origin)
        if not trusted or (it.unbound and not it.leaderless):
            removed = replaced = "stays"
        elif it.unbound and may_join:
            removed = replaced = "rejoins"
        for word, expected in {
            Refused.REMOVED: removed,
            Refused.INCARNATION: replaced,
            Refused.CLUSTER: "stays",
        }.items():
            decision = rejoining.decide_on_refusal(it, word, cause, recognized=recognized)
            rejoins = isinstance(decision, Rejoin) and ("outdated" if decision.outdated else "rejoins")
            if (rejoins or ("stays" if decision is None else "stops")) != expected:
                violated(
                    "membership stability",
                    f"a peer in {it} would incorrectly decide {decision!r}"
                    f" when refused with {word} ({cause}; {recognized=})",
                )
        follows = (
            it.leaderless and not it.replaces if it.unused else recognized or (it.leaderless and not it.has_origin)
        )
        if (
            rejoining.should_dial_back(it, recognized=recognized) != follows
            or bool(rejoining.decide_on_existing_cluster(it, "")) != (it.bootstrapping and may_join)
            or bool(rejoining.decide_on_other_cluster(it, "")) != (it.alone or it.leaderless)
        ):
            violated("one cluster", f"a peer in {it} would mishandle a peer from another cluster ({recognized=})")

    def _check_rollback(self, runtime: Runtime) -> None:
        """Check that the peer would notice if it had lost an entry that it acknowledged.

        It must detect every message that reveals such a loss, with no false positives.
        """
        raft = runtime.driver.node.raft
        last, last_term = raft.log.last_entry_id()
        own, term, check = raft.id, raft.term, RollbackCheck(raft)

        def append(previous_term: int) -> AppendEntries:
            return AppendEntries(to=own, term=term, previous_index=last, previous_term=previous_term)

        answer = AppendEntriesResponse(to=own, sender=own, term=term, index=last + 1)
        messages = (
            (append(last_term + 1), False),
            (Heartbeat(to=own, term=term - 1, commit=last + 1), False),
            (Heartbeat(to=own, term=term, commit=last), False),
            (append(last_term), False),
            (append(last_term + 1), raft.log.committed < last),
            (Heartbeat(to=own, term=term + self._random.randrange(2), commit=last + 1), True),
            (answer, raft.role is Role.LEADER and own in raft.tracker.progress),
        )
        for message, is_evidence in messages:
            if (check.inspect(message) is not None) != is_evidence:
                violated(
                    "old disks do not vote",
                    f"{own}, whose log ends at index {last}, would misjudge whether {message} indicates a disk"
                    " rollback",
                )

    def _check_first_votes(self, runtime: Runtime) -> None:
        """Check how a peer that has no data and was started with ``join=`` votes and bootstraps.

        It must follow the rules described in ``bootstrap/static.py``.
        """
        random, own, membership = self._random, runtime.identity.node_id, runtime.admission.membership
        if own not in membership.voters:
            return
        bootstrap, others = StaticBootstrap(own, membership, 0.0, waits_for_all=True), sorted(membership.voters - {own})
        states = {name: random.choice(("empty", "empty", "unbound", "unbound", "bound", "silent")) for name in others}
        admitting = {name for name in others if states[name].endswith("bound") and random.random() < 0.7}
        for name, state in states.items():
            if state != "silent":
                attributes, index = {EMPTY: "yes"} if state == "empty" else {}, int(state == "bound")
                bootstrap.record_hello(
                    Hello(cluster_id="", node_id=name, incarnation="", bound_index=index, attributes=attributes)
                )
        empty, first = {name for name in others if states[name] == "empty"}, min(membership.voters)
        request = RequestVote(
            to=own, sender=random.choice(others), term=random.choice((1, 2)), last_index=0, last_term=0
        )
        request.pre_vote, asked = random.random() < 0.7, random.random() < 0.5
        bootstrap.join_checked |= asked
        invited = request.pre_vote and (request.sender, request.term) == (first, 1)
        vouched = any(states[name] == "bound" for name in admitting) or (admitting and empty | admitting == {*others})
        if bootstrap.accepts(request, admitting.__contains__) != bool(invited or vouched):
            violated(
                "lost disks do not vote",
                f"{own} would make the wrong decision on {request}: {states}, admitted by {admitting}",
            )
        if bootstrap.can_start != (asked and own == first and empty == {*others}):
            violated("agreed bootstrap", f"{own} would misjudge whether to bootstrap: {states}, {asked=}")

    # -- leader decisions (times are in election timeouts) -------------------------------------------------------------

    def _varied(self, state: MemberState) -> MemberState:
        random = self._random
        silent_s, ephemeral = random.choice((0, 0, 0, 0, 0, 0, 2, 4, 50)), random.random() < 0.5
        return dataclasses.replace(
            state,
            zone="",  # the spread over zones is checked on the real membership
            silent_s=silent_s,
            promotable=random.random() < 0.8,
            caught_up=random.random() < 0.8,
            ephemeral=ephemeral,
            volatile=ephemeral,
            gone=silent_s > 3,
        )

    def _check_voter_changes(self, states: Sequence[MemberState], most: int) -> None:
        changes = voters.plan_role_changes(
            states, voters_max=most, replace_after_s=30, alive_within_s=1, ephemeral_after_s=3
        )
        promoted = {one.node_id for one in changes if one.kind is ChangeKind.ADD_VOTER}
        demoted = {one.node_id for one in changes} - promoted
        before = {one.node_id for one in states if one.voter}
        alive = {one.node_id for one in states if not one.silent_s}
        able = {one.node_id for one in states if one.promotable and one.caught_up} & alive - before
        silent = {one.node_id for one in states if one.voter and one.silent_s > 3}
        pods = {one.node_id for one in states if one.ephemeral} & silent
        lost = pods | {one.node_id for one in states if one.voter and one.silent_s > 30}
        after, stayed = before - demoted | promoted, silent - demoted
        if not _is_majority(alive, before):
            right = not changes
        else:
            right = (
                promoted <= able
                and demoted <= silent
                and len(promoted) == min(len(able), len(lost) + max(0, most - len(before)))
                and len(lost & demoted) >= min(len(lost), len(promoted))
                and (len(after) >= len(before) or len(after) % 2 == 1 or bool(pods and len(after) >= 3))
                and len(after) >= min(len(before) - (len(before) % 2 == 0), 3)
                and not (stayed and able <= promoted and len(after) % 2 == 0)
                and not (stayed & pods and len(after) > 3)
            )
        if not right:
            violated(
                "voter selection",
                f"a leader would incorrectly promote {promoted} and demote {demoted}, given {states}",
            )
        wanted = {one.node_id for one in states if (self._random.random() < 0.75) == one.voter}
        working = {one.node_id for one in states if one.caught_up} & alive
        safe = _is_majority(working, before) and _is_majority(working, wanted) and wanted - before <= working
        if (voters.quorum_risk(states, wanted, alive_within_s=1) is None) != safe:
            violated(
                "changes keep the quorum",
                f"a leader would misjudge whether changing the voters to {wanted} is safe, given {states}",
            )

    def _check_removals(self, states: Sequence[MemberState]) -> None:
        removed = {one.node_id for one in voters.plan_removals(states, alive_within_s=1)}
        before = {one.node_id for one in states if one.voter}
        has_quorum = _is_majority({one.node_id for one in states if not one.silent_s}, before)
        gone = [one for one in states if one.gone and has_quorum]
        due = {one.node_id for one in gone if not one.voter or one.volatile or len(before) > 3}
        if not due - before <= removed <= due or len(removed & before) != min(1, len(due & before)):
            violated("removed for a reason", f"a leader would make the wrong removals ({removed}), given {states}")


def _is_majority(some: Collection[str], among: set[str]) -> bool:
    return 2 * len(among.intersection(some)) > len(among)
