"""Watches with slow or idle readers: buffering, coalescing, and progress notifications."""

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
    """The buffered changes come first, then LaggedError. Passing its revision as ``since`` resumes without a gap."""
    async with store.watch(buffer=3) as changes:
        replicator.sweep(*(put("key", number) for number in range(1, 11)))
        assert [("key", number, number) for number in (1, 2, 3)] == await take(changes, 3)
        for _ in range(2):
            with pytest.raises(LaggedError, match="since=3") as caught:
                await anext(changes)
            assert caught.value.revision == 3
    async with store.watch(since=3, buffer=3) as changes:
        assert [("key", number, number) for number in range(4, 11)] == await take(changes, 7)


async def test_a_lagging_watch_stops_at_a_revision_boundary(store: Store, replicator: LocalReplicator) -> None:
    """No part of a revision that overflows the buffer is delivered. Revisions without a matching change count as
    delivered.
    """
    async with store.watch("a", buffer=3) as changes:
        replicator.sweep(put("a", 1), put("b", 1), update(a1=1, a2=2, a3=3))
        assert [("a", 1, 1)] == await take(changes, 1)
        with pytest.raises(LaggedError) as caught:
            await anext(changes)
        assert caught.value.revision == 2
    async with store.watch("a", since=2, buffer=3) as changes:
        assert [("a1", 1, 3), ("a2", 2, 3), ("a3", 3, 3)] == await take(changes, 3)


async def test_an_empty_buffer_accepts_a_revision_that_exceeds_its_size(
    store: Store, replicator: LocalReplicator
) -> None:
    """Otherwise a watch with a small buffer could never get past that revision."""
    async with store.watch(buffer=1) as live, store.watch(since=0, buffer=1) as past:
        replicator.sweep(update(a=1, b=2, c=3))
        assert [("a", 1, 1), ("b", 2, 1), ("c", 3, 1)] == await take(live, 3) == await take(past, 3)


async def test_slow_reader_stalls_nothing_else(store: Store) -> None:
    """Puts and other watches continue, and the slow watch's buffer stays bounded."""
    async with store.watch(buffer=5) as slow, store.watch(buffer=5) as quick:
        for number in range(1, 101):
            await store.put("key", number)
            assert [("key", number, number)] == await take(quick, 1)
        assert len(slow._ready or ()) == 5


async def test_reader_of_a_busy_map_keeps_up(store: Store, autojump_clock: trio.abc.Clock) -> None:
    """Dozens of changes are applied per driver iteration, and the reader takes as many, so a buffer for two iterations
    is enough. Its reads are still checkpoints, so other tasks run.
    """
    async with store.watch(buffer=100) as changes, trio.open_nursery() as nursery:

        async def put_many(first: int) -> None:
            for number in range(100):
                await store.put("key", first + number)

        for task in range(50):
            nursery.start_soon(put_many, 100 * task)
        revisions = [revision for _, _, revision in await take(changes, 5000)]
    assert list(range(1, 5001)) == revisions


async def test_readers_take_a_bounded_number_of_changes_without_yielding(
    store: Store, hub: WatchHub, replicator: LocalReplicator, autojump_clock: trio.abc.Clock
) -> None:
    """All readers share a budget of ``SPARE_STEPS`` changes. After that, every change yields to other tasks."""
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


async def test_a_cancelled_anext_consumes_no_buffered_change(store: Store, replicator: LocalReplicator) -> None:
    """Cancellation applies even to a read that would not yield to other tasks."""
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
    """Every reader gets its first change before any reader gets its last."""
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


async def test_coalescing_keeps_the_newest_change_per_key_and_the_oldest_previous_value(
    store: Store, replicator: LocalReplicator
) -> None:
    """Each coalesced change keeps its own revision, so revisions are still delivered in ascending order."""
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
    """A key that is created and then deleted yields a delete without a previous value. A key that is deleted and then
    recreated yields a put with its old value as the previous one.
    """
    replicator.sweep(put("b", 1))
    async with store.watch(coalesce=True) as changes:
        replicator.sweep(put("a", 1), commands.encode_delete(b"a"), commands.encode_delete(b"b"), put("b", 2))
        assert [Change("a", None, None, 3, "delete"), Change("b", 2, 1, 5, "put")] == [
            await anext(changes) for _ in range(2)
        ]


