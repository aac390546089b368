"""Subscriptions: change callbacks that each run in their own task."""

import functools

import pytest
import structlog.testing
import trio
import trio.testing
from local_replicator import LocalReplicator

from replikv.errors import ClusterClosedError, CompactedError, ConfigurationError, FutureRevisionError, LaggedError
from replikv.machine import commands
from replikv.machine.values import encode_value
from replikv.store.change import Change
from replikv.store.store import Store
from replikv.store.watches.hub import WatchHub

settle = trio.testing.wait_all_tasks_blocked


def puts(first: int, last: int) -> list[bytes]:
    return [commands.encode_put(b"key", encode_value(number, 100)) for number in range(first, last + 1)]


class Notes:
    """Callbacks that record their calls."""

    def __init__(self) -> None:
        self.changes: list[Change] = []
        self.errors: list[Exception] = []

    @property
    def revisions(self) -> list[int]:
        return [change.revision for change in self.changes]


async def test_a_callback_gets_every_change_after_subscribe_is_called(store: Store) -> None:
    """The changes are in order and match the prefix. No await is needed between the call and the first change."""
    notes = Notes()
    await store.put("a/old", 0)
    store.subscribe(notes.changes.append, prefix="a/")
    await store.put("a/x", 1)
    await store.update({"a/x": 2, "b": 3})
    await store.delete("a/x")
    await settle()
    assert [
        Change("a/x", 1, None, 2, "put", created=True),
        Change("a/x", 2, 1, 3, "put"),
        Change("a/x", None, 2, 4, "delete"),
    ] == notes.changes


async def test_since_replays_the_history_to_a_subscription(store: Store, replicator: LocalReplicator) -> None:
    """If that revision has been compacted, ``subscribe`` raises CompactedError."""
    notes = Notes()
    replicator.sweep(*puts(1, 5))
    store.subscribe(notes.changes.append, since=3)
    await store.put("key", 6)
    await settle()
    assert notes.revisions == [4, 5, 6]
    replicator.compact(4)
    with pytest.raises(CompactedError) as caught:
        store.subscribe(notes.changes.append, since=3)
    assert caught.value.revision == 4


async def test_scoped_subscription_has_relative_keys(store: Store) -> None:
    """Its prefix is also relative to the scope."""
    notes = Notes()
    store.scoped("a/").subscribe(notes.changes.append, prefix="b")
    await store.update({"a/b": 1, "a/c": 2, "b": 3})
    await settle()
    assert [Change("b", 1, None, 1, "put", created=True)] == notes.changes


async def test_callbacks_may_be_async_and_run_one_at_a_time(
    store: Store, autojump_clock: trio.testing.MockClock
) -> None:
    """The next change waits for the previous call to finish, but writers are not blocked."""
    running, finished = 0, list[int]()

    async def callback(extra: str, change: Change) -> None:
        nonlocal running
        running += 1
        assert running == 1
        await trio.sleep(1)
        running -= 1
        finished.append(change.revision)

    store.subscribe(functools.partial(callback, "extra"))
    started = trio.current_time()
    for number in range(5):
        await store.put("key", number)
    assert trio.current_time() == started
    await trio.sleep(10)
    assert finished == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("asynchronous", [False, True])
async def test_callback_that_raises_gets_the_next_change(store: Store, asynchronous: bool) -> None:
    """The error is logged, on_error gets it, and the next change comes. Other subscriptions are not affected."""
    notes, others = Notes(), Notes()
    failure = RuntimeError("mine")

    def callback(change: Change) -> None:
        notes.changes.append(change)
        if change.revision == 2:
            raise failure

    async def async_callback(change: Change) -> None:
        await trio.lowlevel.checkpoint()
        callback(change)

    async def async_on_error(error: Exception) -> None:
        await trio.lowlevel.checkpoint()
        notes.errors.append(error)

    with structlog.testing.capture_logs() as logs:
        if asynchronous:
            store.subscribe(async_callback, on_error=async_on_error)
        else:
            store.subscribe(callback, on_error=notes.errors.append)
        store.subscribe(others.changes.append)
        for number in range(3):
            await store.put("key", number)
        await settle()
    assert notes.revisions == others.revisions == [1, 2, 3]
    assert [failure] == notes.errors
    assert [("error", "key", 2)] == [(entry["log_level"], entry["key"], entry["revision"]) for entry in logs]


async def test_on_error_that_raises_is_logged(store: Store) -> None:
    """The subscription continues. Each of the two errors is logged once."""
    notes = Notes()

    def callback(change: Change) -> None:
        notes.changes.append(change)
        raise RuntimeError("mine")

    def on_error(error: Exception) -> None:
        raise ValueError("and mine")

    with structlog.testing.capture_logs() as logs:
        store.subscribe(callback, on_error=on_error)
        await store.put("key", 1)
        await store.put("key", 2)
        await settle()
    assert notes.revisions == [1, 2]
    assert [entry["log_level"] for entry in logs] == ["error"] * 2


