"""The leader's lease server, driven step by step: the TTLs it grants, the requests it answers and the leases it
revokes.
"""

import sys
import time

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from replikv.machine import commands
from replikv.machine.cluster_settings import KNOWN_VERSION, Limits, Versions, encode_set_limits, encode_upgrade
from replikv.machine.envelope import CommandKind, Envelope, ResultStatus
from replikv.machine.replica import Replica
from replikv.machine.values import encode_value
from replikv.peer.leases.server import DEADLINES_PER_TICK, REQUESTS_MAX, REVOKES_PER_LEASE, LeaseServer
from replikv.peer.network.protocol import LeaseRequests

TICK_S = 0.1
STALL_S = 1.0
TTL_S = 5.0
VALUE = encode_value(1, 64)


class Leader:
    """A leader. The test decides when it is confirmed, and when its commands are applied."""

    def __init__(self, *, operations: int = 1024) -> None:
        self.now = 1000.0
        self.replica = Replica()
        self.cluster(encode_upgrade(Versions(KNOWN_VERSION, 0)))
        self.cluster(encode_set_limits(Limits(operations=operations)))
        self.lease_server = LeaseServer(self.replica, STALL_S, 0)
        self.may_revoke = True
        self.index = 0
        """What is committed."""
        self.applied = 0
        self.confirms = True
        """Whether a majority answers at once."""
        self.rounds: list[int] = []
        """Contexts that nobody has confirmed yet."""
        self.revocations_max = 1 << 20
        """What fits an entry."""
        self.log: list[int] = []
        """The leases whose end was proposed, and is not applied yet."""
        self.number = 0
        self.answers: dict[int, dict[int, tuple[int, int]]] = {}
        """number -> lease -> (time to live, time left)"""

    def cluster(self, payload: bytes) -> None:
        self.replica.apply(Envelope(CommandKind.CLUSTER, 0, 0, 0, payload).encode())

    def run(self, payload: bytes) -> bytes:
        self.index += 1
        self.applied = self.index
        return self.replica.apply(Envelope(CommandKind.MAP, 0, 0, 0, payload).encode())

    def grant(self, ttl_s: float = TTL_S, *, keys: int = 0) -> int:
        lease = commands.decode_grant_result(self.run(commands.encode_grant(int(ttl_s * 1000)))[1:])
        for number in range(keys):
            self.run(commands.encode_put(b"%d/%d" % (lease, number), VALUE, lease))
        return lease

    def choose(self, lease: int, ttl_s: float = TTL_S) -> None:
        assert commands.decode_grant_chosen_result(self.run(commands.encode_grant_chosen(lease, int(ttl_s * 1000)))[1:])

    def ask(self, *leases: int, renew: bool = True) -> int:
        """A question arrives. Returns its number."""
        self.number += 1
        self.lease_server.handle("a", LeaseRequests(self.number, tuple((lease, renew) for lease in leases)), self.now)
        self.turn()
        return self.number

    def turn(self) -> None:
        """The calls that the driver makes in each turn."""
        self.log += self.lease_server.take_revocations(self.revocations_max)
        context = self.lease_server.begin_round(self.now)
        if context is not None:
            self.rounds.append(context)
        if self.confirms:
            self.confirm()
        self.release()

    def confirm(self) -> None:
        for context in self.rounds:
            self.lease_server.confirm(context, self.index)
        self.rounds.clear()

    def release(self) -> None:
        for asker, answers in self.lease_server.release(self.applied, self.now):
            assert "a" == asker
            self.answers[answers.number] = {lease: (ttl_ms, left_ms) for lease, ttl_ms, left_ms in answers.items}

    def apply(self) -> None:
        """The proposed commands are committed and applied."""
        for lease in self.log:
            self.run(commands.encode_revoke(lease))
        self.log.clear()

    def tick(self, *, after_s: float = TICK_S) -> None:
        self.now += after_s
        self.lease_server.tick(self.now, may_revoke=self.may_revoke)
        self.turn()

    def pass_time(self, seconds: float) -> None:
        for _ in range(round(seconds / TICK_S)):
            self.tick()
            self.apply()

    def change(self) -> None:
        """The term changes, and this peer leads again."""
        self.lease_server.reset()
        self.rounds.clear()

    @property
    def leases(self) -> set[int]:
        return set(self.replica.map.leases.table)


