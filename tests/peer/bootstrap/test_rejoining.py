"""The rules that decide whether a peer stays in its cluster, rejoins or stops, checked in every situation."""

import dataclasses
import itertools

import pytest

from replikv import RemovedError, UpgradeRequiredError, WrongClusterError
from replikv.peer.bootstrap import rejoining
from replikv.peer.bootstrap.rejoining import Decision, Rejoin, Situation
from replikv.peer.membership.voters import MemberState, plan_removals
from replikv.transport.refusals import Refusal, Refused, Removal

FACTS = [field.name for field in dataclasses.fields(Situation)]
SITUATIONS = [
    Situation(**dict(zip(FACTS, values, strict=True))) for values in itertools.product((False, True), repeat=len(FACTS))
]
SILENT = "removed as silent"
REASONS = {code: Refusal(code, "") for code in Refused} | {SILENT: Refusal(Refused.REMOVED, "", Removal.SILENT)}

REFUSALS = [
    # (reason or any, facts that hold or with "-" do not, outcome); the first row that fits counts.
    (None, "-recognized -unused -leaderless", "stays"),
    (None, "-recognized -unused has_origin", "stays"),
    *((reason, "unbound -leaderless", "stays") for reason in (SILENT, Refused.REMOVED, Refused.INCARNATION)),
    (SILENT, "", "joins"),
    *((reason, "unbound addressed -volatile", "joins") for reason in (Refused.REMOVED, Refused.INCARNATION)),
    *((reason, "unbound addressed replaces", "joins") for reason in (Refused.REMOVED, Refused.INCARNATION)),
    (Refused.REMOVED, "silent", "joins"),
    (Refused.REMOVED, "-addressed", RemovedError),
    (Refused.REMOVED, "volatile -replaces", RemovedError),
    (Refused.REMOVED, "removed_before", "joins"),
    (Refused.REMOVED, "unused", "joins"),
    (Refused.REMOVED, "replaces -has_known_leader", "joins"),
    (Refused.REMOVED, "", RemovedError),
    (Refused.MACHINE, "", UpgradeRequiredError),
    (Refused.INCARNATION, "volatile", "joins"),
    (Refused.INCARNATION, "unused replaces", "joins"),
    (Refused.INCARNATION, "unused removed_before", "joins"),
    (Refused.INCARNATION, "recognized -unused", "heals"),
    (Refused.INCARNATION, "no_writes replaces", "joins"),
    (Refused.INCARNATION, "removed_before addressed -has_known_leader", "joins"),
    (Refused.INCARNATION, "-bound -leaderless", "stays"),
    (Refused.INCARNATION, "", WrongClusterError),
    (None, "", "stays"),
]


def outcome(decision: Decision) -> object:
    if isinstance(decision, Rejoin):
        return "heals" if decision.outdated else "joins"
    return "stays" if decision is None else type(decision)


@pytest.mark.portable
@pytest.mark.parametrize("offset", range(7))  # an odd stride, so that every fact varies within each slice
def test_each_refusal_has_the_outcome_in_the_table(offset: int) -> None:
    """Every row of the table must also match at least one situation."""
    used, conditions = set(), [(row, set(row[1].split())) for row in REFUSALS]
    for situation, recognized, bound in itertools.product(SITUATIONS[offset::7], (False, True), (False, True)):
        facts = {fact if getattr(situation, fact) else f"-{fact}" for fact in FACTS}
        facts |= {"recognized" if recognized else "-recognized", "bound" if bound else "-bound"}
        rows = [row for row, required in conditions if required <= facts]
        for reason, refusal in REASONS.items():
            row = next(row for row in rows if row[0] in (None, reason))
            used.add(row)
            decision = rejoining.decide_on_refusal(situation, refusal, reason, recognized=recognized, bound=bound)
            assert row[2] == outcome(decision), facts
    assert set(REFUSALS) == used


