"""Receiving a snapshot: it is installed completely or not at all, and no sender can block the receiver forever."""

import threading
from collections.abc import Iterator

import pytest
import trio
import trio.testing
from snapshot_channels import Follower, WatchedStorage, begin, end_of, finish, metadata_at, state

from replikv.errors import UpgradeRequiredError
from replikv.machine.base import StateMachine
from replikv.machine.envelope import CommandKind, Envelope
from replikv.machine.replica import Replica
from replikv.peer.snapshots.channel import ACCEPTED, CHUNK, END, IDLE_TIMEOUT_S, KEEPALIVE, REFUSED, encode_resume
from replikv.peer.snapshots.taking import SnapshotTaker
from replikv.raft.entries import SnapshotMetadata
from replikv.settings import Settings
from replikv.storage.base import SnapshotWriter
from replikv.storage.memory import VolatileStorage

NOTHING_YET = encode_resume(0)


@pytest.fixture
async def follower(nursery: trio.Nursery) -> Follower:
    return Follower(nursery)


@pytest.mark.parametrize(
    "frames",
    [
        [end_of([])],
        [CHUNK + b"garbage"],
        [CHUNK + bytes(100)],
        [CHUNK],
        [b"\x09"],
        [b""],
        [ACCEPTED],
        [CHUNK + next(state(3).snapshot()), end_of([next(state(3).snapshot())])],
        [*(CHUNK + chunk for chunk in state(3).snapshot()), CHUNK + b"more"],
        [*(CHUNK + chunk for chunk in list(state(3).snapshot())[:-1]), end_of(list(state(3).snapshot())[:-1])],
        # An end that is not of these chunks.
        [*(CHUNK + chunk for chunk in state(3).snapshot()), END],
        [*(CHUNK + chunk for chunk in state(3).snapshot()), end_of(state(3).snapshot())[:-1] + b"\x00"],
        [*(CHUNK + chunk for chunk in state(3).snapshot()), end_of([*state(3).snapshot(), b"one more"])],
        [*(CHUNK + chunk for chunk in state(3).snapshot()), end_of(state(3, value=1).snapshot())],
    ],
    ids=range(14),
)
async def test_an_invalid_snapshot_is_discarded(follower: Follower, frames: list[bytes]) -> None:
    """Incomplete, reordered or changed data is rejected and deleted, and the next snapshot is accepted."""
    channel = await begin(follower)
    assert NOTHING_YET == await channel.receive()
    for frame in frames:
        await channel.send(frame)
    answer = await channel.receive()
    assert REFUSED == answer[:1]
    assert b"the chunk" in answer
    assert [] == follower.installed
    assert not follower.lock.locked()
    channel = await begin(follower)
    assert NOTHING_YET == await channel.receive()
    assert ACCEPTED == await finish(channel, state(5))
    assert state(5).digest() == follower.replica.digest()


async def test_a_sender_that_hangs_up_before_anything_came_leaves_nothing_behind(follower: Follower) -> None:
    """Without chunks, nothing is kept for a later sender."""
    for hear in (False, True):
        channel = await begin(follower)
        if hear:
            assert NOTHING_YET == await channel.receive()
        await channel.aclose()
        await trio.testing.wait_all_tasks_blocked()
        assert not follower.lock.locked()
    channel = await begin(follower)
    assert NOTHING_YET == await channel.receive()
    assert ACCEPTED == await finish(channel, state(5))


async def test_a_sender_that_hangs_up_while_it_waits_is_forgotten(follower: Follower) -> None:
    """The sender disconnects while the peer is writing a local snapshot. A later sender is then served."""
    await follower.lock.acquire()
    gone = await begin(follower)
    await trio.testing.wait_all_tasks_blocked()
    await gone.aclose()
    follower.lock.release()
    channel = await begin(follower, peer="c")
    assert NOTHING_YET == await channel.receive()
    assert ACCEPTED == await finish(channel, state(5))