# -- granted times -----------------------------------------------------------------------------------------------------


def test_an_unrenewed_lease_expires() -> None:
    """It expires within a few ticks of its deadline, never earlier, and its keys are deleted."""
    leader = Leader()
    lease = leader.grant(keys=3)
    leader.pass_time(TTL_S)
    assert {lease} == leader.leases
    leader.pass_time(0.5)
    assert set() == leader.leases
    assert 0 == len(leader.replica.keyspace)


def test_each_timely_renewal_extends_a_lease_by_its_full_ttl() -> None:
    leader = Leader()
    lease = leader.grant()
    for _ in range(20):
        leader.pass_time(TTL_S - 0.5)
        assert {lease: (5000, 5000)} == leader.answers[leader.ask(lease)]
    leader.pass_time(TTL_S + 0.5)
    assert set() == leader.leases


def test_reading_the_remaining_time_does_not_renew_a_lease() -> None:
    leader = Leader()
    lease = leader.grant()
    leader.tick()
    leader.pass_time(3.0)
    ttl_ms, left_ms = leader.answers[leader.ask(lease, renew=False)][lease]
    assert (5000, True) == (ttl_ms, 1998 <= left_ms <= 2002)
    leader.pass_time(2.5)
    assert set() == leader.leases


def test_a_new_leader_grants_the_full_ttl_to_a_lease_without_a_checkpoint() -> None:
    """A new leader does not know about earlier renewals. In etcd, the TTL was lost or reset to 0 (etcd#20273)."""
    leader = Leader()
    lease = leader.grant()
    for _ in range(5):
        leader.pass_time(TTL_S - 0.2)
        leader.change()
    leader.tick()
    assert {lease: (5000, 5000)} == leader.answers[leader.ask(lease, renew=False)]
    leader.pass_time(TTL_S - 0.2)
    assert {lease} == leader.leases
    leader.pass_time(1.0)
    assert set() == leader.leases


@pytest.mark.parametrize("gap_s", [STALL_S + 0.1, 3600.0])
def test_a_leader_stall_neither_consumes_nor_restarts_the_ttl(gap_s: float) -> None:
    """After its process was paused or its host was suspended, unread renewals may be waiting in its sockets. In etcd, a
    stalled leader revoked leases (etcd#12528, #15247).
    """
    leader = Leader()
    lease = leader.grant()
    leader.pass_time(TTL_S - 2.0)
    leader.tick(after_s=gap_s)
    leader.pass_time(1.8)
    assert {lease} == leader.leases
    leader.pass_time(1.0)
    assert set() == leader.leases


def test_leases_still_expire_if_the_leaders_ticks_are_slightly_late() -> None:
    """Ticks that are late by less than an election timeout must not keep a dead holder's lease alive forever."""
    leader = Leader()
    leader.grant()
    for _ in range(8):
        leader.tick(after_s=0.9)
        leader.apply()
    assert set() == leader.leases


def test_a_leader_without_a_quorum_revokes_no_leases() -> None:
    leader = Leader()
    lease = leader.grant()
    leader.confirms = False
    leader.pass_time(10 * TTL_S)
    assert ({lease}, []) == (leader.leases, leader.log)
    leader.confirms = True
    leader.turn()
    leader.pass_time(0.5)
    assert set() == leader.leases


def test_a_due_lease_can_be_renewed_until_the_leader_is_confirmed() -> None:
    """A lease is revoked only once a majority has confirmed the leader after the deadline."""
    leader = Leader()
    lease = leader.grant()
    leader.tick()
    leader.pass_time(TTL_S - 0.3)
    leader.confirms = False
    leader.pass_time(0.5)
    assert 1 == len(leader.rounds)
    leader.ask(lease)
    leader.confirms = True
    leader.turn()
    leader.pass_time(TTL_S - 0.5)
    assert {lease} == leader.leases


