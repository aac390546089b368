"""A peer's session and its commands: sending, retries, cancellation, timeouts and session eviction."""

import functools
import random
from collections.abc import Callable

import pytest
import trio
import trio.testing
from hypothesis import given, settings
from hypothesis import strategies as st
from own_session import PLENTY, Counted, Peer, forget_session, mark, not_applied, sequences

from replikv.errors import InternalError, OutcomeUnknownError, UnavailableError
from replikv.machine.commands import encode_put
from replikv.machine.envelope import CommandKind, Envelope, pack_commands, unpack_commands
from replikv.machine.replica import Replica
from replikv.machine.sessions import WINDOW
from replikv.peer.requests.brackets import Bracket
from replikv.peer.requests.proposals import UNSETTLED_MAX, Proposal, Proposals


@pytest.fixture
async def peer(nursery: trio.Nursery) -> Peer:
    """One with a session."""
    peer = Peer(nursery)
    peer.register()
    return peer


# -- the session -------------------------------------------------------------------------------------------------------


async def test_no_command_is_sent_before_the_session_is_registered(nursery: trio.Nursery) -> None:
    """One registration is in flight at a time. It is retried if it is lost or its result is overdue."""
    peer = Peer(nursery)
    await peer.put(1)
    assert b"" == peer.take()
    registration = peer.proposals.take_registration(0)
    assert registration is not None
    assert peer.proposals.take_registration(1) is None
    assert not peer.proposals.waiting
    peer.proposals.registration_lost()
    assert registration == peer.proposals.take_registration(2)
    peer.proposals.retry_overdue(2)
    assert peer.proposals.take_registration(3) is None
    peer.proposals.retry_overdue(3)
    assert registration == peer.proposals.take_registration(4)
    peer.proposals.retry_all()
    assert registration == peer.proposals.take_registration(5)
    peer.apply(pack_commands([registration, registration]))
    assert 1 == peer.proposals.session  # the first of them counts
    peer.apply(peer.take())
    assert {1} == set(await peer.settled())


async def test_the_registration_of_another_peer_opens_no_session(nursery: trio.Nursery) -> None:
    """Neither does a map command that has the same nonce as this peer's registration."""
    peer = Peer(nursery)
    other = Proposals("b", 10, random.Random(2), timeout_s=10.0).take_registration(0)
    own = peer.proposals.take_registration(0)
    assert other is not None
    assert own is not None
    envelope = Envelope.decode(own)
    seal = Envelope(CommandKind.MAP, 0, envelope.sequence, 0, encode_put(b"k", b"\x01")).encode()
    peer.apply(pack_commands([other, seal]))
    assert 0 == peer.proposals.session
    peer.apply(pack_commands([own]))
    assert 3 == peer.proposals.session


# -- handing over ------------------------------------------------------------------------------------------------------


async def test_each_command_gets_its_own_sequence_number_and_result(peer: Peer) -> None:
    """Sequence numbers start at 1. Each task gets its own result, even if the commands are applied out of order."""
    for number in range(1, 6):
        await peer.put(number, by=number)
    data = peer.take()
    assert [1, 2, 3, 4, 5] == sequences(data)
    peer.apply(pack_commands(reversed(unpack_commands(data))))
    results = await peer.settled()
    assert [bytes([n]) for n in (15, 14, 12, 9, 5)] == [results[n][-1:] for n in range(1, 6)]  # type: ignore[index]
    assert 0 == peer.proposals.in_flight


async def test_the_low_watermark_is_the_lowest_command_without_a_result(peer: Peer) -> None:
    """Replicas may discard results below the watermark, so it must never pass a command that a caller is
    waiting for.
    """
    for number in range(1, 4):
        await peer.put(number)
    first, second, third = unpack_commands(peer.take())
    peer.apply(pack_commands([first, third]))
    await peer.put(4)
    assert 2 == mark(peer.take())
    peer.apply(pack_commands([second]))
    await peer.put(5)
    assert 4 == mark(peer.take())


