"""etcd's Watch service, which multiplexes many watches on one stream.

A watch subscribes to the feed for its keys (``events.py``). A watch that starts in the past, or whose client is slow,
reads the history on its own, at the client's pace, until it catches up with the feed.

A single task sends all of a stream's responses. Events that accumulate for a watch between sends are combined into one
response.
"""

import bisect
import contextlib
import dataclasses
import math
from collections import deque
from collections.abc import AsyncIterator, Mapping
from typing import Final

import trio

from replikv import CompactedError, ConfigurationError
from replikv.etcd.backend import COMPACTED, Backend
from replikv.etcd.events import Batch, BatchReader, Feed, Feeds, WatchFilter
from replikv.etcd.grpc import Context, EncodedChunks, GrpcError, Method, Send
from replikv.etcd.keys import decode_keys
from replikv.etcd.limits import Account, NoRoomError
from replikv.etcd.rpc import FilterType, WatchCreateRequest, WatchRequest, WatchResponse
from replikv.etcd.users import User

__all__ = ["WatchService"]

FRAGMENT_BYTES: Final = 1536 * 1024
"""The maximum size of the events in one response, for clients that accept fragments. etcd also uses 1.5 MiB."""

WAITING_BYTES_MAX: Final = 512 * 1024
"""The maximum number of bytes of events queued for a slow client.

Above this limit, the client's watch stops receiving live events and later catches up from the history.
"""

RESPONSES_PER_SLICE: Final = 128
BYTES_PER_SLICE: Final = 512 * 1024
"""The maximum number of responses and bytes that a stream sends before it yields to other tasks."""

STREAM_BYTES: Final = 10 * 1024
"""An estimate of the memory that a watch stream takes beyond that of any other call."""

NOTICE_BYTES: Final = 320
"""An estimate of the memory that a queued response without events takes."""

KEY_COPIES: Final = 4
"""The factor by which a watch's keys are multiplied when they are counted as held, to allow for their decoded forms."""

CATCH_UPS_MAX: Final = 8
"""The number of watches that may read the history at once, since each reader holds decoded changes.

A reader never waits for its client. It closes when its watch's queue is full, and a new one continues later.
"""

RETRY_S: Final = 0.5
"""How long a watch waits before it reads events again that did not fit in the gateway's memory."""

FILTERS_MAX: Final = 16
"""The maximum number of filters read from a request. Only two filter types exist."""

NO_WATCH_ID: Final = -1
"""The watch ID of a response that is not tied to a specific watch."""


class WatchService:
    """The ``etcdserverpb.Watch`` service."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._feeds = Feeds(backend)
        self._catch_ups = trio.CapacityLimiter(CATCH_UPS_MAX)

    def methods(self) -> Mapping[str, Method]:
        """Return the service's methods by name."""
        return {"Watch": self._backend.bidirectional(WatchRequest, WatchResponse, self._watch)}

    async def _watch(self, requests: AsyncIterator[WatchRequest], send: Send[WatchResponse], context: Context) -> None:
        context.account.hold(STREAM_BYTES)
        with contextlib.closing(_Outbox(self._backend, context.account)) as outbox:
            async with trio.open_nursery() as nursery:
                stream = _WatchStream(self._backend, self._feeds, self._catch_ups, outbox, nursery, context)
                nursery.start_soon(outbox.run, send)  # keeps running after the client's last request
                async for request in requests:
                    stream.handle(request)
                    del request  # its decoded form can be several times the size that the account holds
                    await outbox.wait_for_notices()
                stream.note_if_idle()


@dataclasses.dataclass(slots=True)
class _PendingEvents:
    """A queued response that carries events."""

    watch: _Watch
    parts: EncodedChunks
    revision: int = 0
    size: int = 0


