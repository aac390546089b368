"""Members that stay unreachable are removed automatically, and can rejoin."""

from pathlib import Path

import pytest
import structlog.testing
import trio
from support.clusters import running

from replikv.peer.runtime import Runtime
from replikv.transport.memory import _Fabric


@pytest.mark.slow
async def test_unreachable_in_memory_peers_are_removed_within_a_minute(autojump_clock: trio.abc.Clock) -> None:
    """One is a killed voter, the other a learner that shut down. Both then rejoin with their original arguments."""
    async with running() as peers:
        await (await peers.join("d", learner=True)).wait_ready()
        await peers.shutdown("d")
        await peers.kill("a")
        await peers.roles("bc", within_s=60)
        findings = [finding for cluster in peers.all for finding in cluster.doctor()]
        assert all(finding.startswith("REPLIKV_MEMBERS (members=) lists") for finding in findings)
        await peers.start("a")
        await peers.join("d", via="b", learner=True)
        await peers.roles("abc", "d")


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("hears", [False, True])
async def test_a_peer_that_was_removed_during_a_partition_rejoins(
    autojump_clock: trio.abc.Clock, tmp_path: Path, durable: bool, hears: bool
) -> None:
    """It keeps running, even if the partition was one-way and it could still hear the leader."""
    disks = tmp_path if durable else None
    async with running("a", disks=disks, memory_member_remove_after_s=6, member_remove_after_s=6) as peers:
        away = await peers.join("b", learner=True)
        await away.wait_ready()
        peers.network.cut("b", "a")
        if not hears:
            peers.network.cut("a", "b")
        await trio.sleep(8)
        assert ["a"] == list(peers["a"].status().members)
        await peers["a"].store.put("key", 1)
        peers.network.heal()
        assert 1 == await away.store.get("key")
        await peers.roles("a", "b")


@pytest.mark.portable
async def test_automatic_removal_keeps_at_least_three_durable_voters(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """Of five voters, two that are killed are removed, but a third is not. A removed voter rejoins with only its data
    directory.
    """
    async with running("abcde", disks=tmp_path, member_remove_after_s=5) as peers:
        await peers["a"].wait_ready()
        await trio.sleep(1)
        for node_id in "de":
            await peers.kill(node_id)
        await peers.roles("abc", within_s=15)
        await peers.kill("c")
        await trio.sleep(10)
        await peers.roles("abc")
        await peers.restart("c")
        await peers.restart("d")
        await peers.roles("abcd")


async def test_a_new_members_removal_timeout_starts_when_it_is_added(autojump_clock: trio.abc.Clock) -> None:
    """The timeout does not count from the leader's election."""
    async with running("a", member_remove_after_s=5) as peers:
        await trio.sleep(10)
        await peers["a"].add_member("b", "memory-b", learner=True)
        await trio.sleep(4)
        assert "b" in peers["a"].status().members
        await peers.roles("a")


async def test_a_peer_is_not_removed_while_it_receives_a_large_state(autojump_clock: trio.abc.Clock) -> None:
    """Otherwise it could never finish joining."""
    async with running("a", memory_member_remove_after_s=5, snapshot_send_bytes_per_s=50_000) as peers:
        await peers["a"].store.update({str(number): bytes(50_000) for number in range(12)})
        begun = trio.current_time()
        await peers.join("b")
        assert trio.current_time() > begun + 8
        assert "b" in peers["a"].status().members


async def test_a_peer_that_is_removed_before_its_first_snapshot_asks_again(autojump_clock, monkeypatch):
    """The sender stalls twice, until the peer has been removed. Each attempt gets the full timeout."""
    stalls_s = []
    send = Runtime.send_first_snapshot

    async def stall(runtime, channel, node_id, index):
        if len(stalls_s) < 2:
            began = trio.current_time()
            while node_id in runtime.admission.membership.ids:
                await runtime.driver.membership_changed.wait()
            stalls_s.append(trio.current_time() - began)
        await send(runtime, channel, node_id, index)

    monkeypatch.setattr(Runtime, "send_first_snapshot", stall)
    async with running("a", memory_member_remove_after_s=5) as peers:
        await (await peers.join("b", learner=True)).store.put("key", 1)
        await peers.roles("a", "b")
    assert [True, True] == [stall_s >= 5 for stall_s in stalls_s], stalls_s


async def test_unreachable_learners_are_dialed_rarely_and_reported_once(
    autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They share one ``doctor()`` finding. A learner that does start is connected immediately."""
    dials: list[float] = []
    reach = _Fabric.reach

    def count(fabric, hello, address):
        if address == "memory-b":
            dials.append(trio.current_time())
        return reach(fabric, hello, address)

    monkeypatch.setattr(_Fabric, "reach", count)
    async with running("a", heartbeat_interval_s=0.5) as peers:
        with structlog.testing.capture_logs() as logs:
            for node_id in "bcdefgh":
                await peers["a"].add_member(node_id, f"memory-{node_id}", learner=True)
            await trio.sleep(300)
        assert 1 <= sum(at > trio.current_time() - 120 for at in dials) <= 4
        assert 7 == sum(line["event"] == "not connected to peer" for line in logs)
        (sentence,) = peers["a"].doctor()
        assert sentence.startswith("a cannot reach 7 learners")
        with trio.fail_after(2):
            await (await peers.join("b")).store.put("key", 1)


async def test_a_peer_rejoins_when_the_cause_of_its_removal_is_forgotten(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """The remaining member has compacted its log and restarted since the removal."""
    async with running("a", disks=tmp_path, member_remove_after_s=5, trailing_entries=1) as peers:
        await (await peers.join("b", learner=True)).wait_ready()
        await peers.kill("b")
        await peers.roles("a", within_s=15)
        for value in range(5):
            await peers["a"].store.put("key", value)
        await peers["a"].snapshot()
        await peers.shutdown("a")
        await peers.restart("a")
        assert 4 == await (await peers.join("b", learner=True)).store.get("key")


@pytest.mark.parametrize("catches_up", [False, True])
async def test_a_forgotten_removal_may_predate_the_first_heartbeat_after_a_restart(
    autojump_clock, tmp_path, catches_up
):
    """A leader can still reach a peer whose removal it is committing. Catching up shows that the removal came later."""
    async with running("a", disks=tmp_path, member_remove_after_s=60, trailing_entries=1) as peers:
        await (await peers.join("b", learner=True)).wait_ready()
        await peers.kill("b")
        peers.network.set_faults(delay_s=(0.02, 0.02))
        restarted = await peers.join("b", learner=True)
        while not restarted.status().leader:  # noqa: ASYNC110  # nothing to wait on
            await trio.sleep(0.005)
        if catches_up:
            await trio.sleep(0.5)
        peers.network.isolate("b")
        await peers["a"].remove_member("b")
        for value in range(5):
            await peers["a"].store.put("key", value)
        await peers["a"].snapshot()
        await peers.shutdown("a")
        await peers.restart("a")
        peers.network.heal()
        await trio.sleep(10)
        assert (catches_up, catches_up) == ("b" not in peers["a"].status().members, "b" in peers.removed)