async def test_a_batch_respects_the_byte_limit_but_holds_at_least_one_command(peer: Peer) -> None:
    for number in range(10, 14):
        await peer.put(number)
    payload = len(b"10")
    assert 1 == len(sequences(peer.take(bytes_max=1)))
    assert 2 == len(sequences(peer.take(bytes_max=2 * payload)))
    assert peer.proposals.waiting
    assert 1 == len(sequences(peer.take(bytes_max=2 * payload)))
    assert not peer.proposals.waiting


async def test_the_number_of_commands_in_flight_is_limited(nursery: trio.Nursery) -> None:
    """At the limit, ``waiting`` is false even though commands are queued. Otherwise, the driver would spin."""
    peer = Peer(nursery, in_flight_max=2)
    peer.register()
    for number in range(5):
        await peer.put(number)
    taken = []
    while data := peer.take():
        taken.append(sequences(data))
        assert not peer.proposals.waiting
        peer.apply(data)
    assert [[1, 2], [3, 4], [5]] == taken
    assert 5 == len(await peer.settled())


@pytest.mark.portable
async def test_sequences_stay_within_the_window(nursery: trio.Nursery) -> None:
    """While the first command has no result, no sequence number beyond ``WINDOW`` is sent."""
    peer = Peer(nursery, in_flight_max=10**9)
    peer.register()
    await peer.put(0)
    first = peer.take()
    count = 1
    while True:
        for number in range(100):
            await peer.put(count * 1000 + number)
        if not (data := peer.take()):
            break
        assert max(sequences(data)) <= WINDOW
        peer.apply(data)
        count += 1
    assert all(isinstance(result, bytes) for result in (await peer.settled()).values())
    peer.apply(first)
    data = peer.take()
    assert data
    peer.apply(data)
    assert 0 not in {result if result is None else 1 for result in peer.results.values()}
    assert isinstance((await peer.settled())[0], bytes)


async def test_a_retried_command_takes_effect_and_is_answered_once(peer: Peer) -> None:
    """A command that already has its result is not retried."""
    await peer.put(1, by=1)
    await peer.put(2, by=1)
    data = peer.take()
    first, _ = unpack_commands(data)
    peer.apply(pack_commands([first]))
    peer.proposals.retry_all()
    assert peer.proposals.waiting
    again = peer.take()
    assert [2] == sequences(again)
    peer.apply(data)
    peer.apply(again)
    results = await peer.settled()
    assert [b"\x01", b"\x02"] == [results[1][-1:], results[2][-1:]]  # type: ignore[index]


async def test_only_overdue_commands_are_retried(peer: Peer) -> None:
    """Only commands sent before the given tick are retried, and none are while the oldest is not overdue."""
    await peer.put(1)
    peer.take(ticks=5)
    await peer.put(2)
    peer.take(ticks=8)
    peer.proposals.retry_overdue(5)
    assert not peer.proposals.waiting
    peer.proposals.retry_overdue(6)
    assert [1] == sequences(peer.take(ticks=9))
    peer.proposals.retry_overdue(9)
    assert not peer.proposals.waiting
    peer.proposals.retry_overdue(10)
    assert [1, 2] == sequences(peer.take(ticks=10))


async def test_a_refused_batch_is_retried_before_new_commands(peer: Peer) -> None:
    """Its commands keep their sequence numbers."""
    await peer.put(1)
    taken, data = peer.proposals.take(0, PLENTY)
    await peer.put(2)
    peer.proposals.requeue(taken, 1)
    assert [1, 2] == sequences(peer.take())
    assert [1] == sequences(data)


# -- cancellation ------------------------------------------------------------------------------------------------------


async def test_a_command_cancelled_in_the_queue_is_dropped(peer: Peer) -> None:
    """It is never sent, and uses no sequence number."""
    await peer.put(1)
    await peer.put(2)
    await peer.cancel(1)
    data = peer.take()
    assert [1] == sequences(data)
    peer.apply(data)
    assert {1: "cancelled"}.items() <= (await peer.settled()).items()
    assert {b"2": 1} == peer.counted.times


