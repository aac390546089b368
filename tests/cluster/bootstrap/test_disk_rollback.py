"""A peer whose disk was rolled back rejoins automatically, and does not count towards a quorum until it has."""

import contextlib
import random
import shutil
from pathlib import Path

import pytest
import structlog.testing
import trio
from support.clusters import Peers, QuickDisk, peer_of, running

from replikv import Cluster, ConfigurationError, OutcomeUnknownError, UnavailableError


def copy_disk(disks: Path, node_id: str) -> None:
    shutil.copytree(disks / node_id, disks / "copy", ignore=shutil.ignore_patterns("*.sock"))


async def set_back(peers: Peers, disks: Path, node_id: str) -> Cluster:
    """Start the peer on the copy, without any arguments that would help it."""
    await peers.kill(node_id)
    shutil.rmtree(disks / node_id)
    (disks / "copy").rename(disks / node_id)
    return await peers.restart(node_id)


async def led_by(peers: Peers, node_id: str) -> Cluster:
    await peers[node_id].wait_ready()
    await trio.sleep(0.5)
    await peers[node_id].transfer_leadership(node_id)
    await peers[node_id].store.barrier()
    return peers[node_id]


@pytest.mark.parametrize(("voters", "compacted"), [("ab", False), ("ab", True), ("abc", False), ("abcd", True)])
async def test_a_peer_with_a_rolled_back_disk_recovers_and_logs_the_rollback(
    autojump_clock: trio.abc.Clock, tmp_path: Path, voters: str, compacted: bool
) -> None:
    """It regains its data and its vote, and a restart does not undo that. A subscriber receives every change that the
    disk lost.
    """
    async with running(voters, disks=tmp_path, trailing_entries=1) as peers:
        leader = await led_by(peers, "a")
        copy_disk(tmp_path, "b")
        for value in range(5):
            await peers["b"].store.put("key", value)
        if compacted:
            await leader.snapshot()
        seen: list[object] = []
        with structlog.testing.capture_logs() as logs:
            healing = await set_back(peers, tmp_path, "b")
            healing.store.subscribe(lambda change: seen.append(change.value), since=0)
            await healing.store.put("key", 5)
            await peers.roles(voters)
        assert 1 == sum(line["event"] == "disk went back in time" for line in logs)
        identity = peer_of(healing).identity
        await trio.sleep(0.1)
        assert [0, 1, 2, 3, 4, 5] == seen
        await peers.shutdown("b")
        assert 5 == await (await peers.restart("b")).store.get("key")
        assert identity == peer_of(peers["b"]).identity


