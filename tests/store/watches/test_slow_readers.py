"""Watches whose readers are slow or idle: buffers, coalescing, and marks of progress."""

from __future__ import annotations

import contextlib

import pytest
import trio
import trio.testing
from local_replicator import LocalReplicator
from watching import has_nothing, mark, put, take, update

from replikv.errors import LaggedError
from replikv.machine import commands
from replikv.settings import Settings
from replikv.store.change import Change
from replikv.store.entry import Entry
from replikv.store.store import Store
from replikv.store.watches.hub import SPARE_STEPS, WatchHub
from replikv.store.watches.selection import select
from replikv.store.watches.watch import Watch, WatchOptions

# -- slow readers ------------------------------------------------------------------------------------------------------


async def test_slow_reader_lags_and_resumes(store: Store, replicator: LocalReplicator) -> None:
    """The changes that fit come first, then LaggedError; since= its revision continues without a gap."""
    async with store.watch(buffer=3) as changes:
        replicator.sweep(*(put("key", number) for number in range(1, 11)))
        assert [("key", number, number) for number in (1, 2, 3)] == await take(changes, 3)
        for _ in range(2):
            with pytest.raises(LaggedError, match="since=3") as caught:
                await anext(changes)
            assert caught.value.revision == 3
    async with store.watch(since=3, buffer=3) as changes:
        assert [("key", number, number) for number in range(4, 11)] == await take(changes, 7)


async def test_lagging_ends_with_a_whole_revision(store: Store, replicator: LocalReplicator) -> None:
    """No part of a revision that does not fit is given; revisions without a match count as given."""
    async with store.watch("a", buffer=3) as changes:
        replicator.sweep(put("a", 1), put("b", 1), update(a1=1, a2=2, a3=3))
        assert [("a", 1, 1)] == await take(changes, 1)
        with pytest.raises(LaggedError) as caught:
            await anext(changes)
        assert caught.value.revision == 2
    async with store.watch("a", since=2, buffer=3) as changes:
        assert [("a1", 1, 3), ("a2", 2, 3), ("a3", 3, 3)] == await take(changes, 3)


async def test_revision_larger_than_the_buffer_is_taken_by_an_empty_one(
    store: Store, replicator: LocalReplicator
) -> None:
    """Otherwise a watch with a small buffer could never continue."""
    async with store.watch(buffer=1) as live, store.watch(since=0, buffer=1) as past:
        replicator.sweep(update(a=1, b=2, c=3))
        assert [("a", 1, 1), ("b", 2, 1), ("c", 3, 1)] == await take(live, 3) == await take(past, 3)


async def test_slow_reader_stalls_nothing_else(store: Store) -> None:
    """Puts and other watches continue, and the memory for its changes is limited."""
    async with store.watch(buffer=5) as slow, store.watch(buffer=5) as quick:
        for number in range(1, 101):
            await store.put("key", number)
            assert [("key", number, number)] == await take(quick, 1)
        assert len(slow._ready or ()) == 5


async def test_reader_of_a_busy_map_keeps_up(store: Store, autojump_clock: trio.abc.Clock) -> None:
    """Dozens of changes are applied per turn, and the reader takes as many: a buffer of two sweeps is enough.

    Its steps are checkpoints, and other tasks run.
    """
    async with store.watch(buffer=100) as changes, trio.open_nursery() as nursery:

        async def put_many(first: int) -> None:
            for number in range(100):
                await store.put("key", first + number)

        for task in range(50):
            nursery.start_soon(put_many, 100 * task)
        revisions = [revision for _, _, revision in await take(changes, 5000)]
    assert list(range(1, 5001)) == revisions


async def test_steps_without_a_pause_are_bounded(
    store: Store, hub: WatchHub, replicator: LocalReplicator, autojump_clock: trio.abc.Clock
) -> None:
    """All readers together have so many steps; then each change costs a turn."""
    turns = 0

    async def count_turns() -> None:
        nonlocal turns
        while True:
            await trio.lowlevel.checkpoint()
            turns += 1

    async with store.watch(buffer=5000) as one, store.watch(buffer=5000) as other, trio.open_nursery() as nursery:
        replicator.sweep(*(put("key", number) for number in range(2000)))
        nursery.start_soon(count_turns)
        for changes in (one, other):
            await take(changes, 1000)
        assert turns >= 2000 - SPARE_STEPS - 2  # each reader's first turn may come before that task's
        nursery.cancel_scope.cancel()
    assert 0 == hub.spare_steps


async def test_a_cancelled_step_consumes_no_buffered_change(store: Store, replicator: LocalReplicator) -> None:
    """A step without a pause is cancelled, too."""
    async with store.watch() as changes:
        replicator.sweep(put("a", 1), put("a", 2), put("a", 3))
        await take(changes, 2)
        with trio.CancelScope() as scope:
            scope.cancel()
            await anext(changes)
        assert scope.cancelled_caught
        assert [("a", 3, 3)] == await take(changes, 1)


