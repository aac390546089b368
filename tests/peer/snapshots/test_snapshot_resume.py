"""If a sender is lost, the received chunks are kept for a while, and the next sender of the same snapshot sends only
the rest."""

from collections.abc import Iterable

import pytest
import trio
import trio.testing
from snapshot_channels import (
    Follower,
    OneWay,
    WatchedStorage,
    begin,
    end_of,
    finish,
    metadata_at,
    sender,
    state,
    store,
    stored,
)

from replikv.peer.snapshots.channel import ACCEPTED, CHUNK, IDLE_TIMEOUT_S, REFUSED, encode_resume
from replikv.raft.entries import SnapshotMetadata
from replikv.settings import Settings
from replikv.storage.memory import VolatileStorage

LARGE = state(2000)
CHUNKS = list(LARGE.snapshot())
RESUME_S = Settings().snapshot_resume_s


@pytest.fixture
async def follower(nursery: trio.Nursery) -> Follower:
    return Follower(nursery)


def writers(follower: Follower) -> int:
    assert isinstance(follower.storage, WatchedStorage)
    return follower.storage.open_writers


async def break_off(follower: Follower, chunks: Iterable[bytes], *, term: int = 1, index: int = 9) -> None:
    """A sender that is lost after so many chunks."""
    channel = await begin(follower, term=term, index=index)
    assert encode_resume(0) == await channel.receive()
    for chunk in chunks:
        await channel.send(CHUNK + chunk)
    await trio.testing.wait_all_tasks_blocked()
    await channel.aclose()
    await trio.testing.wait_all_tasks_blocked()


async def test_a_broken_transfer_resumes(autojump_clock: trio.abc.Clock, follower: Follower) -> None:
    """Each chunk is sent about once, however often the channel breaks."""
    transport = OneWay(follower, frames=[6, 5, 5])
    sending, reports = sender(stored(LARGE, 9), transport)
    for _ in range(3):
        await sending.send("b", 1, 9)
        await trio.testing.wait_all_tasks_blocked()
        assert 1 == writers(follower)
        await trio.sleep(RESUME_S * 0.9)
    await sending.send("b", 1, 9)
    assert [("b", True)] * 3 + [("b", False)] == reports
    assert [5, 4, 4] == [channel.chunks_sent for channel in transport.opened[:3]]
    assert len(CHUNKS) - 13 == transport.opened[3].chunks_sent
    assert LARGE.digest() == follower.replica.digest()
    with follower.storage.open_snapshot(9) as (_, chunks):
        assert CHUNKS == list(chunks)
    assert 0 == writers(follower)


async def test_a_timed_out_sender_can_resume(autojump_clock: trio.abc.Clock, follower: Follower) -> None:
    """Its transfer has ended, but the chunks are kept."""
    channel = await begin(follower)
    assert encode_resume(0) == await channel.receive()
    await channel.send(CHUNK + CHUNKS[0])
    await trio.sleep(IDLE_TIMEOUT_S * 2)
    with pytest.raises(trio.EndOfChannel):
        await channel.receive()
    channel = await begin(follower)
    assert encode_resume(1) == await channel.receive()
    assert ACCEPTED == await finish(channel, LARGE, had=1)


async def test_a_new_leader_resumes_the_transfer_of_the_old_one(
    autojump_clock: trio.abc.Clock, follower: Follower
) -> None:
    """Equal logs give equal chunks. The new leader replaces the old one, even if that is still connected."""
    stalled = await begin(follower, term=1, peer="a")
    assert encode_resume(0) == await stalled.receive()
    for chunk in CHUNKS[:7]:
        await stalled.send(CHUNK + chunk)
    await trio.testing.wait_all_tasks_blocked()
    transport = OneWay(follower)
    sending, reports = sender(stored(LARGE, 9), transport)
    await sending.send("b", 2, 9)
    assert [("b", False)] == reports
    assert len(CHUNKS) - 7 == transport.opened[0].chunks_sent
    assert 2 == follower.installed[0].term
    assert LARGE.digest() == follower.replica.digest()
    with pytest.raises(trio.EndOfChannel):
        await stalled.receive()


async def test_differing_chunks_of_two_senders_are_detected(autojump_clock: trio.abc.Clock, follower: Follower) -> None:
    """The digest does not match, so nothing is installed or kept. The next attempt starts from the beginning and
    succeeds.
    """
    await break_off(follower, list(state(2000, value=1).snapshot())[:7])
    transport = OneWay(follower)
    sending, reports = sender(stored(LARGE, 9), transport)
    await sending.send("b", 1, 9)
    assert [("b", True)] == reports
    assert [] == follower.installed
    assert 0 == writers(follower)
    await sending.send("b", 1, 9)
    assert [("b", True), ("b", False)] == reports
    assert len(CHUNKS) == transport.opened[1].chunks_sent
    assert LARGE.digest() == follower.replica.digest()


