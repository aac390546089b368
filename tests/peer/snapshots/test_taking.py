"""When a snapshot is due, which entries are deleted after it, and that writing it does not block other tasks."""

from collections.abc import Iterator

import pytest
import trio
import trio.testing

from replikv.peer.snapshots.slices import WRITE_BYTES, chunks_in_slices
from replikv.peer.snapshots.taking import FULL_RETRY_S, SnapshotTaker, compactable_index, keepable_index
from replikv.raft.entries import ENTRY_OVERHEAD_BYTES, Entry, SnapshotMetadata
from replikv.raft.membership import Membership
from replikv.raft.stable import MemoryStorage
from replikv.settings import Settings
from replikv.storage.base import SnapshotWriter, StorageFullError
from replikv.storage.memory import VolatileStorage

MEMBERSHIP = Membership.of_voters({"a": "a"})


def log(last: int, *, snapshot: int, compacted: int = 0, data: int = 76) -> MemoryStorage:
    """Entries of a hundred bytes each by default."""
    image = MemoryStorage(MEMBERSHIP)
    image.append([Entry(index, 1, bytes(data)) for index in range(1, last + 1)])
    if snapshot:
        image.record_snapshot(SnapshotMetadata(snapshot, 1, MEMBERSHIP))
    if compacted:
        image.compact(compacted)
    return image


@pytest.mark.parametrize(
    ("image", "entries", "size", "expected"),
    [
        (log(50, snapshot=40), 10, 10**6, 30),
        (log(50, snapshot=40), 1, 10**6, 39),
        (log(50, snapshot=50), 10, 10**6, 40),
        # At most so many bytes of entries are kept before the snapshot.
        (log(50, snapshot=40), 10, 500, 35),
        (log(50, snapshot=40), 10, 599, 35),
        (log(50, snapshot=40), 10, 600, 34),
        (log(50, snapshot=40), 10, 1, 40),
        (log(50, snapshot=40, data=10**6), 10, 10**5, 40),
        # If these entries are deleted already, there is nothing to do.
        (log(50, snapshot=40, compacted=35), 10, 10**6, 35),
        (log(50, snapshot=40), 100, 10**6, 0),
        (log(50, snapshot=0), 10, 10**6, 0),
    ],
)
def test_a_snapshot_keeps_a_bounded_tail_of_the_log(
    image: MemoryStorage, entries: int, size: int, expected: int
) -> None:
    """Trailing entries are kept for slightly lagging followers, up to a limit in count and bytes. Entries after the
    snapshot are always kept.
    """
    settings = Settings(trailing_entries=entries, trailing_bytes=size)
    assert ENTRY_OVERHEAD_BYTES == 24
    assert expected == compactable_index(image, settings)


@pytest.mark.parametrize(
    ("image", "needed", "size", "expected"),
    [
        pytest.param(log(50, snapshot=45), 45, 10**6, 40, id="no follower lags"),
        pytest.param(log(50, snapshot=45), 35, 10**6, 35, id="a follower lags"),
        pytest.param(log(50, snapshot=45), 3, 10**6, 3, id="it lags by several snapshots"),
        pytest.param(log(50, snapshot=45, compacted=20), 3, 10**6, 20, id="its entries are gone"),
        pytest.param(log(50, snapshot=45, data=976), 3, 5000, 35, id="five entries fit"),
        pytest.param(log(50, snapshot=45, data=976), 3, 4999, 36, id="four entries fit"),
        pytest.param(log(50, snapshot=45, data=976), 3, 999, 40, id="no entry fits"),
        pytest.param(log(50, snapshot=45, data=0), 3, 10240, 20, id="small entries take more memory than their size"),
    ],
)
def test_entries_are_kept_for_a_lagging_follower_up_to_catch_up_log_bytes(image, needed, size, expected):
    assert expected == keepable_index(image, needed, 40, Settings(catch_up_log_bytes=size, snapshot_log_entries=8))


