"""Members with different limits: during a change of the settings, and after a limit was lowered below the size of
stored data."""

import contextlib
import dataclasses
from pathlib import Path

import pytest
import trio
from support.clusters import HEALED_S, Peers, id_of, peer_of, running

from replikv import Cluster, Settings, ValueTooLargeError
from replikv.demo.ports import HOST, free_ports
from replikv.settings import KIB, MIB

LARGE = Settings(value_bytes_max=6 * MIB, command_bytes_max=8 * MIB, entry_bytes_max=12 * MIB, snapshot_log_entries=20)
SMALL = Settings(
    value_bytes_max=4 * KIB,
    key_bytes_max=KIB,
    command_bytes_max=8 * KIB,
    entry_bytes_max=16 * KIB,
    message_bytes_max=16 * KIB,
    snapshot_chunk_bytes=16 * KIB,
    frame_bytes_max=96 * KIB,
    snapshot_log_entries=20,
    trailing_entries=5,
)
TIGHT = dataclasses.replace(SMALL, outbox_bytes_max=128 * KIB)
"""As ``SMALL``, and not even an outbox holds a large value."""


async def start_all(peers: Peers, settings: dict[str, Settings]) -> None:
    for node_id, own in settings.items():
        await peers.start(node_id, own)
    await peers.leader()


async def lead(peers: Peers, node_id: str) -> None:
    if not peers[node_id].is_leader:
        await peers[node_id].transfer_leadership(node_id)


async def has(cluster: Cluster, key: str, value: object) -> None:
    """Wait until the replica of this peer has the value."""
    with trio.fail_after(HEALED_S):
        while cluster.store.local.get(key) != value:  # noqa: ASYNC110  # nothing to wait on
            await trio.sleep(0.05)


@pytest.mark.fast_cases(first=1)
@pytest.mark.parametrize("leader", ["a", "c"])
@pytest.mark.parametrize("larger", ["a", "ab", "abc"])
async def test_value_limits_can_be_raised_one_peer_at_a_time(
    autojump_clock: trio.abc.Clock, larger: str, leader: str
) -> None:
    """A peer with the new settings can put larger values, whatever the leader's settings are, and all members receive
    them.
    """
    async with running(absent="abc") as peers:
        await start_all(peers, {node_id: LARGE if node_id in larger else SMALL for node_id in "abc"})
        await lead(peers, leader)
        value = bytes(5 * MIB)
        await peers["a"].store.put("large", value)
        with trio.fail_after(1):
            await peers["c"].store.put("small", 1)
        for cluster in peers.all:
            await has(cluster, "large", value)
            await has(cluster, "small", 1)


@pytest.mark.portable
async def test_a_member_with_smaller_limits_receives_larger_values_in_a_snapshot(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    """Chunks that exceed its frame limit are sent in fragments, both to a returning member and to a joining one."""
    async with running(absent="abc", disks=tmp_path) as peers:
        await start_all(peers, {"a": LARGE, "b": LARGE, "c": SMALL})
        await lead(peers, "a")
        await peers.shutdown("c")
        value = bytes(3 * MIB) + b"end"
        await peers["a"].store.put("large", value)
        for number in range(30):
            await peers["a"].store.put("small", number)
        await peers["a"].snapshot()
        await peers.start("c", SMALL)
        await peers.join("d", settings=SMALL)
        for cluster in peers.all:
            await has(cluster, "large", value)
            await has(cluster, "small", 29)


async def test_an_entry_above_the_outbox_limit_is_sent_as_a_snapshot(
    autojump_clock: trio.abc.Clock, tmp_path: Path
) -> None:
    async with running(absent="abc", disks=tmp_path) as peers:
        await start_all(peers, {"a": LARGE, "b": LARGE, "c": LARGE})
        await peers.shutdown("c")
        value = bytes(MIB)
        await peers["a"].store.put("large", value)
        await has(peers["b"], "large", value)
        await peers.shutdown("a")
        await peers.shutdown("b")
        await peers.start("a", TIGHT)
        await peers.start("c", TIGHT)
        with trio.fail_after(HEALED_S):
            await peers["a"].store.put("small", 1)
        assert peers["a"].is_leader
        await has(peers["c"], "large", value)
        await has(peers["c"], "small", 1)


async def test_a_value_that_any_member_could_not_replicate_is_refused_immediately(
    autojump_clock: trio.abc.Clock,
) -> None:
    """The error names that member."""
    async with running(absent="abc") as peers:
        await start_all(peers, {"a": LARGE, "b": LARGE, "c": TIGHT})
        for leader in "abc":
            await lead(peers, leader)
            begun = trio.current_time()
            for node_id in "ab":
                with pytest.raises(ValueTooLargeError, match=r"c accepts at most 49,152; .* restart c with the Sett"):
                    await peers[node_id].store.put("large", bytes(MIB))
            assert begun == trio.current_time()
            await peers["a"].store.put("fits", bytes(40 * KIB))
        for cluster in peers.all:
            assert any(reason.startswith("c ") for reason in cluster.doctor())


@pytest.mark.portable
async def test_entries_fit_the_limits_of_all_members(autojump_clock: trio.abc.Clock) -> None:
    """A peer that allows large entries batches many concurrent commands, but every entry still fits a member with a
    small outbox.
    """
    async with running(absent="abc") as peers:
        await start_all(peers, {"a": LARGE, "b": LARGE, "c": TIGHT})
        for leader in "ac":
            await lead(peers, leader)
            async with trio.open_nursery() as nursery:
                for number in range(100):
                    nursery.start_soon(peers["a"].store.put, f"{leader}{number}", bytes(10 * KIB))
        for cluster in peers.all:
            log = peer_of(cluster).supervisor.driver.node.raft.log
            assert max(len(entry.data) for entry in log.entries(log.first_index())) <= 64 * KIB, id_of(cluster)


@pytest.mark.portable
async def test_differing_limits_work_over_tcp() -> None:
    """TCP closes the connection on a frame over the limit. Entries, forwarded commands and the snapshot of a new member
    stay below it."""
    ports = [f"{HOST}:{port}" for port in free_ports(4)]
    members = dict(zip("abc", ports, strict=False))
    async with contextlib.AsyncExitStack() as stack:
        peers = {
            node_id: await stack.enter_async_context(
                Cluster(node_id, members=members, settings=LARGE if node_id == "a" else SMALL)
            )
            for node_id in members
        }
        value = bytes(2 * MIB) + b"end"
        with trio.fail_after(30):
            for leader in "ab":
                await peers["a"].wait_leader()
                if not peers[leader].is_leader:
                    await peers["a"].transfer_leadership(leader)
                await peers["a"].store.put(f"by {leader}", value)
            async with Cluster("d", address=ports[3], join=[ports[2]], settings=SMALL) as newcomer:
                for peer in (*peers.values(), newcomer):
                    assert value == await peer.store.get("by a") == await peer.store.get("by b")