async def test_slow_callback_loses_nothing(store: Store, replicator: LocalReplicator) -> None:
    """``on_error`` receives the LaggedError, and the missed changes are replayed from the history."""
    notes = Notes()
    with structlog.testing.capture_logs() as logs:
        store.subscribe(notes.changes.append, buffer=3, on_error=notes.errors.append)
        replicator.sweep(*puts(1, 50))
        await settle()
        replicator.sweep(*puts(51, 60))
        await settle()
    assert notes.revisions == list(range(1, 61))
    assert [(LaggedError, 3), (LaggedError, 53)] == [(type(error), error.revision) for error in notes.errors]  # type: ignore[attr-defined]  # the types stand beside
    assert [("warning", 3)] == [(entry["log_level"], entry["goes_on_from"]) for entry in logs]


async def test_only_compacted_changes_are_missed(store: Store, replicator: LocalReplicator) -> None:
    """``on_error`` receives a CompactedError with the oldest retained revision, from which the subscription
    continues.
    """
    notes = Notes()
    with structlog.testing.capture_logs():
        store.subscribe(notes.changes.append, buffer=3, on_error=notes.errors.append)
        replicator.sweep(*puts(1, 50), commands.encode_compact(40))
        await settle()
    assert notes.revisions == [1, 2, 3, *range(40, 51)]
    assert [LaggedError, CompactedError] == [type(error) for error in notes.errors]
    assert isinstance(notes.errors[1], CompactedError)
    assert notes.errors[1].revision == 40


async def test_a_subscription_survives_a_second_compaction(store: Store, replicator: LocalReplicator) -> None:
    """If the revision to resume from is itself compacted in the meantime, one error covers both gaps."""
    notes = Notes()
    with structlog.testing.capture_logs():
        store.subscribe(notes.changes.append, on_error=notes.errors.append)
        replicator.sweep(*puts(1, 2))
        replicator.fall_behind()
        replicator.sweep(*puts(3, 10), commands.encode_compact(5))
        replicator.install_snapshot()
        replicator.sweep(*puts(11, 20), commands.encode_compact(15))
        await settle()
    assert notes.revisions == [1, 2, 15, 16, 17, 18, 19, 20]
    assert [15] == [error.revision for error in notes.errors if isinstance(error, CompactedError)]


async def test_a_cancelled_subscription_stops_calling_back(
    store: Store, hub: WatchHub, replicator: LocalReplicator
) -> None:
    """Even buffered changes are dropped. Cancelling twice is harmless, and no watch is left registered."""
    notes = Notes()
    subscription = store.subscribe(notes.changes.append)
    await settle()
    replicator.sweep(*puts(1, 3))
    subscription.cancel()
    subscription.cancel()
    replicator.sweep(*puts(4, 5))
    await settle()
    assert notes.changes == []
    assert not hub._live


async def test_subscription_may_be_cancelled_before_its_task_begins(store: Store, hub: WatchHub) -> None:
    notes = Notes()
    store.subscribe(notes.changes.append).cancel()
    await store.put("key", 1)
    await settle()
    assert notes.changes == []
    assert not hub._live


@pytest.mark.parametrize("asynchronous", [False, True])
async def test_callback_may_cancel_its_own_subscription(store: Store, asynchronous: bool) -> None:
    """A plain callback runs to completion, and an async one is cancelled at its next checkpoint."""
    notes = Notes()

    def callback(change: Change) -> None:
        subscription.cancel()
        notes.changes.append(change)

    async def async_callback(change: Change) -> None:
        callback(change)
        await trio.lowlevel.checkpoint()
        pytest.fail("it was cancelled")

    subscription = store.subscribe(async_callback if asynchronous else callback)
    for number in range(3):
        await store.put("key", number)
    await settle()
    assert notes.revisions == [1]


async def test_callback_may_use_the_store(store: Store) -> None:
    """It runs in an ordinary task, so it can await writes."""
    notes = Notes()

    async def copy(change: Change) -> None:
        await store.put("copy/" + change.key, change.value)

    store.subscribe(copy, prefix="a")
    store.subscribe(notes.changes.append, prefix="copy/")
    await store.put("a", 1)
    await settle()
    assert [Change("copy/a", 1, None, 2, "put", created=True)] == notes.changes


async def test_closing_cluster_ends_subscriptions_quietly(
    store: Store, hub: WatchHub, replicator: LocalReplicator
) -> None:
    """A shutdown is not an error, so ``on_error`` is not called. New subscriptions are rejected."""
    notes = Notes()
    with structlog.testing.capture_logs() as logs:
        store.subscribe(notes.changes.append, on_error=notes.errors.append)
        await store.put("key", 1)
        replicator.close()
        hub.close()
        await settle()
    assert notes.revisions == [1]
    assert notes.errors == []
    assert logs == []
    with pytest.raises(ClusterClosedError):
        store.subscribe(notes.changes.append)


