"""Rolling restarts, replacements and scaling: when it is safe to stop the next peer."""

from pathlib import Path

import pytest
import structlog.testing
import trio
from support.clusters import Peers, id_of, peer_of, running

from replikv import ClusterClosedError, UnavailableError
from replikv.peer.monitoring.doctor import stale_list_finding


async def served(peers: Peers) -> None:
    """Check that the map has its data, and that puts work."""
    for cluster in peers.all:
        assert "on" == await cluster.store.get("flag")
    await peers.all[0].store.put("served", True)


# -- without disks: a put is enough ------------------------------------------------------------------------------------


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("members", ["ab", "abc", "abcde"])
async def test_in_memory_peers_survive_a_rolling_restart(autojump_clock: trio.abc.Clock, members: str) -> None:
    """This includes the leader. The next peer can be stopped as soon as a put succeeds on the previous one, because a
    stopping peer waits for the voters that it needs.
    """
    async with running(members) as peers:
        await peers["a"].store.put("flag", "on")
        for node_id in 3 * members:
            begun = trio.current_time()
            await peers.shutdown(node_id)
            assert trio.current_time() - begun <= peers.settings.shutdown_timeout_s
            back = await peers.start(node_id)
            await back.store.put("restarted", node_id)
            await served(peers)
        await peers.roles(members)


async def test_the_cluster_survives_when_most_in_memory_peers_shut_down_together(
    autojump_clock: trio.abc.Clock,
) -> None:
    """Each gives up its vote first, so the remaining peer keeps working and the others can rejoin it."""
    async with running("abcde") as peers:
        await peers["a"].store.put("flag", "on")
        async with trio.open_nursery() as nursery:
            for node_id in "abcd":
                nursery.start_soon(peers.shutdown, node_id)
        await served(peers)
        assert "learner" == peers["e"].status().members["a"].role
        async with trio.open_nursery() as nursery:
            for node_id in "abcd":
                nursery.start_soon(peers.start, node_id)
        await peers.roles("abcde")
        await served(peers)


async def test_an_in_memory_cluster_shuts_down_quickly(autojump_clock: trio.abc.Clock) -> None:
    """If all stop at the same time, none waits for the others."""
    async with running("abc") as peers:
        await peers["a"].store.put("flag", "on")
        begun = trio.current_time()
        async with trio.open_nursery() as nursery:
            for node_id in "abc":
                nursery.start_soon(peers.shutdown, node_id)
        assert trio.current_time() - begun <= 1.0


async def test_a_peer_that_cannot_give_up_a_vote_stops_at_once(autojump_clock: trio.abc.Clock) -> None:
    """This covers a learner without a leader, and a voter without connections."""
    async with running("abc") as peers:
        await peers.join("d", learner=True)
        leader = id_of(await peers.leader(among="abc"))
        other, last = sorted({*"abc"} - {leader})
        await peers.kill(leader)
        await trio.sleep(0.5)
        begun = trio.current_time()
        await peers.shutdown("d")
        assert trio.current_time() - begun <= 0.2
        await peers.kill(other)
        await trio.sleep(0.5)
        begun = trio.current_time()
        await peers.shutdown(last)
        assert trio.current_time() - begun <= 0.2


async def test_a_refused_removal_does_not_transfer_leadership(autojump_clock: trio.abc.Clock, tmp_path: Path) -> None:
    async with running("abc", disks=tmp_path) as peers:
        leader = await peers.leader()
        gone, other = (id_of(cluster) for cluster in await peers.followers())
        await peers.shutdown(gone)
        await trio.sleep(1.5)
        with pytest.raises(UnavailableError, match="lose the quorum"):
            await peers[other].remove_member(id_of(leader))
        assert leader.is_leader


async def test_a_durable_peer_keeps_its_vote_when_it_shuts_down(autojump_clock: trio.abc.Clock, tmp_path: Path) -> None:
    """It will come back with all its data."""
    async with running("abc", disks=tmp_path) as peers:
        await peers["a"].store.put("flag", "on")
        await peers.shutdown("c")
        await trio.sleep(1.0)
        assert "voter" == peers["a"].status().members["c"].role


# -- wait_ready --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("durable", [True, False])
async def test_peers_that_are_killed_one_after_the_other_come_back_as_voters(
    autojump_clock: trio.abc.Clock, tmp_path: Path, durable: bool
) -> None:
    """They had no chance to give up their votes or transfer leadership."""
    async with running("abc", disks=tmp_path if durable else None) as peers:
        await peers["a"].store.put("flag", "on")
        for node_id in "abcabc":
            await peers.kill(node_id)
            back = await peers.start(node_id)
            with trio.fail_after(10):
                await back.wait_ready()
            assert "voter" == back.status().members[node_id].role
            await served(peers)


@pytest.mark.portable
async def test_readiness_waits_for_voters_that_are_down(autojump_clock: trio.abc.Clock, tmp_path: Path) -> None:
    """With one of three voters down, stopping another would lose the quorum, so ``wait_ready()`` waits. With one of
    five down, it returns.
    """
    for members, waits in (("abc", True), ("abcde", False)):
        async with running(members, disks=tmp_path / members) as peers:
            await peers["a"].store.put("flag", "on")
            await peers.shutdown("b")
            await trio.sleep(1.0)
            with trio.move_on_after(5) as scope:
                await peers["a"].wait_ready()
            assert waits == scope.cancelled_caught
            await peers.start("b")
            with trio.fail_after(5):
                await peers["a"].wait_ready()


