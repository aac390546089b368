"""Watches: every committed change, once, in order, without a gap."""

import contextlib
import weakref
from collections.abc import Callable
from typing import Any

import pytest
import structlog.testing
import trio
import trio.testing
from local_replicator import LocalReplicator
from watching import assert_nothing_open, has_nothing, mark, put, take, update

from replikv.errors import ClusterClosedError, CompactedError, ConfigurationError, EncodingError
from replikv.machine import commands
from replikv.settings import Settings
from replikv.store.change import Change
from replikv.store.store import Store
from replikv.store.watches.hub import WatchHub
from replikv.store.watches.selection import select
from replikv.store.watches.watch import Watch, WatchOptions

# -- the fields of a change --------------------------------------------------------------------------------------------


async def test_changes_have_key_value_previous_revision_and_kind(store: Store) -> None:
    """This covers creating, overwriting and deleting a key. Changes from before the watch started are not delivered."""
    await store.put("old", 0)
    async with store.watch() as changes:
        await store.put("key", None)
        await store.put("key", [1])
        await store.delete("key")
        await store.delete("key")
        assert [
            Change("key", None, None, 2, "put", created=True),
            Change("key", [1], None, 3, "put"),
            Change("key", None, [1], 4, "delete"),
        ] == [await anext(changes) for _ in range(3)]
        assert await has_nothing(changes)


async def test_a_key_deleted_with_its_lease_is_reported_as_expired(store: Store, replicator: LocalReplicator) -> None:
    """A tombstone that names a lease yields a change of kind "expire"."""
    await store.put("key", 1)
    async with store.watch() as changes:
        replicator.replica.keyspace.commit([("key", None, 5)])
        replicator.publish()
        assert await anext(changes) == Change("key", None, 1, 2, "expire")


async def test_all_changes_of_a_revision_come_together(store: Store) -> None:
    """``update`` and ``delete_prefix`` each yield one change per key, all with the same revision."""
    async with store.watch("a") as changes:
        await store.update({"a1": 1, "b": 2, "a2": 3})
        await store.delete_prefix("")
        assert [("a1", 1, 1), ("a2", 3, 1), ("a1", None, 2), ("a2", None, 2)] == await take(changes, 4)


async def test_each_watcher_gets_its_own_copy_of_a_value(store: Store) -> None:
    """Mutating it affects neither the other watchers nor the replica."""
    async with store.watch() as mine, store.watch() as others:
        await store.put("key", [1])
        (await anext(mine)).value.append(2)
        assert (await anext(others)).value == [1]
        assert store["key"] == [1]


# -- matching watches --------------------------------------------------------------------------------------------------


async def test_prefixes_of_all_lengths_match(store: Store) -> None:
    """A watch gets the changes of all keys that begin with its prefix, the prefix itself included, and no others."""
    keys = ["", "a", "ab", "abc", "b", "é1"]
    prefixes = ["", "a", "ab", "abc", "abcd", "b", "é"]
    async with contextlib.AsyncExitStack() as blocks:
        watches = [(prefix, await blocks.enter_async_context(store.watch(prefix))) for prefix in prefixes]
        for key in keys:
            await store.put(key, 1)
        await store.update(dict.fromkeys(keys, 2))
        await blocks.enter_async_context(store.watch("abcdef"))
        watches += [(prefix, await blocks.enter_async_context(store.watch(prefix, since=0))) for prefix in prefixes]
        for prefix, changes in watches:
            expected = [key for key in keys if key.startswith(prefix)] * 2
            assert expected == [key for key, _, _ in await take(changes, len(expected))]
            assert await has_nothing(changes)


async def test_overlapping_watches_each_get_their_own_changes(store: Store) -> None:
    """The watches have identical prefixes, nested prefixes and scopes."""
    scope = store.scoped("a/")
    async with (
        store.watch("a/b") as whole,
        store.watch("a/b") as twin,
        scope.watch("b") as scoped,
        store.watch() as all_,
    ):
        await store.update({"a/b": 1, "a/c": 2})
        assert [("a/b", 1, 1)] == await take(whole, 1) == await take(twin, 1)
        assert [("b", 1, 1)] == await take(scoped, 1)
        assert [("a/b", 1, 1), ("a/c", 2, 1)] == await take(all_, 2)
        for changes in (whole, twin, scoped, all_):
            assert await has_nothing(changes)