@pytest.mark.parametrize(
    ("size", "entries", "due"), [(0, 0, False), (999, 9, False), (1000, 0, True), (0, 10, True), (5000, 50, True)]
)
async def test_a_snapshot_is_due_by_bytes_or_by_entries(size: int, entries: int, due: bool) -> None:
    """The limit that is reached first counts."""
    settings = Settings(snapshot_log_bytes=1000, snapshot_log_entries=10)
    taker = SnapshotTaker(VolatileStorage(), settings, trio.Lock(), lambda _: None, lambda: None)
    assert due == taker.due(size, entries)


@pytest.mark.parametrize(
    ("limit", "state_bytes", "entries"),
    [(50_000, 0, 5_000), (50_000, 10_240_000, 20_000), (50_000, 10**9, 50_000), (10**6, 0, 100_000), (400, 0, 400)],
)
async def test_a_small_state_is_snapshotted_before_its_log_dwarfs_it(limit, state_bytes, entries):
    settings = Settings(snapshot_log_entries=limit)
    taker = SnapshotTaker(VolatileStorage(), settings, trio.Lock(), lambda _: None, lambda: None)
    taker.last_bytes = state_bytes
    assert [False, True] == [taker.due(0, entries - 1), taker.due(0, entries)]


async def test_the_size_trigger_waits_until_the_log_is_as_large_as_the_last_snapshot(
    autojump_clock: trio.abc.Clock, nursery: trio.Nursery
) -> None:
    """This keeps the cost of snapshots proportional to the volume of writes."""
    taken: list[SnapshotMetadata] = []
    storage = VolatileStorage()
    taker = SnapshotTaker(storage, Settings(snapshot_log_bytes=1000), trio.Lock(), taken.append, lambda: None)
    nursery.start_soon(taker.run)
    metadata = SnapshotMetadata(5, 1, MEMBERSHIP)
    taker.begin(metadata, iter([b"." * 600] * 5))
    assert taker.busy
    await trio.testing.wait_all_tasks_blocked()
    assert [metadata] == taken
    assert not taker.due(2999, 0)
    assert taker.due(3000, 0)


class FullStorage(VolatileStorage):
    """Has no room for snapshots until the test allows it."""

    full = True

    def create_snapshot(self, metadata: SnapshotMetadata) -> SnapshotWriter:
        if self.full:
            raise StorageFullError("no room")
        return super().create_snapshot(metadata)


async def test_a_snapshot_that_fails_on_a_full_disk_is_retried(
    autojump_clock: trio.abc.Clock, nursery: trio.Nursery
) -> None:
    """It is retried after a delay, even without new entries. Waiting callers get the error."""
    storage = FullStorage()
    taken: list[SnapshotMetadata] = []
    ended: list[float] = []
    taker = SnapshotTaker(storage, Settings(), trio.Lock(), taken.append, lambda: ended.append(trio.current_time()))
    nursery.start_soon(taker.run)
    started = trio.current_time()
    metadata = SnapshotMetadata(5, 1, MEMBERSHIP)
    taker.begin(metadata, iter([b"chunk"]))
    await trio.testing.wait_all_tasks_blocked()
    assert [started] == ended
    assert isinstance(taker.failure, StorageFullError)
    assert not taker.busy
    await trio.sleep(FULL_RETRY_S / 2)
    assert not taker.due(0, 0)
    await trio.sleep(FULL_RETRY_S / 2)
    assert taker.due(0, 0)
    storage.full = False
    taker.begin(metadata, iter([b"chunk"]))
    await trio.testing.wait_all_tasks_blocked()
    assert [metadata] == taken
    assert taker.failure is None
    assert not taker.due(0, 0)


async def test_chunks_are_taken_in_slices() -> None:
    """Other tasks run in between, and the size of a slice is limited. An empty list marks the end."""
    turns = 0

    async def others() -> None:
        nonlocal turns
        while True:
            turns += 1
            await trio.lowlevel.checkpoint()

    def slow() -> Iterator[bytes]:
        for _ in range(30):
            end = trio.current_time() + 0.0005
            while trio.current_time() < end:
                pass
            yield b"." * (WRITE_BYTES // 16)

    chunks = slow()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(others)
        assert [16, 14, 0] == [len(await chunks_in_slices(chunks)) for _ in range(3)]
        nursery.cancel_scope.cancel()
    assert turns >= 4