@pytest.mark.slow
async def test_a_peer_logs_why_it_is_not_ready(autojump_clock: trio.abc.Clock, tmp_path: Path) -> None:
    """A supervisor stops two of five processes without removing them. A third restarts, and logs why it is not ready
    and what to do.
    """
    async with running("abcde", disks=tmp_path) as peers:
        await peers["a"].store.put("flag", "on")
        for node_id in "dec":
            await peers.shutdown(node_id)
        back = await peers.start("c")
        with structlog.testing.capture_logs() as logs:
            with trio.move_on_after(60):
                await back.wait_ready()
            said = [line for line in logs if line["event"] == "waiting to be ready"]
            assert ["c"] == [line["node"] for line in said]
            assert "2 of 5 voters cannot be reached: d, e" in said[0]["reason"]
            assert "change_members(remove=['d', 'e'])" in said[0]["reason"]
            async with trio.open_nursery() as nursery:
                nursery.start_soon(back.wait_ready)
                await trio.sleep(20)
                await peers["a"].change_members(remove=["d", "e"])
        assert "ready" == [line["event"] for line in logs if line["log_level"] == "warning"][-1]


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("voters_max", [3, 5])
@pytest.mark.parametrize("gone_first", [False, True])
async def test_every_host_can_be_replaced_one_after_the_other(
    autojump_clock: trio.abc.Clock, tmp_path: Path, voters_max: int, gone_first: bool
) -> None:
    """New peers become voters or stay learners, depending on ``voters_max``. Each old peer is removed either while it
    is running or after it has stopped.
    """
    async with running("abc", disks=tmp_path, voters_max=voters_max, voter_replace_after_s=3.0) as peers:
        await peers["a"].store.put("flag", "on")
        for old, new in zip("abc", "def", strict=True):
            others = "".join(sorted({*map(id_of, peers.all)} - {old}))
            if gone_first:
                await peers.shutdown(old)
            joined = await peers.join(new, via=others)
            with trio.fail_after(10):
                await joined.wait_ready()
            await joined.remove_member(old)
            voters = [member.role for member in joined.status().members.values()]
            assert ["voter"] * 3 == voters  # never two of three
            await trio.sleep(1.0)  # one that was removed has ended by then
            await served(peers)
        await peers.roles("def")


async def test_a_permanent_learner_is_ready_without_a_vote(autojump_clock: trio.abc.Clock) -> None:
    """A single-member cluster is also ready immediately."""
    async with running("a") as peers:
        await peers["a"].wait_ready()
        learner = await peers.join("b", learner=True)
        with trio.fail_after(1):
            await learner.wait_ready()
        assert "learner" == learner.status().members["b"].role


async def test_wait_ready_raises_cluster_closed_error_when_the_peer_stops(autojump_clock: trio.abc.Clock) -> None:
    async with running("abc", absent="bc") as peers, trio.open_nursery() as nursery:

        async def wait() -> None:
            with pytest.raises(ClusterClosedError):
                await peers["a"].wait_ready()

        nursery.start_soon(wait)
        await trio.sleep(30)
        assert peer_of(peers["a"]).monitor.is_leader is False
        await peers.shutdown("a")


# -- the doctors meanwhile ---------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_planned_changes_cause_no_doctor_findings(autojump_clock: trio.abc.Clock, tmp_path: Path) -> None:
    """That covers starts, restarts, new members and removals, apart from the member list. A longer absence is
    reported.
    """
    told: set[str] = set()
    async with running("abc", disks=tmp_path) as peers, trio.open_nursery() as nursery:

        async def watch_over() -> None:
            while True:
                for cluster in peers.all:
                    told.update(cluster.doctor())
                await trio.sleep(0.1)

        nursery.start_soon(watch_over)
        await peers["a"].store.put("flag", "on")
        for node_id in "abc":
            await peers.shutdown(node_id)
            await trio.sleep(10.0)
            await (await peers.start(node_id)).wait_ready()
        await (await peers.join("d")).wait_ready()
        await peers["d"].remove_member("a")
        await trio.sleep(10.0)
        assert {stale_list_finding("a")} == told
        await peers.shutdown("b")
        await trio.sleep(peers.settings.voter_replace_after_s + 1.0)
        assert any("cannot reach b: no connection for 30." in sentence for sentence in told)
        nursery.cancel_scope.cancel()


@pytest.mark.portable
async def test_a_returning_peer_is_dialed_at_once(autojump_clock: trio.abc.Clock, tmp_path: Path) -> None:
    """Otherwise, the peer would miss messages for a while, and the next restart could cost the quorum."""
    async with running("abc", disks=tmp_path, reconnect_delay_s=60.0, reconnect_delay_max_s=60.0) as peers:
        await peers["a"].store.put("flag", "on")
        for node_id in "abc":
            await peers.shutdown(node_id)
            await trio.sleep(5.0)
            back = await peers.start(node_id)
            with trio.fail_after(1.0):
                await back.wait_ready()
            await peers.shutdown(next(other for other in "abc" if other != node_id))
            with trio.fail_after(4.0):
                await back.store.put("back", node_id)
            for other in "abc":
                if other not in map(id_of, peers.all):
                    await peers.start(other)
            with trio.fail_after(1.0):
                await back.wait_ready()