class _Outbox:
    """The ordered queue of a stream's responses."""

    def __init__(self, backend: Backend, account: Account) -> None:
        self._backend = backend
        self._account = account
        self._notices = 0
        """The number of queued notices, which are responses without events."""
        self._sent = trio.lowlevel.ParkingLot()
        self._room = trio.lowlevel.ParkingLot()
        """Where watches wait whose events did not fit."""
        self._waiting: deque[bytes | _PendingEvents] = deque()
        self._appendable: dict[_Watch, _PendingEvents] = {}
        """Each watch's queued response to which more events can be appended.

        Queuing a response without events clears this mapping, so that later events are sent after that response.
        """
        self._added = trio.lowlevel.ParkingLot()

    def add_notice(self, response: WatchResponse) -> None:
        """Queue a response that has no events."""
        self._notices += 1
        self._account.client.charge(NOTICE_BYTES)
        self._appendable.clear()
        self._waiting.append(response.SerializeToString())
        self._added.unpark_all()

    async def wait_for_notices(self) -> None:
        """Wait until there is room for another notice."""
        while self._notices > (RESPONSES_PER_SLICE if self._account.client.fits(NOTICE_BYTES) else 0):
            await self._sent.park()

    async def wait_for_room(self) -> None:
        """Wait until it is worth offering events again after :meth:`add_events` declined them."""
        if not self._added:  # the sending task has work to do, which frees memory
            await self._room.park()
        else:
            await trio.sleep(RETRY_S)

    def add_events(self, watch: _Watch, parts: EncodedChunks, revision: int, size: int) -> bool:
        """Queue the events of one or more complete revisions and return True, or return False if they do not fit."""
        if self._waiting and not self._account.has_spare_room(size):
            return False
        hold = self._account.hold if self._waiting else self._account.hold_response
        try:
            hold(size)
        except NoRoomError:
            return False
        events = self._appendable.get(watch)
        if events is None or events.size + size > WAITING_BYTES_MAX:
            if not self._waiting:
                self._added.unpark_all()
            events = self._appendable[watch] = _PendingEvents(watch, [])
            self._waiting.append(events)
        events.parts += parts
        events.revision = revision
        events.size += size
        watch.waiting_bytes += size
        return True

    async def run(self, send: Send[WatchResponse]) -> None:
        """Send queued responses until cancelled."""
        while True:
            if not self._waiting:
                await self._added.park()
            async with self._backend.time_slice:
                responses = self._pop_responses()
            await send(*responses)
            self._sent.unpark_all()
            self._room.unpark(count=len(responses) if self._waiting else math.inf)
            del responses

    def close(self) -> None:
        """Release the notices that were never sent. Events are released with the call's account."""
        self._account.client.charge(-NOTICE_BYTES * self._notices)

    def _pop_responses(self) -> list[EncodedChunks]:
        """Remove the next responses from the queue. They become the account's draft, which ``send`` releases."""
        responses: list[EncodedChunks] = []
        size = revision = 0
        header = b""
        while self._waiting and len(responses) < RESPONSES_PER_SLICE and size < BYTES_PER_SLICE:
            first = self._waiting.popleft()
            if not isinstance(first, _PendingEvents):
                self._notices -= 1
                self._account.client.charge(-NOTICE_BYTES)
                responses.append([first])
                continue
            watch = first.watch
            if self._appendable.get(watch) is first:
                del self._appendable[watch]
            size += first.size
            watch.on_dequeued(first.size)
            if first.revision != revision:
                revision = first.revision
                header = WatchResponse(header=self._backend.header(revision)).SerializeToString()
            if watch.accepts_fragments and first.size > FRAGMENT_BYTES:
                responses += [[header, watch.encoded_id, *parts] for parts in _fragments(first.parts)]
            else:
                responses.append([header, watch.encoded_id, *first.parts])
        self._account.move_to_draft(size, sum(sum(map(len, parts)) for parts in responses) - size)
        return responses