async def test_scoped_watch_has_relative_keys_everywhere(store: Store) -> None:
    """This holds for live changes, replayed history, the initial snapshot, and the empty key."""
    scope = store.scoped("a/").scoped("b/")
    await store.update({"a/b/": 0, "a/b/x": 1, "a/c": 2})
    async with scope.watch(since=0) as past, scope.watch(snapshot=True) as state, scope.watch() as live:
        assert [("", 0, 1), ("x", 1, 1)] == await take(past, 2) == await take(state, 2)
        await scope.put("y", 3)
        assert [("y", 3, 2)] == await take(past, 1) == await take(state, 1) == await take(live, 1)


async def test_a_key_watch_matches_only_that_key(store: Store) -> None:
    """This holds for live changes, replayed history and the initial snapshot, in scopes, and for the empty key."""
    await store.update({"": 0, "a": 1, "aa": 2, "b": 3})
    async with (
        store.watch(key="a") as live,
        store.watch(key="a", since=0) as past,
        store.watch(key="a", snapshot=True) as state,
        store.watch(key="") as empty,
        store.scoped("a").watch(key="a") as scoped,
        store.scoped("a").watch(key="") as scoped_empty,
    ):
        await store.update({"": 4, "a": 5, "a\0": 6, "aa": 7, "A": 8})
        assert [("a", 5, 2)] == await take(live, 1)
        assert [("a", 1, 1), ("a", 5, 2)] == await take(past, 2) == await take(state, 2)
        assert [("", 4, 2)] == await take(empty, 1)
        assert [("a", 7, 2)] == await take(scoped, 1)
        assert [("", 5, 2)] == await take(scoped_empty, 1)
        for changes in (live, past, state, empty, scoped, scoped_empty):
            assert await has_nothing(changes)


async def test_ranges_begin_and_end_at_their_bounds(store: Store) -> None:
    """The start is included, the stop is not. A prefix limits both, keys of a scope are relative, and a range may be
    empty."""
    keys = ["a", "b", "b/1", "b/2", "b/3", "c", "é"]
    cases: list[tuple[dict[str, Any], list[str]]] = [
        ({"start": "b/1"}, ["b/1", "b/2", "b/3", "c", "é"]),
        ({"stop": "b/2"}, ["a", "b", "b/1"]),
        ({"start": "b", "stop": "b/2"}, ["b", "b/1"]),
        ({"prefix": "b/", "start": "b/2"}, ["b/2", "b/3"]),
        ({"prefix": "b/", "start": "a", "stop": "z"}, ["b/1", "b/2", "b/3"]),
        ({"start": "c", "stop": "b"}, []),
        ({"start": ""}, keys),
    ]
    await store.update(dict.fromkeys(keys, 1))
    scope = store.scoped("b/")
    async with contextlib.AsyncExitStack() as blocks:
        enter = blocks.enter_async_context
        watches = [(await enter(store.watch(**case)), wanted, 1) for case, wanted in cases]
        watches += [(await enter(store.watch(**case, since=0)), wanted, 2) for case, wanted in cases]
        watches += [(await enter(store.watch(**case, snapshot=True)), wanted, 2) for case, wanted in cases]
        watches.append((await enter(scope.watch(start="2")), ["2", "3"], 1))
        watches.append((await enter(scope.watch(stop="2", snapshot=True)), ["1"], 2))
        await store.update(dict.fromkeys(keys, 2))
        for changes, wanted, times in watches:
            assert wanted * times == [key for key, _, _ in await take(changes, len(wanted) * times)]
            assert await has_nothing(changes)


async def test_kinds_filter_the_changes(store: Store, replicator: LocalReplicator) -> None:
    """This holds for live changes, replayed history and the initial snapshot, which contains only puts."""
    await store.put("old", 0)
    async with (
        store.watch(kinds={"put"}, snapshot=True) as puts,
        store.watch(kinds=["delete", "expire"], since=0) as gone,
        store.watch(kinds=("expire",), snapshot=True, progress=True) as expired,
    ):
        assert mark(1) == await anext(expired)
        for key in ("a", "b"):
            await store.put(key, 1)
        await store.delete("a")
        replicator.expire("b")
        assert [("old", 0, 1), ("a", 1, 2), ("b", 1, 3)] == await take(puts, 3)
        assert ["delete", "expire"] == [(await anext(gone)).kind for _ in range(2)]
        assert [Change("b", None, 1, 5, "expire"), mark(5)] == [await anext(expired) for _ in range(2)]
        for changes in (puts, gone, expired):
            assert await has_nothing(changes)


