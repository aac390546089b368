"""Watches: streams that deliver each committed change exactly once, in revision order and without gaps.

A watch first replays the retained history at its reader's pace. Once it has caught up it is *live*, and the hub passes
it the matching changes in each driver iteration. The switch is synchronous, so no change is lost between the two
phases. A live watch whose buffer overflows goes back to replaying the history, unless the caller chose the size of the
buffer, in which case it fails with LaggedError.

Values are decoded when the reader takes a change, never during a driver iteration.

Pending changes are buffered in a deque or, with ``coalesce=True``, in a :class:`Coalesced`, which keeps only the latest
change to each key.
"""

import functools
import itertools
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Self

import trio

from replikv.errors import ClusterClosedError, CompactedError, ConfigurationError, LaggedError
from replikv.machine import keyspace as mvcc
from replikv.machine.keyspace import Keyspace
from replikv.machine.record import Record, is_live, mod_revision_of
from replikv.machine.reserved_keys import visible_parts
from replikv.process.callers import check_may_wait
from replikv.process.forks import ProcessLocal
from replikv.process.stopping import check_not_stopped, stop_of_task, stoppable
from replikv.store.arguments import check_count
from replikv.store.change import Change
from replikv.store.entry import entry_of
from replikv.store.watches.coalesced import Coalesced
from replikv.store.watches.gaps import Baseline
from replikv.store.watches.selection import Selection, kind_of

if TYPE_CHECKING:
    from replikv.store.watches.hub import WatchHub

__all__ = ["Watch", "WatchOptions", "closed_error"]

BUFFER_CHANGES: Final = 1024
"""The size of the buffer, unless the caller chooses one."""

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
    buffer: int | None = None
    """How many unread changes cause a LaggedError, or None to replay the history instead."""
    previous: bool = True
    """Whether changes include the previous value."""
    progress: bool = False
    coalesce: bool = False
    keeps_baseline: bool = False
    """Whether the watch belongs to a subscription, which has to close gaps (see ``gaps.py``)."""

    def __post_init__(self) -> None:
        if self.buffer is not None:
            check_count("buffer", self.buffer, 1)


class LaggedPastHistoryError(LaggedError, CompactedError):
    """A watch fell behind, and the history no longer has its changes. ``revision`` is that of a LaggedError."""


