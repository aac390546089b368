"""Watches: streams that deliver each committed change exactly once, in revision order and without gaps.

A watch first replays the retained history at its reader's pace. Once it has caught up it is *live*, and the hub passes
it the matching changes in each driver iteration. The switch is synchronous, so no change is lost between the two
phases. A live watch whose buffer overflows fails with LaggedError, and a new watch can replay the missed changes from
the history.

Values are decoded when the reader takes a change, never during a driver iteration.

Pending changes are buffered in a deque or, with ``coalesce=True``, in a :class:`Coalesced`, which keeps only the latest
change to each key.
"""

from __future__ import annotations

import functools
import itertools
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

import trio

from replikv.errors import ClusterClosedError, CompactedError, InternalError, LaggedError
from replikv.lazy_dataclass import dataclass
from replikv.machine import keyspace as mvcc
from replikv.machine.keyspace import Keyspace
from replikv.machine.record import Record, is_live, mod_revision_of
from replikv.process.forks import ProcessLocal
from replikv.process.results import Returned, resume
from replikv.store.change import Change
from replikv.store.entry import entry_of
from replikv.store.watches.selection import Selection, kind_of

if TYPE_CHECKING:
    from replikv.store.watches.hub import WatchHub

__all__ = ["Coalesced", "Watch", "WatchOptions"]

SLICE_CHANGES: Final = 1024
"""The number of historical changes read between checkpoints (about 0.2 ms of work)."""

RUN_S: Final = 0.001
"""How long a reader may run without yielding to other tasks, including the time spent handling the changes.

This applies only while the hub's ``spare_steps`` is positive.
"""


@dataclass(frozen=True, slots=True)
class WatchOptions:
    """The options of a watch."""

    selection: Selection
    scope: str = ""
    """The prefix that is stripped from the key of each change."""
    buffer: int = 1024
    """The maximum number of changes buffered for the reader. A single revision may exceed it."""
    previous: bool = True
    """Whether changes include the previous value."""
    progress: bool = False
    coalesce: bool = False


