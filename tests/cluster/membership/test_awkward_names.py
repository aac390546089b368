"""Members behave the same way if their names contain the phrases that classify refusals."""

import shutil

import pytest
import trio
from support.clusters import running
from support.polling import until


async def test_doctor_advises_recovery_after_two_disks_are_lost(autojump_clock, tmp_path):
    lost = ["certificates-1", "same secret"]
    async with running(["a", *lost], disks=tmp_path) as peers, trio.open_nursery() as nursery:
        await peers["a"].store.put("k", 1)
        await trio.sleep(2)
        for name in lost:
            await peers.kill(name)
            shutil.rmtree(tmp_path / name)
        for name in lost:
            nursery.start_soon(peers.make(name, members=peers.members, join=True).run)
        await trio.sleep(14)
        assert "replikv recover" in " ".join(peers["a"].doctor())
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_partitioned", [False, True])
async def test_a_member_that_an_operator_removes_does_not_rejoin(autojump_clock, tmp_path, is_partitioned):
    async with running([f"it was silent for too long {number}" for number in range(3)], disks=tmp_path) as peers:
        leader = await peers.leader()
        await trio.sleep(2)
        name = peers.without(leader)[0].status().node_id
        if is_partitioned:  # the member learns of its removal from a refusal
            peers.network.isolate(name)
        await leader.remove_member(name)
        await trio.sleep(3)
        peers.network.heal()
        await until(lambda: name in peers.removed)
