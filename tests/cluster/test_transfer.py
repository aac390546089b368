"""Leadership transfers, on request and when the leader shuts down."""

import pytest
import trio
from support.clusters import Peers, id_of, running

from replikv import Cluster, ConfigurationError, NotLeaderError, UnavailableError


async def settled(peers: Peers) -> tuple[Cluster, list[Cluster]]:
    """The leader, after it has heard from all members, and the others."""
    leader = await peers.leader()
    await trio.sleep(0.5)
    return leader, peers.without(leader)


async def test_the_leader_transfers_leadership_to_the_named_voter(autojump_clock: trio.abc.Clock) -> None:
    """This takes less than a heartbeat interval."""
    async with running() as peers:
        leader, (successor, _) = await settled(peers)
        started = trio.current_time()
        await leader.transfer_leadership(id_of(successor))
        assert trio.current_time() - started < 0.1
        assert successor.is_leader
        assert not leader.is_leader
        assert id_of(successor) == leader.status().leader


async def test_a_follower_can_request_a_transfer(autojump_clock: trio.abc.Clock) -> None:
    """It must name the successor, which may be itself. Only the leader may omit the name, and then it chooses the best
    successor.
    """
    async with running() as peers:
        leader, (one, other) = await settled(peers)
        with pytest.raises(NotLeaderError, match="specify a successor") as caught:
            await one.transfer_leadership()
        assert id_of(leader) == caught.value.leader
        await one.transfer_leadership(id_of(one))
        assert one.is_leader
        await trio.sleep(0.5)
        await one.transfer_leadership()
        assert {id_of(leader), id_of(other)} >= {one.status().leader}


async def test_a_transfer_to_the_current_leader_returns_at_once(autojump_clock: trio.abc.Clock) -> None:
    """The term does not change."""
    async with running() as peers:
        leader, _ = await settled(peers)
        term = leader.status().term
        await leader.transfer_leadership(id_of(leader))
        assert leader.is_leader
        assert term == leader.status().term


async def test_a_transfer_to_a_non_voter_is_refused(autojump_clock: trio.abc.Clock) -> None:
    """The error lists the voters."""
    async with running() as peers:
        leader, _ = await settled(peers)
        with pytest.raises(ConfigurationError, match="'x' is not a voter of this cluster; choose one of a, b, c"):
            await leader.transfer_leadership("x")


async def test_the_only_voter_has_no_successor(autojump_clock: trio.abc.Clock) -> None:
    """The call raises ConfigurationError instead of timing out, because waiting would not help."""
    async with Cluster("a") as cluster:
        await cluster.store.barrier()
        with pytest.raises(ConfigurationError, match="a is the only voter"):
            await cluster.transfer_leadership()


async def test_a_transfer_to_an_unreachable_voter_fails_and_the_leader_keeps_leading(
    autojump_clock: trio.abc.Clock,
) -> None:
    """The error names that voter."""
    async with running() as peers:
        leader, (absent, _) = await settled(peers)
        peers.network.isolate(id_of(absent))
        with pytest.raises(UnavailableError, match=f"{id_of(absent)} did not take over leadership"):
            await leader.transfer_leadership(id_of(absent))
        assert leader.is_leader
        assert 1 == await leader.store.put("key", 1)


async def test_writes_do_not_wait_for_an_election_timeout_after_the_leader_shuts_down(
    autojump_clock: trio.abc.Clock,
) -> None:
    """It transfers leadership before it stops."""
    async with running() as peers:
        leader, others = await settled(peers)
        await peers.shutdown(id_of(leader))
        started = trio.current_time()
        await others[0].store.put("key", 1)
        assert trio.current_time() - started < 0.2


async def test_a_disconnected_leader_still_shuts_down(autojump_clock: trio.abc.Clock) -> None:
    """It waits for a successor for at most an election timeout, and never longer than ``shutdown_timeout_s``."""
    async with running(shutdown_timeout_s=0.7) as peers:
        leader, _ = await settled(peers)
        peers.network.isolate(id_of(leader))
        started = trio.current_time()
        await peers.shutdown(id_of(leader))
        assert trio.current_time() - started == pytest.approx(0.7) or trio.current_time() - started < 0.7


@pytest.mark.slow
async def test_puts_continue_during_repeated_leadership_transfers(autojump_clock: trio.abc.Clock) -> None:
    """No put fails or is applied twice on any peer, and each transfer takes one term."""
    async with running() as peers:
        leader, _ = await settled(peers)
        term = leader.status().term
        done = dict.fromkeys("abc", 0)

        async def count(cluster: Cluster) -> None:
            while True:
                await cluster.store.increment("n")
                done[id_of(cluster)] += 1
                await trio.sleep(0.01)

        async with trio.open_nursery() as nursery:
            for cluster in peers.all:
                nursery.start_soon(count, cluster)
            for turn in range(12):
                await trio.sleep(0.3)
                await peers["abc"[turn % 3]].transfer_leadership("abc"[(turn + 1) % 3])
            nursery.cancel_scope.cancel()
        await peers.converge()
        total = sum(done.values())
        assert total > 300
        assert total <= peers["a"].store["n"] <= total + 3
        assert peers["a"].status().term <= term + 12