async def test_created_is_true_only_for_puts_that_create_a_key(store: Store) -> None:
    """A key whose value is None exists. Recreating a deleted key counts, but a put in the initial snapshot does not."""
    await store.put("key", None)
    async with store.watch(since=0, previous=False) as changes, store.watch(snapshot=True) as state:
        await store.put("key", 1)
        await store.delete("key")
        await store.put("key", 2)
        assert [True, False, False, True] == [(await anext(changes)).created for _ in range(4)]
        assert [False, False, False, True] == [(await anext(state)).created for _ in range(4)]


async def test_previous_values_can_be_left_out(store: Store) -> None:
    """With ``previous=False``, they are None and are not decoded."""
    await store.put("key", 1)
    async with store.watch(previous=False) as changes:
        await store.put("key", 2)
        await store.delete("key")
        assert [(2, None), (None, None)] == [(c.value, c.previous) for c in [await anext(changes) for _ in range(2)]]


# -- since -------------------------------------------------------------------------------------------------------------


async def test_since_yields_the_changes_after_its_revision(store: Store) -> None:
    """The history comes first, then live changes, without a gap or a repetition."""
    for number in range(1, 6):
        await store.put("key", number)
    async with store.watch(since=2) as changes:
        await store.put("key", 6)
        assert [("key", number, number) for number in (3, 4, 5, 6)] == await take(changes, 4)
        await store.put("key", 7)
        assert [("key", 7, 7)] == await take(changes, 1)
        assert await has_nothing(changes)


async def test_a_long_history_is_replayed_through_a_small_buffer(store: Store, replicator: LocalReplicator) -> None:
    """Changes that arrive during the replay are included."""
    replicator.sweep(*(put("key", number) for number in range(1, 3001)))
    async with store.watch(since=0, buffer=2) as changes:
        assert [("key", number, number) for number in range(1, 1501)] == await take(changes, 1500)
        replicator.sweep(*(put("key", number) for number in range(3001, 4001)))
        assert [("key", number, number) for number in range(1501, 4001)] == await take(changes, 2500)


async def test_history_without_a_match_is_skipped(store: Store, replicator: LocalReplicator) -> None:
    """A rare prefix is found after thousands of other changes, and the search yields to other tasks."""
    replicator.sweep(*(put("other", number) for number in range(5000)), put("rare", 1))
    ticks = 0

    async def tick() -> None:
        nonlocal ticks
        while True:
            await trio.lowlevel.checkpoint()
            ticks += 1

    async with store.watch("rare", since=0) as changes, trio.open_nursery() as ticking:
        ticking.start_soon(tick)
        assert [("rare", 1, 5001)] == await take(changes, 1)
        ticking.cancel_scope.cancel()
    assert ticks >= 3


async def test_watching_from_a_compacted_revision_raises_compacted_error(
    store: Store, replicator: LocalReplicator
) -> None:
    """The error is raised on entering, and carries the smallest valid ``since``."""
    for number in range(1, 6):
        await store.put("key", number)
    replicator.compact(3)
    with pytest.raises(CompactedError) as caught:
        async with store.watch(since=2):
            pytest.fail("the block must not be entered")
    assert caught.value.revision == 3
    async with store.watch(since=3) as changes:
        assert [("key", 4, 4), ("key", 5, 5)] == await take(changes, 2)


async def test_a_compaction_during_replay_raises_instead_of_leaving_a_gap(
    store: Store, replicator: LocalReplicator
) -> None:
    """The reader first gets the changes that were already buffered."""
    replicator.sweep(*(put("key", number) for number in range(1, 101)))
    async with store.watch(since=0, buffer=10) as changes:
        await take(changes, 1)
        replicator.compact(50)
        await take(changes, 9)
        for _ in range(2):
            with pytest.raises(CompactedError) as caught:
                await anext(changes)
            assert caught.value.revision == 50
    async with store.watch(since=caught.value.revision) as changes:
        assert [("key", 51, 51)] == await take(changes, 1)