@pytest.mark.slow
async def test_a_thousand_readers_take_turns(store: Store, replicator: LocalReplicator) -> None:
    """Each has its first change before any has read all of its changes."""
    order: list[int] = []

    async def read(number: int, changes: Watch) -> None:
        for _ in range(20):
            await anext(changes)
            order.append(number)

    async with contextlib.AsyncExitStack() as blocks, trio.open_nursery() as nursery:
        for number in range(1000):
            nursery.start_soon(read, number, await blocks.enter_async_context(store.watch()))
        await trio.testing.wait_all_tasks_blocked()
        for _ in range(20):
            replicator.sweep(put("key", 1))
    assert [20] * 1000 == [order.count(number) for number in range(1000)]
    firsts = max(order.index(number) for number in range(1000))
    ends = min(len(order) - order[::-1].index(number) for number in range(1000))
    assert firsts < 1000 + SPARE_STEPS
    assert firsts < ends


# -- coalesce ----------------------------------------------------------------------------------------------------------


async def test_coalesced_changes_are_the_newest_with_the_last_value_given(
    store: Store, replicator: LocalReplicator
) -> None:
    """One change of each key waits, at its own revision, so revisions ascend.

    Its previous value is that of the oldest merged change.
    """
    replicator.sweep(put("a", 1), put("b", 1))
    async with store.watch(coalesce=True, snapshot=True, buffer=3) as changes:
        await take(changes, 2)
        assert await has_nothing(changes)
        replicator.sweep(*(put("a", number) for number in range(2, 100)), update(b=2, c=1), update(c=2, a=100))
        assert [
            Change("b", 2, 1, 101, "put"),
            Change("c", 2, None, 102, "put", created=True),
            Change("a", 100, 1, 102, "put"),
        ] == [await anext(changes) for _ in range(3)]
        assert await has_nothing(changes)


async def test_creations_and_deletions_are_coalesced(store: Store, replicator: LocalReplicator) -> None:
    """A key that was made and deleted gives a delete without a previous value.

    A key that was deleted and made again had one.
    """
    replicator.sweep(put("b", 1))
    async with store.watch(coalesce=True) as changes:
        replicator.sweep(put("a", 1), commands.encode_delete(b"a"), commands.encode_delete(b"b"), put("b", 2))
        assert [Change("a", None, None, 3, "delete"), Change("b", 2, 1, 5, "put")] == [
            await anext(changes) for _ in range(2)
        ]


async def test_coalescing_watch_lags_by_keys_only(store: Store, replicator: LocalReplicator) -> None:
    """However many changes: not before more keys than the buffer holds have changed."""
    async with store.watch(coalesce=True, buffer=2) as changes:
        replicator.sweep(*(put("ab"[number % 2], number) for number in range(1, 5001)))
        assert [("b", 4999, 4999), ("a", 5000, 5000)] == await take(changes, 2)
        replicator.sweep(put("a", 1), put("b", 1), put("a", 2), put("c", 1), put("a", 3))
        assert [("b", 1, 5002), ("a", 2, 5003)] == await take(changes, 2)
        with pytest.raises(LaggedError) as caught:
            await anext(changes)
        assert 5003 == caught.value.revision


async def test_coalesced_revision_larger_than_the_buffer_may_be_changed_again(
    store: Store, replicator: LocalReplicator
) -> None:
    """Nothing more waits because of that."""
    async with store.watch(coalesce=True, buffer=1) as changes:
        replicator.sweep(update(a=1, b=1, c=1), put("b", 2))
        assert [("a", 1, 1), ("c", 1, 1), ("b", 2, 2)] == await take(changes, 3)


async def test_a_change_has_the_whole_entry_and_the_one_before(store: Store) -> None:
    """With revisions, version and lease; None where there is none, and before it only if previous values are wanted."""
    lease = await store.grant_lease(10)
    async with store.scoped("s/").watch() as changes, store.watch(previous=False) as short:
        await store.put("s/k", "one", lease=lease)
        await store.put("s/k", "two")
        await store.delete("s/k")
        one, two, gone = [await anext(changes) for _ in range(3)]
        assert (Entry("k", "one", 1, 1, 1, lease), None) == (one.entry, one.previous_entry)
        assert (Entry("k", "two", 1, 2, 2, None), one.entry) == (two.entry, two.previous_entry)
        assert (None, two.entry) == (gone.entry, gone.previous_entry)
        assert [None] * 3 == [(await anext(short)).previous_entry for _ in range(3)]


async def test_the_state_has_the_entries_of_its_keys(store: Store) -> None:
    """The changes have the revision of the state, their entries the revisions of the keys."""
    for key in ("a", "a", "b"):
        await store.put(key, 0)
    async with store.watch(snapshot=True) as changes:
        state = [await anext(changes) for _ in range(2)]
    assert [(3, False), (3, True)] == [(change.revision, change.last) for change in state]
    assert list(store.entries()) == [change.entry for change in state]


# -- progress ----------------------------------------------------------------------------------------------------------


async def test_progress_is_sent_on_request(store: Store) -> None:
    """One mark, with the newest revision, after all changes.

    Another one after the next request, though nothing has changed.
    """
    async with store.watch("a") as changes:
        await store.put("a", 1)
        await store.put("b", 2)
        changes.request_progress()
        changes.request_progress()
        assert [("a", 1, 1), ("", None, 2)] == await take(changes, 2)
        assert await has_nothing(changes)
        changes.request_progress()
        assert mark(2) == await anext(changes)
        assert await has_nothing(changes)