async def test_a_command_cancelled_in_flight_holds_the_low_watermark_for_half_a_window(peer: Peer) -> None:
    """Its outcome may still be requested. Once the watermark has passed it, a late attempt is not applied."""
    await peer.put(0)
    first = peer.take()
    await peer.cancel(0)
    assert 0 == peer.proposals.in_flight
    handed = 0
    for number in range(1, UNSETTLED_MAX + 3):
        await peer.put(number)
        data = peer.take()
        (handed,) = sequences(data)
        assert mark(data) == (1 if handed <= UNSETTLED_MAX + 1 else handed)
        peer.apply(data)
    peer.apply(first)  # late, and too late
    assert 0 == peer.counted.times[b"0"]


async def test_a_lost_cancelled_command_holds_the_low_watermark_until_its_deadline(peer: Peer) -> None:
    """No caller will ask for its outcome, so replicas can then discard later results, and reject the command if it
    still arrives.
    """
    await peer.put(1, deadline=5.0)
    late = peer.take()
    await peer.cancel(1)
    for number, now, expected in ((2, 0.0, 1), (3, 4.9, 1), (4, 5.0, 4)):
        peer.proposals.expire(now, not_applied, lambda: "why")
        await peer.put(number)
        data = peer.take()
        assert expected == mark(data)
        peer.apply(data)
    peer.apply(late)
    assert 0 == peer.counted.times[b"1"]


async def test_a_command_with_an_issued_token_holds_the_low_watermark_past_its_deadline(peer: Peer) -> None:
    """The holder of the token may still ask for the outcome."""
    await peer.put(1, deadline=5.0)
    late = peer.take()
    for now in (5.0, 500.0):
        peer.proposals.expire(now, not_applied, lambda: "why")
    assert isinstance((await peer.settled())[1], OutcomeUnknownError)
    await peer.put(2)
    data = peer.take()
    assert 1 == mark(data)
    peer.apply(data)
    peer.apply(late)
    assert 1 == peer.counted.times[b"1"]


@pytest.mark.slow
async def test_abandoned_commands_never_block_the_window(peer: Peer) -> None:
    """Only a limited number of cancelled commands are tracked, so others complete even after thousands of
    cancellations.
    """
    for number in range(2 * WINDOW):
        await peer.put(number)
        peer.take()
        await peer.cancel(number)
        if number % 500 == 0:
            await peer.put(-number - 1)
            data = peer.take()
            assert data
            peer.apply(data)
    assert 17 == sum(isinstance(result, bytes) for result in (await peer.settled()).values())


async def test_a_command_cancelled_after_a_refusal_is_dropped(peer: Peer) -> None:
    """No peer accepted it, so it does not hold back the low watermark."""
    await peer.put(1)
    taken, _ = peer.proposals.take(0, PLENTY)
    peer.proposals.requeue(taken, 1)
    await peer.cancel(1)
    await peer.put(2)
    data = peer.take()
    assert [2] == sequences(data)
    assert 2 == mark(data)


async def test_payloads_are_freed_when_a_command_completes_or_is_cancelled(peer: Peer) -> None:
    """The proposer may keep a proposal for longer in case it is refused, and that must not keep its bytes alive."""
    for number in (1, 2, 3):
        await peer.put(number)
    taken, data = peer.proposals.take(0, PLENTY)
    first, *_ = unpack_commands(data)
    assert [b"1", b"2", b"3"] == [proposal.payload for proposal in taken]
    peer.apply(pack_commands([first]))
    await peer.cancel(2)
    assert [b"", b"", b"3"] == [proposal.payload for proposal in taken]


async def test_cancelled_commands_behind_a_waiting_one_free_their_payloads(peer: Peer) -> None:
    """They stay in the queue as empty placeholders."""
    await peer.put(1)
    for number in range(2, 12):
        await peer.put(number)
        await peer.cancel(number)
    assert b"1" == b"".join(proposal.payload for proposal in peer.proposals._queue)
    peer.apply(peer.take())
    await peer.settled()
    assert {b"1": 1} == peer.counted.times


# -- the end of waiting ------------------------------------------------------------------------------------------------


