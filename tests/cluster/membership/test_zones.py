"""A cluster in three zones survives the loss of any one of them, however its members came and went."""

import dataclasses

import pytest
import trio
from structlog.testing import capture_logs
from support.clusters import membership_of, running
from support.pods import QUICK, deployment, logged
from support.polling import until

from replikv import Settings


async def start(pods, **zones):
    """Start pods in the given zones, and wait until all pods are ready."""
    for name, zone in zones.items():
        pods.start(name, settings=dataclasses.replace(QUICK, zone=zone, recover_quorum=False))
    await pods.ready()


async def begin(pods):
    await start(pods, a="x", b="y", c="z")
    await pods["a"].store.put("discount", 15)


@pytest.mark.parametrize(("later", "lost"), [("x", "ad"), pytest.param("xxyz", "ade", marks=pytest.mark.slow)])
async def test_writes_survive_the_loss_of_the_zone_whose_pods_started_first(autojump_clock, tmp_path, later, lost):
    async with deployment(tmp_path) as pods:
        await begin(pods)
        for name, zone in zip("defg", later, strict=False):
            await start(pods, **{name: zone})
        await trio.sleep(1)
        await pods["a"].transfer_leadership("a")
        await pods.crash(lost)
        await trio.sleep(5)
        await pods.check(within_s=1)


@pytest.mark.portable
async def test_a_pod_whose_vote_is_withheld_is_ready_and_delays_no_shutdown(autojump_clock, tmp_path):
    async with deployment(tmp_path) as pods:
        await begin(pods)
        await start(pods, d="x")
        with capture_logs() as logs, trio.fail_after(10):
            await pods["d"].wait_ready()
            await trio.sleep(5)
        assert ("abc", []) == (pods.voters(), logged(logs, "changing voters"))
        with trio.fail_after(1):
            await pods.delete("b")
        await until(lambda: pods.voters() == "acd", 1)


@pytest.mark.slow
async def test_a_rollout_with_surge_ends_with_one_vote_in_each_zone(autojump_clock, tmp_path):
    """Each new pod lands in a different zone from the pod that it replaces."""
    async with deployment(tmp_path) as pods:
        await begin(pods)
        for old, new, zone in zip("abc", "def", "yzx", strict=True):
            await start(pods, **{new: zone})
            await pods.delete(old)
            await pods.check(within_s=2)
        await until(lambda: pods.voters() == "def", 2)


async def test_a_leader_in_the_crowded_zone_keeps_leading(autojump_clock):
    async with running("abc", zone="x") as peers:
        await (await peers.leader()).transfer_leadership("c")
        await peers.leader()
        term = peers["c"].status().term
        await peers.join("d", settings=Settings(zone="y"))
        await peers.roles("abcd")
        await peers.join("e", settings=Settings(zone="z"))
        await peers.roles("cde", "ab")
        assert ("c", term) == (peers["e"].status().leader, peers["e"].status().term)


async def test_votes_follow_a_durable_member_that_moves_to_another_zone(autojump_clock, tmp_path):
    async with running("a", disks=tmp_path, zone="x") as peers:
        for node_id, zone in zip("bcd", "yzw", strict=True):
            await peers.join(node_id, settings=Settings(zone=zone))
        await peers.roles("abcd")
        for zone, voters, learners in (("x", "abc", "d"), ("w", "abcd", "")):
            await peers.shutdown("d")
            await peers.restart("d", settings=Settings(zone=zone))
            await peers.roles(voters, learners)


async def test_an_operator_can_move_a_vote_but_not_crowd_a_zone(autojump_clock):
    async with running("a", zone="x") as peers:
        for node_id, zone in zip("bcd", "yzz", strict=True):
            await peers.join(node_id, settings=Settings(zone=zone))
            await peers[node_id].wait_ready()
        await peers["a"].promote("d")
        await peers.roles("abc", "d")
        await peers["a"].change_members(promote=["d"], remove=["c"])
        await trio.sleep(3)
        assert {*"abd"} == membership_of(peers["a"]).voters


@pytest.mark.slow
async def test_doctor_reports_a_crowded_zone(autojump_clock, tmp_path):
    """It does so only after a minute, and only if a third zone could help."""
    async with running("ab", disks=tmp_path, zone="x") as peers:
        for node_id, zone in zip("cd", "yz", strict=True):
            await peers.join(node_id, settings=Settings(zone=zone))
        await trio.sleep(70)
        assert [] == peers["a"].doctor()
        await peers.shutdown("d")
        await trio.sleep(50)
        assert not any("zone 'x'" in f for f in peers["a"].doctor())
        await trio.sleep(50)
        assert all(any("zone 'x' holds 2 of 3" in f for f in c.doctor()) for c in peers.all)
        await peers.restart("d", settings=Settings(zone="z"))
        await trio.sleep(5)
        assert [[]] * 4 == [c.doctor() for c in peers.all]