async def test_a_coalescing_watch_lags_only_when_too_many_distinct_keys_change(
    store: Store, replicator: LocalReplicator
) -> None:
    """The buffer size limits the number of pending keys, not the number of changes."""
    async with store.watch(coalesce=True, buffer=2) as changes:
        replicator.sweep(*(put("ab"[number % 2], number) for number in range(1, 5001)))
        assert [("b", 4999, 4999), ("a", 5000, 5000)] == await take(changes, 2)
        replicator.sweep(put("a", 1), put("b", 1), put("a", 2), put("c", 1), put("a", 3))
        assert [("b", 1, 5002), ("a", 2, 5003)] == await take(changes, 2)
        with pytest.raises(LaggedError) as caught:
            await anext(changes)
        assert 5003 == caught.value.revision


async def test_an_overfull_coalescing_buffer_still_accepts_changes_to_its_pending_keys(
    store: Store, replicator: LocalReplicator
) -> None:
    """Such a change does not increase the number of pending changes."""
    async with store.watch(coalesce=True, buffer=1) as changes:
        replicator.sweep(update(a=1, b=1, c=1), put("b", 2))
        assert [("a", 1, 1), ("c", 1, 1), ("b", 2, 2)] == await take(changes, 3)


async def test_a_change_carries_the_current_and_previous_entries(store: Store) -> None:
    """Entries include revisions, version and lease, and are None if the key does not exist. ``previous=False`` omits
    the previous entry.
    """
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


async def test_snapshot_changes_carry_the_entries_of_their_keys(store: Store) -> None:
    """Each change has the snapshot's revision, while its entry has the key's own revisions."""
    for key in ("a", "a", "b"):
        await store.put(key, 0)
    async with store.watch(snapshot=True) as changes:
        state = [await anext(changes) for _ in range(2)]
    assert [(3, False), (3, True)] == [(change.revision, change.last) for change in state]
    assert list(store.entries()) == [change.entry for change in state]


# -- progress ----------------------------------------------------------------------------------------------------------


async def test_progress_is_sent_on_request(store: Store) -> None:
    """Pending requests yield one notification with the latest revision, after all changes. A later request yields
    another, even if nothing has changed.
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


async def test_a_progress_request_wakes_a_waiting_reader(store: Store, replicator: LocalReplicator) -> None:
    """A change that arrives at the same moment is delivered first."""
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


async def test_requested_progress_follows_the_replayed_history_or_snapshot(store: Store) -> None:
    """The notification carries the latest revision."""
    for number in range(1, 4):
        await store.put("a", number)
    async with store.watch(since=0) as past, store.watch(snapshot=True) as state:
        past.request_progress()
        state.request_progress()
        assert [("a", 1, 1), ("a", 2, 2), ("a", 3, 3), ("", None, 3)] == await take(past, 4)
        assert [("a", 3, 3), ("", None, 3)] == await take(state, 2)


async def test_requesting_progress_on_a_closed_watch_raises(store: Store) -> None:
    async with store.watch() as changes:
        pass
    with pytest.raises(trio.ClosedResourceError):
        changes.request_progress()


async def test_progress_is_reported_after_the_snapshot_and_after_catching_up(
    store: Store, replicator: LocalReplicator
) -> None:
    """No notification is repeated, and none is sent without ``progress=True``."""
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
async def test_an_idle_watch_gets_periodic_progress_notifications(
    store: Store, replicator: LocalReplicator, autojump_clock: trio.abc.Clock
) -> None:
    """One is sent after the interval, and only if other keys have changed. A watch can resume from its revision even
    after the last matching change is compacted.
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


async def test_no_progress_notification_has_a_revision_below_since(
    hub: WatchHub, replicator: LocalReplicator, autojump_clock: trio.abc.Clock
) -> None:
    """The replica may be behind a subscription's ``since``. Resuming from such a notification would repeat changes."""
    options = WatchOptions(select("", "a", None, None, None, None), progress=True)
    with contextlib.closing(hub.open(options, since=3)) as changes:
        with trio.move_on_after(60.0):
            pytest.fail(f"{await anext(changes)}: the replica is not there yet")
        replicator.sweep(*(put("x", number) for number in range(1, 5)))
        assert mark(4) == await anext(changes)