async def test_a_timeout_has_an_unknown_outcome_only_if_the_command_is_in_flight(peer: Peer) -> None:
    """An unsent or refused command raises UnavailableError. One in flight raises OutcomeUnknownError with its token."""
    await peer.put(1, deadline=5.0)
    await peer.put(2, deadline=6.0)
    taken, _ = peer.proposals.take(0, 1)
    await peer.put(3, deadline=7.0)
    given_back, _ = peer.proposals.take(0, 1)
    peer.proposals.requeue(given_back, 1)
    peer.proposals.expire(4.9, not_applied, lambda: "why")
    assert {} == await peer.settled()
    peer.proposals.expire(6.0, not_applied, lambda: "the reason")
    results = await peer.settled()
    assert {1, 2} == set(results)
    assert isinstance(results[1], OutcomeUnknownError)
    assert (1, 1) == results[1].token
    assert "the reason" in str(results[1])
    assert isinstance(results[2], UnavailableError)
    peer.proposals.expire(7.0, not_applied, lambda: "why")
    assert isinstance((await peer.settled())[3], UnavailableError)
    assert [1] == [proposal.sequence for proposal in taken]
    assert 0 == peer.proposals.in_flight


async def test_the_outcome_is_unknown_if_only_one_of_two_attempts_was_refused(peer: Peer) -> None:
    await peer.put(1, deadline=5.0)
    first, _ = peer.proposals.take(0, PLENTY)
    peer.proposals.retry_all()
    peer.take()
    peer.proposals.requeue(first, 1)
    peer.proposals.expire(5.0, not_applied, lambda: "why")
    assert isinstance((await peer.settled())[1], OutcomeUnknownError)


async def test_all_proposals_fail_when_the_peer_stops(peer: Peer) -> None:
    """A command in flight raises OutcomeUnknownError, and a queued one raises UnavailableError."""
    await peer.put(1)
    peer.take()
    await peer.put(2)
    peer.proposals.fail_all(not_applied, "stopped")
    results = await peer.settled()
    assert [OutcomeUnknownError, UnavailableError] == [type(results[1]), type(results[2])]


async def test_an_impossible_result_raises_internal_error_only_for_its_caller(peer: Peer) -> None:
    await peer.put(1)
    await peer.put(2)
    commands = unpack_commands(peer.take())
    peer.proposals.applied(commands, [b"\x03", b"\x00ok"])
    results = await peer.settled()
    assert isinstance(results[1], InternalError)
    assert b"\x00ok" == results[2]


async def test_a_command_beyond_the_window_is_retried(peer: Peer) -> None:
    """A replica that holds too many results for this session refuses it temporarily, so the caller keeps waiting."""
    await peer.put(1)
    peer.proposals.applied(unpack_commands(peer.take()), [b"\x04"])
    assert {} == await peer.settled()
    assert [1] == sequences(peer.take())


# -- a session that is lost --------------------------------------------------------------------------------------------


async def test_an_evicted_session_is_replaced_and_its_rejected_commands_are_resent(peer: Peer) -> None:
    """They are resent in order in the new session. Commands that already have their results are not resent."""
    await peer.put(1, by=1)
    peer.apply(peer.take())
    for number in range(2, 5):
        await peer.put(number, by=1)
    data = peer.take()
    await peer.put(5, by=1)
    first, *rest = unpack_commands(data)
    peer.apply(pack_commands([first]))
    forget_session(peer)
    peer.apply(pack_commands(rest))
    assert 0 == peer.proposals.session
    peer.register()
    assert peer.proposals.session > 1
    data = peer.take()
    assert [1, 2, 3] == sequences(data)
    peer.apply(data)
    results = await peer.settled()
    assert [bytes([n]) for n in range(1, 6)] == [results[n][-1:] for n in range(1, 6)]  # type: ignore[index]


