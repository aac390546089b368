"""History is compacted by age according to the leader's clock, and all replicas agree on the result."""

import pytest
import trio
from support.clusters import Peers, peer_of, running

from replikv import CompactedError

AGE_S = 20.0


def floors(peers: Peers) -> set[int]:
    return {peer_of(cluster).replica.keyspace.floor for cluster in peers.all}


async def test_old_revisions_are_compacted_on_all_peers(autojump_clock: trio.abc.Clock) -> None:
    """Revisions are deleted after ``history_age_s``, not before. Newer ones and the present state stay."""
    async with running(history_age_s=AGE_S) as peers:
        store = (await peers.leader()).store
        for number in range(1, 11):
            await store.put("key", number)
        await trio.sleep(AGE_S / 2)
        await store.put("key", 11)
        assert {0} == floors(peers)
        await trio.sleep(AGE_S / 2 + 1.0)
        assert {10} == floors(peers)
        for cluster in peers.all:
            assert 10 == await cluster.store.get("key", revision=10)
            with pytest.raises(CompactedError):
                await cluster.store.get("key", revision=9)
        await trio.sleep(AGE_S)
        assert {11} == floors(peers)
        assert 11 == await store.get("key")
        await peers.converge()


async def test_a_new_leader_keeps_old_revisions_for_longer(autojump_clock: trio.abc.Clock) -> None:
    """It does not know the age of revisions from before its election, so it counts their age from the election."""
    async with running(history_age_s=AGE_S) as peers:
        leader = await peers.leader()
        await leader.store.put("key", 1)
        await trio.sleep(AGE_S - 1.0)
        await leader.transfer_leadership()
        await peers.leader()
        await trio.sleep(AGE_S - 2.0)
        assert {0} == floors(peers)
        await trio.sleep(4.0)
        assert {1} == floors(peers)


async def test_any_peer_can_compact_the_history(autojump_clock: trio.abc.Clock) -> None:
    """The compaction applies to every replica, and a watch from an older revision raises CompactedError."""
    async with running() as peers:
        follower = (await peers.followers())[0]
        for number in range(1, 21):
            await follower.store.put("key", number)
        assert 15 == await follower.store.compact(15)
        await peers.converge()
        assert {15} == floors(peers)
        for cluster in peers.all:
            with pytest.raises(CompactedError):
                async with cluster.store.watch(since=14):
                    pass
