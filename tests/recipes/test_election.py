"""The election: one candidate leads, all processes know the leader, and a former leader cannot publish a value."""

import pytest
import trio
from contending import EXPIRED_S, TTL_S, Stays, left_behind, overlaps, until_in, until_keys
from support.clusters import id_of, running

from replikv import Cluster, LeaseExpiredError, Put, Store
from replikv.recipes import Elected, Election, Leader

KEYS = "elections/job/"


def election_of(store: Store) -> Election:
    return Election(store, "job", ttl_s=TTL_S)


class Observer:
    """An observer that records all leaders."""

    def __init__(self, store: Store) -> None:
        self._election = election_of(store)
        self.told: list[Leader | None] = []

    async def run(self) -> None:
        async for leader in self._election.observe():
            self.told.append(leader)

    @property
    def values(self) -> list[object]:
        return [None if leader is None else leader.value for leader in self.told]


async def test_candidates_lead_in_order_and_observers_see_each(autojump_clock: trio.abc.Clock) -> None:
    """Candidates in three processes lead in arrival order. Observers in all processes see the same sequence
    of leaders.
    """
    stays = Stays()
    async with running() as peers:
        await peers.leader()
        observers = {node_id: Observer(peers[node_id].store) for node_id in "abc"}
        async with trio.open_nursery() as observing:
            for health_tracker in observers.values():
                observing.start_soon(health_tracker.run)
            await trio.sleep(0.1)

            async def campaign(node_id: str) -> None:
                async with election_of(peers[node_id].store).campaign(node_id) as elected:
                    with stays.stay(node_id, elected.token):
                        await trio.sleep(1.0)
                        await elected.proclaim(node_id.upper())
                        await trio.sleep(1.0)

            async with trio.open_nursery() as nursery:
                for number, node_id in enumerate("cab"):
                    nursery.start_soon(campaign, node_id)
                    await until_keys(peers["a"].store, KEYS, number + 1)
            await trio.sleep(1.0)
            observing.cancel_scope.cancel()
        assert ["c", "a", "b"] == stays.order
        assert [] == overlaps(stays.done)
        for health_tracker in observers.values():
            assert [None, "c", "C", "a", "A", "b", "B", None] == health_tracker.values
            leaders = [leader for leader in health_tracker.told if leader is not None]
            assert [stay.token for stay in stays.done for _ in "xX"] == [leader.token for leader in leaders]
            told = [(leader.token, leader.revision) for leader in leaders]
            assert sorted(set(told)) == told
        assert ([], 0) == left_behind(peers["a"])


async def test_reading_the_leader_is_linearizable(autojump_clock: trio.abc.Clock) -> None:
    """A process that was partitioned does not return a stale leader."""
    async with running() as peers:
        leader = await peers.leader()
        behind = (await peers.followers())[0]
        peers.network.isolate(id_of(behind))
        async with election_of(leader.store).campaign("here") as elected:
            peers.network.heal()
            assert 0 == len(behind.store)
            revision = leader.store.revision
            assert Leader("here", elected.token, revision) == await election_of(behind.store).leader()
        assert None is await election_of(behind.store).leader()


@pytest.mark.slow
async def test_a_slow_observer_gets_the_newest_leader() -> None:
    """Intermediate leaders are skipped instead of being buffered."""
    async with Cluster("a") as cluster:
        election = election_of(cluster.store)
        observing = election.observe()
        assert await anext(observing) is None
        async with election.campaign(0) as elected:
            for number in range(1, 3000):
                await elected.proclaim(number)
            leader = await anext(observing)
            assert leader is not None
            assert (2999, elected.token) == (leader.value, leader.token)
            assert leader == await election.leader()
        assert await anext(observing) is None
        assert await election.leader() is None


async def test_resigning_exits_the_with_block_and_the_next_candidate_leads(autojump_clock: trio.abc.Clock) -> None:
    """The leading task or another task may resign. The call returns once the cluster has applied it, and the block
    raises nothing.
    """
    stays = Stays()
    async with running() as peers:
        await peers.leader()
        elected: dict[str, Elected] = {}
        left: list[str] = []

        async def campaign(node_id: str) -> None:
            async with election_of(peers[node_id].store).campaign(node_id) as leading:
                elected[node_id] = leading
                with stays.stay(node_id, leading.token):
                    await trio.sleep_forever()
            left.append(node_id)

        async with trio.open_nursery() as nursery:
            for number, node_id in enumerate("ab"):
                nursery.start_soon(campaign, node_id)
                await until_keys(peers["a"].store, KEYS, number + 1)
            await until_in(stays, "a")
            await elected["a"].resign()
            assert ["a"] == left
            leader = await election_of(peers["c"].store).leader()
            assert leader is not None
            assert "b" == leader.value
            await until_in(stays, "b")
            await elected["b"].resign()
            async with election_of(peers["c"].store).campaign() as leading:
                await leading.resign()
                raise AssertionError("it does not return to the body")
        assert await election_of(peers["a"].store).leader() is None