async def test_a_late_refusal_from_an_evicted_session_is_ignored(peer: Peer) -> None:
    """It says nothing about the attempt in the new session, whose outcome is therefore unknown."""
    await peer.put(1, deadline=5.0)
    of_old_session, old = peer.proposals.take(0, PLENTY)
    forget_session(peer)
    peer.apply(old)
    peer.register()
    peer.take()
    peer.proposals.requeue(of_old_session, 1)
    peer.proposals.expire(5.0, not_applied, lambda: "why")
    assert isinstance((await peer.settled())[1], OutcomeUnknownError)


async def test_commands_applied_within_an_installed_snapshot_get_their_results(
    peer: Peer, nursery: trio.Nursery
) -> None:
    """Commands that the snapshot does not include stay in flight."""
    for number in range(1, 4):
        await peer.put(number, by=1)
    first, _, third = unpack_commands(peer.take())
    elsewhere = Replica(Counted())
    elsewhere.restore(peer.replica.snapshot())
    elsewhere.apply_many([first, third])
    peer.replica.restore(elsewhere.snapshot())
    peer.proposals.resolve_from_sessions(peer.replica.sessions)
    results = await peer.settled()
    assert {1, 3} == set(results)
    assert [b"\x01", b"\x02"] == [results[1][-1:], results[3][-1:]]  # type: ignore[index]
    assert 1 == peer.proposals.in_flight


async def test_a_session_registered_twice_does_not_count_as_evicted(nursery: trio.Nursery) -> None:
    """A retried registration is in the log twice. The peer uses the first session, and finds it in a snapshot too."""
    peer = Peer(nursery)
    registration = peer.proposals.take_registration(0)
    assert registration is not None
    peer.apply(pack_commands([registration, registration]))
    await peer.put(1, by=1)
    await peer.put(2, by=1)
    first, _ = unpack_commands(peer.take())
    elsewhere = Replica(Counted())
    elsewhere.restore(peer.replica.snapshot())
    elsewhere.apply(first)
    peer.replica.restore(elsewhere.snapshot())
    peer.proposals.resolve_from_sessions(peer.replica.sessions)
    assert 1 == peer.proposals.session
    results = await peer.settled()
    assert {1} == set(results)
    assert b"\x01" == results[1][-1:]  # type: ignore[index]
    assert 1 == peer.proposals.in_flight


async def test_a_registration_within_an_installed_snapshot_opens_the_session(nursery: trio.Nursery) -> None:
    """This replica never applies the registration command itself."""
    peer = Peer(nursery)
    await peer.put(1)
    registration = peer.proposals.take_registration(0)
    assert registration is not None
    peer.proposals.resolve_from_sessions(peer.replica.sessions)
    assert 0 == peer.proposals.session
    elsewhere = Replica(Counted())
    elsewhere.apply(registration)
    peer.replica.restore(elsewhere.snapshot())
    peer.proposals.resolve_from_sessions(peer.replica.sessions)
    assert 1 == peer.proposals.session
    peer.apply(peer.take())
    assert {1} == set(await peer.settled())


async def test_outcomes_are_unknown_if_an_installed_snapshot_lacks_the_session(peer: Peer) -> None:
    """Commands in flight may have been applied before the eviction. Queued commands are sent in the next session."""
    await peer.put(1)
    peer.take()
    await peer.put(2)
    peer.proposals.resolve_from_sessions(Replica().sessions)
    results = await peer.settled()
    assert {1} == set(results)
    assert isinstance(results[1], OutcomeUnknownError)
    assert (1, 1) == results[1].token
    peer.register()
    peer.apply(peer.take())
    assert {1, 2} == set(await peer.settled())


# -- all of it ---------------------------------------------------------------------------------------------------------


@pytest.mark.portable
@settings(max_examples=60)
@given(st.integers(0, 2**32))
def test_commands_apply_at_most_once_with_correct_outcomes_under_faults(seed: int) -> None:
    """Batches are lost, refused, duplicated and delayed, sessions are evicted, and callers are cancelled or time out. A
    command that returned a result was applied exactly once, one that raised UnavailableError never was, and every call
    finishes.
    """
    trio.run(tell_truly, random.Random(seed))


