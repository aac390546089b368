"""Rounds of linearizable reads: which waiting tasks share a round, and when they continue."""

import pytest
import trio
import trio.testing

from replikv.errors import UnavailableError
from replikv.peer.requests.read_index import ROUNDS_MAX, ReadBarriers

NEVER = float("inf")


def unavailable() -> Exception:
    return UnavailableError("time is up")


class Waiters:
    """Tasks that wait for barriers, by name. ``ends`` has their results."""

    def __init__(self, barriers: ReadBarriers, nursery: trio.Nursery) -> None:
        self.ends: dict[str, object] = {}
        self.scopes: dict[str, trio.CancelScope] = {}
        self._barriers = barriers
        self._nursery = nursery

    async def add(self, *names: str, deadline: float = NEVER) -> None:
        for name in names:
            self._nursery.start_soon(self._wait, name, deadline)
            await trio.testing.wait_all_tasks_blocked()

    async def _wait(self, name: str, deadline: float) -> None:
        with trio.CancelScope() as scope:
            self.scopes[name] = scope
            try:
                await self._barriers.wait(deadline)
                self.ends[name] = "fresh"
            except UnavailableError:
                self.ends[name] = "unavailable"
        if scope.cancelled_caught:
            self.ends[name] = "cancelled"

    async def settled(self) -> dict[str, object]:
        await trio.testing.wait_all_tasks_blocked()
        return self.ends


@pytest.fixture
def barriers() -> ReadBarriers:
    return ReadBarriers(0)


@pytest.fixture
async def waiters(barriers: ReadBarriers, nursery: trio.Nursery) -> Waiters:
    return Waiters(barriers, nursery)


def begin(barriers: ReadBarriers, ticks: int = 0) -> int:
    context = barriers.begin_round(ticks)
    assert context is not None
    return context


async def test_waiting_tasks_share_a_round(barriers: ReadBarriers, waiters: Waiters) -> None:
    """They continue when its index is applied, not before."""
    assert barriers.begin_round(0) is None  # no task waits
    await waiters.add("a", "b")
    context = begin(barriers)
    assert barriers.begin_round(0) is None
    barriers.release(100)
    assert {} == await waiters.settled()
    barriers.confirm(context, 7)
    barriers.release(6)
    assert {} == await waiters.settled()
    barriers.release(7)
    assert {"a": "fresh", "b": "fresh"} == await waiters.settled()


async def test_a_late_task_waits_for_the_next_round(barriers: ReadBarriers, waiters: Waiters) -> None:
    """The leader may have answered before the call, so that answer is too old."""
    await waiters.add("early")
    first = begin(barriers)
    await waiters.add("late")
    barriers.confirm(first, 1)
    barriers.release(1)
    assert {"early": "fresh"} == await waiters.settled()
    second = begin(barriers)
    assert second != first
    barriers.confirm(second, 1)
    barriers.release(1)
    assert {"early": "fresh", "late": "fresh"} == await waiters.settled()


async def test_the_number_of_rounds_in_flight_is_limited(barriers: ReadBarriers, waiters: Waiters) -> None:
    """At the limit, later tasks wait and share the next round."""
    contexts = []
    for number in range(ROUNDS_MAX):
        await waiters.add(f"{number}")
        contexts.append(begin(barriers))
    await waiters.add("x", "y")
    assert barriers.begin_round(0) is None
    barriers.confirm(contexts[0], 1)
    shared = begin(barriers)
    barriers.confirm(shared, 2)
    barriers.release(2)
    assert {"0", "x", "y"} == set(await waiters.settled())


async def test_rounds_may_be_confirmed_out_of_order(barriers: ReadBarriers, waiters: Waiters) -> None:
    """Each round waits for its own index."""
    await waiters.add("a")
    first = begin(barriers)
    await waiters.add("b")
    second = begin(barriers)
    barriers.confirm(second, 5)
    barriers.confirm(first, 9)
    barriers.release(5)
    assert {"b": "fresh"} == await waiters.settled()
    barriers.release(9)
    assert {"a": "fresh", "b": "fresh"} == await waiters.settled()


async def test_two_rounds_at_one_index_both_complete(barriers: ReadBarriers, waiters: Waiters) -> None:
    await waiters.add("a")
    first = begin(barriers)
    await waiters.add("b")
    second = begin(barriers)
    barriers.confirm(second, 5)
    barriers.confirm(first, 5)
    barriers.release(5)
    assert {"a": "fresh", "b": "fresh"} == await waiters.settled()


async def test_a_response_to_an_abandoned_round_is_ignored(barriers: ReadBarriers, waiters: Waiters) -> None:
    """Its tasks have moved to another round. Contexts are never reused."""
    await waiters.add("a")
    first = begin(barriers)
    barriers.abandon_rounds()
    second = begin(barriers)
    barriers.confirm(first, 1)
    barriers.confirm(999, 1)
    barriers.release(1)
    assert {} == await waiters.settled()
    barriers.confirm(second, 1)
    barriers.confirm(second, 1)
    barriers.release(1)
    assert {"a": "fresh"} == await waiters.settled()


