"""The queue of frames for one peer."""

import trio
import trio.testing

from replikv.transport.outbox import FRAME_OVERHEAD_BYTES, Outbox
from replikv.transport.wire import encode_frames

FRAME = bytes(100)
COST = len(FRAME) + FRAME_OVERHEAD_BYTES


async def test_take_returns_all_queued_frames_in_one_batch() -> None:
    """Many small frames then need only one system call."""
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
    """It counts until the next call to ``take``, so memory stays bounded if the remote peer reads nothing."""
    outbox = Outbox(3 * COST)
    assert [True, True, True, False] == [outbox.put(FRAME) for _ in range(4)]
    await outbox.take(encode_frames)
    assert 3 * COST == outbox.queued_bytes
    assert not outbox.put(FRAME)
    with trio.move_on_after(0):
        await outbox.take(encode_frames)
    assert 0 == outbox.queued_bytes
    assert outbox.put(FRAME)


def test_an_empty_outbox_accepts_a_frame_of_any_size() -> None:
    outbox = Outbox(10)
    assert [True, False] == [outbox.put(FRAME), outbox.put(b"")]


async def test_take_waits_for_a_frame() -> None:
    outbox, taken = Outbox(1000), []

    async def write() -> None:
        taken.append(await outbox.take(encode_frames))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        await trio.testing.wait_all_tasks_blocked()
        outbox.put(b"x")
    assert [encode_frames([b"x"])] == taken


async def test_take_keeps_waiting_if_the_outbox_is_cleared_before_it_resumes() -> None:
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


async def test_the_remainder_of_a_partly_sent_frame_is_taken_first() -> None:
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


async def test_the_remainder_of_a_partly_sent_frame_wakes_take() -> None:
    outbox = Outbox(10_000)
    taken: list[bytes] = []

    async def take() -> None:
        taken.append(await outbox.take(encode_frames))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(take)
        await trio.testing.wait_all_tasks_blocked()
        outbox.put_remainder(b"rest")
    assert [b"rest"] == taken


async def test_clear_drops_the_remainder_of_a_partly_sent_frame() -> None:
    """The remainder is useless on a new connection, and counts as one lost frame."""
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