@pytest.mark.parametrize(("term", "taken"), [(1, False), (2, True), (3, True)])
async def test_a_stalled_sender_gives_way_to_a_newer_leader(follower: Follower, term: int, taken: bool) -> None:
    """If the sender was stopped but its connection is open, a sender of the same or a later term replaces it."""
    stalled = await begin(follower, term=2, peer="a")
    assert NOTHING_YET == await stalled.receive()
    await stalled.send(CHUNK + next(state(3).snapshot()))
    await trio.testing.wait_all_tasks_blocked()
    channel = await begin(follower, term=term, index=12, peer="c")
    answer = await channel.receive()
    if taken:
        assert NOTHING_YET == answer
        assert ACCEPTED == await finish(channel, state(5))
        assert ["c"] == [received.sender for received in follower.installed]
        with pytest.raises(trio.EndOfChannel):
            await stalled.receive()
    else:
        assert REFUSED == answer[:1]
        assert ACCEPTED == await finish(stalled, state(3), had=1)


async def test_a_silent_sender_times_out_and_releases_the_snapshot_lock(
    autojump_clock: trio.abc.Clock, nursery: trio.Nursery
) -> None:
    """The follower's local snapshots need the same lock. A sender that sends keep-alive frames does not time out."""
    follower = Follower(nursery)
    slow = await begin(follower)
    assert NOTHING_YET == await slow.receive()
    for _ in range(10):
        await trio.sleep(IDLE_TIMEOUT_S / 2)
        await slow.send(KEEPALIVE)
    assert follower.lock.locked()
    last = trio.current_time()
    with pytest.raises(trio.EndOfChannel):
        await slow.receive()
    assert trio.current_time() - last == pytest.approx(IDLE_TIMEOUT_S)
    assert not follower.lock.locked()


async def test_later_senders_wait_while_a_durable_snapshot_is_being_installed(nursery: trio.Nursery) -> None:
    follower = Follower(nursery, install=False)
    channel = await begin(follower, term=1)
    assert NOTHING_YET == await channel.receive()
    nursery.start_soon(finish, channel, state(3))
    await trio.testing.wait_all_tasks_blocked()
    assert 1 == len(follower.installed)
    other = await begin(follower, term=2, index=20, peer="c")
    await trio.testing.wait_all_tasks_blocked()
    assert 1 == len(other.sent)
    follower.installed[0].done.set()
    assert NOTHING_YET == await other.receive()


async def test_a_local_snapshot_waits_for_a_received_one_and_is_then_skipped(nursery: trio.Nursery) -> None:
    """The local snapshot is older, so it is never written. Its callers are still notified."""
    follower = Follower(nursery, install=False)
    taken: list[SnapshotMetadata] = []
    ended = trio.Event()
    taker = SnapshotTaker(follower.storage, Settings(), follower.lock, taken.append, ended.set)
    nursery.start_soon(taker.run)
    channel = await begin(follower, index=9)
    assert NOTHING_YET == await channel.receive()
    taker.begin(metadata_at(5), state(2).snapshot())
    nursery.start_soon(finish, channel, state(3))
    await trio.testing.wait_all_tasks_blocked()
    (received,) = follower.installed
    assert taker.busy
    follower.storage.image.install(received.metadata)
    received.done.set()
    await trio.testing.wait_all_tasks_blocked()
    assert [] == taken
    assert ended.is_set()
    assert not taker.busy


@pytest.mark.parametrize("after", [0, 1, 5])
async def test_a_snapshot_is_refused_if_the_disk_is_full(nursery: trio.Nursery, after: int) -> None:
    """Nothing is kept. Once there is space, the next transfer starts from the beginning."""
    storage = WatchedStorage()
    storage.chunks_until_full = after
    follower = Follower(nursery, storage=storage)
    channel = await begin(follower)
    answer = await channel.receive()
    if after:
        assert NOTHING_YET == answer
        answer = await finish(channel, state(1000))
    assert REFUSED + b"the disk is full" == answer
    assert [] == follower.installed
    assert 0 == storage.open_writers
    storage.chunks_until_full = None
    channel = await begin(follower)
    assert NOTHING_YET == await channel.receive()
    assert ACCEPTED == await finish(channel, state(5))