async def test_a_watch_waits_for_a_since_revision_that_its_replica_has_not_reached(
    nursery: trio.Nursery, store: Store, replicator: LocalReplicator
) -> None:
    """A watch that resumes on a lagging peer therefore repeats nothing."""
    replicator.fall_behind()
    replicator.sweep(*(put("key", number) for number in range(1, 4)))
    told: list[tuple[str, Any, int]] = []

    async def resume() -> None:
        async with store.watch(since=3) as changes:
            told.extend(await take(changes, 2))

    nursery.start_soon(resume)
    await trio.testing.wait_all_tasks_blocked()
    replicator.install_snapshot()
    for number in range(4, 6):
        await store.put("key", number)
    await trio.testing.wait_all_tasks_blocked()
    assert [("key", 4, 4), ("key", 5, 5)] == told


async def test_a_future_since_revision_is_rejected(store: Store) -> None:
    """This matches ``get(revision=)``. The latest revision is accepted."""
    await store.put("key", 1)
    with pytest.raises(ConfigurationError, match="revision 2 is in the future; the latest revision is 1"):
        async with store.watch(since=2):
            pytest.fail("entered")
    async with store.watch(since=1) as changes:
        await store.put("key", 2)
        assert [("key", 2, 2)] == await take(changes, 1)


# -- where revisions end -----------------------------------------------------------------------------------------------


async def ends(changes: Watch, count: int) -> list[tuple[str, bool]]:
    """The next changes as (key, whether it is the last of its revision)."""
    taken = [await anext(changes) for _ in range(count)]
    return [(change.key, change.last) for change in taken]


async def test_the_last_change_of_a_revision_is_marked(store: Store, replicator: LocalReplicator) -> None:
    """Only matching changes count. This holds for live changes, replayed history and the initial snapshot, whatever the
    buffer size.
    """
    expected = [("a1", False), ("a2", True), ("a1", True), ("a3", True), ("a3", True)]
    async with store.watch("a") as live:
        await store.update({"a1": 1, "a2": 2, "b": 3})
        await store.update({"b": 4, "a1": 5, "c": 6})
        replicator.sweep(put("a3", 1), put("a3", 2))
        assert expected == await ends(live, 5)
    for buffer in (1, 1000):
        async with store.watch("a", since=0, buffer=buffer) as past:
            assert expected == await ends(past, len(expected))
        async with store.watch("a", snapshot=True, buffer=buffer) as state:
            assert [("a1", False), ("a2", False), ("a3", True)] == await ends(state, 3)
            await store.delete_prefix("a")
            assert [("a1", False), ("a2", False), ("a3", True)] == await ends(state, 3)
        await store.update({"a1": 1, "a2": 2})
        await store.put("a3", 3)
        expected = [*expected, ("a1", False), ("a2", False), ("a3", True), ("a1", False), ("a2", True), ("a3", True)]


async def test_a_cache_that_applies_whole_revisions_never_shows_a_partial_update(
    store: Store, replicator: LocalReplicator
) -> None:
    """This also holds for coalesced changes, although a revision may then arrive in parts."""
    for coalesce in (False, True):
        async with store.watch(coalesce=coalesce) as changes:
            replicator.sweep(update(a=1, b=1), update(a=2, b=2), put("b", 2))
            cache: dict[str, Any] = {}
            waiting: dict[str, Any] = {}
            for _ in range(2 if coalesce else 5):
                change = await anext(changes)
                waiting[change.key] = change.value
                if change.last:
                    cache |= waiting
                    assert cache["a"] == cache["b"]
            assert {"a": 2, "b": 2} == cache


# -- snapshot=True -----------------------------------------------------------------------------------------------------


async def test_snapshot_yields_the_state_and_then_changes(store: Store) -> None:
    """The state comes in key order as puts at one revision, unaffected by concurrent writes. Those writes follow it."""
    await store.update({"a": 1, "b": 2, "c": 3})
    await store.put("b", 4)
    async with store.watch(snapshot=True, buffer=1) as changes:
        assert Change("a", 1, None, 2, "put") == await anext(changes)
        await store.delete("b")
        await store.put("a", 5)
        assert [("b", 4, 2), ("c", 3, 2), ("b", None, 3), ("a", 5, 4)] == await take(changes, 4)
        await store.put("a", 6)
        assert [("a", 6, 5)] == await take(changes, 1)