async def test_only_overdue_rounds_are_abandoned(barriers: ReadBarriers, waiters: Waiters) -> None:
    """A round is overdue if it began before the given tick."""
    await waiters.add("a")
    begin(barriers, ticks=1)
    await waiters.add("b")
    young = begin(barriers, ticks=3)
    barriers.abandon_rounds(before_ticks=3)
    assert begin(barriers, ticks=5) > young
    barriers.confirm(young, 1)
    barriers.release(1)
    assert {"b": "fresh"} == await waiters.settled()


async def test_tasks_of_an_abandoned_round_keep_their_order(barriers: ReadBarriers, waiters: Waiters) -> None:
    """The waiting tasks stay in the order of their deadlines."""
    await waiters.add("a", deadline=1.0)
    begin(barriers)
    await waiters.add("b", deadline=2.0)
    begin(barriers)
    await waiters.add("c", deadline=3.0)
    barriers.abandon_rounds()
    barriers.expire(1.0, unavailable)
    assert {"a": "unavailable"} == await waiters.settled()
    barriers.expire(2.5, unavailable)
    assert {"a": "unavailable", "b": "unavailable"} == await waiters.settled()
    barriers.confirm(begin(barriers), 1)
    barriers.release(1)
    assert "fresh" == (await waiters.settled())["c"]


@pytest.mark.parametrize("stage", ["waiting", "asked", "confirmed"])
async def test_a_barrier_times_out_at_every_stage(barriers: ReadBarriers, waiters: Waiters, stage: str) -> None:
    """This includes tasks whose round is confirmed, but whose index is not applied."""
    await waiters.add("a", deadline=1.0)
    await waiters.add("b", deadline=2.0)
    if stage != "waiting":
        context = begin(barriers)
        if stage == "confirmed":
            barriers.confirm(context, 5)
    barriers.expire(0.9, unavailable)
    assert {} == await waiters.settled()
    barriers.expire(1.0, unavailable)
    assert {"a": "unavailable"} == await waiters.settled()
    if stage == "confirmed":
        barriers.release(5)
        assert {"a": "unavailable", "b": "fresh"} == await waiters.settled()


@pytest.mark.parametrize("stage", ["waiting", "asked", "confirmed"])
async def test_a_barrier_can_be_cancelled_at_every_stage(barriers: ReadBarriers, waiters: Waiters, stage: str) -> None:
    """The cancelled task is removed at once, and the others of its round continue."""
    await waiters.add("a", "b")
    context = 0
    if stage != "waiting":
        context = begin(barriers)
        if stage == "confirmed":
            barriers.confirm(context, 5)
    waiters.scopes["a"].cancel()
    assert {"a": "cancelled"} == await waiters.settled()
    if stage != "confirmed":
        barriers.confirm(context or begin(barriers), 5)
    barriers.release(5)
    assert {"a": "cancelled", "b": "fresh"} == await waiters.settled()


async def test_no_round_begins_for_cancelled_tasks(barriers: ReadBarriers, waiters: Waiters) -> None:
    await waiters.add("a")
    waiters.scopes["a"].cancel()
    await waiters.settled()
    assert barriers.begin_round(0) is None


async def test_all_barriers_fail_when_the_peer_stops(barriers: ReadBarriers, waiters: Waiters) -> None:
    """This holds at every stage of a round."""
    await waiters.add("confirmed")
    barriers.confirm(begin(barriers), 5)
    await waiters.add("asked")
    begin(barriers)
    await waiters.add("waiting")
    barriers.fail_all(unavailable)
    assert dict.fromkeys(("confirmed", "asked", "waiting"), "unavailable") == await waiters.settled()


async def test_a_response_with_a_context_from_a_previous_process_is_ignored(nursery: trio.Nursery) -> None:
    """Each process numbers its contexts from a different, random starting point."""
    first, second = ReadBarriers(10), ReadBarriers(1 << 61)
    contexts = []
    for barriers in (first, second):
        waiters = Waiters(barriers, nursery)
        await waiters.add("a")
        contexts.append(begin(barriers))
    assert [11, (1 << 61) + 1] == contexts
    second.confirm(contexts[0], 1)
    second.release(1)
    assert {} == await waiters.settled()
    nursery.cancel_scope.cancel()


async def test_barriers_time_out_in_arrival_order(barriers: ReadBarriers, waiters: Waiters) -> None:
    """This holds even if their rounds were abandoned at different times."""
    await waiters.add("a", deadline=1.0)
    begin(barriers, ticks=0)
    await waiters.add("b", deadline=2.0)
    begin(barriers, ticks=1)
    barriers.abandon_rounds(1)
    await waiters.add("c", deadline=3.0)
    begin(barriers, ticks=2)
    barriers.abandon_rounds()
    barriers.expire(1.0, unavailable)
    assert {"a": "unavailable"} == await waiters.settled()