@pytest.mark.parametrize("frames", [[], CHUNKS[7:], [b"more"], [*CHUNKS[7:], b"more"]], ids=range(4))
async def test_a_wrong_number_of_chunks_is_detected(
    autojump_clock: trio.abc.Clock, follower: Follower, frames: list[bytes]
) -> None:
    await break_off(follower, CHUNKS[:7])
    channel = await begin(follower)
    assert encode_resume(7) == await channel.receive()
    for chunk in frames:
        await channel.send(CHUNK + chunk)
    await channel.send(end_of(CHUNKS[:-1]))
    assert REFUSED == (await channel.receive())[:1]
    assert [] == follower.installed
    assert 0 == writers(follower)


@pytest.mark.parametrize(
    "other", [metadata_at(10), metadata_at(8), SnapshotMetadata(9, 2, metadata_at(9).membership)], ids=range(3)
)
async def test_another_snapshot_discards_the_kept_chunks(
    autojump_clock: trio.abc.Clock, follower: Follower, other: SnapshotMetadata
) -> None:
    """It starts from the beginning, and so does the first snapshot if it is sent again."""
    await break_off(follower, CHUNKS[:7])
    transport = OneWay(follower, frames=[3])
    storage = VolatileStorage()
    writer = storage.create_snapshot(other)
    for chunk in CHUNKS:
        writer.write(chunk)
    writer.commit()
    sending, _ = sender(storage, transport)
    await sending.send("b", 1, 1)
    assert 2 == transport.opened[0].chunks_sent
    assert 1 == writers(follower)
    channel = await begin(follower)
    assert encode_resume(0) == await channel.receive()


async def test_kept_chunks_expire(autojump_clock: trio.abc.Clock, follower: Follower) -> None:
    """Until then, the lock is held, because the storage can write only one snapshot at a time."""
    for _ in range(2):
        await break_off(follower, CHUNKS[:7])
        await trio.sleep(RESUME_S - 0.1)
        assert follower.lock.locked()
        assert 1 == writers(follower)
        await trio.sleep(0.2)
        assert not follower.lock.locked()
        assert 0 == writers(follower)
    channel = await begin(follower)
    assert encode_resume(0) == await channel.receive()
    assert ACCEPTED == await finish(channel, LARGE)


async def test_chunks_are_kept_for_snapshot_resume_s_after_the_sender_is_lost(
    autojump_clock: trio.abc.Clock, nursery: trio.Nursery
) -> None:
    follower = Follower(nursery, settings=Settings(snapshot_resume_s=5.0))
    await break_off(follower, CHUNKS[:7])
    await trio.sleep(4.9)
    assert follower.lock.locked()
    await trio.sleep(0.2)
    assert not follower.lock.locked()


async def test_a_sender_of_an_earlier_term_cannot_resume(autojump_clock: trio.abc.Clock, follower: Follower) -> None:
    """It is rejected, and the kept chunks stay."""
    await break_off(follower, CHUNKS[:7], term=5)
    assert REFUSED == (await (await begin(follower, term=4)).receive())[:1]
    assert encode_resume(7) == await (await begin(follower, term=5)).receive()


async def test_a_stopping_peer_discards_the_kept_chunks(autojump_clock: trio.abc.Clock) -> None:
    """A transfer cannot be resumed after the peer has stopped."""
    async with trio.open_nursery() as nursery:
        follower = Follower(nursery)
        await break_off(follower, CHUNKS[:7])
        assert 1 == writers(follower)
        nursery.cancel_scope.cancel()
    assert 0 == writers(follower)
    assert not follower.lock.locked()


async def test_a_lost_last_frame_is_resent_alone(autojump_clock: trio.abc.Clock, follower: Follower) -> None:
    await break_off(follower, CHUNKS)
    transport = OneWay(follower)
    sending, _ = sender(stored(LARGE, 9), transport)
    await sending.send("b", 1, 9)
    assert 0 == transport.opened[0].chunks_sent
    assert LARGE.digest() == follower.replica.digest()


async def test_a_full_disk_discards_the_kept_chunks(autojump_clock: trio.abc.Clock, follower: Follower) -> None:
    """Nothing is kept of a snapshot that could not be written."""
    assert isinstance(follower.storage, WatchedStorage)
    await break_off(follower, CHUNKS[:7])
    follower.storage.chunks_until_full = 9
    sending, reports = sender(stored(LARGE, 9), OneWay(follower))
    await sending.send("b", 1, 9)
    assert 0 == writers(follower)
    assert not follower.lock.locked()
    follower.storage.chunks_until_full = None
    await sending.send("b", 1, 9)
    assert [("b", True), ("b", False)] == reports


async def test_a_local_snapshot_waits_while_chunks_are_kept(autojump_clock: trio.abc.Clock, follower: Follower) -> None:
    """The storage does not allow two snapshots at the same time."""
    await break_off(follower, CHUNKS[:7])
    waited = trio.current_time()
    async with follower.lock:
        store(follower.storage, CHUNKS, 5)
    assert trio.current_time() - waited == pytest.approx(RESUME_S)