async def test_an_empty_snapshot_is_followed_by_live_changes(store: Store) -> None:
    async with store.watch("x", snapshot=True) as changes:
        await store.put("x", 1)
        assert [("x", 1, 1)] == await take(changes, 1)


async def test_a_snapshot_read_too_slowly_raises_compacted_error(store: Store, replicator: LocalReplicator) -> None:
    """This happens if the history is compacted past the snapshot's revision before the reader has finished it."""
    await store.update({"a": 1, "b": 2})
    async with store.watch(snapshot=True, buffer=1) as changes:
        await take(changes, 1)
        replicator.sweep(put("a", 2), put("a", 3))
        replicator.compact(3)
        assert [("b", 2, 1)] == await take(changes, 1)
        with pytest.raises(CompactedError) as caught:
            await anext(changes)
        assert caught.value.revision == 3


# -- how many there may be ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("settings", [Settings(watches_max=2)])
async def test_the_number_of_watches_is_limited(store: Store, hub: WatchHub, replicator: LocalReplicator) -> None:
    """A watch that has failed counts until it is closed. Closing it twice frees only one slot."""
    async with store.watch(buffer=1) as lagging, store.watch() as other:
        replicator.sweep(put("a", 1), put("a", 2))
        with pytest.raises(ConfigurationError, match="watches_max allows 2"):
            async with store.watch():
                pytest.fail("the block must not be entered")
        lagging.close()
        lagging.close()
        async with store.watch():
            with pytest.raises(ConfigurationError, match="watches_max allows 2"):
                store.subscribe(print)
        assert [("a", 1, 1), ("a", 2, 2)] == await take(other, 2)
    assert_nothing_open(hub)


@pytest.mark.parametrize("settings", [Settings(watches_max=1)])
async def test_a_lagging_subscription_counts_only_once_towards_watches_max(
    store: Store, replicator: LocalReplicator
) -> None:
    """It closes its watch before opening the next one."""
    told: list[int] = []
    store.subscribe(lambda change: told.append(change.revision), buffer=1)
    with structlog.testing.capture_logs():
        replicator.sweep(*(put("a", number) for number in range(9)))
        await trio.testing.wait_all_tasks_blocked()
    assert list(range(1, 10)) == told


# -- a snapshot is installed -------------------------------------------------------------------------------------------


async def test_installing_a_snapshot_leaves_no_gap_in_open_watches(store: Store, replicator: LocalReplicator) -> None:
    """The snapshot includes the history, so both live and replaying watches continue."""
    await store.put("key", 1)
    async with store.watch() as live, store.watch(since=0, buffer=1) as past:
        await store.put("key", 2)
        assert [("key", 1, 1)] == await take(past, 1)
        replicator.fall_behind()
        replicator.sweep(put("key", 3), update(key=4, other=4))
        replicator.install_snapshot()
        await store.put("key", 5)
        expected = [("key", 2, 2), ("key", 3, 3), ("key", 4, 4), ("other", 4, 4), ("key", 5, 5)]
        assert expected == await take(live, 5) == await take(past, 5)


async def test_installing_a_snapshot_with_too_little_history_raises_compacted_error(
    store: Store, hub: WatchHub, replicator: LocalReplicator
) -> None:
    """A watch that is waiting for a later revision, as a subscription's may be, is not affected."""
    replicator.sweep(put("key", 1))
    options = WatchOptions(select("", "", None, None, None, None))
    async with store.watch() as live, store.watch(since=0, buffer=1) as past:
        later = hub.open(options, since=5)
        replicator.sweep(put("key", 2))
        assert [("key", 1, 1)] == await take(past, 1)
        replicator.fall_behind()
        replicator.sweep(*(put("key", number) for number in range(3, 8)), commands.encode_compact(4))
        replicator.install_snapshot()
        assert [("key", 2, 2)] == await take(live, 1)
        for changes in (live, past):
            with pytest.raises(CompactedError) as caught:
                await anext(changes)
            assert caught.value.revision == 4
        assert [("key", 6, 6), ("key", 7, 7)] == await take(later, 2)
        await store.put("key", 8)
        assert [("key", 8, 8)] == await take(later, 1)
        later.close()