async def test_a_partitioned_leader_is_deposed_and_cannot_proclaim(autojump_clock: trio.abc.Clock) -> None:
    """The leader is cancelled. If it continues in a shielded scope, its proclamations and fenced writes are
    rejected.
    """
    async with running() as peers:
        await peers.leader()
        stuck, other = await peers.followers()
        go_on, refused = trio.Event(), trio.Event()

        async def lead_stuck() -> None:
            async with election_of(stuck.store).campaign("stuck") as elected:
                with trio.CancelScope(shield=True):
                    await go_on.wait()
                    with pytest.raises(LeaseExpiredError):
                        await elected.proclaim("still here")
                    assert not (await stuck.store.txn([elected.claim.fence], [Put("key", 1)])).succeeded
                    refused.set()

        async def be_deposed() -> None:
            with pytest.raises(LeaseExpiredError):
                await lead_stuck()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(be_deposed)
            await until_keys(other.store, KEYS, 1)
            peers.network.isolate(id_of(stuck))
            with trio.fail_after(EXPIRED_S):
                async with election_of(other.store).campaign("other"):
                    peers.network.heal()
                    go_on.set()
                    await refused.wait()
                    leader = await election_of(other.store).leader()
                    assert leader is not None
                    assert "other" == leader.value


async def test_a_long_outage_fails_a_waiting_campaign_but_not_leading(autojump_clock: trio.abc.Clock) -> None:
    """A waiting ``campaign()`` raises when its lease expires, whereas ``cluster.leading()`` rejoins the queue."""
    async with running() as peers:
        holder = await peers.leader()
        waiter, _ = await peers.followers()
        outcomes: list[str] = []

        async def campaign() -> None:
            with pytest.raises(LeaseExpiredError):
                async with election_of(waiter.store).campaign():
                    pytest.fail("elected while another candidate leads")
            outcomes.append("campaign raised")

        async def lead() -> None:
            async with waiter.leading("job", ttl_s=TTL_S):
                outcomes.append("leading entered")

        with trio.fail_after(3 * EXPIRED_S):
            async with trio.open_nursery() as nursery, election_of(holder.store).campaign(), holder.leading("job"):
                nursery.start_soon(campaign)
                nursery.start_soon(lead)
                await until_keys(waiter.store, KEYS, 2)
                await until_keys(waiter.store, "_replikv/leading/job/", 2)
                await trio.sleep(1.0)  # both are now waiting for their turn
                peers.network.isolate(id_of(waiter))
                await trio.sleep(EXPIRED_S)
                assert ["campaign raised"] == outcomes
                peers.network.heal()
        assert ["campaign raised", "leading entered"] == outcomes


async def test_a_deposed_leader_does_not_come_back_by_proclaiming() -> None:
    """If its key was deleted, ``proclaim`` must not put the key again, because there may be another leader."""
    async with Cluster("a") as cluster:

        async def lead() -> None:
            async with election_of(cluster.store).campaign("a") as elected:
                with trio.CancelScope(shield=True):
                    await cluster.store.delete(elected.claim.key)
                    with pytest.raises(LeaseExpiredError, match="leadership was lost"):
                        await elected.proclaim("b")
                    assert [] == list(cluster.store.keys(KEYS))
                await trio.sleep_forever()  # until the campaign's watch has seen the deletion

        with pytest.raises(LeaseExpiredError):
            await lead()


async def test_an_exception_in_the_with_block_propagates_unwrapped() -> None:
    """The leadership is released."""
    async with Cluster("a") as cluster:
        error = KeyError("mine")
        with pytest.raises(KeyError) as caught:
            async with election_of(cluster.store).campaign():
                raise error
        assert caught.value is error
        assert ([], 0) == left_behind(cluster)


async def test_a_nested_campaign_raises() -> None:
    """The task would otherwise wait for itself."""
    async with Cluster("a") as cluster:
        election = election_of(cluster.store)
        async with election.campaign():
            with pytest.raises(RuntimeError, match="already holds or is waiting for elections/job"):
                async with election.campaign():
                    raise AssertionError("nobody may come here")