class SlowStorage(VolatileStorage):
    """A storage whose first commit of a snapshot waits for the test."""

    blocking = True

    def __init__(self) -> None:
        super().__init__()
        self.committing = threading.Event()
        self.gate = threading.Event()

    def create_snapshot(self, metadata: SnapshotMetadata) -> SnapshotWriter:
        return SlowWriter(self, super().create_snapshot(metadata))


class SlowWriter(SnapshotWriter):
    def __init__(self, storage: SlowStorage, writer: SnapshotWriter) -> None:
        self._storage = storage
        self._writer = writer

    def write(self, chunk: bytes) -> None:
        self._writer.write(chunk)

    def commit(self) -> None:
        self._storage.committing.set()
        assert self._storage.gate.wait(10.0)
        self._writer.commit()

    def abort(self) -> None:
        self._writer.abort()


async def test_a_snapshot_in_its_final_sync_is_installed_even_if_a_newer_sender_arrives(nursery: trio.Nursery) -> None:
    """A sync cannot be cancelled."""
    storage = SlowStorage()
    follower = Follower(nursery, storage=storage)
    with trio.fail_after(10.0):
        first = await begin(follower, term=1, peer="a")
        assert NOTHING_YET == await first.receive()
        for chunk in state(3).snapshot():
            await first.send(CHUNK + chunk)
        await first.send(end_of(state(3).snapshot()))
        assert await trio.to_thread.run_sync(storage.committing.wait, 10.0)
        same = await begin(follower, term=2, peer="c")
        await trio.testing.wait_all_tasks_blocked()
        assert REFUSED == (await (await begin(follower, term=1, peer="a")).receive())[:1]
        newer = await begin(follower, term=2, index=12, peer="d")
        assert REFUSED == (await same.receive())[:1]
        storage.gate.set()
        assert ACCEPTED == await first.receive()
        assert NOTHING_YET == await newer.receive()
        assert ACCEPTED == await finish(newer, state(5))
    assert ["a", "d"] == [received.sender for received in follower.installed]


async def test_a_stopping_peer_discards_a_partial_snapshot() -> None:
    """If it stops during a transfer, the lock is released, and no file is open."""
    storage = WatchedStorage()
    async with trio.open_nursery() as nursery:
        follower = Follower(nursery, storage=storage)
        channel = await begin(follower)
        assert NOTHING_YET == await channel.receive()
        await channel.send(CHUNK + next(state(3).snapshot()))
        await trio.testing.wait_all_tasks_blocked()
        assert 1 == storage.open_writers
        nursery.cancel_scope.cancel()
    assert 0 == storage.open_writers
    assert not follower.lock.locked()


class Machine(StateMachine):
    def apply(self, position: int, command: bytes) -> bytes:
        return b""

    def snapshot(self) -> Iterator[bytes]:
        return iter([b"state"])

    def restore(self, chunks: object) -> None:
        pass


async def test_a_snapshot_that_needs_a_missing_state_machine_stops_the_peer() -> None:
    """The peer fails with UpgradeRequiredError, so that the operator notices."""
    storage = WatchedStorage()
    source = Replica(Machine())
    source.apply(Envelope(CommandKind.CUSTOM, 0, 0, 0, b"").encode())
    with pytest.RaisesGroup(pytest.RaisesExc(UpgradeRequiredError, match="machine="), flatten_subgroups=True):
        async with trio.open_nursery() as nursery:
            follower = Follower(nursery, storage=storage)
            channel = await begin(follower)
            assert NOTHING_YET == await channel.receive()
            await channel.send(CHUNK + next(source.snapshot()))
            await trio.sleep_forever()
    assert 0 == storage.open_writers