async def test_a_live_watch_gets_changes_that_are_compacted_in_the_same_batch(
    store: Store, replicator: LocalReplicator
) -> None:
    async with store.watch() as changes:
        replicator.sweep(*(put("key", number) for number in range(1, 100)), commands.encode_compact(99))
        assert [("key", number, number) for number in range(1, 100)] == await take(changes, 99)
        replicator.sweep(put("key", 100))
        assert [("key", 100, 100)] == await take(changes, 1)


async def test_watches_do_not_pin_the_history_beyond_the_batch_being_applied(
    store: Store, replicator: LocalReplicator
) -> None:
    """This holds however slow their readers are."""
    async with store.watch(), store.watch(since=0), store.watch("x"):
        replicator.sweep(*(put("key", number) for number in range(1, 100)))
        replicator.compact(99)
        keyspace = replicator.replica.keyspace
        keyspace.trim(1000)
        assert keyspace.physical_floor == 99


async def test_restart_with_since_leaves_no_gap(store: Store, replicator: LocalReplicator) -> None:
    """A new process with the same state resumes from the last revision that was delivered."""
    async with store.watch() as changes:
        replicator.sweep(put("a", 1), put("a", 2))
        bookmark = (await anext(changes)).revision
    restarted = LocalReplicator()
    restarted.replica.restore(list(replicator.replica.snapshot()))
    async with Store(restarted, WatchHub(restarted)).watch(since=bookmark) as changes:
        assert [("a", 2, 2)] == await take(changes, 1)


# -- the block ---------------------------------------------------------------------------------------------------------


async def test_a_watch_is_registered_only_inside_its_with_block(
    store: Store, hub: WatchHub, replicator: LocalReplicator
) -> None:
    """This holds whether the block exits normally, raises or is cancelled."""
    block = store.watch("a")
    assert_nothing_open(hub)
    async with block as changes:
        assert [changes] == list(hub._live)
    assert_nothing_open(hub)
    with pytest.raises(trio.ClosedResourceError):
        await anext(changes)
    with pytest.raises(ZeroDivisionError):
        async with store.watch("a"):
            raise ZeroDivisionError
    with trio.CancelScope() as scope:
        async with store.watch("a") as changes:
            scope.cancel()
            await anext(changes)
    assert scope.cancelled_caught
    assert_nothing_open(hub)
    await store.put("a", 1)


async def test_a_watch_that_is_cancelled_on_entry_is_never_registered(store: Store, hub: WatchHub) -> None:
    """Entering is a checkpoint that comes before the registration."""
    with trio.CancelScope() as scope:
        scope.cancel()
        async with store.watch():
            pytest.fail("the block must not be entered")
    assert_nothing_open(hub)


async def test_a_cancelled_anext_consumes_no_change(store: Store, replicator: LocalReplicator) -> None:
    """This holds whether the call was waiting or a change was already available."""
    async with store.watch() as changes:
        assert await has_nothing(changes)
        replicator.sweep(put("a", 1))
        with trio.CancelScope() as scope:
            scope.cancel()
            await anext(changes)
        assert scope.cancelled_caught
        assert [("a", 1, 1)] == await take(changes, 1)


async def test_every_anext_is_a_checkpoint(store: Store, replicator: LocalReplicator) -> None:
    """A loop over changes that are already available still lets other tasks run."""
    replicator.sweep(put("a", 1), put("a", 2))
    async with store.watch(since=0) as changes:
        for _ in range(2):
            with trio.testing.assert_checkpoints():
                await anext(changes)


async def test_tasks_may_share_a_watch(store: Store, nursery: trio.Nursery, replicator: LocalReplicator) -> None:
    """Each change goes to one task, and closing the watch raises in all of them."""
    taken: list[int] = []
    ended: list[str] = []

    async with store.watch() as changes:

        async def read() -> None:
            try:
                while True:
                    taken.append((await anext(changes)).revision)
            except trio.ClosedResourceError:
                ended.append("closed")

        for _ in range(3):
            nursery.start_soon(read)
        await trio.testing.wait_all_tasks_blocked()
        replicator.sweep(*(put("a", number) for number in range(10)))
        await trio.testing.wait_all_tasks_blocked()
        assert list(range(1, 11)) == sorted(taken)
    await trio.testing.wait_all_tasks_blocked()
    assert ["closed"] * 3 == ended