def test_a_lease_that_falls_due_during_a_confirmation_round_waits_for_the_next() -> None:
    """The responses in the current round may have been sent before the lease's deadline."""
    leader = Leader()
    lease = leader.grant()
    leader.tick()
    leader.pass_time(TTL_S - 0.3)
    leader.confirms = False
    asked = leader.ask(lease, renew=False)
    leader.pass_time(0.4)
    leader.confirm()
    leader.release()
    assert asked in leader.answers

    leader.tick()
    assert ([], 1) == (leader.log, len(leader.rounds))
    leader.confirm()
    leader.tick()
    assert [lease] == leader.log


def test_a_leader_revokes_no_leases_until_it_has_applied_an_entry_of_its_term() -> None:
    """Until then, its lease table may be stale."""
    leader = Leader()
    lease = leader.grant()
    leader.may_revoke = False
    leader.pass_time(3 * TTL_S)
    assert ({lease}, []) == (leader.leases, leader.log)
    leader.may_revoke = True
    leader.pass_time(0.5)
    assert set() == leader.leases


# -- answers -----------------------------------------------------------------------------------------------------------


def test_a_response_waits_for_a_confirmation_round_that_began_after_the_request() -> None:
    leader = Leader()
    lease = leader.grant()
    leader.confirms = False
    first = leader.ask(lease)
    second = leader.ask(lease)
    third = leader.ask(lease)  # waits: two rounds are under way
    assert 2 == len(leader.rounds)
    leader.lease_server.confirm(leader.rounds.pop(0), leader.index)
    leader.release()
    assert {first} == leader.answers.keys()
    leader.confirm()
    leader.release()
    assert {first, second} == leader.answers.keys()
    leader.turn()
    leader.confirm()
    leader.release()
    assert {first, second, third} == leader.answers.keys()


def test_requests_in_one_driver_iteration_share_a_confirmation_round() -> None:
    leader = Leader()
    leases = [leader.grant() for _ in range(50)]
    for number, lease in enumerate(leases):
        leader.lease_server.handle("a", LeaseRequests(number, ((lease, True),)), leader.now)
    leader.confirms = False
    leader.turn()
    assert 1 == len(leader.rounds)
    leader.confirm()
    leader.release()
    assert set(range(50)) == leader.answers.keys()


def test_responses_wait_until_committed_entries_are_applied() -> None:
    """One of those entries may revoke the lease, in which case the response reports it as missing."""
    leader = Leader()
    lease = leader.grant()
    applied = leader.applied
    leader.index += 1  # the REVOKE of another peer is committed
    number = leader.ask(lease)
    assert {} == leader.answers
    leader.replica.apply(Envelope(CommandKind.MAP, 0, 0, 0, commands.encode_revoke(lease)).encode())
    leader.applied = applied + 1
    leader.release()
    assert {lease: (0, 0)} == leader.answers[number]


def test_a_lease_cannot_be_renewed_once_its_revocation_is_proposed() -> None:
    """The revocation may or may not be committed, so the lease gets no response until it is applied."""
    leader = Leader()
    lease = leader.grant()
    other = leader.grant(ttl_s=60.0)
    leader.tick()
    while not leader.log:
        leader.tick()
    number = leader.ask(lease, other)
    assert {other} == leader.answers[number].keys()
    leader.apply()
    assert {lease: (0, 0)} == leader.answers[leader.ask(lease)]


def test_a_lease_can_be_renewed_if_its_revocation_was_dropped() -> None:
    """If it is not renewed, the revocation is proposed again."""
    leader = Leader()
    renewed, dead = leader.grant(), leader.grant()
    while not leader.log:
        leader.tick()
    leader.lease_server.dropped(leader.log)
    leader.log.clear()
    assert {renewed: (5000, 5000)} == leader.answers[leader.ask(renewed)]
    leader.pass_time(0.5)
    assert {renewed} == leader.leases
    assert dead not in leader.leases