async def test_a_rolled_back_peer_recovers_even_if_every_address_it_knows_is_outdated(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """The peer contacts the members at the addresses from which they dial it."""
    async with running(disks=tmp_path) as peers:
        await led_by(peers, "a")
        copy_disk(tmp_path, "b")
        for node_id in "ac":
            await peers.shutdown(node_id)
            await (await peers.restart(node_id, address=f"new-{node_id}")).wait_ready()
        await led_by(peers, "a")
        await peers["b"].store.put("key", 1)
        healing = await set_back(peers, tmp_path, "b")
        assert 1 == await healing.store.get("key")
        await peers.roles("abc")


async def test_a_rolled_back_peer_does_not_count_towards_a_quorum_even_after_a_restart(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """After the rollback, only ``a`` has the acknowledged put. If ``b`` voted for ``c``, the put would be lost."""
    async with running(disks=tmp_path) as peers:
        await led_by(peers, "a")
        copy_disk(tmp_path, "b")
        await peers.kill("c")
        await peers["a"].store.put("key", "acknowledged")
        await set_back(peers, tmp_path, "b")
        await trio.sleep(4)
        assert not peers["a"].is_leader
        for node_id in "ab":
            await peers.kill(node_id)
        for node_id in "bc":
            await peers.restart(node_id)
        with pytest.raises(UnavailableError):
            await peers["c"].store.get("key")
        assert "was rolled back" in peers["b"].doctor()[0]
        await peers.restart("a")
        assert "acknowledged" == await peers["b"].store.get("key")
        await peers.roles("abc")


async def test_overwritten_entries_on_a_rolled_back_disk_are_never_applied(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """The rolled-back log is longer than the leader's, because it holds the uncommitted entries of a deposed leader."""
    async with running(disks=tmp_path) as peers:
        deposed = await led_by(peers, "b")
        await deposed.store.put("key", 0)
        peers.network.isolate("b")
        for _ in range(20):
            with trio.move_on_after(0.01):
                await deposed.store.put("never", 1)
        copy_disk(tmp_path, "b")
        await peers.kill("b")
        await peers["a"].store.put("key", 1)
        await (await peers.restart("b")).store.put("key", 2)
        await trio.sleep(0.5)
        healing = await set_back(peers, tmp_path, "b")
        seen: set[str] = set()
        healing.store.subscribe(lambda change: seen.add(change.key), since=0)
        assert 2 == await healing.store.get("key")
        await peers.roles("abc")
        await peers.converge()
        assert {"key"} == seen


async def test_a_peer_recovers_on_a_volume_that_was_mounted_late(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """The peer rejoins with an empty directory, and then restarts on its original one."""
    async with running(disks=tmp_path) as peers:
        await led_by(peers, "a")
        await peers.shutdown("b")
        (tmp_path / "b").rename(tmp_path / "copy")
        await (await peers.start("b", members=peers.members, join=["memory-a"])).store.put("key", 1)
        await peers.roles("abc")
        assert 1 == await (await set_back(peers, tmp_path, "b")).store.get("key")
        await peers.roles("abc")


async def test_a_permanent_learner_stays_a_learner_after_a_disk_rollback(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """This holds even if it restarts without any arguments."""
    async with running("a", disks=tmp_path) as peers:
        await peers.join("b", learner=True)
        copy_disk(tmp_path, "b")
        await peers["b"].store.put("key", 1)
        await trio.sleep(0.5)
        assert 1 == await (await set_back(peers, tmp_path, "b")).store.get("key")
        await trio.sleep(3)
        await peers.roles("a", "b")


async def test_a_peer_that_crashes_while_rejoining_does_not_bootstrap_a_new_cluster(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """The old data has been deleted, and the new data has not arrived. The peer restarts with the arguments of a sole
    initial member.
    """
    async with running("a", disks=tmp_path) as peers:
        await peers["a"].store.put("key", 1)
        await peers.shutdown("a")
        with contextlib.closing(QuickDisk(tmp_path / "a", segment_bytes=65536, snapshots_kept=2)) as disk:
            disk.mark_outdated()
            disk.clear()
        with pytest.raises(ConfigurationError, match="stopped while rejoining its cluster"):
            await peers.make("a").run()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 6))])
async def test_successive_disk_rollbacks_lose_no_acknowledged_put(
    autojump_clock: trio.abc.Clock, tmp_path: Path, seed: int
) -> None:
    """Randomly chosen voters, leaders or followers, are rolled back while frames are dropped and delayed."""
    chance = random.Random(seed)
    voters = ("ab", "abc", "abcde")[seed % 3]
    acknowledged: list[str] = []

    async def write(cluster: Cluster) -> None:
        while True:
            key = str(chance.random())
            with contextlib.suppress(UnavailableError, OutcomeUnknownError):
                await cluster.store.put(key, 1)
                acknowledged.append(key)
            await trio.sleep(0.1)

    async with running(voters, disks=tmp_path, seed=seed, snapshot_log_entries=40, trailing_entries=5) as peers:
        await led_by(peers, "a")
        writer = await peers.join("w", learner=True)
        peers.network.set_faults(loss=0.02, delay_s=(0.0, 0.02))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, writer)
            for node_id in chance.choices(voters, k=5):
                copy_disk(tmp_path, node_id)
                await trio.sleep(chance.uniform(0.1, 2))
                with trio.fail_after(40):
                    await (await set_back(peers, tmp_path, node_id)).wait_ready()
                await peers.roles(voters, "w")
            nursery.cancel_scope.cancel()
        await peers.converge()
        assert set() < set(acknowledged) <= set(peers["a"].store)


@pytest.mark.parametrize("voters", ["ab", "abc"])
async def test_a_late_mounted_volume_is_still_accepted_if_there_was_no_quorum_to_replace_it(
    autojump_clock: trio.abc.Clock, tmp_path: Path, voters: str
) -> None:
    """The peer first starts empty, and asks to join through a leader that has just lost its quorum. If that leader
    appended a binding for the empty directory, the original volume would be refused.
    """
    async with running(voters, disks=tmp_path) as peers:
        await (await led_by(peers, "a")).store.put("key", 1)
        for node_id in reversed(voters[1:]):
            await peers.shutdown(node_id)
        (tmp_path / "b").rename(tmp_path / "copy")
        await peers.start("b", members=peers.members, join=["memory-a"])
        await trio.sleep(4)
        assert 1 == await (await set_back(peers, tmp_path, "b")).store.get("key")


async def test_a_stale_join_request_does_not_replace_a_volume_that_has_returned(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """The peer first starts empty. Its join request waits at a new leader, and outlives the process that sent it."""
    async with running(disks=tmp_path) as peers:
        await led_by(peers, "c")
        await peers.shutdown("b")
        (tmp_path / "b").rename(tmp_path / "copy")
        await peers["c"].transfer_leadership("a")
        await peers.start("b", members=peers.members, join=["memory-a"])
        await trio.sleep(0.4)
        returned = await set_back(peers, tmp_path, "b")
        await trio.sleep(3)
        await returned.store.put("key", 1)
        await peers.roles("abc")


@pytest.mark.parametrize("own", [True, False])
async def test_a_disk_rolled_back_to_the_bootstrap_rejoins_only_its_own_cluster(
    autojump_clock: trio.abc.Clock, tmp_path: Path, own: bool
) -> None:
    """Such a disk records no origin and no incarnation bindings. The other cluster has the same id, members and
    addresses.
    """
    disks = tmp_path / "own"
    async with running(disks=disks) as peers:
        copy_disk(disks, "c")
        await led_by(peers, "a")
        await peers.kill("b")
        await peers["a"].store.put("key", 1)
        await set_back(peers, disks, "c")
        await trio.sleep(4)
        assert "was rolled back" in peers["c"].doctor()[0]
    if not own:
        async with running(disks=tmp_path / "other") as peers:
            await led_by(peers, "a")
        for node_id in "ab":
            shutil.rmtree(disks / node_id)
            (tmp_path / "other" / node_id).rename(disks / node_id)
    async with running(disks=disks) as peers:
        if own:
            await peers.roles("abc")
            assert 1 == await peers["c"].store.get("key")
        else:
            await peers["a"].store.put("other", 1)
            await trio.sleep(8)
            assert "does not recognize the data of 'c'" in peers["c"].doctor()[0]
            assert "other" not in peers["c"].store