async def test_a_request_wakes_the_reader(store: Store, replicator: LocalReplicator) -> None:
    """Another task iterates meanwhile. A change at the same moment comes first."""
    taken: list[Change] = []

    async def read(changes: Watch) -> None:
        while True:
            taken.append(await anext(changes))

    await store.put("b", 1)
    async with trio.open_nursery() as nursery, store.watch("a") as changes:
        nursery.start_soon(read, changes)
        await trio.testing.wait_all_tasks_blocked()
        changes.request_progress()
        await trio.testing.wait_all_tasks_blocked()
        assert [mark(1)] == taken
        changes.request_progress()
        replicator.sweep(put("a", 2))
        await trio.testing.wait_all_tasks_blocked()
        assert [("a", 2), ("", 2)] == [(change.key, change.revision) for change in taken[1:]]
        nursery.cancel_scope.cancel()


async def test_a_watch_of_the_past_gives_the_mark_at_its_end(store: Store) -> None:
    """The mark has the newest revision, and comes after all of the history, or of the state."""
    for number in range(1, 4):
        await store.put("a", number)
    async with store.watch(since=0) as past, store.watch(snapshot=True) as state:
        past.request_progress()
        state.request_progress()
        assert [("a", 1, 1), ("a", 2, 2), ("a", 3, 3), ("", None, 3)] == await take(past, 4)
        assert [("a", 3, 3), ("", None, 3)] == await take(state, 2)


async def test_a_closed_watch_has_no_progress(store: Store) -> None:
    """As for its iterator: the block was left."""
    async with store.watch() as changes:
        pass
    with pytest.raises(trio.ClosedResourceError):
        changes.request_progress()


async def test_marks_at_the_end_of_the_state_and_of_the_history(store: Store, replicator: LocalReplicator) -> None:
    """One at the end of the state, one when the watch has caught up; none twice, and none without progress=True."""
    replicator.sweep(put("a", 1), put("x", 1))
    async with (
        store.watch("a", progress=True, snapshot=True) as state,
        store.watch("a", progress=True, snapshot=True) as late,
        store.watch("a", progress=True, since=0) as past,
        store.watch("a", progress=True) as live,
        store.watch("a", since=0) as unmarked,
    ):
        expected = [Change("a", 1, None, 2, "put"), mark(2)]
        assert expected == [await anext(state), await anext(state)]
        assert await has_nothing(state)
        assert expected[0] == await anext(late)
        assert [Change("a", 1, None, 1, "put", created=True), mark(2)] == [await anext(past), await anext(past)]
        assert mark(2) == await anext(live)
        assert [("a", 1, 1)] == await take(unmarked, 1)
        replicator.sweep(put("x", 2), put("a", 2), put("x", 3))
        change = Change("a", 2, 1, 4, "put")
        assert [mark(2), change, mark(5)] == [await anext(late) for _ in range(3)]
        for changes in (state, past, live, unmarked):
            assert change == await anext(changes)
            assert await has_nothing(changes)


@pytest.mark.parametrize("settings", [Settings(watch_progress_interval_s=5.0)])
async def test_an_idle_watch_gets_progress_marks(
    store: Store, replicator: LocalReplicator, autojump_clock: trio.abc.Clock
) -> None:
    """After the interval, and only if other keys have changed.

    A watch can resume from the mark when the last change is compacted.
    """
    async with store.watch("a", progress=True) as changes:
        assert mark(0) == await anext(changes)
        replicator.sweep(put("x", 1), put("x", 2))
        began = trio.current_time()
        assert mark(2) == await anext(changes)
        assert 5.0 == pytest.approx(trio.current_time() - began)
        with trio.move_on_after(60.0):
            pytest.fail(f"{await anext(changes)}: nothing has changed")
        replicator.sweep(put("a", 1))
        assert [("a", 1, 3)] == await take(changes, 1)
        with trio.move_on_after(60.0):
            pytest.fail(f"{await anext(changes)}: the last change says as much")
        replicator.sweep(put("x", 3))
        bookmark = (await anext(changes)).revision
        assert 4 == bookmark
    replicator.sweep(put("a", 2))
    replicator.compact(4)
    async with store.watch("a", since=bookmark) as changes:
        assert [("a", 2, 5)] == await take(changes, 1)


async def test_no_progress_mark_is_below_since(
    hub: WatchHub, replicator: LocalReplicator, autojump_clock: trio.abc.Clock
) -> None:
    """The replica may be behind ``since`` of a subscription. A watch from such a mark would repeat changes."""
    options = WatchOptions(select("", "a", None, None, None, None), progress=True)
    with contextlib.closing(hub.open(options, since=3)) as changes:
        with trio.move_on_after(60.0):
            pytest.fail(f"{await anext(changes)}: the replica is not there yet")
        replicator.sweep(*(put("x", number) for number in range(1, 5)))
        assert mark(4) == await anext(changes)