def test_a_renewal_counts_if_it_arrives_before_a_revocation_is_dropped():
    leader = Leader()
    lease = leader.grant()
    while not leader.log:
        leader.tick()
    leader.confirms = False
    request = leader.ask(lease)
    leader.lease_server.dropped([leader.log.pop()])
    leader.confirms = True
    leader.turn()
    assert TTL_S * 1000 == leader.answers[request][lease][0]
    leader.pass_time(TTL_S - 0.2)
    assert {lease} == leader.leases


def test_requests_from_an_earlier_term_are_not_answered() -> None:
    """A late confirmation of the earlier term does not release them."""
    leader = Leader()
    lease = leader.grant()
    leader.confirms = False
    leader.ask(lease)
    late = list(leader.rounds)
    leader.change()
    leader.rounds = late
    leader.confirm()
    leader.release()
    assert {} == leader.answers


def test_a_lease_that_was_just_granted_can_be_kept_alive() -> None:
    """It gets its full TTL even before the first tick after the grant."""
    leader = Leader()
    leader.tick()
    lease = leader.grant()
    assert {lease: (5000, 5000)} == leader.answers[leader.ask(lease)]


def test_requests_beyond_the_queue_limit_are_dropped() -> None:
    """The peers that sent them will retry."""
    leader = Leader()
    lease = leader.grant()
    leader.confirms = False
    leader.ask(*[lease] * REQUESTS_MAX)
    dropped = leader.ask(lease)
    leader.confirms = True
    leader.turn()
    assert dropped not in leader.answers
    assert leader.ask(lease) in leader.answers