class Watch(ProcessLocal):
    """An async iterator of changes, created by ``async with store.watch(...) as changes``.

    Iteration only stops with an error: LaggedError, CompactedError, ClusterClosedError, or trio.ClosedResourceError
    once the ``async with`` block has exited. Several tasks may iterate over the same watch, and each change is
    delivered to exactly one of them. A cancelled ``__anext__`` does not consume a change.

    Each iteration is a checkpoint. However, if a change is already buffered, the reader may continue for up to a
    millisecond without yielding to other tasks. All of a peer's readers share a limit on how many changes they can take
    this way. If a reader always yielded, it would receive only one change per event loop iteration, and would fall
    behind a peer that applies dozens of commands in that time.
    """

    __slots__ = (
        "_abort",
        "_check_thread",
        "_closed",
        "_delivered",
        "_error",
        "_hub",
        "_kinds",
        "_live",
        "_options",
        "_pause_at",
        "_position",
        "_progress",
        "_progress_due",
        "_progress_requested",
        "_progress_revision",
        "_ready",
        "_scope_length",
        "_since",
        "_sleeper",
        "_sleepers",
        "_state",
    )

    def __init__(self, hub: WatchHub, options: WatchOptions, since: int) -> None:
        self._hub = hub
        self._check_thread = hub.check_thread
        self._options = options
        # These three options are read for every change, so they are copied here. With many watches, looking them up
        # through ``_options`` would cause cache misses.
        self._kinds = options.selection.kinds
        self._scope_length = len(options.scope)
        self._progress = options.progress
        # Every matching change up to this revision has been delivered or is in _ready. There is no need to update this
        # while the watch is live, because the hub never passes it the same change twice.
        self._position = since
        # The watch reports only changes after this revision. The initial state, if any, is reported at this revision.
        self._since = since
        # The buffered changes. Allocated lazily, because most readers keep up and never need a buffer.
        self._ready: deque[mvcc.Change] | Coalesced | None = None
        self._state: Iterator[tuple[str, Record]] | None = None
        self._live = False
        self._closed = False
        self._error: Exception | None = None
        # The tasks waiting for a change, in FIFO order. Empty unless the watch is live.
        self._sleepers: list[trio.lowlevel.Task] = []
        # The task that most recently waited for a change, and its trio abort function. Caching the function avoids
        # allocating a new object on every change, which would add work for the garbage collector.
        self._sleeper: trio.lowlevel.Task | None = None
        self._abort: Callable[[object], trio.lowlevel.Abort] = _unused
        # The time at which the reader must yield to other tasks, even if changes are buffered.
        self._pause_at = 0.0
        # In order: the revision of the last change or progress notification delivered, the revision of the last
        # progress notification, and whether to deliver another one once the buffer is empty.
        self._delivered = since
        self._progress_revision = -1
        self._progress_due = False
        # Whether a progress notification was requested before the watch caught up. It is sent once the watch is live.
        self._progress_requested = False

    @property
    def _selection(self) -> Selection:
        """The selected keys and kinds."""
        return self._options.selection

    def __aiter__(self) -> Watch:
        return self

    @trio.lowlevel.enable_ki_protection
    async def __anext__(self) -> Change:
        self._check_thread()
        if self._ready:
            await self._yield_control()
        elif self._progress_due or not self._live:
            await self._pause()
        while not self._ready:
            if self._error is not None:
                raise self._error
            if self._progress_due and (notification := self._progress_change()) is not None:
                return notification
            if not self._live:
                self._read()
                if not self._ready and not self._live:
                    await self._pause()
                continue
            timed = self._progress or self._progress_due
            change = await (self._sleep_for(self._hub.progress_interval_s) if timed else self._sleep())
            if change is not None and not self._closed:
                return self._convert(*change)
        return self._convert(*self._ready.popleft())

    @trio.lowlevel.enable_ki_protection
    def take_nowait(self) -> Change:
        """Return the next buffered change, or raise trio.WouldBlock if the buffer is empty.

        This is not a checkpoint, so a reader that takes many changes should also use the iterator periodically.
        """
        self._check_thread()
        if not self._ready:
            raise trio.WouldBlock
        return self._convert(*self._ready.popleft())

    async def _yield_control(self) -> None:
        """Check for cancellation before delivering a buffered change, and yield to other tasks if necessary.

        The reader yields once it has run for ``RUN_S``, or once all readers together have taken ``SPARE_STEPS`` changes
        without yielding.
        """
        hub = self._hub
        if hub.spare_steps > 0 and trio.current_time() < self._pause_at:
            hub.spare_steps -= 1
            await trio.lowlevel.checkpoint_if_cancelled()
        else:
            await self._pause()

    async def _pause(self) -> None:
        await trio.lowlevel.checkpoint()
        self._pause_at = trio.current_time() + RUN_S

    def _sleep(self) -> Awaitable[mvcc.Change | None]:
        """Wait for a change and return it, or return None if the caller must recheck the watch's state."""
        task = trio.lowlevel.current_task()
        self._sleepers.append(task)
        if task is not self._sleeper:
            self._sleeper, self._abort = task, functools.partial(_wake, self._sleepers, task)
        return trio.lowlevel.wait_task_rescheduled(self._abort)  # noqa: ASYNC105  # the caller awaits it, which saves a frame

    async def _sleep_for(self, seconds: float) -> mvcc.Change | None:
        """Like :meth:`_sleep`, but with a timeout, after which a progress notification may become due."""
        with trio.move_on_after(seconds) as waiting:
            return await self._sleep()
        if waiting.cancelled_caught and self._live and self._hub.published > self._delivered:
            self._progress_due = True
        return None

    def _convert(self, key: str, record: Record, replaced: Record | None) -> Change:
        key = key[self._scope_length :]
        entry = entry_of(key, record) if is_live(record) else None
        previous = entry_of(key, replaced) if replaced is not None and self._options.previous else None
        self._delivered = revision = self._revision_of(record)
        return Change(
            key,
            None if entry is None else entry.value,
            None if previous is None else previous.value,
            revision,
            kind_of(record),
            entry is not None and replaced is None and revision > self._since,
            self._is_complete(revision),
            entry,
            previous,
        )

    def _revision_of(self, record: Record) -> int:
        """Return the revision to report for a record. For records in the initial state, this is ``_since``."""
        return max(mod_revision_of(record), self._since)

    def _is_complete(self, revision: int) -> bool:
        """Return whether the most recently taken change is the last one in its revision."""
        if not self._ready and self._state is not None:
            self._read()  # read the next slice of the initial state, if any
        ready = self._ready
        if not ready:
            return self._state is None
        return isinstance(ready, deque) and self._revision_of(ready[0][1]) != revision

    def _progress_change(self) -> Change | None:
        """Return the pending progress notification, or None if it should not be delivered.

        The buffer is empty, so all matching changes up to the notification's revision have been delivered.

        A notification that would repeat the previous one is skipped. No notification is delivered while the replica
        is behind ``since`` either, because a watch that resumed from such a revision would repeat changes.
        """
        revision = self._hub.published if self._live else self._position
        if revision < self._position:
            return None
        self._progress_due = False
        if revision == self._progress_revision:
            return None
        self._delivered = self._progress_revision = revision
        return Change("", None, None, revision, "progress")

    @trio.lowlevel.enable_ki_protection
    def request_progress(self) -> None:
        """Request a progress notification: a change of kind "progress" with this replica's latest revision.

        The iterator yields the notification after all changes up to that revision, even without ``progress=True`` and
        even if nothing has changed since the last one. If the watch is still replaying history, the notification
        arrives once it has caught up. Requests made before it arrives are merged into one.

        Any task may call this while another task is iterating. Raises trio.ClosedResourceError once the ``async with``
        block has exited.
        """
        self._check_thread()
        if self._closed:
            raise _closed_error()
        self._progress_revision = -1
        if not self._live:
            self._progress_requested = True
            return
        self._progress_due = True
        if self._sleepers:
            trio.lowlevel.reschedule(self._sleepers.pop(0))

    @trio.lowlevel.enable_ki_protection
    def close(self) -> None:
        """Close the watch, so that iterating over it raises trio.ClosedResourceError. Idempotent."""
        if not self._closed:
            self._closed = True
            self._ready = None
            self._end(_closed_error())
            self._hub.watch_closed()

    # -- the state and the history -------------------------------------------------------------------------------------

    def _start(self, state: Iterator[tuple[str, Record]] | None) -> None:
        """Start the watch. ``state``, if given, is the initial state at revision ``_position``, and is delivered first.

        Otherwise, the watch replays the history after that revision, or goes live immediately if there is none.

        No change made after this call is missed.
        """
        self._state = state
        if state is None and self._position >= self._hub.keyspace.revision:
            self._go_live()

    def _read(self) -> None:
        """Read the next batch into ``_ready``. At the end of the history, switch to receiving live changes.

        A batch from the history never ends partway through a revision.
        """
        try:
            self._hub.check_open()
            if self._state is not None:
                self._read_state(self._state)
            else:
                self._read_history(self._hub.keyspace)
        except (CompactedError, ClusterClosedError) as exc:
            self._error = exc

    def _read_state(self, state: Iterator[tuple[str, Record]]) -> None:
        """Read the next batch of the initial state. The whole initial state counts as a single revision."""
        batch = [
            (key, record, None) for key, record in itertools.islice(state, min(self._options.buffer, SLICE_CHANGES))
        ]
        self._queue().extend(batch)
        if not batch:
            self._state = None
            self._progress_due = self._progress

    def _read_history(self, keyspace: Keyspace) -> None:
        seen = 0
        selection, ready = self._selection, self._queue()
        if self._position < keyspace.revision:
            for revision, changes in keyspace.changes_since(self._position):
                ready.extend(
                    [change for change in changes if change[0] in selection and selection.matches_kind(change[1])]
                )
                self._position = revision
                seen += len(changes)
                if seen >= SLICE_CHANGES or len(ready) >= self._options.buffer:
                    return
        self._go_live()

    def _go_live(self) -> None:
        self._live = True
        self._hub.add(self)
        self._progress_due = self._progress or self._progress_requested
        self._progress_requested = False

    # -- called by the hub: no user code, no decoding, no exceptions ---------------------------------------------------

    def _offer(self, after: int, batch: Sequence[mvcc.Change]) -> None:
        """Buffer a batch of changes to the selected keys.

        ``batch`` holds complete revisions in ascending order, all of them greater than ``after``.

        If a revision does not fit in the buffer, the watch fails with LaggedError at the preceding revision.
        """
        if after < self._position:  # this replica was behind ``since``
            batch = [change for change in batch if mod_revision_of(change[1]) > self._position]
        if self._kinds is not None:
            batch = [change for change in batch if kind_of(change[1]) in self._kinds]
        sleepers = self._sleepers
        if len(batch) == 1 and sleepers and not self._ready:
            resume(sleepers.pop(0), Returned(batch[0]))
            return
        ready = self._queue()
        if len(ready) + len(batch) <= self._options.buffer:
            ready.extend(batch)
        else:
            self._take_what_fits(ready, batch)
        for _ in range(min(len(ready), len(sleepers))):
            trio.lowlevel.reschedule(sleepers.pop(0))

    def _queue(self) -> deque[mvcc.Change] | Coalesced:
        ready = self._ready
        if ready is None:
            ready = self._ready = Coalesced() if self._options.coalesce else deque()
        return ready

    def _take_what_fits(self, ready: deque[mvcc.Change] | Coalesced, batch: Sequence[mvcc.Change]) -> None:
        """Buffer whole revisions while they fit, and fail with LaggedError at the first one that does not.

        An empty buffer accepts a revision of any size (bounded by ``operations_per_command_max``), so a watch that
        resumes after the error always makes progress.
        """
        buffer = self._options.buffer
        for revision, group in itertools.groupby(batch, lambda change: mod_revision_of(change[1])):
            changes = list(group)
            growth = ready.growth(changes) if isinstance(ready, Coalesced) else len(changes)
            if ready and growth and len(ready) + growth > buffer:
                self._end(
                    LaggedError(
                        f"the watch of {self._selection} fell behind: {len(ready)} changes are waiting in its buffer"
                        f" of {buffer}; continue with since={revision - 1}, and use a faster loop or a larger buffer",
                        revision - 1,
                    )
                )
                return
            ready.extend(changes)

    def _end(self, error: Exception) -> None:
        """Stop accepting changes. Readers receive the buffered changes and then the error."""
        self._error = error
        self._state = None
        if self._live:
            self._live = False
            self._hub.remove(self)
        sleepers = self._sleepers[:]
        self._sleepers.clear()  # clear in place, because the abort functions refer to this list
        for task in sleepers:
            trio.lowlevel.reschedule(task)