class _WatchStream:
    """A watch stream and its active watches."""

    def __init__(
        self,
        backend: Backend,
        feeds: Feeds,
        catch_ups: trio.CapacityLimiter,
        outbox: _Outbox,
        nursery: trio.Nursery,
        context: Context,
    ) -> None:
        self.backend = backend
        self.feeds = feeds
        self.catch_ups = catch_ups
        self.outbox = outbox
        self.client = context.account.client
        self.progress_targets: dict[_Watch, int] = {}
        """Maps each watch to a target revision. The client's progress request is answered once all are reached."""
        self._nursery = nursery
        self._context = context
        self._user: User | None = None
        """The user who opened the stream.

        Only the first watch request is authenticated, because a client cannot renew its token on an open stream.
        """
        self._watches: dict[int, _Watch] = {}
        self._next_id = 0

    def handle(self, request: WatchRequest) -> None:
        """Handle a request to create a watch, cancel a watch, or report the progress of all watches."""
        match request.WhichOneof("request_union"):
            case "create_request":
                self._create(request.create_request)
            case "cancel_request" if request.cancel_request.watch_id in self._watches:
                self.end(self._watches[request.cancel_request.watch_id])
            case "progress_request":
                self._request_progress()
        self.note_if_idle()

    def note_if_idle(self) -> None:
        """Mark the call as idle if it has no watches, so that refused watches do not keep a connection in use."""
        if not self._watches:
            self._context.account.idle_since = trio.current_time()

    def _create(self, request: WatchCreateRequest) -> None:
        header = self.backend.header()
        request.key = request.key or b"\0"
        if (reason := self._rejection_reason(request)) is not None:
            self.outbox.add_notice(
                WatchResponse(header=header, watch_id=NO_WATCH_ID, created=True, canceled=True, cancel_reason=reason)
            )
            return
        watch_id = request.watch_id
        if not watch_id:
            while self._next_id in self._watches:
                self._next_id += 1
            watch_id = self._next_id
            self._next_id += 1
        watch = self._watches[watch_id] = _Watch(self, watch_id, request, header.revision)
        if self.progress_targets and watch.revision < header.revision:
            self.progress_targets[watch] = header.revision
        self.outbox.add_notice(WatchResponse(header=header, watch_id=watch_id, created=True))
        if watch.revision + 1 < self.backend.compacted:
            self.end(watch, COMPACTED, self.backend.compacted)
        else:
            self.client.charge(watch.key_bytes)
            self._nursery.start_soon(watch.run)

    def _rejection_reason(self, request: WatchCreateRequest) -> str | None:
        try:
            self._user = self._user or self.backend.users.identify(self._context)
            self._user.reads.check(request.key, request.range_end)
        except GrpcError as exc:  # use Go's error format, because clients match on the text
            return f"rpc error: code = {exc.status.name.title().replace('_', '')} desc = {exc.message}"
        if b"\0" < request.range_end <= request.key:
            return "mvcc: watcher range is empty"
        if request.watch_id and request.watch_id in self._watches:
            return "mvcc: duplicate watch ID provided on the WatchStream"
        if self.feeds.ref_count >= self.backend.peer.settings.watches_max:
            return f"replikv: this gateway has {self.feeds.ref_count} watches; cancel some, or raise watches_max"
        if not self.client.fits(_key_bytes(request)):
            return "replikv: the gateway has no memory left for this watch; retry later, or cancel other watches"
        return None

    def end(self, watch: _Watch, reason: str = "", compact_revision: int = 0) -> None:
        """Remove a watch and queue its final response."""
        if watch.has_ended:
            return
        watch.has_ended = True
        watch.scope.cancel()
        del self._watches[watch.id]
        self.outbox.add_notice(
            WatchResponse(
                header=self.backend.header(),
                watch_id=watch.id,
                canceled=True,
                compact_revision=compact_revision,
                cancel_reason=reason,
            )
        )
        self.on_progress(watch)
        self.note_if_idle()

    def _request_progress(self) -> None:
        newest = self.backend.store.revision
        self.progress_targets = {watch: newest for watch in self._watches.values() if watch.revision < newest}
        for watch in self.progress_targets:
            watch.request_progress()
        self._answer_progress()

    def on_progress(self, watch: _Watch) -> None:
        """Handle a watch advancing or being cancelled.

        If the client is waiting for a progress response and no watch is still behind, queue that response.
        """
        if watch in self.progress_targets and (watch.has_ended or watch.revision >= self.progress_targets[watch]):
            del self.progress_targets[watch]
            self._answer_progress()

    def _answer_progress(self) -> None:
        if not self.progress_targets:
            revision = min([self.backend.store.revision, *(watch.revision for watch in self._watches.values())])
            self.outbox.add_notice(WatchResponse(header=self.backend.header(revision), watch_id=NO_WATCH_ID))