def test_stale_requests_do_not_count_toward_the_queue_limit() -> None:
    """A leader that was partitioned for a long time responds again as soon as it has a quorum."""
    leader = Leader()
    lease = leader.grant()
    leader.confirms = False
    for _ in range(10):
        leader.ask(*[lease] * (REQUESTS_MAX // 4))
        leader.tick(after_s=STALL_S + 0.1)
    leader.confirms = True
    assert leader.ask(lease) in leader.answers


# -- chosen ids --------------------------------------------------------------------------------------------------------


def test_a_lease_with_a_chosen_id_is_renewed_and_expires() -> None:
    """Leases that were granted before and after it also expire."""
    leader = Leader()
    before = leader.grant()
    leader.tick()
    leader.choose(2**62)
    leader.choose(before + 1, ttl_s=60.0)
    after = leader.grant()
    for _ in range(3):
        leader.pass_time(TTL_S - 0.5)
        assert {2**62: (5000, 5000)} == leader.answers[leader.ask(2**62)]
    assert {2**62, before + 1} == leader.leases
    assert after not in leader.leases
    leader.pass_time(TTL_S + 0.5)
    assert {before + 1} == leader.leases
    leader.pass_time(60.0)
    assert set() == leader.leases


def test_a_lease_that_reuses_an_id_gets_its_full_ttl() -> None:
    """This holds even if the expiry of the previous lease is applied after the new one was granted."""
    leader = Leader()
    leader.choose(77)
    while not leader.log:
        leader.tick()
    late = leader.log[:]
    leader.run(commands.encode_revoke(77))  # its holder's
    leader.choose(77)
    assert {77: (5000, 5000)} == leader.answers[leader.ask(77)]
    leader.apply()
    assert late
    leader.pass_time(TTL_S - 0.2)
    assert {77} == leader.leases
    leader.pass_time(1.0)
    assert set() == leader.leases


# -- ends of leases ----------------------------------------------------------------------------------------------------


def test_a_lease_with_many_keys_is_revoked_in_several_commands() -> None:
    """A batch of commands is proposed at once, and more follow if keys remain."""
    leader = Leader(operations=2)
    leader.grant(keys=2 * REVOKES_PER_LEASE + 7)
    while not leader.log:
        leader.tick()
    assert REVOKES_PER_LEASE == len(leader.log)
    leader.pass_time(1.0)
    assert set() == leader.leases
    assert 0 == len(leader.replica.keyspace)


def test_a_new_leader_finishes_pending_revocations() -> None:
    """This includes a revocation that a user began, and takes no more commands than necessary."""
    leader = Leader(operations=2)
    lease = leader.grant(ttl_s=3600.0, keys=9)
    leader.run(commands.encode_revoke(lease))
    leader.change()
    leader.tick()
    for _ in range(20):
        leader.tick()  # nothing is applied meanwhile
    assert [lease] * 4 == leader.log
    leader.pass_time(0.5)
    assert (set(), 0) == (leader.leases, len(leader.replica.keyspace))


def test_a_lease_being_revoked_is_reported_as_missing() -> None:
    """Keys can no longer be attached to it."""
    leader = Leader(operations=2)
    lease = leader.grant(keys=9)
    leader.run(commands.encode_revoke(lease))
    assert {lease: (0, 0)} == leader.answers[leader.ask(lease)]


def test_mass_expiry_is_proposed_in_steps() -> None:
    """This lets other commands into the log in between, and the remaining leases can still be renewed."""
    leader = Leader()
    for _ in range(2 * DEADLINES_PER_TICK):
        leader.grant()
    while not leader.log:
        leader.tick()
    assert DEADLINES_PER_TICK == len(leader.log)
    leader.pass_time(1.0)
    assert set() == leader.leases


def test_expiries_that_do_not_fit_an_entry_follow_in_the_next() -> None:
    """The commands for one lease stay together. A lease that is waiting for the next entry can no longer be renewed."""
    leader = Leader(operations=1)
    leader.revocations_max = 4
    leases = [leader.grant(keys=3) for _ in range(4)]
    while not leader.log:
        leader.tick()
    assert [leases[0]] * 3 + [leases[1]] * 3 == leader.log
    leader.lease_server.dropped(leader.log)
    leader.log.clear()
    number = leader.ask(*leases)  # which is a turn, too
    assert set(leases[:2]) == leader.answers[number].keys()
    assert [leases[2]] * 3 + [leases[3]] * 3 == leader.log
    leader.pass_time(0.5)
    assert set(leases[:2]) == leader.leases


def test_a_backlog_of_uncommitted_revocations_does_not_slow_down_ticks() -> None:
    leader = Leader()
    for _ in range(5 * DEADLINES_PER_TICK):
        leader.grant()
    leader.tick()
    for _ in range(round(TTL_S / TICK_S) + 12):
        leader.tick()  # nothing is applied
    assert 5 * DEADLINES_PER_TICK == len(leader.log)
    calls = 0

    def count(_frame: object, event: str, _argument: object) -> None:
        nonlocal calls
        calls += event == "call"

    profiler = sys.getprofile()
    sys.setprofile(count)
    try:
        leader.tick()
    finally:
        sys.setprofile(profiler)
    assert calls < 100
    leader.apply()
    leader.tick()
    assert 0 == len(leader.replica.map.leases)
    assert {} == leader.lease_server._proposed


def test_deadlines_of_revoked_leases_do_not_accumulate() -> None:
    """Each lease is granted for a day and revoked immediately."""
    leader = Leader()
    for _ in range(200):
        for _ in range(10):
            leader.run(commands.encode_revoke(leader.grant(ttl_s=86400.0)))
        leader.tick()
    assert len(leader.lease_server._heap) < 100
    assert len(leader.lease_server._deadlines) < 100


@pytest.mark.slow
@pytest.mark.posix("needs a CPU clock finer than the 15.6 ms of Windows")
def test_a_tick_with_ten_thousand_renewed_leases_is_cheaper_than_a_full_scan() -> None:
    leader = Leader()
    leases = [leader.grant() for _ in range(10_000)]
    leader.tick()
    spent_s = 0.0
    ticks = 200
    for tick in range(ticks):
        for lease in leases[tick % 17 :: 17]:
            leader.lease_server.handle("a", LeaseRequests(lease, ((lease, True),)), leader.now)
        leader.turn()
        started = time.process_time()
        leader.tick()
        spent_s += time.process_time() - started
    assert len(leases) == len(leader.leases)
    started = time.process_time()
    leader.lease_server._drop_stale()
    assert spent_s / ticks < (time.process_time() - started) / 2


# -- against the promise -----------------------------------------------------------------------------------------------

LEASES = st.integers(1, 3)


class Promise(RuleBasedStateMachine):
    """Leaders with the same state follow one another, and commands are committed late, by a later leader, or never. A
    holder that got an answer always has its lease for the full time from its question on."""

    def __init__(self) -> None:
        super().__init__()
        self.leader = Leader(operations=2)
        self.sent: dict[int, tuple[int, float]] = {}
        self.promised: dict[int, float] = {}
        self.left: list[int] = []
        """Ends that an earlier leader has proposed, and that may yet be committed."""
        for _ in range(3):
            lease = self.leader.grant(keys=lease_keys(self.leader))
            self.promised[lease] = self.leader.now + TTL_S
        self.leader.tick()

    @rule(lease=LEASES, renew=st.booleans(), late_s=st.sampled_from([0.0, 0.0, 0.5, 3.0]))
    def ask(self, lease: int, renew: bool, late_s: float) -> None:
        """The question was sent some time before it arrives."""
        number = self.leader.ask(lease, renew=renew)
        if renew:
            self.sent[number] = (lease, self.leader.now - late_s)

    @rule(ticks=st.sampled_from([1, 5, 20, 45, 51]))
    def tick(self, ticks: int) -> None:
        for _ in range(ticks):
            self.leader.tick()
            self.look()

    @rule(gap_s=st.sampled_from([0.9, 1.1, 30.0]))
    def stall(self, gap_s: float) -> None:
        self.leader.tick(after_s=gap_s)
        self.look()

    @rule(confirms=st.booleans())
    def confirm(self, confirms: bool) -> None:
        """A majority answers from now on, or does not."""
        self.leader.confirms = confirms
        if confirms:
            self.inherit()
            self.leader.turn()

    @rule()
    def apply(self) -> None:
        self.leader.apply()
        self.look()

    @rule(keep=st.booleans())
    def change(self, keep: bool) -> None:
        """The log of the next leader may or may not have the proposed commands."""
        if keep:
            self.left += self.leader.log
        self.leader.log.clear()
        self.leader.change()
        if self.leader.confirms:
            self.inherit()

    def inherit(self) -> None:
        """A new leader is confirmed for reads only after it has committed all entries in its log."""
        for lease in self.left:
            self.leader.run(commands.encode_revoke(lease))
        self.left.clear()

    @invariant()
    def hear(self) -> None:
        for number, answers in list(self.leader.answers.items()):
            del self.leader.answers[number]
            if number in self.sent:
                lease, sent = self.sent.pop(number)
                if lease in answers and answers[lease][0]:
                    assert lease in self.leader.leases
                    self.promised[lease] = max(self.promised.get(lease, 0.0), sent + TTL_S)

    @invariant()
    def look(self) -> None:
        """No holder relies on a lease that does not exist, or whose end is proposed."""
        for lease, until in self.promised.items():
            gone = not self.leader.replica.map.leases.alive(lease) or lease in self.leader.log
            assert not gone or until <= self.leader.now, (lease, until, self.leader.now)


def lease_keys(leader: Leader) -> int:
    return 3 * len(leader.leases)


Promise.TestCase.settings = settings(max_examples=100, stateful_step_count=50)
TestPromise = Promise.TestCase


def test_the_state_machine_rejects_a_put_on_a_lease_that_the_server_expired() -> None:
    leader = Leader()
    lease = leader.grant()
    leader.pass_time(TTL_S + 1.0)
    assert ResultStatus.NO_LEASE == leader.run(commands.encode_put(b"key", VALUE, lease))[0]