async def test_each_change_wakes_one_of_the_tasks_that_share_a_watch(
    store: Store, nursery: trio.Nursery, replicator: LocalReplicator
) -> None:
    """A task that is busy with one change does not keep the others from getting the next."""
    taken: list[int] = []

    async with store.watch() as changes:

        async def take_one() -> None:
            taken.append((await anext(changes)).revision)

        for _ in range(3):
            nursery.start_soon(take_one)
        await trio.testing.wait_all_tasks_blocked()
        replicator.sweep(put("a", 1), put("a", 2))
        await trio.testing.wait_all_tasks_blocked()
        assert [1, 2] == sorted(taken)
        replicator.sweep(put("a", 3))
        await trio.testing.wait_all_tasks_blocked()
        assert [1, 2, 3] == sorted(taken)


async def test_a_closed_watch_yields_no_pending_change(store: Store, replicator: LocalReplicator) -> None:
    """A task that was woken for a change does not get it once the ``with`` block has exited."""
    async with trio.open_nursery() as tasks:

        async def read() -> None:
            with pytest.raises(trio.ClosedResourceError):
                await anext(changes)

        async with store.watch() as changes:
            tasks.start_soon(read)
            await trio.testing.wait_all_tasks_blocked()
            replicator.sweep(put("a", 1))


async def test_closing_the_cluster_raises_in_every_watch(
    store: Store, hub: WatchHub, replicator: LocalReplicator, nursery: trio.Nursery
) -> None:
    """Buffered changes are delivered first. If the iteration simply stopped, a loop could mistake that for the end of
    the changes. Watches on the same keys each get the error.
    """
    async with (
        store.watch() as live,
        store.watch(since=0) as past,
        store.watch("x") as idle,
        store.watch("x") as other,
        store.watch("x") as third,
    ):
        await store.put("a", 1)
        in_the_past = hub.open(WatchOptions(select("", "", None, None, None, None), buffer=1), since=0)
        errors: list[Exception] = []

        async def wait(changes: Watch) -> None:
            try:
                await anext(changes)
            except ClusterClosedError as exc:
                errors.append(exc)

        for changes in (idle, other, third):
            nursery.start_soon(wait, changes)
        await trio.testing.wait_all_tasks_blocked()
        replicator.close()
        hub.close()
        assert [("a", 1, 1)] == await take(live, 1) == await take(past, 1)
        for changes in (live, past, in_the_past):
            with pytest.raises(ClusterClosedError):
                await anext(changes)
        await trio.testing.wait_all_tasks_blocked()
        assert len(errors) == 3
    with pytest.raises(ClusterClosedError):
        async with store.watch():
            pytest.fail("the block must not be entered")


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"prefix": 5}, EncodingError),
        ({"prefix": b"a"}, EncodingError),
        ({"since": -1}, ConfigurationError),
        ({"since": 1.0}, ConfigurationError),
        ({"since": True}, ConfigurationError),
        ({"buffer": 0}, ConfigurationError),
        ({"buffer": 1.5}, ConfigurationError),
        ({"since": 0, "snapshot": True}, ConfigurationError),
        ({"key": 5}, EncodingError),
        ({"start": b"a"}, EncodingError),
        ({"stop": 1}, EncodingError),
        ({"key": "a", "prefix": "a"}, ConfigurationError),
        ({"key": "a", "start": "a"}, ConfigurationError),
        ({"key": "a", "stop": ""}, ConfigurationError),
        ({"kinds": "put"}, ConfigurationError),
        ({"kinds": ()}, ConfigurationError),
        ({"kinds": {"put", "progress"}}, ConfigurationError),
        ({"kinds": [[]]}, ConfigurationError),
        ({"kinds": 5}, ConfigurationError),
    ],
)
async def test_arguments_are_checked_at_the_call(store: Store, arguments: Any, error: type[Exception]) -> None:
    """This holds for ``watch`` and ``subscribe``."""
    calls: list[Callable[[], object]] = [lambda: store.watch(**arguments)]
    if "snapshot" not in arguments:
        calls.append(lambda: store.subscribe(print, **arguments))
    for call in calls:
        with pytest.raises(error):
            call()


async def test_a_watch_supports_weak_references_and_attributes(store):
    async with store.watch() as changes:
        changes.client = "ann"
        assert ["ann"] == [watch.client for watch in weakref.WeakSet([changes])]