def test_an_unrecognized_peer_cannot_make_a_member_with_a_leader_rejoin_or_stop() -> None:
    """The member ignores its refusals, does not dial it back, and stays even if a configured address leads to it."""
    for situation in SITUATIONS:
        if situation.unused or situation.bootstrapping or situation.leaderless or situation.alone:
            continue
        for reason, refusal in REASONS.items():
            assert rejoining.decide_on_refusal(situation, refusal, reason, recognized=False, bound=True) is None
        assert not rejoining.should_dial_back(situation, recognized=False)
        assert None is rejoining.decide_on_existing_cluster(situation, "x")
        assert None is rejoining.decide_on_other_cluster(situation, "x")


def test_only_a_bootstrapping_peer_switches_to_a_cluster_at_a_configured_address() -> None:
    """An empty peer with ``join=`` never dials back an unrecognized caller."""
    for situation in SITUATIONS:
        assert (situation.bootstrapping and situation.may_join) == bool(
            rejoining.decide_on_existing_cluster(situation, "x")
        )
        if situation.unused and situation.replaces:
            assert not rejoining.should_dial_back(situation, recognized=False)


def test_automatic_removal_of_unreachable_voters_never_loses_the_quorum() -> None:
    """Covers every mix of up to five live, silent and lost voters, both durable and in-memory."""
    kinds = list(itertools.product((0.0, 5.0, 100.0), (False, True)))
    for count in range(1, 6):
        for chosen in itertools.combinations_with_replacement(kinds, count):
            voters = [
                MemberState(node_id=str(number), voter=True, silent_s=silent_s, volatile=volatile, gone=silent_s > 50)
                for number, (silent_s, volatile) in enumerate(chosen)
            ]
            majority = 2 * sum(voter.silent_s == 0 for voter in voters) > count
            allowed = {voter.node_id for voter in voters if majority and voter.gone and (voter.volatile or count > 3)}
            removed = {change.node_id for change in plan_removals(voters, alive_within_s=1.0)}
            assert removed <= allowed
            assert min(1, len(allowed)) == len(removed)


def test_a_peer_removed_for_an_unknown_reason_may_rejoin_at_startup() -> None:
    """It rejoins if it has configured addresses, and either unreachable members are removed automatically or it may
    replace itself. Otherwise, the removal is treated like one that an operator requested.
    """
    for each in SITUATIONS:
        joins = (each.expires or each.replaces) and each.may_join and not (each.has_known_leader and each.has_caught_up)
        expected = "joins" if joins else outcome(rejoining.decide_on_removal(each, Removal.REQUESTED, ""))
        assert expected == outcome(rejoining.decide_on_removal(each, Removal.FORGOTTEN, ""))


@pytest.mark.parametrize(
    ("facts", "recognized", "dials_back"),
    [
        pytest.param("has_origin", True, True, id="a member of this cluster"),
        pytest.param("has_origin leaderless", False, False, id="a peer with another origin"),
        pytest.param("leaderless", False, True, id="a stranger, if this cluster has no origin and no leader"),
        pytest.param("", False, False, id="a stranger, while there is a leader"),
        pytest.param("unused", True, False, id="an empty peer tries its own addresses first"),
        pytest.param("unused leaderless", False, True, id="and then the caller"),
        pytest.param("unused leaderless replaces", True, False, id="but not with join="),
    ],
)
def test_dialing_back_after_a_refusal_depends_on_the_caller_and_the_peers_state(facts, recognized, dials_back):
    situation = Situation(**dict.fromkeys(facts.split(), True))

    assert dials_back == rejoining.should_dial_back(situation, recognized=recognized)


@pytest.mark.parametrize(
    ("facts", "expected"), [("", "stays"), ("alone", WrongClusterError), ("leaderless", WrongClusterError)]
)
def test_a_peer_whose_join_addresses_lead_elsewhere_stays_only_in_a_working_cluster(facts, expected):
    situation = Situation(**dict.fromkeys(facts.split(), True))

    assert expected == outcome(rejoining.decide_on_other_cluster(situation, "x"))