async def tell_truly(chance: random.Random) -> None:
    async with trio.open_nursery() as nursery:
        peer = Peer(nursery, in_flight_max=chance.choice((1, 3, 100)))
        proposals = peer.proposals
        under_way: list[tuple[list[Proposal], bytes]] = []
        refusable: list[Callable[[], None]] = []
        now = number = 0

        async def submit() -> None:
            nonlocal number
            number += 1
            await peer.put(number, deadline=now + chance.randint(1, 30))

        def flush() -> None:
            registration = proposals.take_registration(now)
            if registration is not None:
                under_way.append(([], pack_commands([registration])))
            taken, data = proposals.take(now, PLENTY)
            if data and chance.random() < 0.3:
                refusable.append(functools.partial(proposals.requeue, taken, proposals.session))
            elif data:
                under_way.append((taken, data))

        def arrive() -> None:
            if under_way:
                place = chance.randrange(len(under_way))
                peer.apply(under_way[place][1] if chance.random() < 0.3 else under_way.pop(place)[1])

        for _ in range(150):
            now += chance.random() < 0.3
            match chance.randrange(10):
                case 0 | 1:
                    await submit()
                case 2 | 3 | 4:
                    flush()
                case 5 | 6:
                    arrive()
                case 7 if refusable:
                    refusable.pop(0)()
                case 8:
                    refusable.clear()  # a new route: later refusals of the old one are not listened to
                    proposals.retry_all()
                    if chance.random() < 0.2:
                        forget_session(peer)
                case _:
                    if number and chance.random() < 0.3:
                        await peer.cancel(chance.randint(1, number))
            proposals.expire(now, not_applied, lambda: "why")
        for _, data in under_way:
            peer.apply(data)
        proposals.fail_all(not_applied, "the end")
        results = await peer.settled()
        assert set(range(1, number + 1)) == set(results)
        for command, result in results.items():
            times = peer.counted.times[b"%d" % command]
            assert times <= 1
            if isinstance(result, bytes):
                assert 1 == times
            elif isinstance(result, UnavailableError):
                assert 0 == times


async def test_abandoned_results_are_released_to_make_room(peer: Peer) -> None:
    """At their limit, replicas refuse a session's commands (BEYOND_WINDOW) until it acknowledges some results. The peer
    then releases those of commands that raised OutcomeUnknownError. Otherwise, no later command could be applied.
    """
    peer.replica.sessions.result_bytes_max = 0
    await peer.put(1, by=1, deadline=1.0)
    first = peer.take()
    peer.proposals.expire(1.0, not_applied, lambda: "time is up")
    assert isinstance((await peer.settled())[1], OutcomeUnknownError)
    peer.apply(first)
    await peer.put(2, by=1)
    peer.apply(peer.take())
    assert peer.proposals.window_full
    assert 2 not in await peer.settled()
    peer.apply(peer.take())
    assert isinstance((await peer.settled())[2], bytes)


# -- brackets ----------------------------------------------------------------------------------------------------------


async def test_a_bracket_surrounds_every_attempt_and_counts_towards_the_batch(peer, nursery) -> None:
    """Its commands have no session, so replicas execute them each time, and the caller gets only its own result."""
    bracket = Bracket(encode_put(b"before", b"\x01", 0), encode_put(b"after", b"\x01", 0))
    payload, results = encode_put(b"between", b"\x01", 0), []

    async def propose() -> None:
        results.append(await peer.proposals.submit(CommandKind.MAP, payload, float("inf"), bracket))

    nursery.start_soon(propose)
    await trio.testing.wait_all_tasks_blocked()
    await peer.put(1)
    first = peer.take(bytes_max=len(payload) + bracket.size)
    peer.proposals.retry_all()
    assert first == peer.take(bytes_max=len(payload) + bracket.size)
    commands = [Envelope.decode(each) for each in unpack_commands(first)]
    assert [0, peer.proposals.session, 0] == [each.session for each in commands]
    peer.apply(first + first)
    await trio.testing.wait_all_tasks_blocked()
    assert ([bytes(8) + b"\x02"], 5) == (results, peer.replica.keyspace.revision)
