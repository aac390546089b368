"""The queue of frames for one peer."""

from __future__ import annotations

import trio
import trio.testing

from replikv.transport.outbox import FRAME_OVERHEAD_BYTES, Outbox
from replikv.transport.wire import encode_frames

FRAME = bytes(100)
COST = len(FRAME) + FRAME_OVERHEAD_BYTES


async def test_takes_all_that_is_queued_at_once() -> None:
    """Many small frames are returned together, for one system call."""
    outbox = Outbox(10_000)
    frames = [b"", b"a", b"bc"]
    assert all(outbox.put(frame) for frame in frames)
    assert encode_frames(frames) == await outbox.take(encode_frames)


async def test_a_batch_is_bounded() -> None:
    """A batch has complete frames of up to half a MiB, or one larger frame."""
    outbox = Outbox(10_000_000)
    sizes = [400_000, 100_000, 100_000, 1_000_000, 1]
    for size in sizes:
        outbox.put(bytes(size))
    taken = []
    while outbox.queued_bytes:
        with trio.move_on_after(0):
            taken.append(len(await outbox.take(encode_frames)))
    assert [400_000 + 100_000 + 8, 100_000 + 4, 1_000_000 + 4, 1 + 4] == taken


async def test_a_taken_batch_counts_towards_the_limit() -> None:
    """A batch counts until the reader calls again. So the memory is bounded if the other side reads nothing."""
    outbox = Outbox(3 * COST)
    assert [True, True, True, False] == [outbox.put(FRAME) for _ in range(4)]
    await outbox.take(encode_frames)
    assert 3 * COST == outbox.queued_bytes
    assert not outbox.put(FRAME)
    with trio.move_on_after(0):
        await outbox.take(encode_frames)
    assert 0 == outbox.queued_bytes
    assert outbox.put(FRAME)


def test_an_empty_outbox_takes_any_frame() -> None:
    """An empty outbox accepts a frame of any size."""
    outbox = Outbox(10)
    assert [True, False] == [outbox.put(FRAME), outbox.put(b"")]


async def test_take_waits_for_a_frame() -> None:
    """``take`` waits until a frame is queued."""
    outbox, taken = Outbox(1000), []

    async def write() -> None:
        taken.append(await outbox.take(encode_frames))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        await trio.testing.wait_all_tasks_blocked()
        outbox.put(b"x")
    assert [encode_frames([b"x"])] == taken


async def test_cleared_between_wake_up_and_take() -> None:
    """If the frames are cleared before the woken reader runs, it waits again."""
    outbox = Outbox(1000)
    taken: list[bytes] = []

    async def write() -> None:
        taken.append(await outbox.take(encode_frames))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        await trio.testing.wait_all_tasks_blocked()
        outbox.put(b"gone")
        assert 1 == outbox.clear()
        await trio.testing.wait_all_tasks_blocked()
        assert [] == taken
        outbox.put(b"here")
    assert [encode_frames([b"here"])] == taken


async def test_the_rest_of_a_frame_goes_first() -> None:
    """The rest of a frame is returned before all others, because its first bytes were sent already."""
    outbox = Outbox(10_000)
    outbox.put_remainder(b"rest")
    assert not outbox.empty
    outbox.put(FRAME)
    assert b"rest" == await outbox.take(encode_frames)
    assert 4 + COST == outbox.queued_bytes
    assert encode_frames([FRAME]) == await outbox.take(encode_frames)
    with trio.move_on_after(0):
        await outbox.take(encode_frames)
    assert (0, True) == (outbox.queued_bytes, outbox.empty)


async def test_the_rest_of_a_frame_wakes_the_reader() -> None:
    """The rest of a frame wakes a reader that waits in ``take``."""
    outbox = Outbox(10_000)
    taken: list[bytes] = []

    async def take() -> None:
        taken.append(await outbox.take(encode_frames))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(take)
        await trio.testing.wait_all_tasks_blocked()
        outbox.put_remainder(b"rest")
    assert [b"rest"] == taken


async def test_the_rest_of_a_frame_is_forgotten_with_its_connection() -> None:
    """The rest of a frame is dropped with its connection, and counts as a lost frame."""
    outbox = Outbox(10_000)
    outbox.put_remainder(b"rest")
    outbox.put(FRAME)
    assert (2, 0) == (outbox.clear(), outbox.queued_bytes)
    outbox.put(b"new")
    assert encode_frames([b"new"]) == await outbox.take(encode_frames)
    outbox.put(FRAME)
    assert (1, True) == (outbox.clear(), outbox.empty)
    with trio.move_on_after(0) as scope:
        await outbox.take(encode_frames)
    assert scope.cancelled_caught
    assert 0 == outbox.queued_bytes