@pytest.mark.parametrize("end", ["cancelled", "closed"])
@pytest.mark.parametrize("failing", ["callback", "on_error"])
async def test_an_error_in_a_cancelled_callback_does_not_propagate(end: str, failing: str) -> None:
    """The callback's nursery raises the error in a group with the cancellation. It is logged, and affects
    nothing else.
    """
    notes = Notes()

    async def fail_on_the_way_out() -> None:
        try:
            await trio.sleep_forever()
        finally:
            raise ValueError("mine")

    async def with_nursery(_: object) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail_on_the_way_out)
            nursery.start_soon(trio.sleep_forever)

    def fail(_: Change) -> None:
        raise RuntimeError("mine, too")

    with structlog.testing.capture_logs() as logs:
        async with trio.open_nursery() as nursery:
            replicator = LocalReplicator(nursery)
            nursery.start_soon(replicator.run)
            store = Store(replicator, WatchHub(replicator))
            if failing == "callback":
                subscription = store.subscribe(with_nursery)
            else:
                subscription = store.subscribe(fail, on_error=with_nursery)
            store.subscribe(notes.changes.append)
            await store.put("key", 1)
            await settle()
            logs.clear()
            if end == "cancelled":
                subscription.cancel()
                await store.put("key", 2)
                await settle()
            nursery.cancel_scope.cancel()
    assert ([1, 2] if end == "cancelled" else [1]) == notes.revisions
    (entry,) = logs
    assert "error" == entry["log_level"]
    assert "[ValueError('mine')]" in repr(entry["exc_info"])


async def test_callback_must_be_callable(store: Store) -> None:
    """The error is raised at the call, not at the first change."""
    with pytest.raises(ConfigurationError, match="callable"):
        store.subscribe("no function")  # type: ignore[arg-type]  # the mistake under test


# -- where a subscription begins ---------------------------------------------------------------------------------------


async def test_a_snapshot_subscription_delivers_the_current_state_first(store: Store) -> None:
    """All later changes follow without a gap."""
    notes = Notes()
    await store.update({"a": 1, "b": 2, "c": 3})
    store.subscribe(notes.changes.append, stop="c", snapshot=True)
    await store.put("a", 4)
    await settle()
    assert [
        Change("a", 1, None, 1, "put"),
        Change("b", 2, None, 1, "put"),
        Change("a", 4, 1, 2, "put"),
    ] == notes.changes
    assert [False, True, True] == [change.last for change in notes.changes]
    with pytest.raises(ConfigurationError, match="choose one"):
        store.subscribe(print, snapshot=True, since=1)


async def test_a_snapshot_subscription_redelivers_the_state_after_a_gap(
    store: Store, replicator: LocalReplicator
) -> None:
    """``on_error`` is called first, so that the application can discard its old state."""
    told: list[object] = []
    replicator.sweep(*puts(1, 3))
    store.subscribe(
        lambda change: told.append(change.value), snapshot=True, on_error=lambda exc: told.append(type(exc))
    )
    await settle()
    replicator.fall_behind()
    replicator.sweep(*puts(4, 9))
    replicator.compact(8)
    replicator.install_snapshot()
    await settle()
    await store.put("key", 10)
    await settle()
    assert [3, CompactedError, 9, 10] == told


async def test_a_future_since_revision_stops_the_subscription(store: Store) -> None:
    """The error is logged and passed to ``on_error``, and no changes are delivered."""
    notes = Notes()
    await store.put("key", 1)
    with structlog.testing.capture_logs() as logs:
        store.subscribe(notes.changes.append, since=100, on_error=notes.errors.append)
        await settle()
    assert ["revision 100 is in the future; the latest revision is 1"] == [str(error) for error in notes.errors]
    assert [FutureRevisionError] == [type(error) for error in notes.errors]
    assert ["warning"] == [line["log_level"] for line in logs]
    await store.put("key", 2)
    await settle()
    assert [] == notes.changes


async def test_a_subscription_can_resume_from_a_revision_that_its_replica_has_not_reached(
    store: Store, replicator: LocalReplicator
) -> None:
    """The revision may come from another peer. Earlier changes are not repeated."""
    notes = Notes()
    replicator.fall_behind()
    replicator.sweep(*puts(1, 3))
    store.subscribe(notes.changes.append, since=3, on_error=notes.errors.append)
    await settle()
    replicator.install_snapshot()
    await store.put("key", 4)
    await settle()
    assert ([4], []) == (notes.revisions, notes.errors)
