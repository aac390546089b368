"""Conversion of map changes to etcd events.

Watches on the same keys share one reader, called a *feed*, so that each event is encoded only once.
"""

import contextlib
import dataclasses
from collections.abc import Awaitable, Callable, Iterator
from typing import Final, NamedTuple, Protocol

import trio

from replikv import Change, ReplikvError, Watch
from replikv.etcd.backend import Backend
from replikv.etcd.grpc import EncodedChunks
from replikv.etcd.keys import KeyRange, encode_key
from replikv.etcd.rpc import Event, EventType, KeyValue, WatchResponse

__all__ = ["Batch", "BatchReader", "Feed", "Feeds", "WatchFilter"]

BATCH_CHANGES: Final = 128
BATCH_BYTES: Final = 128 * 1024
"""The maximum number of changes and bytes in a batch. A full batch takes about a millisecond to process.

A revision is never split, so a batch that reaches either limit still includes the rest of the current revision.
"""

SUBSCRIBERS_PER_SLICE: Final = 1000
"""The number of watches that receive a batch before other tasks get to run."""


class WatchFilter(NamedTuple):
    """The parameters that determine which events a watch receives."""

    keys: KeyRange
    previous: bool
    puts: bool
    deletes: bool


@dataclasses.dataclass(slots=True)
class Batch:
    """The events that occurred after the previous batch, up to and including ``revision``. A batch may be empty."""

    revision: int = 0
    events: EncodedChunks = dataclasses.field(default_factory=list)
    """The events, each encoded as a partial WatchResponse."""
    revisions: list[int] = dataclasses.field(default_factory=list)
    """The revision of each event."""
    size: int = 0


class BatchReader:
    """A reader that produces batches of events, first from the history and then live."""

    def __init__(self, backend: Backend, watch_filter: WatchFilter, revision: int) -> None:
        self.revision = revision
        """The revision of the most recent batch."""
        self._backend = backend
        self._filter = watch_filter
        self._changes: Watch | None = None

    def request_progress(self) -> None:
        """Request a batch, even an empty one, that brings this reader up to the latest revision."""
        if self._changes is not None:
            self._changes.request_progress()

    async def read(self, on_batch: Callable[[Batch], Awaitable[bool]]) -> None:
        """Call ``on_batch`` with each batch until it returns False.

        Errors from the underlying watch propagate.
        """
        keys, previous, store = self._filter.keys, self._filter.previous, self._backend.store
        key, start, stop = (keys.start, None, None) if keys.is_single else (None, keys.start, keys.stop)
        async with store.watch(key=key, start=start, stop=stop, since=self.revision, previous=previous) as changes:
            self._changes = changes
            changes.request_progress()  # in case progress was requested before this watch was opened
            try:
                async for change in changes:
                    async with self._backend.time_slice:
                        batch = self._collect_batch(change, changes)
                    self.revision = batch.revision
                    if not await on_batch(batch):
                        return
            finally:
                self._changes = None

    def _collect_batch(self, change: Change, changes: Watch) -> Batch:
        """Build a batch from this change and those queued behind it.

        All changes of a revision are queued together, so the queue never holds only part of a revision.
        """
        batch = Batch()
        count = 0
        with contextlib.suppress(trio.WouldBlock):
            while True:
                count += 1
                batch.revision = change.revision
                if self._matches(change):
                    batch.events.append(self._encode(change))
                    batch.revisions.append(change.revision)
                    batch.size += len(batch.events[-1])
                if change.last and (count >= BATCH_CHANGES or batch.size >= BATCH_BYTES):
                    break
                change = changes.take_nowait()
        return batch

    def _matches(self, change: Change) -> bool:
        if change.kind == "progress" or self._backend.hides(change.key):
            return False
        return self._filter.puts if change.kind == "put" else self._filter.deletes

    def _encode(self, change: Change) -> bytes:
        if change.entry is None:
            event = Event(type=EventType.DELETE, kv=KeyValue(key=encode_key(change.key), mod_revision=change.revision))
        else:
            event = Event(kv=self._backend.key_value(change.entry))
        if change.previous_entry is not None:
            event.prev_kv.CopyFrom(self._backend.key_value(change.previous_entry))
        return WatchResponse(events=[event]).SerializeToString()


class Subscriber(Protocol):
    """The interface through which a feed delivers events to a watch."""

    def on_batch(self, batch: Batch) -> bool:
        """Accept a batch and return whether there is room for another."""


class Feed(BatchReader):
    """A reader that broadcasts each batch to its subscribers without waiting for any of them."""

    def __init__(self, backend: Backend, watch_filter: WatchFilter) -> None:
        super().__init__(backend, watch_filter, backend.store.revision)
        self.ref_count = 0
        self.scope = trio.CancelScope()
        self.error: ReplikvError | None = None
        """The error that stopped the feed, if any."""
        self._subscribers: dict[Subscriber, trio.Event] = {}

    async def subscribe(self, subscriber: Subscriber) -> None:
        """Deliver batches newer than ``revision`` until the subscriber has no room for more.

        If the feed fails, raise its error.
        """
        if self.error is None:
            dropped = self._subscribers[subscriber] = trio.Event()
            try:
                await dropped.wait()
            finally:
                del self._subscribers[subscriber]
        if self.error is not None:
            raise self.error

    async def run(self) -> None:
        """Read and broadcast batches until ``scope`` is cancelled."""
        with self.scope:
            try:
                await self.read(self._broadcast)
            except ReplikvError as exc:
                self.error = exc
                for dropped in self._subscribers.values():
                    dropped.set()

    async def _broadcast(self, batch: Batch) -> bool:
        for count, (subscriber, dropped) in enumerate(list(self._subscribers.items()), 1):
            if not dropped.is_set() and not subscriber.on_batch(batch):
                dropped.set()
            if not count % SUBSCRIBERS_PER_SLICE:
                await trio.lowlevel.checkpoint()
        return True


class Feeds:
    """The event feeds that a gateway's watches share. Each feed runs for as long as a watch is using it."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._feeds: dict[WatchFilter, Feed] = {}
        self.ref_count = 0
        """The number of watches that are using a feed, which is the sum of the feeds' reference counts."""

    @contextlib.contextmanager
    def using(self, watch_filter: WatchFilter) -> Iterator[Feed]:
        """Yield the shared event reader for this filter, starting one if necessary."""
        feed = self._feeds.get(watch_filter)
        if feed is None or feed.error is not None:
            feed = self._feeds[watch_filter] = Feed(self._backend, watch_filter)
            self._backend.nursery.start_soon(feed.run)
        feed.ref_count += 1
        self.ref_count += 1
        try:
            yield feed
        finally:
            feed.ref_count -= 1
            self.ref_count -= 1
            if not feed.ref_count:
                feed.scope.cancel()
                if self._feeds.get(watch_filter) is feed:
                    del self._feeds[watch_filter]