class _Watch:
    """A single watch on a stream."""

    def __init__(self, stream: _WatchStream, watch_id: int, request: WatchCreateRequest, revision: int) -> None:
        self.id = watch_id
        self.encoded_id = WatchResponse(watch_id=watch_id).SerializeToString()
        self.accepts_fragments = request.fragment
        self.scope = trio.CancelScope()
        self.has_ended = False
        self.revision = request.start_revision - 1 if request.start_revision > 0 else revision
        """The revision up to which all events have been sent, queued or filtered out."""
        self.waiting_bytes = 0
        self.key_bytes = _key_bytes(request)
        self._was_declined = False
        """Whether the most recent batch did not fit in the outbox, and must be read again from the history."""
        self._stream = stream
        self._backend = stream.backend
        filters = request.filters[:FILTERS_MAX]
        keys = decode_keys(request.key, request.range_end)
        self._filter = WatchFilter(
            keys, request.prev_kv, FilterType.NOPUT not in filters, FilterType.NODELETE not in filters
        )
        self._progress_notify = request.progress_notify
        self._progress_due = False
        self._had_events = False
        """Whether this watch has had any events during the current progress notification interval."""
        self._reader: BatchReader | None = None
        self._drained = trio.lowlevel.ParkingLot()

    def request_progress(self) -> None:
        """Ask the reader for a batch, even an empty one, so that this watch advances to the latest revision."""
        if self._reader is not None:
            self._reader.request_progress()

    async def run(self) -> None:
        """Send the changes until the watch is cancelled."""
        with self.scope, self._stream.feeds.using(self._filter) as feed:
            async with trio.open_nursery() as nursery:
                if self._progress_notify:
                    nursery.start_soon(self._notify_progress)
                try:
                    await self._follow(feed)
                except CompactedError:
                    self._stream.end(self, COMPACTED, self._stream.backend.compacted)
                except ConfigurationError as exc:  # too many watches
                    self._stream.end(self, f"replikv: {exc}")
                finally:
                    self._stream.client.charge(-self.key_bytes)

    async def _follow(self, feed: Feed) -> None:
        async def catch_up(batch: Batch) -> bool:
            if not self.on_batch(batch):
                return False
            # Request a batch even if it would be empty. Otherwise this watch would never catch up with the shared feed
            # if none of the remaining revisions affect its keys.
            self.request_progress()
            return self.revision < feed.revision

        while True:
            if self.revision < feed.revision:
                async with self._stream.catch_ups:
                    self._reader = BatchReader(self._backend, self._filter, self.revision)
                    await self._reader.read(catch_up)
                if self.revision < feed.revision:
                    await self._wait_for_room()
                    continue
            self._reader = feed
            if self._progress_due or self in self._stream.progress_targets:
                feed.request_progress()
            await feed.subscribe(self)
            await self._wait_for_room()

    def on_batch(self, batch: Batch) -> bool:
        """Queue the batch's new events, and return whether there is room for another batch."""
        if self.has_ended or batch.revision < self.revision:
            return True
        stream, events, size = self._stream, batch.events, batch.size
        if events and batch.revisions[0] <= self.revision:
            events = events[bisect.bisect(batch.revisions, self.revision) :]
            size = sum(map(len, events))
        if events and not stream.outbox.add_events(self, events, batch.revision, size):
            self._was_declined = True
            return False
        self.revision = batch.revision
        if events:
            self._had_events = True
        elif self._progress_due:
            stream.outbox.add_notice(WatchResponse(header=self._backend.header(batch.revision), watch_id=self.id))
        self._progress_due = False
        if stream.progress_targets:
            stream.on_progress(self)
        return self.waiting_bytes < WAITING_BYTES_MAX

    def on_dequeued(self, size: int) -> None:
        """Record that ``size`` bytes of events have been removed from the send queue."""
        self.waiting_bytes -= size
        if self._drained:
            self._drained.unpark_all()

    async def _wait_for_room(self) -> None:
        while self.waiting_bytes:
            await self._drained.park()
        if self._was_declined:
            self._was_declined = False
            await self._stream.outbox.wait_for_room()

    async def _notify_progress(self) -> None:
        """Send a progress notification when the watch starts, and after each interval without events."""
        while True:
            await self._stream.outbox.wait_for_notices()
            if not self._had_events:
                self._progress_due = True
                self.request_progress()
            self._had_events = False
            await trio.sleep(self._backend.peer.settings.watch_progress_interval_s)


def _key_bytes(request: WatchCreateRequest) -> int:
    return KEY_COPIES * (len(request.key) + len(request.range_end))


def _fragments(events: EncodedChunks) -> list[EncodedChunks]:
    """Split events into responses of at most about ``FRAGMENT_BYTES``, marking all but the last as fragments."""
    fragments: list[EncodedChunks] = [[]]
    size = 0
    for event in events:
        if size and size + len(event) > FRAGMENT_BYTES:
            fragments[-1].append(WatchResponse(fragment=True).SerializeToString())
            fragments.append([])
            size = 0
        fragments[-1].append(event)
        size += len(event)
    return fragments
