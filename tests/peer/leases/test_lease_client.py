"""Lease requests to the leader are retried until they are answered, and each task gets exactly one response."""

import pytest
import trio
import trio.testing

from replikv.errors import UnavailableError
from replikv.peer.leases.client import REQUESTS_PER_FRAME, LeaseClient
from replikv.peer.network.protocol import LeaseRequests, LeaseResponses

NEVER = float("inf")


def unavailable() -> Exception:
    return UnavailableError("time is up")


class Askers:
    """Tasks that ask about leases. ``ends`` has their results by lease."""

    def __init__(self, lease_client: LeaseClient, nursery: trio.Nursery) -> None:
        self.ends: dict[int, object] = {}
        self.scopes: dict[int, trio.CancelScope] = {}
        self._lease_client = lease_client
        self._nursery = nursery

    async def ask(self, *leases: int, deadline: float = NEVER) -> None:
        for lease in leases:
            self._nursery.start_soon(self._ask, lease, deadline)
        await trio.testing.wait_all_tasks_blocked()

    async def _ask(self, lease: int, deadline: float) -> None:
        with trio.CancelScope() as scope:
            self.scopes[lease] = scope
            try:
                self.ends[lease] = await self._lease_client.request(lease, renew=True, deadline=deadline)
            except UnavailableError:
                self.ends[lease] = "unavailable"
        if scope.cancelled_caught:
            self.ends[lease] = "cancelled"

    async def settled(self) -> dict[int, object]:
        await trio.testing.wait_all_tasks_blocked()
        return self.ends


@pytest.fixture
def lease_client() -> LeaseClient:
    return LeaseClient(0)


@pytest.fixture
async def askers(lease_client: LeaseClient, nursery: trio.Nursery) -> Askers:
    return Askers(lease_client, nursery)


def take(lease_client: LeaseClient, *, ticks: int = 0, now: float = 0.0) -> LeaseRequests:
    requests = lease_client.take(ticks, now)
    assert requests is not None
    return requests


async def test_concurrent_lease_requests_share_a_frame(lease_client: LeaseClient, askers: Askers) -> None:
    """Each task gets its own response, along with the time at which the frame was sent."""
    await askers.ask(1, 2)
    requests = take(lease_client, now=7.0)
    assert {(1, True), (2, True)} == set(requests.items)
    assert lease_client.take(0, 8.0) is None
    lease_client.handle_responses(LeaseResponses(requests.number, ((1, 5000, 4000), (2, 0, 0))))
    assert {1: (7.0, 5000, 4000), 2: (7.0, 0, 0)} == await askers.settled()


@pytest.mark.parametrize("late", [False, True])
async def test_a_response_is_timed_from_the_attempt_that_it_answers(
    lease_client: LeaseClient, askers: Askers, late: bool
) -> None:
    """A response to an earlier attempt is accepted after a retry, unless that attempt is very old. Any later response
    is then ignored.
    """
    await askers.ask(1)
    first = take(lease_client, ticks=1, now=1.0)
    lease_client.tick(3, 2)
    assert lease_client.take(3, 1.5) is None  # not overdue
    lease_client.tick(4, 2)
    second = take(lease_client, ticks=4, now=2.0)
    lease_client.tick(10 if late else 9, 2)
    lease_client.handle_responses(LeaseResponses(first.number, ((1, 5000, 5000),)))
    assert ({} if late else {1: (1.0, 5000, 5000)}) == await askers.settled()
    lease_client.handle_responses(LeaseResponses(second.number, ((1, 6000, 6000),)))
    assert {1: (2.0, 6000, 6000) if late else (1.0, 5000, 5000)} == await askers.settled()


async def test_an_overdue_request_is_retried_once_per_timeout(lease_client: LeaseClient, askers: Askers) -> None:
    """Retrying on every tick would add to the load of a slow leader."""
    await askers.ask(1)
    asked = 0
    for ticks in range(40):
        lease_client.tick(ticks, 10)
        asked += lease_client.take(ticks, 0.0) is not None
    assert 4 == asked


async def test_only_the_unanswered_leases_of_a_frame_are_retried(lease_client: LeaseClient, askers: Askers) -> None:
    await askers.ask(1, 2)
    requests = take(lease_client)
    lease_client.handle_responses(LeaseResponses(requests.number, ((2, 5000, 5000),)))
    assert {2: (0.0, 5000, 5000)} == await askers.settled()
    lease_client.retry_all()
    again = take(lease_client, now=3.0)
    assert ((1, True),) == again.items
    lease_client.handle_responses(LeaseResponses(again.number, ((1, 0, 0),)))
    assert (3.0, 0, 0) == (await askers.settled())[1]


async def test_a_cancelled_request_is_neither_sent_nor_retried(lease_client: LeaseClient, askers: Askers) -> None:
    """If it was already sent, its response is ignored."""
    await askers.ask(1, 2)
    askers.scopes[1].cancel()
    await askers.settled()
    requests = take(lease_client)
    assert ((2, True),) == requests.items
    askers.scopes[2].cancel()
    assert {1: "cancelled", 2: "cancelled"} == await askers.settled()
    lease_client.handle_responses(LeaseResponses(requests.number, ((2, 5000, 5000),)))
    lease_client.retry_all()
    assert lease_client.take(0, 0.0) is None


async def test_sent_and_unsent_requests_fail_at_their_deadline_or_at_shutdown(
    lease_client: LeaseClient, askers: Askers
) -> None:
    await askers.ask(1, 2, deadline=5.0)
    take(lease_client)
    await askers.ask(3, deadline=5.0)
    await askers.ask(4, deadline=6.0)
    lease_client.expire(5.0, unavailable)
    assert dict.fromkeys((1, 2, 3), "unavailable") == await askers.settled()
    lease_client.fail_all(unavailable)
    assert dict.fromkeys((1, 2, 3, 4), "unavailable") == await askers.settled()


@pytest.mark.portable
async def test_requests_beyond_the_frame_limit_go_in_another_frame(lease_client: LeaseClient, askers: Askers) -> None:
    await askers.ask(*range(1, REQUESTS_PER_FRAME + 2))
    assert [REQUESTS_PER_FRAME, 1] == [len(take(lease_client).items), len(take(lease_client).items)]
    lease_client.fail_all(unavailable)


async def test_a_request_from_before_a_rejoin_does_not_prevent_retries(nursery):
    """The client survives a rejoin, but the ticks start again from 0."""
    client = LeaseClient(0)
    nursery.start_soon(lambda: client.request(7, renew=True, deadline=float("inf")))
    await trio.testing.wait_all_tasks_blocked()
    client.take(1_000_000, 0.0)
    client.retry_all()
    lost = client.take(0, 1.0)

    client.tick(11, 10)

    again = client.take(11, 2.1)
    assert lost.items == again.items
    client.handle_responses(LeaseResponses(again.number, ((7, 5000, 5000),)))
    client.tick(100, 10)
    assert client.idle
