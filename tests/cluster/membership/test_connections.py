"""Voters connect to all members, and learners only to voters. Other connections are opened when they are needed."""

from pathlib import Path

import pytest
import trio
from support.clusters import Peers, membership_of, peer_of, running

from replikv import Settings
from replikv.peer.membership.addresses import LEADERLESS_TIMEOUTS

SETTINGS = Settings(voters_max=3)


def connections(peers: Peers, node_id: str) -> str:
    """The members to which the peer has an open connection for sending."""
    statistics = peer_of(peers[node_id]).supervisor._transport.statistics()
    return "".join(sorted(other for other, counters in statistics.items() if counters["connected"]))


async def connected(peers: Peers, wanted: dict[str, str]) -> None:
    """Wait until each of these peers has exactly these connections."""
    with trio.fail_after(20):
        while wanted != {node_id: connections(peers, node_id) for node_id in wanted}:  # noqa: ASYNC110  # nothing to wait on
            await trio.sleep(0.05)


async def test_learners_are_connected_to_voters_only(autojump_clock: trio.abc.Clock) -> None:
    """The missing connections cause no problem, and neither the doctor nor the status reports them."""
    async with running("abc", settings=SETTINGS) as peers:
        for node_id in "xyz":
            await peers.join(node_id)
        await peers.roles("abc", "xyz")
        await connected(peers, {"a": "bcxyz", "b": "acxyz", "c": "abxyz", "x": "abc", "y": "abc", "z": "abc"})
        await trio.sleep(10)
        assert "abc" == connections(peers, "x")
        for cluster in peers.all:
            assert [] == cluster.doctor()
            assert set("abcxyz") == set(cluster.status().members)
        for _ in range(SETTINGS.election_ticks):
            assert all(progress.active for progress in (await peers.leader()).status().progress.values())
            await trio.sleep(SETTINGS.heartbeat_interval_s)


async def test_a_learner_finds_a_new_leader_as_quickly_as_a_voter(autojump_clock: trio.abc.Clock) -> None:
    """Its pending puts return within one heartbeat interval of a voter's."""
    async with running("abc", settings=SETTINGS) as peers:
        for node_id in "xy":
            await peers.join(node_id)
        await peers.roles("abc", "xy")
        leader = (await peers.leader()).status().node_id
        voter = min(set("abc") - {leader})
        returned: dict[str, float] = {}

        async def put(node_id: str) -> None:
            await peers[node_id].store.put(node_id, 1)
            assert 1 == await peers[node_id].store.get(node_id)
            returned[node_id] = trio.current_time()

        await peers.kill(leader)
        async with trio.open_nursery() as nursery:
            for node_id in (voter, "x", "y"):
                nursery.start_soon(put, node_id)
        assert max(returned.values()) <= returned[voter] + SETTINGS.heartbeat_interval_s


async def test_learners_look_for_a_leader_among_each_other_when_there_is_none(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """They do so only after several election timeouts, and close these connections when there is a leader."""
    async with running("abc", settings=SETTINGS, disks=tmp_path) as peers:
        for node_id in "xy":
            await peers.join(node_id)
        await peers.roles("abc", "xy")
        first = (await peers.leader()).status().node_id
        await peers.kill(first)
        with trio.move_on_after(LEADERLESS_TIMEOUTS * SETTINGS.election_timeout_s):
            while True:
                assert "y" not in connections(peers, "x")
                await trio.sleep(0.05)
        for node_id in set("abc") - {first}:
            await peers.kill(node_id)
        await connected(peers, {"x": "y", "y": "x"})
        for node_id in "abc":
            await peers.restart(node_id)
        await connected(peers, {"x": "abc", "y": "abc"})


@pytest.mark.slow
async def test_connections_follow_role_changes(autojump_clock: trio.abc.Clock, tmp_path: Path) -> None:
    """A new voter dials the learners, and a former voter closes these connections."""
    async with running("abc", settings=SETTINGS, disks=tmp_path, voter_replace_after_s=5.0) as peers:
        for node_id in "xyz":
            await peers.join(node_id)
        await peers.roles("abc", "xyz")
        await peers["b"].change_members(promote=["x"], remove=["a"])
        await connected(peers, {"b": "cxyz", "c": "bxyz", "x": "bcyz", "y": "bcx", "z": "bcx"})
        await peers.kill("b")
        with trio.fail_after(40):
            while membership_of(peers["c"]).is_voter("b"):  # noqa: ASYNC110  # nothing to wait on
                await trio.sleep(0.1)
        await peers.restart("b")
        voters = "".join(sorted(membership_of(peers["c"]).voters))
        [learner] = set("yz") - set(voters)
        await connected(peers, {"b": voters, learner: voters})


async def test_a_learner_reconnects_after_all_the_voters_that_it_knew_were_replaced(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """The learner has also moved to a new address, and knows the current voters only as learners."""
    async with running("ab", settings=SETTINGS, disks=tmp_path) as peers:
        for node_id in "xyz":
            await peers.join(node_id, learner=True)
        await peers.roles("ab", "xyz")
        await peers.shutdown("x")
        await peers["y"].change_members(promote=["y", "z"], remove=["a", "b"])
        await peers["y"].store.put("key", 1)
        await peers.restart("x", address="elsewhere")
        with trio.fail_after(2 * LEADERLESS_TIMEOUTS * SETTINGS.election_timeout_s):
            await peers["x"].wait_leader()
        assert 1 == peers["x"].store["key"]
        await connected(peers, {"x": "yz", "y": "xz", "z": "xy"})