def _wake(sleepers: list[trio.lowlevel.Task], task: trio.lowlevel.Task, _: object) -> trio.lowlevel.Abort:
    """Remove a cancelled task from the sleepers. This is its trio abort function."""
    sleepers.remove(task)
    return trio.lowlevel.Abort.SUCCEEDED


def _closed_error() -> trio.ClosedResourceError:
    return trio.ClosedResourceError("the watch was closed: its with block has exited")


def _unused(_: object) -> trio.lowlevel.Abort:
    raise InternalError("no task has slept yet")


class Coalesced:
    """A buffer that keeps only the latest change to each key, in revision order.

    When changes to a key are merged, the previous value is taken from the oldest one. The reader therefore gets the
    last value that it actually saw as the previous value, rather than one that was skipped.
    """

    __slots__ = ("_changes",)

    def __init__(self) -> None:
        # Maps each key to (record, replaced record), in ascending order of revision, with new changes at the end.
        self._changes: OrderedDict[str, tuple[Record, Record | None]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._changes)

    def extend(self, changes: Iterable[mvcc.Change]) -> None:
        """Add changes, which must be newer than all the buffered changes."""
        waiting = self._changes
        for key, record, replaced in changes:
            older = waiting.get(key)
            if older is not None:
                replaced = older[1]  # noqa: PLW2901  # keep the oldest previous record
            waiting[key] = record, replaced
            waiting.move_to_end(key)

    def popleft(self) -> mvcc.Change:
        """Remove and return the oldest change."""
        key, (record, replaced) = self._changes.popitem(last=False)
        return key, record, replaced

    def clear(self) -> None:
        """Remove all changes."""
        self._changes.clear()

    def growth(self, changes: Sequence[mvcc.Change]) -> int:
        """Return the number of entries that these changes would add to the buffer.

        The changes must belong to one revision and have distinct keys.
        """
        waiting = self._changes
        return sum(key not in waiting for key, _, _ in changes)
