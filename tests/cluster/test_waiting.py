"""A peer that is waiting for other members logs that, without any configuration."""

import pytest
import structlog.testing
import trio
from support.clusters import running
from support.tiers import slow

from replikv import UnavailableError


@pytest.mark.parametrize("alone_s", [30, slow(600)])
async def test_a_lone_peer_logs_the_missing_members_once(autojump_clock: trio.abc.Clock, alone_s: int) -> None:
    """It logs one line a few seconds after it starts, and another once there is a leader."""
    async with running("abc", absent="abc", join=False) as peers:
        with structlog.testing.capture_logs() as logs:
            await peers.start("a")
            await trio.sleep(3)
            early = [line for line in logs if line["log_level"] == "warning"]
            await trio.sleep(alone_s)
            await peers.start("b")
            await peers["a"].wait_leader()
            await trio.sleep(1)
        assert [] == early
        waiting, over = [line for line in logs if line["log_level"] == "warning"]
        assert ("waiting for a leader", "a") == (waiting["event"], waiting["node"])
        assert "2 of 3 voters unreachable" in waiting["reason"]
        assert "b, c" in waiting["reason"]
        assert ("leader found", "a") == (over["event"], over["node"])
        assert 3 <= over["waited_s"] - alone_s < 10


async def test_a_second_outage_within_a_minute_is_logged_too(autojump_clock):
    async with running("abc") as peers:
        with structlog.testing.capture_logs() as logs:
            for groups in (["a", "bc"], ["a", "b", "c"]):
                await peers["a"].wait_leader()
                await trio.sleep(1)
                peers.network.partition(*groups)
                await trio.sleep(10 + len(groups))
                peers.network.heal()
            await peers["a"].wait_leader()
            await trio.sleep(1)
        events = [line["event"] for line in logs if line["log_level"] == "warning" and line.get("node") == "a"]
        assert 2 * ["waiting for a leader", "leader found"] == events


async def test_a_learner_does_not_blame_the_voter_that_is_running(autojump_clock, tmp_path):
    async with running("abc", disks=tmp_path) as peers:
        learner = await peers.join("d", learner=True)
        await learner.store.put("key", 1)
        for node_id in "bc":
            await peers.shutdown(node_id)
        await trio.sleep(10)
        with pytest.raises(UnavailableError, match="2 of 3 voters cannot be reached from d: b, c;"):
            await learner.store.put("key", 2)


async def test_a_leader_change_logs_no_warning(autojump_clock: trio.abc.Clock) -> None:
    """Elections are normal in a healthy cluster."""
    async with running("abc") as peers:
        with structlog.testing.capture_logs() as logs:
            leader = await peers["a"].wait_leader()
            await peers[leader].transfer_leadership("b" if leader != "b" else "c")
            await trio.sleep(30)
        assert [] == [line for line in logs if line["log_level"] == "warning"]
