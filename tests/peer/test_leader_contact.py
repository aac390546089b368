"""The measures of the time without a leader, and the cases in which they differ."""

import pytest
import trio
from support.clusters import peer_of, running
from support.polling import until

from replikv.peer.membership.demotion import demote_self


def contact_of(cluster):
    return peer_of(cluster).supervisor.driver.leader_contact


async def test_an_idle_cluster_is_never_leaderless(autojump_clock):
    async with running() as peers:
        await peers.leader()
        await trio.sleep(10)
        for contact in map(contact_of, peers.all):
            assert contact.has_leader
            assert contact.leaderless_s < peers.settings.election_timeout_s
            assert contact.named_for_s > 9


async def test_a_pause_counts_in_seconds_but_not_in_ticks(autojump_clock):
    async with running() as peers:
        contact = contact_of((await peers.followers())[0])
        autojump_clock.jump(60)
        assert contact.leaderless_s >= 60
        await trio.sleep(0.5)
        assert not contact.is_silent
        assert contact.leaderless_s < 1
        assert contact.leaderless_across_pause_s(confirm_s=2) > 60


async def test_time_from_an_earlier_process_counts_only_until_there_is_a_leader(autojump_clock):
    async with running() as peers:
        await peers.leader()
        for node_id in "abc":
            await peers.kill(node_id)
        contact = contact_of(await peers.start("a"))
        contact.carry_over(20)
        await trio.sleep(3)
        assert pytest.approx((3, 23), abs=0.1) == (contact.leaderless_s, contact.leaderless_across_restarts_s)
        for node_id in "bc":
            await peers.start(node_id)
        await peers["a"].store.put("key", 1)
        assert contact.leaderless_across_restarts_s < 1


async def test_a_stopped_leader_has_no_leader(autojump_clock):
    async with running("a") as peers:
        contact = contact_of(await peers.leader())
        assert contact.has_leader
        await peers.shutdown("a")
        await trio.sleep(5)
        assert not contact.has_leader
        assert contact.leaderless_s >= 5


async def test_a_demoted_leader_does_not_count_its_own_term_as_leaderless(autojump_clock, nursery):
    async with running() as peers:
        leader = await peers.leader()
        await trio.sleep(30)
        runtime = peer_of(leader).supervisor.runtime
        peers.network.set_faults(delay_s=(0.01, 0.01))
        nursery.start_soon(demote_self, runtime, 0.0, trio.current_time() + 5)
        while runtime.identity.node_id not in runtime.admission.membership.learners:
            await runtime.driver.membership_changed.wait()
        peers.network.isolate(runtime.identity.node_id)

        await until(lambda: leader.status().leader is None)
        await trio.sleep(1)

        assert pytest.approx(1, abs=0.5) == contact_of(leader).named_for_s


async def test_an_idle_follower_does_not_mistake_its_sleep_for_a_pause(autojump_clock):
    async with running() as peers:
        contact = contact_of((await peers.followers())[0])
        await trio.sleep(5)
        for _ in range(10):
            await trio.sleep(0.5)
            assert contact.leaderless_across_pause_s(confirm_s=2.5) < peers.settings.election_timeout_s


async def test_a_pause_counts_even_if_a_heartbeat_ends_it_while_the_follower_is_quiescent(autojump_clock):
    async with running() as peers:
        leader, follower = await peers.leader(), (await peers.followers())[0]
        driver = peer_of(follower).supervisor.driver
        await until(lambda: driver.quiescence.sleep_scope is not None)
        autojump_clock.jump(60)
        peer_of(leader).supervisor.driver.tick()
        await trio.sleep(0.5)
        assert driver.leader_contact.leaderless_across_pause_s(confirm_s=2) > 60