class Watch[C: Change = Change](ProcessLocal):
    """An async iterator of changes, used as ``async with store.watch(...) as changes``.

    Iteration only stops with an error: LaggedError, CompactedError, ClusterClosedError, or ClosedResourceError
    once the watch is closed. Several tasks may iterate over the same watch, and each change is delivered to exactly one
    of them. A cancelled ``__anext__`` does not consume a change.

    Each iteration is a checkpoint. However, if a change is already buffered, the reader may continue for up to a
    millisecond without yielding to other tasks. All of a peer's readers share a limit on how many changes they can take
    this way. If a reader always yielded, it would receive only one change per event loop iteration, and would fall
    behind a peer that applies dozens of commands in that time.
    """

    __slots__ = (
        "__dict__",  # for an application's own attributes
        "__weakref__",
        "_abort",
        "_baseline",
        "_beginning",
        "_capacity",
        "_check_thread",
        "_closed",
        "_delivered",
        "_direct",
        "_error",
        "_has_lagged",
        "_hub",
        "_is_open",
        "_kinds",
        "_live",
        "_on_ready",
        "_opening",
        "_options",
        "_pause_at",
        "_position",
        "_progress",
        "_progress_due",
        "_progress_requested",
        "_progress_revision",
        "_ready",
        "_scope_length",
        "_selection",
        "_since",
        "_sleeper",
        "_sleepers",
        "_state",
    )

    def __init__(self, hub: "WatchHub", options: WatchOptions, since: int | None, snapshot: bool = False) -> None:  # noqa: UP037
        if since is not None:
            check_count("since", since, 0)
            if snapshot:
                raise ConfigurationError(
                    "snapshot=True starts from the current state and since= from a past revision; choose one"
                )
        self._beginning = since, snapshot
        self._capacity = options.buffer or BUFFER_CHANGES
        self._hub = hub
        self._check_thread = hub.check_thread
        self._options, self._selection = options, options.selection
        # These three options are read for every change, so they are copied here. With many watches, looking them up
        # through ``_options`` would cause cache misses.
        self._kinds = options.selection.kinds
        self._scope_length = len(options.scope)
        self._progress = options.progress
        # Every matching change up to this revision has been delivered or is in _ready. There is no need to update this
        # while the watch is live, because the hub never passes it the same change twice.
        self._position = 0
        # The watch reports only changes after this revision. The initial state, if any, is reported at this revision.
        self._since = 0
        # The buffered changes. Allocated lazily, because most readers keep up and never need a buffer.
        self._ready: deque[mvcc.Change] | Coalesced | None = None
        self._state: Iterator[tuple[str, Record]] | None = None
        self._live = False
        self._has_lagged = False
        self._baseline: Baseline | None = None
        # The cancel scopes of the tasks that are opening the watch.
        self._opening: list[trio.CancelScope] = []
        self._is_open = self._closed = False
        self._error: Exception | None = None
        # The tasks waiting for a change, in FIFO order. Empty unless the watch is live.
        self._sleepers: list[trio.lowlevel.Task] = []
        # A function to call once, when a reader would no longer have to wait.
        self._on_ready: Callable[[], None] | None = None
        # The changes that bypassed the buffer, keyed by the task that was woken to receive each one.
        self._direct: dict[trio.lowlevel.Task, mvcc.Change] = {}
        # The task that most recently waited for a change, and its trio abort function. Caching the function avoids
        # allocating a new object on every change, which would add work for the garbage collector.
        self._sleeper: trio.lowlevel.Task | None = None
        self._abort: Callable[[object], trio.lowlevel.Abort]
        # The time at which the reader must yield to other tasks, even if changes are buffered.
        self._pause_at = 0.0
        # In order: the revision of the last change or progress notification delivered, the revision of the last
        # progress notification, and whether to deliver another one once the buffer is empty.
        self._delivered = 0
        self._progress_revision = -1
        self._progress_due = False
        # Whether a progress notification was requested before the watch caught up. It is sent once the watch is live.
        self._progress_requested = False

    @trio.lowlevel.enable_ki_protection
    async def __aenter__(self) -> Self:
        self._check_thread()
        since, _ = self._beginning
        with trio.CancelScope() as scope:
            self._opening.append(scope)
            try:
                await self._hub.reach_bookmark(None if self._closed else since)
            finally:
                self._opening.remove(scope)
        if not self._is_open and not self._closed:
            self._hub.check_retained(since)
            self._start()
        return self

    @trio.lowlevel.enable_ki_protection
    async def __aexit__(self, *_: object) -> None:
        self._close()

    def __aiter__(self) -> Self:
        return self

    @trio.lowlevel.enable_ki_protection
    async def __anext__(self) -> C:
        self._check_thread()
        if serves_job := stop_of_task() is not None:
            check_not_stopped()
        if self._ready:
            await self._yield_control()
        elif self._progress_due or not self._live:
            await self._pause()
        while not self._ready:
            if self._error is not None:
                raise self._error
            if self._progress_due and (notification := self._progress_change()) is not None:
                return notification  # type: ignore[return-value]  # a subclass converts it to its own type
            if not self._live:
                self._read()
                if not self._ready and not self._live:
                    await self._pause()
                continue
            check_may_wait()
            timed = self._progress or self._progress_due
            if timed or serves_job:
                await self._sleep_for(self._hub.progress_interval_s if timed else math.inf)
            else:
                await self._sleep()
            change = self._direct.pop(trio.lowlevel.current_task(), None)
            if change is not None and not self._closed:
                return self._convert(*change)  # type: ignore[return-value]
        return self._convert(*self._ready.popleft())  # type: ignore[return-value]

    @trio.lowlevel.enable_ki_protection
    def take_nowait(self) -> C:
        """Return the next buffered change, or raise WouldBlock if the buffer is empty.

        Use this to batch changes while iterating. It is not a checkpoint, and only iteration refills the buffer from
        the history or reports errors.
        """
        self._check_thread()
        if not self._ready:
            raise trio.WouldBlock
        return self._convert(*self._ready.popleft())  # type: ignore[return-value]

    def _call_when_ready(self, function: Callable[[], None]) -> None:
        """Call the function once a reader would no longer have to wait. There must be no reader in the meantime."""
        self._on_ready = function
        if self._ready or self._progress or not self._live:
            self._report_ready()

    def _report_ready(self) -> None:
        function, self._on_ready = self._on_ready, None
        if function is not None:
            function()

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

    def _sleep(self) -> Awaitable[None]:
        """Wait until ``_direct`` has a change for this task, or until the caller must recheck the watch's state."""
        task = trio.lowlevel.current_task()
        self._sleepers.append(task)
        if task is not self._sleeper:
            self._sleeper, self._abort = task, functools.partial(_wake, self._sleepers, task)
        return trio.lowlevel.wait_task_rescheduled(self._abort)  # noqa: ASYNC105  # the caller awaits it, which saves a frame

    async def _sleep_for(self, seconds: float) -> None:
        """Like :meth:`_sleep`, but with a timeout, after which a progress notification may become due."""
        with stoppable(), trio.move_on_after(seconds) as waiting:
            await self._sleep()
        if waiting.cancelled_caught and self._live and self._hub.published > self._delivered:
            self._progress_due = True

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

        Any task may call this while another task is iterating. Raises ClosedResourceError once the watch is
        closed.
        """
        self._check_thread()
        if self._closed:
            raise closed_error()
        self._progress_revision = -1
        if not self._live:
            self._progress_requested = True
            return
        self._progress_due = True
        if self._sleepers:
            trio.lowlevel.reschedule(self._sleepers.pop(0))

    def close(self) -> None:
        """Close the watch, so that iterating over it raises ClosedResourceError. Idempotent and thread-safe."""
        self._hub.call_soon(self._close)

    @trio.lowlevel.enable_ki_protection
    def _close(self) -> None:
        self._closed, self._ready = True, None
        self._end(closed_error())
        self._baseline = None
        for scope in self._opening:
            scope.cancel()
        if self._is_open:
            self._is_open = False
            self._hub.watch_closed()

    # -- the state and the history -------------------------------------------------------------------------------------

    @trio.lowlevel.enable_ki_protection
    def _start(self) -> None:
        """Start with the initial state or the history, or go live at once. No change made after this call is missed."""
        self._hub.watch_opened()
        self._is_open = True
        (since, snapshot), keyspace = self._beginning, self._hub.keyspace
        self._position = self._since = self._delivered = keyspace.revision if since is None else since
        if snapshot:
            keys, has_puts = self._selection.keys, self._kinds is None or "put" in self._kinds
            parts = [keys] if self._selection.internal else visible_parts(keys)
            self._state = itertools.chain(*map(keyspace.scan, parts if has_puts else ()))
        if not snapshot and self._position >= keyspace.revision:
            self._go_live()
        else:
            self._keep_baseline(keyspace, self._position)

    def _keep_baseline(self, keyspace: Keyspace, revision: int) -> None:
        if self._options.keeps_baseline:
            self._baseline = Baseline(keyspace, self._selection.keys, revision)

    def _read(self) -> None:
        """Read the next batch into ``_ready``. At the end of the history, switch to receiving live changes.

        A batch from the history never ends partway through a revision.
        """
        if not self._is_open:
            raise RuntimeError("this watch is not open; use 'async with store.watch(...) as changes'")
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
        batch = [(key, record, None) for key, record in itertools.islice(state, min(self._capacity, SLICE_CHANGES))]
        self._queue().extend(batch)
        if not batch:
            self._state = None
            self._progress_due = self._progress

    def _read_history(self, keyspace: Keyspace) -> None:
        if self._has_lagged and self._position < keyspace.floor:
            raise LaggedPastHistoryError(
                f"the watch of {self._selection} fell behind: it reached revision {self._position}, but the history now"
                f" starts at {keyspace.floor}; start again with snapshot=True, and use a faster loop or coalesce=True",
                self._position,
            )
        seen = 0
        selection, ready = self._selection, self._queue()
        if self._position < keyspace.revision:
            for revision, changes in keyspace.changes_since(self._position):
                ready.extend(
                    [change for change in changes if change[0] in selection and selection.matches_kind(change[1])]
                )
                self._position = revision
                seen += len(changes)
                if seen >= SLICE_CHANGES or len(ready) >= self._capacity:
                    self._keep_baseline(keyspace, revision)
                    return
        self._go_live()

    def _go_live(self) -> None:
        self._live, self._baseline = True, None
        self._hub.add(self, self._selection)
        self._progress_due = self._progress or self._progress_requested
        self._progress_requested = False

    # -- called by the hub: no user code, no decoding, no exceptions ---------------------------------------------------

    def _offer(self, after: int, batch: Sequence[mvcc.Change]) -> None:
        """Buffer a batch of changes to the selected keys.

        ``batch`` holds complete revisions in ascending order, all of them greater than ``after``.

        If a revision does not fit in the buffer, the watch stops being live at the preceding revision.
        """
        if after < self._position:  # this replica was behind ``since``
            batch = [change for change in batch if mod_revision_of(change[1]) > self._position]
        if self._kinds is not None:
            batch = [change for change in batch if kind_of(change[1]) in self._kinds]
        sleepers = self._sleepers
        if len(batch) == 1 and sleepers and not self._ready:
            self._direct[sleepers[0]] = batch[0]
            trio.lowlevel.reschedule(sleepers.pop(0))
            return
        self._report_ready()
        ready = self._queue()
        if len(ready) + len(batch) <= self._capacity:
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
        """Buffer whole revisions while they fit, and leave the rest in the history.

        An empty buffer accepts a revision of any size (bounded by ``operations_per_command_max``), so a watch that
        resumes after the error always makes progress.
        """
        buffer = self._capacity
        for revision, group in itertools.groupby(batch, lambda change: mod_revision_of(change[1])):
            changes = list(group)
            growth = ready.growth(changes) if isinstance(ready, Coalesced) else len(changes)
            if ready and growth and len(ready) + growth > buffer:
                self._position, self._has_lagged = revision - 1, True
                self._keep_baseline(self._hub.keyspace, self._position)
                if self._options.buffer is None:
                    self._progress_requested, self._progress_due = self._progress_due, False
                    self._leave_hub()
                    return
                self._end(
                    LaggedError(
                        f"the watch of {self._selection} fell behind: {len(ready)} changes are waiting in its buffer"
                        f" of {buffer}; continue with since={revision - 1}, and use a faster loop or a larger buffer",
                        revision - 1,
                    )
                )
                return
            ready.extend(changes)

    def _end_if_behind(self, floor: int, replaced: Keyspace, published: int) -> None:
        """Fail with CompactedError if the watch needs changes from before a newly installed snapshot's history."""
        if self._position < floor:
            self._keep_baseline(replaced, published)
            reason = (
                f"this replica was replaced by a snapshot whose history starts at {floor}, but the watch of"
                f" {self._selection} only reached {published}: read the current state"
            )
            self._end(CompactedError(reason, floor))

    def _end(self, error: Exception) -> None:
        """Stop accepting changes. Readers receive the buffered changes and then the error."""
        self._error = error
        self._state = None
        self._leave_hub()

    def _leave_hub(self) -> None:
        """Stop receiving live changes, and wake the readers."""
        if self._live:
            self._live = False
            self._hub.remove(self, self._selection)
        self._report_ready()
        sleepers = self._sleepers[:]
        self._sleepers.clear()  # clear in place, because the abort functions refer to this list
        for task in sleepers:
            trio.lowlevel.reschedule(task)


def _wake(sleepers: list[trio.lowlevel.Task], task: trio.lowlevel.Task, _: object) -> trio.lowlevel.Abort:
    """Remove a cancelled task from the sleepers. This is its trio abort function."""
    sleepers.remove(task)
    return trio.lowlevel.Abort.SUCCEEDED


def closed_error() -> trio.ClosedResourceError:
    """Return the error for using a closed watch."""
    return trio.ClosedResourceError("the watch was closed, by close() or because its with block has exited")
